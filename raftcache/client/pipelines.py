"""`raftcache.Pipeline` and `raftcache.AsyncPipeline`. Each runs the flow of its `PipelineState` in a thread or task."""

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from types import TracebackType
from typing import Self, TypeVar

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.flows.pipeline_state import PipelineState
from raftcache.client.methods import AsyncPipelineMethods, PipelineMethods
from raftcache.client.model.errors import ClientClosed, batch_error
from raftcache.client.model.ops import Operation
from raftcache.client.pipeline_futures import AsyncPipelineFuture, PipelineFuture, UnseenFailures
from raftcache.client.sync_driver import SyncDriver

T = TypeVar("T")

_ALREADY_OPEN = "the pipeline is already open: share it inside one block, or call `pipeline()` for each block"


class Pipeline(PipelineMethods):
    """Sends a stream of operations in the background, without waiting for each response. Create it with
    `Client.pipeline`.

        with rc.pipeline() as p:
            put, get = p.put("a", b"1"), p.get("a")
        print(get.result())

    A pipeline has a method for each function in `raftcache.ops`. The method queues the operation and returns a
    `concurrent.futures.Future`, which receives the operation's result or error. If the pipeline already has `window`
    unfinished operations, the method blocks until one of them completes. Futures cannot be canceled.

    A pipeline is not atomic. Operations on the same key take effect in the order in which you queue them, even if some
    have to be retried. Writes to different keys also take effect in that order if the keys are in the same hash slot.

    A future's callback can queue further operations without blocking. However, the callback must not wait for another
    future of the same pipeline, because a single thread completes all futures and would deadlock.

    When its `with` block ends normally, a pipeline waits for all operations to finish, including any that a future's
    callback has queued. It then raises `BatchFailed` if an operation has failed and you have not called `result()` or
    `exception()` on its future. If any write may have been applied, the error is of the subclass `BatchPartlyApplied`.

    If the block ends with an exception, that exception propagates, and unfinished operations fail immediately. A write
    that may already have been sent fails with `AmbiguousResult`, and any other operation fails with `ClientClosed`.

    Several threads can use a pipeline inside one `with` block. Entering a pipeline that is already open raises
    `RuntimeError`.
    """

    def __init__(self, driver: SyncDriver, timeout: float, window: int) -> None:
        self._driver = driver
        self._timeout = timeout
        self._window = window
        self._has_room = threading.Condition()
        self._completer: threading.Thread | None = None
        self._state: PipelineState | None = None
        self._failures = UnseenFailures()
        self._in_block = threading.Lock()
        """A lock that is held throughout a `with` block, to detect a second `with` on the open pipeline."""

    def __enter__(self) -> Self:
        """Checks that a node is reachable and opens the pipeline. Raises: `RuntimeError` if it is already open."""
        if not self._in_block.acquire(blocking=False):
            raise RuntimeError(_ALREADY_OPEN)
        driver = self._driver
        try:
            self._failures = UnseenFailures()
            self._state = PipelineState(driver.core, self._timeout, self._window, self._on_room)
            driver.run(self._state.connect())
            self._sender = threading.Thread(
                target=self._send, args=(self._state,), name="raftcache-pipeline", daemon=True
            )
            self._sender.start()
        except BaseException:
            self._in_block.release()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Waits for the responses to all enqueued operations, unless an exception ends the block.

        Raises: `BatchFailed` if an operation has failed and nobody has looked at its future.
        """
        state, failures = self._state, self._failures
        assert state is not None
        if self._driver.process_id != os.getpid():
            return  # A forked child leaves the pipeline to its parent.
        try:
            if kind is None:
                state.close()
                self._sender.join()
        finally:
            state.abort()  # The threads then end.
            self._in_block.release()
        _report_unseen(state, failures, error)

    def _send(self, state: PipelineState) -> None:
        """Runs the flow. A second thread completes the futures, so that their callbacks delay no request in flight."""
        deferred: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # one item for each unfinished future at most

        def complete() -> None:
            try:
                while work := deferred.get():
                    work()
            finally:
                state.abort()

        completer = self._completer = threading.Thread(target=complete, name="raftcache-pipeline-futures", daemon=True)
        try:
            completer.start()
            self._driver.run(state.run(threading.Event, deferred.put))
        finally:
            deferred.put(None)
            if completer.is_alive():
                completer.join()
            state.abort()

    def _enqueue(self, operation: Operation[T]) -> "Future[T]":
        """Queues an operation and returns its future. It blocks while the window is full. Raises: `ClientClosed`."""
        state = self._state
        if state is None:
            raise ClientClosed("the pipeline is not open: use it in a `with` block")
        future: PipelineFuture[T] = PipelineFuture()
        future.failures = self._failures
        future.set_running_or_notify_cancel()  # Otherwise `cancel` would claim to have stopped the operation.
        with self._has_room:
            while not state.try_enqueue(operation, future, by_callback=threading.current_thread() is self._completer):
                self._has_room.wait()
        return future

    def _on_room(self) -> None:
        with self._has_room:
            self._has_room.notify_all()


class AsyncPipeline(AsyncPipelineMethods):
    """Sends a stream of operations in the background, without waiting for each response. Create it with
    `AsyncClient.pipeline`.

        async with rc.pipeline() as p:
            put, get = await p.put("a", b"1"), await p.get("a")
        print(await get)

    Each operation is awaited twice. Awaiting the method queues the operation and returns an `asyncio.Future`, and
    awaiting that future returns the result. Queuing waits only if the pipeline already has `window` unfinished
    operations. Canceling a future discards the result but does not stop the operation, and the block still raises if
    that operation fails.

    The order of operations and the behavior at the end of the block are the same as for `Pipeline`. Awaiting a
    future counts as calling its `result()`.
    """

    def __init__(self, driver: AsyncDriver, timeout: float, window: int) -> None:
        self._driver = driver
        self._timeout = timeout
        self._window = window
        self._has_room = asyncio.Event()
        self._state: PipelineState | None = None
        self._failures = UnseenFailures()
        self._in_block = False

    async def __aenter__(self) -> Self:
        """Checks that a node is reachable and opens the pipeline. Raises: `RuntimeError` if it is already open."""
        if self._in_block:
            raise RuntimeError(_ALREADY_OPEN)
        driver, self._in_block = self._driver, True
        try:
            self._failures = UnseenFailures()
            self._state = PipelineState(driver.core, self._timeout, self._window, self._has_room.set)
            await driver.run(self._state.connect())
            self._tasks = await asyncio.TaskGroup().__aenter__()
            flow = self._state.run(asyncio.Event)
            self._sender = self._tasks.create_task(driver.run(flow), name="raftcache-pipeline")
        except BaseException:
            self._in_block = False
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Waits for the responses to all enqueued operations, unless an exception ends the block.

        Raises: `BatchFailed` if an operation has failed and nobody has looked at its future.
        """
        state, failures = self._state, self._failures
        assert state is not None
        state.close()
        if kind is not None:
            self._sender.cancel()
        try:
            # The block's exception is kept from the task group, which would wrap it in an `ExceptionGroup`.
            await self._tasks.__aexit__(None, None, None)
        finally:
            state.abort()  # The task may have been cancelled before it began.
            self._in_block = False
        _report_unseen(state, failures, error)

    async def _enqueue(self, operation: Operation[T]) -> "asyncio.Future[T]":
        """Queues an operation and returns its future. It waits while the window is full. Raises: `ClientClosed`."""
        state = self._state
        if state is None:
            raise ClientClosed("the pipeline is not open: use it in an `async with` block")
        future: AsyncPipelineFuture[T] = AsyncPipelineFuture()
        future.failures = self._failures
        while not state.try_enqueue(operation, future):
            self._has_room.clear()
            await self._has_room.wait()
        return future


def _report_unseen(state: PipelineState, failures: UnseenFailures, block_error: BaseException | None) -> None:
    """Raises `BatchFailed` for the failures that nobody has looked at, or adds them as a note to `block_error`."""
    if (summary := failures.summary()) is None:
        return
    error = batch_error(*summary, total=state.enqueued, applied=state.may_have_applied)
    if block_error is None:
        raise error
    block_error.add_note(f"In the raftcache pipeline, {error.message}")
