"""Comparisons of keys with what a caller expects of them: of single writes, and of transactions."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from operator import eq, gt, lt, ne
from struct import Struct
from typing import Any, Final, assert_never

from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.statemachine.model.layout import MalformedBytes
from raftcache.statemachine.model.limits import (
    KvLimits,
    check_integer,
    check_key,
    check_value,
    describe_key,
    limit_metadata,
)
from raftcache.statemachine.operations.fields import CONDITIONED, FieldReader
from raftcache.statemachine.operations.operation import KeyOperation
from raftcache.statemachine.tables.write_set import WriteSet

CONDITION_OVERHEAD_BYTES: Final = 32
"""Of a condition's encoding beside its key and value: kinds, lengths and a number."""

RETURN_PREVIOUS: Final = 0x01
"""Flag of conditional writes."""

_COUNT = Struct(">H")
_CONDITION = Struct(">BBHIQ")
"""Kind, comparison, key bytes, value bytes, number."""


class ConditionKind(IntEnum):
    """What a condition compares. Values are part of the command format."""

    ABSENT = 1
    EXISTS = 2
    VERSION = 3
    MOD_REVISION = 4
    CREATE_REVISION = 5
    VALUE = 6
    GUARD = 7
    """The key's slot has seen no token above `number` of the lock `value`. It stands first, and refuses the command if it fails."""


class Comparison(IntEnum):
    """How. A missing key compares as version 0 and revision 0; a VALUE comparison on a missing key is false."""

    EQUAL = 0
    NOT_EQUAL = 1
    GREATER = 2
    LESS = 3


_KINDS: Final = {int(kind): kind for kind in ConditionKind}
_COMPARISONS: Final = {int(comparison): comparison for comparison in Comparison}
_OPERATORS: Final[dict[Comparison, Callable[[Any, Any], bool]]] = {
    Comparison.EQUAL: eq,
    Comparison.NOT_EQUAL: ne,
    Comparison.GREATER: gt,
    Comparison.LESS: lt,
}


@dataclass(slots=True)
class Condition:
    """One comparison on one key. `number` serves VERSION and the revisions, `value` serves VALUE."""

    key: bytes
    kind: ConditionKind
    comparison: Comparison = Comparison.EQUAL
    number: int = 0
    value: bytes = b""

    def check(self, limits: KvLimits) -> None:
        """Raises: `InvalidRequest`."""
        check_key(self.key, limits)
        check_value(self.value, limits)
        check_integer("number of a condition", self.number, lo=0)
        if self.kind is ConditionKind.GUARD and not (self.number and self.value):
            raise InvalidRequest("a guard needs the name of a lock, and its token", metadata={"field": "guard"})
        if self.kind in (ConditionKind.ABSENT, ConditionKind.EXISTS) and self.comparison != Comparison.EQUAL:
            raise InvalidRequest(f"{self.kind.name} is not a comparison: leave `comparison` at EQUAL")

    def holds(self, state: WriteSet) -> bool:
        """Whether it is true of the state. Raises: `Fenced`."""
        entry, compare = state.get(self.key), _OPERATORS[self.comparison]
        match self.kind:
            case ConditionKind.ABSENT:
                return entry is None
            case ConditionKind.EXISTS:
                return entry is not None
            case ConditionKind.VERSION:
                return compare(entry.version if entry else 0, self.number)
            case ConditionKind.MOD_REVISION:
                return compare(entry.mod_revision if entry else 0, self.number)
            case ConditionKind.CREATE_REVISION:
                return compare(entry.create_revision if entry else 0, self.number)
            case ConditionKind.VALUE:
                # As in etcd: an absent key has no value, and every comparison with it is false, NOT_EQUAL too.
                return entry is not None and compare(entry.value, self.value)
            case ConditionKind.GUARD:
                state.check_fence(self.key, self.value, self.number)
                return True
            case _:
                assert_never(self.kind)


Conditions = tuple[Condition, ...]


def all_hold(conditions: Conditions, state: WriteSet) -> bool:
    """Whether all of them are true; no condition is."""
    return all(condition.holds(state) for condition in conditions)


def is_guarded(conditions: Conditions) -> bool:
    """Whether they begin with a guard."""
    return bool(conditions) and conditions[0].kind is ConditionKind.GUARD


def conditions_bytes(conditions: Conditions) -> int:
    """Memory that they hold; never less than their encoding."""
    return sum([CONDITION_OVERHEAD_BYTES + len(condition.key) + len(condition.value) for condition in conditions])


class ConditionalWrite(KeyOperation):
    """A write that takes place if all its conditions hold, and may return what was there before."""

    __slots__ = ()

    conditions: Conditions
    return_previous: bool

    def has_conditions(self) -> bool:
        return bool(self.conditions)

    def reads(self) -> bool:
        # A condition that does not hold returns the entry, too.
        return self.return_previous or bool(self.conditions)

    def check_conditions(self, limits: KvLimits) -> None:
        """Raises: `InvalidRequest`."""
        count, items_max = len(self.conditions), limits.transaction_operations_max
        if count > items_max:
            raise BatchTooLarge(
                f"the operation has {count} conditions; limits.transaction_operations_max allows {items_max}",
                metadata=limit_metadata("transaction_operations_max", items_max, count),
            )
        for condition in self.conditions:
            if condition.key != self.key:
                raise InvalidRequest(
                    f"the condition on {describe_key(condition.key)} stands at a write of {describe_key(self.key)}: conditions on other "
                    f"keys need a transaction"
                )
            condition.check(limits)


def encode_conditions(conditions: Conditions) -> bytes:
    """For `FieldWriter.write`. Raises: `struct.error`."""
    if not conditions:
        return b""
    parts = [_COUNT.pack(len(conditions))]
    for one in conditions:
        head = _CONDITION.pack(one.kind, one.comparison, len(one.key), len(one.value), one.number)
        parts += (head, one.key, one.value)
    return b"".join(parts)


def read_conditions(reader: FieldReader) -> Conditions:
    """The first field after the head. Raises: `MalformedBytes`, `struct.error`."""
    if not reader.present & CONDITIONED:
        return ()
    (count,) = reader.unpack(_COUNT)
    if not count:
        raise MalformedBytes(f"conditions before {reader.at} are announced, and none follows")
    conditions: list[Condition] = []
    for _ in range(count):
        kind, comparison, key_bytes, value_bytes, number = reader.unpack(_CONDITION)
        if kind not in _KINDS or comparison not in _COMPARISONS:
            raise MalformedBytes(f"condition before {reader.at}: unknown kind {kind} or comparison {comparison}")
        key, value = reader.take(key_bytes), reader.take(value_bytes)
        conditions.append(Condition(key, _KINDS[kind], _COMPARISONS[comparison], number, value))
    return tuple(conditions)
