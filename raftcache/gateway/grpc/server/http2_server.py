"""The default gRPC server: HTTP/2 in Python, without a task, a future or a lock per call.

    connections ─ calls of one event-loop iteration ─► one list per service ─► services
    connections ◄─ one write each ◄─ deliver ◄─ lists of responses ───────────┘

Rules of this file:
- It holds what all connections share: the method routes, and the work that is batched per event-loop iteration.
- That work is done once, at the end of the iteration: calls are dispatched, streams learn what was sent and continue
  reading, and connections are flushed.
- Reading and dispatching each have a time budget per iteration. The rest waits for a later one.
- A bug in a service must not leave callers waiting. They get INTERNAL, and `ClientLimiter.on_bug` is called.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from raftcache.flow_control.reservations import SMALL_CALL_BYTES
from raftcache.flow_control.time_budget import ANONYMOUS_BUDGET_NS, SharedBudget
from raftcache.gateway.grpc.server.call_queue import CallQueue
from raftcache.gateway.grpc.server.handlers import (
    AwaitedMethod,
    CallResponse,
    ErrorStatus,
    GrpcCall,
    Handlers,
    StreamService,
    UnaryService,
)
from raftcache.gateway.grpc.server.http2_calls import StreamCall, UnaryCall
from raftcache.gateway.grpc.server.http2_connection import GrpcConnection
from raftcache.gateway.grpc.server.sign_in import SignInGate
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.net.http2 import grpc_wire
from raftcache.net.http2.sender import OUT_BYTES_MAX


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


class Http2GrpcServer:
    """Creates the connections, passes their calls to the services in batches, and writes the responses."""

    def __init__(self, handlers: Handlers, clients: ClientLimiter, *, message_bytes_max: int) -> None:
        self.handlers = handlers
        self.clients = clients
        self.clock = clients.clock
        self.message_bytes_max = message_bytes_max
        self.gate = SignInGate(handlers)
        self._queue = CallQueue(handlers, clients, self, self.schedule)
        self.budget = SharedBudget(self.clock, self.call_soon)
        """The time that all connections and streams together may spend on received data in one event loop iteration."""
        self.anonymous_budget = SharedBudget(self.clock, self.call_soon, ANONYMOUS_BUDGET_NS)
        """The budget that replaces `budget` for the connections that have not signed in."""
        self.routes = self._all_routes()
        self.unknown_route = MethodRoute("unknown")

        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop, cached because each `get_running_loop` makes a system call for the process id."""

        # The work of this event-loop iteration. `_run_scheduled` is scheduled while one of these, or `_queue`, is not
        # empty.
        self._scheduled = False
        self._to_flush: dict[GrpcConnection, None] = {}
        self._resumed: list[StreamCall] = []

    def _all_routes(self) -> dict[str, MethodRoute]:
        handlers = self.handlers
        routes = {
            name: MethodRoute(_short_name(name), service=service, calls=self._queue.calls_of(service))
            for name, service in handlers.unary.items()
        }
        routes |= {
            name: MethodRoute(_short_name(name), awaited=method, is_open=name in handlers.open_methods)
            for name, method in handlers.awaited.items()
        }
        routes |= {
            name: MethodRoute(_short_name(name), stream_service=service, is_open=name in handlers.open_methods)
            for name, service in handlers.streams.items()
        }
        return routes

    def connect(self, listener: ClientListener) -> GrpcConnection:
        """Creates the asyncio protocol for a client that has connected to `listener`."""
        self._loop = asyncio.get_running_loop()
        return GrpcConnection(self, listener)

    # --- Work that is batched per event-loop iteration ----------------------------------------------------------------

    def schedule_flush(self, connection: GrpcConnection) -> None:
        """Flushes the connection at the end of this event-loop iteration, and tells its streams what was sent."""
        self._to_flush[connection] = None
        self.schedule()

    def resume(self, call: StreamCall) -> None:
        """Schedules a streaming call to continue reading at the end of this event-loop iteration."""
        self._resumed.append(call)
        self.schedule()

    def schedule(self) -> None:
        """Makes sure that the batched work runs at the end of this event-loop iteration."""
        if not self._scheduled:
            self._scheduled = True
            self.call_soon(self._run_scheduled)

    def call_soon(self, function: Callable[[], None]) -> None:
        assert self._loop is not None, "there is nothing to do without a connection"
        self._loop.call_soon(function)

    def _run_scheduled(self) -> None:
        """Dispatches the queued calls, lets resumed streams read, and flushes connections."""
        self._scheduled = False
        if self._queue.dispatch():
            self.schedule()
        resumed, self._resumed = self._resumed, []
        for stream in resumed:
            stream.read()
            self._to_flush[stream.connection] = None
        touched, self._to_flush = self._to_flush, {}
        for connection in touched:
            taken = connection.http2.sender.taken
            if taken:
                reported, taken[:] = list(taken), []
                for http2_stream in reported:
                    if isinstance(http2_stream.call, StreamCall):
                        http2_stream.call.report_sent()
            connection.flush()

    # --- Responses ----------------------------------------------------------------------------------------------------

    def deliver(self, responses: list[CallResponse]) -> None:
        """Sends the responses with one write per connection. Those to calls that have ended are dropped."""
        clients = self.clients
        now_ns, on_ended = self.clock.monotonic_ns(), clients.on_ended
        connections: dict[GrpcConnection, None] = {}
        for each, response in responses:
            each.release()
            call = each.token
            assert isinstance(call, UnaryCall), f"the token of a call came back as {call!r}"
            if call.finished:
                continue
            size = 0 if isinstance(response, ErrorStatus) else len(response)
            if size > SMALL_CALL_BYTES and each.is_read and not call.reserve_for_response(each, size):
                continue
            connection, stream = call.connection, call.stream
            connections[connection] = None
            call.on_response()
            if not isinstance(response, ErrorStatus) and connection.is_full:
                response = connection.full_error_status()
            if isinstance(response, ErrorStatus):
                call.send_error(response)
                code = grpc_wire.STATUS_NAMES[response.code]
            else:
                sender = connection.http2.sender
                if len(response) < OUT_BYTES_MAX:
                    sender.respond(stream, grpc_wire.OK_RESPONSE, grpc_wire.frame_message(response))
                else:
                    # Copying a large response behind its prefix would take a millisecond per MiB.
                    sender.respond_in_chunks(stream, grpc_wire.OK_RESPONSE, [grpc_wire.prefix_of(response), response])
                code = "OK"
            on_ended(call.route.name, code, now_ns - call.started_ns)
            clients.slow_calls.maybe_add(call.route.name, now_ns - call.started_ns, call.login, each.message)
        for connection in connections:
            connection.flush()


def _short_name(method: str) -> str:
    """Returns a gRPC method's name without its service, such as `Get` for `/raftcache.v1.KvService/Get`."""
    return method.rpartition("/")[2]
