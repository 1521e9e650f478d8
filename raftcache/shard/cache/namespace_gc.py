"""Leaders remove the records of dropped namespaces, with log entries that name their keys.

No client can read these keys any more, so removal only frees space. Each shard proposes its next entry as soon as the
previous one is applied, so the rate is limited only by the time budget for applying entries, which clients' writes
share. A new leader continues with what is left.
"""

from raftcache.shard.cache.expiry import BYTES_PER_ENTRY, backlog_keys_per_entry
from raftcache.shard.cache.record_gc import RecordGc
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import Purge


class NamespaceGc(RecordGc):
    """Proposes the removal of the keys of dropped namespaces in the shards that this node leads."""

    def tick(self) -> None:
        """Proposes a removal in each shard that has keys of a dropped namespace."""
        if self._registry.metadata.namespaces.epoch:
            for replica in self._registry.to_visit():
                if replica.machine is not None:
                    replica.machine.table.forget_unused()
                self._remove_some(replica)

    def _next_removal(self, replica: Replica, machine: StateMachine) -> Purge | None:
        leftovers = machine.namespaces.dropped_with_keys()
        if not leftovers or self._space.delete_refusal(replica):
            return None
        most = backlog_keys_per_entry(shards=1 + len(self._in_flight))
        most = min(most, machine.namespaces.keys_within(leftovers[0], BYTES_PER_ENTRY))
        keys = machine.first_keys(leftovers[0], most)
        return Purge(replica.raft.term, keys, leftovers[0])
