"""Leaders remove the records of dropped namespaces, with log entries that name their keys.

No client can read these keys any more, so removal only frees space. Each shard proposes its next entry as soon as the
previous one is applied, so the rate is limited only by the time budget for applying entries, which clients' writes
share. A new leader continues with what is left.
"""

from contextlib import suppress

from raftcache.errors import RecordLost
from raftcache.shard.cache.expiry import BYTES_PER_ENTRY, backlog_keys_per_entry
from raftcache.shard.cache.record_gc import RecordGc
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.operations import Purge
from raftcache.statemachine.tables.write_readiness import without_damaged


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
        for namespace in leftovers:
            with suppress(RecordLost):  # Damage hides the first keys of this namespace.
                if keys := self._next_keys(replica, machine, namespace):
                    return Purge(replica.raft.term, keys, namespace)
        return None

    def _next_keys(self, replica: Replica, machine: StateMachine, namespace: int) -> list[bytes]:
        """Returns the keys of the next removal in a namespace, without damaged ones. Raises: `NotCached`."""
        most = backlog_keys_per_entry(shards=1 + len(self._in_flight))
        most = min(most, machine.namespaces.keys_within(namespace, BYTES_PER_ENTRY))
        if not replica.state.verification.may_have_damage:
            return machine.first_keys(namespace, most)
        table, prefix = machine.table, data_prefix(namespace)
        keys = machine.first_keys(namespace, most + len(replica.state.known_damage.records))
        table.records.require([prefix + key for key in keys if not table.records.is_damaged(prefix + key)])
        return without_damaged(table, namespace, keys)
