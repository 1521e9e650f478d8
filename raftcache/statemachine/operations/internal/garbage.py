"""`CollectGarbage` deletes pages that no collection uses any more. A shard's leader proposes it."""

from dataclasses import dataclass
from struct import Struct

from raftcache.ids import Term
from raftcache.statemachine.model.collection_records import GARBAGE
from raftcache.statemachine.operations.fields import FieldReader, FieldWriter
from raftcache.statemachine.operations.internal.maintenance import MaintenanceOperation, read_maintenance
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.pages import PageDeleter

_PAGES_MAX = Struct(">H")


@dataclass(slots=True)
class CollectGarbage(MaintenanceOperation):
    """A command of the leader that deletes up to `pages_max` unused pages of collections. `keys` name the garbage
    records that list those pages. It changes no key of a client, and takes no revision.
    """

    term: Term
    keys: list[bytes]
    pages_max: int
    namespace: int = GARBAGE

    def execute(self, table: KeyTable) -> None:
        """Deletes pages from `table` that the command's garbage records list, and each record whose pages are
        all gone.
        """
        deleter = PageDeleter(table, self.pages_max)
        for key in self.keys:
            if not deleter.is_exhausted():
                deleter.collect(key)

    def encode(self, writer: FieldWriter) -> None:
        """Writes the leader's term, the keys of the garbage records and the limit on pages to `writer`, for the Raft
        log.
        """
        MaintenanceOperation.encode(self, writer)
        writer.parts.append(_PAGES_MAX.pack(self.pages_max))

    @staticmethod
    def decode(reader: FieldReader) -> "CollectGarbage":
        """Reads an encoded command to delete unused pages from `reader`. Raises: `MalformedBytes`, `struct.error`."""
        term, keys, namespace = read_maintenance(reader)
        return CollectGarbage(term, keys, reader.unpack(_PAGES_MAX)[0], namespace)
