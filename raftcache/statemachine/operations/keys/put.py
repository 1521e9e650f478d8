"""`Put`: write one key. `PutMany`: plain puts of many keys as one command."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftcache.config.settings import KEY_BYTES_CEILING, VALUE_BYTES_CEILING, LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.collection_records import require_plain
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.lease_records import check_lease
from raftcache.statemachine.model.limits import all_fit, check_key, check_namespace, check_value
from raftcache.statemachine.model.requester import ANONYMOUS, Requester
from raftcache.statemachine.model.results import WriteResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in
from raftcache.statemachine.model.ttl import TTL_MS_MAX, TtlKind, check_ttl
from raftcache.statemachine.operations.conditions import ConditionalWrite, Conditions, all_hold, conditions_bytes
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE, REQUEST_OVERHEAD_BYTES, KeyAccess, Operation
from raftcache.statemachine.tables.changes import TTL_KEPT
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of
from raftcache.statemachine.tables.write_set import WriteSet

PUT_OVERHEAD_BYTES: Final = 128
"""The approximate memory of each put in a `PutMany`, beyond its key and value."""


@dataclass(slots=True)
class Put(ConditionalWrite):
    """Writes one key if all `conditions` on it hold. With `return_previous`, the result has the replaced entry."""

    key: bytes
    value: bytes
    conditions: Conditions = ()
    return_previous: bool = False
    ttl_ms: int = 0
    lease: int = 0
    namespace: U32 = DEFAULT_NAMESPACE
    ttl_kind: TtlKind = TtlKind.FIXED
    requester: Requester = ANONYMOUS
    """The user who has sent the write. It matters only if there is a `lease`."""

    def is_plain(self) -> bool:
        """Returns whether this put can take the fast path, because it is valid and has no option but a fixed TTL. Only
        a missing or full namespace can refuse such a put.
        """
        if self.conditions or self.return_previous or self.lease or 0 < self.namespace < FIRST_NAMED_NAMESPACE:
            return False
        if self.ttl_kind is not TtlKind.FIXED or not 0 <= self.ttl_ms <= TTL_MS_MAX:
            return False
        return 0 < len(self.key) <= KEY_BYTES_CEILING and len(self.value) <= VALUE_BYTES_CEILING

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        # The plain put first: it is most of what a gateway sees.
        if len(self.key) <= limits.key_bytes_max and len(self.value) <= limits.value_bytes_max and self.is_plain():
            return slot_in(self.namespace, self.key)
        slot = self.check_key(limits, internal=internal)
        check_value(self.value, limits)
        check_ttl(self.ttl_ms, self.ttl_kind)
        check_lease(self.lease, self.namespace, self.key)
        self.check_conditions(limits)
        return slot

    def request_bytes(self) -> int:
        size = REQUEST_OVERHEAD_BYTES + len(self.key) + len(self.value)
        return size + conditions_bytes(self.conditions) if self.conditions else size

    def needs_requester(self) -> bool:
        return self.lease != 0

    def set_requester(self, requester: Requester) -> None:
        self.requester = requester

    def evaluate(self, state: WriteSet) -> WriteResult:
        entry = state.get(self.key)
        if self.return_previous:
            require_plain(entry)
        if not all_hold(self.conditions, state):
            return WriteResult(state.revision, False, None, entry)
        state.require_lease(self.lease, self.requester)
        state.put(self.key, self.value, state.leased_lifetime(self.ttl_ms, self.ttl_kind, entry, self.lease))
        if self.ttl_kind is TtlKind.KEEP:
            state.annotate(self.key, TTL_KEPT)
        return WriteResult(state.revision, True, entry if self.return_previous else None)


@dataclass(slots=True)
class PutMany(Operation):
    """Unconditional puts of one shard, applied in order and each at its own revision, with one `PutManyResult`."""

    keys: list[bytes]
    values: list[bytes]
    ttl_ms: int = 0
    """The fixed TTL of every key, or 0 for the namespace's default."""
    namespace: U32 = DEFAULT_NAMESPACE

    def check_fields(self) -> None:
        """Raises `ValueError` unless there are keys, and a value for each."""
        if not self.keys or len(self.keys) != len(self.values):
            raise ValueError(f"it has {len(self.keys)} keys and {len(self.values)} values")

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        keys, values = self.keys, self.values
        if not keys or len(keys) != len(values):
            raise InvalidRequest(
                f"the batch of puts has {len(keys)} keys and {len(values)} values; it needs at least one key, and one value for each"
            )
        # All at once; one by one only to find the one that is wrong.
        if not all_fit(keys, values, limits):
            for key in keys:
                check_key(key, limits)
            for value in values:
                check_value(value, limits)
        check_ttl(self.ttl_ms, TtlKind.FIXED)
        check_namespace(self.namespace, internal=False)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        return [KeyAccess(key, key + b"\0", reads=False, writes=True, namespace=self.namespace) for key in self.keys]

    def lookups(self, table: KeyTable) -> list[bytes]:
        return record_keys_of(self.keys[:LOOKUPS_AT_ONCE], self.namespace)

    def request_bytes(self) -> int:
        size = sum(map(len, self.keys)) + sum(map(len, self.values))
        return REQUEST_OVERHEAD_BYTES + PUT_OVERHEAD_BYTES * len(self.keys) + size

    def operation_count(self) -> int:
        return len(self.keys)
