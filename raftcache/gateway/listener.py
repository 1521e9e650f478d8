"""All clients of a node, whatever they speak: how many there may be, what they may hold, and how a port begins and ends.

    ClientPort.start ─► connect(port) for each client that comes ─► welcome ─► ... ─► farewell
    ClientPort.stop  ─► leave, and abort for who takes too long

Rules of this file:
- it knows no protocol. A front adds one by its `ServedConnection`s, and gets limits, TLS, housekeeping and a clean end for them;
- the limits hold for all ports together. Who meets one is told which;
- nothing here trusts a client. When all connections together hold too much memory, the one that holds most is closed, and
  the others do not notice (Redis evicts its clients in the same way).
"""

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from raftcache.clock import NS_PER_MS, Clock
from raftcache.errors import Overloaded, RaftCacheError, Unavailable
from raftcache.gateway.grpc.server.handlers import GrpcCall
from raftcache.net.tls import ClientPortTls
from raftcache.net.tls_server import OnRefused, TlsServer

TIMEOUT_CHECK_SECONDS: Final = 0.25
"""Between two calls of `ServedConnection.check_timeouts`."""
BACKLOG: Final = 1_024
REFUSED_CONNECTIONS_MAX: Final = 32
"""Connections beyond a limit that are told so, for a second each. The rest is cut off."""
SMALL_CALL_BYTES: Final = 16 << 10
"""A call of at most this size may use the last eighth of the request memory, which larger calls may not."""
AGE_JITTER_STEPS: Final = 16
"""Connections that began together end in as many groups, over a tenth of their age."""
TLS_HANDSHAKES_MAX: Final = 48
"""In progress at once, at one port. Each takes 1 to 2 ms of CPU time, and a round trip: more of them would mostly wait for each
other."""
TLS_HANDSHAKE_SECONDS: Final = 5.0
KEEPALIVE_TIME_MS: Final = 60_000
KEEPALIVE_TIMEOUT_MS: Final = 20_000
"""An idle connection whose client vanished without a word is found and freed within this sum."""


class ServedConnection(Protocol):
    """One client's connection, as the rules for all of them see it."""

    address: str
    """The client's, as text."""
    opened_ns: int
    held_bytes: int
    """Bytes of requests that have arrived in part, and of answers that the client does not take; see `ClientLimiter.charge`."""

    def refuse(self, error: RaftCacheError) -> None:
        """It is new, and one too many: answer with `error`, then end."""
        ...

    def check_timeouts(self, now_ns: int) -> None:
        """End what takes too long: requests, silence, the last answers. Called every `TIMEOUT_CHECK_SECONDS`."""
        ...

    def close_gracefully(self, now_ns: int) -> None:
        """Take nothing new, finish what is in flight, then end. May be called again."""
        ...

    def evict(self) -> None:
        """Drop everything that it holds, and end."""
        ...

    def abort(self) -> None:
        """Cut it off."""
        ...


class OnCallEnded(Protocol):
    """See `ClientLimiter`. `count`: so many calls that were alike."""

    def __call__(self, method: str, code: str, took_ns: int, count: int = 1, /) -> None: ...


@dataclass(frozen=True, slots=True)
class ClientLimits:
    """Of all ports together."""

    in_flight_max: int = 20_000
    """Calls and open streams; `limits.in_flight_requests_max`."""
    connections_max: int = 10_000
    """`limits.connections_max`."""
    descriptors_max: int = 1 << 30
    """A connection with this file descriptor or a higher one is refused as well. The kernel gives the lowest that is free, so
    there are always some left for the node's own files, however many those have become."""
    held_bytes_max: int = 256 << 20
    """Of `ServedConnection.held_bytes`; `limits.in_flight_bytes_max`."""
    connection_age_max_ms: int = 0
    """A connection this old is asked to end, so that clients spread over nodes anew; 0: never. `front.connection_age_max_ms`."""


class ClientLimiter:
    """What every front is given: the limits and what is used of them, a clock, and whom to tell."""

    def __init__(
        self,
        limits: ClientLimits,
        clock: Clock,
        *,
        on_ended: OnCallEnded,
        on_refused: OnRefused,
        on_bug: Callable[[Exception], None],
    ) -> None:
        """`on_ended(method, code, took_ns)`: a unary call that could be read has ended, also where the front answered by itself;
        the code is gRPC's (CANCELLED: the client or its connection gave it up). `on_refused`: a connection was refused.
        `on_bug(error)`: a handler raised; handlers must not."""
        self.limits = limits
        self.clock = clock
        self.on_ended = on_ended
        self.on_refused = on_refused
        self.on_bug = on_bug
        self.in_flight = 0
        """Calls and streams that are not answered; the fronts count them."""
        self.request_bytes = 0
        """Bytes of the messages of unary calls that the handlers have not answered, also where the caller has given up."""
        self.listeners: list[ClientListener] = []
        """Those that are open."""
        self.held_bytes = 0
        """The sum of `ServedConnection.held_bytes`."""
        self._evicting = False

    def overloaded_error(self) -> Overloaded:
        """For a call or stream beyond `ClientLimits.in_flight_max`."""
        limit = self.limits.in_flight_max
        return Overloaded(
            f"this node has {self.in_flight} calls in flight; limits.in_flight_requests_max is {limit}: retry later",
            metadata={"setting": "limits.in_flight_requests_max", "limit": str(limit)},
        )

    def admit_call(self, call: GrpcCall) -> Overloaded | None:
        """Admits a unary call: counts it in `in_flight` and its message in `request_bytes`, and returns None. Returns
        the error if a limit refuses the call.

        The last eighth of the bytes is kept for small calls, so that a client with large ones does not shut out all others.
        """
        if self.in_flight >= self.limits.in_flight_max:
            return self.overloaded_error()
        size, limit = len(call.message), self.limits.held_bytes_max
        allowed = limit if size <= SMALL_CALL_BYTES else limit - limit // 8
        if self.request_bytes + size > allowed and self.request_bytes > limit // 8:
            return Overloaded(
                f"this node has calls of {self.request_bytes} bytes in flight; limits.in_flight_bytes_max is {limit}: retry later",
                metadata={"setting": "limits.in_flight_bytes_max", "limit": str(limit)},
            )
        self.in_flight += 1
        self.request_bytes += size
        call.counted_bytes = size
        return None

    def release_call(self, call: GrpcCall) -> None:
        """Subtracts the call's message from `request_bytes`, because the handlers no longer hold it. A second call does
        nothing.
        """
        self.request_bytes -= call.counted_bytes
        call.counted_bytes = 0

    def charge(self, difference: int) -> None:
        """A connection holds so many bytes more, or less."""
        self.held_bytes += difference
        if self.held_bytes > self.limits.held_bytes_max and not self._evicting:
            self._evicting = True
            # Not now: the connection is in the middle of something.
            asyncio.get_running_loop().call_soon(self._evict)

    def release_connection(self, connection: ServedConnection) -> None:
        """The connection holds nothing any more."""
        self.charge(-connection.held_bytes)
        connection.held_bytes = 0

    def _evict(self) -> None:
        self._evicting = False
        while self.held_bytes > self.limits.held_bytes_max:
            largest = max(
                [each for port in self.listeners for each in port.connections], key=lambda each: each.held_bytes
            )
            assert largest.held_bytes, f"no connection holds the {self.held_bytes} bytes that are counted"
            largest.evict()
            self.release_connection(largest)

    def admit_connection(self, connection: ServedConnection, descriptor: int) -> bool:
        """Holds a new connection to the limits. False: there is no room even to tell it so."""
        limits = self.limits
        for count, limit, setting in (
            (sum(len(port.connections) for port in self.listeners), limits.connections_max, "limits.connections_max"),
            (descriptor, limits.descriptors_max, "open files for clients; LimitNOFILE"),
        ):
            if count >= limit:
                error = Unavailable(
                    f"this node has no room for another connection ({setting}: {limit}): ask another node, or retry later",
                    metadata={"setting": setting, "limit": str(limit)},
                )
                self.on_refused(connection.address, "", error.message)
                if count >= limit + REFUSED_CONNECTIONS_MAX:
                    return False
                connection.refuse(error)
        return True


class ClientListener:
    """One port, and its connections. Is the `Front` of every protocol that `connect` speaks."""

    def __init__(
        self,
        clients: ClientLimiter,
        connect: Callable[["ClientListener"], asyncio.Protocol],
        *,
        protocols: tuple[str, ...] = (),
    ) -> None:
        """`connect` makes the `ServedConnection` of each client that comes. `protocols` are the names of what it speaks, for ALPN."""
        self.limiter = clients
        self.connections: dict[ServedConnection, int] = {}
        """In the order in which they came, with how many had come before."""
        self.stopping = False
        self._connect = connect
        self._protocols = protocols
        self._server: asyncio.Server | TlsServer | None = None
        self._accepted_count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._all_closed = asyncio.Event()
        """Set while there are no connections and the port is stopping."""

    async def start(self, host: str, port: int, tls: ClientPortTls | None, *, shared: bool = False) -> tuple[str, int]:
        """Listens. Returns the address; port 0 has become a free one. Raises: `OSError`; `ConfigError` for certificates."""
        loop = asyncio.get_running_loop()
        self.stopping = False
        self._all_closed.clear()
        context = None if tls is None else tls.context(*self._protocols)
        # As compiled code holds it to its type: `sockets` is a tuple in asyncio, and a list in uvloop.
        server: Any = await loop.create_server(
            self._make_connection,
            host,
            port,
            backlog=BACKLOG,
            # Unless it is meant, a second process on the same port would silently take half of the connections.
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
        """A server on the sockets of another, which has not begun to serve."""
        sockets = [socket.socket(fileno=os.dup(each.fileno())) for each in bound.sockets]
        bound.close()
        for listening in sockets:
            listening.listen(BACKLOG)
        return TlsServer(
            sockets,
            self._make_connection,
            context,
            handshakes_max=TLS_HANDSHAKES_MAX,
            handshake_seconds=TLS_HANDSHAKE_SECONDS,
            on_refused=self.limiter.on_refused,
        )

    def reload_tls(self, tls: ClientPortTls) -> None:
        """New connections get the new certificates; connections that are up stay. Raises: `ConfigError`."""
        assert isinstance(self._server, TlsServer), "a port without TLS has no certificates"
        self._server.context = tls.context(*self._protocols)

    async def stop(self, grace_s: float) -> None:
        """Takes no more clients, finishes what is in flight for up to `grace_s` seconds, cuts off the rest. May be called twice."""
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
            # An aborted transport reports its end in the loop's next round.
            await self._all_closed.wait()
        assert self._timer is not None, "a port that has started looks after its connections"
        self._timer.cancel()
        self.limiter.listeners.remove(self)

    def _on_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(TIMEOUT_CHECK_SECONDS, self._on_timer)
        now_ns = self.limiter.clock.monotonic_ns()
        age_ns = self.limiter.limits.connection_age_max_ms * NS_PER_MS
        for connection, number in list(self.connections.items()):
            connection.check_timeouts(now_ns)
            if age_ns and now_ns - connection.opened_ns > age_ns * (
                1 + number % AGE_JITTER_STEPS / (AGE_JITTER_STEPS * 10)
            ):
                connection.close_gracefully(now_ns)

    # --- Called by connections ----------------------------------------------------------------------------------------

    def register(self, connection: ServedConnection, descriptor: int) -> bool:
        """The connection has begun. False: it must end at once."""
        if self.stopping or not self.limiter.admit_connection(connection, descriptor):
            return False
        self.connections[connection] = self._accepted_count
        self._accepted_count += 1
        return True

    def unregister(self, connection: ServedConnection) -> None:
        """The connection has ended."""
        self.connections.pop(connection, None)
        self.limiter.release_connection(connection)
        if self.stopping and not self.connections:
            self._all_closed.set()
