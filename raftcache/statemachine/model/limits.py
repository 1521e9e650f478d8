"""The limits of the data model, and the checks of which `Operation.check` is made.

Rules of this file:
- a *limit* is a setting (`limits.…`): the gateway holds requests to it, and says its name, its value and the actual
  size when it refuses. Nodes may differ in it for a while, as in a rolling change of configuration;
- a *ceiling* is a constant of the format, the same in every node: it is what `apply` checks, because a check at apply
  decides state and must come out the same everywhere. No limit can be set above its ceiling;
- the limits of sessions decide state too: they are written into the shard's records when it is created, and read from
  there ever after (`StateMachine.create`). Changing the setting changes shards created later.
"""

from dataclasses import dataclass

from raftcache.errors import ConfigError, InvalidRequest, KeyTooLong, ValueTooLarge
from raftcache.ids import Slot
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    DEFAULT_NAMESPACE,
    FIRST_NAMED_NAMESPACE,
    RECORD_KEY_BYTES_MAX,
    SYSTEM_NAMESPACE,
)
from raftcache.statemachine.model.slots import SLOT_COUNT

KEY_BYTES_CEILING = RECORD_KEY_BYTES_MAX - DATA_PREFIX_BYTES
"""What is left of LMDB's 511-byte keys after our prefix."""
VALUE_BYTES_CEILING = 16 << 20
"""A value is written in one piece to log, network and LMDB: a larger one would block the event loop for long."""
TRANSACTION_OPERATIONS_CEILING = 1024
TRANSACTION_BYTES_CEILING = 32 << 20
"""One transaction stands in one log entry. Twice the largest value, so that compare-and-write of one always fits."""
TRANSACTION_REPLY_BYTES_CEILING = 32 << 20
"""The values that one transaction's results may carry; checked while it is evaluated, before its first write."""
COMMAND_VALUE_BYTES_CEILING = 32 << 20
"""The values that one command finds at its keys, plus those that it writes: twice the largest value. A command is applied in one step
of the event loop, which takes one or two milliseconds and 2 MiB of memory for each MiB of them."""
MAINTENANCE_RECORD_BYTES_MAX = 8 << 20
"""A command that expires, renews, evicts or purges keys stops after so many bytes of records. The leader names the rest again."""
SESSION_REPLY_BYTES_CEILING = 32 << 20
"""A session is one record with all its kept replies. The last reply may exceed this."""

INTEGER_MIN = -(1 << 63)
INTEGER_MAX = (1 << 63) - 1
"""Numbers at keys, deltas and all counters of the formats are signed 64-bit, or unsigned and below this."""

SHOWN_BYTES = 64
"""How much of a key an error message shows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KvLimits:
    """The data model's limits, as configured. Sizes in bytes."""

    key_bytes_max: int = 400
    value_bytes_max: int = 1 << 20
    """1 MiB: 100 ms on a 100 Mbit/s link, and with it the shortest election timeout worth having."""
    transaction_operations_max: int = 128
    """Per branch, and for the conditions. etcd's `--max-txn-ops`."""
    transaction_bytes_max: int = 4 << 20
    """Keys and values of one transaction, both branches and the conditions together."""
    scan_entries_max: int = 4096
    """Per page. At about 1.5 us an entry a full page keeps the loop for some 6 ms."""
    scan_bytes_max: int = 4 << 20
    """Per page, keys and values; a page has at least one entry."""
    session_window: int = 1024
    """Sequence numbers from the first unacknowledged one that a session may have in flight."""
    session_reply_bytes_max: int = 1 << 20
    """Cached replies of one session (exceeded by the last reply at most); beyond, new commands are refused."""
    session_reply_bytes_total_max: int = 32 << 20
    """Cached replies of all sessions of a shard; beyond, the least recently used sessions go."""
    sessions_max: int = 10_000
    """Sessions of a shard; beyond, the least recently used one goes. About 1 KiB of memory each."""

    def __post_init__(self) -> None:
        ceilings = {
            "key_bytes_max": KEY_BYTES_CEILING,
            "value_bytes_max": VALUE_BYTES_CEILING,
            "transaction_operations_max": TRANSACTION_OPERATIONS_CEILING,
            "transaction_bytes_max": TRANSACTION_BYTES_CEILING,
            "scan_entries_max": 1 << 20,
            "scan_bytes_max": 64 << 20,
            "session_window": 1 << 16,
            "session_reply_bytes_max": SESSION_REPLY_BYTES_CEILING,
            "session_reply_bytes_total_max": 1 << 32,
            "sessions_max": 1 << 24,
        }
        for name, ceiling in ceilings.items():
            value = getattr(self, name)
            if not 1 <= value <= ceiling:
                raise ConfigError(f"limits.{name} is {value}; it must lie in [1, {ceiling}]")
        if self.session_reply_bytes_max > self.session_reply_bytes_total_max:
            raise ConfigError(
                f"limits.session_reply_bytes_max is {self.session_reply_bytes_max}, which is more than the "
                f"{self.session_reply_bytes_total_max} of limits.session_reply_bytes_total_max: one session could push "
                f"out all others"
            )


CEILINGS = KvLimits(
    key_bytes_max=KEY_BYTES_CEILING,
    value_bytes_max=VALUE_BYTES_CEILING,
    transaction_operations_max=TRANSACTION_OPERATIONS_CEILING,
    transaction_bytes_max=TRANSACTION_BYTES_CEILING,
)
"""What `apply` holds commands to."""


def check_ranges(ranges: tuple[tuple[Slot, Slot], ...]) -> None:
    """Slot ranges `[lo, hi)` must be non-empty, ascending and disjoint. Raises: `InvalidRequest`."""
    before = 0
    for lo, hi in ranges:
        if not before <= lo < hi <= SLOT_COUNT:
            raise InvalidRequest(
                f"slot range [{lo}, {hi}) is empty, outside [0, {SLOT_COUNT}), or not after the one before it"
            )
        before = hi


def describe_key(key: bytes) -> str:
    """A key for an error message."""
    return repr(key) if len(key) <= SHOWN_BYTES else f"{key[:SHOWN_BYTES]!r}... ({len(key)} bytes)"


def check_key(key: bytes, limits: KvLimits) -> None:
    """Raises: `InvalidRequest`, `KeyTooLong`."""
    if not key:
        raise InvalidRequest("the key is empty; keys have at least one byte")
    if len(key) > limits.key_bytes_max:
        raise KeyTooLong(
            f"the key {describe_key(key)} has {len(key)} bytes; limits.key_bytes_max allows {limits.key_bytes_max}: shorten "
            f"it, or put a hash of the long part in its place",
            metadata=limit_metadata("key_bytes_max", limits.key_bytes_max, len(key)),
        )


def check_value(value: bytes, limits: KvLimits) -> None:
    """Raises: `ValueTooLarge`."""
    if len(value) > limits.value_bytes_max:
        raise ValueTooLarge(
            f"the value has {len(value)} bytes; limits.value_bytes_max allows {limits.value_bytes_max}: split or "
            f"compress it, or raise the setting on every node (at most {VALUE_BYTES_CEILING})",
            metadata=limit_metadata("value_bytes_max", limits.value_bytes_max, len(value)),
        )


def all_fit(keys: list[bytes], values: list[bytes], limits: KvLimits) -> bool:
    """Whether `check_key` and `check_value` accept all of them."""
    key_bytes_max, value_bytes_max = limits.key_bytes_max, limits.value_bytes_max
    return all(0 < len(key) <= key_bytes_max for key in keys) and all(len(value) <= value_bytes_max for value in values)


def check_namespace(namespace: int, *, internal: bool) -> None:
    """Only the node itself may use the system namespace. Raises: `InvalidRequest`."""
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
    """Raises: `InvalidRequest` where it lies outside of `[lo, INTEGER_MAX]`."""
    if not lo <= value <= INTEGER_MAX:
        raise InvalidRequest(f"{name} is {value}; it must lie in [{lo}, {INTEGER_MAX}]")


def limit_metadata(setting: str, limit: int, actual: int) -> dict[str, str]:
    """The metadata of a refusal, for programs."""
    return {"setting": f"limits.{setting}", "limit": str(limit), "actual": str(actual)}
