"""Listens on the client ports, and limits the connections, calls and memory of all clients of a node.

    ClientListener.start ─► connect(listener) for each new client ─► register ─► ... ─► unregister
    ClientListener.stop  ─► close_gracefully, then abort for connections that take too long

Rules of this file:
- It knows no protocol. The gRPC and Redis servers each provide a `ServedConnection`, and get limits, TLS, timeout
  checks and a graceful stop from here.
- The limits apply to all ports together. A client that meets a limit is told which one.
- No client is trusted. Each user gets only its share of a limit (`raftcache.flow_control.shares`). Large calls wait for memory
  (`reservations`). If a user's connections exceed their share nevertheless, the one that holds most is closed, as in Redis.
- Connections that have not signed in go first, both when memory and when connections run out. Among them,
  those of the remote host that holds most go first, so that a flood does not displace a client that is signing in.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from raftcache.auth.permissions import Permissions
from raftcache.clock import NS_PER_MS, Clock
from raftcache.config.settings import Config
from raftcache.errors import Overloaded, RaftCacheError, Unavailable
from raftcache.flow_control.fair_queue import FairQueue
from raftcache.flow_control.reservations import SMALL_CALL_BYTES, MemoryPool, Reservation
from raftcache.flow_control.shares import NO_OWNER, Resource, Share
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
AGE_JITTER_STEPS: Final = 16
"""Connections that reach their maximum age are closed in this many groups, spread over a further tenth of that age, so
that their clients do not all reconnect at once.
"""
TLS_HANDSHAKES_MAX: Final = 48
"""The most TLS handshakes in progress on one port. Each takes 1 to 2 ms of CPU time, so more would only wait."""
TLS_WAITING_MAX: Final = 4_096
"""The most connections of one port that wait for their TLS handshake, as when large pools reconnect at once. They also
take at most an eighth of the file descriptors for clients.
"""
TLS_HANDSHAKE_SECONDS: Final = 5.0
KEEPALIVE_TIME_MS: Final = 60_000
"""How long a connection may be idle before the node sends keepalive probes."""
KEEPALIVE_TIMEOUT_MS: Final = 20_000
"""How long the node waits for a response to its keepalive probes before it closes the connection."""


class ClientResources:
    """The limited resources of a node that its clients share, and what each user holds of them."""

    def __init__(self) -> None:
        self.connections = Resource()
        """The connections of named users."""
        self.calls = Resource()
        """The calls and streams that have not ended."""
        self.requests = Resource()
        """The request bytes of the unary calls that the handlers have not finished, even if they are cancelled."""
        self.buffers = Resource()
        """The bytes of buffered requests and unsent responses in all connections."""
        self.reserved = Resource()
        """The bytes that are reserved for receiving large requests and for sending large responses."""
        self.users: dict[int, UserShares] = {}

    def shares_of(self, user_id: int, is_admin: bool) -> "UserShares":
        """Returns the shares of a user, which are empty at first."""
        user = self.users.get(user_id)
        if user is None or user.is_admin != is_admin:
            user = self.users[user_id] = UserShares(self, user_id, is_admin)
        return user


class UserShares:
    """What one user's clients hold of each of the `ClientResources`."""

    def __init__(self, resources: ClientResources, user: int, is_admin: bool) -> None:
        self.id = user
        self.is_admin = is_admin
        self.connections: Share = resources.connections.share_of(user, is_admin)
        self.calls: Share = resources.calls.share_of(user, is_admin)
        self.requests: Share = resources.requests.share_of(user, is_admin)
        self.buffers: Share = resources.buffers.share_of(user, is_admin)
        self.reserved: Share = resources.reserved.share_of(user, is_admin)


class ServedConnection(Protocol):
    """The interface that a client connection of any protocol offers to its listener and to the `ClientLimiter`."""

    address: str
    """The client's address, as `host:port`."""
    opened_ns: int
    """The monotonic time at which the connection was accepted."""
    held_bytes: int
    """The bytes of buffered requests and unsent responses, as last reported to `ClientLimiter.charge`."""
    user: UserShares
    """The user for whom the connection and its `held_bytes` count. `ClientLimiter.assign` changes it."""

    def refuse(self, error: RaftCacheError) -> None:
        """Sends `error` to a client that exceeds the connection limit, and then closes the connection."""
        ...

    def check_timeouts(self, now_ns: int) -> None:
        """Ends whatever has taken too long. The listener calls it every `TIMEOUT_CHECK_SECONDS`."""
        ...

    def close_gracefully(self, now_ns: int) -> None:
        """Takes no new requests, and closes the connection after those in flight. It may be called repeatedly."""
        ...

    def evict(self) -> None:
        """Closes the connection and frees its buffers, because its user holds too much memory."""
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
        """`on_ended(method, code, took_ns)` is called for each finished unary call that could be read, also if the server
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
        self.resources = ClientResources()
        self._pool = MemoryPool()
        self.nobody: UserShares = self.resources.shares_of(NO_OWNER, True)
        """The shares of the clients that have not signed in or name no user."""
        self.blocked = 0
        """The number of Redis clients that wait in a command such as BLPOP. They do not count in `calls`."""
        self.listeners: list[ClientListener] = []
        self.anonymous: FairQueue[ServedConnection] = FairQueue()
        """The connections whose clients must sign in and have not yet, by remote host."""
        self._evicting = False

    def count_connections(self) -> int:
        """Returns the number of open connections on all client ports."""
        return sum(len(port.connections) for port in self.listeners)

    def shares_of(self, permissions: Permissions | None) -> UserShares:
        """Returns the shares of the user with these `permissions`, which are None for a client that is not signed in."""
        if permissions is None or permissions.user_id == NO_OWNER:
            return self.nobody
        return self.resources.shares_of(permissions.user_id, permissions.is_admin)

    def call_refusal(self, user: UserShares, *, calls: int = 1, size: int = 0) -> Overloaded | None:
        """Returns the error that refuses further `calls` of `size` bytes, or None. Small ones get the last eighth."""
        limit = self.limits.in_flight_requests_max
        if not user.calls.allows(calls, limit):
            return _share_error(user.calls, "calls in flight", "limits.in_flight_requests_max", limit)
        if size:
            limit = self.limits.in_flight_bytes_max
            allowed = user.requests.allowance(limit)
            held = user.requests.held
            if held + size > (allowed if size <= SMALL_CALL_BYTES else allowed - allowed // 8) and held > allowed // 8:
                return _share_error(user.requests, "bytes of calls in flight", "limits.in_flight_bytes_max", limit)
        return None

    def is_short(self, user: UserShares, size: int = 0) -> bool:
        """Returns whether `size` more bytes bring the buffers of `user` to a quarter of its allowance. Its pipelines
        then slow down, and its large calls need a reservation.
        """
        return user.buffers.held + size >= user.buffers.allowance(self.limits.in_flight_bytes_max) // 4

    def try_charge(self, connection: ServedConnection, size: int) -> bool:
        """Counts a response until the connection next reports its memory, or returns False if memory is short."""
        if self.is_short(connection.user, size):
            return False
        connection.user.buffers.add(size)
        connection.held_bytes += size
        return True

    def new_reservation(self, user: UserShares) -> Reservation:
        """Returns an empty reservation for a large request or response."""
        return Reservation(self._pool, user.reserved, self.limits.in_flight_bytes_max // 2)

    def charge(self, user: UserShares, difference: int) -> None:
        """Adds `difference`, which may be negative, to the bytes that the connections of `user` hold."""
        user.buffers.add(difference)
        if difference > 0 and not self._evicting and self._excess_bytes(user) > 0:
            self._evicting = True
            # Evict later, because the calling connection is in the middle of an update.
            asyncio.get_running_loop().call_soon(self._evict)

    def assign(self, connection: ServedConnection, user: UserShares) -> bool:
        """Counts a connection for `user`, or refuses it and returns False if that would exceed the user's share."""
        limit, earlier = min(self.limits.connections_max, self.descriptors_max), connection.user
        if user.id not in (earlier.id, NO_OWNER) and not user.connections.allows(1, limit):
            error = _share_error(user.connections, "connections", "limits.connections_max", limit)
            self.on_refused(connection.address, "", error.message)
            connection.refuse(Unavailable(error.message, metadata=error.metadata))
            return False
        for each, sign in ((earlier, -1), (user, 1)):
            each.buffers.add(sign * connection.held_bytes)
            each.connections.add(0 if each is self.nobody else sign)
        connection.user = user
        self.anonymous.discard(connection)
        return True

    def release_connection(self, connection: ServedConnection) -> None:
        """Stops counting a connection that is closed or evicted."""
        connection.user.buffers.add(-connection.held_bytes)
        connection.held_bytes = 0
        self.assign(connection, self.nobody)

    def _excess_bytes(self, user: UserShares) -> int:
        return user.buffers.held - user.buffers.allowance(self.limits.in_flight_bytes_max)

    def _evict(self) -> None:
        """Closes connections until each user is within its share: anonymous ones, and then those of who holds most."""
        self._evicting = False
        for user in sorted(self.resources.users.values(), key=lambda each: -each.buffers.held):
            if self._excess_bytes(user) > 0:
                self._close_largest(self.anonymous.groups.values(), self._excess_bytes(user))
                own = [each for port in self.listeners for each in port.connections if each.user.id == user.id]
                self._close_largest([own], self._excess_bytes(user))

    def evict_anonymous(self) -> None:
        """Closes anonymous connections until they hold at most an eighth of `limits.in_flight_bytes_max`."""
        excess = sum([each.held_bytes for each in self.anonymous]) - self.limits.in_flight_bytes_max // 8
        self._close_largest(self.anonymous.groups.values(), excess)

    def _close_largest(self, groups: Iterable[Iterable[ServedConnection]], excess: int) -> None:
        """Frees `excess` bytes, by closing the largest connection of the group that holds most, again and again."""
        if excess <= 0:
            return
        ranked: list[tuple[int, ServedConnection]] = []
        for group in groups:
            group_bytes = 0
            for connection in sorted(group, key=lambda each: each.held_bytes):
                group_bytes += connection.held_bytes
                ranked.append((group_bytes, connection))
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
        """Closes the oldest anonymous connection of the host that has most, and returns whether there was one."""
        if not self.anonymous:
            return False
        oldest = self.anonymous.oldest_of_largest_group()
        self.anonymous.discard(oldest)
        self.on_refused(
            oldest.address, "", "this connection has not authenticated, and the node has too many connections"
        )
        oldest.abort()
        return True


def _share_error(share: Share, what: str, setting: str, limit: int) -> Overloaded:
    holder = "this node has" if share.owner == NO_OWNER else "this user has used up its share: it has"
    return Overloaded(
        f"{holder} {share.held} {what}; the limit is {limit}: retry later",
        metadata={"setting": setting, "limit": str(limit)},
    )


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
        """Uses these certificates for new connections only. Raises: `ConfigError` if they are invalid."""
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
        """Adds a new connection. Returns False if it must be closed at once: the node is stopping, or far too full."""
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
