"""The HTTP/2 connection state machine (RFC 9113), without I/O: received bytes become events, and method calls become
bytes to send.

    bytes ─► receive ─► [Http2Event]       (new streams, their data, and how they end)
    bytes ◄─ sender.out ◄─ request, respond, send_headers, send_data, end, reset, open_window, ping

Rules of this file:
- There are no sockets, clocks or tasks; the caller passes the time. A peer's mistake is a `ConnectionViolation` or
  `StreamViolation` inside, and an event for the caller. A caller's mistake fails an assertion.
- It knows nothing of gRPC. Events carry their `Http2Stream`, on which the layer above keeps its call.
- Streams, header blocks and frames are all bounded, and `flood_limits` bounds the frames that carry no useful work.
- Received DATA is credited back to the connection's window at once. Memory is bounded by the streams' windows, which
  only `open_window` opens. So a stream with a slow reader blocks no other.

Both ends share this module. `server` and `client` add what differs: who opens streams, which headers are valid, when a
stream ends, and how GOAWAY is handled.

Caveats: priorities are ignored (§5.3.2 deprecates them). CONNECT is rejected as malformed. HEAD requests and 304
responses, whose `content-length` describes another message, are not supported. Section numbers refer to RFC 9113.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.net.http2 import frames
from raftcache.net.http2.errors import (
    COMPRESSION_ERROR,
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    PROTOCOL_ERROR,
    STREAM_CLOSED,
    ConnectionViolation,
    HpackError,
    StreamViolation,
)
from raftcache.net.http2.flood_limits import FloodGuard
from raftcache.net.http2.frames import FRAME_HEADER, FRAME_HEADER_BYTES, WINDOW_DEFAULT, WINDOW_MAX
from raftcache.net.http2.headers import validate_trailers
from raftcache.net.http2.hpack import HeaderList, HpackDecoder
from raftcache.net.http2.sender import Http2Sender
from raftcache.net.http2.stream import (
    ConnectionEnded,
    DataReceived,
    HeadersReceived,
    Http2Event,
    Http2Stream,
    PingAcknowledged,
    StreamReset,
)

_FRAME_MAX: Final = frames.FRAME_BYTES_DEFAULT + FRAME_HEADER_BYTES
PEER_STREAMS_DEFAULT: Final = 100
"""The streams that a peer is assumed to accept before its SETTINGS: the minimum that RFC 9113 §6.5.2 recommends."""
CONTINUATIONS_MAX: Final = 16
"""The maximum number of CONTINUATION frames in one header block, however small they are."""


@dataclass(frozen=True, slots=True)
class Http2Limits:
    """The limits that one end of an HTTP/2 connection imposes on its peer."""

    streams_max: int = 1_000
    """The maximum number of concurrent streams that the peer may open (SETTINGS_MAX_CONCURRENT_STREAMS)."""
    stream_window: int = 64 << 10
    """SETTINGS_INITIAL_WINDOW_SIZE, in bytes. `open_window` raises a stream's window for a large message."""
    connection_window: int = 8 << 20
    """The connection's window in bytes, refilled as data arrives. A gigabit link carries 8 MiB in about 60 ms."""
    header_list_bytes_max: int = 16 << 10
    """The maximum size of a header list, both decoded (SETTINGS_MAX_HEADER_LIST_SIZE) and encoded. gRPC's default is 16
    KiB.
    """


class Http2Connection:
    """The base class of the server's and the client's end of a connection."""

    _peer_preface = b""
    """The bytes that the peer must send before its first frame. A server sends none."""
    _enable_push_max = 1
    """The largest value of SETTINGS_ENABLE_PUSH that the peer may send (RFC 9113 §6.5.2)."""
    _recently_reset_max = 200
    """How many streams that this end reset are remembered, so that frames still in flight on them are ignored. Frames
    on older ones count against a flood limit.
    """

    def __init__(self, limits: Http2Limits, now_ns: int, preface: list[bytes], decoder: HpackDecoder) -> None:
        """Queues `preface`, the first bytes that this end sends, which include its SETTINGS."""
        self._limits = limits
        self.sender = Http2Sender(self._on_local_ended)
        self.streams: dict[int, Http2Stream] = {}
        self._decoder = decoder
        self._partial_frame = b""
        """The received bytes of a frame that is not complete yet."""
        self._events: list[Http2Event] = []
        """The events that the current call of `receive` has produced so far."""
        self._preface_due = len(self._peer_preface) > 0
        self._required_frame: int | None = frames.SETTINGS
        """The only frame type that may come next, or None for any: SETTINGS at first (RFC 9113 §3.4), and CONTINUATION
        inside a header block (§6.10).
        """
        self._ended = False
        self._block: _HeaderBlock | None = None
        """The header block that is being received and still lacks its END_HEADERS, or None."""
        self._last_stream_id = 0
        """The highest stream id that the client has opened on this connection."""
        self._window = WINDOW_DEFAULT
        """The bytes of DATA that the peer may still send on the connection."""
        self._window_full = max(limits.connection_window, WINDOW_DEFAULT)
        self.peer_streams_max = PEER_STREAMS_DEFAULT
        """The number of concurrent streams that the peer accepts (its SETTINGS_MAX_CONCURRENT_STREAMS)."""
        self._recently_reset: dict[int, None] = {}
        """The ids of the streams that this end reset recently, oldest first."""
        self._floods = FloodGuard(self.sender, now_ns)
        self._handlers: tuple[Callable[[int, int, bytes], None], ...] = (
            self._on_data,
            self._on_headers,
            self._on_priority,
            self._on_rst_stream,
            self._on_settings,
            self._on_push_promise,
            self._on_ping,
            self._on_goaway,
            self._on_window_update,
            self._on_continuation,
        )
        """The method that handles each frame type, indexed by the type's number."""
        self.sender.out += preface
        self._refill_window()

    @property
    def settings_received(self) -> bool:
        """Whether the peer's first SETTINGS frame has arrived."""
        return self._required_frame != frames.SETTINGS

    # --- The interface for the layer above ----------------------------------------------------------------------------

    def receive(self, received: bytes | memoryview, now_ns: int) -> list[Http2Event]:
        """Parses received bytes, and returns the events that they cause. A peer's protocol violation becomes an event
        too, not an exception.

        A stream may begin and end within one call. It is then no longer in `streams` when its events are handled, and
        nothing may be sent on it.
        """
        events: list[Http2Event] = []
        if self._ended:
            return events
        self._events, self._floods.now_ns = events, now_ns
        data = b"".join([self._partial_frame, received]) if self._partial_frame else bytes(received)
        position = 0
        try:
            if self._preface_due:
                position = self._on_preface(data)
            position = self._on_frames(data, position)
            if self._window < self._window_full // 2:
                self._refill_window()
        except ConnectionViolation as violation:
            self._end(violation.code, violation.reason)
            position = len(data)
        self._partial_frame = data[position:]
        return events

    def reset(self, stream: Http2Stream, code: int) -> None:
        """Ends a stream at once with RST_STREAM and the error `code`, and discards its unsent data."""
        if self.streams.pop(stream.id, None) is not None:
            self.sender.discard(stream)
            self._write_reset(stream.id, code)

    def open_window(self, stream: Http2Stream, wanted: int, *, at_once: bool = False) -> None:
        """Widens the stream's receive window to `wanted` bytes, with a WINDOW_UPDATE.

        To save frames, the call does nothing while the window is above half of `wanted`. `at_once` widens it even then,
        for a caller that will not call again.
        """
        if stream.remote_ended or stream.id not in self.streams:
            return
        if wanted - stream.receive_window >= (1 if at_once else max(wanted >> 1, 1)):
            self.sender.out.append(frames.window_update(stream.id, wanted - stream.receive_window))
            stream.receive_window = wanted

    def ping(self, data: bytes) -> None:
        """Sends a PING with the eight bytes `data`. The peer's response arrives as a `PingAcknowledged` event."""
        self.sender.out.append(frames.frame(frames.PING, 0, 0, data))

    def end(self, code: int, reason: str) -> list[Http2Event]:
        """Ends the connection with a GOAWAY, and returns the events that end its streams. Later input is ignored."""
        self._events = []
        if not self._ended:
            self._end(code, reason)
        return self._events

    # --- Frames -------------------------------------------------------------------------------------------------------

    def _on_preface(self, data: bytes) -> int:
        """Returns the length of the client's preface, or 0 if it is incomplete. Raises: `ConnectionViolation`."""
        preface = self._peer_preface
        if not data.startswith(preface[: len(data)]):
            raise ConnectionViolation(
                PROTOCOL_ERROR, "this port speaks HTTP/2 and gRPC, but the client used another protocol"
            )
        if len(data) < len(preface):
            return 0
        self._preface_due = False
        return len(preface)

    def _on_frames(self, data: bytes, position: int) -> int:
        """Handles all complete frames from `position` on, and returns the position after them."""
        if self._preface_due:
            return position
        end, unpack, handlers = len(data), FRAME_HEADER.unpack_from, self._handlers
        while end - position >= FRAME_HEADER_BYTES:
            upper, lower, kind, flags, stream_id = unpack(data, position)
            stop = position + FRAME_HEADER_BYTES + (upper << 8 | lower)
            if stop - position > _FRAME_MAX:
                raise ConnectionViolation(FRAME_SIZE_ERROR, f"a frame of {upper << 8 | lower} bytes")
            if stop > end:
                break
            payload = data[position + FRAME_HEADER_BYTES : stop]
            position = stop
            if self._required_frame is not None and kind != self._required_frame:
                raise ConnectionViolation(
                    PROTOCOL_ERROR, f"a frame of kind {kind} where one of {self._required_frame} is due"
                )
            try:
                if kind < len(handlers):
                    handlers[kind](flags, stream_id & WINDOW_MAX, payload)
                else:
                    self._floods.count_control_frame()  # §4.1: unknown frames are ignored
            except StreamViolation as violation:
                self._on_stream_violation(violation)
        return position

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handles a DATA frame. Raises: `StreamViolation`, `ConnectionViolation`."""
        length = len(payload)
        self._window -= length
        if self._window < 0:
            raise ConnectionViolation(FLOW_CONTROL_ERROR, "DATA beyond the connection's window")
        stream = self.streams.get(stream_id)
        if stream is None:
            self._on_closed_stream(stream_id)
            return
        if stream.remote_ended:
            raise StreamViolation(stream_id, STREAM_CLOSED, "DATA after END_STREAM")
        if not stream.headers_received:
            raise StreamViolation(stream_id, PROTOCOL_ERROR, "DATA before HEADERS")
        stream.receive_window -= length
        if stream.receive_window < 0:
            raise StreamViolation(stream_id, FLOW_CONTROL_ERROR, "DATA beyond the stream's window")
        ended = bool(flags & frames.END_STREAM)
        if flags & frames.PADDED:
            payload = _unpadded(payload)
            if not ended:
                # Padding counts against the window (§6.1), and the layer above never sees it: give it back here.
                padding = length - len(payload)
                stream.receive_window += padding
                self.sender.out.append(frames.window_update(stream_id, padding))
        if stream.length_left is not None:
            check_content_length(stream, len(payload), ended)
        if ended:
            stream.remote_ended = True
        elif not payload:
            self._floods.count_control_frame()
        events = self._events
        if events and type(head := events[-1]) is HeadersReceived and head.stream is stream and not head.data:
            head.data, head.ended = payload, ended
        else:
            events.append(DataReceived(stream, payload, ended))
        if ended:
            self._on_remote_ended(stream)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Decodes the block of a HEADERS frame, or keeps it until CONTINUATION frames complete it."""
        if flags & (frames.PADDED | frames.PRIORITY_FIELDS):
            if flags & frames.PADDED:
                payload = _unpadded(payload)
            if flags & frames.PRIORITY_FIELDS:
                if len(payload) < 5:
                    raise ConnectionViolation(FRAME_SIZE_ERROR, "HEADERS with a truncated priority")
                payload = payload[5:]
        ended = bool(flags & frames.END_STREAM)
        if flags & frames.END_HEADERS:
            self._on_header_block(stream_id, payload, ended)
        else:
            self._block = _HeaderBlock(stream_id, ended, payload)
            self._required_frame = frames.CONTINUATION

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Extends the unfinished header block. Raises: `ConnectionViolation` if there is none, or it is too large."""
        block = self._block
        if block is None or stream_id != block.stream_id:
            raise ConnectionViolation(PROTOCOL_ERROR, "CONTINUATION without its HEADERS")
        block.data += payload
        block.continuations += 1
        if len(block.data) > self._limits.header_list_bytes_max or block.continuations > CONTINUATIONS_MAX:
            # It cannot be skipped: without it the compression state is lost.
            raise ConnectionViolation(ENHANCE_YOUR_CALM, "a header block is too large")
        if flags & frames.END_HEADERS:
            self._block = self._required_frame = None
            self._on_header_block(stream_id, block.data, block.ended)

    def _on_header_block(self, stream_id: int, block: bytes, ended: bool) -> None:
        """Decodes and handles a complete header block. Raises: `ConnectionViolation` if it cannot be decoded."""
        try:
            headers = self._decoder.decode(block)
        except HpackError as error:
            raise ConnectionViolation(COMPRESSION_ERROR, str(error)) from None
        self._on_header_list(stream_id, headers, ended)

    def _on_priority(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Validates and counts a PRIORITY frame, and otherwise ignores it."""
        self._floods.count_control_frame()
        if not stream_id:
            raise ConnectionViolation(PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != 5:
            if self._is_idle(stream_id):
                # §6.4: a stream that is idle cannot be reset.
                raise ConnectionViolation(FRAME_SIZE_ERROR, "PRIORITY must have five bytes")
            raise StreamViolation(stream_id, FRAME_SIZE_ERROR, "PRIORITY must have five bytes")

    def _on_rst_stream(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Closes a stream that the peer has reset. Raises: `ConnectionViolation` for a malformed frame or a flood."""
        if len(payload) != 4:
            raise ConnectionViolation(FRAME_SIZE_ERROR, "RST_STREAM must have four bytes")
        if self._is_idle(stream_id):
            raise ConnectionViolation(PROTOCOL_ERROR, f"RST_STREAM on stream {stream_id}, which is idle")
        self._floods.count_reset()
        stream = self.streams.pop(stream_id, None)
        if stream is not None:
            self.sender.discard(stream)
            stream.remote_ended = True
            self._on_reset(stream, int.from_bytes(payload, "big"))

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Applies and acknowledges the peer's SETTINGS. Raises: `ConnectionViolation` if they are invalid."""
        if stream_id:
            raise ConnectionViolation(PROTOCOL_ERROR, "SETTINGS on a stream")
        if len(payload) % 6 or (flags & frames.ACK and payload):
            raise ConnectionViolation(FRAME_SIZE_ERROR, f"SETTINGS of {len(payload)} bytes")
        self._floods.count_settings()
        if flags & frames.ACK:
            return
        if self._required_frame == frames.SETTINGS:
            self._required_frame = None
            self.peer_streams_max = WINDOW_MAX  # unless it says otherwise now
        initial_window = self.sender.initial_window
        for setting, value in frames.settings_of(payload):
            if setting == frames.INITIAL_WINDOW_SIZE:
                if value > WINDOW_MAX:
                    raise ConnectionViolation(FLOW_CONTROL_ERROR, f"invalid initial window size {value}")
                initial_window = value
            elif setting == frames.MAX_FRAME_SIZE:
                if not frames.FRAME_BYTES_DEFAULT <= value <= frames.FRAME_BYTES_CEILING:
                    raise ConnectionViolation(PROTOCOL_ERROR, f"invalid maximum frame size {value}")
                # The value is not used: larger frames would only let one stream delay the others for longer.
            elif setting == frames.HEADER_TABLE_SIZE:
                self.sender.on_table_size(value)
            elif setting == frames.ENABLE_PUSH and value > self._enable_push_max:
                raise ConnectionViolation(PROTOCOL_ERROR, f"ENABLE_PUSH is {value}")
            elif setting == frames.MAX_CONCURRENT_STREAMS:
                self.peer_streams_max = value
        # §6.5.3: the ACK goes before the DATA that now fits, because a peer may enforce its old windows until it reads
        # it.
        self.sender.out.append(frames.frame(frames.SETTINGS, frames.ACK, 0, b""))
        if initial_window != self.sender.initial_window:
            # Once for each frame, however often the frame says it: it touches every stream.
            self.sender.on_initial_window(initial_window, list(self.streams.values()))

    def _on_push_promise(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Rejects a PUSH_PROMISE frame with `ConnectionViolation`, because neither end uses server push."""
        # A client never pushes (§8.4), and a server was told not to.
        raise ConnectionViolation(PROTOCOL_ERROR, "server push is not supported")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Answers a PING, or reports its acknowledgement. Raises: `ConnectionViolation` for a bad frame or a flood."""
        if stream_id:
            raise ConnectionViolation(PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise ConnectionViolation(FRAME_SIZE_ERROR, "PING must have eight bytes")
        self._floods.count_control_frame()
        if flags & frames.ACK:
            self._events.append(PingAcknowledged(payload))
        else:
            self.sender.out.append(frames.frame(frames.PING, frames.ACK, 0, payload))

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handles a GOAWAY frame. Raises: `ConnectionViolation` if it is malformed."""
        if stream_id:
            raise ConnectionViolation(PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise ConnectionViolation(FRAME_SIZE_ERROR, "GOAWAY must have at least eight bytes")
        self._floods.count_control_frame()
        last_stream_id, code = frames.goaway_of(payload)
        self._on_peer_goaway(last_stream_id, code, payload[8:])

    def _on_window_update(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Widens a send window, and sends the data that now fits. Raises: `StreamViolation`, `ConnectionViolation`."""
        if len(payload) != 4:
            raise ConnectionViolation(FRAME_SIZE_ERROR, "WINDOW_UPDATE must have four bytes")
        self._floods.count_window_update()
        increment = int.from_bytes(payload, "big") & WINDOW_MAX
        if not stream_id:
            if not increment:
                raise ConnectionViolation(PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0")
            self.sender.on_window_update(increment)
            return
        stream = self.streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise ConnectionViolation(PROTOCOL_ERROR, f"WINDOW_UPDATE on stream {stream_id}, which is idle")
            return  # §5.1: it may have been under way when the stream ended
        if not increment:
            raise StreamViolation(stream_id, PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0")
        self.sender.on_stream_window_update(stream, increment)

    # --- Hooks for the server's and the client's end ------------------------------------------------------------------

    def _is_idle(self, stream_id: int) -> bool:
        """Returns whether the stream was never opened (RFC 9113 §5.1). That includes id 0 and all even ids, because
        servers here do not push.
        """
        return stream_id > self._last_stream_id or not stream_id & 1

    def _last_peer_stream_id(self) -> int:
        """Returns the stream id for a GOAWAY: the highest that the peer has opened and this end has not ignored."""
        raise NotImplementedError

    def _is_ignored(self, stream_id: int) -> bool:
        """Returns whether frames on this stream, which is not open, are dropped silently instead of causing a reset."""
        return False

    def _on_header_list(self, stream_id: int, headers: HeaderList, ended: bool) -> None:
        """Handles the decoded headers or trailers of a stream. `ended` is their END_STREAM flag."""
        raise NotImplementedError

    def _on_remote_ended(self, stream: Http2Stream) -> None:
        """Handles the peer's END_STREAM on `stream`."""
        raise NotImplementedError

    def _on_local_ended(self, stream: Http2Stream) -> None:
        """Is called when this end has queued its END_STREAM on `stream`."""
        raise NotImplementedError

    def _on_reset(self, stream: Http2Stream, code: int) -> None:
        """Handles the peer's RST_STREAM on a stream, which has already been removed from `streams`."""
        raise NotImplementedError

    def _on_peer_goaway(self, last_stream_id: int, code: int, reason: bytes) -> None:
        """Handles a valid GOAWAY frame from the peer."""
        raise NotImplementedError

    # --- Errors -------------------------------------------------------------------------------------------------------

    def _on_closed_stream(self, stream_id: int) -> None:
        """Raises a violation for DATA on a closed stream, unless this end has just reset it or ignores it."""
        if self._is_idle(stream_id):
            raise ConnectionViolation(PROTOCOL_ERROR, f"DATA on stream {stream_id}, which is idle")
        if stream_id not in self._recently_reset and not self._is_ignored(stream_id):
            raise StreamViolation(stream_id, STREAM_CLOSED, "DATA on a closed stream")

    def _on_stream_violation(self, violation: StreamViolation) -> None:
        """Resets the faulty stream and reports that. Raises: `ConnectionViolation` after too many resets."""
        self._floods.count_reset()
        stream = self.streams.pop(violation.stream_id, None)
        if stream is not None:
            self.sender.discard(stream)
            self._events.append(StreamReset(stream, violation.code))
        self._write_reset(violation.stream_id, violation.code)

    def _write_reset(self, stream_id: int, code: int) -> None:
        """Queues an RST_STREAM, and remembers the stream so that frames still in flight on it are ignored."""
        self.sender.out.append(frames.rst_stream(stream_id, code))
        self._recently_reset[stream_id] = None
        if len(self._recently_reset) > self._recently_reset_max:
            del self._recently_reset[next(iter(self._recently_reset))]

    def _end(self, code: int, reason: str) -> None:
        """Reports all open streams as reset and the connection as ended, and queues a GOAWAY."""
        self._ended = True
        # Both hold methods of this connection, which only a garbage collection could then free.
        self._handlers, self.sender.on_end = (), None
        for stream in self.streams.values():
            self.sender.discard(stream)
            self._events.append(StreamReset(stream, code))
        self.streams.clear()
        self._events.append(ConnectionEnded(code, reason))
        self.sender.out.append(frames.goaway(self._last_peer_stream_id(), code, reason.encode()))

    def _refill_window(self) -> None:
        """Queues a WINDOW_UPDATE that restores the connection's receive window to its full size."""
        self.sender.out.append(frames.window_update(0, self._window_full - self._window))
        self._window = self._window_full


def check_content_length(stream: Http2Stream, received: int, ended: bool) -> None:
    """Counts `received` bytes of the body against the stream's `content-length`.

    Raises: `StreamViolation` if the body is too long, or has ended too short (RFC 9113 §8.1.1).
    """
    assert stream.length_left is not None, f"stream {stream.id} has no content-length"
    stream.length_left -= received
    if stream.length_left < 0 or (ended and stream.length_left):
        raise StreamViolation(stream.id, PROTOCOL_ERROR, "the length of DATA does not match content-length")


def expect_content_length(stream: Http2Stream, headers: HeaderList, ended: bool) -> None:
    """Records the stream's `content-length`, if any. Raises: `StreamViolation` if it announces a body, but the stream
    has `ended`.
    """
    if headers.content_length is not None:
        stream.length_left = headers.content_length
        check_content_length(stream, 0, ended)


def accept_trailers(stream: Http2Stream, headers: HeaderList, ended: bool) -> None:
    """Validates a stream's second header block as its trailers, and marks the peer's side as ended (RFC 9113 §8.1).
    Raises: `StreamViolation` if they are invalid or do not end the stream.
    """
    problem = "a second header block that does not end the stream" if not ended else validate_trailers(headers.fields)
    if problem:
        raise StreamViolation(stream.id, PROTOCOL_ERROR, problem)
    if stream.length_left is not None:
        check_content_length(stream, 0, ended)
    stream.remote_ended = True


@dataclass(slots=True)
class _HeaderBlock:
    """A header block that is being reassembled from a HEADERS frame and its CONTINUATION frames."""

    stream_id: int
    ended: bool
    data: bytes
    continuations: int = 0


def _unpadded(payload: bytes) -> bytes:
    """Strips the padding of a frame's payload (RFC 9113 §6.1). Raises: `ConnectionViolation` if it is malformed."""
    if not payload:
        raise ConnectionViolation(FRAME_SIZE_ERROR, "a padded frame without the padding's length")  # §4.2
    if payload[0] >= len(payload):
        raise ConnectionViolation(PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - payload[0]]
