"""The errors that only a client can have: outcomes that the library, and not a node, decides.

All others are those of `raftcache.errors`, as the nodes report them. Every error that a client raises carries `reason`,
`definite`, and, where they are known, `shard`, `node`, `attempts` and `elapsed`.
"""

from raftcache.client.model.results import Entry, Holder
from raftcache.errors import RaftCacheError


class AmbiguousResult(RaftCacheError):
    """The write may have been applied, or may be applied later: no answer came in time.

    Read before you decide, or write again if that does no harm. With sessions (the default) this is rare, because the client retries
    until the deadline and the cluster applies the write once. `__cause__` is the last error seen.
    """

    reason = "AMBIGUOUS_RESULT"
    definite = False


class DeadlineExceeded(RaftCacheError):
    """The time was over, and the call certainly had no effect. `__cause__` is the last refusal.

    A write that may have been applied raises `AmbiguousResult` instead.
    """

    reason = "DEADLINE_EXCEEDED"
    definite = True


class ConditionFailed(RaftCacheError):
    """A condition of a put or a delete does not hold; nothing was changed. `current` is the stored entry, or None."""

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
    """The lock was not renewed in time, or was revoked. Work without its token may have overlapped with another holder's."""

    reason = "LOCK_LOST"
    definite = False


class ClientClosed(RaftCacheError):
    """The client or the pipeline was closed before the call was sent."""

    reason = "CLIENT_CLOSED"
    definite = True
