"""The HTTP/2 server without sockets: two clients, handlers that answer when the script says so, and accounts that add up.

    script ─► frames, well-formed or not ─► Http2Connection.data_received ─► calls ─► handlers
           ─► what handlers, transports, the clock and the loop do meanwhile

An input is a script of actions of five bytes. The loop, the transports and the clock are the target's own, so a script does the
same each time. Limits are small, so that a script reaches them.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, cast
from unittest.mock import patch

from raftcache.auth.authorizer import standalone_authorizer
from raftcache.clock import NS_PER_MS, Clock
from raftcache.config.settings import Config, LimitsSection
from raftcache.errors import BatchTooLarge
from raftcache.gateway.grpc.server import http2_socket
from raftcache.gateway.grpc.server.handlers import CallResponse, CallSink, ErrorStatus, GrpcCall, Handlers, StreamSink
from raftcache.gateway.grpc.server.health import HealthService
from raftcache.gateway.grpc.server.http2_calls import Http2Call, StreamCall, UnaryCall
from raftcache.gateway.grpc.server.http2_server import Http2GrpcServer
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.net.http2 import frames, headers
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.hpack import HpackEncoder
from tests.framework.network.raw_http2_client import request_fields
from tests.fuzz.invariants import Reader, check_connection

_LIMITS: Final = LimitsSection(in_flight_requests_max=6, in_flight_bytes_max=200_000)
_MESSAGE_BYTES_MAX: Final = 200_000
_ACTION_BYTES: Final = 5
_ACTIONS_MAX: Final = 120
_PATHS: Final = (b"/a/Unary", b"/a/Stream", b"/a/Missing", b"/grpc.health.v1.Health/Watch")
_LENGTHS: Final = (0, 10, 16_000, 70_000, 150_000, 199_999, 300_000, 1)
_STEPS_NS: Final = (0, NS_PER_MS, 600 * NS_PER_MS, 61_000 * NS_PER_MS)


def run_server(data: bytes) -> None:
    """Plays the script in `data`, then hangs up."""
    headers._valid_fields.clear()
    scene = _Scene()
    with (
        patch.object(http2_socket, "UNSENT_BYTES_MAX", 120_000),
        patch.object(http2_socket, "STREAMS_MAX", 5),
        patch.object(asyncio, "get_running_loop", lambda: scene),
    ):
        scene.connect()
        for at in range(0, min(len(data), _ACTIONS_MAX * _ACTION_BYTES) - _ACTION_BYTES + 1, _ACTION_BYTES):
            scene.act(*data[at : at + _ACTION_BYTES])
        scene.finish()


class _Scene:
    """A gRPC server, its clients, and its clock and event loop."""

    def __init__(self) -> None:
        self.now_ns = 1
        self._due: list[Callable[[], None]] = []
        self._later: list[Callable[[], None]] = []
        self._service = _Unary()
        self._streams = _Streams()
        handlers = Handlers(
            error_status=lambda error: ErrorStatus(14, str(error), b"details"),
            too_large=lambda _, method, size: BatchTooLarge(f"{method}: {size}"),
            authorizer=standalone_authorizer(),
            unary={"/a/Unary": self._service},
            # No awaited methods: they need a real loop.
            streams={"/a/Stream": self._streams} | HealthService(("a",)).stream_methods(),
        )
        self.clients = ClientLimiter(
            Config(limits=_LIMITS),
            cast(Clock, self),
            on_ended=lambda method, code, took_ns: None,
            on_refused=lambda address, certificate, reason: None,
            on_bug=self._on_bug,
        )
        self.server = Http2GrpcServer(handlers, self.clients, message_bytes_max=_MESSAGE_BYTES_MAX)
        self.port = ClientListener(self.clients, self.server.connect)
        self.clients.listeners.append(self.port)
        self._clients: list[_Client] = []

    def connect(self) -> None:
        """Connects two clients."""
        self._clients = [_Client(self) for _ in range(2)]

    # --- What the gRPC server sees of a clock and a loop --------------------------------------------------------------

    def monotonic_ns(self) -> int:
        return self.now_ns

    def call_soon(self, callback: Callable[..., None], *arguments: object) -> None:
        self._due.append(lambda: callback(*arguments))

    def call_later(self, delay: float, callback: Callable[[], None]) -> None:
        """Keeps the callback until the script advances the time."""
        if callback != self.port._on_timer:
            self._later.append(callback)

    @staticmethod
    def _on_bug(error: Exception) -> None:
        raise AssertionError("a handler raised, or the gRPC server did") from error

    # --- Actions ------------------------------------------------------------------------------------------------------

    def act(self, verb: int, which: int, flags: int, high: int, low: int) -> None:
        """Does one action of the script, and then runs the event loop if the action says so."""
        size = high << 8 | low
        client = self._clients[flags >> 7]
        client.corked = bool(verb & 0x40)
        match verb % 16:
            case 0 | 1 | 2:
                client.open(_PATHS[which % len(_PATHS)], flags, _LENGTHS[high % len(_LENGTHS)], low << 6)
            case 3 | 4:
                client.more(which, flags, size % 17_000)
            case 5:
                client.send(frames.rst_stream(client.stream(which), 8))
            case 6:
                client.send(frames.window_update(client.stream(which) if flags & 1 else 0, size * 4))
            case 7:
                client.send(frames.settings({frames.INITIAL_WINDOW_SIZE: size}))
            case 8:
                client.send(frames.frame(which % 12, flags & 0x7F, client.stream(high), bytes(low % 20)))
            case 9 | 10:
                self._service.answer(which, size, flags)
            case 11 | 12:
                self._streams.act(which, size, flags)
            case 13:
                client.push_back(bool(flags & 1))
            case 14:
                self.now_ns += _STEPS_NS[which % len(_STEPS_NS)]
                self.port._on_timer()
                self._due, self._later = self._due + self._later, []
            case _:
                if flags & 1:
                    client.connection.close_gracefully(self.now_ns)
                elif flags & 2:
                    client.hang_up()
        if verb & 0x80:
            self._turn()

    def _turn(self) -> None:
        """Runs the event loop until it is idle, and then checks the server's counters."""
        for _ in range(100):
            if not self._due:
                break
            due, self._due = self._due, []
            for callback in due:
                callback()
        assert not self._due, "the loop is never idle"
        self._check()

    def _check(self) -> None:
        clients = self.clients
        in_flight = 0
        for client in self._clients:
            connection = client.connection
            calls: list[Http2Call] = connection.calls()
            check_connection(connection.socket.http2, client.limits)
            buffered = sum(call.reader.buffered for call in calls if call.reader is not None)
            assert buffered == connection.socket.buffered_bytes, (
                f"{connection.socket.buffered_bytes} counted, {buffered} buffered"
            )
            reservations = connection.socket.reservations
            promised = sum(each.size for each in reservations.values())
            waiting = [stream for stream, each in reservations.items() if each.wanted]
            assert not waiting or clients._pool.overcommitted is not None, "calls wait for memory that nobody holds"
            for call in calls:
                if client.connected and call.reader is not None and call.reader.missing and call.stream not in waiting:
                    assert call.stream.remote_ended or call.stream.receive_window > 0, (
                        f"{call} waits for what may not come"
                    )
            allowed = len(calls) * (http2_socket.STREAM_WINDOW + frames.FRAME_BYTES_DEFAULT) + 2 * promised
            assert buffered <= allowed, f"{buffered} bytes of requests, {allowed} allowed"
            in_flight += sum(isinstance(call, StreamCall) or call.submitted for call in calls)
            if client.connected:
                held = (
                    connection.socket.buffered_bytes
                    + len(connection.socket.unparsed)
                    + connection.socket.http2.sender.unsent
                )
                held = max(0, held - sum(each.size for each in reservations.values() if each.is_overcommitted()))
                assert held == connection.held_bytes, f"{connection.held_bytes} counted, {held} held"
        assert in_flight == clients.resources.calls.total <= _LIMITS.in_flight_requests_max, (
            f"{clients.resources.calls.total} counted, {in_flight} in flight"
        )
        held = sum(client.connection.held_bytes for client in self._clients)
        assert held == clients.resources.buffers.total <= _LIMITS.in_flight_bytes_max, (
            f"{clients.resources.buffers.total} counted, {held} held"
        )

    def finish(self) -> None:
        """Responds to all calls, disconnects the clients, and asserts that the server holds nothing any more."""
        self._turn()
        self._service.answer_all()
        for client in self._clients:
            client.hang_up()
        self._turn()
        assert (0, 0, {}) == (
            self.clients.resources.calls.total,
            self.clients.resources.buffers.total,
            self.port.connections,
        )
        assert (0, None) == (self.clients.resources.reserved.total, self.clients._pool.overcommitted)
        assert all(handler.cancelled for handler in self._streams.handlers), (
            "a handler does not know that its stream is over"
        )


class _Client:
    """A fake transport of one server connection, and the client behind it. It sends frames, and checks everything that
    the server writes.
    """

    def __init__(self, scene: _Scene) -> None:
        self._scene = scene
        self._encoder = HpackEncoder()
        self._next_id = 1
        self._reading = True
        self._paused = False
        self._pending = b""
        self.corked = False
        self._closing = False
        self._said_goodbye = False
        self.connected = True
        self._reader = Reader()
        self.connection = scene.server.connect(scene.port)
        self.limits: Http2Limits = self.connection.socket.http2._limits
        self.connection.connection_made(cast(Any, self))
        self.send(frames.PREFACE + frames.settings({}))

    # --- The transport ------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        assert not self._said_goodbye, "a write behind write_eof, where a transport raises"
        if not self._closing:
            self._reader.read(data, self.connection.socket.http2)

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, name: str) -> object:
        return {"peername": ("127.0.0.1", 1), "socket": self}.get(name)

    def fileno(self) -> int:
        """Returns a dummy descriptor, because this object also stands for the socket."""
        return 1

    def set_write_buffer_limits(self, high: int) -> None:
        """Does nothing: the script decides when the buffer is full."""

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._said_goodbye = True

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True

    def close(self) -> None:
        self._closing = True
        self._scene.call_soon(self.hang_up)

    abort = close

    # --- The other end ------------------------------------------------------------------------------------------------

    def hang_up(self) -> None:
        if self.connected:
            self.connected = False
            self.connection.connection_lost(None)

    def push_back(self, full: bool) -> None:
        """Tells the connection that the transport's write buffer is full, or has drained."""
        if self.connected and not self._closing and full != self._paused:
            self._paused = full
            self.connection.pause_writing() if full else self.connection.resume_writing()

    def send(self, data: bytes) -> None:
        """Sends the bytes, or while `corked` keeps them to arrive in one read with the next ones."""
        self._pending += data
        if not self.corked and self.connected and self._reading:
            pending, self._pending = self._pending, b""
            self.connection.data_received(pending)

    def stream(self, which: int) -> int:
        """Returns the id of a recently opened stream or of the next one, as `which` selects."""
        return max(self._next_id - 2 * (which % 8), 1)

    def open(self, path: bytes, flags: int, length: int, size: int) -> None:
        """Opens a stream, and sends the first `size` bytes of a message of `length` bytes."""
        more = ((b"grpc-timeout", b"%dm" % (length % 2_000)),) if flags & 2 else ()
        more += ((b"grpc-encoding", b"gzip"),) if flags & 4 else ()
        more += ((b"content-length", b"%d" % (size + 5)),) if flags & 8 else ()
        block = self._encoder.encode(request_fields(path, *more))
        head = frames.headers(self._next_id, block, end_stream=False, frame_bytes_max=16_384)
        message = bytes((flags >> 4 & 1,)) + length.to_bytes(4, "big") + bytes(min(size, length))
        end = frames.END_STREAM if flags & 1 else 0
        data = b"" if flags & 32 else frames.frame(frames.DATA, end, self._next_id, message)
        self._next_id += 2
        self.send(head + data)

    def more(self, which: int, flags: int, size: int) -> None:
        self.send(frames.frame(frames.DATA, frames.END_STREAM if flags & 1 else 0, self.stream(which), bytes(size)))


class _Unary:
    """A unary method that keeps its calls until the script responds to them."""

    def __init__(self) -> None:
        self._calls: list[GrpcCall] = []
        self._sink: CallSink | None = None

    def attach(self, sink: CallSink) -> Callable[[list[GrpcCall]], None]:
        self._sink = sink
        return self._submit

    def _submit(self, calls: list[GrpcCall]) -> None:
        for call in calls:
            assert isinstance(call.token, UnaryCall), call
            assert len(call.message) <= _MESSAGE_BYTES_MAX, f"a message of {len(call.message)} bytes"
        self._calls += calls

    def answer(self, count: int, size: int, flags: int) -> None:
        """Responds to some calls, oldest or newest first. It may respond to one twice, as a handler with a bug
        would.
        """
        answered: list[CallResponse] = []
        for _ in range(min(count % 4 + 1, len(self._calls))):
            call = self._calls.pop(0 if flags & 1 else -1)
            answered.append((call, ErrorStatus(5, " no ", b"x") if flags & 2 else bytes(size * 4)))
        if flags & 4:
            answered += answered[:1]
        assert self._sink is not None
        self._sink.deliver(answered)

    def answer_all(self) -> None:
        self.answer(0, 0, 0)
        while self._calls:
            self.answer(3, 0, 0)


class _Streams:
    """A streaming method whose handlers do what the script says."""

    def __init__(self) -> None:
        self.handlers: list[_Handler] = []

    def open(self, call: GrpcCall, sink: StreamSink) -> "_Handler":
        self.handlers.append(_Handler(sink))
        return self.handlers[-1]

    def act(self, which: int, size: int, flags: int) -> None:
        live = [handler for handler in self.handlers if not handler.cancelled]
        if live:
            live[which % len(live)].act(size, flags)


class _Handler:
    """The handler of one stream. Like the product's handlers, it sends nothing after the stream's end."""

    def __init__(self, sink: StreamSink) -> None:
        self._sink = sink
        self._unsent = 0
        self._half_closed = False
        self.reading = True
        self.cancelled = False

    def receive(self, messages: list[bytes]) -> None:
        assert self.reading, "a message that nobody wanted to read"
        assert not self._half_closed, "a message behind the end"
        assert max(map(len, messages)) <= _MESSAGE_BYTES_MAX, "a message beyond the limit"

    def half_close(self) -> None:
        assert not self._half_closed, "half-closed twice"
        self._half_closed = True

    def sent(self, count: int) -> None:
        self._unsent -= count
        assert self._unsent >= 0, f"{-self._unsent} messages were reported that nobody sent"

    def drain(self) -> None:
        self._sink.finish(None)

    def cancel(self) -> None:
        self.cancelled = True

    def act(self, size: int, flags: int) -> None:
        if flags & 8:
            self._sink.finish(ErrorStatus(8, "enough", b"") if flags & 16 else None)
        elif flags & 4:
            self._unsent += 2
            self._sink.send([bytes(size * 4), b""])
        elif flags & 2:
            self.reading = False
        else:
            self.reading = True
            self._sink.resume()
