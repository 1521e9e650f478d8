"""The results of operations: plain data that gateways, nodes and the state machine share.

The `revision` of a result is the shard's revision after the command. All results of a transaction have the same one.
"""

from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final, assert_never

from raftcache.ids import Revision
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX

RESULT_OVERHEAD_BYTES: Final = 200
"""The approximate memory of the Python objects of one result, or of one entry in it."""


class ValueType(IntEnum):
    """What a key holds: a plain value (a string, in Redis' words), or one of the collections of Redis.

    The numbers are part of the formats of records and backups. The names, in lower case, are the replies of Redis'
    TYPE.
    """

    STRING = 0
    HASH = 1
    SET = 2
    LIST = 3
    ZSET = 4
    STREAM = 5


VALUE_TYPES: Final = list(ValueType)
"""Each `ValueType` at the index of its number."""


@dataclass(slots=True)
class KeyEntry:
    """A stored key with its value, version, revisions, lease and TTL.

    `value` is empty in a keys-only scan, and for a key that holds a collection.
    """

    key: bytes
    value: bytes
    version: int
    create_revision: Revision
    mod_revision: Revision
    lease: int = 0
    expiry_ms: int = 0
    """The shard time in milliseconds at which the key expires, or 0 if it has no TTL."""
    sliding_ms: int = 0
    """The duration to which a read resets the key's sliding TTL, or 0 if the TTL is fixed."""
    ttl_ms: int = 0
    """The milliseconds that were left until the expiry when the key was read. This field is not stored."""
    value_type: ValueType = ValueType.STRING
    root: bytes = b""
    """The encoded root of the collection that the key holds, or empty for a plain value. It is left out of the results
    that are sent to other nodes or cached in sessions.
    """

    def without_value(self) -> "KeyEntry":
        """Returns a copy of this entry with an empty value."""
        return replace(self, value=b"")


@dataclass(slots=True)
class Failure:
    """The result of a command that the state machine refused, alike on all replicas. Nothing was changed.

    `reason` names a class in `raftcache.errors`, and the node raises that error to the client.
    """

    reason: str
    message: str


@dataclass(slots=True)
class GetResult:
    """The result of reading one key. `entry` is None if the key is absent."""

    revision: Revision
    entry: KeyEntry | None


@dataclass(slots=True)
class WriteResult:
    """The result of a write such as a put, a delete or a compare-and-swap.

    If a condition failed, `succeeded` is false and `current` is the key's entry. `previous` is the replaced entry, if
    the write asked for it. `deleted` says whether a delete found its key.
    """

    revision: Revision
    succeeded: bool = True
    previous: KeyEntry | None = None
    current: KeyEntry | None = None
    deleted: bool = False


@dataclass(slots=True)
class PutManyResult:
    """The result of a batch of puts. The successful puts have consecutive revisions that end at `revision`."""

    revision: Revision
    count: int
    """The number of puts in the batch, including refused ones."""
    refused: tuple[int, ...] = ()
    """The ascending positions in the batch of the puts that were refused."""
    failure: Failure | None = None
    """Why the refused puts failed, or None if the shard does not own the slot of one of them."""


@dataclass(slots=True)
class IncrementResult:
    """A result that is one number: the value after an increment, the length after an append, or a count of keys."""

    revision: Revision
    value: int


@dataclass(slots=True)
class ScanResult:
    """One page of a scan. `count` is the number of matching keys on this page.

    If `more` is true, `next_key` is the stored key at which the next page starts: pass it as `Scan.start`.
    """

    revision: Revision
    entries: list[KeyEntry] = field(default_factory=list)
    count: int = 0
    more: bool = False
    next_key: bytes = b""


@dataclass(slots=True)
class TransactionResult:
    """The result of a transaction.

    `succeeded` says whether its conditions held, and `results` come from the branch that ran.
    """

    revision: Revision
    succeeded: bool
    results: "list[Result]" = field(default_factory=list)


@dataclass(slots=True)
class LeaseResult:
    """The state of a lease: its id, its granted TTL and its remaining time. The id is 0 if the lease no longer exists.

    Only `GetLease` fills in `keys`, `namespaces` and `terms`.
    """

    revision: Revision
    lease: int
    granted_ms: int
    left_ms: int
    keys: list[bytes]
    namespaces: list[int] = field(default_factory=list)
    """For each key that is attached to the lease, the id of its namespace, in the same order as `keys`."""
    terms: bytes = b""
    """The encoded `LeaseTerms`, by which the client's node decides what the client may do with the lease."""


@dataclass(slots=True)
class LockResult:
    """The result of a lock operation: who holds the lock, and whether the caller is in its queue.

    `holder` is the holder's lease id, and `value` the value that the holder has set. `claim` is the lease id with which
    the caller holds or waits for the lock. An id of 0 means none. `waiting` counts the leases queued behind the holder.
    """

    revision: Revision
    claim: int
    holder: int
    waiting: int
    value: bytes


@dataclass(slots=True)
class SessionResult:
    """The result of opening a client session. `session` is the new session's id, which is valid in this shard only."""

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


def entry_bytes(entry: KeyEntry) -> int:
    """Returns the bytes of the value of `entry`, plus those of its key if that is too long to be stored as it is."""
    return len(entry.value) + (len(entry.key) if len(entry.key) > PLAIN_KEY_BYTES_MAX else 0)


def value_bytes(result: Result) -> int:
    """Returns the total bytes of the values in `result`, and of its keys that are longer than `PLAIN_KEY_BYTES_MAX`."""
    match result:
        # The result of a plain put: most results are.
        case WriteResult(previous=None, current=None):
            return 0
        case GetResult():
            return 0 if result.entry is None else entry_bytes(result.entry)
        case WriteResult():
            return sum(entry_bytes(entry) for entry in (result.previous, result.current) if entry is not None)
        case ScanResult():
            return sum(entry_bytes(entry) for entry in result.entries)
        case LeaseResult():
            return sum(map(len, result.keys)) + len(result.terms)
        case LockResult():
            return len(result.value)
        case TransactionResult():
            return sum(map(value_bytes, result.results))
        case PutManyResult() | IncrementResult() | SessionResult() | Failure():
            return 0
        case _:
            assert_never(result)


def result_bytes(result: Result) -> int:
    """Returns the approximate memory that `result` takes, in bytes."""
    if isinstance(result, ScanResult):
        return RESULT_OVERHEAD_BYTES + sum(
            RESULT_OVERHEAD_BYTES + len(entry.key) + len(entry.value) for entry in result.entries
        )
    return RESULT_OVERHEAD_BYTES + value_bytes(result)
