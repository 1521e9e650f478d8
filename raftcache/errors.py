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
    """The base class of all raftcache errors.

    The `reason` attribute is a stable name for the error, and `metadata` is a dict of details. `definite` is True if
    the request had no effect and never will. Do not rely on the message, which may change between releases.

    This class itself is raised for internal errors, such as a server bug, and for unknown errors from a newer release.
    """

    reason: ClassVar[str] = "INTERNAL"
    """The stable, machine-readable name of the error."""
    case: ClassVar[str] = ""
    """Distinguishes error classes that have the same `reason`. It is sent as `metadata["case"]`, and may change between
    releases.
    """
    definite: ClassVar[bool] = False
    """True if the failed request had no effect and never will. If False, a write may have been applied."""
    retryable: ClassVar[bool] = False
    """Whether the same request may succeed if it is sent again later."""

    # The client library sets the following fields on the errors that it raises. The server does not use them.
    shard: int | None = None
    """The shard that the request was for, or None if that is unknown."""
    node: str = ""
    """The address of the node that the request was last sent to. Empty if it was never sent."""
    sent_by_node: bool = False
    """True if a node responded with this error, and False if it came from the connection, a proxy or the client."""
    attempts: int = 0
    """The number of times that the client sent the request."""
    elapsed: float = 0.0
    """The time in seconds from the start of the call until it failed."""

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
    """The request is invalid, so repeating it cannot succeed. The message explains what to change."""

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
    """The key is longer than the limit of 64 KiB, so it cannot be written."""

    reason = "KEY_TOO_LONG"


class ValueTooLarge(TooLarge):
    """The value is larger than the server's `limits.value_bytes_max` setting allows."""

    reason = "VALUE_TOO_LARGE"


class BatchTooLarge(TooLarge):
    """The batch or transaction exceeds a limit on its number of operations or its size. Split it into smaller
    requests.
    """

    reason = "BATCH_TOO_LARGE"


class IdempotencyKeyReused(InvalidRequest):
    """The idempotency key was already used for a different request. Generate a new key for each write."""

    reason = "IDEMPOTENCY_KEY_REUSED"


class CrossSlot(InvalidRequest):
    """A transaction's keys, or a key and its lease, are in different hash slots. Give the keys a common hash tag, as in
    `{user1}.name` and `{user1}.email`.
    """

    reason = "CROSS_SLOT"


class WrongType(InvalidRequest):
    """The operation requires a plain value, but the key holds a Redis collection such as a hash or list."""

    reason = "WRONG_TYPE"


class UnsupportedVersion(RaftCacheError):
    """A file, message or command was written by a release whose format this release cannot read. The message shows both
    versions.
    """

    reason = "UNSUPPORTED_VERSION"
    definite = True


class ConfigError(RaftCacheError):
    """A setting or parameter is unknown or has an invalid value. The message identifies the setting."""

    reason = "CONFIG"
    definite = True


# --- Operating errors: the request had no effect ----------------------------------------------------------------------


class NotLeader(RaftCacheError):
    """The request was sent to a node that is not the shard's leader. It had no effect.

    The client normally handles this error by retrying. If the leader is known, `metadata["leader_address"]` contains
    its address.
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
    """The request cannot be served at the moment, for example because the shard has no leader or the node is shutting
    down. It had no effect, and you can retry it later.
    """

    reason = "UNAVAILABLE"
    definite = True
    retryable = True


class Overloaded(RaftCacheError):
    """The node rejected the request because it has reached a limit on its load, which the message identifies. The
    request had no effect. Lower your request rate and retry.
    """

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
    """The changes after a watch's position are no longer available, for example because the watch has fallen too far
    behind or all nodes of the shard were restarted.

    Scan the keys again, and then start a new watch from this error's `position` attribute.
    """

    reason = "COMPACTED"
    definite = True

    position: str = ""
    """The position from which a new watch can start. The client library sets it."""


class LeaseExpired(RaftCacheError):
    """The lease has expired, was revoked or never existed. A lease's keys are deleted when it ends, so create a new
    lease and write them again.

    `Lease.ensure` also raises this error if renewals have failed and the lease may be about to expire.
    """

    reason = "LEASE_EXPIRED"
    definite = True


class Fenced(RaftCacheError):
    """The request was rejected because the fencing token in its `guard` is outdated. Either the lock has had a later
    holder, or the token predates a restore, conversion or re-creation of the namespace. Nothing was changed. Stop the
    work that the lock protects.
    """

    reason = "FENCED"
    definite = True


class PreconditionFailed(RaftCacheError):
    """An administrative request was rejected by a safety check. The message explains why, and how many failures the
    cluster tolerates.
    """

    reason = "PRECONDITION_FAILED"
    definite = True


class NamespaceNotFound(RaftCacheError):
    """The namespace does not exist, or was dropped. The request had no effect."""

    reason = "NAMESPACE_NOT_FOUND"
    definite = True


class NamespaceChanged(NamespaceNotFound):
    """The namespace was flushed, dropped or renamed while the request was in progress. The request had no effect and
    can be retried.

    For a write in a session, no other attempt with the same sequence number had any effect either.
    """

    reason = "NAMESPACE_CHANGED"
    retryable = True


class QuotaExceeded(RaftCacheError):
    """The write would exceed its namespace's quota and had no effect. Delete keys, raise the quota or enable eviction.
    The message identifies the namespace and the limit.
    """

    reason = "QUOTA_EXCEEDED"
    definite = True


class Unauthenticated(RaftCacheError):
    """Authentication failed. Either the client's password, token or certificate is missing, wrong or revoked, or the
    client does not trust the node's certificate.
    """

    reason = "UNAUTHENTICATED"
    definite = True


class PermissionDenied(RaftCacheError):
    """The user is authenticated, but none of the user's roles allows the request. The message identifies the missing
    permission.
    """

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
    """An earlier attempt with this idempotency key was executed, but its result was too large to store."""

    reason = "RESULT_DROPPED"
    definite = False


# --- The node itself --------------------------------------------------------------------------------------------


class Corruption(RaftCacheError):
    """A node found corrupted data on its disk. If the request was a write, it may have been applied. The message
    describes the corruption.
    """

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
    """The request needs a record that is corrupted, and no reachable replica has an intact copy. The request had no
    effect.
    """

    reason = "KEY_LOST"
    definite = True


class StorageFull(RaftCacheError):
    """The request was rejected because the disk, the memory or the shard is full. It had no effect and can succeed once
    space has been freed.
    """

    reason = "STORAGE_FULL"
    definite = True
    retryable = True


class IdentityMismatch(RaftCacheError):
    """A node, data directory or message does not have the expected identity. In a client, this usually means that an
    endpoint now belongs to a different cluster. The message shows both identities.
    """

    reason = "IDENTITY_MISMATCH"
    definite = True


class ProtocolError(RaftCacheError):
    """A peer sent corrupted data or uses a different protocol, so the connection was closed. The message describes the
    problem.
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


class ReadOnly(PreconditionFailed):
    """The namespace is the destination of `raftcache import --follow` or `export --follow`, and takes no other writes."""

    case = "READ_ONLY"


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
