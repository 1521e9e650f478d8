"""`Evict`: remove the keys that the leader has chosen, as far as their namespace is beyond its share."""

from dataclasses import dataclass
from struct import Struct

from raftcache.ids import Revision, Term
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.operations.fields import FieldReader, FieldWriter
from raftcache.statemachine.operations.internal.expiry import MaintenanceOperation, read_maintenance
from raftcache.statemachine.tables.keys import KeyTable

_REVISION = Struct(">Q")


@dataclass(slots=True)
class Evict(MaintenanceOperation):
    """Remove keys in their order, at one revision, until the namespace fits; see `KeyTable.evict` for those that stay.

    Without keys it says that the leader finds nothing to evict. Until the next one the namespace does not grow while it is beyond
    its share.
    """

    term: Term
    keys: list[bytes]
    namespace: int = DEFAULT_NAMESPACE
    chosen_at: Revision = Revision(0)
    """The shard's revision when the leader chose."""

    def execute(self, table: KeyTable) -> None:
        namespaces = table.namespaces
        if self.namespace in namespaces.evicting:
            table.evict(self.keys, self.namespace, self.chosen_at)
            namespaces.stats[self.namespace].exhausted = not self.keys and namespaces.is_over_share(self.namespace)

    def encode(self, writer: FieldWriter) -> None:
        MaintenanceOperation.encode(self, writer)
        writer.parts.append(_REVISION.pack(self.chosen_at))

    @staticmethod
    def decode(reader: FieldReader) -> "Evict":
        term, keys, namespace = read_maintenance(reader)
        return Evict(term, keys, namespace, reader.unpack(_REVISION)[0])
