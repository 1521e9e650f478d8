"""One client connection on an event loop. It passes bytes between asyncio's transport and `ConnectionState`.

Rules of this file:
- the calls of one event-loop iteration are sent in one write, or in one for each `CALLS_PER_WRITE_MAX` of them;
- one timer serves both the check for a silent node and the keepalive.
"""

from __future__ import annotations

import asyncio
import ssl
from typing import Final, Protocol

from raftcache.client.model.options import PING_AFTER_SECONDS
from raftcache.client.transport.connection_state import ConnectionState
from raftcache.client.transport.deadlines import DeadlineTimer
from raftcache.client.transport.exchange import Exchange
from raftcache.client.transport.tls import describe_connection_error, error_class_of
from raftcache.clock import NS_PER_SECOND, Clock

KEEPALIVE_SECONDS: Final = 20.0
"""An idle connection is pinged after this time. NAT and load balancers drop idle connections silently after some minutes, or less."""
CHECK_DELAY_SECONDS: Final = 0.01
"""How long the check for a silent node waits after its timer has fired. This lets the event loop read its sockets
first: if the loop was blocked, the acknowledgement of a PING may still be unread.
"""
WRITE_BUFFER_BYTES: Final = 256 << 10
"""The bytes that asyncio's transport may buffer before it pauses writing: a few milliseconds of a gigabit link."""
CALLS_PER_WRITE_MAX: Final = 32
"""The maximum number of calls in one write to the socket. With larger writes, client and node stop working in parallel:
each idles while the other handles hundreds of calls. With 64 reads outstanding, this idling cost more than a third of
the throughput.
"""


class OwningChannel(Protocol):
    """The channel from which a connection takes its settings, and to which it reports changes of its state."""

    scheme: str
    authority: str
    loop: asyncio.AbstractEventLoop
    clock: Clock
    deadlines: DeadlineTimer

    def on_open(self, connection: AsyncioConnection) -> None:
        """Reports that the connection's socket is open. The connection is not ready for calls yet."""
        ...

    def dispatch_waiting(self, connection: AsyncioConnection) -> None:
        """Starts waiting calls on the connection, which may have a free HTTP/2 stream now."""
        ...

    def on_draining(self, connection: AsyncioConnection) -> None:
        """Reports that the connection accepts no more calls."""
        ...

    def on_silent(self, connection: AsyncioConnection) -> None:
        """Reports that the node has not acknowledged a PING on the connection in time."""
        ...

    def on_closed(self, connection: AsyncioConnection) -> None:
        """Reports that the connection's socket has closed."""
        ...


class AsyncioConnection(ConnectionState, asyncio.Protocol):
    """One HTTP/2 connection to a node, as an asyncio protocol."""

    def __init__(self, channel: OwningChannel) -> None:
        super().__init__(channel.scheme, channel.authority, channel.clock)
        self.channel = channel
        self._loop = channel.loop
        self.ready: asyncio.Future[None] = channel.loop.create_future()
        """A future that completes when the node's first HTTP/2 SETTINGS have arrived. It fails with `OSError` if the
        other end speaks another protocol, or disconnects.
        """
        self.disconnected: asyncio.Future[None] = channel.loop.create_future()
        """A future that completes when the socket has closed."""
        self._transport: asyncio.Transport | None = None
        self._flushing = False
        """Whether a call of `flush` is scheduled on the event loop."""
        self._timer: asyncio.TimerHandle | None = None
        self._idle = True
        """Whether the timer runs at the long keepalive interval of an idle connection. A new call must then shorten it,
        so that a missing response is noticed in time.
        """

    # --- Calls --------------------------------------------------------------------------------------------------------

    def start_call(self, call: Exchange) -> None:
        """Sends a call on a new HTTP/2 stream. The connection must be below its limit of streams."""
        self.open(call)
        if self._idle:
            self._set_timer(PING_AFTER_SECONDS, idle=False)
        if self.http2.draining:
            self.channel.on_draining(self)
        if not self._flushing:
            self._flushing = True
            self._loop.call_soon(self.flush)
        elif len(self.http2.sender.out) >= CALLS_PER_WRITE_MAX:
            self._write()

    def schedule_write(self) -> None:
        """Schedules one write for all that is queued in this iteration of the event loop."""
        if not self._flushing:
            self._flushing = True
            self._loop.call_soon(self.flush)

    def detach(self, call: Exchange) -> None:
        """Detaches an ended call from its HTTP/2 stream, and cancels its timeout."""
        ConnectionState.detach(self, call)
        self.channel.deadlines.discard(call)

    def abandon(self, call: Exchange) -> None:
        """Resets the stream of a call that nobody awaits any more, and starts a waiting call in its place."""
        super().abandon(call)
        self.channel.dispatch_waiting(self)

    # --- The transport ------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Starts HTTP/2 and the keepalive timer, or aborts a TLS connection that has not negotiated HTTP/2."""
        assert isinstance(transport, asyncio.Transport) or hasattr(transport, "write"), transport
        self._transport = transport  # type: ignore[assignment] # uvloop's transports are no subclass of asyncio's
        tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        # RFC 9113 §3.3: with TLS, both sides have agreed on h2.
        if tls is not None and tls.selected_alpn_protocol() != "h2":
            self.ended = "the other end does not speak HTTP/2 over TLS"
            self.abort()
            return
        self.channel.on_open(self)
        transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)  # type: ignore[attr-defined]
        self._set_timer(KEEPALIVE_SECONDS, idle=True)
        self.flush()

    def data_received(self, data: bytes) -> None:
        if self.ended:
            return
        self.receive(data)
        if not self.ready.done() and self.http2.settings_received:
            self.ready.set_result(None)
        self.channel.dispatch_waiting(self)
        if self.http2.sender.out or self.http2.sender.unsent or self.http2.draining:
            self.flush()

    def pause_writing(self) -> None:
        self.http2.sender.set_writable(False)

    def resume_writing(self) -> None:
        self.http2.sender.set_writable(True)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()
        why = describe_connection_error(exc) if exc is not None else ""
        self.end(why or "the connection was closed", error_class_of(exc))
        if not self.ready.done():
            self.ready.set_exception(ConnectionError(self.ended))
            self.ready.exception()  # Marks the exception as retrieved, in case nobody waits.
        self.disconnected.set_result(None)
        self.channel.on_closed(self)

    def flush(self) -> None:
        """Writes all queued bytes to the socket now."""
        self._flushing = False
        self._write()

    def _write(self) -> None:
        """Writes the queued bytes, and closes the socket once the connection has ended or is drained."""
        transport = self._transport
        if transport is None or not self._is_usable():
            return
        while data := self.data_to_send():
            transport.write(data)
        if self.ended or (self.http2.draining and not self.http2.streams):
            self._close_transport(transport)

    def _is_usable(self) -> bool:
        """Returns whether the socket is open and not closing, so that queued bytes can still reach the node."""
        # A transport that is closing drops what is written to it: such calls were never sent.
        return self._transport is not None and not self._transport.is_closing()

    def close(self) -> None:
        """Closes the connection with a GOAWAY. The calls on it fail."""
        self.end("the client was closed")
        self.flush()

    def _close_transport(self, transport: asyncio.Transport) -> None:
        """Closes the socket: gracefully if it has no TLS and the node still responds, and otherwise at once."""
        if self.channel.scheme == "http" and not self.silent:
            transport.close()
        else:
            # After `close`, asyncio waits until its buffer is written and, with TLS, for the other end's close_notify. It cannot be
            # made to stop.
            transport.abort()

    def abort(self) -> None:
        """Closes the socket at once, without sending what is buffered."""
        if self._transport is not None:
            self._transport.abort()

    def _on_draining(self) -> None:
        self.channel.on_draining(self)

    # --- Silence ------------------------------------------------------------------------------------------------------

    def _on_silent(self) -> None:
        """Tells the channel that the node has not answered a PING. The socket closes soon if no call is left."""
        self.channel.on_silent(self)
        self.schedule_write()

    def _set_timer(self, seconds: float, *, idle: bool) -> None:
        """Schedules the next liveness check. `idle` says that no response is expected until then."""
        if self._timer is not None:
            self._timer.cancel()
        self._idle = idle
        self._timer = self._loop.call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = self._loop.call_later(CHECK_DELAY_SECONDS, self._check)

    def _check(self) -> None:
        """Sends a keepalive PING if one is due, checks whether the node has fallen silent, and sets the timer again."""
        now_ns = self._clock.monotonic_ns()
        until_keepalive = KEEPALIVE_SECONDS - (now_ns - self.last_received_ns) / NS_PER_SECOND
        if until_keepalive <= 0:
            self.ping(now_ns)
        seconds = self.check_silence(now_ns)
        if seconds is None:
            self._set_timer(max(until_keepalive, PING_AFTER_SECONDS), idle=True)
        else:
            # A response may arrive meanwhile, and the next PING be due before this one would have been overdue.
            self._set_timer(min(seconds, PING_AFTER_SECONDS), idle=False)
