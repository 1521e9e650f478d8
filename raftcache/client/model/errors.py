"""The errors that arise in the client library and not on a node.

Nodes report the errors of `raftcache.errors`. Every error that a client raises has `reason` and `definite`, and also
`shard`, `node`, `attempts` and `elapsed` if they are known.
"""

from raftcache.client.model.results import Entry, Holder
from raftcache.errors import RaftCacheError


class AmbiguousResult(RaftCacheError):
    """The write may have been applied, or may be applied later: no response came in time.

    Read the key to find out, or write again if that does no harm. With sessions (the default) this is rare, because the
    client retries until the deadline and the cluster applies the write once. `__cause__` is the last error seen.
    """

    reason = "AMBIGUOUS_RESULT"
    definite = False


class DeadlineExceeded(RaftCacheError):
    """The call's timeout passed, and the call certainly had no effect. `__cause__` is the last error seen.

    A write that may have been applied raises `AmbiguousResult` instead.
    """

    reason = "DEADLINE_EXCEEDED"
    definite = True


class ConditionFailed(RaftCacheError):
    """A condition of a put or a delete, or a bound of an increment, does not hold. Nothing was changed. `current` is
    the stored entry, or None.
    """

    reason = "CONDITION_FAILED"
    definite = True

    def __init__(self, message: str, *, current: Entry | None, metadata: dict[str, str] | None = None) -> None:
        super().__init__(message, metadata=metadata)
        self.current = current


class LockHeld(RaftCacheError):
    """The lock was not acquired: somebody else held it for all of `wait`, or the caller holds it already. `holder` is
    its last known holder.
    """

    reason = "LOCK_HELD"
    definite = True

    def __init__(self, message: str, *, holder: Holder | None = None, metadata: dict[str, str] | None = None) -> None:
        super().__init__(message, metadata=metadata)
        self.holder = holder


class LockLost(RaftCacheError):
    """The lock was not renewed in time, or was revoked. Work that was not fenced by its token may have overlapped with
    that of the next holder.
    """

    reason = "LOCK_LOST"
    definite = False


class ClientClosed(RaftCacheError):
    """The client or the pipeline was closed before the call was sent."""

    reason = "CLIENT_CLOSED"
    definite = True


class InheritedCall(AmbiguousResult, ClientClosed):
    """A forked child cannot continue a call of its parent, which may still complete it."""
