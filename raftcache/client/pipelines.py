"""`raftcache.Pipeline` and `raftcache.AsyncPipeline`. Each has one stream, with a thread or task that writes and one
that reads.

    caller ─► enqueue ─► PipelineState ─► requests ─► stream
    caller ◄─ futures ◄─ PipelineState ◄─ responses ◄─┘

The reading thread of a `Pipeline` completes the futures outside of all locks, because their callbacks may block, or use
the client.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.flows.calls import ping
from raftcache.client.flows.failure import CallFailure, response_lost
from raftcache.client.flows.pipeline_state import GRACE_SECONDS, F, OperationOutcome, PipelineState
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.routes import NO_SHARD
from raftcache.client.flows.tracing import ClientSpan
from raftcache.client.methods import AsyncPipelineMethods, PipelineMethods
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.ops import PIPELINE, Operation
from raftcache.client.sync_driver import SyncDriver
from raftcache.client.transport.async_transport import AsyncMessageStream
from raftcache.v1.kv_pb2 import PipelineRequest, PipelineResponse

T = TypeVar("T")

PipelineStream = AsyncMessageStream[PipelineRequest, PipelineResponse]

_ALREADY_OPEN = "the pipeline is already open: share it inside one block, or call `pipeline()` for each block"


class Pipeline(PipelineMethods):
    """Keeps many operations in flight on one stream. `Client.pipeline` creates it.

        with rc.pipeline() as p:
            put, get = p.put("a", b"1"), p.get("a")
        print(get.result())

    Each method enqueues an operation, and returns a future of what the client's method of that name would return or
    raise. It blocks while `window` operations await their response. Operations on one key take effect in the order in
    which they were enqueued.

    Nothing is retried: when the stream breaks, writes without a response fail with `AmbiguousResult`. Leaving the block
    waits for all responses, unless an exception ends it. A pipeline is thread-safe. Entering it while it is open raises
    `RuntimeError`.
    """

    def __init__(self, driver: SyncDriver, timeout: float, window: int) -> None:
        self._driver = driver
        self._timeout = timeout
        self._window = window
        self._trace = _PipelineTrace(driver.core)
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        """Guards the pipeline's state, and is notified when the window may have space."""
        self._work_available = threading.Condition(lock)
        """Notified when there is something to send, or the pipeline is finished."""
        self._state: PipelineState[Future[Any]] | None = None
        self._in_block = threading.Lock()
        """A lock that is held throughout a `with` block, to detect a second `with` on the open pipeline."""

    def __enter__(self) -> Self:
        """Opens the pipeline's stream to a node, and returns the pipeline. Raises: `RuntimeError` if it is open
        already.
        """
        if not self._in_block.acquire(blocking=False):
            raise RuntimeError(_ALREADY_OPEN)
        try:
            with self._trace.opening():
                self._open()
        except BaseException:
            self._in_block.release()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Waits for the responses to all enqueued operations, unless an exception ends the block, and closes the
        pipeline's stream.
        """
        try:
            self._close(wait=kind is None)
        finally:
            self._trace.end()
            self._in_block.release()

    def _open(self) -> None:
        """Opens the pipeline's stream to a node that responds, and starts the writing and the reading thread."""
        # A stream to a dead node would fail at the first operation, so use the node that responds to a ping.
        core = self._driver.core
        endpoint = self._trace.endpoint = self._driver.run(ping(core, timeout=self._timeout)).address
        self._stream = self._driver.open_stream(endpoint, PIPELINE)
        state = self._state = PipelineState(endpoint, self._timeout, self._window, core.clock, core.options.namespace)
        self._writer = threading.Thread(target=self._write, args=(state,), name="raftcache-pipeline", daemon=True)
        self._reader = threading.Thread(target=self._read, args=(state,), name="raftcache-pipeline", daemon=True)
        self._writer.start()
        self._reader.start()

    def _close(self, *, wait: bool) -> None:
        """Ends the pipeline's stream and joins its threads. With `wait`, all enqueued operations complete first."""
        state = self._state
        assert state is not None
        if self._driver.process_id != os.getpid():
            return  # A forked child leaves the pipeline to its parent.
        try:
            with self._changed:
                state.closing = True
                self._work_available.notify()
                while wait and not state.finished():
                    self._changed.wait()
            if wait:
                self._reader.join(GRACE_SECONDS)  # Lets the node end the stream as well.
        finally:
            self._stream.cancel("the pipeline was ended")
            self._reader.join()
            self._writer.join()
            _avoid_endpoint_if_failing(self._driver.core, state)

    def _enqueue(self, operation: Operation[T]) -> "Future[T]":
        """Queues an operation and returns its future. It blocks while the window is full.

        Raises: `ClientClosed` if the pipeline is not open; `Unavailable` if its stream is broken.
        """
        state = self._state
        if state is None:
            raise ClientClosed("the pipeline is not open: use it in a `with` block")
        future: Future[T] = Future()
        with self._changed:
            while not state.can_enqueue():
                self._changed.wait()
            state.enqueue(operation, future)
            self._work_available.notify()
        return future

    def _write(self, state: "PipelineState[Future[Any]]") -> None:
        """Sends the pipeline's requests from the writing thread, and ends the stream when all have their responses."""
        while True:
            with self._work_available:
                while (request := state.next_request()) is None and not state.finished():
                    self._work_available.wait()
            if request is None:
                self._stream.end()
                return
            self._stream.write(request)
            if not self._stream.drain():
                return

    def _read(self, state: "PipelineState[Future[Any]]") -> None:
        """Completes futures in the reading thread, until the stream ends or a response is overdue."""
        failure: CallFailure | None = response_lost(state.endpoint, "the pipeline was ended")
        try:
            while (response := self._next_response(state)) is not None:
                with self._changed:
                    settled = state.on_response(response)
                self._settle(state, settled)
            failure = self._stream.failure
        finally:
            self._stream.cancel("the pipeline was ended")
            with self._changed:
                settled = state.on_end(failure)
            self._settle(state, settled)

    def _next_response(self, state: "PipelineState[Future[Any]]") -> PipelineResponse | None:
        """Waits for the next response, or returns None at the stream's end. An overdue response cancels the stream."""
        while True:
            with self._changed:
                seconds = state.expires_in()
            try:
                return self._stream.read(state.response_timeout if seconds is None else seconds)
            except TimeoutError:
                if seconds is not None:
                    self._stream.cancel("no response in time")

    def _settle(self, state: "PipelineState[Future[Any]]", settled: "list[OperationOutcome[Future[Any]]]") -> None:
        """Completes the futures of finished operations, and then wakes the callers that wait for the window."""
        self._trace.on_settled(settled)
        for one in settled:
            one.apply()
        with self._changed:
            state.on_delivered(settled)
            self._changed.notify_all()
            if state.finished():
                self._work_available.notify()


class AsyncPipeline(AsyncPipelineMethods):
    """Keeps many operations in flight on one stream, for asyncio. `AsyncClient.pipeline` creates it.

        async with rc.pipeline() as p:
            put, get = await p.put("a", b"1"), await p.get("a")
        print(await get)

    It works as `Pipeline` does. Awaiting a method waits for space in the window, and gives a future of the result.
    """

    def __init__(self, driver: AsyncDriver, timeout: float, window: int) -> None:
        self._driver = driver
        self._timeout = timeout
        self._window = window
        self._trace = _PipelineTrace(driver.core)
        self._pump: _StreamPump[asyncio.Future[Any]] | None = None
        self._window_freed = asyncio.Event()
        """An event that every response sets, to wake the callers that wait for space in the window."""
        self._in_block = False

    async def __aenter__(self) -> Self:
        """Opens the pipeline's stream to a node, and returns the pipeline. Raises: `RuntimeError` if it is open
        already.
        """
        if self._in_block:
            raise RuntimeError(_ALREADY_OPEN)
        self._in_block = True
        try:
            with self._trace.opening():
                await self._open()
        except BaseException:
            self._in_block = False
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Waits for the responses to all enqueued operations, unless an exception ends the block, and closes the
        pipeline's stream.
        """
        try:
            await self._close(wait=kind is None)
        finally:
            self._trace.end()
            self._in_block = False

    async def _open(self) -> None:
        """Opens the pipeline's stream to a node that responds, and starts the writing and the reading task."""
        # A stream to a dead node would fail at the first operation, so use the node that responds to a ping.
        endpoint = self._trace.endpoint = (
            await self._driver.run(ping(self._driver.core, timeout=self._timeout))
        ).address
        core = self._driver.core
        self._stream = stream = await self._driver.transport.open_stream(
            endpoint, PIPELINE, core.routes.cluster, core.authorization.current()
        )
        state = PipelineState[asyncio.Future[Any]](
            endpoint, self._timeout, self._window, core.clock, core.options.namespace
        )
        pump = self._pump = _StreamPump(state, self._on_settled)
        self._tasks = await asyncio.TaskGroup().__aenter__()
        self._tasks.create_task(pump.write(stream), name="raftcache-pipeline-writer")
        reading = self._tasks.create_task(pump.read(stream), name="raftcache-pipeline-reader")
        reading.add_done_callback(pump.finish)

    async def _close(self, *, wait: bool) -> None:
        """Ends the pipeline's stream and waits for its tasks. With `wait`, all enqueued operations complete first."""
        assert self._pump is not None
        self._pump.state.closing = True
        self._pump.work_available.set()
        if not wait:
            self._stream.cancel("the pipeline was ended")
        # The block's exception is kept from the task group, which would wrap it in an `ExceptionGroup`.
        await self._tasks.__aexit__(None, None, None)
        _avoid_endpoint_if_failing(self._driver.core, self._pump.state)

    async def _enqueue(self, operation: Operation[T]) -> "asyncio.Future[T]":
        """Queues an operation and returns its future. It waits while the window is full.

        Raises: `ClientClosed` if the pipeline is not open; `Unavailable` if its stream is broken.
        """
        pump = self._pump
        if pump is None:
            raise ClientClosed("the pipeline is not open: use it in an `async with` block")
        while not pump.state.can_enqueue():
            self._window_freed.clear()
            await self._window_freed.wait()
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        pump.state.enqueue(operation, future)
        pump.work_available.set()
        return future

    def _on_settled(self, settled: list[OperationOutcome[asyncio.Future[Any]]]) -> None:
        """Completes the futures of finished operations, and wakes the callers that wait for the window."""
        assert self._pump is not None
        self._trace.on_settled(settled)
        for one in settled:
            one.apply()
        self._pump.state.on_delivered(settled)
        self._window_freed.set()
        if self._pump.state.finished():
            self._pump.work_available.set()


def _avoid_endpoint_if_failing(core: ClientCore, state: PipelineState[Any]) -> None:
    """Makes the next pipeline use another endpoint if this pipeline ended with failures. The ping that picks an
    endpoint is not enough, because a node that is cut off from the cluster still responds to it.
    """
    if state.failing:
        core.routes.on_not_leader(NO_SHARD, state.endpoint, "")


class _PipelineTrace:
    """Records one OpenTelemetry span for each `with` block of a pipeline, if the application traces."""

    def __init__(self, core: ClientCore) -> None:
        self.endpoint = ""
        """The `host:port` of the node that the pipeline has chosen, or empty until it has chosen one."""
        self._tracer = core.tracer
        self._span: ClientSpan | None = None
        self._operations = 0

    @contextmanager
    def opening(self) -> Iterator[None]:
        """A context manager in which to open the pipeline's stream. It starts the pipeline's span and makes it current,
        so that the stream carries its trace context. The span ends if the opening fails.
        """
        if not self._tracer.is_active():
            yield
            return
        self._span = self._tracer.start("PIPELINE")
        try:
            with self._span.as_current():
                yield
        except BaseException:
            self.end()
            raise

    def on_settled(self, settled: list[OperationOutcome[F]]) -> None:
        """Counts finished operations, and marks the pipeline's span as failed if one of them has failed."""
        if (span := self._span) is not None:
            self._operations += len(settled)
            for one in settled:
                span.record_outcome(one.error)

    def end(self) -> None:
        if self._span is not None:
            self._span.end(self.endpoint, operations=self._operations)
        self._span, self._operations, self.endpoint = None, 0, ""


class _StreamPump(Generic[F]):
    """Carries requests and responses between the state of an `AsyncPipeline` and its stream."""

    def __init__(self, state: PipelineState[F], on_settled: Callable[[list[OperationOutcome[F]]], None]) -> None:
        self.state = state
        self._on_settled = on_settled
        self.work_available = asyncio.Event()
        """An event that wakes the writing task when there is something to send, or the pipeline is finished."""
        self._failure: CallFailure | None = response_lost(state.endpoint, "the pipeline was ended")
        """Why the stream ended, or None if the node ended it normally."""

    async def read(self, stream: PipelineStream) -> None:
        """Receives the pipeline's responses and completes their operations, until the stream ends."""
        try:
            while (response := await stream.read()) is not None:
                self._on_settled(self.state.on_response(response))
            self._failure = stream.failure
        finally:
            stream.cancel("the pipeline was ended")

    def finish(self, _: object) -> None:
        """Fails all unfinished operations. It is the done-callback of the reading task, so it also runs if that was
        cancelled before it began.
        """
        self._on_settled(self.state.on_end(self._failure))

    async def write(self, stream: PipelineStream) -> None:
        """Sends the pipeline's requests until all have their responses, or one is overdue."""
        state = self.state
        with suppress(TimeoutError):
            while not state.finished():
                self.work_available.clear()
                request = state.next_request()
                if request is None:
                    await self._wait_for_work()
                else:
                    async with asyncio.timeout(state.response_timeout):
                        if not await stream.write(request):
                            return
            stream.end()
            return
        stream.cancel("no response in time")

    async def _wait_for_work(self) -> None:
        """Waits for something to send, or for the pipeline's end. Raises: `TimeoutError` if a response is overdue."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self.state.expires_in()):
                await self.work_available.wait()
        if self.state.expires_in() == 0:
            raise TimeoutError
