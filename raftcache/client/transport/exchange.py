"""One gRPC call on one HTTP/2 stream, between the caller that waits for it and the connection that carries it.

    start ─► connection.open ─► on_head, on_data, on_trailers ─► settle(bytes | CallFailure)

Rules of this file:
- a call is *done* once it has its outcome or was abandoned. From then on it does nothing;
- every call that was started gets exactly one outcome through `settle`, unless its caller abandoned it.
  `CallFailure.definite` then says whether the node can have seen the request;
- a response that arrives in one piece, as most do, is never buffered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Protocol

from google.protobuf.message import DecodeError

from raftcache.client.flows.failure import CallFailure, failure_from_status, response_lost
from raftcache.client.model.options import RESPONSE_BYTES_MAX, request_metadata
from raftcache.net.http2.grpc_client import ResponseHead, build_request_headers, parse_response_head, status_of
from raftcache.net.http2.grpc_wire import (
    TRACEPARENT_FIELD,
    UNKNOWN,
    ErrorStatus,
    MessageReader,
    WireError,
    frame_message,
    whole_message,
)
from raftcache.net.http2.sender import RequestTemplate
from raftcache.net.http2.stream import HeadersReceived
from raftcache.version import VERSION

if TYPE_CHECKING:
    from raftcache.client.flows.steps import ClientCall
    from raftcache.net.http2.client import Http2ClientConnection
    from raftcache.net.http2.hpack import HeaderList
    from raftcache.net.http2.stream import Http2Stream

STREAM_WINDOW: Final = 1 << 20
"""The HTTP/2 flow-control window of one stream: the bytes that the node may send before the client has read any. It
grows for a message that is known to be larger.
"""
UNREPEATABLE_GRACE_SECONDS: Final = 20.0
"""How much longer a call that is unsafe to retry waits once the node has failed to answer a PING. Giving up would leave
the call's outcome unknown.
"""

_AGENT: Final = f"raftcache-python/{VERSION}"
_OK: Final = object()
"""The value of `HeaderList.parsed` for trailers whose gRPC status is OK, so that they are parsed only once."""

CallOutcome = bytes | CallFailure
"""The outcome of a call: the bytes of its response message, or its failure."""


class CallConnection(Protocol):
    """The part of a connection that a call uses. `ConnectionState` implements it."""

    http2: Http2ClientConnection

    def request_headers(self, path: str, seconds: float | None, cluster: str, authorization: str) -> RequestTemplate:
        """Returns the encoded headers of a request for the gRPC method `path`."""
        ...

    def schedule_write(self) -> None:
        """Arranges for newly queued bytes to be written to the socket."""
        ...

    def detach(self, call: Exchange) -> None:
        """Marks a call as ended and detaches it from its HTTP/2 stream, which has closed."""
        ...

    def abandon(self, call: Exchange) -> None:
        """Resets the stream of a call for which nobody waits any more."""
        ...


class Exchange:
    """One gRPC call on one HTTP/2 stream. It is the base of unary calls and of bidirectional streams."""

    __slots__ = (
        "authorization",
        "can_fail_over",
        "cluster",
        "connection",
        "deadline_bucket",
        "done",
        "endpoint",
        "grace_seconds",
        "head",
        "path",
        "reader",
        "stream",
        "timeout",
    )

    def __init__(self, endpoint: str, path: str, seconds: float | None, cluster: str, authorization: str) -> None:
        self.endpoint = endpoint
        self.cluster = cluster
        self.authorization = authorization
        self.path = path
        self.timeout = seconds
        """The call's timeout in seconds, or None if it has none."""
        self.can_fail_over = False
        """Whether another endpoint could serve the call. If so, it fails early when its endpoint is slow to connect."""
        self.grace_seconds = 0.0
        """How much longer the call waits for its response once the node has failed to answer a PING in time."""
        self.done = False
        """Whether the call has its outcome or was abandoned."""
        self.deadline_bucket = 0
        """The bucket of the `DeadlineTimer` in which the call's deadline falls."""
        self.connection: CallConnection | None = None
        self.stream: Http2Stream | None = None
        """The call's HTTP/2 stream, or None if no byte of the call was written."""
        self.head: ResponseHead | None = None
        self.reader: MessageReader | None = None

    def send(self, connection: CallConnection, stream: Http2Stream) -> None:
        """Queues the call's request on the HTTP/2 stream that was opened for it."""
        raise NotImplementedError

    def settle(self, outcome: CallOutcome) -> None:
        """Delivers the call's outcome to the thread or task that waits for it."""
        raise NotImplementedError

    def fail(self, failure: CallFailure) -> None:
        """Ends the call with a failure before it has an HTTP/2 stream."""
        self.done = True
        self.settle(failure)

    def abandon(self) -> None:
        """Ends the call without an outcome, because its caller no longer waits, and resets its stream if it has one."""
        if self.done:
            return
        self.done = True
        if self.connection is not None:
            self.connection.abandon(self)

    def on_head(self, event: HeadersReceived) -> None:
        """Handles the response's headers. The event often contains the data and the trailers, too."""
        raise NotImplementedError

    def on_data(self, data: bytes, ended: bool) -> None:
        """Handles more bytes of the response. `ended` says that the stream has ended without trailers."""
        raise NotImplementedError

    def on_trailers(self, trailers: HeaderList) -> None:
        """Handles the response's trailers, which end the stream and carry the gRPC status."""
        raise NotImplementedError

    def finish(self, outcome: CallOutcome) -> None:
        """Detaches the call from its HTTP/2 stream, which has ended, and delivers the outcome."""
        assert self.connection is not None, "a response comes on a connection"
        self.connection.detach(self)
        self.settle(outcome)

    def give_up(self, failure: CallFailure) -> None:
        """Resets the call's HTTP/2 stream, if it has one, and delivers `failure` to the caller."""
        self.abandon()
        self.settle(failure)

    def parse_head(self, headers: HeaderList) -> ResponseHead:
        """Parses the response's headers into `self.head`, and returns that. The result is cached on `headers`, which
        identical responses share.
        """
        head: ResponseHead | None = headers.parsed
        if head is None:
            head = headers.parsed = parse_response_head(headers)
        self.head = head
        return head

    def feed(self, data: bytes) -> MessageReader:
        """Adds response bytes to the message reader, and returns it. Raises: `WireError` if they are malformed."""
        reader = self.reader
        if reader is None:
            assert self.head is not None, "DATA before HEADERS is HTTP/2's to refuse"
            reader = self.reader = MessageReader(RESPONSE_BYTES_MAX, gzip=self.head.gzip)
        reader.feed(data)
        return reader

    def status(self, trailers: HeaderList) -> ErrorStatus | None:
        """Returns the gRPC error status in the response's trailers, or None if the status is OK."""
        head = self.head
        assert head is not None, "the head of a reply comes first"
        if trailers.parsed is _OK and head.error_status is None:
            return None
        refusal = status_of(trailers.fields, head)
        if refusal is None and trailers.parsed is None:  # A trailers-only response keeps the meaning of its head.
            trailers.parsed = _OK
        return refusal


class PendingCall(Exchange):
    """A unary gRPC call: one request and its one response. Subclasses deliver the outcome to a thread or a task."""

    __slots__ = ("request", "traceparent")

    def __init__(self, call: ClientCall) -> None:
        super().__init__(call.endpoint, call.method.path, call.timeout, call.cluster, call.authorization)
        self.can_fail_over = call.can_fail_over
        if call.outwaits_stalls:
            self.grace_seconds = call.timeout
        elif not call.repeatable:
            self.grace_seconds = UNREPEATABLE_GRACE_SECONDS
        self.traceparent = call.traceparent
        self.request: bytes = call.message.SerializeToString()

    def send(self, connection: CallConnection, stream: Http2Stream) -> None:
        shape = connection.request_headers(self.path, self.timeout, self.cluster, self.authorization)
        if self.traceparent:
            shape = RequestTemplate((*shape.head, (TRACEPARENT_FIELD, self.traceparent.encode())))
        connection.http2.sender.request(stream, shape, frame_message(self.request))
        self.request = b""

    def on_head(self, event: HeadersReceived) -> None:
        head: ResponseHead | None = event.headers.parsed
        if head is None:
            head = self.parse_head(event.headers)
        self.head, data, trailers = head, event.data, event.trailers
        if trailers is not None and trailers.parsed is _OK and head.error_status is None:
            message = whole_message(data)
            if message is not None:
                self.finish(message)
                return
        if head.error_status is not None and trailers is None and (data or not event.ended):
            # This is no gRPC response: the rest is an error page for people.
            self.give_up(failure_from_error_status(self.endpoint, head.error_status))
        elif data or event.ended:
            self._on_body(data, event.ended, trailers or (event.headers if event.ended else None))

    def on_data(self, data: bytes, ended: bool) -> None:
        self._on_body(data, ended, None)

    def on_trailers(self, trailers: HeaderList) -> None:
        self._on_body(b"", True, trailers)

    def _on_body(self, data: bytes, ended: bool, last: HeaderList | None) -> None:
        """Buffers response bytes, and completes the call if the stream has `ended`. `last` is the trailers, if any."""
        try:
            reader = self.feed(data)
            if not ended:
                assert self.connection is not None, "a response comes on a connection"
                assert self.stream is not None, "a response comes on a stream"
                self.connection.http2.open_window(self.stream, max(reader.missing, STREAM_WINDOW))
                return
            refusal = ErrorStatus(UNKNOWN, "the response ends without trailers") if last is None else self.status(last)
            if refusal is not None:
                self.finish(failure_from_error_status(self.endpoint, refusal))
                return
            message = reader.next()
            if message is None or reader.buffered:
                raise WireError(UNKNOWN, "the response is not exactly one message")
        except WireError as error:
            self.give_up(response_lost(self.endpoint, str(error)))
            return
        self.finish(message)


def failure_from_error_status(endpoint: str, refusal: ErrorStatus) -> CallFailure:
    """Converts a gRPC error status from `endpoint` to a `CallFailure`."""
    return failure_from_status(endpoint, refusal.code, refusal.message, refusal.details)


def parse_response(call: ClientCall, outcome: CallOutcome) -> Any:
    """Returns the response message of a call, or a `CallFailure` if it failed or the response is malformed."""
    if type(outcome) is not bytes:
        return outcome
    try:
        return call.method.parse(outcome)
    except DecodeError:
        return response_lost(call.endpoint, f"the response is not a valid message of {call.method.path}")


def request_shape(
    scheme: str, authority: str, path: str, milliseconds: int | None, cluster: str, authorization: str
) -> RequestTemplate:
    """Returns the reusable headers of requests to the gRPC method `path`, with a timeout of `milliseconds`."""
    metadata = tuple((name.encode(), value.encode()) for name, value in request_metadata(cluster, authorization))
    head = build_request_headers(
        path, milliseconds, authority=authority, scheme=scheme, agent=_AGENT, metadata=metadata
    )
    return RequestTemplate(head)
