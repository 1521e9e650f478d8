"""Accepts the connections of the admin port, and limits what they may cost. aiohttp parses and answers their requests.

    socket ─► TLS ─► HttpConnection ─(one request at a time)─► aiohttp ─► the application's handler

aiohttp alone would wait for ever for a slow client, accept any number of connections, and serve all requests that have
arrived in one event-loop iteration.

Rules of this file:
- It does not import aiohttp. The application is loaded in a thread, when the first request arrives.
- No request has a body, so each ends at its first empty line. Parsing it is left to aiohttp.
- Everything is bounded: connections, the size of a request, and the time to receive a request, to send a response and to
  stay idle. A request's time runs from its first byte, not its latest (slow loris).
- A probe always gets a connection: beyond `CONNECTIONS_MAX` the longest idle one is closed. Otherwise a few forgotten
  scrapers could make an orchestrator restart a healthy node. That is why this port does not share the limits of the
  client ports.
- Connections that have not signed in displace only each other once they have a quarter of the port, and the remote host
  with the most loses one first.
- While a response is being built or waits in the socket, that connection's next requests are not read.
- The port begins one request in each event-loop iteration. The others wait unread, in the order of their arrival.
"""

import asyncio
import re
import socket
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Protocol, cast

from raftcache.auth.login import Login
from raftcache.clock import SystemClock
from raftcache.flow_control.fair_queue import FairQueue
from raftcache.flow_control.time_budget import SharedBudget
from raftcache.net.addresses import format_address, host_of
from raftcache.net.tls_server import OnRefused, TlsServer, take_over_sockets
from raftcache.server.http.supervisor_socket import is_from_own_account
from raftcache.server.system.tls_reload import CertificateReloader

HEAD_BYTES_MAX = 8 * 1024
"""The maximum size of a request line and its headers, as in nginx. Probes send about 200 bytes."""
CONNECTIONS_MAX = 64
"""The maximum number of open connections: enough for probes, two Prometheus servers and a few people. Each costs a
socket and a few KiB.
"""
TLS_BACKLOG = 128
"""The most connections to a TLS port that the kernel holds until the server accepts them."""
TLS_HANDSHAKES_MAX = 8
"""The maximum number of TLS handshakes in progress on the admin port. A browser opens six connections at once."""
HEAD_SECONDS_MAX = 5.0
"""The timeout for a TLS handshake, and for receiving a request. It runs from the start of the connection for the first
request, and from the first byte for later requests.
"""
WRITE_SECONDS_MAX = 10.0
"""Timeout for the client to read a response. It equals Prometheus' default scrape timeout."""
RESPONSE_SECONDS_MAX = 30.0
"""Timeout for building a response. Handlers give up on other nodes after a few seconds."""
IDLE_SECONDS_MAX = 75.0
"""How long a connection may be idle between requests. It exceeds 60 s, the longest usual scrape interval."""
LOAD_AFTER_SECONDS = 60.0
"""The admin port loads aiohttp and its pages at the first request, or at the latest this long after its start. A later
import is risky, because an upgrade may have replaced the installed files by then.
"""

_END_OF_HEAD = b"\r\n\r\n"
_MISHANDLED = (
    # A gRPC client has the wrong port. aiohttp would wait for the rest of HTTP/2's preface.
    (re.compile(rb"\APRI "), HTTPStatus.HTTP_VERSION_NOT_SUPPORTED, "this port supports only HTTP/1.1"),
    # aiohttp raises an exception if it cannot decode the value of this header, or the host of an absolute URL.
    (re.compile(rb"(?i)\nexpect:"), HTTPStatus.EXPECTATION_FAILED, "requests to this port must not have a body"),
    (
        re.compile(rb"(?i)\A\s*\S+ +(?![/ ])\S*(xn--|[\x80-\xff])"),
        HTTPStatus.BAD_REQUEST,
        "the request target is not a path",
    ),
)
"""The requests that aiohttp would leave unanswered or log as bugs, each with the status and reason that refuse it."""


class HttpApplication(Protocol):
    """The part of the admin port that parses requests and answers them."""

    async def start(self) -> Callable[[], asyncio.Protocol]:
        """Prepares to serve, and returns a function that creates the HTTP protocol for one connection. That protocol
        must call `HttpConnection.on_response_sent` after each response.
        """

    async def stop(self) -> None:
        """Ends all work for requests."""


class AdminHttpServer:
    """Accepts the connections of the admin port, and passes their requests to an `HttpApplication`."""

    def __init__(
        self,
        load: Callable[[], HttpApplication],
        certificates: CertificateReloader,
        *,
        on_refused: OnRefused = lambda address, certificate, reason: None,
        connections_max: int = CONNECTIONS_MAX,
    ) -> None:
        """Creates a server that does not listen yet. `load` imports and builds the application, and is called in a
        thread. The port speaks HTTPS if it has a certificate in `certificates`. `on_refused` is called for failed
        handshakes.
        """
        self._loop = asyncio.get_running_loop()
        self.turns = SharedBudget(SystemClock(), self._loop.call_soon, budget_ns=0)
        """The queue in which requests wait to run. Its time budget is 0, so only one runs per event-loop iteration."""
        self.connections: dict[HttpConnection, None] = {}
        """The open connections, least recently used first."""
        self._anonymous: FairQueue[HttpConnection] = FairQueue()
        """The open connections that have not signed in, grouped by remote host."""
        self.new_protocol: Callable[[], asyncio.Protocol] | None = None
        """Creates the application's protocol for one connection. It is None until the application is loaded."""
        self.certificates = certificates
        self._load = load
        self._on_refused = on_refused
        self._connections_max = connections_max
        self._listeners: list[asyncio.Server | TlsServer] = []
        self._application: HttpApplication | None = None
        self._loading: asyncio.Task[None] | None = None
        self._load_timer: asyncio.TimerHandle | None = None

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Starts listening, and returns the bound address; port 0 picks a free port. Raises: `OSError`."""
        assert not self._listeners, "started twice"
        connect, tls = partial(HttpConnection, self), self.certificates.admin_context
        server = await self._loop.create_server(connect, host, port, start_serving=tls is None)
        bound = server.sockets[0].getsockname()
        if tls is None:
            self._listeners.append(server)
        else:
            self._listeners.append(
                TlsServer(
                    take_over_sockets(server, TLS_BACKLOG),
                    connect,
                    tls,
                    handshakes_max=TLS_HANDSHAKES_MAX,
                    handshake_seconds=HEAD_SECONDS_MAX,
                    on_refused=self._on_refused,
                )
            )
        self._load_timer = self._loop.call_later(LOAD_AFTER_SECONDS, self.load_application)
        return bound[0], bound[1]

    async def serve_supervisor(self, listening: socket.socket) -> None:
        """Also accepts the requests of this node's supervisor, on the Unix socket `listening`, which `stop` closes."""
        connect = partial(HttpConnection, self, from_supervisor=True)
        self._listeners.append(await self._loop.create_unix_server(connect, sock=listening))

    async def stop(self) -> None:
        """Stops listening and aborts all connections. It may be called twice."""
        while self._listeners:
            self._listeners.pop().close()
        if self._load_timer is not None:
            self._load_timer.cancel()
        self._abort_all()
        if self._loading is not None:
            await asyncio.wait([self._loading])
        application, self._application, self.new_protocol = self._application, None, None
        if application is not None:
            await application.stop()
        # An aborted transport closes its socket in the next event-loop iteration.
        await asyncio.sleep(0)

    def load_application(self) -> None:
        """Begins to load the application, unless that has begun already or the server has stopped."""
        if self._loading is None and self._listeners:
            # In no task group: a failure must not end the node.
            self._loading = self._loop.create_task(self._load_in_thread(), name="load the admin port")

    async def _load_in_thread(self) -> None:
        """Loads and starts the application, and lets the waiting connections go on. If loading fails, as it may without
        memory or file descriptors, it logs the error and closes them, and the next request tries again.
        """
        try:
            self._application = await asyncio.to_thread(self._load)
        except (ImportError, MemoryError, OSError) as error:
            self._loop.call_exception_handler({"message": "the admin port cannot load its pages", "exception": error})
            self._loading = None
            self._abort_all()
            return
        self.new_protocol = await self._application.start()
        for connection in list(self.connections):
            connection.advance()

    def _abort_all(self) -> None:
        """Closes all connections at once, without sending buffered data."""
        for connection in list(self.connections):
            connection.abort()

    def mark_used(self, connection: "HttpConnection") -> None:
        """Registers `connection` as the most recently used. If there are then too many connections, it closes another."""
        self.forget(connection)
        if len(self.connections) >= self._connections_max:
            is_crowded = len(self._anonymous) > self._connections_max // 4
            (self._anonymous.oldest_of_largest_group() if is_crowded else next(iter(self.connections))).abort()
        self.connections[connection] = None
        if not connection.signed_in:
            self._anonymous.add(connection, connection.host)

    def forget(self, connection: "HttpConnection") -> None:
        """Stops counting `connection` against the limit on open connections."""
        self.connections.pop(connection, None)
        self._anonymous.discard(connection)

    async def wait_for_turn(self) -> None:
        """Waits for an event-loop iteration in which no other request begins. When many requests wait for the same
        event, their handlers call this afterwards, so that they resume one by one.
        """
        turn = asyncio.Event()
        self.turns.defer(turn.set)
        await turn.wait()


class HttpConnection(asyncio.Protocol):
    """One connection to the admin port. It passes the client's bytes to the application's HTTP protocol, one request at
    a time, and closes the connection if the client is too slow or its request too large. Responses go from that protocol
    straight to the transport.

    Invariant: exactly one timer runs while the connection is open.
    """

    def __init__(self, server: AdminHttpServer, *, from_supervisor: bool = False) -> None:
        self.server = server
        self.from_supervisor = from_supervisor
        """Whether the client is the supervisor, which is trusted to state its caller's address and certificate."""
        self.host = ""
        """The client's remote host, or "" if the client is this node's supervisor process."""
        self.signed_in = False
        """Whether the client has shown, in any request on this connection, that it may monitor the cluster."""
        self.last_login: tuple[object, Login] | None = None
        """The credentials of the last request and their `Login`, so that a client signs in once for each connection."""
        self._transport: asyncio.Transport
        self._http: asyncio.Protocol | None = None
        self._buffer = bytearray()
        """The bytes that have arrived, from the start of the request that is being received."""
        self._passed_bytes = 0
        """How many of the buffered request bytes have been passed on to aiohttp's HTTP parser."""
        self._busy = False
        """Whether a request of this connection is queued behind those of other connections, or is being answered."""
        self._idle = False
        """Whether the connection is between two requests: a response was sent, and the next request has not begun."""
        self._writing_paused = False
        self._timer: asyncio.TimerHandle | None = None

    # --- Called by asyncio ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self.from_supervisor and not is_from_own_account(transport.get_extra_info("socket")):
            self.abort()
            return
        if isinstance(peer := transport.get_extra_info("peername"), tuple):
            self.host = host_of(format_address(peer[:2]))
        # The limits are low, so that `resume_writing` means that the client has read nearly all of the response.
        self._transport.set_write_buffer_limits(high=64 * 1024, low=0)
        self._set_timer(HEAD_SECONDS_MAX, self._on_request_timeout)
        self.server.mark_used(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.server.forget(self)
        if self._timer is not None:
            self._timer.cancel()
        if self._http is not None:
            self._http.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Buffers bytes from the client, and stops reading until they have been passed on to aiohttp's HTTP parser."""
        if self.is_open():
            self._buffer += data
            self._transport.pause_reading()
            self.advance()

    def pause_writing(self) -> None:
        assert self._http is not None, "only responses fill the buffer"
        self._writing_paused = True
        self._set_timer(WRITE_SECONDS_MAX, self.abort)
        self._http.pause_writing()

    def resume_writing(self) -> None:
        assert self._http is not None, "only responses fill the buffer"
        self._writing_paused = False
        self._http.resume_writing()
        if self._idle:
            self.on_response_sent(keep_alive=True)

    # --- Called by the server and the application ---

    def is_open(self) -> bool:
        """Returns whether the connection has neither been closed nor begun to close."""
        return self in self.server.connections and not self._transport.is_closing()

    def abort(self) -> None:
        """Closes the connection at once, without sending buffered data."""
        self.server.forget(self)
        self._transport.abort()

    def on_signed_in(self) -> None:
        """Marks the connection as signed in, so that a flood of anonymous connections cannot displace it."""
        self.signed_in = True
        self.server.mark_used(self)

    def on_response_sent(self, *, keep_alive: bool) -> None:
        """Goes on with the next request, because the application has written a response. Without `keep_alive`, it only
        waits for the application to close the connection.
        """
        if self.is_open():
            self._busy, self._idle = not keep_alive, keep_alive
            waits_for_request = keep_alive and not self._writing_paused
            self._set_timer(IDLE_SECONDS_MAX if waits_for_request else WRITE_SECONDS_MAX, self.abort)
            self.advance()

    def advance(self) -> None:
        """Queues the buffered bytes for aiohttp or resumes reading, unless a response is being built or is unread."""
        if self._busy or self._writing_paused or not self.is_open():
            return
        if self._passed_bytes == len(self._buffer):
            self._transport.resume_reading()
            return
        if _END_OF_HEAD in self._buffer[:HEAD_BYTES_MAX]:
            self._set_timer(RESPONSE_SECONDS_MAX, self.abort)
            self.server.mark_used(self)
        elif self._idle:
            self._set_timer(HEAD_SECONDS_MAX, self._on_request_timeout)
        self._idle = False
        if self.server.new_protocol is None:
            self.server.load_application()
        else:
            self._busy = True
            self.server.turns.defer(self._pass_on)

    # --- Ours ---

    def _pass_on(self) -> None:
        """Passes on the request's new bytes, or refuses it if it is too large or aiohttp would mishandle it."""
        if not self.is_open() or self.server.new_protocol is None:
            return
        head, end, _ = self._buffer[:HEAD_BYTES_MAX].partition(_END_OF_HEAD)
        if len(head) == HEAD_BYTES_MAX:
            self._refuse(
                HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, f"a request must not exceed {HEAD_BYTES_MAX} bytes"
            )
            return
        for pattern, status, reason in _MISHANDLED if end else ():
            if pattern.search(head):
                self._refuse(status, reason)
                return
        if self._http is None:
            self._http = self.server.new_protocol()
            self._http.connection_made(self._transport)
        data = bytes((head + end)[self._passed_bytes :])
        if end:
            del self._buffer[: len(head) + len(end)]
        self._busy, self._passed_bytes = bool(end), 0 if end else len(head)
        self._http.data_received(data)
        self.advance()

    def _set_timer(self, seconds: float, on_timeout: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, on_timeout)

    def _on_request_timeout(self) -> None:
        """Closes a connection whose request has not arrived in time, with status 408 if a part of it has."""
        if self._buffer and self.is_open():
            self._refuse(HTTPStatus.REQUEST_TIMEOUT, "the request took too long to arrive")
        else:
            self.abort()

    def _refuse(self, status: HTTPStatus, reason: str) -> None:
        """Sends an error response with `reason` as its body, and closes the connection."""
        self._transport.write(
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\nConnection: close\r\n"
            f"Content-Length: {len(reason) + 1}\r\n\r\n{reason}\n".encode()
        )
        # `close` sends what is buffered first; the timer cuts a client that does not take it.
        self._set_timer(WRITE_SECONDS_MAX, self.abort)
        self._transport.close()
