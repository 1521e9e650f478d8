"""The errors that raftcache reports, and what a caller may conclude from each.

Rules of this file:
- `definite` is true only if the request certainly had no effect and never will. When in doubt, an error is indefinite;
- `retryable` means that the same request may succeed later, perhaps on another node;
- `reason` is the stable, machine-readable name. It is sent as `ErrorInfo.reason`. Messages may change, reasons do not;
- `metadata` holds further facts for programs, such as the shard, the leader or a limit. All values are strings;
- code tells errors apart by their class, and never by their text or metadata. Where a reason is too coarse, a subclass
  names a `case` of it.

A test checks the table in `docs/reference/errors.md` against these classes.
"""

from typing import ClassVar, Final, Self

BUG: Final = "this node hit a bug (see its log); the request may or may not have taken effect"
"""The error message that a client gets when the handler of its request raised an exception."""


class RaftCacheError(Exception):
    """The base class of all errors. Each has a stable `reason`, `metadata`, and the flag `definite`, which is true if
    the request certainly had no effect.

    This class itself is raised for a bug on the server, and for an unknown error of a newer release.
    """

    reason: ClassVar[str] = "INTERNAL"
    """The stable, machine-readable name of the error."""
    case: ClassVar[str] = ""
    """The name of a class that shares its base's `reason`. It travels as `metadata["case"]`, and may change."""
    definite: ClassVar[bool] = False
    """Whether the failed request certainly had no effect, and never will."""
    retryable: ClassVar[bool] = False
    """Whether the same request may succeed if it is sent again later."""

    # The client library sets the following fields on the errors that it raises. The server does not use them.
    shard: int | None = None
    """The shard that the request was for, or None if that is unknown."""
    node: str = ""
    """The address of the node that the request was last sent to. Empty if it was never sent."""
    sent_by_node: bool = False
    """Whether a node responded with this error. Otherwise it stems from the connection, a proxy or the client."""
    attempts: int = 0
    """The number of times that the client sent the request."""
    elapsed: float = 0.0
    """The seconds from the start of the client's call to this error."""

    def __init__(self, message: str, *, metadata: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.metadata: dict[str, str] = metadata or {}
        if self.case:
            self.metadata = self.metadata | {"case": self.case}

    def __reduce__(self) -> tuple[object, ...]:
        """Lets the error be pickled and copied without a call of its constructor.

        `Exception` would call the class with the message alone, which fails for subclasses with more parameters. A
        process that waits for a worker's result would then hang.
        """
        return _unpickle, (type(self), self.args), self.__dict__


def _unpickle(cls: type[RaftCacheError], args: tuple[object, ...]) -> RaftCacheError:
    """Recreates a pickled error of class `cls` without running its constructor."""
    return cls.__new__(cls, *args)


# --- Bad input: refused before anything is proposed -------------------------------------------------------------


class InvalidRequest(RaftCacheError):
    """The request is invalid and can never succeed. The message says what to change."""

    reason = "INVALID_REQUEST"
    definite = True


class TooLarge(InvalidRequest):
    """The base class of the errors for a request beyond a size limit. The client's node reports them to `doctor`."""

    @classmethod
    def beyond(cls, setting: str, what: str, *, limit: int, actual: int, advice: str = "") -> Self:
        """Returns the error for a request that exceeds `setting`, such as `limits.value_bytes_max`. `what` is a clause
        such as "the value has 5 bytes". The message names the setting too, because a Redis client gets no metadata.
        """
        return cls(
            f"{what}; {setting} allows {limit}{advice and ': '}{advice}",
            metadata={"setting": setting, "limit": str(limit), "actual": str(actual)},
        )


class KeyTooLong(TooLarge):
    """The key to write is longer than 64 KiB."""

    reason = "KEY_TOO_LONG"


class ValueTooLarge(TooLarge):
    """The value is larger than `limits.value_bytes_max`."""

    reason = "VALUE_TOO_LARGE"


class BatchTooLarge(TooLarge):
    """The batch or transaction has too many operations or bytes."""

    reason = "BATCH_TOO_LARGE"


class IdempotencyKeyReused(InvalidRequest):
    """The call's idempotency key was used for another request."""

    reason = "IDEMPOTENCY_KEY_REUSED"


class CrossSlot(InvalidRequest):
    """The keys of a transaction are in different slots. Give them a common hash tag, as in `{user1}.name`."""

    reason = "CROSS_SLOT"


class WrongType(InvalidRequest):
    """The operation needs a plain value, and its key holds a collection such as a Redis hash or list."""

    reason = "WRONG_TYPE"


class UnsupportedVersion(RaftCacheError):
    """A file, message or command comes from a release that this one cannot read. The message names both versions."""

    reason = "UNSUPPORTED_VERSION"
    definite = True


class ConfigError(RaftCacheError):
    """A setting or parameter is unknown or out of range. The message names it."""

    reason = "CONFIG"
    definite = True


# --- Operating errors: the request had no effect ----------------------------------------------------------------------


class NotLeader(RaftCacheError):
    """The replica is not the leader of its shard, and proposed nothing. `metadata["leader_address"]` names the leader,
    if it is known.
    """

    reason = "NOT_LEADER"
    definite = True
    retryable = True


class WrongShard(RaftCacheError):
    """The shard was split, or does not own the key's slot, so the caller's shard map is out of date. Nothing was
    applied. For a write in a session, that also holds for all earlier attempts with the same sequence number.
    """

    reason = "WRONG_SHARD"
    definite = True
    retryable = True


class Unavailable(RaftCacheError):
    """The shard has no leader at the moment, or the node is stopping. The request had no effect."""

    reason = "UNAVAILABLE"
    definite = True
    retryable = True


class Overloaded(RaftCacheError):
    """The node has reached a limit on its load, which the message names. The request had no effect."""

    reason = "OVERLOADED"
    definite = True
    retryable = True


class RecallPending(RaftCacheError):
    """A client may still have the written key in its cache, so the write must wait, by default for up to two seconds.
    This attempt had no effect. Unless an earlier one may have had, repeat the write with a new sequence number.
    """

    reason = "RECALL_PENDING"
    definite = True
    retryable = True


class DeadlineExpired(RaftCacheError):
    """The request's deadline passed on the node before it was proposed to the Raft log. It had no effect."""

    reason = "DEADLINE_EXPIRED"
    definite = True


class SessionExpired(RaftCacheError):
    """The shard does not know the client's session, which makes retried writes exactly-once. The session has expired,
    was evicted, or was never opened.

    This attempt had no effect. If it was a retry, it stays unknown whether an earlier attempt was applied.
    """

    reason = "SESSION_EXPIRED"
    definite = True


class SessionWindow(RaftCacheError):
    """The sequence number of a write, by which its client session deduplicates retries, is outside the accepted range:
    below the client's oldest unfinished write (`first_unacked`), or too far above it. Or the write has come before the
    one that it must follow (`after`). Nothing was applied.
    """

    reason = "SESSION_WINDOW"
    definite = True


class Compacted(RaftCacheError):
    """The changes after a watcher's position are no longer kept. List the keys again, then watch from this error's
    `position`.
    """

    reason = "COMPACTED"
    definite = True

    position: str = ""
    """The position from which a new watch can start. The client library sets it."""


class LeaseExpired(RaftCacheError):
    """The lease has expired, was revoked, or was never granted. Its keys are gone."""

    reason = "LEASE_EXPIRED"
    definite = True


class Fenced(RaftCacheError):
    """The write's fencing token (`guard`) is outdated: the slot has seen a higher token of the same lock, so another
    client has taken the lock since. Nothing was changed.
    """

    reason = "FENCED"
    definite = True


class PreconditionFailed(RaftCacheError):
    """A safety check refused an administrative request. The message says why, and how many failures the cluster
    tolerates.
    """

    reason = "PRECONDITION_FAILED"
    definite = True


class NamespaceNotFound(RaftCacheError):
    """The namespace does not exist, or was dropped. The request had no effect."""

    reason = "NAMESPACE_NOT_FOUND"
    definite = True


class NamespaceChanged(NamespaceNotFound):
    """The namespace was flushed, dropped or renamed after the node had looked up its name. Nothing was applied. For a
    write in a session, that also holds for all other attempts with the same sequence number.
    """

    reason = "NAMESPACE_CHANGED"
    retryable = True


class QuotaExceeded(RaftCacheError):
    """The write would exceed the quota of its namespace, and had no effect. The message names the namespace and the
    limit.
    """

    reason = "QUOTA_EXCEEDED"
    definite = True


class Unauthenticated(RaftCacheError):
    """Authentication failed: the client's password, token or certificate is missing, wrong or revoked, or the client does
    not trust the node's certificate.
    """

    reason = "UNAUTHENTICATED"
    definite = True


class PermissionDenied(RaftCacheError):
    """The user is signed in, but none of its roles allows the request. The message names the missing right."""

    reason = "PERMISSION_DENIED"
    definite = True


# --- Operating errors: the outcome is unknown -------------------------------------------------------------------------


class OutcomeUnknown(RaftCacheError):
    """The write was proposed, and it is unknown whether it was applied. It may still be applied later, or never.

    A retry is safe only with the same session stamp or idempotency key.
    """

    reason = "OUTCOME_UNKNOWN"
    definite = False


class ResultDropped(RaftCacheError):
    """An earlier attempt with this idempotency key was carried out, but its result was too large to keep."""

    reason = "RESULT_DROPPED"
    definite = False


# --- The node itself --------------------------------------------------------------------------------------------


class Corruption(RaftCacheError):
    """Data on disk differs from what was written. The message names the file and the offset, and says what to do."""

    reason = "CORRUPTION"
    definite = False


class RecordDamaged(Corruption):
    """Damage to a replica's state whose place is known, so that it may be repaired without a snapshot."""

    case = "RECORD_DAMAGED"

    @property
    def record_key(self) -> bytes:
        """The record key of the damaged record, or one in the range of a damaged page or node."""
        return bytes.fromhex(self.metadata["record_key"])


class KeyLost(Corruption):
    """The request needs a damaged record of which no reachable replica has an intact copy. It had no effect."""

    reason = "KEY_LOST"
    definite = True


class StorageFull(RaftCacheError):
    """The disk, the memory or the shard is full. The request had no effect."""

    reason = "STORAGE_FULL"
    definite = True
    retryable = True


class IdentityMismatch(RaftCacheError):
    """A data directory, peer or message belongs to another cluster, node or incarnation than expected. The message
    names both.
    """

    reason = "IDENTITY_MISMATCH"
    definite = True


class ProtocolError(RaftCacheError):
    """A peer sent damaged bytes, or speaks another protocol. The connection is closed, and the message says what was
    wrong.
    """

    reason = "PROTOCOL"
    definite = False


class DataDirectoryInUse(RaftCacheError):
    """Another process holds the lock on the data directory."""

    reason = "DATA_DIRECTORY_IN_USE"
    definite = True


# --- Cases of a reason ------------------------------------------------------------------------------------------------
# The state machine raises none of these, because its `Failure` keeps only the reason.


class NotInCluster(Unavailable):
    """The node has not been initialised, and has joined no cluster."""

    case = "NOT_IN_CLUSTER"


class InitInProgress(Unavailable):
    """The node is still creating its first replicas. The caller of `INIT_NODE` waits and retries."""

    case = "INIT_IN_PROGRESS"


class NodeUnavailable(Unavailable):
    """The cause lies only in the node that reports it, so a client tries another node."""

    case = "NODE_UNAVAILABLE"


class NodeOverloaded(Overloaded):
    """The limit concerns only the node that reports it, so a client tries another node."""

    case = "NODE_OVERLOADED"


class WrongPort(Unavailable):
    """A client's endpoint replies in the Redis protocol, so no retry can help there."""

    case = "WRONG_PORT"


class WrongNode(IdentityMismatch):
    """Another node than the expected one listens at a peer's address."""

    case = "WRONG_NODE"


class ResponseDropped(OutcomeUnknown):
    """Another node has executed the request, but dropped its response."""

    case = "RESPONSE_DROPPED"


class ResponseFull(Unavailable):
    """A forwarded read was skipped because the response was full. The forwarding node sends it again, at once if other
    requests of the payload were served.
    """

    case = "RESPONSE_FULL"


class PutResultsDiffer(Unavailable):
    """The puts of a session's `PutMany` had different results, so some may have been applied, although the class is
    `definite`. The sender must retry each put under its own sequence number to learn its result.
    """

    case = "PUT_RESULTS_DIFFER"


class ShardWasSplit(PreconditionFailed):
    """A backup has asked for a shard that a split has closed."""

    case = "SHARD_WAS_SPLIT"


class RetriesPending(PreconditionFailed):
    """A namespace cannot be replaced while its writes may be retried. The metadata `wait_ms` says how long to wait."""

    case = "RETRIES_PENDING"


class RedisRefusal(InvalidRequest):
    """A single Redis server would accept the request. The message is the whole reply, including its error code."""

    case = "REDIS_REFUSAL"


class ScriptKilled(RedisRefusal):
    """SCRIPT KILL has stopped a script. `metadata["position"]` says which of the request's commands that was."""

    case = "SCRIPT_KILLED"


class CacheQuotaExceeded(QuotaExceeded):
    """The Redis database that has rejected a write has an eviction policy, so the reply need not suggest one."""

    case = "CACHE_QUOTA_EXCEEDED"


class DatabaseKindChanged(Unavailable):
    """A Redis request was made for a pinned database and finds a sharded one, or the reverse."""

    case = "DATABASE_KIND_CHANGED"


class CollectionChanged(Overloaded):
    """Another write has changed a collection while Redis commands were reading it. The leader runs them again."""

    case = "COLLECTION_CHANGED"


class KeyInFlight(Overloaded):
    """A Redis command reads a key that an unfinished commit changes. The leader runs it again after that commit."""

    case = "KEY_IN_FLIGHT"


class KeyClaimed(Overloaded):
    """A Redis command uses a key for which a blocked client has been woken. The leader runs it again after that client."""

    case = "KEY_CLAIMED"


class FieldsDue(Unavailable):
    """A read has met a hash's field whose expiry is not in the log yet. The leader runs it again, as a write."""

    case = "FIELDS_DUE"


class NotCached(Overloaded):
    """A read needs pages that are not in the page cache, and has requested them. The node runs it again."""

    case = "NOT_CACHED"


class RecordLost(NotCached):
    """A read needs a damaged record, of which no intact copy was found. Background work waits, and a client gets
    `KeyLost` with this message.
    """

    case = "RECORD_LOST"


class MemoryShort(Overloaded):
    """Other calls hold the memory that this one needs. A Redis command waits for it, and runs again."""

    case = "MEMORY_SHORT"


class Contended(Overloaded):
    """Redis commands had no effect, usually because other clients kept changing their keys. Their node retries them."""

    case = "CONTENDED"


# --- Errors that arrive from elsewhere --------------------------------------------------------------------------------

_CLASSES: dict[tuple[str, str], type[RaftCacheError]] = {
    (cls.reason, cls.case): cls
    for cls in list(globals().values())
    if isinstance(cls, type) and issubclass(cls, RaftCacheError) and cls is not TooLarge
}
"""The classes of this module, by reason and case. Subclasses that are defined elsewhere never leave their process."""


def error_classes() -> dict[str, type[RaftCacheError]]:
    """Returns the class of each reason that can be sent over the network."""
    return {reason: cls for (reason, case), cls in _CLASSES.items() if not case}


def error_from_reason(
    reason: str, message: str, metadata: dict[str, str] | None = None, *, definite: bool | None = None
) -> RaftCacheError:
    """Rebuilds an error that was received over the network, or stored as a `Failure`.

    `reason` and `metadata["case"]` select the class. If the case is unknown, as one from a newer release may be, the
    reason alone selects it.

    An unknown reason is put before the message. The class then depends on `definite`: `Unavailable` for True,
    `OutcomeUnknown` for False, and a plain `RaftCacheError` for None.
    """
    cls = _CLASSES.get((reason, (metadata or {}).get("case", ""))) or _CLASSES.get((reason, ""))
    if cls is None:
        cls = RaftCacheError if definite is None else Unavailable if definite else OutcomeUnknown
        message = f"{reason}: {message}"
    return cls(message, metadata=metadata)
