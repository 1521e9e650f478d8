"""One client connection of the HTTP/2 front: between the transport and the HTTP/2 state machine.

    data_received ─► ServerConnection.receive ─► events ─► calls ─► the front's list of this turn
    flush ◄── sender.out ◄── answers of this turn: one write

Rules of this file:
- what arrives is parsed in slices, within the time budget that all connections share. While a rest waits, nothing more is read;
- at most one write for each `data_received` and each turn, however many calls it carries;
- back-pressure: while the transport's buffer is full nothing is read. While only a flow-control window is closed, reading
  goes on, because what opens it would arrive there;
- what a connection may hold is bounded: `STREAM_WINDOW` for each stream, `RESERVED_BYTES_MAX` more for large messages, which
  take turns, and `UNSENT_BYTES_MAX` of answers.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from typing import TYPE_CHECKING, Any, Final, assert_never

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import OutcomeUnknown, RaftCacheError
from raftcache.gateway.grpc.server.handlers import STREAMS_MAX, ErrorStatus, stopping_error
from raftcache.gateway.grpc.server.http2_calls import AwaitedCall, Http2Call, RefusedCall, StreamCall, UnaryCall
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientListener
from raftcache.net.addresses import format_address
from raftcache.net.http2 import frames, grpc_wire
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.errors import ENHANCE_YOUR_CALM
from raftcache.net.http2.grpc_wire import parse_request_head
from raftcache.net.http2.server import Http2ServerConnection
from raftcache.net.http2.stream import (
    ConnectionEnded,
    DataReceived,
    GoawayReceived,
    HeadersReceived,
    Http2Event,
    Http2Stream,
    PingAcknowledged,
    StreamRefused,
    StreamReset,
    TrailersReceived,
)

if TYPE_CHECKING:
    from raftcache.gateway.grpc.server.http2_server import Http2GrpcServer

STREAM_WINDOW: Final = 64 << 10
"""What a stream may send before its message's length is known to us. 1,000 streams hold 64 MiB with it."""
RESERVED_BYTES_MAX: Final = 32 << 20
"""For messages larger than that; several at a time, the others wait with their first 64 KiB."""
UNSENT_BYTES_MAX: Final = 128 << 20
"""Answers that a client's windows or transport do not take. Four of the largest, as `limits.batch_reply_bytes_max` is by
default."""
SLICE_BYTES: Final = 32 << 10
"""The bytes that are parsed between two checks of the time budget: a thousand small calls, or eight compressed messages
of the largest size."""
WRITE_BUFFER_BYTES: Final = 256 << 10
"""What the transport may hold before it pushes back: some ms of a gigabit link."""
HOUSEKEEPING_NS: Final = 1 * NS_PER_SECOND
"""Between two looks at whether the client is there and behaves."""
PREFACE_TIMEOUT_NS: Final = 10 * NS_PER_SECOND
"""For the preface and the first SETTINGS to arrive."""
GOAWAY_TIMEOUT_NS: Final = 1 * NS_PER_SECOND
"""How long a client may take to acknowledge our first GOAWAY before the second, or to hang up after one that says why."""
LINGER_NS: Final = 30 * NS_PER_SECOND
"""How long a client may take to read its last answers on a connection that ends."""
_KEEPALIVE_PING: Final = b"alive?  "
_GOAWAY_PING: Final = b"farewell"
_NOT_REDIS: Final = b"-ERR this is raftcache's gRPC port; Redis clients connect to listen.redis\r\n"


class GrpcConnection(asyncio.Protocol):
    """One connection. Is a `ServedConnection`."""

    def __init__(self, server: Http2GrpcServer, listener: ClientListener) -> None:
        self.server = server
        self._listener = listener
        self.now_ns = self.opened_ns = server.clock.monotonic_ns()
        """`now_ns`: when the last bytes arrived."""
        self.http2 = Http2ServerConnection(
            Http2Limits(streams_max=STREAMS_MAX, stream_window=STREAM_WINDOW), self.now_ns
        )
        self.buffered_bytes = 0
        """Bytes of requests that are not complete, or not wanted yet."""
        self.held_bytes = 0
        """These, and answers that are not taken, as `ClientLimiter` know it."""
        self.address = "?"
        self.error_status: ErrorStatus | None = None
        """What all its calls get: it is one too many, and ends in a moment. Were it to end at once, gRPC's clients would take that
        for a server that restarts, and come again without a pause."""
        self._transport: asyncio.Transport | None = None
        self._identities: list[str] | None = None
        self._received_any = False
        """Our SETTINGS wait for the client's first bytes: a Redis client could not read what follows them."""
        self._unparsed = b""
        """Received bytes that wait to be parsed in a later event loop iteration."""
        self._writable = True
        self._checked_ns = 0
        self._reserved_bytes = 0
        self._waiting_for_window: deque[Http2Call] = deque()
        """Calls whose large messages wait for their turn."""
        self._ping_sent_ns = 0
        self._idle_at_goaway = False
        """Whether no call was open when the node sent GOAWAY."""
        self._goaway_ns = 0
        """When we said that we are leaving; 0: not yet."""
        self._accepting = True
        self._ended_ns = 0
        """When the peer broke the protocol or a limit."""
        self._half_closed_ns = 0
        """When we said our last byte; what comes after it is read and dropped."""

    # --- The transport ------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport) or hasattr(transport, "write"), transport
        self._transport = transport  # type: ignore[assignment] # uvloop's transports are no subclass of asyncio's
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):  # a socket that is gone has none
            self.address = format_address(peer[:2])
        tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        # RFC 9113 §3.3: with TLS, both sides have agreed on h2.
        agreed = tls is None or tls.selected_alpn_protocol() == "h2"
        if not agreed or not self._listener.register(self, transport.get_extra_info("socket").fileno()):
            self._transport = None
            transport.abort()  # type: ignore[attr-defined]
            return
        transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)  # type: ignore[attr-defined]

    def data_received(self, data: bytes) -> None:
        if self._ended_ns:
            return
        self.now_ns = self.server.clock.monotonic_ns()
        if self._half_closed_ns:
            return
        if not self._received_any and self._transport is not None and data.startswith((b"*", b"PING")):
            self._transport.write(_NOT_REDIS)
            self._ended_ns = self.now_ns
            self._half_close(self._transport)
            return
        self._received_any = True
        self._ping_sent_ns = 0
        if self._unparsed:
            # A transport with TLS may hand on what it had decrypted before it was paused.
            self._unparsed += data
            self.flush()
        else:
            self._parse(data)

    def _parse(self, data: bytes) -> None:
        budget = self.server.budget
        for at in range(0, len(data), SLICE_BYTES):
            if budget.spent() and self._transport is not None:
                self._unparsed = data[at:]
                self._transport.pause_reading()
                budget.defer(self._parse_deferred)
                break
            self._on_events(self.http2.receive(data[at : at + SLICE_BYTES], self.now_ns))
        self.flush()

    def _parse_deferred(self) -> None:
        data, self._unparsed = self._unparsed, b""
        is_open = self._transport is not None and not (self._ended_ns or self._half_closed_ns)
        self._parse(data if is_open else b"")
        self._resume_reading()

    def _resume_reading(self) -> None:
        if self._transport is not None and self._writable and not self._unparsed:
            self._transport.resume_reading()

    def pause_writing(self) -> None:
        self._writable = False
        self.http2.sender.set_writable(False)
        if self._transport is not None:
            self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._writable = True
        self._resume_reading()
        self.http2.sender.set_writable(True)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._on_events(self.http2.end(0, ""))
        self._listener.unregister(self)

    @property
    def identities(self) -> list[str]:
        """The names in the verified client certificate."""
        if self._identities is None:
            certificate: dict[str, Any] | None = None
            if self._transport is not None:
                certificate = self._transport.get_extra_info("peercert")
            self._identities = certificate_names(certificate or {})
        return self._identities

    def flush(self) -> None:
        """Writes what there is, as one piece, and says how much is held."""
        transport, sender = self._transport, self.http2.sender
        if transport is None or self._half_closed_ns:
            return
        while data := sender.data_to_send():
            transport.write(data)
        if sender.taken:
            self.server.schedule_flush(self)
        closes = not self._accepting and not self.http2.streams
        if closes:
            self._unparsed = b""
        held = self.buffered_bytes + len(self._unparsed) + sender.unsent
        if held != self.held_bytes:
            difference, self.held_bytes = held - self.held_bytes, held
            self.server.clients.charge(difference)
        if closes:
            self._half_close(transport)

    def _half_close(self, transport: asyncio.Transport) -> None:
        # Were the socket closed while the peer still sends (a ping, a window), TCP would discard what it has not read yet: the last
        # answers, or why we end. So what comes is read and dropped until it hangs up, or `check_timeouts` loses patience. (With TLS there
        # is no half of a close; GOAWAY says as much.)
        self._half_closed_ns = self.server.clock.monotonic_ns()
        if transport.can_write_eof():
            transport.write_eof()

    # --- Events -------------------------------------------------------------------------------------------------------

    def _on_events(self, events: list[Http2Event]) -> None:
        for event in events:
            match event:
                case HeadersReceived():
                    self._start_call(event)
                case DataReceived():
                    call = event.stream.call
                    if call is not None and not event.stream.local_ended:
                        call.on_data(event.data, event.ended)
                case StreamReset():
                    if event.stream.call is not None:
                        event.stream.call.on_reset()
                case PingAcknowledged():
                    if event.data == _GOAWAY_PING:
                        self._accept_no_more()
                case ConnectionEnded():
                    self._accepting = False
                    self._ended_ns = self.now_ns
                case TrailersReceived() | StreamRefused() | GoawayReceived():
                    raise AssertionError(f"{type(event).__name__} is for clients")
                case _:
                    assert_never(event)

    def _start_call(self, event: HeadersReceived) -> None:
        headers, stream = event.headers, event.stream
        if stream.local_ended:
            return  # what came behind it in the same piece has reset it
        meaning = headers.parsed
        if meaning is None:
            head = parse_request_head(headers)
            meaning = headers.parsed = (head, self.server.routes.get(head.method))
        head, route = meaning
        error_status = head.error or self.error_status
        if head.http_status != b"200":
            self.http2.sender.send_headers(stream, ((b":status", head.http_status),), end=True)
            return
        if route is None:
            error_status = error_status or ErrorStatus(
                grpc_wire.UNIMPLEMENTED, f"there is no method {head.method[:128]}"
            )
        elif route.stream_service is not None:
            error_status = error_status or self._stream_error_status()
        call: Http2Call
        if route is None or error_status is not None:
            assert error_status is not None, head
            call = RefusedCall(self, stream, head, route or self.server.unknown_route, error_status)
        elif route.service is not None:
            call = UnaryCall(self, stream, head, route)
        elif route.awaited is not None:
            call = AwaitedCall(self, stream, head, route)
        else:
            call = StreamCall(self, stream, head, route)
        stream.call = call
        if isinstance(call, StreamCall):
            call.open()
        if event.data or event.ended or error_status is not None:
            call.on_data(event.data, event.ended)

    def _stream_error_status(self) -> ErrorStatus | None:
        """Why no stream can be had now."""
        clients, handlers = self.server.clients, self.server.handlers
        if clients.in_flight >= clients.limits.in_flight_max:
            return handlers.error_status(clients.overloaded_error())
        return handlers.error_status(stopping_error()) if self._listener.stopping else None

    def send_error(self, stream: Http2Stream, error_status: ErrorStatus) -> None:
        """Answers a call with nothing but a status."""
        fields = grpc_wire.RESPONSE_HEAD + grpc_wire.trailers_of(error_status)
        self.http2.sender.send_headers(stream, fields, end=True)

    # --- Room for large messages --------------------------------------------------------------------------------------

    def request_window(self, call: Http2Call, missing: int) -> None:
        """`call` expects `missing` more bytes of a message, and perhaps others after it.

        Within `STREAM_WINDOW` that is always allowed. A larger message is allowed as a whole, or waits for its turn: behind all
        that wait already, and until those before it leave room.
        """
        if call.reserved_bytes:
            return
        if missing <= STREAM_WINDOW:
            self.http2.open_window(
                call.stream, max(missing, STREAM_WINDOW - call.reader.buffered if call.reader else 0)
            )
        elif self._waiting_for_window or not self._can_reserve(missing):
            self._waiting_for_window.append(call)
            call.reserved_bytes = -1
        else:
            self._reserve(call, missing)

    def release(self, call: Http2Call) -> None:
        """The large message is here, or will not come."""
        if call.reserved_bytes < 0:
            self._waiting_for_window.remove(call)
        else:
            self._reserved_bytes -= call.reserved_bytes
        call.reserved_bytes = 0
        while self._waiting_for_window:
            waiting = self._waiting_for_window[0]
            assert waiting.reader is not None, "a call that waits has the beginning of its message"
            missing = waiting.reader.missing
            if not self._can_reserve(missing):
                break
            self._reserve(self._waiting_for_window.popleft(), missing)

    def _can_reserve(self, missing: int) -> bool:
        return not self._reserved_bytes or self._reserved_bytes + missing <= RESERVED_BYTES_MAX

    def _reserve(self, call: Http2Call, missing: int) -> None:
        call.reserved_bytes = missing
        self._reserved_bytes += missing
        self.http2.open_window(call.stream, missing + frames.PADDING_BYTES_MAX, at_once=True)

    @property
    def is_full(self) -> bool:
        """Whether the client leaves too much of what it asked for untaken."""
        return self.http2.sender.unsent > UNSENT_BYTES_MAX

    def full_error_status(self) -> ErrorStatus:
        """What was asked may have been done; only its answer is not kept."""
        unsent = self.http2.sender.unsent
        return self.server.handlers.error_status(
            OutcomeUnknown(
                f"{unsent} bytes of answers wait for this client to take them; the answer to this call was dropped"
            )
        )

    # --- Housekeeping -------------------------------------------------------------------------------------------------

    def refuse(self, error: RaftCacheError) -> None:
        """There is no room for this connection: each of its calls learns why, and it ends in a moment."""
        self.error_status = self.server.handlers.error_status(error)

    def check_timeouts(self, now_ns: int) -> None:
        """Deadlines at each look. Now and then also: is the client there, and does it behave?"""
        if self.http2.streams:
            self._expire(now_ns)
        elif self._ignores_goaway(now_ns):
            self._accept_no_more()
            self.flush()
            self.abort()
        if now_ns - self._checked_ns < HOUSEKEEPING_NS or self._transport is None:
            return
        self._checked_ns = now_ns
        if self._ended_ns:
            if now_ns - self._ended_ns > GOAWAY_TIMEOUT_NS:
                self.abort()
        elif self._half_closed_ns:
            if now_ns - self._half_closed_ns > LINGER_NS:
                self.abort()
        elif self.error_status is not None and now_ns - self.opened_ns > GOAWAY_TIMEOUT_NS:
            self._end(self.error_status.message)
        elif not self.http2.settings_received and now_ns - self.opened_ns > PREFACE_TIMEOUT_NS:
            self.abort()
        elif self._ping_sent_ns:
            if now_ns - self._ping_sent_ns > KEEPALIVE_TIMEOUT_MS * NS_PER_MS:
                self.abort()
        elif now_ns - self.now_ns > KEEPALIVE_TIME_MS * NS_PER_MS:
            self._ping_sent_ns = now_ns
            self.http2.ping(_KEEPALIVE_PING)
            self.flush()
        if self._goaway_ns and now_ns - self._goaway_ns > GOAWAY_TIMEOUT_NS:
            self._accept_no_more()
            self.flush()

    def _ignores_goaway(self, now_ns: int) -> bool:
        """Returns whether the client was idle when the node sent GOAWAY, has not reacted for `GOAWAY_TIMEOUT_NS`, and has
        nothing left to receive.

        A blocking client does not read the idle connections in its pool, so it never sees the GOAWAY. A node that is
        stopping must not wait for such a client.
        """
        return (
            self._idle_at_goaway
            and self.now_ns <= self._goaway_ns < now_ns - GOAWAY_TIMEOUT_NS
            and self._transport is not None
            and not self._transport.get_write_buffer_size()
        )

    def _expire(self, now_ns: int) -> None:
        """Ends the calls whose time has passed."""
        late = [call for call in self.calls() if call.expires_ns <= now_ns]
        for call in late:
            call.expire()
        if late:
            self.flush()

    def close_gracefully(self, now_ns: int) -> None:
        """Says goodbye (RFC 9113 §6.8): no new calls, please; those that are there are finished. Streams end themselves only where
        the port stops."""
        if self._listener.stopping:
            for call in self.calls():
                if isinstance(call, StreamCall):
                    call.drain()
        if not self._goaway_ns:
            self._goaway_ns, self._idle_at_goaway = now_ns, not self.http2.streams
            self.http2.send_first_goaway()
            self.http2.ping(_GOAWAY_PING)
            self.flush()

    def _accept_no_more(self) -> None:
        if self._accepting:
            self._accepting = False
            self.http2.send_final_goaway()

    def evict(self) -> None:
        """This connection holds more than any other, and all of them together too much."""
        self._end("this connection holds too much of the server's memory")

    def _end(self, why: str) -> None:
        self._unparsed = b""
        self._on_events(self.http2.end(ENHANCE_YOUR_CALM, why))
        self.flush()

    def abort(self) -> None:
        """Cuts the connection off."""
        if self._transport is not None:
            self._transport.abort()

    def calls(self) -> list[Http2Call]:
        """Those that are not over."""
        return [stream.call for stream in self.http2.streams.values() if stream.call is not None]


def certificate_names(certificate: dict[str, Any]) -> list[str]:
    """Subject alternative names, or else the common name."""
    names = [
        value for kind, value in certificate.get("subjectAltName", ()) if kind in ("DNS", "IP Address", "URI", "email")
    ]
    if names:
        return names
    return [value for entry in certificate.get("subject", ()) for kind, value in entry if kind == "commonName"]
