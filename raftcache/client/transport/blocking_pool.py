"""The connections of a `Client` to one endpoint.

    idle ──checkout──► checked out   one caller writes and reads the socket in its own thread, without a lock
      └────submit────► shared        many calls and streams; a background thread serves the socket until the last one ends

A call normally checks out an idle connection. It shares one if `CHECKED_OUT_MAX` are checked out or none is idle, and a
stream always does. So the pool is bounded, and yet no call waits behind long calls, such as those of threads that wait
for a lock.

Rules of this file:
- `BlockingPool.lock` guards the pool and its shared connections, and nobody waits for the network while holding it;
- background threads make the connections, under the rules of `reconnect`. A call whose timeout is shorter than a
  handshake fails, and the next call finds the connection;
- when a connection misses a PING, the idle connections to all endpoints are discarded: a firewall that dropped one has
  dropped them all.
"""

from __future__ import annotations

import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftcache.client.flows.failure import client_closed
from raftcache.client.model.options import PING_AFTER_SECONDS
from raftcache.client.transport import reconnect
from raftcache.client.transport.blocking_connection import (
    BlockingConnection,
    open_connection,
    poll_sockets,
)
from raftcache.client.transport.exchange import Exchange
from raftcache.clock import NS_PER_MS, NS_PER_SECOND, Clock

if TYPE_CHECKING:
    from raftcache.client.transport.tls import ReloadableTls

CHECKED_OUT_MAX: Final = 4
"""The maximum number of connections to one endpoint that threads use exclusively at one time. More calls than that are
cheaper on one shared connection, where one read brings many responses.
"""
CONNECTIONS_MAX: Final = CHECKED_OUT_MAX + 4
"""The most usable connections to one endpoint. Each shared one carries up to 1,000 calls; further calls wait."""
IDLE_SECONDS_MAX: Final = 60.0
"""A connection that was idle for this long is not used again. Nothing reads an idle connection, so the node's PING goes
unanswered, and the node closes it 20 s later.
"""
RECENT_NS: Final = 10 * NS_PER_MS
"""A read-only call assumes that a connection is still open if it has received bytes within this time. That saves a
system call, and if the connection is closed after all, the call is simply retried.
"""
_CLIENT_CLOSED: Final = "the client was closed"


@dataclass(slots=True)
class PoolContext:
    """The state that all pools of one client share."""

    clock: Clock
    tls: ReloadableTls | None
    connect_seconds: float | None = None
    """The timeout of an attempt to connect, if it is not `reconnect.CONNECT_SECONDS`."""
    silence_ns: int = 0
    """The monotonic time at which a connection last missed a PING. Idle connections that have received nothing since
    then are not used again.
    """
    closed: bool = False


class BlockingPool:
    """A thread-safe pool of connections to one endpoint."""

    def __init__(self, endpoint: str, context: PoolContext) -> None:
        self._endpoint = endpoint
        self._context = context
        self._clock = context.clock
        # Re-entrant, because a signal handler or a finalizer may use the client while its thread holds the lock.
        self.lock = threading.RLock()
        self._idle: list[BlockingConnection] = []
        """The connections without calls, with the most recently used one last."""
        self._checked_out: set[BlockingConnection] = set()
        self._shared: dict[BlockingConnection, socket.socket] = {}
        """The shared connections, each with a socket on which a byte wakes its thread."""
        self._woken: set[BlockingConnection] = set()
        """The shared connections whose threads have been woken, and have not run since."""
        self._waiting: deque[Exchange] = deque()
        """The calls that wait for a connection with a free HTTP/2 stream. Some of them may have ended meanwhile."""
        self._history = reconnect.DialHistory()
        self._dialling_ns: int | None = None
        """When the current attempt to connect began; None if there is none."""

    # --- Checked-out connections --------------------------------------------------------------------------------------

    def checkout(self, now_ns: int, *, read_only: bool = False) -> BlockingConnection | None:
        """Returns an idle connection for the exclusive use of the calling thread, which must give it back with
        `checkin`. `now_ns` is the monotonic time. `read_only` says that it is for one read-only call (see `RECENT_NS`).

        Returns None if no connection is idle or too many are checked out. The caller then uses `submit`.
        """
        while True:
            with self.lock:
                if not self._idle or len(self._checked_out) >= CHECKED_OUT_MAX:
                    return None
                connection = self._idle.pop()
                self._checked_out.add(connection)
            if read_only and connection.waiting_since_ns is None and now_ns - connection.last_received_ns < RECENT_NS:
                return connection
            usable = False
            try:
                usable = self._is_usable(connection, now_ns)
            finally:
                if not usable:
                    connection.close("the connection was closed")
                    self.checkin(connection)
            if usable:
                return connection

    def checkin(self, connection: BlockingConnection) -> None:
        """Gives a checked-out connection back to the pool. It must carry no calls, but may already be closed."""
        with self.lock:
            self._checked_out.discard(connection)
            self._make_idle(connection)

    # --- Shared connections -------------------------------------------------------------------------------------------

    def submit(self, call: Exchange) -> None:
        """Starts a call or stream on a shared connection, as soon as one has a free HTTP/2 stream.

        Until then its caller must call `check_waiting` now and then. Timeouts are the caller's to enforce.
        """
        with self.lock:
            self._waiting.append(call)
            self._dispatch()
            if call.timeout is not None and not self._idle and len(self._checked_out) < CHECKED_OUT_MAX:
                self._maybe_dial()  # The next call can check this connection out.

    def check_waiting(self) -> None:
        """Fails the calls that have waited too long for a connection."""
        with self.lock:
            self._dispatch()

    def update_call(self, call: Exchange, change: Callable[[], None]) -> None:
        """Runs `change`, which modifies `call`, under the pool's lock. The frames that it queues are then sent."""
        with self.lock:
            connection = call.connection
            if isinstance(connection, BlockingConnection) and connection in self._shared:
                self._update_shared(connection, change)
            else:
                change()

    def disconnect(self) -> None:
        """Closes all connections. Calls in flight and calls that wait for a connection fail."""
        with self.lock:
            while self._idle:
                self._idle.pop().close(_CLIENT_CLOSED)
            for connection in (*self._checked_out, *self._shared):
                connection.interrupt(_CLIENT_CLOSED)
            self._fail_waiting(None)

    def _dispatch(self) -> None:
        """Starts waiting calls on free streams, and connects for the rest, or fails them if the node is unreachable."""
        if self._context.closed:
            self._fail_waiting(None)
        waiting = self._waiting
        while waiting:
            if waiting[0].done:
                waiting.popleft()
                continue
            connection = (
                next((each for each in self._shared if each.http2.streams_available > 0), None) or self._share_idle()
            )
            if connection is None:
                break
            self._update_shared(connection, lambda: connection.open(waiting.popleft()))  # noqa: B023 - called at once
        if not self._waiting:
            return
        self._maybe_dial()
        if self._open_connections():
            return  # One of them will have a free stream.
        if self._dialling_ns is None:
            self._fail_waiting(self._history.last_error)
        elif self._history.unresponsive:
            self._fail_waiting(reconnect.UNRESPONSIVE, failover_only=True)

    def _update_shared(self, connection: BlockingConnection, change: Callable[[], None]) -> None:
        """Runs `change`, which may queue frames on a shared connection, and wakes the connection's thread to send them.
        So the calls of many threads share one socket write. If `change` raises, the connection is closed.
        """
        try:
            change()
        except BaseException:
            # A signal handler has raised, perhaps in the middle of a frame.
            connection.close("a thread was interrupted while it used the connection")
            raise
        finally:
            sender = connection.http2.sender
            if connection not in self._woken and (sender.out or sender.unsent or not connection.http2.streams):
                with suppress(OSError):  # The socket is full of such bytes.
                    self._shared[connection].send(b"\0")
                self._woken.add(connection)

    def _share_idle(self) -> BlockingConnection | None:
        """Turns an idle connection into a shared one, starts its I/O thread, and returns it.

        Returns None if no idle connection is usable, or the process is out of threads or file descriptors.
        """
        while self._idle:
            connection = self._idle.pop()
            if not self._is_usable(connection, self._clock.monotonic_ns()):
                connection.close("the connection was closed")
                continue
            try:
                woken, wake = socket.socketpair()
            except OSError:  # The process has no descriptor left. The calls try again.
                self._idle.append(connection)
                return None
            woken.setblocking(False)
            wake.setblocking(False)
            self._shared[connection] = wake
            if self._start_thread(lambda: self._serve(connection, woken)):  # noqa: B023 - the loop ends here
                return connection
            self._unshare(connection, woken)
            self._idle.append(connection)
            return None
        return None

    def _serve(self, connection: BlockingConnection, woken: socket.socket) -> None:
        """Serves a shared connection in its thread until it has no calls left. A byte on `woken` wakes the thread."""
        try:
            while True:
                with self.lock:
                    connection.polled = False
                    connection.read()
                    seconds = connection.check_silence(self._clock.monotonic_ns())
                    if self._waiting:
                        self._dispatch()
                    connection.write()
                    self._woken.discard(connection)
                    # While no connection can be checked out, the next call will soon need this one.
                    wanted = len(self._checked_out) >= CHECKED_OUT_MAX and connection.http2.streams_available > 0
                    if not (connection.http2.streams or wanted):
                        self._unshare(connection, woken)
                        self._make_idle(connection)
                        return
                    writable = [connection.socket] if connection.unsent else []
                    connection.polled = True
                seconds = PING_AFTER_SECONDS if seconds is None else min(seconds, PING_AFTER_SECONDS)
                if woken.fileno() in poll_sockets([connection.socket, woken], writable, seconds):
                    with suppress(BlockingIOError):  # A greenlet in a forked child has read it.
                        woken.recv(4096)
        except BaseException:
            with self.lock:
                connection.polled = False
                connection.close("the thread that reads the connection has ended")
                self._unshare(connection, woken)
            raise

    def _unshare(self, connection: BlockingConnection, woken: socket.socket) -> None:
        """Stops sharing `connection`, and closes the socket pair that woke its thread."""
        woken.close()
        self._woken.discard(connection)
        if (wake := self._shared.pop(connection, None)) is not None:
            wake.close()

    # --- Idle connections ---------------------------------------------------------------------------------------------

    def _make_idle(self, connection: BlockingConnection) -> None:
        """Returns a connection without calls to the idle list, or closes it if it cannot be used again."""
        if self._context.closed or not connection.http2.streams_available:
            connection.close(_CLIENT_CLOSED)
        else:
            if connection.waiting_since_ns is not None:
                # Its last call got no response. The next user finds out from this PING whether the connection is dead.
                connection.ping(self._clock.monotonic_ns())
                connection.write()
            self._idle.append(connection)
        if self._waiting:
            self._dispatch()

    def _is_usable(self, connection: BlockingConnection, now_ns: int) -> bool:
        """Returns whether an idle connection can take calls. It reads first, because the node may have closed it."""
        received_ns = connection.last_received_ns
        if received_ns < self._context.silence_ns or now_ns - received_ns > IDLE_SECONDS_MAX * NS_PER_SECOND:
            return False
        while connection.read():
            pass
        if connection.waiting_since_ns is not None:
            connection.check_silence(now_ns)
        return connection.http2.streams_available > 0

    def _on_silent(self, connection: BlockingConnection) -> None:
        """Handles a missed PING. The connections that are idle now, in all pools, are not used again."""
        self._context.silence_ns = self._clock.monotonic_ns()
        self._history.unresponsive = True

    def _open_connections(self) -> int:
        """Returns the number of connections that are neither closed nor shutting down, including busy ones."""
        return sum(
            not (each.http2.draining or each.closed) for each in (*self._idle, *self._checked_out, *self._shared)
        )

    # --- Connecting ---------------------------------------------------------------------------------------------------

    def has_untried_address(self) -> bool:
        """Returns whether the last attempt to connect has failed at one of the host's addresses, and others are left."""
        with self.lock:
            return 0 < self._history.failures < self._history.last_error.addresses

    def _maybe_dial(self) -> None:
        """Starts a thread that connects, unless one is running, the pool is full, or the backoff has not ended."""
        history, now_ns = self._history, self._clock.monotonic_ns()
        if self._dialling_ns is not None:
            seconds = (now_ns - self._dialling_ns) / NS_PER_SECOND
            history.unresponsive = history.unresponsive or seconds >= reconnect.FAILOVER_DELAY_SECONDS
            if seconds >= 2 * (self._context.connect_seconds or reconnect.CONNECT_SECONDS):
                # The thread enforces its own timeout, except in the DNS resolver, which can hang for half a minute.
                self._dialling_ns = None
                history.on_failed(
                    reconnect.DialFailure("the host name was not resolved in time", timed_out=True), now_ns
                )
        elif history.may_dial(now_ns) and not self._context.closed and self._open_connections() < CONNECTIONS_MAX:
            self._dialling_ns = now_ns
            if not self._start_thread(lambda: self._dial(now_ns)):
                self._dialling_ns = None
                history.on_failed(reconnect.DialFailure("the system cannot start another thread"), now_ns)

    def _dial(self, began_ns: int) -> None:
        """Makes one attempt to connect, in a background thread, and records its outcome."""
        outcome = open_connection(
            self._endpoint,
            self._context.tls,
            self._clock,
            self._on_silent,
            failed_before=self._history.failures,
            seconds=self._context.connect_seconds,
        )
        with self.lock:
            if self._dialling_ns != began_ns:
                if isinstance(outcome, BlockingConnection):
                    outcome.close("no call is waiting for the connection any more")
                return
            self._dialling_ns = None
            if isinstance(outcome, BlockingConnection):
                self._history.on_connected()
                self._make_idle(outcome)
            else:
                self._history.unresponsive = self._history.unresponsive or outcome.timed_out
                self._history.on_failed(outcome, self._clock.monotonic_ns())
                self._dispatch()

    def _start_thread(self, work: Callable[[], None]) -> bool:
        """Runs `work` in a daemon thread. Returns False if no thread is left, or the interpreter is exiting."""
        try:
            threading.Thread(target=work, name="raftcache-client", daemon=True).start()
        except RuntimeError:
            return False
        return True

    def _fail_waiting(self, why: reconnect.DialFailure | None, *, failover_only: bool = False) -> None:
        """Fails the calls that wait for a connection with the reason `why`, or as "client closed" if it is None."""
        calls = list(self._waiting)
        self._waiting.clear()
        for call in calls:
            if call.done:
                continue
            if failover_only and not call.can_fail_over:
                self._waiting.append(call)
            else:
                call.fail(client_closed(sent=False) if why is None else why.call_failure(call.endpoint))
