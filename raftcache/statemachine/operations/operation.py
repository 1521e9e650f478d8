"""What every operation says of itself. Whoever handles operations asks them, and knows no kind by name.

Rules of this file:
- an operation is plain data, a dataclass; `None` means absent, `b""` is a legal value, an empty key is illegal;
- ranges are half-open `[lo, hi)`; `hi=None` means to the end;
- times are milliseconds; 0 = none.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftcache.feature_level import BASE
from raftcache.ids import Slot
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, SYSTEM_NAMESPACE, MalformedBytes
from raftcache.statemachine.model.limits import KvLimits, check_key, check_namespace
from raftcache.statemachine.model.results import GetResult, IncrementResult, WriteResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations.fields import FieldReader, FieldWriter
from raftcache.statemachine.tables.sessions import SessionStamp
from raftcache.statemachine.tables.write_set import WriteSet

REQUEST_OVERHEAD_BYTES: Final = 256
"""Memory that a request holds beside its keys and values."""

KeyResult = GetResult | WriteResult | IncrementResult
"""What an operation on one key answers."""


@dataclass(slots=True)
class KeyAccess:
    """Keys `[lo, hi)` that an operation reads, writes, or both. `hi=None` is the end; one key is `[key, key + b"\\0")`."""

    lo: bytes
    hi: bytes | None
    reads: bool
    writes: bool


class Operation:
    """A read or write of one shard. Subclasses are dataclasses."""

    __slots__ = ()

    @staticmethod
    def writes() -> bool:
        """False for a read: it is not proposed, and has no effect."""
        return True

    @staticmethod
    def grows() -> bool:
        """Whether it may add data. Such operations are refused where disk or state is full."""
        return True

    def feature_level(self) -> int:
        """The feature level that the cluster must have before a client may use this operation."""
        return BASE

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        """Check that it may be proposed or read; return the slot of its keys, or -1 if it concerns a whole shard.

        Gateways call it with their settings, the state machine with `limits.CEILINGS`. `internal` is for the node itself:
        it may use the system namespace and system commands. Operations in the system namespace concern their shard as a
        whole.

        Raises: `InvalidRequest` or one of its kinds (`KeyTooLong`, `ValueTooLarge`, `BatchTooLarge`, `CrossSlot`):
        definite, nothing was proposed, and the same request can never succeed.
        """
        raise NotImplementedError

    def accesses(self) -> Sequence[KeyAccess]:
        """What it reads and writes, in its order. Empty for an operation on no key."""
        return ()

    def request_bytes(self) -> int:
        """Memory that it holds while it is in flight. Never less than its encoding: log entries and messages between nodes
        are filled by this number, and one that outgrew its frame would never be replicated."""
        return REQUEST_OVERHEAD_BYTES

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        """Bytes of the values that its result may carry, where no value is larger than `value_bytes_max`."""
        return 0

    def write_count(self) -> int:
        """How many writes it counts for in statistics."""
        return 1

    def encode(self, writer: FieldWriter) -> None:
        """Write it. Raises: `ValueError`, `struct.error` where something does not fit its field."""
        writer.write()

    @staticmethod
    def decode(reader: FieldReader) -> "Operation":
        """The inverse of `encode`. Raises: `MalformedBytes`, `struct.error`."""
        raise NotImplementedError


class KeyOperation(Operation):
    """An operation on one key, which may stand in a transaction."""

    __slots__ = ()

    key: bytes
    namespace: int

    def evaluate(self, state: WriteSet) -> KeyResult:
        """Do it to `state`. Raises: `InvalidRequest`; then nothing of the command takes effect.

        Every replica must come to the same result, so no node's settings are known here: a value that grows is bounded by
        `limits.CEILINGS` only.
        """
        raise NotImplementedError

    def has_conditions(self) -> bool:
        """Whether it has conditions of its own, which an operation in a transaction must not."""
        return False

    def reads(self) -> bool:
        """Whether its result depends on what was stored."""
        return True

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        return self.check_key(limits, internal=internal)

    def check_key(self, limits: KvLimits, *, internal: bool) -> Slot:
        """What all of them have in common."""
        check_key(self.key, limits)
        if self.namespace == DEFAULT_NAMESPACE:
            return slot_of(self.key)
        check_namespace(self.namespace, internal=internal)
        return SHARD_WIDE if self.namespace == SYSTEM_NAMESPACE else slot_of(self.key)

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.key, self.key + b"\0", self.reads(), self.writes()),)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key)

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        return value_bytes_max if self.reads() else 0

    def encode(self, writer: FieldWriter) -> None:
        writer.write(self.key, namespace=self.namespace)


# --- Bytes --------------------------------------------------------------------------------------------------------

OPERATION_BY_TAG: Final[dict[int, type[Operation]]] = {}
TAG_BY_OPERATION: Final[dict[type[Operation], int]] = {}


def register_operations(kinds: dict[int, type[Operation]]) -> None:
    """Called by the package, which lists all operations."""
    OPERATION_BY_TAG.update(kinds)
    TAG_BY_OPERATION.update({kind: tag for tag, kind in kinds.items()})


@dataclass(slots=True)
class Command:
    """One write as it stands in the log."""

    operation: Operation
    slot: Slot
    """-1 where the command belongs to the shard as a whole (sessions, ownership)."""
    stamp: SessionStamp | None = None


def write_operation(writer: FieldWriter, operation: Operation) -> None:
    """Add the operation. Raises: `ValueError`, `struct.error` where something does not fit its field."""
    writer.tag = TAG_BY_OPERATION[type(operation)]
    operation.encode(writer)


def read_operation(reader: FieldReader, allowed: type[Operation] | None = None) -> Operation:
    """The operation at the reader; where `allowed` is given, only of that kind. Raises: `MalformedBytes`, `struct.error`."""
    kind = OPERATION_BY_TAG.get(reader.tag)
    if kind is None or (allowed is not None and not issubclass(kind, allowed)):
        raise MalformedBytes(f"operation before {reader.at}: tag {reader.tag} is unknown, or cannot stand here")
    return kind.decode(reader)
