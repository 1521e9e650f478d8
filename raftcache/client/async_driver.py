"""Performs the steps of flows (see `flows.steps`) in the caller's asyncio task. It decides nothing, and its transport
makes the calls.
"""

import asyncio
import os
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar, cast

from raftcache.client.flows.failure import attempt_timed_out
from raftcache.client.flows.steps import (
    RECHECK_AFTER_SECONDS,
    RECHECK_EVERY_SECONDS,
    ClientCall,
    Flow,
    ParallelCalls,
    Pause,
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


class AsyncDriver:
    """Runs flows, the generators that hold the client's logic, by performing their I/O steps in the caller's task. It
    belongs to one process and one event loop.
    """

    def __init__(self, options: ClientOptions, loop: asyncio.AbstractEventLoop, cluster: str = "") -> None:
        self.core = new_core(options, asyncio.Event, cluster)
        self.process_id = os.getpid()
        self.loop = loop
        self.transport = _transport_class(options)(options, loop)
        self.refreshes = RefreshTasks()

    async def run(self, flow: Flow[T]) -> T:
        """Runs a flow (a generator with the logic of one client call) by making the requests and waits that it yields,
        and returns its result or raises its error.

        Cancelling it leaves the outcome of a write unknown.
        """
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
        """Closes the client's idle write sessions (which let shards deduplicate retried writes) and all connections,
        which ends the calls in flight. Background refreshes get some time to finish first. It may be called again.
        """
        await self.refreshes.close()
        core = self.core
        if core.cache is not None:
            await asyncio.to_thread(core.cache.close)
        if not core.closed and core.sessions is not None:
            await self.run(close_sessions(core, core.sessions.idle()))
        core.closed = True
        await self.transport.close()

    async def _run_step(self, step: ClientCall | ParallelCalls | Pause | WaitFor) -> Any:
        """Performs one I/O action that the client's logic has asked for: a request, several parallel requests, a pause,
        or a wait for an event. Returns the responses or failures of requests, and None after a wait.
        """
        match step:
            case ClientCall():
                return await self._call(step)
            case ParallelCalls(calls) if all(call.recheck is None for call in calls):
                return await self.transport.call_all(calls)
            case ParallelCalls(calls):
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self._call(call), name="raftcache-call") for call in calls]
                return [task.result() for task in tasks]
            case Pause(seconds):
                await asyncio.sleep(seconds)
            case WaitFor(waiter, seconds):
                try:
                    async with asyncio.timeout(seconds):
                        await cast(asyncio.Event, waiter).wait()
                except TimeoutError:
                    pass
        return None

    async def _call(self, call: ClientCall) -> Any:
        """Sends one request, and returns its response or a `CallFailure`.

        While the response is slow, `call.recheck` asks concurrently whether the shard's leader has changed. If so, the
        request fails as timed out, so that it can be retried.
        """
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
        """Starts a task that periodically asks, by `call.recheck`, whether a slow write is still worth waiting for.
        Once the shard's leader has changed, it expires the timeout `scope` in which the write waits.

        The task is appended to `checkers`, so that the caller can cancel it.
        """

        async def check() -> None:
            assert call.recheck is not None
            with suppress(ClientClosed):
                while await self.run(call.recheck(call)):  # noqa: ASYNC110 - only the node can tell
                    await asyncio.sleep(RECHECK_EVERY_SECONDS)
                scope.reschedule(0)

        # A TaskGroup would slow down every write for the sake of the few slow ones. `_call` cancels this task.
        checkers.append(self.loop.create_task(check(), name="raftcache-recheck"))


def _transport_class(options: ClientOptions) -> type[AsyncTransport]:
    """Returns the class that carries an `AsyncClient`'s requests: the one on grpcio if `options` ask for it, otherwise
    the client's own HTTP/2.
    """
    if options.transport == "grpcio":
        from raftcache.client.transport.grpcio_transport import GrpcioAsyncTransport

        return GrpcioAsyncTransport
    return AsyncTransport
