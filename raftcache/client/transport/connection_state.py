"""The state of one connection to a node, without I/O. `asyncio_connection` and `blocking_connection` add the socket.

    open ─► HTTP/2 frames ─► data_to_send
    receive ─► HTTP/2 events ─► calls ─► their outcomes

Rules of this file:
- a failed call *definitely* had no effect if no byte of it was or will be written to the socket, or if the node says
  that it has not processed it. The outcome of every other failed call is unknown;
- a PING tells a slow node from a dead connection. It is sent when a call has waited for `PING_AFTER_SECONDS` and no
  byte has arrived. The wait is measured on the connection, so many short calls that time out count like one long call;
- a connection whose PING is overdue is *silent*. It takes no more calls, and those on it fail after their
  `grace_seconds`.
"""

from __future__ import annotations

from typing import Final, assert_never

from raftcache.client.flows.failure import never_sent, response_lost, stream_refused
from raftcache.client.model.options import PING_AFTER_SECONDS, PING_TIMEOUT_SECONDS
from raftcache.client.transport.exchange import STREAM_WINDOW, Exchange, request_shape
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import RaftCacheError, Unavailable, WrongPort
from raftcache.net.http2.client import Http2ClientConnection
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.errors import CANCEL, NO_ERROR
from raftcache.net.http2.grpc_client import timeout_ms
from raftcache.net.http2.sender import TEMPLATES_KEPT_MAX, RequestTemplate
from raftcache.net.http2.stream import (
    ConnectionEnded,
    DataReceived,
    GoawayReceived,
    HeadersReceived,
    Http2Event,
    PingAcknowledged,
    StreamRefused,
    StreamReset,
    TrailersReceived,
)

CONNECTION_WINDOW: Final = 16 << 20
"""The HTTP/2 flow-control window of a whole connection, in bytes."""
SLOW_LINK_BYTES_PER_SECOND: Final = 1 << 20
"""The assumed rate of a slow network. A PING queues behind the requests that were written before it, so its timeout
grows by the time that they need at this rate, and by one second at most.
"""
_PING_PAYLOAD: Final = b"alive?  "


class ConnectionState:
    """The calls on one connection, and the PINGs that check whether the node is alive."""

    def __init__(self, scheme: str, authority: str, clock: Clock) -> None:
        self._scheme = scheme
        self._authority = authority
        self._clock = clock
        self.last_received_ns = now_ns = clock.monotonic_ns()
        """The monotonic time at which bytes last arrived from the node."""
        self.http2 = Http2ClientConnection(
            Http2Limits(stream_window=STREAM_WINDOW, connection_window=CONNECTION_WINDOW), now_ns
        )
        self.ended = ""
        """The reason why the connection has ended; empty while it is open."""
        self.error_class: type[RaftCacheError] = Unavailable
        """The error of the calls that were never sent because the connection has ended."""
        self.silent = False
        """Whether the node has failed to acknowledge a PING in time, so that the connection takes no more calls."""
        self._last_written_stream_id = 0
        """The highest HTTP/2 stream id of which bytes may have been written to the socket."""
        self._shapes: dict[tuple[str, int | None, str, str], RequestTemplate] = {}
        self.waiting_since_ns: int | None = None
        """The monotonic time at which the current wait for the node's bytes began, or None if none are expected."""
        self.ping_deadline_ns: int | None = None
        """The monotonic time at which the outstanding PING is overdue, or None if there is no such PING."""
        self._next_ping_ns = now_ns
        """The earliest time of the next PING. Servers close connections that ping too often."""
        self._unconfirmed_bytes = 0
        """The number of bytes that were written since bytes last arrived from the node."""

    # --- What a subclass provides -------------------------------------------------------------------------------------

    def schedule_write(self) -> None:
        """Tells the subclass that new bytes are queued, so that it can schedule a write."""

    def _is_usable(self) -> bool:
        """Returns whether bytes that wait to be written may still reach the node."""
        raise NotImplementedError

    def _on_draining(self) -> None:
        """Tells the subclass that the connection takes no more calls, because it has received a GOAWAY or has ended."""

    def _on_silent(self) -> None:
        """Tells the subclass, once, that the node has not acknowledged a PING in time."""
        raise NotImplementedError

    # --- Calls --------------------------------------------------------------------------------------------------------

    def open(self, call: Exchange) -> None:
        """Opens a stream for a call and queues its request. The connection must be below its limit of streams."""
        stream = self.http2.open()
        stream.call = call
        call.connection, call.stream = self, stream
        call.send(self, stream)
        if self.waiting_since_ns is None:
            self.waiting_since_ns = self._clock.monotonic_ns()

    def request_headers(self, path: str, seconds: float | None, cluster: str, authorization: str) -> RequestTemplate:
        """Returns the cached headers of a request for the gRPC method `path`, with a timeout of `seconds`."""
        key = (path, None if seconds is None else timeout_ms(seconds), cluster, authorization)
        shape = self._shapes.get(key)
        if shape is None:
            if len(self._shapes) >= TEMPLATES_KEPT_MAX:
                self._shapes.clear()
            shape = self._shapes[key] = request_shape(self._scheme, self._authority, *key)
        return shape

    def detach(self, call: Exchange) -> None:
        """Marks a call as ended and detaches it from its HTTP/2 stream, which has closed."""
        call.done = True
        assert call.stream is not None, "it was sent on this connection"
        call.stream.call = None

    def abandon(self, call: Exchange) -> None:
        """Resets the stream of a call for which nobody waits any more."""
        self.detach(call)
        assert call.stream is not None, "it was sent on this connection"
        self.http2.reset(call.stream, CANCEL)
        self.schedule_write()

    def end(self, why: str, error_class: type[RaftCacheError] = Unavailable) -> None:
        """Queues a GOAWAY and fails all calls with the reason `why`. Unsent calls get an `error_class`. A connection
        that has already ended keeps its first reason.
        """
        if not self.ended:
            self.ended, self.error_class = why, error_class
        self._on_events(self.http2.end(NO_ERROR, ""))

    # --- Bytes --------------------------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """Processes bytes from the node, and completes the calls whose responses they contain."""
        if not self.http2.settings_received and data.startswith(b"HTTP/"):
            self.end("it speaks HTTP/1")
            return
        if not self.http2.settings_received and data.startswith((b"-ERR ", b"-NOAUTH ", b"-DENIED ")):
            self.end("this is a Redis port; use the node's gRPC port (listen.client, by default 7400)", WrongPort)
            return
        self.last_received_ns = now_ns = self._clock.monotonic_ns()
        self.ping_deadline_ns, self._unconfirmed_bytes = None, 0
        self._on_events(self.http2.receive(data, now_ns))
        self.waiting_since_ns = now_ns if self.http2.streams else None

    def data_to_send(self) -> bytes:
        """Removes and returns the next bytes for the socket, if any. Their requests count as sent from now on."""
        sender = self.http2.sender
        data = sender.data_to_send()
        if data:
            self._last_written_stream_id = self.http2.last_stream_id
            self._unconfirmed_bytes += len(data)
        sender.taken.clear()  # Only a server acts on the progress of its streams.
        return data

    # --- Silence ------------------------------------------------------------------------------------------------------

    def check_silence(self, now_ns: int) -> float | None:
        """Sends a PING if the node has been quiet for too long, and fails the calls if the PING is overdue. The caller
        must first pass all bytes that have arrived to `receive`.

        Returns the seconds until the next check, or None if nothing is expected from the node.
        """
        if self.waiting_since_ns is None:
            return None
        if self.ping_deadline_ns is None:
            due_ns = max(self.waiting_since_ns + int(PING_AFTER_SECONDS * NS_PER_SECOND), self._next_ping_ns)
            if now_ns < due_ns:
                return (due_ns - now_ns) / NS_PER_SECOND
            self.ping(now_ns)
        assert self.ping_deadline_ns is not None, "a PING is under way"
        late = (now_ns - self.ping_deadline_ns) / NS_PER_SECOND
        if late < 0:
            return -late
        if not self.silent:
            self.silent = self.http2.draining = True
            self._on_silent()
        calls: list[Exchange] = [stream.call for stream in self.http2.streams.values() if stream.call is not None]
        for call in calls:
            if call.grace_seconds <= late and not call.done:
                call.give_up(response_lost(call.endpoint, "the node does not respond to PING"))
        return min((call.grace_seconds - late for call in calls if not call.done), default=None)

    def ping(self, now_ns: int) -> None:
        """Queues a PING, unless one is outstanding or was sent a moment ago."""
        if self.ping_deadline_ns is not None or now_ns < self._next_ping_ns:
            return
        if self.waiting_since_ns is None:
            self.waiting_since_ns = now_ns
        self._next_ping_ns = now_ns + int(PING_AFTER_SECONDS * NS_PER_SECOND)
        seconds = PING_TIMEOUT_SECONDS + min(1.0, self._unconfirmed_bytes / SLOW_LINK_BYTES_PER_SECOND)
        self.ping_deadline_ns = now_ns + int(seconds * NS_PER_SECOND)
        self.http2.ping(_PING_PAYLOAD)
        self.schedule_write()

    # --- Events -------------------------------------------------------------------------------------------------------

    def _on_events(self, events: list[Http2Event]) -> None:
        """Passes each event to the call on its stream, or to the subclass if it concerns the whole connection."""
        if events and type(last := events[-1]) is ConnectionEnded:
            # Set the reason first, so that the failures of the lost calls include it.
            self.ended = self.ended or f"the other end violated HTTP/2: {last.reason}"
        for event in events:
            match event:
                case HeadersReceived():
                    if (call := event.stream.call) is not None:
                        call.on_head(event)
                case DataReceived():
                    if (call := event.stream.call) is not None:
                        call.on_data(event.data, event.ended)
                case TrailersReceived():
                    if (call := event.stream.call) is not None:
                        call.on_trailers(event.trailers)
                case StreamReset():
                    if (call := event.stream.call) is not None:
                        self._lose(call, self.ended or f"the stream was reset with HTTP/2 error code {event.code}")
                case StreamRefused():
                    if (call := event.stream.call) is not None:
                        self.detach(call)
                        call.settle(stream_refused(call.endpoint))
                case GoawayReceived() | ConnectionEnded():
                    self._on_draining()
                case PingAcknowledged():
                    pass
                case _:
                    assert_never(event)

    def _lose(self, call: Exchange, why: str) -> None:
        """Fails a call whose stream was reset. Its outcome is unknown if any byte of it was sent, or may still be."""
        assert call.stream is not None, "it was opened on this connection"
        # A request that still waits to be written leaves with the next write, even after its stream has ended.
        may_leave = call.stream.id <= self._last_written_stream_id or self._is_usable()
        self.detach(call)
        call.settle(
            response_lost(call.endpoint, why) if may_leave else never_sent(call.endpoint, why, self.error_class)
        )
