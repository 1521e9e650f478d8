"""What operations answer: plain data, shared by gateway, node and state machine.

A `revision` is the shard's after the command; in a transaction all results have the same one.
"""

from dataclasses import dataclass, field, replace
from typing import Final, assert_never

from raftcache.ids import Revision

RESULT_OVERHEAD_BYTES: Final = 200
"""Memory of the objects that a result, or an entry of it, is made of."""


@dataclass(slots=True)
class KeyEntry:
    """A key as stored. `value` is empty for keys-only scans."""

    key: bytes
    value: bytes
    version: int
    create_revision: Revision
    mod_revision: Revision
    lease: int = 0
    expiry_ms: int = 0
    """In shard time; 0: never."""
    sliding_ms: int = 0
    """The TTL that a read restores; 0: it is fixed."""
    ttl_ms: int = 0
    """What was left until `expiry_ms` when the key was read. Not stored."""

    def without_value(self) -> "KeyEntry":
        """A copy."""
        return replace(self, value=b"")


@dataclass(slots=True)
class Failure:
    """A deterministic refusal by the state machine. `reason` is the `reason` of a class in `raftcache.errors`.

    Nothing was changed. The node turns it into that error.
    """

    reason: str
    message: str


@dataclass(slots=True)
class GetResult:
    """`entry` is None where the key is absent."""

    revision: Revision
    entry: KeyEntry | None


@dataclass(slots=True)
class WriteResult:
    """Of Put, Delete and CompareAndSwap. `succeeded` is False where a condition failed; `current` is then what is there.

    `deleted` is whether a Delete found the key.
    """

    revision: Revision
    succeeded: bool = True
    previous: KeyEntry | None = None
    current: KeyEntry | None = None
    deleted: bool = False


@dataclass(slots=True)
class PutManyResult:
    """The puts that were made have the revisions up to `revision`, in order."""

    revision: Revision
    count: int
    """Puts of the command, refused ones included."""
    refused: tuple[int, ...] = ()
    """Positions of the keys for which nothing was written, ascending."""
    failure: Failure | None = None
    """Why not; None: the shard does not own their slots."""


@dataclass(slots=True)
class IncrementResult:
    """`value` is the number after an increment, the length after an append, or how many keys were deleted."""

    revision: Revision
    value: int


@dataclass(slots=True)
class ScanResult:
    """`next_key` is where the next page starts (empty at the end). `count` counts what matched on this page."""

    revision: Revision
    entries: list[KeyEntry] = field(default_factory=list)
    count: int = 0
    more: bool = False
    next_key: bytes = b""


@dataclass(slots=True)
class TransactionResult:
    """`succeeded` says which branch ran; `results` has one result per operation of that branch."""

    revision: Revision
    succeeded: bool
    results: "list[Result]" = field(default_factory=list)


@dataclass(slots=True)
class LeaseResult:
    """`lease` is 0 if it is gone. Only `GetLease` lists the `keys`."""

    revision: Revision
    lease: int
    granted_ms: int
    left_ms: int
    keys: list[bytes]


@dataclass(slots=True)
class LockResult:
    """`claim` is the caller's lease, `holder` the one that holds the lock with `value`; 0: there is none."""

    revision: Revision
    claim: int
    holder: int
    waiting: int
    value: bytes


@dataclass(slots=True)
class SessionResult:
    """`session` identifies the session in this shard."""

    revision: Revision
    session: int


Result = (
    GetResult
    | WriteResult
    | PutManyResult
    | IncrementResult
    | ScanResult
    | TransactionResult
    | LeaseResult
    | LockResult
    | SessionResult
    | Failure
)


def value_bytes(result: Result) -> int:
    """Bytes of the values that a result carries."""
    match result:
        # The result of a plain put: most results are.
        case WriteResult(previous=None, current=None):
            return 0
        case GetResult():
            return 0 if result.entry is None else len(result.entry.value)
        case WriteResult():
            return sum(len(entry.value) for entry in (result.previous, result.current) if entry is not None)
        case ScanResult():
            return sum(len(entry.value) for entry in result.entries)
        case LeaseResult():
            return sum(map(len, result.keys))
        case LockResult():
            return len(result.value)
        case TransactionResult():
            return sum(map(value_bytes, result.results))
        case PutManyResult() | IncrementResult() | SessionResult() | Failure():
            return 0
        case _:
            assert_never(result)


def result_bytes(result: Result) -> int:
    """Memory that a result takes, roughly."""
    if isinstance(result, ScanResult):
        return RESULT_OVERHEAD_BYTES + sum(
            RESULT_OVERHEAD_BYTES + len(entry.key) + len(entry.value) for entry in result.entries
        )
    return RESULT_OVERHEAD_BYTES + value_bytes(result)
