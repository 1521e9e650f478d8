"""The size limits of the data model, and the functions with which operations check them.

Rules of this file:
- A *limit* is a setting in `[limits]`. Gateways enforce it, and a refusal names the setting, its value and the actual
  size. Nodes may have different limits for a while, for example during a rolling restart.
- A *ceiling* is a constant of the format. `StateMachine.apply` checks only ceilings, because its checks decide state
  and must come out the same on every node. No limit can be set above its ceiling.
- The session limits decide state too. `StateMachine.create` writes them into the shard's records, where they stay.
  Changing those settings affects only shards that are created later.
"""

from dataclasses import fields
from typing import Final

from raftcache.config.settings import (
    KEY_BYTES_CEILING,
    TRANSACTION_BYTES_CEILING,
    TRANSACTION_OPERATIONS_CEILING,
    VALUE_BYTES_CEILING,
    LimitsSection,
    setting_of,
)
from raftcache.errors import ConfigError, InvalidRequest, KeyTooLong, ValueTooLarge
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, FIRST_NAMED_NAMESPACE, SYSTEM_NAMESPACE
from raftcache.statemachine.model.slots import SLOT_COUNT, SlotRanges

LOOKUP_KEY_BYTES_MAX: Final = 1 << 20
"""The longest key that a read or a delete may name. Even a key that cannot exist has to be hashed to find its shard,
which takes 4 ms at this length.
"""
TRANSACTION_REPLY_BYTES_CEILING = 32 << 20
"""The most bytes of values in the results of one transaction. It is checked before the first write."""
COMMAND_VALUE_BYTES_CEILING = 32 << 20
"""The most bytes of values that one command may read and write in total: twice the largest value.

A command is applied without a pause, and each MiB takes 1 to 2 ms and 2 MiB of memory.
"""
MAINTENANCE_RECORD_BYTES_MAX = 8 << 20
"""An expiry, renewal, eviction or purge stops at this size of records, and the leader proposes the rest again."""

INTEGER_MIN = -(1 << 63)
INTEGER_MAX = (1 << 63) - 1
"""The largest signed 64-bit number. It bounds counters, their deltas, and all unsigned numbers in the formats."""

SHOWN_BYTES = 64
"""How many bytes of a key an error message shows."""


def session_limits_of(stored: dict[str, int]) -> LimitsSection:
    """Returns the default limits, overridden by `stored`: the session limits from the cluster metadata, by name.

    Raises: `ConfigError` if one is out of range, or if one session may cache more reply bytes than all together.
    """
    limits = LimitsSection(**stored)
    for item in fields(limits):
        setting, value = setting_of(item), getattr(limits, item.name)
        if not setting.lo <= value <= setting.hi:
            raise ConfigError(f"limits.{item.name} is {value}; it must lie in [{setting.lo}, {setting.hi}]")
    if limits.session_reply_bytes_max > limits.session_reply_bytes_total_max:
        raise ConfigError(
            f"one session may cache {limits.session_reply_bytes_max} bytes of replies, which is more than the "
            f"{limits.session_reply_bytes_total_max} of all together: it could push out all others"
        )
    return limits


CEILINGS = LimitsSection(
    key_bytes_max=KEY_BYTES_CEILING,
    value_bytes_max=VALUE_BYTES_CEILING,
    transaction_operations_max=TRANSACTION_OPERATIONS_CEILING,
    transaction_bytes_max=TRANSACTION_BYTES_CEILING,
)
"""The limits that the state machine checks during apply. Unlike settings, they are the same on every node."""


def check_ranges(ranges: SlotRanges) -> None:
    """Raises `InvalidRequest` unless the slot ranges `[lo, hi)` are non-empty, ascending and disjoint."""
    before = 0
    for lo, hi in ranges:
        if not before <= lo < hi <= SLOT_COUNT:
            raise InvalidRequest(
                f"slot range [{lo}, {hi}) is empty, outside [0, {SLOT_COUNT}), or not after the one before it"
            )
        before = hi


def describe_key(key: bytes) -> str:
    """Formats a key for an error message, and shortens a long one."""
    return repr(key) if len(key) <= SHOWN_BYTES else f"{key[:SHOWN_BYTES]!r}... ({len(key)} bytes)"


def check_key(key: bytes, limits: LimitsSection) -> None:
    """Checks a key that may be created. Raises: `InvalidRequest` if it is empty, `KeyTooLong` beyond the limit."""
    if not key:
        raise InvalidRequest("the key is empty; keys have at least one byte")
    if len(key) > limits.key_bytes_max:
        raise KeyTooLong(
            f"the key {describe_key(key)} has {len(key)} bytes; the server allows {limits.key_bytes_max}: shorten "
            f"it, or put a hash of the long part in its place",
            metadata=limit_metadata("key_bytes_max", limits.key_bytes_max, len(key)),
        )


def check_lookup_key(key: bytes) -> None:
    """Checks the length of a key that is only read, deleted or given a TTL. Unlike a key that is created, it may be
    empty or too long to be stored: the operation then finds it absent.

    Raises: `KeyTooLong` beyond `LOOKUP_KEY_BYTES_MAX`.
    """
    if len(key) > LOOKUP_KEY_BYTES_MAX:
        raise KeyTooLong(
            f"the key {describe_key(key)} cannot exist, and a request may name none of over {LOOKUP_KEY_BYTES_MAX} bytes",
            metadata={"limit": str(LOOKUP_KEY_BYTES_MAX), "actual": str(len(key))},
        )


def check_value(value: bytes, limits: LimitsSection) -> None:
    """Raises `ValueTooLarge` if `value` exceeds the limit."""
    check_value_bytes(len(value), limits)


def check_value_bytes(size: int, limits: LimitsSection) -> None:
    """Raises `ValueTooLarge` if a value of `size` bytes exceeds the limit."""
    if size > limits.value_bytes_max:
        raise ValueTooLarge(
            f"the value has {size} bytes; limits.value_bytes_max allows {limits.value_bytes_max}: split or compress it",
            metadata=limit_metadata("value_bytes_max", limits.value_bytes_max, size),
        )


def all_fit(keys: list[bytes], values: list[bytes], limits: LimitsSection) -> bool:
    """Returns whether all `keys` are non-empty, and all keys and values are within the size limits."""
    key_bytes_max, value_bytes_max = limits.key_bytes_max, limits.value_bytes_max
    return all(0 < len(key) <= key_bytes_max for key in keys) and all(len(value) <= value_bytes_max for value in values)


def check_namespace(namespace: int, *, internal: bool) -> None:
    """Raises `InvalidRequest` for a reserved namespace. A node's `internal` request may use the system namespace."""
    if (
        namespace == DEFAULT_NAMESPACE
        or namespace >= FIRST_NAMED_NAMESPACE
        or (namespace == SYSTEM_NAMESPACE and internal)
    ):
        return
    if namespace == SYSTEM_NAMESPACE:
        raise InvalidRequest(f"namespace {SYSTEM_NAMESPACE} is the cluster's own; clients cannot use it")
    raise InvalidRequest(f"namespace {namespace} is reserved")


def check_integer(name: str, value: int, *, lo: int) -> None:
    """Raises `InvalidRequest` if `value` is outside `[lo, INTEGER_MAX]`. `name` is the field's name in the message."""
    if not lo <= value <= INTEGER_MAX:
        raise InvalidRequest(f"{name} is {value}; it must lie in [{lo}, {INTEGER_MAX}]")


def limit_metadata(setting: str, limit: int, actual: int) -> dict[str, str]:
    """Returns the machine-readable metadata of a limit error: the setting's name, its value, and the actual size."""
    return {"setting": f"limits.{setting}", "limit": str(limit), "actual": str(actual)}
