"""The state that the calls of the HTTP/2 server use: that of their connection, and that which all connections share.

    http2_server ─► http2_connection ─► http2_calls ─► http2_socket        (imports)
    Http2GrpcServer owns one Http2Env, and each GrpcConnection owns one Http2Socket

The server creates connections, and a connection creates calls. A call in turn writes to its connection, and queues work
for the server. If it referred to those two objects, the modules would import each other. A `Protocol` would avoid that,
but the compiled build reads a field directly only if it knows the concrete class, and otherwise looks it up by name. So
everything that a call needs of them is in the two concrete classes here, which know nothing of calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftcache.errors import OutcomeUnknown
from raftcache.flow_control.reservations import Reservation
from raftcache.flow_control.time_budget import ANONYMOUS_BUDGET_NS, SharedBudget
from raftcache.gateway.grpc.server.handlers import STREAMS_MAX, ErrorStatus, Handlers
from raftcache.gateway.grpc.server.sign_in import SignInGate
from raftcache.gateway.listener import ClientLimiter
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.server import Http2ServerConnection
from raftcache.net.http2.stream import Http2Stream

STREAM_WINDOW: Final = 64 << 10
"""The initial flow-control window of a stream: the bytes that a client may send before the server knows the message's
length. 1,000 streams can thus buffer up to 64 MiB.
"""
UNSENT_BYTES_MAX: Final = 128 << 20
"""The most bytes of responses that may wait on one connection for a client that does not read them."""
ANONYMOUS_CALL_BYTES: Final = 8 << 10
"""The memory that is counted for the headers and objects of each open call, on a connection that has not signed in."""


class Http2Env:
    """What all connections and calls of one server share: its handlers, limits and time budgets, and the work that is
    batched until the end of the event-loop iteration.
    """

    def __init__(
        self, handlers: Handlers, clients: ClientLimiter, message_bytes_max: int, run_scheduled: Callable[[], None]
    ) -> None:
        """`run_scheduled` must reset `scheduled`, and do the batched work."""
        self.handlers = handlers
        self.clients = clients
        self.message_bytes_max = message_bytes_max
        self.gate = SignInGate(handlers)
        self.budget = SharedBudget(clients.clock, self.call_soon)
        """The time that all connections and streams together may spend on received data in one event loop iteration."""
        self.anonymous_budget = SharedBudget(clients.clock, self.call_soon, ANONYMOUS_BUDGET_NS)
        """The budget that replaces `budget` for the connections that have not signed in."""
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop, cached because each `get_running_loop` makes a system call for the process id."""
        self._run_scheduled = run_scheduled
        self.scheduled = False
        """Whether `run_scheduled` is due. It is while `to_flush`, `resumed` or the server's call queue is not empty."""
        self.to_flush: dict[Http2Socket, None] = {}
        self.resumed: list[Http2Stream] = []
        """The streams whose handlers accept messages again."""

    def schedule(self) -> None:
        """Makes sure that the batched work runs at the end of this event-loop iteration."""
        if not self.scheduled:
            self.scheduled = True
            self.call_soon(self._run_scheduled)

    def call_soon(self, function: Callable[[], None]) -> None:
        assert self.loop is not None, "there is nothing to do without a connection"
        self.loop.call_soon(function)


class Http2Socket:
    """One client's transport with its HTTP/2 state. It writes the frames that calls produce, and accounts for the
    memory that their requests and responses hold.
    """

    def __init__(self, env: Http2Env, now_ns: int) -> None:
        self.env = env
        self.now_ns = now_ns
        """The time at which bytes last arrived."""
        self.transport: asyncio.Transport | None = None
        self.http2 = Http2ServerConnection(Http2Limits(streams_max=STREAMS_MAX, stream_window=STREAM_WINDOW), now_ns)
        self.accepting = True
        """Whether the client may open streams. If not, the sending side is closed after the last stream."""
        self.half_closed_ns = 0
        """When the server closed its sending side, or 0 if it has not. Bytes that arrive after that are discarded."""
        self.user = env.clients.nobody
        """The first user who has signed in on this connection."""
        self.anonymous = False
        """Whether access control was on when the client connected, and none of its calls has signed in since."""
        self.anonymous_streams = 0
        """The number of open streams that began without a sign-in. Only the health service accepts such streams."""
        self.unparsed = b""
        """Received bytes that wait to be parsed in a later event loop iteration."""
        self.buffered_bytes = 0
        """The bytes of request messages that are incomplete, or that their handler does not accept yet."""
        self.held_bytes = 0
        """The memory that the `ClientLimiter` counts for this connection, in the share of `user`."""
        self.reservations: dict[Http2Stream, Reservation] = {}
        """The memory for large requests and responses, of the streams whose call has not ended or whose response has
        not left.
        """

    def budget(self) -> SharedBudget:
        return self.env.anonymous_budget if self.anonymous else self.env.budget

    def schedule_flush(self) -> None:
        """Flushes the socket at the end of this event-loop iteration, and tells its streams what was sent."""
        self.env.to_flush[self] = None
        self.env.schedule()

    def flush(self) -> None:
        """Writes all pending frames, reports the memory, and closes an ending connection after its last stream."""
        transport, sender = self.transport, self.http2.sender
        if transport is None or self.half_closed_ns:
            return
        while data := sender.data_to_send():
            transport.write(data)
        overcommitted_bytes = self._release_sent() if self.reservations else 0
        if sender.taken:
            self.schedule_flush()
        closes = not self.accepting and not self.http2.streams
        if closes:
            self.unparsed = b""
        held = max(0, self.buffered_bytes + len(self.unparsed) + sender.unsent - overcommitted_bytes)
        if self.anonymous:
            held += len(self.http2.streams) * ANONYMOUS_CALL_BYTES + transport.get_write_buffer_size()
        if held != self.held_bytes:
            self.charge(held - self.held_bytes)
        if closes:
            self.half_close(transport)

    def half_close(self, transport: asyncio.Transport) -> None:
        """Closes the sending side of the socket. Further input is discarded until the client closes too."""
        # If the socket were closed while the client still sends (a PING, a WINDOW_UPDATE), TCP would discard what the
        # client has not read yet: the last responses, or the GOAWAY. So input is read and dropped until the client
        # closes, or `GrpcConnection.check_timeouts` aborts. TLS has no half-close; there the GOAWAY must do.
        self.half_closed_ns = self.env.clients.clock.monotonic_ns()
        if transport.can_write_eof():
            transport.write_eof()

    # --- Memory -------------------------------------------------------------------------------------------------------

    def charge(self, difference: int) -> None:
        """Adds `difference` to `held_bytes`. The next `flush` replaces that number by what the buffers really hold."""
        self.held_bytes += difference
        self.env.clients.charge(self.user, difference)

    def release_reservation(self, stream: Http2Stream) -> None:
        if stream in self.reservations:
            self.reservations.pop(stream).release()

    def _release_sent(self) -> int:
        """Releases the reservations of the responses that have left. Returns the bytes that the others overcommit."""
        for stream in [each for each in self.reservations if each.call is None and not each.queue]:
            self.release_reservation(stream)
        return sum([each.size for each in self.reservations.values() if each.is_overcommitted()])

    def overflow_status(self) -> ErrorStatus | None:
        """Returns the status that replaces a response if the client has left more than `UNSENT_BYTES_MAX` bytes of
        responses unread, and otherwise None.
        """
        unsent = self.http2.sender.unsent
        if unsent <= UNSENT_BYTES_MAX:
            return None
        message = f"this client has not read {unsent} bytes of responses; the response to this call was dropped"
        return self.env.handlers.error_status(OutcomeUnknown(message))
