"""The queue of a pipeline, and the flow that sends it.

    enqueue ──► queue ──► `BatchSender`, which retries and keeps the order ──► a result or an error for each future

Rules of this file:
- an idle sender is woken by a new operation, and a busy one takes it within `POLL_SECONDS`;
- the *window* limits the operations whose futures are not completed. Callers wait while it is full;
- futures are completed outside of the lock, because their callbacks may block, or use the client;
- a callback may enqueue into a full or closed pipeline: its own thread makes the room, and the closing waits for it.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from operator import call
from threading import RLock
from typing import Any, Protocol

from raftcache.client.flows.batch.sender import BatchSender
from raftcache.client.flows.calls import ping
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.steps import Flow, Waiter, WaitFor
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, may_have_applied
from raftcache.client.model.ops import Operation
from raftcache.client.model.results import Outcome
from raftcache.errors import RaftCacheError

IDLE_SECONDS = 3600.0
"""The length of one wait of an idle pipeline. Any value would do, because it is woken."""


class FutureLike(Protocol):
    """The methods that `concurrent.futures.Future` and `asyncio.Future` have in common."""

    def set_result(self, result: Any, /) -> None:
        """Completes the future with the result of its operation."""

    def set_exception(self, exception: BaseException, /) -> None:
        """Completes the future with the error of its operation. It is called even if the future is cancelled."""

    def done(self) -> bool:
        """Returns whether the future is completed or cancelled."""


class PipelineState:
    """The unfinished operations and the span of one `with` block of a pipeline. It is thread-safe."""

    def __init__(self, core: ClientCore, timeout: float, window: int, on_room: Callable[[], None]) -> None:
        """`on_room` is called whenever `try_enqueue` may succeed again, or would raise."""
        self._core = core
        self._timeout = timeout
        self._window = window
        self._unfinished = 0
        """The number of operations whose futures are not completed, or whose callbacks still run."""
        self._on_room = on_room
        self._lock = RLock()
        self._queue: list[tuple[Operation[Any], FutureLike]] = []
        self._running: dict[int, tuple[Operation[Any], FutureLike]] = {}
        """The unfinished operations that the sender has, by their position in the pipeline."""
        self._idle: Waiter | None = None
        """The event for which `run` waits while the queue is empty."""
        self._is_closed = self._is_aborted = False
        self._span = core.tracer.start("PIPELINE") if core.tracer.is_active() else None
        self._endpoint = ""
        self.enqueued = 0
        """The number of operations that have been queued."""
        self.may_have_applied = False
        """Whether any finished write may have been applied."""

    def connect(self) -> Flow[None]:
        """Checks that a node responds, so that a program which ignores its futures learns of a wrong address."""
        try:
            with nullcontext() if self._span is None else self._span.as_current():
                self._endpoint = (yield from ping(self._core, timeout=self._timeout)).address
        except BaseException:
            self.abort()
            raise

    def try_enqueue(self, operation: Operation[Any], future: FutureLike, *, by_callback: bool = False) -> bool:
        """Queues an operation if the window has room, and returns whether it did. A future's callback sets
        `by_callback`: it cannot wait, so it may exceed the window, and enqueue after `close`. Raises: `ClientClosed`.
        """
        with self._lock:
            if self._is_aborted or self._core.closed or (self._is_closed and not by_callback):
                raise ClientClosed("the client is closed" if self._core.closed else "the pipeline is closed")
            if self._unfinished >= self._window and not by_callback:
                return False
            self._queue.append((operation, future))
            self._unfinished += 1
            self.enqueued += 1
            self._wake()
            return True

    def close(self) -> None:
        """Accepts no more operations, except from callbacks. `run` ends when all are finished."""
        with self._lock:
            self._is_closed = True
            self._wake()

    def abort(self, cause: RaftCacheError | None = None) -> None:
        """Closes the pipeline, fails its unfinished operations, and ends its span. It may be called again."""
        with self._lock:
            self._is_aborted = True
            self._wake()
            running, queue, self._running, self._queue = self._running, self._queue, {}, []
            self.may_have_applied |= any(each.kind.writes for each, _ in running.values())
        error = cause or ClientClosed("the pipeline was closed before the operation completed")
        unknown = AmbiguousResult(f"the write may have been applied: {error.message}")
        self._complete([(future, unknown if each.kind.writes else error) for each, future in running.values()])
        self._complete([(future, error) for _, future in queue])
        with self._lock:
            span, self._span = self._span, None
        if span is not None:
            span.end(self._endpoint, operations=self.enqueued)

    def run(self, new_waiter: Callable[[], Waiter], defer: Callable[[Callable[[], None]], None] = call) -> Flow[None]:
        """Sends the operations until the pipeline is closed and has none left. `defer` runs what completes futures."""
        span = self._span
        try:
            with nullcontext() if span is None else span.as_current():
                sender = BatchSender(self._core, self._timeout, "linearizable", is_pipeline=True)
                while (yield from self._wait_for_operations(new_waiter)):
                    yield from sender.run(partial(self._exchange, sender, defer))
        except RaftCacheError as error:
            defer(partial(self.abort, error))
        finally:
            defer(self.abort)

    def _wait_for_operations(self, new_waiter: Callable[[], Waiter]) -> Flow[bool]:
        """Returns True as soon as an operation is queued, or False at the pipeline's end."""
        while not self._core.closed:
            with self._lock:
                if self._queue or self._is_aborted or (self._is_closed and not self._unfinished):
                    return bool(self._queue)
                idle = self._idle = new_waiter()
            yield WaitFor(idle, IDLE_SECONDS)
        return False

    def _wake(self) -> None:
        if self._idle is not None:
            self._idle.set()
            self._idle = None

    def _exchange(self, sender: BatchSender, defer: Callable[[Callable[[], None]], None]) -> bool:
        """Gives `sender` the queued operations and takes its outcomes. Returns whether any future still waits for it."""
        with self._lock:
            queue, self._queue, running, outcomes = self._queue, [], self._running, sender.outcomes
            running.update(enumerate(queue, self.enqueued - len(queue)))
            self.may_have_applied = self.may_have_applied or any(
                at in running and running[at][0].kind.writes and may_have_applied(outcome)
                for at, outcome in outcomes.items()
            )
            settled = [(running.pop(at)[1], outcomes[at]) for at in sorted(outcomes) if at in running]
        outcomes.clear()
        sender.queue.add(operation for operation, _ in queue)
        if settled:
            self._endpoint = sender.endpoint
            defer(partial(self._complete, settled))
        return bool(self._running)

    def _complete(self, settled: list[tuple[FutureLike, Outcome]]) -> None:
        """Completes futures, and only then frees their room, so that slow callbacks slow down the pipeline."""
        span = self._span
        for future, outcome in settled:
            if span is not None:
                span.record_outcome(outcome)
            if isinstance(outcome, RaftCacheError):
                future.set_exception(outcome)
            elif not future.done():
                future.set_result(outcome)
        with self._lock:
            self._unfinished -= len(settled)
            if self._is_closed:
                self._wake()
        self._on_room()
