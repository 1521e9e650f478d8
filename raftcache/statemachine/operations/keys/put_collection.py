"""`PutCollection`: write a collection, such as a hash or a list, as the leader has computed it."""

from dataclasses import dataclass, field
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.collection_records import PAGES, check_root, id_of_root, page_prefix, page_record_key
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.results import WriteResult
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.ttl import Lifetime, TtlKind, check_ttl
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyOperation
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of
from raftcache.statemachine.tables.pages import DELETED_AT_ONCE_MAX
from raftcache.statemachine.tables.write_set import WriteSet

_FREED_PAGE_BYTES: Final = 9
"""The most bytes that the number of a freed page takes in an encoded request."""


@dataclass(slots=True)
class PutCollection(KeyOperation):
    """Stores a collection's new root under `key`. It must be inside the `OptimisticCommit` that changes its pages."""

    key: bytes
    root: bytes
    freed: list[int] = field(default_factory=list)
    """The ascending numbers of the stored pages that the collection no longer uses."""
    ttl_ms: int = 0
    ttl_kind: TtlKind = TtlKind.FIXED
    namespace: U32 = DEFAULT_NAMESPACE
    only_expires: bool = False
    """Whether it only removes expired fields of a hash. The key then keeps its version and its lifetime."""

    def reads(self) -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_root(self.root)
        check_ttl(self.ttl_ms, self.ttl_kind)
        return self.check_key(limits, internal=internal)

    def step_records(self) -> int:
        return 1 + min(len(self.freed), DELETED_AT_ONCE_MAX)

    def lookups(self, table: KeyTable) -> list[bytes]:
        prefix = page_prefix(slot_in(self.namespace, self.key), id_of_root(self.root))
        pages = [page_record_key(prefix, number) for number in self.freed[:DELETED_AT_ONCE_MAX]]
        return record_keys_of([self.key], self.namespace) + record_keys_of(pages, PAGES)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key) + len(self.root) + _FREED_PAGE_BYTES * len(self.freed)

    def evaluate(self, state: WriteSet) -> WriteResult:
        entry = state.get(self.key)
        if self.only_expires and entry is not None:
            lifetime = Lifetime(entry.expiry_ms, entry.sliding_ms, entry.lease, entry.unix_ms)
            state.unversioned = state.unversioned or set()
            state.unversioned.add(self.key)
        else:
            lifetime = state.lifetime(self.ttl_ms, self.ttl_kind, entry)
        state.put_collection(self.key, self.root, lifetime, self.freed)
        return WriteResult(state.revision)
