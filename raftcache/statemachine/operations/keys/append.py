"""`Append`: add bytes to the end of a value."""

from dataclasses import dataclass

from raftcache.config.settings import VALUE_BYTES_CEILING, LimitsSection
from raftcache.errors import ValueTooLarge
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.collection_records import require_plain
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.limits import check_value, describe_key
from raftcache.statemachine.model.results import AppendResult
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations.keys.timed_write import TimedWrite
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.tables.changes import APPENDED
from raftcache.statemachine.tables.write_set import WriteSet


@dataclass(slots=True)
class Append(TimedWrite):
    """Appends `value` to a key's value. An absent key is created with the given TTL."""

    key: bytes
    value: bytes
    ttl_ms: int = 0
    ttl_kind: TtlKind = TtlKind.FIXED
    namespace: U32 = DEFAULT_NAMESPACE
    value_bytes_max: U32 = VALUE_BYTES_CEILING
    """The maximum size of the value after the append.

    `check` lowers it to the gateway's configured limit. All replicas thus get the same limit from the log.
    """

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_value(self.value, limits)
        self.value_bytes_max = min(self.value_bytes_max, limits.value_bytes_max)
        return self.check_key(limits, internal=internal)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key) + len(self.value)

    def evaluate(self, state: WriteSet) -> AppendResult:
        """Raises: `ValueTooLarge` if the value would exceed `value_bytes_max`."""
        entry = state.get(self.key)
        require_plain(entry)
        value = self.value if entry is None else entry.value + self.value
        if len(value) > self.value_bytes_max:
            raise ValueTooLarge(
                f"the value of {describe_key(self.key)} would grow to {len(value)} bytes; limits.value_bytes_max "
                f"allows {self.value_bytes_max}: continue with another key. Nothing was changed"
            )
        state.put(self.key, value, self.lifetime_if_new(state, entry))
        state.annotate(self.key, APPENDED)
        return AppendResult(state.revision, len(value))
