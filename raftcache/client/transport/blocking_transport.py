"""Makes the calls of `Client` in the caller's own thread, over a pool of connections to each endpoint (`blocking_pool`).

There is no event loop here, so it works the same with threads and with gevent's greenlets, and a command does not import asyncio.

Rules of this file:
- the thread that waits for a call also enforces its timeout;
- a transport belongs to one process. A forked child makes its own;
- connections end with `close`, or when nothing refers to the transport any more.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from typing import TYPE_CHECKING, Any, Final

from raftcache.client.flows.failure import attempt_timed_out
from raftcache.client.flows.steps import (
    POLL_SECONDS,
    RECHECK_AFTER_SECONDS,
    RECHECK_EVERY_SECONDS,
    ClientCall,
    until_all_end,
)
from raftcache.client.model.errors import ClientClosed, InheritedCall
from raftcache.client.model.options import PING_AFTER_SECONDS, ClientOptions
from raftcache.client.transport.blocking_connection import BlockingConnection, poll_sockets
from raftcache.client.transport.blocking_pool import BlockingPool, PoolContext
from raftcache.client.transport.exchange import CallOutcome, PendingCall, parse_response
from raftcache.client.transport.stream_state import StreamState
from raftcache.clock import NS_PER_SECOND, SystemClock

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftcache.client.flows.steps import PollingFlow, RunFlow

WAITING_CHECK_SECONDS: Final = 0.1
"""How often a call without a connection checks whether it has waited too long for one."""
_INTERRUPTED: Final = "the caller was interrupted"
"""The reason given for closing a connection when a signal handler or a gevent timeout raises during a call. The
exception may have cut a frame short.
"""


class BlockingTransport:
    """Sends the calls and streams of one `Client` or admin client in one process. It is thread-safe."""

    def __init__(self, options: ClientOptions, *, connect_seconds: float | None = None) -> None:
        """`connect_seconds` replaces `reconnect.CONNECT_SECONDS`."""
        self._tls = options.tls
        self._clock = SystemClock()
        self._process_id = os.getpid()
        self._context = PoolContext(self._clock, None, connect_seconds)
        self._pools: dict[str, BlockingPool] = {}
        weakref.finalize(self, _disconnect, self._pools, self._process_id)

    def call(self, call: ClientCall, run: RunFlow | None = None) -> Any:
        """Sends a call, and returns the response message or a `CallFailure`. While the response is late, `run` executes
        `call.recheck`, which decides whether to keep waiting.

        Raises: `ConfigError` if the TLS files cannot be used; `InheritedCall` in a forked child.
        """
        now_ns = self._clock.monotonic_ns()
        pool = self._pool(call.endpoint)
        connection = pool.checkout(now_ns, read_only=call.read_only) if call.timeout > 0 else None
        if connection is None:
            return self.call_all([call], run)[0]
        # Nearly all calls are alone on their connection, and need none of the bookkeeping of `call_all`.
        try:
            one = _BlockingCall(call, pool, now_ns)
            try:
                connection.open(one)
                while one.outcome is None:
                    self._exchange([connection], min(PING_AFTER_SECONDS, (one.due_ns - now_ns) / NS_PER_SECOND))
                    if one.outcome is None:
                        self._check_timeout(one, run)
                        now_ns = self._clock.monotonic_ns()
            except BaseException:
                connection.close(_INTERRUPTED)
                raise
        finally:
            pool.checkin(connection)
        return parse_response(call, one.outcome)

    def call_all(self, calls: list[ClientCall], run: RunFlow | None = None) -> list[Any]:
        """Sends several calls concurrently, and returns the response message or `CallFailure` of each, in order."""
        outcomes: dict[ClientCall, Any] = {}
        self.poll(until_all_end(calls, outcomes), run)
        return [outcomes[call] for call in calls]

    def poll(self, flow: PollingFlow, run: RunFlow | None = None) -> None:
        """Performs the step `Polling`."""
        started: dict[ClientCall, _BlockingCall] = {}
        checked_out: dict[BlockingPool, BlockingConnection] = {}
        try:
            calls, seconds = next(flow)
            while True:
                for one in [started.pop(call) for call in started.keys() - calls]:
                    one.pool.update_call(one, one.expire)
                for pool in [pool for pool, connection in checked_out.items() if not connection.http2.streams]:
                    pool.checkin(checked_out.pop(pool))
                now_ns = self._clock.monotonic_ns()
                for call in calls:
                    if call not in started:
                        started[call] = _BlockingCall(call, self._pool(call.endpoint), now_ns)
                        _start(started[call], checked_out, now_ns)
                if not started:
                    time.sleep(seconds)
                elif all(one.outcome is None for one in started.values()):
                    self._wait(list(started.values()), checked_out, run, seconds)
                ended = {call: one.outcome for call, one in started.items() if one.outcome is not None}
                calls, seconds = flow.send({call: parse_response(call, outcome) for call, outcome in ended.items()})
        except StopIteration:
            pass
        except BaseException:
            for connection in checked_out.values():
                connection.close(_INTERRUPTED)
            raise
        finally:
            for one in started.values():
                if one.outcome is None:
                    one.pool.update_call(one, one.abandon)
            for pool, connection in checked_out.items():
                pool.checkin(connection)

    def open_stream(self, endpoint: str, path: str, cluster: str, authorization: str = "") -> BlockingStream:
        """Opens a stream of the gRPC method `path` to a node of the cluster `cluster`, without blocking."""
        pool = self._pool(endpoint)
        stream = BlockingStream(pool, endpoint, path, cluster, authorization)
        pool.submit(stream)
        return stream

    def has_untried_address(self, endpoint: str) -> bool:
        """Returns whether a call that could not connect to `endpoint` may reach another of its addresses if repeated."""
        return self._pool(endpoint).has_untried_address()

    def close(self) -> None:
        """Closes the connections to all nodes. Calls in flight and later calls fail."""
        self._context.closed = True
        _disconnect(self._pools, self._process_id)

    def _pool(self, endpoint: str) -> BlockingPool:
        """Returns the endpoint's pool. Raises: `ConfigError` for unusable TLS files; `InheritedCall` after a fork."""
        if self._process_id != os.getpid():
            # Greenlets survive a fork, and so do watches and pipelines.
            raise InheritedCall("this call or stream was started before a fork, and belongs to the parent process")
        pool = self._pools.get(endpoint)
        if pool is None:
            if self._tls is not None and self._context.tls is None:
                from raftcache.client.transport.tls import ReloadableTls

                self._context.tls = ReloadableTls(self._tls)
            pool = self._pools.setdefault(endpoint, BlockingPool(endpoint, self._context))
        return pool

    def _wait(
        self,
        waiting: list[_BlockingCall],
        checked_out: dict[BlockingPool, BlockingConnection],
        run: RunFlow | None,
        seconds: float,
    ) -> None:
        """Waits at most `seconds` for network activity or a call's timer, then ends the calls that have timed out."""
        now_ns = self._clock.monotonic_ns()
        seconds = min(seconds, PING_AFTER_SECONDS)
        for one in waiting:
            seconds = min(seconds, (one.due_ns - now_ns) / NS_PER_SECOND)
            if one.connection is None:
                seconds = min(seconds, WAITING_CHECK_SECONDS)
            if one.settled is not None and len(waiting) > 1:
                seconds = min(seconds, POLL_SECONDS)
        busy = [connection for connection in checked_out.values() if connection.http2.streams]
        if busy:
            self._exchange(busy, seconds)
        elif waiting[0].settled is not None:
            waiting[0].settled.acquire(timeout=max(seconds, 0.0))
        for one in waiting:
            if one.outcome is None:
                self._check_timeout(one, run)

    def _exchange(self, connections: list[BlockingConnection], seconds: float) -> None:
        """Writes to the checked-out `connections`, waits at most `seconds`, and processes what has arrived."""
        readable, writable = [], []
        for connection in connections:
            connection.write()
            if connection.closed:
                return
            readable.append(connection.socket)
            if connection.unsent:
                writable.append(connection.socket)
            if connection.ping_deadline_ns is not None and not connection.silent:
                seconds = min(seconds, (connection.ping_deadline_ns - self._clock.monotonic_ns()) / NS_PER_SECOND)
        if poll_sockets(readable, writable, seconds) and len(connections) == 1 and connections[0].read():
            return
        for connection in connections:
            # The time is taken before the read, so that a pause of this thread is not taken for silence of the node.
            now_ns = self._clock.monotonic_ns()
            if not connection.read():
                connection.check_silence(now_ns)

    def _check_timeout(self, one: _BlockingCall, run: RunFlow | None) -> None:
        """Fails the call as timed out if its deadline has passed, or `call.recheck` finds a change of leader."""
        if one.connection is None:
            one.pool.check_waiting()
        now_ns = self._clock.monotonic_ns()
        if now_ns < one.due_ns:
            return
        recheck = one.call.recheck
        if now_ns < one.deadline_ns and (recheck is None or run is None or run(recheck(one.call))):
            one.due_ns = min(one.deadline_ns, self._clock.monotonic_ns() + int(RECHECK_EVERY_SECONDS * NS_PER_SECOND))
        else:
            one.pool.update_call(one, one.expire)


def _start(one: _BlockingCall, checked_out: dict[BlockingPool, BlockingConnection], now_ns: int) -> None:
    """Sends a call on a connection that this thread keeps in `checked_out`, or else on a shared one."""
    if one.call.timeout <= 0:
        one.expire()
        return
    connection = checked_out.get(one.pool)
    if connection is None and (connection := one.pool.checkout(now_ns)) is not None:
        checked_out[one.pool] = connection
    if connection is not None and connection.http2.streams_available > 0:
        connection.open(one)
    else:
        one.submit()


def _disconnect(pools: dict[str, BlockingPool], process_id: int) -> None:
    """Closes the connections of all pools, unless this is a forked child of the process `process_id`."""
    # In a forked child, the lock of a pool may be held by a thread that does not exist there.
    if process_id == os.getpid():
        for pool in list(pools.values()):
            pool.disconnect()


class _BlockingCall(PendingCall):
    """A unary gRPC call that a thread blocks on, with its connection pool and its deadline."""

    __slots__ = ("call", "deadline_ns", "due_ns", "outcome", "pool", "settled")

    def __init__(self, call: ClientCall, pool: BlockingPool, now_ns: int) -> None:
        super().__init__(call)
        self.call = call
        self.pool = pool
        self.deadline_ns = self.due_ns = now_ns + int(call.timeout * NS_PER_SECOND)
        """`deadline_ns` is the monotonic time at which the call times out. `due_ns` is when `call.recheck` next decides
        whether to keep waiting, or else the deadline.
        """
        if call.recheck is not None:
            self.due_ns = min(self.due_ns, now_ns + int(RECHECK_AFTER_SECONDS * NS_PER_SECOND))
        self.outcome: CallOutcome | None = None
        self.settled: threading.Lock | None = None
        """For a call on a shared connection, a lock on which the caller waits until the call has an outcome."""

    def submit(self) -> None:
        """Sends the call on a shared connection."""
        self.settled = threading.Lock()
        self.settled.acquire()
        self.pool.submit(self)

    def settle(self, outcome: CallOutcome) -> None:
        self.outcome = outcome
        if self.settled is not None:
            self.settled.release()

    def expire(self) -> None:
        if not self.done:
            self.give_up(attempt_timed_out(self.endpoint, sent=self.connection is not None))


class BlockingStream(StreamState):
    """A gRPC stream of serialised messages. One thread may write, one may read, and any thread may cancel it."""

    __slots__ = ("_changed", "_clock", "_pool", "_process_id")

    def __init__(self, pool: BlockingPool, endpoint: str, path: str, cluster: str, authorization: str) -> None:
        super().__init__(endpoint, path, cluster, authorization)
        self._pool = pool
        self._changed = threading.Condition(pool.lock)
        self._clock = SystemClock()
        self._process_id = os.getpid()

    def write(self, message: bytes) -> None:
        """Queues a message for sending, without blocking."""
        self._change(lambda: self.queue(message))

    def read(self, seconds: float) -> bytes | None:
        """Waits for the next message and returns it, or None if the stream has ended.

        Raises: `TimeoutError` after `seconds`; `ClientClosed` in a forked child.
        """
        if self._process_id != os.getpid():
            raise ClientClosed("this call or stream was started before a fork, and belongs to the parent process")
        with self._changed:
            self._wait_until_readable(seconds)
            message = self.take()
            self._pool.update_call(self, self.extend_window)
            return message

    def cancel(self, why: str) -> None:
        self._change(lambda: StreamState.cancel(self, why))

    def on_readable(self) -> None:
        self._changed.notify_all()

    def _change(self, change: Callable[[], None]) -> None:
        """Calls `change`, which modifies this stream, under the pool's lock. It does nothing in a forked child."""
        if self._process_id == os.getpid():
            self._pool.update_call(self, change)

    def _wait_until_readable(self, seconds: float) -> None:
        """The caller holds the pool's lock. Raises: `TimeoutError` after `seconds`."""
        until_ns = self._clock.monotonic_ns() + int(seconds * NS_PER_SECOND)
        while True:
            if self.connection is None:
                self._pool.check_waiting()
            if self.is_readable():
                return
            left = (until_ns - self._clock.monotonic_ns()) / NS_PER_SECOND
            if left <= 0:
                raise TimeoutError
            self._changed.wait(min(left, WAITING_CHECK_SECONDS if self.connection is None else threading.TIMEOUT_MAX))
