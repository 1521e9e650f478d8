"""`Evict`: removes the keys that the leader has chosen, while their namespace exceeds its quota share or space limit.

A write to a namespace with an eviction policy is applied even beyond the share. The leader then names victims in an
`Evict`. Every replica checks each victim again, and stops when the namespace fits. `indexes/eviction_policy.py` has the
order of victims.
"""

from dataclasses import dataclass

from raftcache.formats import U32, U64
from raftcache.ids import Revision, Term
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.operations.internal.maintenance import MaintenanceOperation
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import NO_SPACE_LIMIT


@dataclass(slots=True)
class Evict(MaintenanceOperation):
    """Evicts `keys` in order, at one revision, until the namespace fits into the shard's share of its quota and into
    `space`. `KeyTable.evict` says which keys are skipped.

    If `keys` is empty, the leader has found nothing to evict. Until the next `Evict`, the namespace then cannot grow
    while it exceeds its share.
    """

    term: Term
    keys: list[bytes]
    namespace: U32 = DEFAULT_NAMESPACE
    chosen_at: Revision = Revision(0)
    """The shard's revision when the leader chose the keys. A key that was written later is not evicted."""
    space: tuple[U64, U64] = NO_SPACE_LIMIT
    """The most `(bytes, keys)` of the namespace that fit on the shard's nodes, as the leader knew it."""

    def execute(self, table: KeyTable) -> None:
        namespaces = table.namespaces
        if self.namespace in namespaces.evicting:
            table.evict(self.keys, self.namespace, self.chosen_at, self.space)
            namespaces.stats[self.namespace].exhausted = not self.keys and namespaces.is_over_share(self.namespace)
