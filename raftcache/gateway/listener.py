"""Listens on the client ports, and limits the connections, calls and memory of all clients of a node.

    ClientListener.start ─► connect(listener) for each new client ─► register ─► ... ─► unregister
    ClientListener.stop  ─► close_gracefully, then abort for connections that take too long

Rules of this file:
- It knows no protocol. The gRPC and Redis servers each provide a `ServedConnection`, and get limits, TLS, timeout
  checks and a graceful stop from here.
- The limits apply to all ports together. A client that meets a limit is told which one.
- No client is trusted. When all connections together hold too much memory, the one that holds most is closed, and the
  others are not affected. Redis evicts its clients in the same way.
- Connections that have not signed in go first, both when memory and when connections run out. Among them,
  those of the remote host that holds most go first, so that a flood does not displace a client that is signing in.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol

from raftcache.clock import NS_PER_MS, Clock
from raftcache.config.settings import Config
from raftcache.errors import Overloaded, RaftCacheError, Unavailable
from raftcache.fair_queue import FairQueue
from raftcache.gateway.traffic import SlowCalls
from raftcache.net.tls import ClientPortTls
from raftcache.net.tls_server import WAITING_MAX, OnRefused, TlsServer, take_over_sockets

TIMEOUT_CHECK_SECONDS: Final = 0.25
"""The interval at which a listener calls `ServedConnection.check_timeouts` on each of its connections."""
BACKLOG: Final = 1_024
"""The maximum number of connections that wait in the kernel to be accepted."""
REFUSED_CONNECTIONS_MAX: Final = 32
"""How many connections beyond the connection limit may stay open, for about a second each, to receive an error. Further
ones are closed without a response.
"""
SMALL_CALL_BYTES: Final = 16 << 10
"""A call of at most this size may use the last eighth of the memory for requests, which larger calls may not."""
AGE_JITTER_STEPS: Final = 16
"""Connections that reach their maximum age are closed in this many groups, spread over a further tenth of that age, so
that their clients do not all reconnect at once.
"""
TLS_HANDSHAKES_MAX: Final = 48
"""The maximum number of TLS handshakes in progress on one port. Each takes 1 to 2 ms of CPU time and a round trip, so
more of them would mostly wait for each other.
"""
TLS_WAITING_MAX: Final = 4_096
"""The most connections of one port that wait for their TLS handshake, as when large pools reconnect at once. They also
take at most an eighth of the file descriptors for clients.
"""
TLS_HANDSHAKE_SECONDS: Final = 5.0
KEEPALIVE_TIME_MS: Final = 60_000
"""How long a connection may be idle before the node sends keepalive probes."""
KEEPALIVE_TIMEOUT_MS: Final = 20_000
"""How long the node waits for a response to its keepalive probes before it closes the connection."""


class ServedConnection(Protocol):
    """The interface that a client connection of any protocol offers to its listener and to the `ClientLimiter`."""

    address: str
    """The client's address, as `host:port`."""
    opened_ns: int
    """The monotonic time at which the connection was accepted."""
    held_bytes: int
    """The bytes of buffered requests and unsent responses, as last reported to `ClientLimiter.charge`."""

    def refuse(self, error: RaftCacheError) -> None:
        """Sends `error` to a new client that exceeds the connection limit, and then closes the connection."""
        ...

    def check_timeouts(self, now_ns: int) -> None:
        """Ends whatever has taken too long: requests, an unresponsive client, or the sending of the last responses. The
        listener calls it every `TIMEOUT_CHECK_SECONDS`.
        """
        ...

    def close_gracefully(self, now_ns: int) -> None:
        """Stops taking new requests, finishes those in flight, and then closes the connection. It may be called
        repeatedly.
        """
        ...

    def evict(self) -> None:
        """Closes the connection and frees its buffers, because clients hold too much memory and this one the most."""
        ...

    def abort(self) -> None:
        """Closes the connection at once, without sending pending responses."""
        ...


class OnCallEnded(Protocol):
    """A callback that records finished client calls in the metrics."""

    def __call__(self, method: str, code: str, took_ns: int, count: int = 1, /) -> None:
        """Records `count` calls of `method` that have ended with the gRPC status `code`, after `took_ns` each."""


class ClientLimiter:
    """Counts and limits the connections, calls in flight and buffered bytes of all clients of a node. A connection is
    *anonymous* while its client still has to sign in.

    The gRPC and Redis servers share one limiter. It also holds their clock and their callbacks for metrics and logging.
    """

    def __init__(
        self,
        config: Config,
        clock: Clock,
        *,
        on_ended: OnCallEnded,
        on_refused: OnRefused,
        on_bug: Callable[[Exception], None],
        descriptors_max: int = 1 << 30,
    ) -> None:
        """Creates a limiter without connections.

        `on_ended(method, code, took_ns)` is called for each finished unary call that could be read, also if the server
        itself refused it. The code is gRPC's, and CANCELLED means that the client or its connection gave the call up.
        `on_refused` is called when a connection is refused or evicted. `on_bug(error)` is called when a handler raised,
        which handlers must not do.
        """
        self.limits = config.limits
        self.grpc = config.grpc
        self.descriptors_max = descriptors_max
        """A connection is refused if its file descriptor has this number or a higher one. That reserves the remaining
        descriptors for the node's own files. The kernel assigns the lowest free number, so the check counts all open
        files, not only connections.
        """
        self.clock = clock
        self.on_ended = on_ended
        self.on_refused = on_refused
        self.on_bug = on_bug
        self.slow_calls = SlowCalls(clock, config.redis.slowlog_threshold_us * 1000)
        self.in_flight = 0
        """The number of calls and streams that have not ended. The protocol servers update it."""
        self.blocked = 0
        """The number of Redis clients that wait in a command such as BLPOP. They do not count in `in_flight`."""
        self.request_bytes = 0
        """The request bytes of the unary calls that the handlers have not finished, even if they are cancelled."""
        self.listeners: list[ClientListener] = []
        """The listeners that are open."""
        self.held_bytes = 0
        """The bytes of buffered requests and unsent responses in all connections."""
        self.anonymous: FairQueue[ServedConnection] = FairQueue()
        """The connections whose clients must sign in and have not yet, by remote host. The protocol servers add a
        connection when it opens, and remove it when it signs in.
        """
        self._evicting = False

    def count_connections(self) -> int:
        """Returns the number of open connections on all client ports."""
        return sum(len(port.connections) for port in self.listeners)

    def overloaded_error(self) -> Overloaded:
        """Returns the error for a call or stream that is refused because too many are in flight."""
        limit = self.limits.in_flight_requests_max
        return Overloaded(
            f"this node has {self.in_flight} calls in flight; the limit is {limit}: retry later",
            metadata={"setting": "limits.in_flight_requests_max", "limit": str(limit)},
        )

    def admit_call(self, size: int) -> Overloaded | None:
        """Counts a unary call with a request of `size` bytes as in flight, or returns the error that refuses it.

        The last eighth of `limits.in_flight_bytes_max` is reserved for small calls, so that a client with large calls
        does not shut out all others.
        """
        if self.in_flight >= self.limits.in_flight_requests_max:
            return self.overloaded_error()
        limit = self.limits.in_flight_bytes_max
        allowed = limit if size <= SMALL_CALL_BYTES else limit - limit // 8
        if self.request_bytes + size > allowed and self.request_bytes > limit // 8:
            return Overloaded(
                f"this node has calls of {self.request_bytes} bytes in flight; the limit is {limit}: retry later",
                metadata={"setting": "limits.in_flight_bytes_max", "limit": str(limit)},
            )
        self.in_flight += 1
        self.request_bytes += size
        return None

    def charge(self, difference: int) -> None:
        """Adds `difference`, which may be negative, to the bytes that all connections hold. If the total exceeds the
        limit, the largest connections are evicted in the next event-loop iteration.
        """
        self.held_bytes += difference
        if self.held_bytes > self.limits.in_flight_bytes_max and not self._evicting:
            self._evicting = True
            # Evict later, because the calling connection is in the middle of an update.
            asyncio.get_running_loop().call_soon(self._evict)

    def release_connection(self, connection: ServedConnection) -> None:
        """Subtracts all bytes that `connection` holds from the total, because it is closed or evicted."""
        self.charge(-connection.held_bytes)
        connection.held_bytes = 0
        self.anonymous.discard(connection)

    def _evict(self) -> None:
        """Closes the connections that hold the most memory, anonymous ones first, until the rest fit the limit."""
        self._evicting = False
        self._evict_anonymous(self.held_bytes - self.limits.in_flight_bytes_max)
        while self.held_bytes > self.limits.in_flight_bytes_max:
            candidates = [each for port in self.listeners for each in port.connections]
            largest = max(candidates, key=lambda each: each.held_bytes)
            assert largest.held_bytes, f"no connection holds the {self.held_bytes} bytes that are counted"
            largest.evict()
            self.release_connection(largest)

    def evict_anonymous(self) -> None:
        """Closes anonymous connections until they hold at most an eighth of `limits.in_flight_bytes_max`. That keeps
        them from slowing down other clients, whose pipelines are throttled at a quarter of the same limit.
        """
        self._evict_anonymous(sum([each.held_bytes for each in self.anonymous]) - self.limits.in_flight_bytes_max // 8)

    def _evict_anonymous(self, excess: int) -> None:
        """Frees `excess` bytes. It repeatedly finds the remote host whose anonymous connections hold the most bytes,
        and closes that host's largest anonymous connection.
        """
        if excess <= 0:
            return
        ranked: list[tuple[int, ServedConnection]] = []
        for of_host in self.anonymous.groups.values():
            host_bytes = 0
            for connection in sorted(of_host, key=lambda each: each.held_bytes):
                host_bytes += connection.held_bytes
                ranked.append((host_bytes, connection))
        for _, connection in sorted(ranked, key=lambda each: -each[0]):
            if excess > 0 and connection.held_bytes:
                excess -= connection.held_bytes
                connection.evict()
                self.release_connection(connection)

    def admit_connection(self, connection: ServedConnection, descriptor: int) -> bool:
        """Checks a new connection against the limits on connections and file descriptors. At a limit, it makes room by
        closing an anonymous connection. If there is none, the new client is refused with an error.

        Returns False if the caller must close the connection at once, because too many others are already being
        refused.
        """
        limits = self.limits
        count, limit, setting = max(
            (self.count_connections(), limits.connections_max, "limits.connections_max"),
            (descriptor, self.descriptors_max, "open files for clients; LimitNOFILE"),
            key=lambda usage: usage[0] - usage[1],
        )
        if count >= limit + REFUSED_CONNECTIONS_MAX or (count >= limit and not self._close_oldest_anonymous()):
            error = Unavailable(
                f"this node has too many connections ({setting}: {limit}): use another node, or retry later",
                metadata={"setting": setting, "limit": str(limit)},
            )
            self.on_refused(connection.address, "", error.message)
            if count >= limit + REFUSED_CONNECTIONS_MAX:
                return False
            connection.refuse(error)
        return True

    def _close_oldest_anonymous(self) -> bool:
        """Closes the oldest anonymous connection of the remote host with the most of them. Returns whether there was
        one.
        """
        if not self.anonymous:
            return False
        oldest = self.anonymous.oldest_of_largest_group()
        self.anonymous.discard(oldest)
        self.on_refused(oldest.address, "", "this connection has not signed in, and the node has too many connections")
        oldest.abort()
        return True


class ClientListener:
    """Listens on one client port, with or without TLS, and tracks its connections. It works for any protocol."""

    def __init__(
        self,
        clients: ClientLimiter,
        connect: Callable[["ClientListener"], asyncio.Protocol],
        *,
        protocols: tuple[str, ...] = (),
    ) -> None:
        """`connect` creates the `ServedConnection` for each client. TLS offers `protocols` through ALPN."""
        self.limiter = clients
        self.connections: dict[ServedConnection, int] = {}
        """The open connections, each with the number of connections that were accepted before it."""
        self.stopping = False
        self._connect = connect
        self._protocols = protocols
        self._server: asyncio.Server | TlsServer | None = None
        self._tls: ClientPortTls | None = None
        self._accepted_count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._all_closed = asyncio.Event()
        """An event that is set when the listener is stopping and its last connection has closed."""

    async def start(self, host: str, port: int, tls: ClientPortTls | None, *, shared: bool = False) -> tuple[str, int]:
        """Starts listening, and returns the bound `(host, port)`. Port 0 selects a free port. With `shared`, other
        processes may listen on the same port (SO_REUSEPORT).

        Raises: `OSError`; `ConfigError` if the certificates are invalid.
        """
        loop = asyncio.get_running_loop()
        self.stopping = False
        self._all_closed.clear()
        self._tls = tls
        context = None if tls is None else tls.context(*self._protocols)
        # The type is `Any` because compiled code checks types: `sockets` is a tuple in asyncio, and a list in uvloop.
        server: Any = await loop.create_server(
            self._make_connection,
            host,
            port,
            backlog=BACKLOG,
            # Only on request: otherwise a second process on the same port would silently take half of the connections.
            reuse_port=shared,
            start_serving=context is None,
        )
        bound: int = server.sockets[0].getsockname()[1]
        self._server = server if context is None else self._with_tls(server, context)
        self.limiter.listeners.append(self)
        self._timer = loop.call_later(TIMEOUT_CHECK_SECONDS, self._on_timer)
        return host, bound

    def _make_connection(self) -> asyncio.Protocol:
        return self._connect(self)

    def _with_tls(self, bound: Any, context: ssl.SSLContext) -> TlsServer:
        """Returns a TLS server that takes over the sockets of `bound`, which must not have started serving."""
        descriptors_max = self.limiter.descriptors_max
        return TlsServer(
            take_over_sockets(bound, BACKLOG),
            self._make_connection,
            context,
            handshakes_max=TLS_HANDSHAKES_MAX,
            handshake_seconds=TLS_HANDSHAKE_SECONDS,
            on_refused=self.limiter.on_refused,
            waiting_max=max(WAITING_MAX, min(TLS_WAITING_MAX, descriptors_max // 8)),
            descriptors_max=descriptors_max,
        )

    def reload_tls(self, tls: ClientPortTls) -> None:
        """Uses the certificates in `tls` for new connections. Open connections are not affected.

        Raises: `ConfigError` if the certificates are invalid.
        """
        assert isinstance(self._server, TlsServer), "a port without TLS has no certificates"
        self._server.context = tls.context(*self._protocols)
        self._tls = tls

    async def stop(self, grace_s: float) -> None:
        """Stops accepting clients, lets requests in flight finish for up to `grace_s` seconds, and then aborts the
        remaining connections. A second call does nothing.
        """
        server, self._server = self._server, None
        if server is None:
            return
        server.close()
        self.stopping = True
        now_ns = self.limiter.clock.monotonic_ns()
        for connection in list(self.connections):
            connection.close_gracefully(now_ns)
        if self.connections:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await self._all_closed.wait()
        for connection in list(self.connections):
            connection.abort()
        if self.connections:
            # An aborted transport reports its end in the next event-loop iteration.
            await self._all_closed.wait()
        assert self._timer is not None, "a started listener has a timer"
        self._timer.cancel()
        self.limiter.listeners.remove(self)

    def _on_timer(self) -> None:
        """Checks the timeouts of every connection, and gracefully closes those that have reached their maximum age."""
        self._timer = asyncio.get_running_loop().call_later(TIMEOUT_CHECK_SECONDS, self._on_timer)
        self.limiter.evict_anonymous()
        now_ns = self.limiter.clock.monotonic_ns()
        age_ns = self.limiter.grpc.connection_age_max_ms * NS_PER_MS
        for connection, number in list(self.connections.items()):
            connection.check_timeouts(now_ns)
            if age_ns and now_ns - connection.opened_ns > age_ns * (
                1 + number % AGE_JITTER_STEPS / (AGE_JITTER_STEPS * 10)
            ):
                connection.close_gracefully(now_ns)

    # --- Called by connections ----------------------------------------------------------------------------------------

    def register(self, connection: ServedConnection, descriptor: int) -> bool:
        """Adds a newly accepted connection to this listener. Returns False if the connection must be closed at once,
        because the listener is stopping or far beyond its limits.
        """
        if self.stopping or not self.limiter.admit_connection(connection, descriptor):
            return False
        self.connections[connection] = self._accepted_count
        self._accepted_count += 1
        return True

    def certificate_names(self, transport: asyncio.BaseTransport) -> tuple[str, ...]:
        """Returns the names in the client's verified certificate, under which it may sign in. The result is empty if
        the client has presented no certificate, or the certificate of a node.
        """
        secured = transport.get_extra_info("ssl_object")
        return () if self._tls is None or secured is None else self._tls.certificate_names(secured)

    def unregister(self, connection: ServedConnection) -> None:
        """Removes a closed connection from this listener, and releases the memory that was counted for it."""
        self.connections.pop(connection, None)
        self.limiter.release_connection(connection)
        if self.stopping and not self.connections:
            self._all_closed.set()
