"""`PutCollection`: write a collection, such as a hash or a list, as the leader has computed it."""

from dataclasses import dataclass, field
from struct import Struct, pack, unpack_from

from raftcache.config.settings import LimitsSection
from raftcache.ids import Slot
from raftcache.statemachine.model.collection_records import check_root
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.results import WriteResult
from raftcache.statemachine.model.ttl import TtlKind, check_ttl
from raftcache.statemachine.operations.fields import EXTENDED, KEY, TTL, VALUE, FieldReader, FieldWriter
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyOperation
from raftcache.statemachine.tables.write_set import WriteSet

_COUNTS = Struct(">II")
"""The head of an encoded `PutCollection`: the numbers of changed and of freed pages."""

_PAGE = Struct(">QI")
"""The head of one changed page: its number and the length of its splices."""


@dataclass(slots=True)
class PutCollection(KeyOperation):
    """An operation that stores a new version of a collection under `key`: its root and the pages that have changed.

    It is valid only inside an `OptimisticCommit` that requires the key from which the collection was read to be
    unchanged, because its splices refer to the pages of that version. Result: a `WriteResult`.
    """

    key: bytes
    root: bytes
    spliced: list[tuple[int, bytes]] = field(default_factory=list)
    """The number of each new or changed page, with its encoded splices: the byte edits that turn its old content into
    the new.
    """
    freed: list[int] = field(default_factory=list)
    """The ascending numbers of the stored pages that the collection no longer uses."""
    ttl_ms: int = 0
    ttl_kind: TtlKind = TtlKind.FIXED
    namespace: int = DEFAULT_NAMESPACE

    def reads(self) -> bool:
        """Returns False: the result reveals nothing of what the key has held."""
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """Validates the key, the TTL and the head of the root, and returns the key's slot. Raises: `InvalidRequest`."""
        check_root(self.root)
        check_ttl(self.ttl_ms, self.ttl_kind)
        return self.check_key(limits, internal=internal)

    def request_bytes(self) -> int:
        """Returns the approximate memory of this request in bytes: its key, root, splices and page numbers."""
        size = REQUEST_OVERHEAD_BYTES + len(self.key) + len(self.root) + 8 * len(self.freed)
        for _, splices in self.spliced:
            size += _PAGE.size + len(splices)
        return size

    def evaluate(self, state: WriteSet) -> WriteResult:
        """Writes the collection to `state`, which buffers the writes of one command.

        Raises: `InvalidRequest` if its pages are too large for one command, or the splices do not fit them.
        """
        lifetime = state.lifetime(self.ttl_ms, self.ttl_kind, state.get(self.key))
        state.put_collection(self.key, self.root, lifetime, self.spliced, self.freed)
        return WriteResult(state.revision)

    def encode(self, writer: FieldWriter) -> None:
        """Writes the key, the root, the changes of the pages and the TTL to `writer`, for the Raft log."""
        body = [_COUNTS.pack(len(self.spliced), len(self.freed)), pack(f">{len(self.freed)}Q", *self.freed)]
        for number, splices in self.spliced:
            body += (_PAGE.pack(number, len(splices)), splices)
        writer.write(
            self.key, self.root, body=body, namespace=self.namespace, ttl_ms=self.ttl_ms, ttl_kind=self.ttl_kind
        )

    @staticmethod
    def decode(reader: FieldReader) -> "PutCollection":
        """Reads an encoded write of a collection from `reader`. Raises: `MalformedBytes`, `struct.error`."""
        reader.allow(EXTENDED | TTL | KEY | VALUE)
        spliced_count, freed_count = reader.unpack(_COUNTS)
        freed = list(unpack_from(f">{freed_count}Q", reader.take(8 * freed_count)))
        spliced: list[tuple[int, bytes]] = []
        for _ in range(spliced_count):
            number, size = reader.unpack(_PAGE)
            spliced.append((number, reader.take(size)))
        key, root = reader.key_and_value()
        return PutCollection(key, root, spliced, freed, reader.ttl_ms, reader.ttl_kind(), reader.namespace)
