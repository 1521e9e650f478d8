"""`PutCollection`: write a collection, such as a hash or a list, as the leader has computed it."""

from dataclasses import dataclass, field
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.formats import U32
from raftcache.ids import Slot
from raftcache.statemachine.model.collection_records import PAGES, check_root, id_of_root, page_prefix, page_record_key
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.results import WriteResult
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.ttl import TtlKind, check_ttl
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyOperation
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of
from raftcache.statemachine.tables.pages import DELETED_AT_ONCE_MAX
from raftcache.statemachine.tables.write_set import WriteSet

_FREED_PAGE_BYTES: Final = 8
"""The bytes that the number of each freed page counts for in a request's size. This is enough for numbers of up to 32
bits; a larger one is encoded in 9 bytes.
"""
_SPLICED_PAGE_BYTES: Final = 15
"""The most bytes that a changed page takes in an encoded request, beyond its byte edits."""


@dataclass(slots=True)
class PutCollection(KeyOperation):
    """An operation that stores a new version of a collection under `key`: its root, and *splices* (byte edits) for the
    pages that have changed.

    The splices apply only to the version that they were computed from. So the operation must be inside an
    `OptimisticCommit`, which must check that the key that was read is unchanged. Result: a `WriteResult`.
    """

    key: bytes
    root: bytes
    spliced: list[tuple[int, bytes]] = field(default_factory=list)
    """The `(page number, encoded splices)` of each new or changed page; see `model/splices.py`."""
    freed: list[int] = field(default_factory=list)
    """The ascending numbers of the stored pages that the collection no longer uses."""
    ttl_ms: int = 0
    ttl_kind: TtlKind = TtlKind.FIXED
    namespace: U32 = DEFAULT_NAMESPACE

    def reads(self) -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_root(self.root)
        check_ttl(self.ttl_ms, self.ttl_kind)
        return self.check_key(limits, internal=internal)

    def step_records(self) -> int:
        return 1 + len(self.spliced) + len(self.freed)

    def lookups(self, table: KeyTable) -> list[bytes]:
        prefix = page_prefix(slot_in(self.namespace, self.key), id_of_root(self.root))
        numbers = [number for number, _ in self.spliced] + self.freed[:DELETED_AT_ONCE_MAX]
        pages = [page_record_key(prefix, number) for number in numbers]
        return record_keys_of([self.key], self.namespace) + record_keys_of(pages, PAGES)

    def request_bytes(self) -> int:
        size = REQUEST_OVERHEAD_BYTES + len(self.key) + len(self.root) + _FREED_PAGE_BYTES * len(self.freed)
        if self.freed and max(self.freed) >> 32:
            size += len(self.freed)
        for _, splices in self.spliced:
            size += _SPLICED_PAGE_BYTES + len(splices)
        return size

    def evaluate(self, state: WriteSet) -> WriteResult:
        """Raises: `InvalidRequest` if the pages are too large for one command, or the splices do not fit them."""
        lifetime = state.lifetime(self.ttl_ms, self.ttl_kind, state.get(self.key))
        state.put_collection(self.key, self.root, lifetime, self.spliced, self.freed)
        return WriteResult(state.revision)
