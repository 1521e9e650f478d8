"""The sending half of an HTTP/2 connection: outgoing frames, flow control, and the data that waits for a window.

    respond, request ─── fits ──────────────────► out ─► one write
       └ does not fit, or send_data ─► queue of the stream ─► round robin over the streams ─► out

Rules of this file:
- A complete response that fits the windows, as nearly all do, is sent in one piece and touches no queue.
- Streams that have queued data and an open window take turns, one frame each, so that a large response delays no other
  (§5.2.1). A stream whose window is closed is skipped until its WINDOW_UPDATE.
- `writable` is the transport's back-pressure, and acts like a closed connection window. Control frames still pass; the
  flood limits of the receiving half bound their number.
- Queued bytes are counted in `unsent`, so that the owner can bound memory.

Section numbers refer to RFC 9113.
"""

import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.net.http2 import frames
from raftcache.net.http2.errors import FLOW_CONTROL_ERROR, ConnectionViolation, StreamViolation
from raftcache.net.http2.frames import DATA, END_HEADERS, END_STREAM, HEADERS, WINDOW_DEFAULT, WINDOW_MAX
from raftcache.net.http2.hpack import Fields, HpackEncoder
from raftcache.net.http2.stream import Http2Stream

_FRAME_PREFIX: Final = struct.Struct(">HBH").pack
"""Packs a frame header up to the stream id: the length (upper 16 bits, lower 8 bits), and type and flags."""
_HEADERS_ON: Final = HEADERS << 8 | END_HEADERS
_HEADERS_LAST: Final = HEADERS << 8 | END_HEADERS | END_STREAM
_DATA_ON: Final = DATA << 8
_DATA_LAST: Final = DATA << 8 | END_STREAM

OUT_BYTES_MAX: Final = 1 << 20
"""The most bytes of DATA in one write to the transport. The transport can signal back-pressure only after a write."""


@dataclass(frozen=True, slots=True, eq=False)
class ResponseTemplate:
    """The headers and trailers that many responses share. A connection caches their encoded frames."""

    head: Fields
    trailers: Fields


@dataclass(frozen=True, slots=True, eq=False)
class RequestTemplate:
    """The headers that many requests share. A connection caches their encoded frame for each template."""

    head: Fields


TEMPLATES_KEPT_MAX: Final = 256
"""The number of request templates whose frames a connection caches, enough for all methods with their usual timeouts. A
full cache is cleared.
"""


class Http2Sender:
    """Encodes frames into `out`, and queues the data that flow control does not allow yet."""

    def __init__(self, on_end: Callable[[Http2Stream], None]) -> None:
        """`on_end(stream)` is called after the last frame of a stream was produced."""
        self.on_end: Callable[[Http2Stream], None] | None = on_end
        self.out: list[bytes] = []
        """The encoded frames that wait to be written to the transport, in order."""
        self._out_free_bytes = OUT_BYTES_MAX
        """The bytes of DATA that may still be added to `out` before it must be written."""
        self.window = WINDOW_DEFAULT
        """The bytes of DATA that this end may still send on the connection."""
        self.initial_window = WINDOW_DEFAULT
        """The send window with which new streams begin, which is the peer's SETTINGS_INITIAL_WINDOW_SIZE."""
        self.writable = True
        self.unsent = 0
        """The bytes of DATA that wait in the queues of all streams."""
        self.finished = 0
        """The number of streams that this side has ended. Flood protection counts them as useful work."""
        self.framed_bytes = 0
        """The total bytes of DATA sent through the streams' queues, as all large messages are. The number of
        WINDOW_UPDATE frames that the peer is allowed to send grows with this total.
        """
        self.taken: list[Http2Stream] = []
        """The streams that have sent a whole chunk of `send_data`. The layer above reads and empties this list."""
        self._encoder = HpackEncoder()
        self._sendable: deque[Http2Stream] = deque()
        """The streams that have queued data and an open window, in round-robin order."""
        self._response_frames: dict[ResponseTemplate, tuple[bytes, bytes, bytes, bytes]] = {}
        """Maps a response template to its encoded (header frame prefix, header block, trailer frame prefix, trailer
        block). The stream id goes after each prefix. They are valid until the HPACK encoder's table changes.
        """
        self._response_frames_version = 0
        self._request_frames: dict[RequestTemplate, tuple[bytes, bytes]] = {}
        """Maps a request template to its encoded (frame prefix, header block); the stream id goes between them. They
        are valid until the HPACK encoder's table changes.
        """
        self._request_frames_version = 0

    # --- The interface for the layer above ----------------------------------------------------------------------------

    def respond(self, stream: Http2Stream, template: ResponseTemplate, body: bytes) -> None:
        """Sends a complete response: the template's headers, `body`, and the template's trailers."""
        length = len(body)
        if not self._can_send_now(stream, length):
            self.respond_in_chunks(stream, template, [body])
            return
        self.window -= length
        self._out_free_bytes -= length
        framed = (
            self._response_frames.get(template)
            if self._response_frames_version == self._encoder.table_version
            else None
        )
        before, block, before_last, block_last = framed or self._encode_response_frames(template)
        stream_id = stream.id.to_bytes(4, "big")
        prefix = _FRAME_PREFIX(length >> 8, length & 0xFF, _DATA_ON)
        self.out.append(
            b"".join((before, stream_id, block, prefix, stream_id, body, before_last, stream_id, block_last))
        )
        self._finish(stream)

    def respond_in_chunks(self, stream: Http2Stream, template: ResponseTemplate, chunks: list[bytes]) -> None:
        """Sends a complete response whose body consists of `chunks`, without joining them first."""
        self.send_headers(stream, template.head)
        self.send_data(stream, chunks)
        self.end(stream, template.trailers)

    def request(self, stream: Http2Stream, template: RequestTemplate, body: bytes) -> None:
        """Sends a complete request: the template's headers and `body`, which ends the stream."""
        length = len(body)
        if not self._can_send_now(stream, length):
            self.send_headers(stream, template.head)
            self.send_data(stream, [body])
            self.end(stream, ())
            return
        self.window -= length
        self._out_free_bytes -= length
        framed = (
            self._request_frames.get(template) if self._request_frames_version == self._encoder.table_version else None
        )
        before, block = framed or self._encode_request_frame(template)
        stream_id = stream.id.to_bytes(4, "big")
        prefix = _FRAME_PREFIX(length >> 8, length & 0xFF, _DATA_LAST)
        self.out.append(b"".join((before, stream_id, block, prefix, stream_id, body)))
        self._finish(stream)

    def _can_send_now(self, stream: Http2Stream, length: int) -> bool:
        """Returns whether a body of `length` bytes can bypass the queues."""
        return (
            length <= self.window
            and length <= self._out_free_bytes
            and length <= stream.send_window
            and length <= frames.FRAME_BYTES_DEFAULT
            and self.writable
            and not self._sendable
        )

    def send_headers(self, stream: Http2Stream, fields: Fields, *, end: bool = False) -> None:
        """Sends a header block on the stream. With `end`, it also ends this side of the stream."""
        block = self._encoder.encode(fields)
        self.out.append(frames.headers(stream.id, block, end_stream=end, frame_bytes_max=frames.FRAME_BYTES_DEFAULT))
        if end:
            self._finish(stream)

    def send_data(self, stream: Http2Stream, chunks: list[bytes]) -> None:
        """Sends `chunks` as DATA. Each is counted in `stream.chunks_taken` once all of it is sent."""
        assert stream.trailers is None, f"DATA behind the trailers of stream {stream.id}"
        assert not stream.local_ended, f"DATA after the end of stream {stream.id}"
        if stream.queue is None:
            stream.queue = deque()
        stream.queue.extend(chunks)
        self.unsent += sum(map(len, chunks))
        self._schedule(stream)
        self._send_queued()

    def end(self, stream: Http2Stream, trailers: Fields) -> None:
        """Ends the stream once its queued data is sent. `trailers` is empty if this side is sending a request."""
        assert not stream.local_ended, f"stream {stream.id} is ended twice"
        if stream.queue:
            stream.trailers = trailers
        else:
            self._send_end(stream, trailers)

    def discard(self, stream: Http2Stream) -> None:
        """Drops the queued data of a stream that was reset, and marks this side of it as ended."""
        if stream.queue:
            self.unsent -= sum(map(len, stream.queue))
            stream.queue.clear()
        if stream.scheduled:
            self._sendable.remove(stream)
            stream.scheduled = False
        stream.local_ended = True

    # --- Windows ------------------------------------------------------------------------------------------------------

    def on_window_update(self, increment: int) -> None:
        """Widens the connection's window, and sends what now fits. Raises: `ConnectionViolation` on overflow."""
        self.window += increment
        if self.window > WINDOW_MAX:
            raise ConnectionViolation(FLOW_CONTROL_ERROR, "the connection's window has grown beyond 2**31-1")
        self._send_queued()

    def on_stream_window_update(self, stream: Http2Stream, increment: int) -> None:
        """Widens one stream's window, and sends what now fits. Raises: `StreamViolation` on overflow."""
        stream.send_window += increment
        if stream.send_window > WINDOW_MAX:
            raise StreamViolation(stream.id, FLOW_CONTROL_ERROR, "the stream's window has grown beyond 2**31-1")
        if stream.queue:
            self._schedule(stream)
            self._send_queued()

    def on_initial_window(self, size: int, streams: list[Http2Stream]) -> None:
        """Applies the peer's new SETTINGS_INITIAL_WINDOW_SIZE to the send windows of all `streams` (RFC 9113 §6.9.2).
        Raises: `ConnectionViolation` if one overflows.
        """
        difference, self.initial_window = size - self.initial_window, size
        for stream in streams:
            stream.send_window += difference
            if stream.send_window > WINDOW_MAX:
                raise ConnectionViolation(FLOW_CONTROL_ERROR, "a stream's window has grown beyond 2**31-1")
            if stream.queue:
                self._schedule(stream)
        self._send_queued()

    def on_table_size(self, size: int) -> None:
        """Applies the peer's SETTINGS_HEADER_TABLE_SIZE to the HPACK encoder."""
        self._encoder.resize(size)

    def set_writable(self, writable: bool) -> None:
        """Pauses or resumes the sending of DATA, according to whether the transport's write buffer has space."""
        self.writable = writable
        if writable:
            self._send_queued()

    def data_to_send(self) -> bytes:
        """Removes and returns the next bytes to write. The caller repeats this until the result is empty."""
        if self._sendable:
            self._send_queued()
        out = self.out
        data = b"".join(out) if len(out) != 1 else out[0]
        out.clear()
        self._out_free_bytes = OUT_BYTES_MAX
        return data

    # --- Round robin over the queues ----------------------------------------------------------------------------------

    def _schedule(self, stream: Http2Stream) -> None:
        """Adds a stream to the round robin, unless it is there already or its window is closed."""
        if not stream.scheduled and stream.send_window > 0:
            stream.scheduled = True
            self._sendable.append(stream)

    def _send_queued(self) -> None:
        """Sends queued DATA, one frame per stream in turn, until the queues are empty or flow control stops it."""
        while self._sendable and self.window > 0 and self._out_free_bytes > 0 and self.writable:
            stream = self._sendable.popleft()
            if stream.send_window > 0:
                self._send_frame(stream)
            if stream.queue and stream.send_window > 0:
                self._sendable.append(stream)
                continue
            stream.scheduled = False
            if not stream.queue and stream.trailers is not None:
                self._send_end(stream, stream.trailers)

    def _send_frame(self, stream: Http2Stream) -> None:
        """Sends one DATA frame with as much of the stream's queue as fits."""
        queue = stream.queue
        assert queue, f"stream {stream.id} is in the round with nothing to send"
        size_max = min(self.window, stream.send_window, frames.FRAME_BYTES_DEFAULT)
        parts: list[bytes | memoryview] = []
        left = size_max
        while queue and left:
            chunk = queue[0]
            if len(chunk) > left:
                rest = memoryview(chunk)  # a large chunk must not be copied again for each of its frames
                queue[0] = rest[left:]
                parts.append(rest[:left])
                left = 0
            else:
                parts.append(queue.popleft())
                left -= len(chunk)
                if not stream.chunks_taken:
                    self.taken.append(stream)
                stream.chunks_taken += 1
        payload = b"".join(parts)
        self.window -= len(payload)
        self._out_free_bytes -= len(payload)
        self.framed_bytes += len(payload)
        stream.send_window -= len(payload)
        self.unsent -= len(payload)
        self.out.append(frames.frame(DATA, 0, stream.id, payload))

    def _send_end(self, stream: Http2Stream, trailers: Fields) -> None:
        """Ends this side of a stream with `trailers`, or with an empty DATA frame if there are none."""
        if trailers:
            self.send_headers(stream, trailers, end=True)
        else:
            self.out.append(frames.frame(DATA, END_STREAM, stream.id, b""))
            self._finish(stream)

    def _finish(self, stream: Http2Stream) -> None:
        """Records that this end has sent the stream's last frame, and tells the connection."""
        stream.local_ended = True
        self.finished += 1
        if self.on_end is not None:
            self.on_end(stream)

    def _encode_response_frames(self, template: ResponseTemplate) -> tuple[bytes, bytes, bytes, bytes]:
        """Encodes a response template as (header frame prefix, header block, trailer frame prefix, trailer block). The
        result is cached unless encoding changed the HPACK table.
        """
        before = self._encoder.table_version
        block, block_last = self._encoder.encode(template.head), self._encoder.encode(template.trailers)
        framed = (
            _FRAME_PREFIX(len(block) >> 8, len(block) & 0xFF, _HEADERS_ON),
            block,
            _FRAME_PREFIX(len(block_last) >> 8, len(block_last) & 0xFF, _HEADERS_LAST),
            block_last,
        )
        if self._response_frames_version != self._encoder.table_version:
            self._response_frames.clear()
            self._response_frames_version = self._encoder.table_version
        if before == self._encoder.table_version:
            self._response_frames[template] = framed
        return framed

    def _encode_request_frame(self, template: RequestTemplate) -> tuple[bytes, bytes]:
        """Encodes a request template as (frame prefix, header block); the stream id goes between them. The result is
        cached unless encoding changed the HPACK table.
        """
        before = self._encoder.table_version
        block = self._encoder.encode(template.head)
        assert len(block) <= frames.FRAME_BYTES_DEFAULT, f"a request's head of {len(block)} bytes"
        framed = (_FRAME_PREFIX(len(block) >> 8, len(block) & 0xFF, _HEADERS_ON), block)
        if (
            self._request_frames_version != self._encoder.table_version
            or len(self._request_frames) >= TEMPLATES_KEPT_MAX
        ):
            self._request_frames.clear()
            self._request_frames_version = self._encoder.table_version
        if before == self._encoder.table_version:
            self._request_frames[template] = framed
        return framed
