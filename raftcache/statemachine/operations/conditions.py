"""The conditions on which a write or a transaction can depend: comparisons of a key's value, version or revisions."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from operator import eq, gt, lt, ne
from typing import Any, Final, assert_never

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.statemachine.model.limits import (
    check_integer,
    check_lookup_key,
    check_value,
    describe_key,
    limit_metadata,
)
from raftcache.statemachine.operations.operation import KeyAccess, KeyOperation, lock_access
from raftcache.statemachine.tables.write_set import WriteSet

CONDITION_OVERHEAD_BYTES: Final = 32
"""What a condition is charged besides its key and value, for its encoded kind, lengths and number."""


class ConditionKind(IntEnum):
    """Which property of a key a condition tests. The numeric values are part of the log format."""

    ABSENT = 1
    EXISTS = 2
    VERSION = 3
    MOD_REVISION = 4
    CREATE_REVISION = 5
    VALUE = 6
    GUARD = 7
    """A fencing check. `value` names a lock in the key's namespace, and `number` is a fencing token. The check holds if
    the key's slot has seen no higher token for that lock. It must be the first condition. If it fails, the whole
    command is refused.
    """


class Comparison(IntEnum):
    """A condition's operator. An absent key has version and revision 0, and fails every comparison of its value."""

    EQUAL = 0
    NOT_EQUAL = 1
    GREATER = 2
    LESS = 3


_OPERATORS: Final[dict[Comparison, Callable[[Any, Any], bool]]] = {
    Comparison.EQUAL: eq,
    Comparison.NOT_EQUAL: ne,
    Comparison.GREATER: gt,
    Comparison.LESS: lt,
}


@dataclass(slots=True)
class Condition:
    """A test of one key. The operand is `number` for a version or a revision, and `value` for a value."""

    key: bytes
    kind: ConditionKind
    comparison: Comparison = Comparison.EQUAL
    number: int = 0
    value: bytes = b""

    def check(self, limits: LimitsSection) -> None:
        """Raises `InvalidRequest` if the condition is malformed or exceeds the limits."""
        check_lookup_key(self.key)
        check_value(self.value, limits)
        check_integer("number of a condition", self.number, lo=0)
        if self.kind is ConditionKind.GUARD and not (self.number and self.value):
            raise InvalidRequest("a guard needs the name of a lock and its fencing token", metadata={"field": "guard"})
        if self.kind in (ConditionKind.ABSENT, ConditionKind.EXISTS) and self.comparison != Comparison.EQUAL:
            raise InvalidRequest(f"{self.kind.name} is not a comparison: leave `comparison` at EQUAL")

    def holds(self, state: WriteSet) -> bool:
        """Returns whether the condition is true in `state`. Raises: `Fenced` for an outdated fencing token."""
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
                # Nor has a collection.
                return entry is not None and not entry.root and compare(entry.value, self.value)
            case ConditionKind.GUARD:
                state.check_fence(self.key, self.value, self.number)
                return True
            case _:
                assert_never(self.kind)


Conditions = tuple[Condition, ...]


def all_hold(conditions: Conditions, state: WriteSet) -> bool:
    """Returns whether all `conditions` are true of the keys in `state`. An empty tuple is true."""
    return all(condition.holds(state) for condition in conditions)


def guard_accesses(conditions: Conditions, namespace: int) -> list[KeyAccess]:
    """Returns a write access to the lock of each guard (fencing check) in `conditions`.

    A guard counts as a write because it can shut out the lock's holder: once a slot has seen a higher fencing token, it
    refuses the holder's.
    """
    return [lock_access(each.value, namespace, writes=True) for each in conditions if each.kind is ConditionKind.GUARD]


def conditions_bytes(conditions: Conditions) -> int:
    """Returns the approximate memory of `conditions` in bytes, which is never less than their encoded size."""
    return sum([CONDITION_OVERHEAD_BYTES + len(condition.key) + len(condition.value) for condition in conditions])


class ConditionalWrite(KeyOperation):
    """The base class of writes that depend on conditions, and that can return the previous entry."""

    __slots__ = ()

    conditions: Conditions
    return_previous: bool

    def has_conditions(self) -> bool:
        return bool(self.conditions)

    def reads(self) -> bool:
        # A condition that does not hold returns the entry, too.
        return self.return_previous or bool(self.conditions)

    def accesses(self) -> Sequence[KeyAccess]:
        """Returns the keys that the write accesses: its own key first, and then the lock of its fencing token, if any."""
        own = KeyOperation.accesses(self)
        return [*own, *guard_accesses(self.conditions, self.namespace)] if self.conditions else own

    def check_conditions(self, limits: LimitsSection) -> None:
        """Raises `InvalidRequest` if there are too many conditions, or if one is invalid or names another key."""
        count, items_max = len(self.conditions), limits.transaction_operations_max
        if count > items_max:
            raise BatchTooLarge(
                f"the operation has {count} conditions; the server allows {items_max}",
                metadata=limit_metadata("transaction_operations_max", items_max, count),
            )
        for condition in self.conditions:
            if condition.key != self.key:
                raise InvalidRequest(
                    f"the condition on {describe_key(condition.key)} belongs to a write of {describe_key(self.key)}: conditions on other "
                    f"keys need a transaction"
                )
            condition.check(limits)
