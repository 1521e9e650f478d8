"""The state of one HTTP/2 stream, and the events that a connection reports."""

from collections import deque
from dataclasses import dataclass
from typing import Any

from raftcache.net.http2.grpc_timeout import NO_TIMEOUT
from raftcache.net.http2.hpack import Fields, HeaderList


class Http2Stream:
    """One stream. It stays in its connection's `streams` until both sides have ended it, or one has reset it."""

    __slots__ = (
        "call",
        "chunks_taken",
        "headers_received",
        "id",
        "idempotency_key",
        "length_left",
        "local_ended",
        "queue",
        "receive_window",
        "remote_ended",
        "scheduled",
        "send_window",
        "timeout_ns",
        "trailers",
    )

    def __init__(self, stream_id: int, send_window: int, receive_window: int, remote_ended: bool) -> None:
        self.id = stream_id
        self.send_window = send_window
        """The bytes that this end may still send. The peer's SETTINGS can make it negative (RFC 9113 §6.9.2)."""
        self.receive_window = receive_window
        """The bytes of DATA that the peer may still send on this stream."""
        self.remote_ended = remote_ended
        self.headers_received = False
        """Whether the peer has sent the headers that begin its request or response."""
        self.timeout_ns = NO_TIMEOUT
        """On a server, the request's `grpc-timeout` or `NO_TIMEOUT`. Its shared header list has a placeholder."""
        self.idempotency_key: bytes | None = None
        """On a server, the request's `idempotency-key`, which is kept here for the same reason."""
        self.length_left: int | None = None
        """The bytes still to come by the peer's `content-length`, or None without one, as is usual in gRPC."""
        self.local_ended = False
        self.queue: deque[bytes | memoryview] | None = None
        """The data that waits for flow control or for the transport, or None if nothing was ever queued."""
        self.trailers: Fields | None = None
        """The trailers to send once the queued data has left, or None if the end of the stream is not queued."""
        self.scheduled = False
        """Whether the stream is in the sender's round-robin list of streams that can send."""
        self.chunks_taken = 0
        """How many chunks of `send_data` were sent completely since the layer above last reset this count."""
        self.call: Any = None
        """The gRPC call that uses this stream. The HTTP/2 layer does not look at it."""


@dataclass(slots=True)
class HeadersReceived:
    """The headers that begin a request or response, with any DATA and trailers that follow them directly."""

    stream: Http2Stream
    headers: HeaderList
    data: bytes
    ended: bool
    """Whether the peer has ended its side of the stream."""
    trailers: HeaderList | None = None
    """The trailers, if this is a response that arrived completely in one piece."""


@dataclass(slots=True)
class DataReceived:
    """A DATA frame. A request's trailers, which gRPC does not use, are reported as empty data with `ended` set."""

    stream: Http2Stream
    data: bytes
    ended: bool


@dataclass(slots=True)
class TrailersReceived:
    """The event for the trailers that complete a response, if they did not arrive together with its headers."""

    stream: Http2Stream
    trailers: HeaderList


@dataclass(slots=True)
class StreamReset:
    """A stream has ended abnormally: the peer reset it or broke the protocol on it, or the connection ended."""

    stream: Http2Stream
    code: int


@dataclass(slots=True)
class StreamRefused:
    """The event for a stream that the server has not processed, so that it may be retried (RFC 9113 §8.7)."""

    stream: Http2Stream


@dataclass(slots=True)
class GoawayReceived:
    """The event for a server's GOAWAY: it accepts no new streams on this connection."""

    code: int
    reason: bytes


@dataclass(slots=True)
class PingAcknowledged:
    """The event for the peer's acknowledgement of a PING, with the bytes that the PING carried."""

    data: bytes


@dataclass(slots=True)
class ConnectionEnded:
    """The connection reads no more: the peer broke the protocol or a flood limit, or the owner called `end`."""

    code: int
    reason: str


Http2Event = (
    HeadersReceived
    | DataReceived
    | TrailersReceived
    | StreamReset
    | StreamRefused
    | PingAcknowledged
    | GoawayReceived
    | ConnectionEnded
)
