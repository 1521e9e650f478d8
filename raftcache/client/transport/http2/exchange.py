"""gRPC calls over HTTP/2, each between the caller that waits for it and the HTTP/2 stream that carries it.

    start ─► ConnectionState.open ─► stream ... on_head, on_data, on_trailers ─► settle(bytes | CallFailure)

Rules of this file:
- a call is *over* once it is settled or abandoned; from then on it does nothing;
- every call that was started is settled exactly once, unless its caller abandoned it. `CallFailure.definite` then says whether the
  node can have seen the request;
- an answer that arrives in one piece, as most do, is never buffered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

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
    from raftcache.client.transport.http2.connection_state import ConnectionState
    from raftcache.net.http2.hpack import HeaderList
    from raftcache.net.http2.stream import Http2Stream

STREAM_WINDOW: Final = 1 << 20
"""Bytes of an answer that the node may send before we have read any. It grows for a message that is known to be larger."""
UNREPEATABLE_GRACE_SECONDS: Final = 20.0
"""How long a call that must not be sent twice waits on a silent connection. Only its answer can tell its outcome."""

_AGENT: Final = f"raftcache-python/{VERSION}"
_OK: Final = object()
"""The `meaning` of trailers that say so."""

CallOutcome = bytes | CallFailure


class Exchange:
    """What a single call and a stream of messages have in common: one HTTP/2 stream."""

    __slots__ = (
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

    def __init__(self, endpoint: str, path: str, seconds: float | None, cluster: str) -> None:
        self.endpoint = endpoint
        self.cluster = cluster
        self.path = path
        self.timeout = seconds
        """How long it may take; None: without limit."""
        self.can_fail_over = False
        """It fails if there is no connection soon: another endpoint can be asked."""
        self.grace_seconds = 0.0
        """How long the call keeps waiting after its connection has failed to answer a PING."""
        self.done = False
        self.deadline_bucket = 0
        """When it is overdue; see `DeadlineTimer`."""
        self.connection: ConnectionState | None = None
        self.stream: Http2Stream | None = None
        """None: not a byte of it was written."""
        self.head: ResponseHead | None = None
        self.reader: MessageReader | None = None

    def send(self, connection: ConnectionState, stream: Http2Stream) -> None:
        """Writes the request to a stream that was opened for it."""
        raise NotImplementedError

    def settle(self, outcome: CallOutcome) -> None:
        """Tells the caller what became of it."""
        raise NotImplementedError

    def fail(self, failure: CallFailure) -> None:
        """The call ends before it has an HTTP/2 stream."""
        self.done = True
        self.settle(failure)

    def abandon(self) -> None:
        """The caller waits no longer. A node that has the request is told."""
        if self.done:
            return
        self.done = True
        if self.connection is not None:
            self.connection.abandon(self)

    def on_sent(self) -> None:
        """Everything queued has left."""

    def on_head(self, event: HeadersReceived) -> None:
        """The reply has begun, and often that is all of it."""
        raise NotImplementedError

    def on_data(self, data: bytes, ended: bool) -> None:
        """More of it."""
        raise NotImplementedError

    def on_trailers(self, trailers: HeaderList) -> None:
        """The end of it."""
        raise NotImplementedError

    def finish(self, outcome: CallOutcome) -> None:
        """The HTTP/2 stream has ended."""
        assert self.connection is not None, "an answer comes on a connection"
        self.connection.detach(self)
        self.settle(outcome)

    def give_up(self, failure: CallFailure) -> None:
        """The rest of the answer is of no use."""
        self.abandon()
        self.settle(failure)

    def parse_head(self, headers: HeaderList) -> ResponseHead:
        """What the head means, kept with it."""
        head: ResponseHead | None = headers.parsed
        if head is None:
            head = headers.parsed = parse_response_head(headers)
        self.head = head
        return head

    def feed(self, data: bytes) -> MessageReader:
        """Buffers `data`. Raises: `WireError`."""
        reader = self.reader
        if reader is None:
            assert self.head is not None, "DATA before HEADERS is HTTP/2's to refuse"
            reader = self.reader = MessageReader(RESPONSE_BYTES_MAX, gzip=self.head.gzip)
        reader.feed(data)
        return reader

    def status(self, trailers: HeaderList) -> ErrorStatus | None:
        """How the call ended; None: well."""
        head = self.head
        assert head is not None, "the head of a reply comes first"
        if trailers.parsed is _OK and head.error_status is None:
            return None
        refusal = status_of(trailers.fields, head)
        if refusal is None and trailers.parsed is None:  # where a head is all there is, its meaning is that of a head
            trailers.parsed = _OK
        return refusal


class PendingCall(Exchange):
    """One request and its one answer. Subclasses know who waits for it."""

    __slots__ = ("request", "traceparent")

    def __init__(self, call: ClientCall) -> None:
        super().__init__(call.endpoint, call.method.path, call.timeout, call.cluster)
        self.can_fail_over = call.can_fail_over
        if not call.repeatable:
            self.grace_seconds = UNREPEATABLE_GRACE_SECONDS
        self.traceparent = call.traceparent
        self.request: bytes = call.message.SerializeToString()

    def send(self, connection: ConnectionState, stream: Http2Stream) -> None:
        shape = connection.request_headers(self.path, self.timeout, self.cluster)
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
            # No gRPC: the rest is a page for people.
            self.give_up(failure_from_refusal(self.endpoint, head.error_status))
        elif data or event.ended:
            self._on_body(data, event.ended, trailers or (event.headers if event.ended else None))

    def on_data(self, data: bytes, ended: bool) -> None:
        self._on_body(data, ended, None)

    def on_trailers(self, trailers: HeaderList) -> None:
        self._on_body(b"", True, trailers)

    def _on_body(self, data: bytes, ended: bool, last: HeaderList | None) -> None:
        try:
            reader = self.feed(data)
            if not ended:
                assert self.connection is not None, "an answer comes on a connection"
                assert self.stream is not None, "an answer comes on a stream"
                self.connection.http2.open_window(self.stream, max(reader.missing, STREAM_WINDOW))
                return
            refusal = ErrorStatus(UNKNOWN, "the answer ends without trailers") if last is None else self.status(last)
            if refusal is not None:
                self.finish(failure_from_refusal(self.endpoint, refusal))
                return
            message = reader.next()
            if message is None or reader.buffered:
                raise WireError(UNKNOWN, "the answer is not exactly one message")
        except WireError as error:
            self.give_up(response_lost(self.endpoint, str(error)))
            return
        self.finish(message)


def failure_from_refusal(endpoint: str, refusal: ErrorStatus) -> CallFailure:
    """What a status means."""
    return failure_from_status(endpoint, refusal.code, refusal.message, refusal.details)


def parse_response(call: ClientCall, outcome: CallOutcome) -> Any:
    """The answer's message, or a `CallFailure`."""
    if type(outcome) is not bytes:
        return outcome
    try:
        return call.method.parse(outcome)
    except DecodeError:
        return response_lost(call.endpoint, f"the answer is no message of {call.method.path}")


def request_shape(scheme: str, authority: str, path: str, milliseconds: int | None, cluster: str) -> RequestTemplate:
    """The head of requests for a method of a cluster with so much time."""
    metadata = tuple((name.encode(), value.encode()) for name, value in request_metadata(cluster))
    head = build_request_headers(
        path, milliseconds, authority=authority, scheme=scheme, agent=_AGENT, metadata=metadata
    )
    return RequestTemplate(head)
