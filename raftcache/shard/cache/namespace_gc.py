"""Leaders remove the records of dropped namespaces, with log entries that name their keys.

No client can read these keys any more, so removal only frees space. It has the same rate limit as the removal of
expired keys (`expiry`), and a new leader continues with what is left.
"""

from raftcache.shard.cache.expiry import BYTES_PER_ENTRY, KEYS_PER_ENTRY, REMOVALS_PER_TICK
from raftcache.shard.cache.record_gc import RecordGc
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import Purge


class NamespaceGc(RecordGc):
    """Proposes the removal of the keys of dropped namespaces, at a limited rate, in the shards that this node leads."""

    _budget_keys = 0
    """The number of keys that all shards together may still remove before the next tick."""

    def tick(self) -> None:
        """Resets the per-tick limit, and proposes a removal in each shard that has keys of a dropped namespace."""
        self._budget_keys = REMOVALS_PER_TICK
        if self._registry.metadata.namespaces.epoch:
            for replica in self._registry.to_visit():
                if replica.machine is not None:
                    replica.machine.table.forget_unused()
                self._remove_some(replica)

    def _next_removal(self, replica: Replica, machine: StateMachine) -> Purge | None:
        leftovers = machine.namespaces.dropped_with_keys()
        if not leftovers or self._budget_keys <= 0 or self._space.delete_refusal(replica):
            return None
        most = min(KEYS_PER_ENTRY, machine.namespaces.keys_within(leftovers[0], BYTES_PER_ENTRY))
        keys = machine.first_keys(leftovers[0], most)
        self._budget_keys -= KEYS_PER_ENTRY
        return Purge(replica.raft.term, keys, leftovers[0])
