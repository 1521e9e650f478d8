"""The gRPC calls of the HTTP/2 server. Each connects one HTTP/2 stream with the service that handles it.

    HeadersReceived ─► a new call, of the class for its method; first a `ParkedCall` if a password must be checked
    DataReceived ────► on_data ─► MessageReader ─► service
    StreamReset ─────► on_reset

Rules of this file:
- A call is its own `Peer`, and a unary call is also its own token. The only other object created for it is the
  `GrpcCall`.
- A call is *finished* once it has its response or was reset. After that it ignores everything, and its stream no
  longer refers to it.
- A request that arrives whole in one frame, as most do, is never buffered.
- A message larger than `STREAM_WINDOW` waits in its client until it has a `Reservation`. So does a read whose response
  does not fit into memory: it runs again then.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftcache.auth.login import Login
from raftcache.auth.password_wait import wait_for_password_check
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import BUG
from raftcache.flow_control.reservations import SMALL_CALL_BYTES
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.grpc.server.handlers import (
    AwaitedMethod,
    ErrorStatus,
    GrpcCall,
    StreamHandler,
    StreamService,
    UnaryService,
)
from raftcache.gateway.grpc.server.http2_socket import STREAM_WINDOW, Http2Socket
from raftcache.gateway.grpc.server.status import as_indefinite
from raftcache.net.http2 import grpc_wire
from raftcache.net.http2.frames import PADDING_BYTES_MAX
from raftcache.net.http2.grpc_timeout import NO_TIMEOUT
from raftcache.net.http2.grpc_wire import INTERNAL, MessageReader, MessageTooLarge, RequestHead, WireError
from raftcache.net.http2.sender import OUT_BYTES_MAX
from raftcache.net.http2.stream import Http2Stream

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


@dataclass(frozen=True, slots=True, eq=False)
class MethodRoute:
    """How the server dispatches one gRPC method. One of `service`, `awaited` and `stream_service` is set, except in the
    route for unknown methods.
    """

    name: str
    """The method's name without its service, such as `Get`, for metrics."""
    service: UnaryService | None = None
    awaited: AwaitedMethod | None = None
    stream_service: StreamService | None = None
    calls: list[GrpcCall] = field(default_factory=list)
    """The queue of calls that wait for the unary service. All methods of one service share this list."""
    is_open: bool = False
    """Whether the method is served without a sign-in."""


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
        "expires_ns",
        "finished",
        "head",
        "login",
        "reader",
        "route",
        "socket",
        "started_ns",
        "stream",
        "submitted",
        "user",
    )

    def __init__(self, socket: Http2Socket, stream: Http2Stream, target: CallTarget, started_ns: int) -> None:
        self.socket = socket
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
        self.user = socket.env.clients.shares_of(target.login.permissions)
        self._is_window_open = False
        """Whether the client may send all of the large message that is arriving."""

    @property
    def address(self) -> str:
        return self.login.address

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
        self.end()

    def expire(self) -> None:
        """Ends the call with an error status, because `expires_ns` has passed."""
        raise NotImplementedError

    def feed(self, data: bytes) -> MessageReader:
        """Buffers and counts request bytes. Raises: `WireError` if the message is too large or malformed."""
        reader = self.reader
        if reader is None:
            bytes_max = OPEN_MESSAGE_BYTES_MAX if self.route.is_open else self.socket.env.message_bytes_max
            reader = self.reader = MessageReader(bytes_max, gzip=self.head.gzip)
        self.socket.buffered_bytes += len(data)
        reader.feed(data)
        return reader

    def error_status_of(self, error: WireError) -> ErrorStatus:
        """Returns the status for an unreadable request. Only a client that has signed in learns the size limit."""
        if self.route.is_open or not isinstance(error, MessageTooLarge):
            return error.error_status
        handlers = self.socket.env.handlers
        return handlers.error_status(handlers.too_large(self.login, self.head.method, error.size))

    @property
    def is_retry(self) -> bool:
        """See `GrpcCall.is_retry`."""
        return self.head.has_previous_attempts and self.stream.idempotency_key is not None

    def send_error(self, error_status: ErrorStatus) -> None:
        """Ends the call with an error status and no message (a trailers-only response)."""
        trailers = grpc_wire.trailers_of(as_indefinite(error_status) if self.is_retry else error_status)
        self.socket.http2.sender.send_headers(self.stream, grpc_wire.RESPONSE_HEAD + trailers, end=True)

    def open_window(self) -> None:
        """Lets the client send the rest of its next message, for which a large one must first get a reservation."""
        reader, http2 = self.reader, self.socket.http2
        if reader is None or self._is_window_open:
            return
        if reader.missing <= STREAM_WINDOW:
            http2.open_window(self.stream, max(reader.missing, STREAM_WINDOW - reader.buffered))
        elif self.reserve(reader.buffered + reader.missing, self.open_window):
            self._is_window_open = True
            http2.open_window(self.stream, reader.missing + PADDING_BYTES_MAX, at_once=True)
            self.socket.schedule_flush()

    def reserve(self, size: int, resume: Callable[[], None]) -> bool:
        """Returns whether the call has `size` bytes of memory. If not, `resume` is called when it has."""
        env, reservations = self.socket.env, self.socket.reservations
        if self.stream not in reservations:
            reservations[self.stream] = env.clients.new_reservation(self.user)
        return reservations[self.stream].grow(size, partial(env.call_soon, resume))

    def release(self) -> None:
        """Frees the call's buffered request bytes."""
        if self.reader is not None:
            self.socket.buffered_bytes -= self.reader.buffered
            self.reader = None

    def end(self) -> None:
        """Marks the call as finished, and releases its buffers and its reservation."""
        self.finished = True
        # A call and its stream refer to each other: this frees them without the garbage collector.
        self.stream.call = None
        self.release()
        self.socket.release_reservation(self.stream)


class RefusedCall(Http2Call):
    """A gRPC call that is refused because of its headers or a limit, and never reaches a service.

    The server waits briefly for the end of the request before it sends the error. If grpcio's asyncio client gets a
    response while it is still sending a message, it reports INTERNAL instead of the real status.
    """

    __slots__ = ("_error_status", "_timer_started")

    def __init__(self, socket: Http2Socket, stream: Http2Stream, target: CallTarget, status: ErrorStatus) -> None:
        super().__init__(socket, stream, target, socket.now_ns)
        self._error_status = status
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
        self.socket.flush()

    def expire(self) -> None:
        if not self.finished:
            self.end()
            self.send_error(self._error_status)


class ParkedCall(Http2Call):
    """A placeholder for a gRPC call while its client's password is being checked. After the check, the connection
    replaces it with the real call.

    It buffers the request bytes without parsing them. It opens no flow-control window, so it holds at most the stream's
    initial window. It does not count as in flight.
    """

    __slots__ = ("_waiting", "data", "ended", "target")

    def __init__(
        self, socket: Http2Socket, stream: Http2Stream, target: CallTarget, waiting: dict["ParkedCall", None]
    ) -> None:
        """`waiting` holds the calls that wait for the same check. The call removes itself from it when it ends."""
        super().__init__(socket, stream, target, socket.now_ns)
        self._waiting = waiting
        self.expires_ns = min(self.expires_ns, self.deadline_ns)
        self.target = target
        self.data = bytearray()
        self.ended = False

    def on_data(self, data: bytes, ended: bool) -> None:
        self.data += data
        self.socket.buffered_bytes += len(data)
        self.ended = ended

    def end(self) -> None:
        if not self.finished:
            super().end()
            self.socket.buffered_bytes -= len(self.data)
            del self._waiting[self]

    def expire(self) -> None:
        self.end()
        message = "the deadline passed while the password was being checked; nothing was done"
        self.send_error(ErrorStatus(grpc_wire.DEADLINE_EXCEEDED, message))


class UnaryCall(Http2Call):
    """A call that collects one request message, and queues it for a `UnaryService`."""

    __slots__ = ()

    def on_data(self, data: bytes, ended: bool) -> None:
        """Collects request bytes, and submits the request once it is complete. A malformed request fails the call."""
        if self.finished:
            return
        message = grpc_wire.whole_message(data) if ended and self.reader is None else None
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
            self.socket.buffered_bytes -= held - reader.buffered
            if message is None or reader.buffered:
                raise WireError(INTERNAL, "the request must consist of exactly one message")
        except WireError as error:
            self.fail(self.error_status_of(error))
            return
        self.release()
        self.submit(message)

    def submit(self, message: bytes) -> None:
        """Dispatches the complete request, or fails the call if the node is at an in-flight limit."""
        env, deadline_ns = self.socket.env, self.deadline_ns
        if self.stream.idempotency_key is not None:
            # However long the node pauses, the call must end before its key can expire.
            deadline_ns = min(deadline_ns, self.expires_ns)
        call = GrpcCall(self.head.method, message, deadline_ns, self, self, self.stream.idempotency_key, self.is_retry)
        overloaded = call.admit(env.clients, self.user)
        if overloaded is not None:
            self.fail(env.gate.limit_status(self.login, overloaded))
            return
        self.submitted = True
        self.expires_ns = deadline_ns + RESPONSE_GRACE_NS
        self.dispatch(call)

    def dispatch(self, call: GrpcCall) -> None:
        """Queues the call for its service, which gets all calls of this event-loop iteration together."""
        calls = self.route.calls
        if not calls:
            self.socket.env.schedule()
        calls.append(call)

    def respond(self, call: GrpcCall, response: bytes | ErrorStatus, now_ns: int) -> bool:
        """Queues the service's response to `call` in the socket, which the caller must flush. Returns False instead if
        this call has ended, or if it is a read that must run again because there is no memory for its response.
        """
        call.release()
        if self.finished:
            return False
        size = 0 if isinstance(response, ErrorStatus) else len(response)
        if size > SMALL_CALL_BYTES and call.is_read and not self._reserve_for_response(call, size):
            return False
        # Unlike `end`, this keeps the reservation. The socket releases it when the response has left.
        self.finished = True
        self.stream.call = None
        self.user.calls.add(-1)
        code = "OK"
        outcome = response if isinstance(response, ErrorStatus) else self.socket.overflow_status() or response
        if isinstance(outcome, ErrorStatus):
            self.send_error(outcome)
            code = grpc_wire.STATUS_NAMES[outcome.code]
        elif size < OUT_BYTES_MAX:
            self.socket.http2.sender.respond(self.stream, grpc_wire.OK_RESPONSE, grpc_wire.frame_message(outcome))
        else:
            # Copying a large response behind its prefix would take a millisecond per MiB.
            chunks = [grpc_wire.prefix_of(outcome), outcome]
            self.socket.http2.sender.respond_in_chunks(self.stream, grpc_wire.OK_RESPONSE, chunks)
        self._report(code, now_ns, call.message)
        return True

    def _reserve_for_response(self, read: GrpcCall, size: int) -> bool:
        """Returns whether a response of `size` bytes may be sent now. If not, `read` is dispatched again later."""
        if self.socket.env.clients.is_short(self.socket.user, size):
            return self.reserve(size, partial(self._dispatch_again, read))
        self.socket.charge(size)
        return True

    def _dispatch_again(self, read: GrpcCall) -> None:
        if not self.finished:
            self.dispatch(read)

    def fail(self, error_status: ErrorStatus) -> None:
        """Ends the call with an error status from the server itself, without waiting for the service."""
        self.end()
        self.send_error(error_status)
        self._report(grpc_wire.STATUS_NAMES[error_status.code], self.socket.env.clients.clock.monotonic_ns(), b"")

    def on_reset(self) -> None:
        if not self.finished:
            self.end()
            self._report("CANCELLED", self.socket.env.clients.clock.monotonic_ns(), b"")

    def _report(self, code: str, now_ns: int, request: bytes) -> None:
        """Records the ended call in the metrics, and among the slow calls if it is one."""
        clients = self.socket.env.clients
        clients.on_ended(self.route.name, code, now_ns - self.started_ns)
        clients.slow_calls.maybe_add(self.route.name, now_ns - self.started_ns, self.login, request)

    def end(self) -> None:
        """Also releases the call's place among the calls in flight. It is idempotent."""
        if not self.finished:
            super().end()
            if self.submitted:
                self.user.calls.add(-1)

    def expire(self) -> None:
        if self.submitted:
            message = "the deadline passed; the request may or may not have been carried out"
        else:
            message = "the request did not arrive in time; nothing was done"
        self.fail(ErrorStatus(grpc_wire.DEADLINE_EXCEEDED, message))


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
        env = self.socket.env
        assert self.route.awaited is not None, f"{call.method} is not awaited"
        try:
            if not self.route.is_open:
                await wait_for_password_check(env.gate.authorizer, self.login)
            response = await self.route.awaited(call)
        except asyncio.CancelledError as cancel:
            if self.finished:
                raise
            env.clients.on_bug(RuntimeError(f"{call.method} was cancelled from within: {cancel!r}"))
            response = ErrorStatus(INTERNAL, BUG)
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one call's bug leaves no caller waiting
            env.clients.on_bug(error)
            response = ErrorStatus(INTERNAL, BUG)
        if self.respond(call, response, env.clients.clock.monotonic_ns()):
            self.socket.flush()

    def end(self) -> None:
        if self.submitted and not self.finished:
            self._task.cancel()
        super().end()


class StreamCall(Http2Call):
    """A streaming call. It passes the client's messages to a `StreamHandler`, and is that handler's `StreamSink`."""

    __slots__ = ("_client_ended", "_deferred", "_half_close_reported", "_handler", "_head_sent", "_signed_in")

    def __init__(self, socket: Http2Socket, stream: Http2Stream, target: CallTarget, started_ns: int) -> None:
        super().__init__(socket, stream, target, started_ns)
        self._signed_in = socket.env.gate.authorizer.is_signed_in(target.login)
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
        clients = self.socket.env.clients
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
                self._cancel_handler()

    def _cancel_handler(self) -> None:
        # The handler refers to this call, so neither would be freed if the call kept it.
        handler, self._handler = self._handler, None
        if handler is not None:
            handler.cancel()

    def _count(self, difference: int) -> None:
        if self._signed_in:
            self.user.calls.add(difference)
        else:
            self.socket.anonymous_streams += difference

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
        authorizer = self.socket.env.gate.authorizer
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
            self.socket.schedule_flush()

    def _read_supervised(self, handler: StreamHandler) -> None:
        """Passes the buffered messages to `handler`, and ends the stream on a malformed message or a bug."""
        try:
            self._read(handler)
        except WireError as malformed:
            self.finish(self.error_status_of(malformed))
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one stream's bug leaves no caller waiting
            self.socket.env.clients.on_bug(error)
            # No details: with them, the status would claim that batches without a response had no effect.
            self.finish(ErrorStatus(INTERNAL, BUG))

    def _read_deferred(self) -> None:
        self._deferred = False
        self.read()
        self.socket.schedule_flush()

    def _read(self, handler: StreamHandler) -> None:
        """Passes complete messages to `handler` while it accepts them and the time budget lasts. Then tells `handler`
        if the client has finished sending, or else opens the flow-control window for more.

        Raises: `WireError` for a malformed or truncated message.
        """
        reader = self.reader
        assert reader is not None, "a stream that is not over has a reader"
        while handler.reading and not self.finished:
            budget = self.socket.budget()
            if reader.buffered and budget.spent():
                self._deferred = True
                budget.defer(self._read_deferred)
                return
            held = reader.buffered
            message = reader.next()
            if message is None:
                break
            self.socket.buffered_bytes -= held - reader.buffered
            self._is_window_open = False
            self.socket.release_reservation(self.stream)
            handler.receive([message])
        if self.finished:
            return
        if self._client_ended:
            if reader.missing and not self._half_close_reported:
                if reader.buffered:
                    raise WireError(INTERNAL, "the stream ends in the middle of a message")
                self._half_close_reported = True
                handler.half_close()
        elif handler.reading:
            self.open_window()

    def expire(self) -> None:
        self.finish(ErrorStatus(grpc_wire.DEADLINE_EXCEEDED, "the stream's deadline has passed"))

    # --- From the handler ---------------------------------------------------------------------------------------------

    def send(self, messages: list[bytes]) -> None:
        """Queues `messages`, or ends the stream with an error if the connection holds too many unsent bytes."""
        if self.finished:
            return
        overflow = self.socket.overflow_status()
        if overflow is not None:
            self.finish(overflow)
            return
        sender = self.socket.http2.sender
        if not self._head_sent:
            self._head_sent = True
            sender.send_headers(self.stream, grpc_wire.RESPONSE_HEAD)
        sender.send_data(self.stream, [grpc_wire.frame_message(message) for message in messages])
        self.socket.schedule_flush()

    def finish(self, error_status: ErrorStatus | None) -> None:
        if self.finished:
            return
        self.end()
        if not self._head_sent and error_status is not None:
            self.send_error(error_status)
        else:
            sender = self.socket.http2.sender
            if not self._head_sent:
                sender.send_headers(self.stream, grpc_wire.RESPONSE_HEAD)
            trailers = grpc_wire.OK_TRAILERS if error_status is None else grpc_wire.trailers_of(error_status)
            sender.end(self.stream, trailers)
        self.socket.schedule_flush()

    def resume(self) -> None:
        """Schedules the stream to read again. Reading at once would re-enter the handler."""
        if not self.finished:
            self.socket.env.resumed.append(self.stream)
            self.socket.env.schedule()

    def report_sent(self) -> None:
        """Tells the handler how many more of its messages the transport has taken."""
        count, self.stream.chunks_taken = self.stream.chunks_taken, 0
        if count and not self.finished and self._handler is not None:
            self._handler.sent(count)

    def drain(self) -> None:
        """Tells the handler that the server is stopping, so that it completes its work and ends the stream."""
        if not self.finished and self._handler is not None:
            self._handler.drain()

    def end(self) -> None:
        """Also stops counting the call, and cancels its handler. It is idempotent."""
        if not self.finished:
            super().end()
            self._count(-1)
            self._cancel_handler()
