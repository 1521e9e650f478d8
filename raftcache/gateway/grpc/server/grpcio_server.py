"""The front on grpcio's asyncio server: a setting (`front.kind`), and the oracle that the HTTP/2 front is compared with.

    grpc.aio ─ one coroutine per call ─► _calls ─ once per loop turn ─► handlers
                     future of the call ◄─ deliver ◄──────────────────────┘

Rules of this file:
- grpcio is known here and nowhere above: what leaves it are bytes, deadlines and `Peer`s;
- the one future per call lives and dies here. The calls of one loop turn are handed over together (`CallQueue`);
- methods are found by a generic handler, with raw bytes both ways. No interceptors, and no methods registered with the
  core: each would cost every call something (for registered ones, a task that is waited on beside all the others);
- streams are async generators: interceptors that wrap the server from outside break the other style;
- a bug above us must not leave callers waiting: who is not answered gets INTERNAL, which promises nothing, and `on_bug` is
  told.

Limits: calls in flight, streams per connection, connections and message size. grpcio refuses the last three by itself, without
our details: a message beyond `message_bytes_max` is RESOURCE_EXHAUSTED, a connection beyond `connections_max` is closed.

Caveats: grpcio turns a caller's timeout into a wall-clock time and back, so a wall clock that is set makes the deadlines of
calls in flight wrong by as much. It costs some 125 us per call, whatever is done here.
"""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, TypeAlias

import grpc

from raftcache.clock import NS_PER_SECOND
from raftcache.gateway.grpc.server.call_queue import CallQueue
from raftcache.gateway.grpc.server.handlers import (
    BUG,
    NO_DEADLINE,
    STREAMS_MAX,
    AwaitedMethod,
    CallResponse,
    ErrorStatus,
    GrpcCall,
    Handlers,
    StreamHandler,
    StreamService,
    UnaryService,
    stopping_error,
)
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientLimiter, ClientLimits
from raftcache.net.addresses import format_address
from raftcache.net.http2.grpc_wire import CLUSTER_FIELD, DETAILS_TRAILER, INTERNAL
from raftcache.net.tls import ClientPortTls

PING_INTERVAL_MIN_MS = 250
"""How often clients may ping. The Python client does so every 500 ms while it waits for an answer, and grpcio's default, 5 min, would
cut it off as abusive."""

_CODES = {code.value[0]: code for code in grpc.StatusCode}
_DETAILS_TRAILER = DETAILS_TRAILER.decode()
_CLUSTER_FIELD = CLUSTER_FIELD.decode()
_BUG = ErrorStatus(INTERNAL, BUG)
_EVICTED = ErrorStatus(
    grpc.StatusCode.UNAVAILABLE.value[0],
    "the answers that this stream has not taken hold too much of the server's memory, and were dropped",
)

_Context = grpc.aio.ServicerContext[bytes, bytes]
_MethodHandler: TypeAlias = "grpc.RpcMethodHandler[bytes, bytes]"


class GrpcioPeer:
    """Who calls, as grpcio tells it."""

    __slots__ = ("_context",)

    def __init__(self, context: _Context) -> None:
        self._context = context

    @property
    def address(self) -> str:
        """As in `ipv4:127.0.0.1:40000`."""
        return self._context.peer()

    @property
    def identities(self) -> Sequence[str]:
        """Subject alternative names, or else the common name."""
        return [identity.decode("utf-8", "replace") for identity in self._context.peer_identities() or ()]

    @property
    def cluster(self) -> str:
        """Which cluster the caller means."""
        return str(self.metadata.get(_CLUSTER_FIELD, ""))

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The call's metadata."""
        return {str(key): value for key, value in self._context.invocation_metadata() or ()}


class GrpcioServer:
    """A grpcio server over `Handlers`. Is the `CallSink` of its calls, and the server's `Front`."""

    def __init__(self, handlers: Handlers, clients: ClientLimiter, *, message_bytes_max: int) -> None:
        """`message_bytes_max`: of one received message. grpcio refuses connections without telling anybody, `on_refused` included."""
        self._handlers = handlers
        self._clients = clients
        self._message_bytes_max = message_bytes_max
        self._queue = CallQueue(handlers, clients, self)
        self._scheduled = False
        """Whether `_flush` will run in the next turn of the event loop."""
        self._streams: set[StreamHandler] = set()
        self._unsent = _UnsentBytes(clients.limits.held_bytes_max)
        self._stopping = False
        self._tls: ClientPortTls | None = None
        self._server: grpc.aio.Server | None = None

    async def start(self, host: str, port: int, tls: ClientPortTls | None, *, shared: bool = False) -> tuple[str, int]:
        """Listens. Returns the address; port 0 has become a free one. Raises: `OSError`."""
        server = grpc.aio.server(options=_options(self._clients.limits, self._message_bytes_max, shared))
        self._stopping = False
        server.add_generic_rpc_handlers((_MethodTable(self._method_handlers()),))
        address = format_address((host, port))
        self._tls = tls
        try:
            if tls is None:
                bound = server.add_insecure_port(address)
            else:
                asks_clients = bool(tls.client_authorities)
                bound = server.add_secure_port(
                    address,
                    grpc.dynamic_ssl_server_credentials(_certificates(tls), self._current_certificates, asks_clients),
                )
        except RuntimeError as error:
            raise OSError(errno.EADDRINUSE, str(error)) from error
        await server.start()
        self._server = server
        return host, bound

    def _current_certificates(self) -> grpc.ServerCertificateConfiguration:
        assert self._tls is not None, "a port without TLS has no certificates"
        return _certificates(self._tls)

    def reload_tls(self, tls: ClientPortTls) -> None:
        """New connections get the new certificates; connections that are up stay."""
        self._tls = tls

    async def stop(self, grace_s: float) -> None:
        """Says goodbye (GOAWAY), finishes what is in flight for up to `grace_s` seconds, cuts off the rest. May be called twice.

        Streams are drained: what was read from them is answered, then they end.
        """
        server, self._server = self._server, None
        if server is None:
            return
        self._stopping = True
        for stream in list(self._streams):
            stream.drain()
        await server.stop(grace_s)

    # --- Unary calls --------------------------------------------------------------------------------------------------

    def deliver(self, responses: list[CallResponse]) -> None:
        """Wakes the calls' coroutines."""
        for call, answer in responses:
            self._clients.release_call(call)
            future = call.token
            assert isinstance(future, asyncio.Future), f"the token of a call came back as {future!r}"
            # A caller that hung up has cancelled its future.
            if not future.done():
                future.set_result(answer)

    def _flush(self) -> None:
        self._scheduled = self._queue.dispatch()
        if self._scheduled:
            asyncio.get_running_loop().call_soon(self._flush)

    def _method_handlers(self) -> dict[str, _MethodHandler]:
        handlers: dict[str, _MethodHandler] = {}
        unary = {method: self._as_awaited(service) for method, service in self._handlers.unary.items()}
        for method, answer in {**unary, **self._handlers.awaited}.items():
            handlers[method] = grpc.unary_unary_rpc_method_handler(self._unary_handler(method, answer))
        for method, streamed in self._handlers.streams.items():
            handlers[method] = grpc.stream_stream_rpc_method_handler(self._stream_handler(method, streamed))
        return handlers

    def _as_awaited(self, service: UnaryService) -> AwaitedMethod:
        """The calls of a unary service as if they were awaited: each waits for `deliver`."""
        calls, loop = self._queue.calls_of(service), asyncio.get_running_loop()

        async def answer(call: GrpcCall) -> bytes | ErrorStatus:
            call.token = future = loop.create_future()
            if not self._scheduled:
                self._scheduled = True
                loop.call_soon(self._flush)
            calls.append(call)
            answer: bytes | ErrorStatus = await future
            return answer

        return answer

    def _unary_handler(self, method: str, answer: AwaitedMethod) -> Callable[..., Any]:
        name, monotonic_ns, on_ended = (
            method.rpartition("/")[2],
            self._clients.clock.monotonic_ns,
            self._clients.on_ended,
        )

        async def handle(message: bytes, context: _Context) -> bytes:
            began_ns = monotonic_ns()
            try:
                reply = await self._run_call(self._make_call(method, message, context), answer)
            except asyncio.CancelledError:
                on_ended(name, grpc.StatusCode.CANCELLED.name, monotonic_ns() - began_ns)
                raise
            code = _CODES[reply.code].name if isinstance(reply, ErrorStatus) else "OK"
            on_ended(name, code, monotonic_ns() - began_ns)
            if isinstance(reply, ErrorStatus):
                await self._abort(context, reply)
            assert isinstance(reply, bytes), reply
            return reply

        return handle

    async def _run_call(self, call: GrpcCall, answer: AwaitedMethod) -> bytes | ErrorStatus:
        overloaded = self._clients.admit_call(call)
        if overloaded is not None:
            return self._handlers.error_status(overloaded)
        try:
            return await answer(call)
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            self._clients.on_bug(RuntimeError(f"{call.method} was cancelled from within: {error!r}"))
            return _BUG
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one call's bug leaves no caller waiting
            self._clients.on_bug(error)
            return _BUG
        finally:
            self._clients.in_flight -= 1
            if call.token is None:  # An awaited method ends with its call. A service holds the message until `deliver`.
                self._clients.release_call(call)

    def _make_call(self, method: str, message: bytes, context: _Context) -> GrpcCall:
        deadline_ns = _deadline_ns(context.time_remaining(), self._clients.clock.monotonic_ns())
        return GrpcCall(method, message, deadline_ns, GrpcioPeer(context), None)

    def _overloaded(self) -> ErrorStatus:
        return self._handlers.error_status(self._clients.overloaded_error())

    async def _abort(self, context: _Context, error_status: ErrorStatus) -> None:
        """Ends the call; raises what grpcio ends coroutines with."""
        trailers = ((_DETAILS_TRAILER, error_status.details),) if error_status.details else ()
        await context.abort(_CODES[error_status.code], error_status.message, trailers)

    # --- Streams ------------------------------------------------------------------------------------------------------

    def _stream_handler(self, method: str, service: StreamService) -> Callable[..., Any]:
        async def handle(requests: AsyncIterator[bytes], context: _Context) -> AsyncIterator[bytes]:
            if self._clients.in_flight >= self._clients.limits.in_flight_max:
                await self._abort(context, self._overloaded())
            if self._stopping:
                await self._abort(context, self._handlers.error_status(stopping_error()))
            stream = _GrpcioStream(self._unsent)
            try:
                handler = service.open(self._make_call(method, b"", context), stream)
            except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one stream's bug leaves no caller waiting
                self._clients.on_bug(error)
                await self._abort(context, _BUG)
            self._streams.add(handler)
            self._clients.in_flight += 1
            # The one task outside of a TaskGroup: a generator must not hold a group open across a `yield`. It is named,
            # held here, and ends with the stream in every case.
            reading = stream.read(requests, handler, self._clients.on_bug)
            reader = asyncio.get_running_loop().create_task(reading, name=f"read {method}")

            def cut_off(_: object = None) -> None:
                reader.cancel()
                handler.cancel()
                stream.drop()

            try:
                # grpcio only drops the generator of a call that was cut off; its `finally` may run much later.
                on_done: Any = cut_off  # the stubs ask for a parameter's name
                context.add_done_callback(on_done)
                while (message := await stream.outgoing.get()) is not None:
                    yield message
                    stream.taken(len(message))
                    handler.sent(1)
            finally:
                cut_off()
                self._streams.discard(handler)
                self._clients.in_flight -= 1
            if stream.error_status is not None:
                await self._abort(context, stream.error_status)

        return handle


class _UnsentBytes:
    """Counts the unsent bytes of all streams. When they exceed `bytes_max`, the stream that holds the most is ended."""

    def __init__(self, bytes_max: int) -> None:
        self.by_stream: dict[_GrpcioStream, int] = {}
        self._bytes = 0
        self._bytes_max = bytes_max

    def charge(self, stream: "_GrpcioStream", difference: int) -> None:
        self._bytes += difference
        self.by_stream[stream] = self.by_stream.get(stream, 0) + difference
        if not self.by_stream[stream]:
            del self.by_stream[stream]
        if self._bytes > self._bytes_max:
            largest = max(self.by_stream, key=self.by_stream.__getitem__)
            largest.drop()
            largest.finish(_EVICTED)


class _GrpcioStream:
    """The front's end of one stream; a `StreamSink`."""

    def __init__(self, unsent: _UnsentBytes) -> None:
        self._unsent = unsent
        self._dropped = False
        self.outgoing: asyncio.Queue[bytes | None] = asyncio.Queue()
        """Messages for the client, bounded by the handler's window; then None."""
        self.error_status: ErrorStatus | None = None
        """How the stream ends, once it is finished."""
        self._resumed = asyncio.Event()

    def send(self, messages: list[bytes]) -> None:
        if not self._dropped:
            for message in messages:
                self.outgoing.put_nowait(message)
            self._unsent.charge(self, sum(map(len, messages)))

    def taken(self, size: int) -> None:
        """Subtracts a message of `size` bytes from the count of unsent bytes, because grpcio has taken it."""
        if not self._dropped:
            self._unsent.charge(self, -size)

    def drop(self) -> None:
        """Discards the stream's unsent messages, and makes it discard all later ones."""
        if not self._dropped:
            self._dropped = True
            while not self.outgoing.empty():
                self.outgoing.get_nowait()
            self._unsent.charge(self, -self._unsent.by_stream.get(self, 0))

    def finish(self, error_status: ErrorStatus | None) -> None:
        self.error_status = self.error_status or error_status
        self.outgoing.put_nowait(None)

    def resume(self) -> None:
        self._resumed.set()

    async def read(
        self, requests: AsyncIterator[bytes], handler: StreamHandler, on_bug: Callable[[Exception], None]
    ) -> None:
        """Reads while the handler wants to; runs as a task of its own."""
        try:
            async for message in requests:
                handler.receive([message])
                while not handler.reading:
                    self._resumed.clear()
                    await self._resumed.wait()
            handler.half_close()
        except (grpc.aio.AbortError, grpc.aio.UsageError):
            # The call ended while a read was under way; its own coroutine knows how.
            return
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one stream's bug leaves no caller waiting
            on_bug(error)
            handler.cancel()
            # Without details: with them, the status would say that what is not answered had no effect.
            self.finish(_BUG)


class _MethodTable(grpc.GenericRpcHandler):
    """Finds methods by their full names."""

    def __init__(self, handlers: dict[str, _MethodHandler]) -> None:
        self._handlers = handlers

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> "_MethodHandler | None":
        return self._handlers.get(handler_call_details.method)


def _deadline_ns(remaining_s: float | None, now_ns: int) -> int:
    # grpcio's stubs do not say so, but a call without a deadline has None left.
    return NO_DEADLINE if remaining_s is None else now_ns + int(remaining_s * NS_PER_SECOND)


def _options(limits: ClientLimits, message_bytes_max: int, shared: bool) -> list[tuple[str, int]]:
    return [
        # Unless it is meant, a second process on the same port would silently take half of the connections.
        ("grpc.so_reuseport", int(shared)),
        ("grpc.max_receive_message_length", message_bytes_max),
        # Replies are bounded by the limits of their requests; a second bound could only cut off what was agreed.
        ("grpc.max_send_message_length", -1),
        ("grpc.max_concurrent_streams", STREAMS_MAX),
        ("grpc.max_allowed_incoming_connections", min(limits.connections_max, limits.descriptors_max)),
        ("grpc.keepalive_time_ms", KEEPALIVE_TIME_MS),
        ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", PING_INTERVAL_MIN_MS),
    ]


def _certificates(tls: ClientPortTls) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(tls.private_key, tls.certificate_chain)], root_certificates=tls.client_authorities or None
    )
