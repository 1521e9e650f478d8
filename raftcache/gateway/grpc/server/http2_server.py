"""The default gRPC server: HTTP/2 in Python, without a task, a future or a lock per call.

    connections ─ calls of one event-loop iteration ─► one list per service ─► services
    connections ◄─ one write each ◄─ deliver ◄─ lists of responses ───────────┘

Rules of this file:
- Connections and calls only queue their work, in the `Http2Env` and in the routes. The server does it once, at the end
  of the event-loop iteration: calls are dispatched, streams learn what was sent and continue reading, and sockets are
  flushed.
- Reading and dispatching each have a time budget per iteration. The rest waits for a later one.
- A bug in a service must not leave callers waiting. They get INTERNAL, and `ClientLimiter.on_bug` is called.
"""

import asyncio

from raftcache.gateway.grpc.server.call_queue import CallQueue
from raftcache.gateway.grpc.server.handlers import CallResponse, Handlers
from raftcache.gateway.grpc.server.http2_calls import MethodRoute, StreamCall, UnaryCall
from raftcache.gateway.grpc.server.http2_connection import GrpcConnection
from raftcache.gateway.grpc.server.http2_socket import Http2Env, Http2Socket
from raftcache.gateway.listener import ClientLimiter, ClientListener


class Http2GrpcServer:
    """Creates the connections, passes their calls to the services in batches, and writes the responses."""

    def __init__(self, handlers: Handlers, clients: ClientLimiter, *, message_bytes_max: int) -> None:
        self._env = Http2Env(handlers, clients, message_bytes_max, self._run_scheduled)
        self._queue = CallQueue(handlers, clients, self, self._env.schedule)
        self._routes = self._all_routes(handlers)

    def _all_routes(self, handlers: Handlers) -> dict[str, MethodRoute]:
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
        self._env.loop = asyncio.get_running_loop()
        return GrpcConnection(self._env, self._routes, listener)

    def _run_scheduled(self) -> None:
        """Dispatches the queued calls, lets resumed streams read, and flushes sockets."""
        env = self._env
        env.scheduled = False
        if self._queue.dispatch():
            env.schedule()
        resumed, env.resumed = env.resumed, []
        for stream in resumed:
            call = stream.call
            if isinstance(call, StreamCall):
                call.read()
                env.to_flush[call.socket] = None
        touched, env.to_flush = env.to_flush, {}
        for socket in touched:
            taken = socket.http2.sender.taken
            if taken:
                reported, taken[:] = list(taken), []
                for http2_stream in reported:
                    if isinstance(http2_stream.call, StreamCall):
                        http2_stream.call.report_sent()
            socket.flush()

    def deliver(self, responses: list[CallResponse]) -> None:
        """Sends the responses with one write per connection. Those to calls that have ended are dropped."""
        now_ns = self._env.clients.clock.monotonic_ns()
        sockets: dict[Http2Socket, None] = {}
        for each, response in responses:
            call = each.token
            assert isinstance(call, UnaryCall), f"the token of a call came back as {call!r}"
            if call.respond(each, response, now_ns):
                sockets[call.socket] = None
        for socket in sockets:
            socket.flush()


def _short_name(method: str) -> str:
    """Returns a gRPC method's name without its service, such as `Get` for `/raftcache.v1.KvService/Get`."""
    return method.rpartition("/")[2]
