"""`raftcache.Pipeline` and `raftcache.AsyncPipeline`: one stream each, and on its event loop a task that writes and one that reads.

    caller ─► enqueue ─► PipelineState ─► requests ─► stream
    caller ◄─ futures ◄─ PipelineState ◄─ responses ◄─┘

A `Pipeline`'s stream lives on the event loop of the client's own thread. Its futures are settled by another thread, because their
callbacks may block, or use the client.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from queue import SimpleQueue
from threading import Condition, Thread
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.calls import ping
from raftcache.client.channels import Channels, MessageStream
from raftcache.client.errors import ClientClosed
from raftcache.client.failure import CallFailure, lost
from raftcache.client.methods import AsyncPipelineMethods, PipelineMethods
from raftcache.client.ops import PIPELINE, Operation
from raftcache.client.pipeline_state import GRACE_SECONDS, F, PipelineState, Settled
from raftcache.client.sync_driver import SyncDriver
from raftcache.v1.kv_pb2 import PipelineRequest, PipelineResponse

T = TypeVar("T")

PipelineStream = MessageStream[PipelineRequest, PipelineResponse]


class Pipeline(PipelineMethods):
    """Many operations in flight at once on one stream; made by `Client.pipeline`.

        with rc.pipeline() as p:
            put, get = p.put("a", b"1"), p.get("a")
        print(get.result())

    Each method enqueues an operation and returns a future of what the client's method of that name would return or raise. It
    waits while `window` operations are unanswered. Operations on one key take effect in the order in which they were enqueued.

    Nothing is repeated: when the stream breaks, writes without an answer fail with `AmbiguousResult`. Leaving the block waits
    for all answers; leaving it by an exception does not. Safe with threads.
    """

    def __init__(self, driver: SyncDriver, timeout: float, window: int) -> None:
        self._driver = driver
        self._timeout = timeout
        self._window = window
        self._changed = Condition()
        """Guards the state; notified when there may be room."""
        self._carrier: _Carrier[Future[Any]] | None = None
        self._settled: SimpleQueue[list[Settled[Future[Any]]] | None] = SimpleQueue()

    def __enter__(self) -> Self:
        # A stream to a node that is not there would fail at the first operation. This one answered just now.
        endpoint = self._driver.run(ping(self._driver.core, timeout=self._timeout)).address
        core = self._driver.core
        state = PipelineState[Future[Any]](endpoint, self._timeout, self._window, core.clock, core.options.namespace)
        carrier = self._carrier = _Carrier(state, self._changed, self._settled.put)
        self._running = self._driver.transport.begin(self._carry)
        self._settler = Thread(target=self._settle, args=(carrier,), name="raftcache-pipeline", daemon=True)
        self._settler.start()
        self._running.add_done_callback(carrier.finish)
        self._running.add_done_callback(lambda _: self._settled.put(None))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._carrier is not None
        state = self._carrier.state
        try:
            with self._changed:
                state.closing = True
                self._carrier.wake()
                while kind is None and not state.finished():
                    self._changed.wait()
            if kind is None:
                self._settler.join(GRACE_SECONDS)  # for the node to end the stream as well
        finally:
            self._running.cancel()
            self._settler.join()

    def _enqueue(self, operation: Operation[T]) -> "Future[T]":
        carrier = self._carrier
        if carrier is None:
            raise ClientClosed("the pipeline is not open: use it in a `with` block")
        future: Future[T] = Future()
        with self._changed:
            while not carrier.state.has_room():
                self._changed.wait()
            carrier.state.enqueue(operation, future)
            carrier.wake()
        return future

    async def _carry(self, channels: Channels) -> None:
        assert self._carrier is not None
        path, cluster = PIPELINE.path, self._driver.core.routes.cluster
        stream = MessageStream(channels.open_stream(self._carrier.state.endpoint, path, cluster), PIPELINE)
        async with asyncio.TaskGroup() as tasks:
            writing = tasks.create_task(self._carrier.write(stream), name="raftcache-pipeline-writer")
            await self._carrier.read(stream)
            writing.cancel()

    def _settle(self, carrier: "_Carrier[Future[Any]]") -> None:
        """The thread that settles futures."""
        for settled in iter(self._settled.get, None):
            for one in settled:
                one.apply()
            with self._changed:
                carrier.state.on_told(settled)
                self._changed.notify_all()
                if carrier.state.finished():
                    carrier.wake()


class AsyncPipeline(AsyncPipelineMethods):
    """Many operations in flight at once on one stream; made by `AsyncClient.pipeline`.

        async with rc.pipeline() as p:
            put, get = await p.put("a", b"1"), await p.get("a")
        print(await get)

    As `Pipeline`. The methods are awaited for their place in the window, and return a future.
    """

    def __init__(self, driver: AsyncDriver, timeout: float, window: int) -> None:
        self._driver = driver
        self._timeout = timeout
        self._window = window
        self._carrier: _Carrier[asyncio.Future[Any]] | None = None
        self._room = asyncio.Event()
        """Set by every answer: there may be room."""
        self._tasks = asyncio.TaskGroup()

    async def __aenter__(self) -> Self:
        # As in `Pipeline`.
        endpoint = (await self._driver.run(ping(self._driver.core, timeout=self._timeout))).address
        core = self._driver.core
        self._stream = stream = await self._driver.transport.open_stream(endpoint, PIPELINE, core.routes.cluster)
        state = PipelineState[asyncio.Future[Any]](
            endpoint, self._timeout, self._window, core.clock, core.options.namespace
        )
        carrier = self._carrier = _Carrier(state, nullcontext(), self._on_settled)
        await self._tasks.__aenter__()
        self._tasks.create_task(carrier.write(stream), name="raftcache-pipeline-writer")
        reading = self._tasks.create_task(carrier.read(stream), name="raftcache-pipeline-reader")
        reading.add_done_callback(carrier.finish)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._carrier is not None
        self._carrier.state.closing = True
        self._carrier.more.set()
        if kind is not None:
            self._stream.cancel("the pipeline was ended")
        # The body's exception is not the group's: it would come out wrapped.
        await self._tasks.__aexit__(None, None, None)

    async def _enqueue(self, operation: Operation[T]) -> "asyncio.Future[T]":
        carrier = self._carrier
        if carrier is None:
            raise ClientClosed("the pipeline is not open: use it in an `async with` block")
        while not carrier.state.has_room():
            self._room.clear()
            await self._room.wait()
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        carrier.state.enqueue(operation, future)
        carrier.more.set()
        return future

    def _on_settled(self, settled: list[Settled[asyncio.Future[Any]]]) -> None:
        assert self._carrier is not None
        for one in settled:
            one.apply()
        self._carrier.state.on_told(settled)
        self._room.set()
        if self._carrier.state.finished():
            self._carrier.more.set()


class _Carrier(Generic[F]):
    """Carries requests and responses between a pipeline's state and its stream, on the event loop of the stream.

    `lock` guards the state where other threads use it; `on_settled` is called under it.
    """

    def __init__(
        self,
        state: PipelineState[F],
        lock: AbstractContextManager[object],
        on_settled: Callable[[list[Settled[F]]], None],
    ) -> None:
        self.state = state
        self._lock = lock
        self._on_settled = on_settled
        self.more = asyncio.Event()
        """There is something to send, or the end."""
        self._asleep: asyncio.AbstractEventLoop | None = None
        """The loop on which the writer waits for `more`; None: it will look by itself."""
        self._failure: CallFailure | None = lost(state.endpoint, "the pipeline was ended")
        """Why there are no more answers; None: the node ended the stream well."""

    def wake(self) -> None:
        """Sets `more` from another thread, under the lock."""
        if self._asleep is not None:
            loop, self._asleep = self._asleep, None
            with suppress(RuntimeError):  # the loop is closed: `finish` was called, or will be
                loop.call_soon_threadsafe(self.more.set)

    async def read(self, stream: PipelineStream) -> None:
        """Receives answers until the stream ends."""
        try:
            while (response := await stream.read()) is not None:
                with self._lock:
                    self._on_settled(self.state.on_response(response))
            self._failure = stream.failure
        finally:
            stream.cancel("the pipeline was ended")

    def finish(self, _: object) -> None:
        """There will be no more answers: `read` is over, or was cancelled before it began."""
        with self._lock:
            self._on_settled(self.state.on_end(self._failure))

    async def write(self, stream: PipelineStream) -> None:
        """Sends requests; ends the stream when everything is answered, or an answer is overdue."""
        state = self.state
        with suppress(TimeoutError):
            while not state.finished():
                self.more.clear()
                with self._lock:
                    request = state.next_request()
                    self._asleep = asyncio.get_running_loop() if request is None else None
                if request is None:
                    await self._wait_for_more()
                else:
                    async with asyncio.timeout(state.patience):
                        if not await stream.write(request):
                            return
            stream.end()
            return
        stream.cancel("no answer in time")

    async def _wait_for_more(self) -> None:
        """Raises: `TimeoutError` if an answer is overdue."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self.state.expires_in()):
                await self.more.wait()
        if self.state.expires_in() == 0:
            raise TimeoutError
