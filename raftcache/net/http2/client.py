"""The client's end of an HTTP/2 connection.

    open ─► sender.request ─► ... ─► HeadersReceived, DataReceived, TrailersReceived
                                 └─► StreamReset, StreamRefused

It sends the preface, and opens no more streams than the server allows. Streams that a GOAWAY declares unprocessed are
reported as *refused*, not as reset: they had no effect and may be retried (§6.8, §8.7). A stream ends when the response
is complete, even if part of the request is unsent (§8.1).

Successful responses look alike: the same headers, one DATA frame, the same trailers. After one was parsed frame by
frame, later ones are compared with it as a whole (`_ResponsePattern`), and parsed only if they differ.

A server is held to the same limits as a client: on header lists, frames, windows and floods. Section numbers refer to
RFC 9113.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.net.http2 import frames
from raftcache.net.http2.connection import Http2Connection, Http2Limits, accept_trailers, expect_content_length
from raftcache.net.http2.errors import NO_ERROR, PROTOCOL_ERROR, REFUSED_STREAM, ConnectionViolation, StreamViolation
from raftcache.net.http2.frames import FRAME_HEADER, FRAME_HEADER_BYTES, WINDOW_MAX
from raftcache.net.http2.headers import validate_response
from raftcache.net.http2.hpack import HeaderList, HpackDecoder
from raftcache.net.http2.stream import (
    GoawayReceived,
    HeadersReceived,
    Http2Stream,
    StreamRefused,
    StreamReset,
    TrailersReceived,
)

STREAM_ID_MAX: Final = WINDOW_MAX
"""The highest stream id. A connection that has used it must be replaced (RFC 9113 §5.1.1)."""


@dataclass(frozen=True, slots=True)
class _ResponsePattern:
    """The header and trailer frames of a typical response, by which later ones are recognised without parsing."""

    table_version: int
    """The version of the HPACK decoder's table for which this pattern is valid."""
    before: bytes
    """The first five bytes of the response's HEADERS frame, which precede the stream id."""
    block: bytes
    """The encoded header block of the response's HEADERS frame."""
    before_last: bytes
    block_last: bytes
    """The encoded header block of the trailers. `before_last` is the first five bytes of their frame."""
    head: HeaderList
    trailers: HeaderList


class Http2ClientConnection(Http2Connection):
    """The client's end of an HTTP/2 connection, as a state machine without I/O. It keeps the encoded headers and
    trailers of one response as a *pattern*, by which it recognises later responses without parsing them.
    """

    _enable_push_max = 0
    _recently_reset_max = 4_000
    """How many reset streams are remembered. It is high because a client may cancel many calls at once, and their
    responses still arrive.
    """

    def __init__(self, limits: Http2Limits, now_ns: int) -> None:
        settings = {
            frames.ENABLE_PUSH: 0,
            frames.INITIAL_WINDOW_SIZE: limits.stream_window,
            frames.MAX_HEADER_LIST_SIZE: limits.header_list_bytes_max,
        }
        decoder = HpackDecoder(limits.header_list_bytes_max)
        super().__init__(limits, now_ns, [frames.PREFACE, frames.settings(settings)], decoder)
        self._pattern: _ResponsePattern | None = None
        self._blocks = (b"", b"")
        """The last two encoded header blocks that were received."""
        self.draining = False
        """Whether no new stream may be opened, because the server has sent GOAWAY or the stream ids are used up."""

    @property
    def streams_available(self) -> int:
        """The number of further streams that may be opened now."""
        if self.draining or self._ended:
            return 0
        return self.peer_streams_max - len(self.streams)

    @property
    def last_stream_id(self) -> int:
        """The id of the stream that was opened last, or 0 if none was."""
        return self._last_stream_id

    def open(self) -> Http2Stream:
        """Returns a new stream, whose request must be sent at once, because ids must ascend on the wire."""
        assert self.streams_available > 0, f"{len(self.streams)} streams are open, leaving: {self.draining}"
        self._last_stream_id = stream_id = self._last_stream_id + 2 if self._last_stream_id else 1
        stream = self.streams[stream_id] = Http2Stream(
            stream_id, self.sender.initial_window, self._limits.stream_window, False
        )
        self.draining = stream_id == STREAM_ID_MAX
        return stream

    def _on_frames(self, data: bytes, position: int) -> int:
        """Handles the complete frames from `position` on, and returns the position after them. Leading responses that
        match the saved pattern need no parsing.
        """
        pattern = self._pattern
        if (
            pattern is not None
            and self._required_frame is None
            and pattern.table_version == self._decoder.table_version
        ):
            position = self._on_matching_responses(data, position, pattern)
        return position if position == len(data) else super()._on_frames(data, position)

    def _on_matching_responses(self, data: bytes, position: int, pattern: _ResponsePattern) -> int:
        """Handles the complete responses at `position` that match `pattern`, and returns the position after them."""
        before, block, before_last, block_last = pattern.before, pattern.block, pattern.before_last, pattern.block_last
        head_bytes, last_bytes = FRAME_HEADER_BYTES + len(block), FRAME_HEADER_BYTES + len(block_last)
        end, streams, events, unpack = len(data), self.streams, self._events, FRAME_HEADER.unpack_from
        while position + head_bytes + FRAME_HEADER_BYTES <= end:
            second = position + head_bytes
            upper, lower, kind, flags, stream_id = unpack(data, second)
            length = upper << 8 | lower
            first = second + FRAME_HEADER_BYTES
            third = first + length
            stop = third + last_bytes
            stream, id_bytes = streams.get(stream_id), data[second + 5 : first]
            if (
                stream is None
                or kind != frames.DATA
                or flags
                or data[position:second] != before + id_bytes + block
                or data[third:stop] != before_last + id_bytes + block_last
                or stream.headers_received
                or not stream.local_ended
                or not 0 < length <= min(frames.FRAME_BYTES_DEFAULT, stream.receive_window, self._window)
            ):
                break
            stream.headers_received = stream.remote_ended = True
            self._window -= length
            del streams[stream_id]
            events.append(HeadersReceived(stream, pattern.head, data[first:third], True, pattern.trailers))
            position = stop
        return position

    def _on_header_block(self, stream_id: int, block: bytes, ended: bool) -> None:
        """Decodes a header block, and keeps its encoded bytes, which may become part of the pattern."""
        self._blocks = (self._blocks[1], block)
        super()._on_header_block(stream_id, block, ended)

    def _learn_pattern(self, head: HeaderList, trailers: HeaderList) -> None:
        """Saves the headers and trailers of the response just received as the pattern, if they are suitable."""
        block, block_last = self._blocks
        if head.content_length is not None:
            return  # the fast path does not check content-length
        # Both blocks must still decode to the same lists. A block that changes the table is never cached.
        if self._decoder.cached(block) is head and self._decoder.cached(block_last) is trailers:
            before = frames.headers(0, block, end_stream=False, frame_bytes_max=frames.FRAME_BYTES_DEFAULT)[:5]
            last = frames.headers(0, block_last, end_stream=True, frame_bytes_max=frames.FRAME_BYTES_DEFAULT)[:5]
            self._pattern = _ResponsePattern(
                self._decoder.table_version, before, block, last, block_last, head, trailers
            )

    def _last_peer_stream_id(self) -> int:
        """Returns the last stream id for the client's GOAWAY, which is always 0 because a server opens no streams."""
        return 0

    def _on_header_list(self, stream_id: int, headers: HeaderList, ended: bool) -> None:
        """Reports the headers or the trailers of a response, and skips interim (1xx) responses.

        Raises: `StreamViolation` or `ConnectionViolation` if the block breaks the protocol.
        """
        stream = self.streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise ConnectionViolation(PROTOCOL_ERROR, f"HEADERS on stream {stream_id}, which is idle")
            # §5.1: the response may have been in flight when this end reset the stream.
            if stream_id not in self._recently_reset:
                self._floods.count_control_frame()
            return
        if headers.too_large:
            raise StreamViolation(stream_id, PROTOCOL_ERROR, "a header list that is too large")
        if stream.headers_received:
            self._on_trailers(stream, headers, ended)
            return
        if headers.error is None:
            headers.error = validate_response(headers)
        if headers.error:
            raise StreamViolation(stream_id, PROTOCOL_ERROR, headers.error)
        if headers.fields[0][1][:1] == b"1":  # §8.1: any number of these may come before the response
            if ended:
                raise StreamViolation(stream_id, PROTOCOL_ERROR, "an interim response that ends the stream")
            self._floods.count_control_frame()
            return
        expect_content_length(stream, headers, ended)
        stream.headers_received = True
        self._events.append(HeadersReceived(stream, headers, b"", ended))
        if ended:
            stream.remote_ended = True
            self._on_remote_ended(stream)

    def _on_trailers(self, stream: Http2Stream, headers: HeaderList, ended: bool) -> None:
        """Reports the trailers and closes the stream. If the last event is this stream's `HeadersReceived`, the
        trailers are added to it.
        """
        accept_trailers(stream, headers, ended)
        events = self._events
        if events and type(head := events[-1]) is HeadersReceived and head.stream is stream:
            head.trailers, head.ended = headers, True
            if self._pattern is None or self._pattern.table_version != self._decoder.table_version:
                self._learn_pattern(head.headers, headers)
        else:
            events.append(TrailersReceived(stream, headers))
        self._on_remote_ended(stream)

    def _on_remote_ended(self, stream: Http2Stream) -> None:
        """Closes a stream whose response is complete. If the request is still being sent, it also resets the stream."""
        del self.streams[stream.id]
        if not stream.local_ended:
            self.sender.discard(stream)
            self._write_reset(stream.id, NO_ERROR)

    def _on_local_ended(self, stream: Http2Stream) -> None:
        """Does nothing: after the request is sent, the stream stays open for the response."""

    def _on_reset(self, stream: Http2Stream, code: int) -> None:
        if code == REFUSED_STREAM and not stream.headers_received:
            self._events.append(StreamRefused(stream))
        else:
            self._events.append(StreamReset(stream, code))

    def _on_peer_goaway(self, last_stream_id: int, code: int, reason: bytes) -> None:
        """Reports the streams above `last_stream_id` as refused. The others still get responses (RFC 9113 §6.8)."""
        self.draining = True
        for stream in [stream for stream_id, stream in self.streams.items() if stream_id > last_stream_id]:
            del self.streams[stream.id]
            self.sender.discard(stream)
            # A stream with a partial response was processed after all, so it must not be retried.
            self._events.append(StreamReset(stream, code) if stream.headers_received else StreamRefused(stream))
        self._events.append(GoawayReceived(code, reason))
