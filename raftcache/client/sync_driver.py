"""Performs the steps of flows (see `flows.steps`) in the caller's thread. It decides nothing, and its transport makes
the calls.
"""

import os
import time
from collections.abc import Callable
from random import Random
from threading import Event
from typing import Any, Generic, TypeVar, cast

from google.protobuf.message import DecodeError

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.steps import ClientCall, Flow, ParallelCalls, Pause, Polling, Shielded, Step, WaitFor
from raftcache.client.flows.unary import close_sessions, run_operation
from raftcache.client.model.ops import Operation, Request, Response, StreamMethod
from raftcache.client.model.options import ClientOptions
from raftcache.client.refresh_workers import RefreshThreads
from raftcache.client.transport.blocking_transport import BlockingStream, BlockingTransport
from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError

T = TypeVar("T")


def new_core(options: ClientOptions, new_waiter: Callable[[], Any], cluster: str) -> ClientCore:
    """Returns a new `ClientCore`. `cluster` is the cluster's id, or empty if unknown."""
    # A random seed, so that clients that start together do not retry together.
    core = ClientCore(options, new_waiter, SystemClock(), Random(int.from_bytes(os.urandom(8), "big")))
    core.routes.cluster = cluster
    if options.cache is not None:
        from raftcache.client.local_cache.cache import LocalCache

        core.cache = LocalCache(core, options.cache.max_bytes)
    return core


class SyncMessageStream(Generic[Request, Response]):
    """A bidirectional stream of protobuf messages on top of a `BlockingStream`."""

    def __init__(self, stream: BlockingStream, method: StreamMethod[Request, Response]) -> None:
        self._stream = stream
        self._method = method
        self.cancel = stream.cancel

    @property
    def failure(self) -> CallFailure | None:
        """The reason why the stream ended, or None if it ended normally. It is valid once `read` has returned None."""
        return self._stream.failure

    def write(self, request: Request) -> None:
        """Queues a message, without blocking."""
        self._stream.write(request.SerializeToString())

    def read(self, seconds: float) -> Response | None:
        """Waits for the next response and returns it, or None if the stream has ended. A malformed response cancels the
        stream.

        Raises: `TimeoutError` after `seconds`. The stream stays usable.
        """
        data = self._stream.read(seconds)
        if data is not None:
            try:
                return self._method.parse(data)
            except DecodeError:
                self._stream.cancel(f"a response is not a valid message of {self._method.path}")
        return None


class SyncDriver:
    """Runs flows, the generators that yield a call's I/O steps, in the caller's thread. It is thread-safe, and belongs
    to one process.
    """

    def __init__(self, options: ClientOptions, cluster: str, transport: BlockingTransport) -> None:
        self.core = new_core(options, Event, cluster)
        self.process_id = os.getpid()
        self.transport = transport
        self.refreshes = RefreshThreads()

    def run(self, flow: Flow[T]) -> T:
        """Runs `flow`, and returns its result or raises its error."""
        outcome: Any = None
        call = self.transport.call
        try:
            while True:
                step = flow.send(outcome)
                outcome = call(step, self.run) if type(step) is ClientCall else self._run_step(step)
        except StopIteration as stop:
            result: T = stop.value
            return result
        except BaseException as error:
            if self.core.sessions is not None and not isinstance(error, RaftCacheError):
                self.core.sessions.on_interrupt()
            raise
        finally:
            flow.close()

    def run_operation(self, operation: Operation[T], timeout: float | None, consistency: str | None = None) -> T:
        """Sends one operation with retries, and returns its result. Raises: `RaftCacheError`."""
        return self.run(run_operation(self.core, operation, timeout, consistency))

    def open_stream(
        self, endpoint: str, method: StreamMethod[Request, Response]
    ) -> SyncMessageStream[Request, Response]:
        """Opens a bidirectional stream without blocking. Raises: `ConfigError`, `ClientClosed`."""
        cluster, authorization = self.core.routes.cluster, self.core.authorization.current()
        return SyncMessageStream(self.transport.open_stream(endpoint, method.path, cluster, authorization), method)

    def close(self) -> None:
        """Closes the idle sessions and all connections, which ends the calls in flight. Background refreshes get some
        time to finish first. It may be called again.
        """
        self.refreshes.close()
        core = self.core
        if core.cache is not None:
            core.cache.close()
        if not core.closed and core.sessions is not None:
            self.run(close_sessions(core, core.sessions.idle()))
        core.closed = True
        self.transport.close()

    def _run_step(self, step: Step) -> Any:
        """Performs one I/O step, and returns the outcome to send to its flow."""
        match step:
            case Polling(flow):
                self.transport.poll(flow)
            case ParallelCalls(calls):
                return self.transport.call_all(calls, self.run)
            case Pause(seconds):
                time.sleep(seconds)
            case WaitFor(waiter, seconds):
                cast(Event, waiter).wait(seconds)
            case Shielded(flow):
                return self.run(flow)
            case ClientCall():
                return self.transport.call(step, self.run)
        return None
