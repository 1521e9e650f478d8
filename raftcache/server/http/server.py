"""The admin port: a small HTTP/1.1 server for probes, scrapes and the console.

    GET /metrics           Prometheus' text format, or OpenMetrics on request
    GET /livez             200 while the event loop runs, whatever the quorum: no probe must restart a healthy minority
    GET /readyz            200 if clients should come here, else 503 with the reasons; ?verbose lists all checks
    GET /version           JSON
    GET / and /api/v1/...  see `console`

Rules of this file:
- The port is read-only: GET and HEAD, without bodies. Anything else is refused and the connection is closed, so that no
  later bytes can be mistaken for a request (RFC 9112 §11.2).
- Everything is bounded: connections, the size of a request's head, and the time to receive a request, to send a
  response and to stay idle. A request's time runs from its first byte, not its latest (slow loris).
- A probe always gets a connection: beyond `CONNECTIONS_MAX` the longest idle one is closed. Otherwise a few forgotten
  scrapers could make an orchestrator restart a healthy node. That is why this port does not share the limits of the
  client ports.
- Each connection is one synchronous `asyncio.Protocol` without a task. A request is served inside `data_received`, or
  by a future. While a response is being built or waits in the socket, that connection's next requests are not read.
- All connections share a short time budget in each event-loop iteration. Requests beyond it wait unread.
- A handler that raises is a bug: asyncio reports it and closes that connection, and the server goes on.

The syntax is that of RFC 9112, read strictly: lines end in CRLF, headers are not folded, and there is one Host.
"""

import asyncio
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import cast

from raftcache.clock import NS_PER_MS, Clock, SystemClock
from raftcache.time_budget import SharedBudget

HEAD_BYTES_MAX = 8 * 1024
"""The maximum size of a request line and its headers, as in nginx. Probes send about 200 bytes."""
CONNECTIONS_MAX = 64
"""The maximum number of open connections: enough for probes, two Prometheus servers and a few people. Each costs a
socket and a few KiB.
"""
HEAD_SECONDS_MAX = 5.0
"""Timeout for a request to arrive, from its first byte or from the start of the connection."""
WRITE_SECONDS_MAX = 10.0
"""Timeout for the client to read a response. It equals Prometheus' default scrape timeout."""
RESPONSE_SECONDS_MAX = 30.0
"""Timeout for building a response. Handlers give up on other nodes after a few seconds."""
IDLE_SECONDS_MAX = 75.0
"""How long a connection may be idle between requests. It exceeds 60 s, the longest usual scrape interval."""
BUDGET_NS = NS_PER_MS
"""The time that the admin port may use in one event loop iteration. It allows one scrape or a dozen probes, and leaves
most of the time to clients."""

_FIRST_BYTE = re.compile(rb"[\r\nA-Za-z]")
_TOKEN = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_VALUE = re.compile(rb"[\t\x20-\x7e\x80-\xff]*")
_REQUEST_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) ([\x21-\x7e]+) HTTP/([0-9])\.([0-9])")
_ABSOLUTE_FORM = re.compile(rb"https?://[^/?#]*", re.IGNORECASE)
_PROXY_HEADERS = frozenset({b"forwarded", b"via", b"x-forwarded-for", b"x-forwarded-proto", b"x-real-ip"})

_PHRASES = {
    200: "OK",
    307: "Temporary Redirect",
    400: "Bad Request",
    404: "Not Found",
    405: "Method Not Allowed",
    408: "Request Timeout",
    421: "Misdirected Request",
    431: "Request Header Fields Too Large",
    503: "Service Unavailable",
    505: "HTTP Version Not Supported",
}

_TEXT = "text/plain; charset=utf-8"


@dataclass(frozen=True, slots=True)
class ReadinessCheck:
    """One condition of a node's readiness, and whether it holds. `detail` says what is missing, or gives the current
    state.
    """

    name: str
    ok: bool
    detail: str = ""


@dataclass(slots=True)
class HttpRequest:
    """A parsed HTTP request to the admin port."""

    method: bytes
    path: bytes
    query: bytes
    accept: str
    keep_alive: bool
    host: str = ""
    """The value of the Host header."""
    caller: str = ""
    """The caller's IP address. Empty if a header reveals a proxy: the address would be the proxy's."""


@dataclass(slots=True)
class HttpResponse:
    """An HTTP response of the admin port. Several requests may share one."""

    status: int
    body: bytes
    content_type: str = _TEXT
    headers: tuple[tuple[str, str], ...] = ()


HandlerResult = HttpResponse | asyncio.Future[HttpResponse]
"""What an HTTP handler returns: a response, or a future of one. The server never cancels the future, so requests may
share it.
"""
HttpHandler = Callable[[HttpRequest], HandlerResult]


def not_found(request: HttpRequest) -> HttpResponse:
    """Returns the 404 response, which lists the paths that exist."""
    return HttpResponse(
        404,
        b"there is no such path; there are /metrics, /livez, /readyz, /readyz?verbose and /version, and the console is at /\n",
    )


@dataclass(frozen=True, slots=True)
class NodePages:
    """The HTTP handler of a node's admin port. It serves /metrics, /livez, /readyz and /version, and passes other paths
    to `fallback`. Its callbacks run on the event loop and must not block.
    """

    metrics: Callable[[str], tuple[str, bytes]]
    """Takes the Accept header, and returns the content type and body of /metrics."""
    ready: Callable[[], list[ReadinessCheck]]
    version: Mapping[str, str]
    fallback: HttpHandler = not_found

    def __call__(self, request: HttpRequest) -> HandlerResult:
        """Answers /metrics, /livez, /readyz and /version, and passes a request for any other path to `fallback`."""
        match request.path:
            case b"/metrics":
                content_type, body = self.metrics(request.accept)
                return HttpResponse(200, body, content_type)
            case b"/livez":
                return HttpResponse(200, b"ok\n")
            case b"/readyz":
                return readiness_response(self.ready(), verbose=b"verbose" in re.split(rb"[&=]", request.query))
            case b"/version":
                return HttpResponse(200, json.dumps(dict(self.version)).encode() + b"\n", "application/json")
            case _:
                return self.fallback(request)


class _BadHttpRequest(Exception):
    """A malformed HTTP request. It gets the error `status` with `reason`, and its connection is closed."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason


class AdminHttpServer:
    """The HTTP/1.1 server of the admin port. It accepts connections between `start` and `stop`, and passes each request
    to its handler.
    """

    def __init__(
        self, pages: HttpHandler, *, connections_max: int = CONNECTIONS_MAX, clock: Clock | None = None
    ) -> None:
        self.handler = pages
        self.budget = SharedBudget(
            clock or SystemClock(), lambda resume: asyncio.get_running_loop().call_soon(resume), BUDGET_NS
        )
        self.connections: dict[_HttpConnection, None] = {}
        """The open connections, least recently used first."""
        self.connections_max = connections_max
        self._server: asyncio.Server | None = None

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Starts listening, and returns the bound address; port 0 picks a free port. Raises: `OSError`."""
        assert self._server is None, "started twice"
        self._server = await asyncio.get_running_loop().create_server(lambda: _HttpConnection(self), host, port)
        bound = self._server.sockets[0].getsockname()
        return bound[0], bound[1]

    def on_connection(self, connection: "_HttpConnection") -> None:
        """Registers a new connection. At the connection limit it first closes the least recently used one."""
        if len(self.connections) >= self.connections_max:
            oldest = next(iter(self.connections))
            del self.connections[oldest]
            oldest.abort()
        self.connections[connection] = None

    def on_request(self, connection: "_HttpConnection") -> None:
        """Marks `connection` as the most recently used."""
        if connection in self.connections:  # else it was just evicted
            del self.connections[connection]
            self.connections[connection] = None

    async def stop(self) -> None:
        """Stops listening and aborts all connections. It may be called twice."""
        server, self._server = self._server, None
        if server is None:
            return
        server.close()
        for connection in list(self.connections):
            connection.abort()
        await server.wait_closed()


class _HttpConnection(asyncio.Protocol):
    """One connection to the admin port, which parses HTTP requests and writes their responses in order.

    Invariant: exactly one timer runs while the connection is open, and `_waiting_for` says what it limits.
    """

    __slots__ = ("_buffer", "_closing", "_paused", "_server", "_timer", "_transport", "_waiting_for")

    def __init__(self, server: AdminHttpServer) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._timer: asyncio.TimerHandle | None = None
        self._waiting_for = "head"
        self._paused = False
        # A response with `Connection: close` was written; nothing more is read.
        self._closing = False

    # --- Called by asyncio ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Registers the new connection with the server, and starts the timeout for the headers of its first request."""
        self._transport = cast(asyncio.Transport, transport)
        # The limits are low, so that `resume_writing` means that the client has read nearly all of the response.
        self._transport.set_write_buffer_limits(high=64 * 1024, low=0)
        self._server.on_connection(self)
        self._set_timer("head", HEAD_SECONDS_MAX)

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregisters the closed connection from the server, and cancels its timer."""
        self._server.connections.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._transport = None

    def data_received(self, data: bytes) -> None:
        """Buffers bytes from the client, and serves the requests that they complete. The first bytes after an idle
        period start the timeout for the headers.
        """
        if self._closing:
            return
        if not self._buffer and self._waiting_for == "idle":
            self._set_timer("head", HEAD_SECONDS_MAX)
        self._buffer += data
        self._serve_buffered()

    def eof_received(self) -> bool:
        """Handles a client that has closed its sending side. Returns True if a response is still being written, which
        then goes out before the connection closes.
        """
        # Half-closed by a client that still reads (`printf ... | nc`): let what is being written go out.
        if self._transport is not None and self._transport.get_write_buffer_size() and not self._buffer:
            self._closing = True
            self._transport.close()
            return True
        return False

    def pause_writing(self) -> None:
        """Notes that the client is not keeping up with the response, and starts the timeout within which it must read
        it.
        """
        self._paused = True
        self._set_timer("write", WRITE_SECONDS_MAX)

    def resume_writing(self) -> None:
        """Continues to serve requests, now that the client has read the buffered response."""
        self._paused = False
        self._resume()

    # --- Ours ---

    def _resume(self) -> None:
        """Resumes reading and serving requests after a pause: the client has read the last response, or the requests
        were put off to this event-loop iteration for lack of time.
        """
        if self._closing or self._transport is None or self._transport.is_closing():
            return
        self._transport.resume_reading()
        self._wait_for_request()
        self._serve_buffered()

    def abort(self) -> None:
        """Closes the connection at once, without sending buffered data."""
        if self._transport is not None:
            self._transport.abort()

    def _set_timer(self, for_what: str, seconds: float) -> None:
        """Replaces the connection's timer with one of `seconds`. `for_what` names the phase that it limits, such as
        "head" or "idle".
        """
        if self._timer is not None:
            self._timer.cancel()
        self._waiting_for = for_what
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timeout)

    def _wait_for_request(self) -> None:
        """Starts the timeout for the next request: the one for headers if part of it has arrived, otherwise the one for
        idle connections.
        """
        if self._buffer:
            self._set_timer("head", HEAD_SECONDS_MAX)
        else:
            self._set_timer("idle", IDLE_SECONDS_MAX)

    def _on_timeout(self) -> None:
        """Ends the connection when its timer fires: with status 408 if a request has partly arrived, otherwise at
        once.
        """
        if self._waiting_for == "head" and self._buffer and not self._closing:
            self._refuse(408, "the request took too long to arrive")
        else:
            self.abort()

    def _serve_buffered(self) -> None:
        """Serves the complete requests in the buffer. If the admin port has used up the time that it may take in one
        event-loop iteration, it pauses reading and continues in a later one.
        """
        assert self._transport is not None, "serving a closed connection"
        caller = (self._transport.get_extra_info("peername") or ("",))[0]
        while self._buffer and not self._closing and not self._paused and self._waiting_for not in ("response", "turn"):
            end = self._buffer.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX)
            if end < 0:
                if len(self._buffer) >= HEAD_BYTES_MAX:
                    self._refuse(431, f"the request's head has more than {HEAD_BYTES_MAX} bytes")
                elif not _FIRST_BYTE.match(self._buffer):
                    # Most often somebody's TLS handshake: tell at once, not when the time is up.
                    self._refuse(400, "this is not HTTP; the admin port speaks plain HTTP/1.1")
                return
            if self._server.budget.spent():
                self._transport.pause_reading()
                self._set_timer("turn", RESPONSE_SECONDS_MAX)
                self._server.budget.defer(self._resume)
                return
            head = bytes(self._buffer[:end])
            del self._buffer[: end + 4]
            try:
                request = _parse_request(head, caller)
            except _BadHttpRequest as refused:
                self._refuse(refused.status, refused.reason)
                return
            self._wait_for_request()
            self._server.on_request(self)
            self._serve(request, self._transport)

    def _serve(self, request: HttpRequest, transport: asyncio.Transport) -> None:
        """Passes a request to the handler and sends its response. If the handler returns a future, reading pauses until
        that is done.
        """
        if request.method not in (b"GET", b"HEAD"):
            refusal = HttpResponse(405, b"this port is read only\n", headers=(("Allow", "GET, HEAD"),))
            self._send_response(refusal, keep_alive=False, head_only=False)
        elif isinstance(result := self._server.handler(request), HttpResponse):
            self._send_response(result, keep_alive=request.keep_alive, head_only=request.method == b"HEAD")
        else:
            transport.pause_reading()
            self._set_timer("response", RESPONSE_SECONDS_MAX)
            result.add_done_callback(partial(self._on_response_ready, request))

    def _on_response_ready(self, request: HttpRequest, result: asyncio.Future[HttpResponse]) -> None:
        """Sends the response that an asynchronous handler has produced, and continues with the next request. If the
        handler was cancelled or raised, the connection is aborted, and the exception is raised again.
        """
        if self._transport is None or self._transport.is_closing() or result.cancelled():
            self.abort()
            return
        if (bug := result.exception()) is not None:
            self.abort()
            raise bug
        self._transport.resume_reading()
        self._wait_for_request()
        self._send_response(result.result(), keep_alive=request.keep_alive, head_only=request.method == b"HEAD")
        self._serve_buffered()

    def _refuse(self, status: int, reason: str) -> None:
        """Sends an error response with `reason` as its body, and closes the connection."""
        self._send_response(HttpResponse(status, f"{reason}\n".encode()), keep_alive=False, head_only=False)

    def _send_response(self, response: HttpResponse, *, keep_alive: bool, head_only: bool) -> None:
        """Writes an HTTP response, without its body if `head_only`. It then closes the connection unless `keep_alive`
        is set, and otherwise pauses reading while the client lags behind.
        """
        assert self._transport is not None, "responding on a closed connection"
        lines = [
            f"HTTP/1.1 {response.status} {_PHRASES[response.status]}",
            f"Content-Type: {response.content_type}",
            f"Content-Length: {len(response.body)}",
            "Cache-Control: no-store",
            "X-Content-Type-Options: nosniff",
            f"Connection: {'keep-alive' if keep_alive else 'close'}",
            *(f"{name}: {value}" for name, value in response.headers),
        ]
        head = "\r\n".join([*lines, "", ""]).encode("ascii")
        self._transport.write(head if head_only else head + response.body)
        if not keep_alive:
            self._closing = True
            self._buffer.clear()
            # `close` sends what is buffered first; the timer cuts a peer that does not take it.
            self._set_timer("write", WRITE_SECONDS_MAX)
            self._transport.close()
        elif self._paused:
            # Backpressure: read no further request until the client has read this response.
            self._transport.pause_reading()


# --- Pure: bytes to request, request to response --------------------------------------------------------------------


def _parse_request(head: bytes, caller: str = "") -> HttpRequest:
    """Parses a request line and its headers, given without the final empty line. `caller` is the client's IP address.
    Raises: `_BadHttpRequest`.
    """
    # RFC 9112 §2.2: an empty line before the request line is ignored.
    request_line, *field_lines = head.lstrip(b"\r\n").split(b"\r\n")
    match = _REQUEST_LINE.fullmatch(request_line)
    if match is None:
        raise _BadHttpRequest(400, "the request line is not METHOD target HTTP/1.1")
    method, target, major, minor = match.groups()
    if major != b"1":
        raise _BadHttpRequest(505, "this port speaks HTTP/1.1")

    fields: dict[bytes, list[bytes]] = {}
    for line in field_lines:
        name, colon, value = line.partition(b":")
        if not colon or not _TOKEN.fullmatch(name) or not _VALUE.fullmatch(value):
            raise _BadHttpRequest(400, "a header is not name: value")
        fields.setdefault(name.lower(), []).append(value.strip(b" \t"))

    if len(fields.get(b"host", [])) != 1 and (minor != b"0" or b"host" in fields):
        raise _BadHttpRequest(400, "there must be one Host header")
    if b"transfer-encoding" in fields or any(value != b"0" for value in fields.get(b"content-length", [])):
        raise _BadHttpRequest(400, "requests to this port have no body")

    target = _ABSOLUTE_FORM.sub(b"", target, count=1) or b"/"
    if not target.startswith(b"/"):
        raise _BadHttpRequest(400, "the target is not a path")
    path, _, query = target.partition(b"?")
    connection = {option.strip().lower() for value in fields.get(b"connection", []) for option in value.split(b",")}
    keep_alive = b"close" not in connection and (minor != b"0" or b"keep-alive" in connection)
    accept = b",".join(fields.get(b"accept", [])).decode("latin-1")
    host = b"".join(fields.get(b"host", [])).decode("latin-1")
    return HttpRequest(
        method, path, query, accept, keep_alive, host, caller if _PROXY_HEADERS.isdisjoint(fields) else ""
    )


def readiness_response(checks: list[ReadinessCheck], *, verbose: bool) -> HttpResponse:
    """Returns the response of /readyz: 200 if all checks pass, otherwise 503. It lists the failed checks, or with
    `verbose` all, in the format of the Kubernetes API server.
    """
    ok = all(check.ok for check in checks)
    lines = [
        f"[{'+' if check.ok else '-'}] {check.name}{': ' if check.detail else ''}{check.detail}"
        for check in checks
        if verbose or not check.ok
    ]
    lines.append("ready" if ok else "not ready")
    return HttpResponse(200 if ok else 503, ("\n".join(lines) + "\n").encode())
