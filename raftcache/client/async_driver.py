"""Performs the steps of flows (see `flows.steps`) in the caller's asyncio task. It decides nothing, and its transport
makes the calls.

AnyIO, and so FastAPI, cancels a task again at every `await`, also in a `finally` block. Cleanup that has to wait
therefore runs in a task of its own.
"""

import asyncio
import os
import sys
from collections.abc import Coroutine
from contextlib import nullcontext, suppress
from typing import Any, TypeVar, cast

from raftcache.client.flows.failure import attempt_timed_out
from raftcache.client.flows.steps import (
    RECHECK_AFTER_SECONDS,
    RECHECK_EVERY_SECONDS,
    ClientCall,
    Flow,
    ParallelCalls,
    Pause,
    Polling,
    Shielded,
    Step,
    WaitFor,
)
from raftcache.client.flows.unary import close_sessions, run_operation
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.ops import Operation
from raftcache.client.model.options import ClientOptions
from raftcache.client.refresh_workers import RefreshTasks
from raftcache.client.sync_driver import new_core
from raftcache.client.transport.async_transport import AsyncTransport

T = TypeVar("T")

LINGER_SECONDS = 1.0
"""How long a shielded task may delay a cancellation, or the closing of the client. It is many times what a write takes."""


class AsyncDriver:
    """Runs flows, the generators that yield a call's I/O steps, in the caller's task. It belongs to one process and one
    event loop.
    """

    def __init__(self, options: ClientOptions, loop: asyncio.AbstractEventLoop, cluster: str = "") -> None:
        self.core = new_core(options, asyncio.Event, cluster)
        self.process_id = os.getpid()
        self.loop = loop
        self.transport = AsyncTransport(options, loop)
        self.refreshes = RefreshTasks()
        self._shielded: set[asyncio.Task[Any]] = set()
        """The tasks of the `Shielded` steps that are running. They may outlive their callers, so no TaskGroup owns them."""
        self._closing: asyncio.Task[None] | None = None

    async def run(self, flow: Flow[T]) -> T:
        """Runs `flow` and returns its result. Cancelling it leaves the outcome of a write unknown."""
        outcome: Any = None
        call = self.transport.call
        try:
            while True:
                step = flow.send(outcome)
                outcome = await (
                    call(step) if type(step) is ClientCall and step.recheck is None else self._run_step(step)
                )
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            flow.close()

    def run_operation(
        self, operation: Operation[T], timeout: float | None, consistency: str | None = None
    ) -> Coroutine[Any, Any, T]:
        """Returns a coroutine that sends one operation with retries and gives its result. Raises: `RaftCacheError`."""
        return self.run(run_operation(self.core, operation, timeout, consistency))

    async def close(self) -> None:
        """Closes the idle sessions and all connections, which ends the calls in flight. Background refreshes get some
        time to finish first. It may be called again.
        """
        if self._closing is None:
            self._closing = self.loop.create_task(self._close(), name="raftcache-close")
        await _await_shielded(self._closing)

    async def _close(self) -> None:
        """Closes the client. It first waits for shielded tasks, which may need its connections to release locks."""
        await self.refreshes.close()
        if self._shielded:
            await asyncio.wait(self._shielded, timeout=LINGER_SECONDS)
        core = self.core
        if core.cache is not None:
            await asyncio.to_thread(core.cache.close)
        if not core.closed and core.sessions is not None:
            await self.run(close_sessions(core, core.sessions.idle()))
        core.closed = True
        await self.transport.close()

    async def _run_step(self, step: Step) -> Any:
        """Performs one I/O step, and returns the outcome to send to its flow."""
        match step:
            case ClientCall():
                return await self._call(step)
            case ParallelCalls(calls):
                return await self.transport.call_all(calls)
            case Polling(flow):
                await self.transport.poll(flow)
            case Pause(seconds):
                await asyncio.sleep(seconds)
            case WaitFor(waiter, seconds):
                try:
                    async with asyncio.timeout(seconds):
                        await cast(asyncio.Event, waiter).wait()
                except TimeoutError:
                    pass
            case Shielded(flow):
                shielded = self.loop.create_task(self.run(flow), name="raftcache-shielded")
                self._shielded.add(shielded)
                shielded.add_done_callback(self._shielded.discard)
                return await _await_shielded(shielded)
        return None

    async def _call(self, call: ClientCall) -> Any:
        """Sends one request, and returns its response or a `CallFailure`. A leader change times it out for a retry."""
        if call.recheck is None:
            return await self.transport.call(call)
        checkers: list[asyncio.Task[None]] = []
        scope = asyncio.timeout(None)
        timer = self.loop.call_later(RECHECK_AFTER_SECONDS, self._start_checker, call, scope, checkers)
        try:
            async with scope:
                return await self.transport.call(call)
        except TimeoutError:
            return attempt_timed_out(call.endpoint, sent=True)
        finally:
            timer.cancel()
            for checker in checkers:
                checker.cancel()

    def _start_checker(self, call: ClientCall, scope: asyncio.Timeout, checkers: "list[asyncio.Task[None]]") -> None:
        """Adds a task to `checkers` that makes `scope` time out if the leader changes during the slow `call`."""

        async def check() -> None:
            assert call.recheck is not None
            with suppress(ClientClosed):
                while await self.run(call.recheck(call)):  # noqa: ASYNC110 - only the node can tell
                    await asyncio.sleep(RECHECK_EVERY_SECONDS)
                scope.reschedule(0)

        # A TaskGroup would slow down every write for the sake of the few slow ones. `_call` cancels this task.
        checkers.append(self.loop.create_task(check(), name="raftcache-recheck"))


async def _await_shielded(task: asyncio.Task[T]) -> T:
    """Returns the result of `task`, which keeps running if the caller is cancelled. A cancelled caller still waits up
    to `LINGER_SECONDS` for the task, because the event loop may stop as soon as the caller ends.
    """
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        # Nobody is left to receive an error, and asyncio logs one that was never retrieved.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        loop = task.get_loop()
        deadline = loop.time() + LINGER_SECONDS
        # Without its own shield, AnyIO would cancel the wait again in every iteration of the event loop.
        anyio = sys.modules.get("anyio")
        while not task.done() and loop.time() < deadline:
            with suppress(asyncio.CancelledError), anyio.CancelScope(shield=True) if anyio else nullcontext():
                await asyncio.wait([task], timeout=deadline - loop.time())
        raise
    return task.result()
