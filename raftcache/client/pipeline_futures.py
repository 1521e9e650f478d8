"""The futures of a pipeline, which keep track of the failures that nobody has looked at.

A failure counts as *unseen* from the moment that its future fails until the program takes the error from that future.
Only counts are kept, because a pipeline may run any number of operations, and the program may drop their futures.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Generator
from concurrent.futures import Future
from typing import Any, TypeVar

from raftcache.errors import RaftCacheError

T = TypeVar("T")


class UnseenFailures:
    """Counts the unseen failures of one `with` block by their reason. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts = Counter[str]()
        self._examples: dict[str, RaftCacheError] = {}
        """One error for each reason in `_counts`."""

    def on_failure(self, future: "_TrackedFuture", error: RaftCacheError) -> None:
        """Counts the failure of `future`, unless a thread is already waiting to receive it."""
        with self._lock:
            if not future.is_seen:
                future.unseen_reason = error.reason
                self._counts[error.reason] += 1
                self._examples.setdefault(error.reason, error)

    def on_seen(self, future: "_TrackedFuture") -> None:
        """Records that the program has received the outcome of `future`, or is certain to receive it."""
        with self._lock:
            reason, future.unseen_reason, future.is_seen = future.unseen_reason, "", True
            if reason:
                self._counts[reason] -= 1
                if not self._counts[reason]:
                    del self._counts[reason], self._examples[reason]

    def summary(self) -> tuple[Counter[str], RaftCacheError] | None:
        """Returns the counts and an error with the earliest of their reasons, or None if no failure is unseen."""
        with self._lock:
            return (self._counts.copy(), next(iter(self._examples.values()))) if self._counts else None


class _TrackedFuture:
    """The fields that both kinds of futures have for `UnseenFailures`."""

    failures: UnseenFailures
    """The pipeline sets this before it queues the operation."""
    is_seen = False
    unseen_reason = ""
    """The reason under which the future is counted, or empty if it is not counted."""


class PipelineFuture(_TrackedFuture, Future[T]):
    """The future of an operation of a `Pipeline`."""

    def set_exception(self, exception: BaseException | None) -> None:
        assert isinstance(exception, RaftCacheError), exception
        self.failures.on_failure(self, exception)
        super().set_exception(exception)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        # The block may end in another thread before this one has woken up.
        if timeout is None and not self.done():
            self.failures.on_seen(self)
        error = super().exception(timeout)
        if error is not None:
            self.failures.on_seen(self)
        return error

    def result(self, timeout: float | None = None) -> T:
        self.exception(timeout)
        return super().result()


class AsyncPipelineFuture(_TrackedFuture, asyncio.Future[T]):
    """The future of an operation of an `AsyncPipeline`. If it is cancelled, its failure stays unseen."""

    def set_exception(self, exception: type | BaseException, /) -> None:
        assert isinstance(exception, RaftCacheError), exception
        self.failures.on_failure(self, exception)
        if not self.cancelled():
            super().set_exception(exception)
            super().exception()  # The pipeline reports the failure, so asyncio need not log it as never retrieved.

    def exception(self) -> BaseException | None:
        error = super().exception()
        if error is not None:
            self.failures.on_seen(self)
        return error

    def result(self) -> T:
        self.exception()
        return super().result()

    def __await__(self) -> Generator[Any, None, T]:
        # asyncio's own method does not call an overridden `result`.
        if not self.done():
            yield from super().__await__()
        return self.result()
