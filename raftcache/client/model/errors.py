"""The errors that arise in the client library and not on a node.

Nodes report the errors of `raftcache.errors`. Every error that a client raises has `reason` and `definite`, and also
`shard`, `node`, `attempts` and `elapsed` if they are known.
"""

from collections import Counter
from collections.abc import Sequence

from raftcache.client.model.results import Entry, Holder, Outcome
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


class BatchFailed(RaftCacheError):
    """Operations of a batch or pipeline have failed. Nothing was changed, unless the error is a `BatchPartlyApplied`.

    After `batch`, the `results` attribute contains the result or error of each operation, in order. After a pipeline,
    `results` is empty, because the futures hold them. `__cause__` is one of the errors.
    """

    reason = "BATCH_FAILED"
    definite = True

    def __init__(
        self, message: str, *, results: Sequence[Outcome] = (), metadata: dict[str, str] | None = None
    ) -> None:
        super().__init__(message, metadata=metadata)
        self.results = list(results)


class BatchPartlyApplied(BatchFailed, AmbiguousResult):
    """Operations of a batch or pipeline have failed, but at least one of its writes was applied or may have been.

    This error is both a `BatchFailed` and an `AmbiguousResult`. Repeat only the operations whose own errors are
    `definite`, unless applying a write twice would do no harm.
    """

    reason = "BATCH_PARTLY_APPLIED"
    definite = False


def may_have_applied(outcome: Outcome) -> bool:
    """Returns whether a write with this result or error may have changed anything."""
    return not (isinstance(outcome, RaftCacheError) and outcome.definite)


def batch_error(
    reasons: Counter[str], example: RaftCacheError, *, total: int, applied: bool, results: Sequence[Outcome] = ()
) -> BatchFailed:
    """Returns the error for a batch or pipeline of `total` operations, whose failures are counted in `reasons`.
    `applied` says whether any of its writes may have been applied.
    """
    counts = ", ".join(f"{count} {reason}" for reason, count in reasons.most_common())
    effect = "some writes may have been applied" if applied else "nothing was changed"
    # The effect comes last, because the example may say of its own operation that nothing was changed.
    message = (
        f'{reasons.total()} of {total} operations failed ({counts}), one with "{example.message}"; overall, {effect}'
    )
    error = (BatchPartlyApplied if applied else BatchFailed)(message, results=results)
    error.__cause__ = example
    return error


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
