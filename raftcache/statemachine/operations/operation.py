"""The base classes of all operations. Other code calls their methods, and need not know any operation by name.

Rules of this file:
- An operation is a plain dataclass. `None` means absent, `b""` is a legal value, and an empty key never exists.
- Its fields are its format (`dataclass_format.py`), so a change of them needs a new `BATCH_VERSION`.
- Ranges are half-open `[lo, hi)`, and `hi=None` means no upper bound.
- Times are milliseconds, and 0 means none.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats.feature_level import BASE
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.idempotency.records import IdempotencyToken
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, SYSTEM_NAMESPACE, data_prefix
from raftcache.statemachine.model.limits import check_key, check_lookup_key, check_namespace
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.requester import Requester
from raftcache.statemachine.model.results import KeyResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in, slot_of
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.sessions import SessionStamp
from raftcache.statemachine.tables.write_set import WriteSet

REQUEST_OVERHEAD_BYTES: Final = 256
"""The approximate memory of a request beyond its keys and values."""
KEY_OVERHEAD_BYTES: Final = 48
"""The approximate memory of each key in a list of keys, beyond its bytes."""
LOOKUPS_AT_ONCE: Final = 64
"""For how many records one piece of work requests pages before it waits. That keeps a disk busy."""


@dataclass(slots=True)
class KeyAccess:
    """A range `[lo, hi)` of keys that an operation uses. For a single key, `hi` is that key and a zero byte."""

    lo: bytes
    hi: bytes | None
    reads: bool
    writes: bool
    namespace: int
    is_lock: bool = False
    """Whether `lo` is the name of a lock. That needs the same rights as a key of this name, but touches no key."""


def lock_access(name: bytes, namespace: int, *, writes: bool) -> KeyAccess:
    """Returns the `KeyAccess` for using the lock `name`. Every use needs the right to read the key of that name."""
    return KeyAccess(name, name + b"\0", True, writes, namespace, True)


class Operation:
    """The base class of all reads and writes of one shard. Subclasses are dataclasses."""

    __slots__ = ()

    @staticmethod
    def writes() -> bool:
        """Returns whether the operation is a write, which goes through the Raft log."""
        return True

    @staticmethod
    def grows() -> bool:
        """Returns whether the operation may add data. If so, it is refused when the disk or the shard is full. Other
        writes are refused only once the log's reserved space runs low.
        """
        return True

    def may_change(self) -> bool:
        """Returns whether repeating the operation could change anything. Only then does it use an idempotency key."""
        return self.writes()

    def feature_level(self) -> int:
        """Returns the feature level that the cluster must have before a client may use this operation."""
        return BASE

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """Validates the operation, and returns the slot of its keys, or `SHARD_WIDE` if it concerns a whole shard.

        Gateways pass their configured `limits`, and the state machine passes `CEILINGS`. `internal` marks a request of
        a node itself, which may use system commands and the system namespace. Operations in that namespace are
        shard-wide.

        Raises: `InvalidRequest` or a subclass (`KeyTooLong`, `ValueTooLarge`, `BatchTooLarge`, `CrossSlot`). Nothing
        was proposed, and a retry cannot succeed.
        """
        raise NotImplementedError

    def accesses(self) -> Sequence[KeyAccess]:
        """Returns the key ranges that the operation reads and writes, in order."""
        return ()

    def lookups(self, table: KeyTable) -> list[bytes]:
        """Returns the keys of the records that the operation will probably read, so that their pages can be loaded
        first. An operation that pauses between its keys returns only the first `LOOKUPS_AT_ONCE`. It may read `table`.
        """
        return [data_prefix(each.namespace) + stored_key(each.lo) for each in self.accesses()]

    def step_records(self) -> int:
        """Returns about how many records the operation reads without a pause."""
        return 1

    def needs_requester(self) -> bool:
        """Returns whether the operation creates or uses a lease, or opens or closes a session, so that the node must
        call `set_requester` before it submits the operation for a client.
        """
        return False

    def set_requester(self, requester: Requester) -> None:
        """Records who has sent the operation. It is called only if `needs_requester` returns True."""
        raise NotImplementedError

    def request_bytes(self) -> int:
        """Returns the approximate memory of the operation while it is in flight, in bytes.

        It must be at least the encoded size, because it decides how many operations go into a log entry or message. An
        entry too large for a frame could never be replicated.
        """
        return REQUEST_OVERHEAD_BYTES

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        """Returns the most bytes of values in the result, given that no value exceeds `value_bytes_max`."""
        return 0

    def operation_count(self) -> int:
        """Returns how many reads or writes the operation counts for in statistics."""
        return 1


def check_internal(operation: Operation, *, internal: bool) -> None:
    """Guards an operation that only nodes may send: raises `InvalidRequest` unless its sender is `internal`."""
    if not internal:
        raise InvalidRequest(
            f"{type(operation).__name__} is an internal command of the cluster; clients cannot send it"
        )


class ReadOperation(Operation):
    """The base class of the reads that concern neither a single key nor a lease."""

    __slots__ = ()

    @staticmethod
    def writes() -> bool:
        return False

    @staticmethod
    def grows() -> bool:
        return False


class KeyOperation(Operation):
    """The base class of operations on one key. Only these can be part of a transaction."""

    __slots__ = ()

    key: bytes
    namespace: U32

    def evaluate(self, state: WriteSet) -> KeyResult:
        """Executes the operation on the write set `state`, which buffers any writes, and returns the result.

        Every replica must reach the same result, so node settings are not available here; only `CEILINGS` apply.

        Raises: `InvalidRequest`; then no part of the command takes effect.
        """
        raise NotImplementedError

    def has_conditions(self) -> bool:
        """Returns whether the operation has conditions of its own, which is not allowed inside a transaction."""
        return False

    def reads(self) -> bool:
        """Returns whether the result may reveal more than that the key exists, and so needs the right to read it."""
        return True

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        return self.check_key(limits, internal=internal)

    def check_key(self, limits: LimitsSection, *, internal: bool) -> Slot:
        """Validates the operation's key and namespace, and returns the key's slot, or `SHARD_WIDE` in the system
        namespace. The configured limit on key length applies only if the operation may create the key.

        Raises: `InvalidRequest`.
        """
        if self.grows():
            check_key(self.key, limits)
        else:
            check_lookup_key(self.key)
        if self.namespace == DEFAULT_NAMESPACE:
            return slot_of(self.key)
        check_namespace(self.namespace, internal=internal)
        return SHARD_WIDE if self.namespace == SYSTEM_NAMESPACE else slot_in(self.namespace, self.key)

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.key, self.key + b"\0", self.reads(), self.writes(), self.namespace),)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key)

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        return value_bytes_max if self.reads() else 0


@dataclass(slots=True)
class Command:
    """A write in the log. A session `stamp` or an `idempotency` token, but never both, makes it apply once."""

    operation: Operation
    slot: Slot
    """The slot of the operation's keys, or `SHARD_WIDE` if the command concerns the whole shard."""
    stamp: SessionStamp | None = None
    idempotency: IdempotencyToken | None = None
