"""The HTTP/2 front: gRPC in Python, without a task, a future or a lock per call.

    connections ─ calls of one loop turn ─► one list per service ─► handlers
    connections ◄─ one write each ◄─ deliver ◄─ lists of answers ──┘

Rules of this file:
- HTTP/2 is in `http2`, gRPC's bytes in `grpc_wire`, calls in `http2_calls`, limits and ports in `clients`; here is what connections
  share: the turn, and the ways to the handlers;
- what happens in a turn is gathered and done once at its end: calls are handed over, streams are told what was sent and read
  on, connections are flushed;
- reading and handing over each have a time budget for the turn. What is beyond it waits for a later turn;
- a bug above us must not leave callers waiting: who is not answered gets INTERNAL, and `ClientLimiter.on_bug` is told.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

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
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.net.http2 import grpc_wire
from raftcache.net.http2.sender import OUT_BYTES_MAX
from raftcache.time_budget import SharedBudget


@dataclass(frozen=True, slots=True, eq=False)
class MethodRoute:
    """What a method is. One of `service`, `awaited` and `stream_service` is set."""

    name: str
    """Without the service, for metrics."""
    service: UnaryService | None = None
    awaited: AwaitedMethod | None = None
    stream_service: StreamService | None = None
    calls: list[GrpcCall] = field(default_factory=list)
    """Of a unary service, those of this turn; one list for all its methods."""


class Http2GrpcServer:
    """gRPC over `Handlers`, for any number of connections. Is the `CallSink` of its calls."""

    def __init__(self, handlers: Handlers, clients: ClientLimiter, *, message_bytes_max: int) -> None:
        """`message_bytes_max`: of one received message."""
        self.handlers = handlers
        self.clients = clients
        self.clock = clients.clock
        self.message_bytes_max = message_bytes_max
        self._queue = CallQueue(handlers, clients, self)
        self.budget = SharedBudget(self.clock, self._call_soon)
        """The time that all connections and streams together may spend on received data in one event loop iteration."""
        self.routes = self._all_routes()
        self.unknown_route = MethodRoute("unknown")

        self._loop: asyncio.AbstractEventLoop | None = None
        """Kept since the first connection: each `get_running_loop` asks the kernel for the process id, which a turn would notice."""

        # Of this turn; `_run_scheduled` is scheduled while one of them, or `_queue`, is not empty.
        self._scheduled = False
        self._to_flush: dict[GrpcConnection, None] = {}
        self._resumed: list[StreamCall] = []

    def _all_routes(self) -> dict[str, MethodRoute]:
        handlers = self.handlers
        routes = {
            name: MethodRoute(_short_name(name), service=service, calls=self._queue.calls_of(service))
            for name, service in handlers.unary.items()
        }
        routes |= {name: MethodRoute(_short_name(name), awaited=method) for name, method in handlers.awaited.items()}
        routes |= {
            name: MethodRoute(_short_name(name), stream_service=service) for name, service in handlers.streams.items()
        }
        return routes

    def connect(self, listener: ClientListener) -> GrpcConnection:
        """The connection of a client that comes."""
        self._loop = asyncio.get_running_loop()
        return GrpcConnection(self, listener)

    # --- The turn -----------------------------------------------------------------------------------------------------

    def schedule_flush(self, connection: GrpcConnection) -> None:
        """The connection has something to write or to report."""
        self._to_flush[connection] = None
        self.schedule()

    def resume(self, call: StreamCall) -> None:
        """The stream's handler wants to read again."""
        self._resumed.append(call)
        self.schedule()

    def schedule(self) -> None:
        """Something of this turn is to be done at its end."""
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self._run_scheduled)

    def _call_soon(self, function: Callable[[], None]) -> None:
        assert self._loop is not None, "there is nothing to do without a connection"
        self._loop.call_soon(function)

    def _run_scheduled(self) -> None:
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

    # --- Answers ------------------------------------------------------------------------------------------------------

    def deliver(self, responses: list[CallResponse]) -> None:
        """Writes answers: one write for each connection."""
        clients = self.clients
        now_ns, on_ended = self.clock.monotonic_ns(), clients.on_ended
        connections: dict[GrpcConnection, None] = {}
        for each, response in responses:
            clients.release_call(each)
            call = each.token
            assert isinstance(call, UnaryCall), f"the token of a call came back as {call!r}"
            if call.finished:
                continue
            call.finished = True
            clients.in_flight -= 1
            connection, stream = call.connection, call.stream
            connections[connection] = None
            stream.call = None
            if not isinstance(response, ErrorStatus) and connection.is_full:
                response = connection.full_error_status()
            if isinstance(response, ErrorStatus):
                connection.send_error(stream, response)
                code = grpc_wire.STATUS_NAMES[response.code]
            else:
                sender = connection.http2.sender
                if len(response) < OUT_BYTES_MAX:
                    sender.respond(stream, grpc_wire.OK_RESPONSE, grpc_wire.frame_message(response))
                else:
                    # Copying a large answer behind its prefix would take a millisecond for each MiB.
                    sender.respond_in_chunks(stream, grpc_wire.OK_RESPONSE, [grpc_wire.prefix_of(response), response])
                code = "OK"
            on_ended(call.route.name, code, now_ns - call.started_ns)
        for connection in connections:
            connection.flush()


def _short_name(method: str) -> str:
    return method.rpartition("/")[2]
