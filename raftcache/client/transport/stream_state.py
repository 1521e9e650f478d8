"""The state of one bidirectional gRPC stream over HTTP/2, without I/O. `asyncio_stream` and `blocking_transport` add
the waiting.

The node stops sending while `UNREAD_BYTES_MAX` are unread. Writers never wait, so they must bound what they queue.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from raftcache.client.flows.failure import CallFailure, never_sent, response_lost
from raftcache.client.flows.tracing import current_traceparent
from raftcache.client.transport.exchange import STREAM_WINDOW, CallOutcome, Exchange, failure_from_error_status
from raftcache.net.http2.grpc_wire import TRACEPARENT_FIELD, WireError, frame_message

if TYPE_CHECKING:
    from raftcache.client.transport.exchange import CallConnection
    from raftcache.net.http2.hpack import HeaderList
    from raftcache.net.http2.stream import HeadersReceived, Http2Stream

UNREAD_BYTES_MAX: Final = 4 << 20
"""The bytes of received messages that a stream buffers before it stops extending the node's flow-control window."""
STREAM_GRACE_SECONDS: Final = 1.0
"""How long a stream keeps waiting after its connection has missed a PING. It waits longer than a unary call, because a
watch is costly to resume.
"""


class StreamState(Exchange):
    """The queued and the received messages of one bidirectional gRPC stream."""

    __slots__ = ("_ended", "_ending", "_messages", "_queued_before_connect", "_traceparent", "_unread", "failure")

    def __init__(self, endpoint: str, path: str, cluster: str, authorization: str) -> None:
        super().__init__(endpoint, path, None, cluster, authorization)
        self.grace_seconds = STREAM_GRACE_SECONDS
        self.failure: CallFailure | None = None
        self._traceparent = current_traceparent()
        """The W3C trace context of the span in which the stream was opened, or empty if there was none."""
        self._messages: deque[bytes] = deque()
        self._unread = 0
        """The total bytes of the received messages that `take` has not returned yet."""
        self._ended = False
        """Whether the stream has ended, so that no more messages will arrive."""
        self._queued_before_connect: list[bytes] = []
        """Messages that were queued before the stream had a connection."""
        self._ending = False
        """Whether `end` was called, so that no more messages can be queued."""

    def on_readable(self) -> None:
        """Tells the subclass that a message may have arrived, or the stream may have ended."""
        raise NotImplementedError

    # --- Called by the stream's user ----------------------------------------------------------------------------------

    def queue(self, message: bytes) -> None:
        """Queues a message for sending. Does nothing once the stream is over or `end` was called."""
        if self.done or self._ending:
            return
        if self.connection is None or self.stream is None:
            self._queued_before_connect.append(frame_message(message))
        else:
            self.connection.http2.sender.send_data(self.stream, [frame_message(message)])
            self.connection.schedule_write()

    def end(self) -> None:
        """Half-closes the stream: tells the node that no more messages will be sent. Responses can still be read."""
        if self.done or self._ending:
            return
        self._ending = True
        if self.connection is not None and self.stream is not None:
            self.connection.http2.sender.end(self.stream, ())
            self.connection.schedule_write()

    def is_readable(self) -> bool:
        """Returns whether a read would not have to wait: a message is buffered, or the stream has ended."""
        return bool(self._messages) or self._ended

    def take(self) -> bytes | None:
        """Removes and returns the next received message, or None. The caller must call `extend_window` afterwards."""
        if not self._messages:
            return None
        message = self._messages.popleft()
        self._unread -= len(message)
        return message

    def extend_window(self) -> None:
        """Extends the stream's flow-control window so that the node can send more, unless too many bytes are unread."""
        if not self.done and self._unread < UNREAD_BYTES_MAX and self.connection is not None:
            assert self.stream is not None, "what was read came on a stream"
            missing = self.reader.missing if self.reader is not None else 0
            self.connection.http2.open_window(self.stream, max(missing, STREAM_WINDOW))
            self.connection.schedule_write()

    def cancel(self, why: str) -> None:
        """Aborts the stream with the reason `why`, unless it has ended."""
        if not self.done:
            meant = never_sent if self.connection is None else response_lost
            self.give_up(meant(self.endpoint, why))

    # --- Called by the connection -------------------------------------------------------------------------------------

    def send(self, connection: CallConnection, stream: Http2Stream) -> None:
        """Queues the request headers, and then the messages that were written before there was a connection."""
        sender = connection.http2.sender
        head = connection.request_headers(self.path, self.timeout, self.cluster, self.authorization).head
        if self._traceparent:
            head = (*head, (TRACEPARENT_FIELD, self._traceparent.encode()))
        sender.send_headers(stream, head)
        early, self._queued_before_connect = self._queued_before_connect, []
        if early:
            sender.send_data(stream, early)
        if self._ending:
            sender.end(stream, ())

    def settle(self, outcome: CallOutcome) -> None:
        self.failure = outcome if isinstance(outcome, CallFailure) else None
        self._ended = True
        self.on_readable()

    def on_head(self, event: HeadersReceived) -> None:
        head = self.parse_head(event.headers)
        if head.error_status is not None and not event.ended:
            self.give_up(failure_from_error_status(self.endpoint, head.error_status))
            return
        if event.data:
            self.on_data(event.data, False)
        if event.ended and not self.done:
            self.on_trailers(event.trailers or event.headers)

    def on_data(self, data: bytes, ended: bool) -> None:
        try:
            reader = self.feed(data)
            while (message := reader.next()) is not None:
                self._messages.append(message)
                self._unread += len(message)
        except WireError as error:
            self.give_up(response_lost(self.endpoint, str(error)))
            return
        if ended:
            self.give_up(response_lost(self.endpoint, "the stream ends without trailers"))
            return
        self.extend_window()
        self.on_readable()

    def on_trailers(self, trailers: HeaderList) -> None:
        refusal = self.status(trailers)
        if refusal is not None:
            self.finish(failure_from_error_status(self.endpoint, refusal))
        elif self.reader is not None and self.reader.buffered:
            self.finish(response_lost(self.endpoint, "the stream ends in the middle of a message"))
        else:
            self.finish(b"")
