"""The gRPC calls of the HTTP/2 server. Each connects one HTTP/2 stream with the service that handles it.

    HeadersReceived ─► a new call, of the class for its method; first a `ParkedCall` if a password must be checked
    DataReceived ────► on_data ─► MessageReader ─► service
    StreamReset ─────► on_reset

Rules of this file:
- A call is its own `Peer`, and a unary call is also its own token. The only other object created for it is the
  `GrpcCall`.
- A call is *finished* once it has its response or was reset. After that it ignores everything.
- A request that arrives whole in one frame, as most do, is never buffered.
- A message larger than `STREAM_WINDOW` waits in its client until it has a `Reservation`. So does a read whose response
  does not fit into memory: it runs again then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from raftcache.auth.login import Login
from raftcache.auth.password_wait import wait_for_password_check
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import BUG
from raftcache.flow_control.reservations import Reservation
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall, StreamHandler
from raftcache.gateway.grpc.server.status import as_indefinite
from raftcache.net.http2 import grpc_wire
from raftcache.net.http2.frames import PADDING_BYTES_MAX
from raftcache.net.http2.grpc_timeout import NO_TIMEOUT
from raftcache.net.http2.grpc_wire import (
    INTERNAL,
    MessageReader,
    MessageTooLarge,
    RequestHead,
    WireError,
    whole_message,
)

if TYPE_CHECKING:
    from raftcache.gateway.grpc.server.http2_connection import GrpcConnection
    from raftcache.gateway.grpc.server.http2_server import MethodRoute
    from raftcache.net.http2.stream import Http2Stream

STREAM_WINDOW: Final = 64 << 10
"""The initial flow-control window of a stream: the bytes that a client may send before the server knows the message's
length. 1,000 streams can thus buffer up to 64 MiB.
"""
REQUEST_TIMEOUT_NS: Final = 60 * NS_PER_SECOND
"""The time within which a unary request must arrive completely. 16 MiB in a minute are two megabits per second."""
REFUSAL_DELAY_SECONDS: Final = 0.05
"""How long the server waits for the rest of a refused call's request before it sends the error."""
RESPONSE_GRACE_NS: Final = 500 * NS_PER_MS
"""How long after a call's deadline the server itself ends it with DEADLINE_EXCEEDED. Normally the service responds
first, because only it knows whether the request had an effect.
"""
OPEN_MESSAGE_BYTES_MAX: Final = 4 << 10
"""The size of the largest request to a method that needs no sign-in, also after decompression."""


class CallTarget:
    """What a request's headers resolve to. Calls with equal headers on one connection share one object."""

    __slots__ = ("head", "login", "route")

    def __init__(self, head: RequestHead, route: MethodRoute, login: Login) -> None:
        self.head = head
        self.route = route
        self.login = login


class Http2Call:
    """The base class of a gRPC call on an HTTP/2 stream. It implements `Peer`."""

    __slots__ = (
        "_is_window_open",
        "connection",
        "expires_ns",
        "finished",
        "head",
        "login",
        "reader",
        "reservation",
        "route",
        "started_ns",
        "stream",
        "submitted",
        "user",
    )

    def __init__(self, connection: GrpcConnection, stream: Http2Stream, target: CallTarget, started_ns: int) -> None:
        self.connection = connection
        self.stream = stream
        self.head = target.head
        self.route = target.route
        self.login = target.login
        self.started_ns = started_ns
        self.expires_ns = started_ns + REQUEST_TIMEOUT_NS
        """The time at which the server ends this call with a timeout."""
        self.finished = False
        """Whether the call has ended, by its response or by a reset."""
        self.submitted = False
        """Whether the complete request was admitted and queued for its service."""
        self.reader: MessageReader | None = None
        self.user = connection.server.clients.shares_of(target.login.permissions)
        self.reservation: Reservation | None = None
        """The memory for the call's large request or response. Invariant: `connection.reservations` has it too."""
        self._is_window_open = False
        """Whether the client may send all of the large message that is arriving."""

    @property
    def address(self) -> str:
        return self.connection.address

    @property
    def cluster(self) -> str:
        return self.head.cluster

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return grpc_wire.metadata_of(self.head.fields)

    @property
    def deadline_ns(self) -> int:
        """The call's deadline by the node's monotonic clock, or `NO_DEADLINE` if the client set none."""
        timeout_ns = self.stream.timeout_ns
        return NO_DEADLINE if timeout_ns == NO_TIMEOUT else self.started_ns + timeout_ns

    def on_data(self, data: bytes, ended: bool) -> None:
        """Handles request bytes that arrived on the call's stream. `ended` says that the client has sent everything."""
        raise NotImplementedError

    def on_reset(self) -> None:
        """Ends the call without a response, because the client reset its stream or the connection is gone."""
        raise NotImplementedError

    def expire(self) -> None:
        """Ends the call with an error status, because `expires_ns` has passed."""
        raise NotImplementedError

    def feed(self, data: bytes) -> MessageReader:
        """Buffers and counts request bytes. Raises: `WireError` if the message is too large or malformed."""
        reader = self.reader
        if reader is None:
            bytes_max = OPEN_MESSAGE_BYTES_MAX if self.route.is_open else self.connection.server.message_bytes_max
            reader = self.reader = MessageReader(bytes_max, gzip=self.head.gzip)
        self.connection.buffered_bytes += len(data)
        reader.feed(data)
        return reader

    def error_status_of(self, error: WireError) -> ErrorStatus:
        """Returns the status for an unreadable request. Only a client that has signed in learns the size limit."""
        if self.route.is_open or not isinstance(error, MessageTooLarge):
            return error.error_status
        handlers = self.connection.server.handlers
        return handlers.error_status(handlers.too_large(self.login, self.head.method, error.size))

    @property
    def is_retry(self) -> bool:
        """See `GrpcCall.is_retry`."""
        return self.head.has_previous_attempts and self.stream.idempotency_key is not None

    def send_error(self, error_status: ErrorStatus) -> None:
        """Ends the call with an error status and no message (a trailers-only response)."""
        trailers = grpc_wire.trailers_of(as_indefinite(error_status) if self.is_retry else error_status)
        self.connection.http2.sender.send_headers(self.stream, grpc_wire.RESPONSE_HEAD + trailers, end=True)

    def open_window(self) -> None:
        """Lets the client send the rest of its next message, for which a large one must first get a reservation."""
        reader, http2 = self.reader, self.connection.http2
        if reader is None or self._is_window_open:
            return
        if reader.missing <= STREAM_WINDOW:
            http2.open_window(self.stream, max(reader.missing, STREAM_WINDOW - reader.buffered))
        elif self.reserve(reader.buffered + reader.missing, self.open_window):
            self._is_window_open = True
            http2.open_window(self.stream, reader.missing + PADDING_BYTES_MAX, at_once=True)
            self.connection.server.schedule_flush(self.connection)

    def reserve(self, size: int, resume: Callable[[], None]) -> bool:
        """Returns whether the call has `size` bytes of memory. If not, `resume` is called when it has."""
        if self.reservation is None:
            self.reservation = self.connection.server.clients.new_reservation(self.user)
            self.connection.reservations[self] = self.reservation
        return self.reservation.grow(size, partial(self.connection.server.call_soon, resume))

    def release_reservation(self) -> None:
        if self.reservation is not None:
            self.reservation, self._is_window_open = None, False
            self.connection.reservations.pop(self).release()

    def release(self) -> None:
        """Frees the call's buffered request bytes."""
        if self.reader is not None:
            self.connection.buffered_bytes -= self.reader.buffered
            self.reader = None


class RefusedCall(Http2Call):
    """A gRPC call that is refused because of its headers or a limit, and never reaches a service.

    The server waits briefly for the end of the request before it sends the error. If grpcio's asyncio client gets a
    response while it is still sending a message, it reports INTERNAL instead of the real status.
    """

    __slots__ = ("_error_status", "_timer_started")

    def __init__(
        self, connection: GrpcConnection, stream: Http2Stream, target: CallTarget, error_status: ErrorStatus
    ) -> None:
        super().__init__(connection, stream, target, connection.now_ns)
        self._error_status = error_status
        self._timer_started = False

    def on_data(self, data: bytes, ended: bool) -> None:
        """Discards request bytes. The error is sent when the request ends, or after `REFUSAL_DELAY_SECONDS`."""
        if ended:
            self.expire()
        elif not self._timer_started:
            self._timer_started = True
            asyncio.get_running_loop().call_later(REFUSAL_DELAY_SECONDS, self._on_timer)

    def _on_timer(self) -> None:
        self.expire()
        self.connection.flush()

    def on_reset(self) -> None:
        self.finished = True
        self.stream.call = None

    def expire(self) -> None:
        if not self.finished:
            self.on_reset()
            self.send_error(self._error_status)


class ParkedCall(Http2Call):
    """A placeholder for a gRPC call while its client's password is being checked. After the check, the connection
    replaces it with the real call.

    It buffers the request bytes without parsing them. It opens no flow-control window, so it holds at most the stream's
    initial window. It does not count as in flight.
    """

    __slots__ = ("data", "ended", "target")

    def __init__(self, connection: GrpcConnection, stream: Http2Stream, target: CallTarget) -> None:
        super().__init__(connection, stream, target, connection.now_ns)
        self.expires_ns = min(self.expires_ns, self.deadline_ns)
        self.target = target
        self.data = bytearray()
        self.ended = False

    def on_data(self, data: bytes, ended: bool) -> None:
        self.data += data
        self.connection.buffered_bytes += len(data)
        self.ended = ended

    def on_reset(self) -> None:
        if not self.finished:
            self.finished = True
            self.stream.call = None
            self.connection.buffered_bytes -= len(self.data)
            self.connection.forget_parked(self)

    def expire(self) -> None:
        self.on_reset()
        message = "the deadline passed while the password was being checked; nothing was done"
        self.send_error(ErrorStatus(grpc_wire.DEADLINE_EXCEEDED, message))


class UnaryCall(Http2Call):
    """A call that collects one request message, and queues it for a `UnaryService`."""

    __slots__ = ()

    def on_data(self, data: bytes, ended: bool) -> None:
        """Collects request bytes, and submits the request once it is complete. A malformed request fails the call."""
        if self.finished:
            return
        message = whole_message(data) if ended and self.reader is None else None
        if message is not None:
            self.submit(message)
            return
        try:
            reader = self.feed(data)
            if not ended:
                self.open_window()
                return
            held = reader.buffered
            message = reader.next()
            self.connection.buffered_bytes -= held - reader.buffered
            if message is None or reader.buffered:
                raise WireError(INTERNAL, "the request is not exactly one message")
        except WireError as error:
            self.fail(self.error_status_of(error))
            return
        self.release()
        self.submit(message)

    def submit(self, message: bytes) -> None:
        """Dispatches the complete request, or fails the call if the node is at an in-flight limit."""
        server, deadline_ns = self.connection.server, self.deadline_ns
        if self.stream.idempotency_key is not None:
            # However long the node pauses, the call must end before its key can expire.
            deadline_ns = min(deadline_ns, self.expires_ns)
        call = GrpcCall(self.head.method, message, deadline_ns, self, self, self.stream.idempotency_key, self.is_retry)
        overloaded = call.admit(server.clients, self.user)
        if overloaded is not None:
            self.fail(server.gate.limit_status(self.login, overloaded))
            return
        self.submitted = True
        self.expires_ns = deadline_ns + RESPONSE_GRACE_NS
        self.dispatch(call)

    def dispatch(self, call: GrpcCall) -> None:
        """Queues the call for its service, which gets all calls of this event-loop iteration together."""
        calls = self.route.calls
        if not calls:
            self.connection.server.schedule()
        calls.append(call)

    def reserve_for_response(self, read: GrpcCall, size: int) -> bool:
        """Returns whether a response of `size` bytes may be sent now. If not, `read` is dispatched again later."""
        clients = self.connection.server.clients
        return clients.try_charge(self.connection, size) or self.reserve(size, partial(self._dispatch_again, read))

    def _dispatch_again(self, read: GrpcCall) -> None:
        if not self.finished:
            self.dispatch(read)

    def on_response(self) -> None:
        """Marks the call as finished. The connection releases its reservation when the response has left."""
        self.finished = True
        self.stream.call = None
        self.user.calls.add(-1)

    def fail(self, error_status: ErrorStatus) -> None:
        """Ends the call with an error status from the server itself, without waiting for the service."""
        self.end()
        self.send_error(error_status)
        self._report(error_status.code)

    def on_reset(self) -> None:
        if not self.finished:
            self.end()
            self._report(grpc_wire.CANCELLED)

    def _report(self, code: int) -> None:
        clients = self.connection.server.clients
        took_ns = clients.clock.monotonic_ns() - self.started_ns
        clients.on_ended(self.route.name, grpc_wire.STATUS_NAMES[code], took_ns)
        clients.slow_calls.maybe_add(self.route.name, took_ns, self.login, b"")

    def end(self) -> None:
        """Marks the call as finished, and releases its buffers and its place among the calls in flight."""
        if not self.finished:
            self.finished = True
            # A call and its stream refer to each other: this frees them without the garbage collector.
            self.stream.call = None
            self.release()
            self.release_reservation()
            if self.submitted:
                self.user.calls.add(-1)

    def expire(self) -> None:
        self.fail(
            ErrorStatus(
                grpc_wire.DEADLINE_EXCEEDED, "the deadline passed; the request may have been carried out or not"
            )
            if self.submitted
            else ErrorStatus(grpc_wire.DEADLINE_EXCEEDED, "the request did not arrive in time; nothing was done")
        )


class AwaitedCall(UnaryCall):
    """A unary call whose handler is a coroutine. It runs in its own task, which is cancelled if the call ends first."""

    __slots__ = ("_task",)

    def dispatch(self, call: GrpcCall) -> None:
        # No TaskGroup, because no coroutine lives as long as the server. The task is named, held here, and ends with
        # the call.
        self._task = asyncio.get_running_loop().create_task(self._run(call), name=f"serve {call.method}")
        self._task.add_done_callback(lambda _: call.release())

    async def _run(self, call: GrpcCall) -> None:
        """Awaits the method and sends its response. An exception is reported as a bug, and becomes INTERNAL."""
        server = self.connection.server
        assert self.route.awaited is not None, f"{call.method} is not awaited"
        try:
            if not self.route.is_open:
                await wait_for_password_check(server.gate.authorizer, self.login)
            response = await self.route.awaited(call)
        except asyncio.CancelledError as cancel:
            if self.finished:
                raise
            server.clients.on_bug(RuntimeError(f"{call.method} was cancelled from within: {cancel!r}"))
            response = ErrorStatus(INTERNAL, BUG)
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one call's bug leaves no caller waiting
            server.clients.on_bug(error)
            response = ErrorStatus(INTERNAL, BUG)
        server.deliver([(call, response)])

    def end(self) -> None:
        if self.submitted and not self.finished:
            self._task.cancel()
        super().end()


class StreamCall(Http2Call):
    """A streaming call. It passes the client's messages to a `StreamHandler`, and is that handler's `StreamSink`."""

    __slots__ = ("_client_ended", "_deferred", "_half_close_reported", "_handler", "_head_sent", "_signed_in")

    def __init__(self, connection: GrpcConnection, stream: Http2Stream, target: CallTarget, started_ns: int) -> None:
        super().__init__(connection, stream, target, started_ns)
        self._signed_in = connection.server.gate.authorizer.is_signed_in(target.login)
        """Whether the client was signed in when the stream began. Only such streams count as in flight."""
        self._handler: StreamHandler | None = None
        self._head_sent = False
        self._client_ended = False
        self._half_close_reported = False
        """Whether the handler was told, by `half_close`, that the client has sent its last message."""
        self._deferred = False
        """Whether reading is postponed, because the server's time budget is spent or a password check is pending."""

    def open(self) -> None:
        """Counts the call as in flight, and creates its handler from the method's `StreamService`."""
        assert self.route.stream_service is not None, f"{self.head.method} is no stream"
        clients = self.connection.server.clients
        self._count(1)
        self.expires_ns = self.deadline_ns
        self.feed(b"")
        try:
            self._handler = self.route.stream_service.open(
                GrpcCall(self.head.method, b"", self.deadline_ns, self, self, self.stream.idempotency_key), self
            )
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one stream's bug leaves no caller waiting
            clients.on_bug(error)
            self.finish(ErrorStatus(INTERNAL, BUG))
        else:
            if self.finished:
                self._handler.cancel()

    def _count(self, difference: int) -> None:
        if self._signed_in:
            self.user.calls.add(difference)
        else:
            self.connection.anonymous_streams += difference

    # --- From the client ----------------------------------------------------------------------------------------------

    def on_data(self, data: bytes, ended: bool) -> None:
        """Passes complete messages to the handler. A malformed or oversized one ends the stream."""
        if self.finished:
            return
        self._client_ended = self._client_ended or ended
        try:
            self.feed(data)
        except WireError as error:
            self.finish(self.error_status_of(error))
            return
        self.read()

    def read(self) -> None:
        """Passes the buffered messages to the handler, after a password check if one is due."""
        handler = self._handler
        if self.finished or handler is None or self._deferred:
            return
        authorizer = self.connection.server.gate.authorizer
        if self.route.is_open or authorizer.is_ready(self.login):
            self._read_supervised(handler)
        else:
            self._deferred = True
            authorizer.when_ready(self.login, self._on_password_checked)

    def _on_password_checked(self) -> None:
        """Reads on. If the check was refused for overload, the handler learns that from the authorizer."""
        self._deferred = False
        if not self.finished and self._handler is not None:
            self._read_supervised(self._handler)
            self.connection.server.schedule_flush(self.connection)

    def _read_supervised(self, handler: StreamHandler) -> None:
        """Passes the buffered messages to `handler`, and ends the stream on a malformed message or a bug."""
        try:
            self._read(handler)
        except WireError as malformed:
            self.finish(self.error_status_of(malformed))
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one stream's bug leaves no caller waiting
            self.connection.server.clients.on_bug(error)
            # No details: with them, the status would claim that batches without a response had no effect.
            self.finish(ErrorStatus(INTERNAL, BUG))

    def _read_deferred(self) -> None:
        self._deferred = False
        self.read()
        self.connection.server.schedule_flush(self.connection)

    def _read(self, handler: StreamHandler) -> None:
        """Passes complete messages to `handler` while it accepts them and the time budget lasts. Then tells `handler`
        if the client has finished sending, or else opens the flow-control window for more.

        Raises: `WireError` for a malformed or truncated message.
        """
        reader = self.reader
        assert reader is not None, "a stream that is not over has a reader"
        while handler.reading and not self.finished:
            budget = self.connection.budget()
            if reader.buffered and budget.spent():
                self._deferred = True
                budget.defer(self._read_deferred)
                return
            held = reader.buffered
            message = reader.next()
            if message is None:
                break
            self.connection.buffered_bytes -= held - reader.buffered
            self.release_reservation()
            handler.receive([message])
        if self.finished:
            return
        if self._client_ended:
            if reader.missing and not self._half_close_reported:
                if reader.buffered:
                    raise WireError(INTERNAL, "the stream ends inside of a message")
                self._half_close_reported = True
                handler.half_close()
        elif handler.reading:
            self.open_window()

    def on_reset(self) -> None:
        self._end()

    def expire(self) -> None:
        self.finish(ErrorStatus(grpc_wire.DEADLINE_EXCEEDED, "the stream's deadline has passed"))

    # --- From the handler ---------------------------------------------------------------------------------------------

    def send(self, messages: list[bytes]) -> None:
        """Queues `messages`, or ends the stream with an error if the connection holds too many unsent bytes."""
        if self.finished:
            return
        connection = self.connection
        if connection.is_full:
            self.finish(connection.full_error_status())
            return
        sender = connection.http2.sender
        if not self._head_sent:
            self._head_sent = True
            sender.send_headers(self.stream, grpc_wire.RESPONSE_HEAD)
        sender.send_data(self.stream, [grpc_wire.frame_message(message) for message in messages])
        connection.server.schedule_flush(connection)

    def finish(self, error_status: ErrorStatus | None) -> None:
        if self.finished:
            return
        self._end()
        connection = self.connection
        if not self._head_sent and error_status is not None:
            self.send_error(error_status)
        else:
            sender = connection.http2.sender
            if not self._head_sent:
                sender.send_headers(self.stream, grpc_wire.RESPONSE_HEAD)
            trailers = grpc_wire.OK_TRAILERS if error_status is None else grpc_wire.trailers_of(error_status)
            sender.end(self.stream, trailers)
        connection.server.schedule_flush(connection)

    def resume(self) -> None:
        """Schedules the stream to read again. Reading at once would re-enter the handler."""
        if not self.finished:
            self.connection.server.resume(self)

    def report_sent(self) -> None:
        """Tells the handler how many more of its messages the transport has taken."""
        count, self.stream.chunks_taken = self.stream.chunks_taken, 0
        if count and not self.finished and self._handler is not None:
            self._handler.sent(count)

    def drain(self) -> None:
        """Tells the handler that the server is stopping, so that it completes its work and ends the stream."""
        if not self.finished and self._handler is not None:
            self._handler.drain()

    def _end(self) -> None:
        """Releases what the call holds, and cancels its handler. It is idempotent."""
        if not self.finished:
            self.finished = True
            self.stream.call = None
            self.release()
            self.release_reservation()
            self._count(-1)
            if self._handler is not None:
                self._handler.cancel()
