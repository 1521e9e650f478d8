"""`CompareAndSwap`: write a key if its value is the expected one."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.collection_records import require_plain
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.lease_records import check_lease
from raftcache.statemachine.model.limits import check_value
from raftcache.statemachine.model.requester import ANONYMOUS, Requester
from raftcache.statemachine.model.results import WriteResult
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations.keys.timed_write import TimedWrite
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.tables.write_set import WriteSet


@dataclass(slots=True)
class CompareAndSwap(TimedWrite):
    """Writes `value` only if the key's current value equals `expected`, where None means absent."""

    key: bytes
    expected: bytes | None
    value: bytes
    ttl_ms: int = 0
    lease: int = 0
    namespace: U32 = DEFAULT_NAMESPACE
    ttl_kind: TtlKind = TtlKind.FIXED
    requester: Requester = ANONYMOUS
    """The user who has sent the write. It matters only if there is a `lease`."""

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        slot = self.check_key(limits, internal=internal)
        check_value(self.value, limits)
        check_value(self.expected or b"", limits)
        check_lease(self.lease, self.namespace, self.key)
        return slot

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key) + len(self.value) + len(self.expected or b"")

    def needs_requester(self) -> bool:
        return self.lease != 0

    def set_requester(self, requester: Requester) -> None:
        self.requester = requester

    def evaluate(self, state: WriteSet) -> WriteResult:
        entry = state.get(self.key)
        require_plain(entry)
        if (None if entry is None else entry.value) != self.expected:
            return WriteResult(state.revision, False, None, entry)
        state.require_lease(self.lease, self.requester)
        state.put(self.key, self.value, state.leased_lifetime(self.ttl_ms, self.ttl_kind, entry, self.lease))
        return WriteResult(state.revision)
