"""The server's end of an HTTP/2 connection.

It expects the client's preface, accepts streams up to a limit, and shuts down gracefully with two GOAWAY frames (§6.8).
Section numbers refer to RFC 9113.
"""

from raftcache.net.http2 import frames
from raftcache.net.http2.connection import Http2Connection, Http2Limits, accept_trailers, expect_content_length
from raftcache.net.http2.errors import (
    NO_ERROR,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
    STREAM_CLOSED,
    ConnectionViolation,
    StreamViolation,
)
from raftcache.net.http2.frames import WINDOW_MAX
from raftcache.net.http2.headers import validate_request
from raftcache.net.http2.hpack import HeaderList, HpackDecoder
from raftcache.net.http2.stream import DataReceived, HeadersReceived, Http2Stream, StreamReset


class Http2ServerConnection(Http2Connection):
    """The server's end of an HTTP/2 connection, as a state machine without I/O."""

    _peer_preface = frames.PREFACE

    def __init__(self, limits: Http2Limits, now_ns: int) -> None:
        settings = {
            frames.MAX_CONCURRENT_STREAMS: limits.streams_max,
            frames.INITIAL_WINDOW_SIZE: limits.stream_window,
            frames.MAX_HEADER_LIST_SIZE: limits.header_list_bytes_max,
        }
        decoder = HpackDecoder(limits.header_list_bytes_max, for_requests=True)
        super().__init__(limits, now_ns, [frames.settings(settings)], decoder)
        self._accepted_max = WINDOW_MAX
        """The highest stream id that is accepted. The final GOAWAY lowers it, and later streams are ignored."""

    def send_first_goaway(self) -> None:
        """Asks the client to open no more streams. Those on their way are still accepted (RFC 9113 §6.8)."""
        self.sender.out.append(frames.goaway(WINDOW_MAX, NO_ERROR))

    def send_final_goaway(self) -> None:
        """Sends the GOAWAY that names the last accepted stream. Later streams are ignored, and the client knows that
        they had no effect.
        """
        self._accepted_max = self._last_stream_id
        self.sender.out.append(frames.goaway(self._last_stream_id, NO_ERROR))

    def _last_peer_stream_id(self) -> int:
        # §6.8: never above an earlier GOAWAY. The client may have retried the later streams elsewhere.
        return min(self._last_stream_id, self._accepted_max)

    def _is_ignored(self, stream_id: int) -> bool:
        """Returns whether the client opened this stream after the server's final GOAWAY."""
        return stream_id > self._accepted_max

    def _on_header_list(self, stream_id: int, headers: HeaderList, ended: bool) -> None:
        """Opens a new request stream, or handles the trailers of an earlier one.

        Raises: `StreamViolation` for invalid headers or too many streams; `ConnectionViolation` for a bad stream id.
        """
        if stream_id <= self._last_stream_id:
            self._on_trailers(stream_id, headers, ended)
            return
        if not stream_id & 1:
            raise ConnectionViolation(
                PROTOCOL_ERROR, f"a client opened stream {stream_id}, but client streams must have odd ids"
            )
        self._last_stream_id = stream_id
        if stream_id > self._accepted_max:
            self._floods.count_control_frame()
            return
        if headers.error is None:
            headers.error = validate_request(headers)
        if headers.error and not headers.too_large:
            raise StreamViolation(stream_id, PROTOCOL_ERROR, headers.error)
        if len(self.streams) >= self._limits.streams_max:
            raise StreamViolation(stream_id, REFUSED_STREAM, "too many streams")
        stream = Http2Stream(stream_id, self.sender.initial_window, self._limits.stream_window, ended)
        stream.headers_received = True
        stream.timeout_ns = self._decoder.timeout_ns
        stream.idempotency_key = self._decoder.idempotency_key
        expect_content_length(stream, headers, ended)
        self.streams[stream_id] = stream
        self._events.append(HeadersReceived(stream, headers, b"", ended))

    def _on_trailers(self, stream_id: int, headers: HeaderList, ended: bool) -> None:
        """Reports a request's trailers as empty final data. Raises: `StreamViolation`, `ConnectionViolation`."""
        stream = self.streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise ConnectionViolation(PROTOCOL_ERROR, f"HEADERS on stream {stream_id}, which no client opens")
            if stream_id in self._recently_reset or stream_id > self._accepted_max:
                return
            # §5.1.1: ids only grow. A stream that both sides have ended cannot begin again.
            raise ConnectionViolation(STREAM_CLOSED, f"HEADERS on stream {stream_id}, which is closed")
        if stream.remote_ended:
            raise StreamViolation(stream.id, STREAM_CLOSED, "HEADERS after END_STREAM")
        accept_trailers(stream, headers, ended)
        self._events.append(DataReceived(stream, b"", ended=True))

    def _on_remote_ended(self, stream: Http2Stream) -> None:
        """Does nothing: after the request is complete, the stream stays open for the response."""

    def _on_local_ended(self, stream: Http2Stream) -> None:
        """Closes a stream after its response, and resets it if the request is still arriving (RFC 9113 §8.1)."""
        if self.streams.pop(stream.id, None) is not None and not stream.remote_ended:
            self._write_reset(stream.id, NO_ERROR)

    def _on_reset(self, stream: Http2Stream, code: int) -> None:
        self._events.append(StreamReset(stream, code))

    def _on_peer_goaway(self, last_stream_id: int, code: int, reason: bytes) -> None:
        """Does nothing: the client closes the connection by itself when it has its responses."""
