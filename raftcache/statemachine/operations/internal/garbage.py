"""`CollectGarbage` deletes pages that no collection uses any more. A shard's leader proposes it."""

from dataclasses import dataclass

from raftcache.formats.struct_format import U16, U32
from raftcache.model.ids import Term
from raftcache.statemachine.model.collection_records import GARBAGE
from raftcache.statemachine.operations.internal.maintenance import MaintenanceOperation
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.pages import PageDeleter, garbage_pages


@dataclass(slots=True)
class CollectGarbage(MaintenanceOperation):
    """Deletes up to `pages_max` unused pages of collections. Each of `keys` names a record that lists unused pages. The
    record itself is deleted after its last page. The command changes no key of a client, and takes no revision.
    """

    term: Term
    keys: list[bytes]
    pages_max: U16
    namespace: U32 = GARBAGE

    def step_records(self) -> int:
        return self.pages_max

    def lookups(self, table: KeyTable) -> list[bytes]:
        return garbage_pages(table, self.keys, self.pages_max)

    def execute(self, table: KeyTable) -> None:
        deleter = PageDeleter(table, self.pages_max)
        for key in self.keys:
            if not deleter.is_exhausted():
                deleter.collect(key)
