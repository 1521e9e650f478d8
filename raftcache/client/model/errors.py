"""The errors that arise in the client library and not on a node.

Nodes report the errors of `raftcache.errors`. Every error that a client raises has `reason` and `definite`, and also
`shard`, `node`, `attempts` and `elapsed` if they are known.
"""

from raftcache.client.model.results import Entry, Holder
from raftcache.errors import RaftCacheError


class AmbiguousResult(RaftCacheError):
    """The outcome of a write is unknown. The write may have been applied, may still be applied later, or may never be
    applied.

    Read the key to see whether the write has been applied so far, or repeat the write if applying it twice would do no
    harm. With the default `sessions=True`, this error is rare, because the client safely retries a write until its
    timeout. `__cause__` is the last error that the client encountered.
    """

    reason = "AMBIGUOUS_RESULT"
    definite = False


class DeadlineExceeded(RaftCacheError):
    """The call did not succeed within its timeout. It had no effect, so it is safe to repeat.

    If a write times out and may have been applied, the client raises `AmbiguousResult` instead. `__cause__` is the last
    error that the client encountered.
    """

    reason = "DEADLINE_EXCEEDED"
    definite = True


class ConditionFailed(RaftCacheError):
    """A condition of `put` or `delete` was false, or `incr` would have gone beyond its minimum or maximum. Nothing was
    changed.

    The `current` attribute contains the key's current entry, or None if the key does not exist.
    """

    reason = "CONDITION_FAILED"
    definite = True

    def __init__(self, message: str, *, current: Entry | None, metadata: dict[str, str] | None = None) -> None:
        super().__init__(message, metadata=metadata)
        self.current = current


class LockHeld(RaftCacheError):
    """The lock was not acquired, either because it did not become available within `wait` seconds or because the
    calling thread or task already holds it.

    The `holder` attribute contains the lock's last known `Holder`, or None.
    """

    reason = "LOCK_HELD"
    definite = True

    def __init__(self, message: str, *, holder: Holder | None = None, metadata: dict[str, str] | None = None) -> None:
        super().__init__(message, metadata=metadata)
        self.holder = holder


class LockLost(RaftCacheError):
    """You no longer hold the lock, because it could not be renewed in time or was revoked.

    Another client may have acquired the lock while your code was still running. Only writes that used the lock's
    fencing token were protected from this overlap.
    """

    reason = "LOCK_LOST"
    definite = False


class ClientClosed(RaftCacheError):
    """The client, pipeline or watch is closed or has not been opened. The request had no effect."""

    reason = "CLIENT_CLOSED"
    definite = True


class InheritedCall(AmbiguousResult, ClientClosed):
    """A forked child cannot continue a call of its parent, which may still complete it."""
