"""The HTTP/2 channels of `AsyncClient`. A channel connects to an endpoint, queues calls that have no connection, and
enforces deadlines.

    start ─► a connection with a free stream ─► start_call
       └── none: wait ─► dial ─► start_call, or `never_sent`

Rules of this file:
- an endpoint is dialled when a call needs it, under the rules of `reconnect`;
- when a connection misses a PING, the idle connections to all endpoints are closed: a firewall that dropped one has
  dropped them all;
- one connection carries as many calls as the node allows (1,000). More calls open more connections, up to
  `CONNECTIONS_MAX`, and then wait;
- one `DeadlineTimer` serves the timeouts of all calls.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from raftcache.client.flows.failure import attempt_timed_out, client_closed
from raftcache.client.model.options import Tls
from raftcache.client.transport import reconnect
from raftcache.client.transport.asyncio_connection import AsyncioConnection
from raftcache.client.transport.asyncio_stream import Http2ByteStream
from raftcache.client.transport.deadlines import DeadlineTimer
from raftcache.client.transport.exchange import Exchange
from raftcache.client.transport.tls import ReloadableTls
from raftcache.clock import Clock, SystemClock
from raftcache.net.dial import dial
from raftcache.net.tls_alerts import sending_alert

CONNECTIONS_MAX: Final = 4
"""The maximum number of connections to one endpoint. Each carries up to 1,000 calls. For comparison, a node by default
accepts 20,000 concurrent calls from all clients together.
"""
GRACEFUL_CLOSE_SECONDS: Final = 1.0
"""How long a closing client waits for its connections to shut down in an orderly way, before it aborts them."""
LOOP_ITERATIONS_TO_ABORT: Final = 3
"""The number of event-loop iterations that asyncio needs to close the socket of an aborted transport."""


class Http2Channel:
    """The asyncio connections of one client to one endpoint, and the calls that wait for a connection."""

    def __init__(
        self,
        endpoint: str,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        deadlines: DeadlineTimer,
        tls: ReloadableTls | None,
        on_silent: Callable[[], None],
    ) -> None:
        """`on_silent` is called when the node does not acknowledge a PING in time."""
        self._report_silence = on_silent
        self.authority = endpoint
        self.scheme = "http" if tls is None else "https"
        self.loop = loop
        self.clock = clock
        self.deadlines = deadlines
        host, _, port = endpoint.rpartition(":")
        # Nodes announce their addresses, and may be wrong: an invalid port fails when it is dialled.
        self._host, self._port = host.removeprefix("[").removesuffix("]"), port
        self._tls = tls
        self._connections: list[AsyncioConnection] = []
        """The connections that accept new calls, as soon as they have a free HTTP/2 stream."""
        self._open: set[AsyncioConnection] = set()
        """All open connections, including those that are still being set up or are only finishing their calls."""
        self._waiting: deque[Exchange] = deque()
        """The calls that wait for a connection with a free HTTP/2 stream. Some of them may have ended meanwhile."""
        self._dialling: asyncio.Task[None] | None = None
        self._history = reconnect.DialHistory()
        self._failover_timer: asyncio.TimerHandle | None = None
        """The timer at which calls that wait for the first connection fail over to other endpoints."""

    def start(self, call: Exchange) -> None:
        """Sends a call as soon as a stream is free, or fails it at once if the endpoint is known to be unreachable."""
        if call.timeout is not None and call.timeout <= 0:
            call.fail(attempt_timed_out(call.endpoint, sent=False))
            return
        while self._waiting and self._waiting[0].done:
            self._waiting.popleft()
        if not self._waiting:
            for connection in self._connections:
                if connection.http2.streams_available > 0:
                    self.deadlines.add(call)
                    connection.start_call(call)
                    return
        if not self._connections and self._dialling is None and not self._history.may_dial(self.clock.monotonic_ns()):
            call.fail(self._history.last_error.call_failure(call.endpoint))
            return
        if self._history.unresponsive and call.can_fail_over and not self._connections:
            call.fail(reconnect.UNRESPONSIVE.call_failure(call.endpoint))
            self._dial()
            return
        self.deadlines.add(call)
        self._waiting.append(call)
        self._dial()

    def close_idle(self) -> None:
        for connection in [each for each in self._connections if not each.http2.streams]:
            connection.close()

    async def close(self) -> None:
        """Fails the waiting calls, and closes all connections to the endpoint."""
        if self._dialling is not None:
            self._dialling.cancel()
        self._fail_waiting(None)
        connections = list(self._open)
        for connection in connections:
            connection.close()
        if connections:
            await asyncio.wait([connection.disconnected for connection in connections], timeout=GRACEFUL_CLOSE_SECONDS)
        for connection in connections:
            connection.abort()
        if self._dialling is not None:
            await asyncio.wait([self._dialling])
        # A transport that is aborted, or cut off in its handshake, closes its socket in one of the next event-loop
        # iterations.
        for _ in range(LOOP_ITERATIONS_TO_ABORT):
            await asyncio.sleep(0)

    # --- Called by connections ----------------------------------------------------------------------------------------

    def on_open(self, connection: AsyncioConnection) -> None:
        """Registers a connection whose socket is open, but that is not ready for calls yet."""
        self._open.add(connection)

    def dispatch_waiting(self, connection: AsyncioConnection) -> None:
        """Starts waiting calls on `connection` while it has free HTTP/2 streams."""
        waiting = self._waiting
        while waiting and connection.http2.streams_available > 0 and connection in self._connections:
            call = waiting.popleft()
            if not call.done:
                connection.start_call(call)

    def on_draining(self, connection: AsyncioConnection) -> None:
        """Stops giving new calls to a connection that is shutting down, and dials a new one if calls are waiting."""
        if connection in self._connections:
            self._connections.remove(connection)
            if self._waiting:
                self._dial()

    def on_silent(self, connection: AsyncioConnection) -> None:
        """Marks the endpoint as unresponsive, and stops using `connection`, which has missed a PING."""
        self._history.unresponsive = True
        self.on_draining(connection)
        self._report_silence()

    def on_closed(self, connection: AsyncioConnection) -> None:
        """Forgets a connection whose socket has closed."""
        self.on_draining(connection)
        self._open.discard(connection)

    # --- Dialling -----------------------------------------------------------------------------------------------------

    def _dial(self) -> None:
        """Starts a task that connects, unless one is running or there are `CONNECTIONS_MAX` connections."""
        if self._dialling is None and len(self._connections) < CONNECTIONS_MAX:
            # There is no TaskGroup, because no coroutine lives as long as the channel. The task is held here, and has a
            # timeout.
            self._dialling = self.loop.create_task(self._connect(), name=f"raftcache-dial {self.authority}")
            if not self._connections:
                self._failover_timer = self.loop.call_later(reconnect.FAILOVER_DELAY_SECONDS, self._on_failover_timer)

    def _on_failover_timer(self) -> None:
        """Fails the waiting calls that can go to another endpoint, if there is still no connection."""
        if not self._connections:
            self._history.unresponsive = True
            self._fail_waiting(reconnect.UNRESPONSIVE, failover_only=True)

    async def _connect(self) -> None:
        """Makes one attempt to connect, and starts the waiting calls or records the failure."""
        connection: AsyncioConnection | None = None
        try:
            async with asyncio.timeout(reconnect.CONNECT_SECONDS):
                connected = await dial(self.loop, self._host, int(self._port), failed_before=self._history.failures)
                if self._tls is not None:
                    self._tls.reload()
                with sending_alert(connected):
                    _, connection = await self.loop.create_connection(
                        lambda: AsyncioConnection(self),
                        sock=connected,
                        ssl=None if self._tls is None else self._tls.current,
                        server_hostname=None if self._tls is None else self._host,
                    )
                await connection.ready
        except (OSError, ValueError, OverflowError) as error:
            # `TimeoutError`, `ssl.SSLError` and failures to resolve a name are all `OSError`s. The other two come from
            # malformed addresses.
            self._on_failed(reconnect.explain_dial_error(error, connection))
            return
        finally:
            self._dialling = None
            if self._failover_timer is not None:
                self._failover_timer.cancel()
            if connection is not None and (not connection.ready.done() or connection.ready.exception() is not None):
                connection.abort()
        if connection.disconnected.done() or connection.http2.draining:
            self._on_failed(reconnect.DialFailure("the node closed the connection immediately"))
            return
        self._history.on_connected()
        self._connections.append(connection)
        self.dispatch_waiting(connection)
        if self._waiting:
            self._dial()

    def _on_failed(self, why: reconnect.DialFailure) -> None:
        """Records a failed attempt to connect, and fails the waiting calls if there is no other connection."""
        self._history.on_failed(why, self.clock.monotonic_ns())
        # Existing connections will have free streams for the waiting calls.
        if not self._connections:
            self._fail_waiting(why)

    def _fail_waiting(self, why: reconnect.DialFailure | None, *, failover_only: bool = False) -> None:
        """Fails the calls that wait for a connection with the reason `why`, or as "client closed" if it is None."""
        waiting, self._waiting = self._waiting, deque()
        for call in waiting:
            if failover_only and not call.can_fail_over:
                self._waiting.append(call)
            elif not call.done:
                call.fail(client_closed(sent=False) if why is None else why.call_failure(call.endpoint))


class Http2Channels:
    """The connections of one client to all nodes on one event loop, with one `Http2Channel` for each endpoint."""

    def __init__(self, tls: Tls | None, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._clock = SystemClock()
        self._tls = None if tls is None else ReloadableTls(tls)
        self._channels: dict[str, Http2Channel] = {}
        self._deadlines = DeadlineTimer(loop, self._clock)
        self._closed = False

    def start(self, call: Exchange) -> None:
        """Starts a call or stream on the channel of its endpoint. It does not wait: `call.settle` gets the outcome."""
        channel = self._channels.get(call.endpoint)
        if channel is None:
            if self._closed:
                call.fail(client_closed(sent=False))
                return
            channel = self._channels[call.endpoint] = Http2Channel(
                call.endpoint, self._loop, self._clock, self._deadlines, self._tls, self._close_idle
            )
        channel.start(call)

    def open_stream(self, endpoint: str, path: str, cluster: str, authorization: str = "") -> Http2ByteStream:
        """Opens a bidirectional stream of the gRPC method `path` to a node of the cluster `cluster`."""
        stream = Http2ByteStream(endpoint, path, cluster, authorization)
        self.start(stream)
        return stream

    async def close(self) -> None:
        """Closes the connections to all nodes. Calls in flight and later calls fail."""
        self._closed = True
        channels = list(self._channels.values())
        self._channels.clear()
        async with asyncio.TaskGroup() as group:
            for channel in channels:
                group.create_task(channel.close(), name=f"raftcache-close {channel.authority}")
        self._deadlines.stop()

    def _close_idle(self) -> None:
        """Closes the idle connections to all nodes, after one connection has missed a PING."""
        for channel in self._channels.values():
            channel.close_idle()
