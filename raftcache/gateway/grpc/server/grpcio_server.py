"""The alternative gRPC server, on grpcio's asyncio API. The setting `grpc.server` selects it, and tests compare the
default server with it.

    grpc.aio ─ one coroutine per call ─► CallQueue ─ once per event-loop iteration ─► services
                     future of the call ◄─ deliver ◄─────────────────────────────────────┘

Rules of this file:
- The services never see grpcio: they get bytes, deadlines and `Peer`s.
- Each call has one future, which stays in this module. The calls of one event-loop iteration are dispatched together.
- A generic handler finds the methods, with raw bytes both ways. There are no interceptors and no registered methods,
  because each would add cost to every call.
- Unary methods are registered as client streams, so that a request is read only after its client has signed in.
- Streams are async generators, because interceptors that wrap the server from outside break the other style.
- A bug in a service must not leave callers waiting. They get INTERNAL, which promises nothing, and `on_bug` is called.

It limits calls in flight, streams per connection, connections and message size. grpcio enforces the last three itself,
without this project's error details: a message beyond `message_bytes_max` is RESOURCE_EXHAUSTED, and a connection
beyond `connections_max` is closed.

Caveats: grpcio converts a caller's timeout to wall-clock time and back, so a step of the wall clock shifts the
deadlines of calls in flight. grpcio itself costs about 125 us per call. It does not expose its connections, so those that
never sign in cannot be closed, and they count against `connections_max`.
"""

import asyncio
import errno
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, TypeAlias
from urllib.parse import unquote

import grpc

from raftcache.auth.login import Login
from raftcache.auth.password_wait import wait_for_password_check
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import BUG, Overloaded
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.grpc.server.call_queue import CallQueue
from raftcache.gateway.grpc.server.handlers import (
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
from raftcache.gateway.grpc.server.sign_in import LoginCache, SignInGate
from raftcache.gateway.grpc.server.status import as_indefinite
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientLimiter, UserShares
from raftcache.net.addresses import format_address
from raftcache.net.http2.grpc_wire import (
    AUTHORIZATION_FIELD,
    CLUSTER_FIELD,
    DETAILS_TRAILER,
    INTERNAL,
    PREVIOUS_ATTEMPTS_FIELD,
)
from raftcache.net.http2.hpack import IDEMPOTENCY_KEY_FIELDS
from raftcache.net.tls import ClientPortTls

PING_INTERVAL_MIN_MS = 250
"""The shortest interval at which clients may ping. The Python client pings every 500 ms while it waits for a response,
and grpcio's default of 5 min would disconnect it as abusive.
"""

_CODES = {code.value[0]: code for code in grpc.StatusCode}
_DETAILS_TRAILER = DETAILS_TRAILER.decode()
_CLUSTER_FIELD = CLUSTER_FIELD.decode()
_AUTHORIZATION_FIELD = AUTHORIZATION_FIELD.decode()
_IDEMPOTENCY_KEY_FIELDS = {name.decode() for name in IDEMPOTENCY_KEY_FIELDS}
_NO_REQUEST = ErrorStatus(INTERNAL, "the request must consist of exactly one message")
_BUG = ErrorStatus(INTERNAL, BUG)
_EVICTED = ErrorStatus(
    grpc.StatusCode.UNAVAILABLE.value[0],
    "the unread responses of this stream were dropped, because they used too much of the server's memory",
)

_Context = grpc.aio.ServicerContext[bytes, bytes]
_MethodHandler: TypeAlias = "grpc.RpcMethodHandler[bytes, bytes]"


class GrpcioPeer:
    """The client of one call, as grpcio's call context describes it. It implements `Peer`."""

    __slots__ = ("address", "login", "metadata")

    def __init__(self, context: _Context, logins: LoginCache, tls: ClientPortTls | None) -> None:
        # grpcio gives a URI, such as `ipv6:%5B::1%5D:40000`.
        self.address = unquote(context.peer().partition(":")[2])
        """The client's socket address, such as `127.0.0.1:40000`."""
        self.metadata: Mapping[str, str | bytes] = {
            str(key): value for key, value in context.invocation_metadata() or ()
        }
        authorization = str(self.metadata.get(_AUTHORIZATION_FIELD, "")).encode("utf-8", "replace")
        self.login: Login = logins.login_of(
            self.address, authorization, () if authorization else _certificate_names(context, tls)
        )

    @property
    def cluster(self) -> str:
        return str(self.metadata.get(_CLUSTER_FIELD, ""))


class GrpcioServer:
    """The gRPC server that is built on the grpcio library. Unlike the default server, it opens its own port."""

    def __init__(self, handlers: Handlers, clients: ClientLimiter, *, message_bytes_max: int) -> None:
        """grpcio does not report refused connections, so `clients.on_refused` is never called."""
        self._handlers = handlers
        self._clients = clients
        self._message_bytes_max = message_bytes_max
        self._gate = SignInGate(handlers)
        self._logins = LoginCache(handlers.authorizer, clients.limits.connections_max)
        self._anonymous_streams = 0
        """The number of health `Watch` streams that have not signed in. They do not count as calls in flight."""
        self._queue = CallQueue(handlers, clients, self, self._schedule)
        self._scheduled = False
        """Whether `_flush` will run in the next event-loop iteration."""
        self._streams: set[StreamHandler] = set()
        self._unsent = _UnsentBytes(clients.limits.in_flight_bytes_max)
        self._stopping = False
        self._tls: ClientPortTls | None = None
        self._server: grpc.aio.Server | None = None

    async def start(self, host: str, port: int, tls: ClientPortTls | None, *, shared: bool = False) -> tuple[str, int]:
        """Starts listening, and returns the host and the bound port. Port 0 picks a free one, and `shared` sets
        SO_REUSEPORT. Raises: `OSError` if the address cannot be bound.
        """
        server = grpc.aio.server(options=_options(self._clients, self._message_bytes_max, shared))
        self._stopping = False
        server.add_generic_rpc_handlers((_MethodTable(self._method_handlers()),))
        address = format_address((host, port))
        self._tls = tls
        try:
            if tls is None:
                bound = server.add_insecure_port(address)
            else:
                # Its Python API cannot ask for a certificate without requiring it, so the settings refuse `optional`.
                asks_clients = tls.asks_clients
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
        """Returns the latest certificates. grpcio asks for each new connection, so a reload needs no restart."""
        assert self._tls is not None, "a port without TLS has no certificates"
        return _certificates(self._tls)

    def reload_tls(self, tls: ClientPortTls) -> None:
        """Makes new connections use the certificates in `tls`. Established connections are not affected."""
        self._tls = tls

    async def stop(self, grace_s: float) -> None:
        """Stops gracefully: sends GOAWAY, waits up to `grace_s` seconds for the calls in flight, and cancels the rest.
        It may be called twice.

        Streams are drained: the messages that were read get their responses, and then the streams end.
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
        """Passes each response to the coroutine that waits for it, by completing the call's future."""
        for call, response in responses:
            call.release()
            future = call.token
            assert isinstance(future, asyncio.Future), f"the token of a call came back as {future!r}"
            # A caller that hung up has cancelled its future.
            if not future.done():
                future.set_result(response)

    def _flush(self) -> None:
        """Dispatches the queued unary calls. If the time budget runs out first, it schedules itself again."""
        self._scheduled = False
        if self._queue.dispatch():
            self._schedule()

    def _schedule(self) -> None:
        """Makes sure that the queued unary calls are dispatched in the next event-loop iteration."""
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _method_handlers(self) -> dict[str, _MethodHandler]:
        handlers: dict[str, _MethodHandler] = {}
        unary = {method: self._as_awaited(service) for method, service in self._handlers.unary.items()}
        for method, handle_call in {**unary, **self._handlers.awaited}.items():
            handlers[method] = grpc.stream_unary_rpc_method_handler(self._unary_handler(method, handle_call))
        for method, streamed in self._handlers.streams.items():
            handlers[method] = grpc.stream_stream_rpc_method_handler(self._stream_handler(method, streamed))
        return handlers

    def _as_awaited(self, service: UnaryService) -> AwaitedMethod:
        """Wraps `service` as a coroutine function that queues one call and waits for its response."""
        calls, loop = self._queue.calls_of(service), asyncio.get_running_loop()

        async def handle_call(call: GrpcCall) -> bytes | ErrorStatus:
            call.token = future = loop.create_future()
            self._schedule()
            calls.append(call)
            response: bytes | ErrorStatus = await future
            return response

        return handle_call

    def _unary_handler(self, method: str, handle_call: AwaitedMethod) -> Callable[..., Any]:
        """Returns the coroutine function that runs each call of a unary method, and records its metrics."""
        name = method.rpartition("/")[2]
        monotonic_ns, on_ended = self._clients.clock.monotonic_ns, self._clients.on_ended

        async def handle(_: AsyncIterator[bytes], context: _Context) -> bytes:
            began_ns, call = monotonic_ns(), self._make_call(method, context)
            try:
                reply = await self._read_and_run(call, context, handle_call)
            except asyncio.CancelledError:
                on_ended(name, grpc.StatusCode.CANCELLED.name, monotonic_ns() - began_ns)
                raise
            code = _CODES[reply.code].name if isinstance(reply, ErrorStatus) else "OK"
            took_ns = monotonic_ns() - began_ns
            on_ended(name, code, took_ns)
            self._clients.slow_calls.maybe_add(name, took_ns, call.peer.login, call.message)
            if isinstance(reply, ErrorStatus):
                await self._abort(context, as_indefinite(reply) if call.is_retry else reply)
            assert isinstance(reply, bytes), reply
            return reply

        return handle

    async def _sign_in(self, call: GrpcCall) -> ErrorStatus | None:
        """Waits for any password check, and returns the status that refuses the call, or None to accept it."""
        if call.method in self._handlers.open_methods:
            return None
        await wait_for_password_check(self._gate.authorizer, call.peer.login)
        return self._gate.refusal(call.peer.login, call.method)

    async def _read_and_run(self, call: GrpcCall, context: _Context, handle_call: AwaitedMethod) -> bytes | ErrorStatus:
        """Signs the client in, reads the request into `call`, and runs it."""
        refusal = await self._sign_in(call)
        if refusal is not None:
            return refusal
        message = await context.read()
        if not isinstance(message, bytes):
            return _NO_REQUEST
        call.message = message
        return await self._sign_in(call) or await self._run_call(call, handle_call)

    async def _run_call(self, call: GrpcCall, handle_call: AwaitedMethod) -> bytes | ErrorStatus:
        """Runs one unary call under the in-flight limits. An exception in the service becomes INTERNAL."""
        user = self._clients.shares_of(call.peer.login.permissions)
        overloaded = call.admit(self._clients, user)
        if overloaded is not None:
            return self._gate.limit_status(call.peer.login, overloaded)
        try:
            return await handle_call(call)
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
            user.calls.add(-1)
            if call.token is None:  # An awaited method ends with its call. A service holds the message until `deliver`.
                call.release()

    def _make_call(self, method: str, context: _Context) -> GrpcCall:
        """Returns a `GrpcCall` that has no message yet."""
        deadline_ns = _deadline_ns(context.time_remaining(), self._clients.clock.monotonic_ns())
        call = GrpcCall(method, b"", deadline_ns, GrpcioPeer(context, self._logins, self._tls), None)
        if not _IDEMPOTENCY_KEY_FIELDS.isdisjoint(call.peer.metadata):
            keys = [
                str(value) for name, value in context.invocation_metadata() or () if name in _IDEMPOTENCY_KEY_FIELDS
            ]
            call.idempotency_key = ",".join(keys).encode("utf-8", "replace")
            call.is_retry = call.peer.metadata.get(PREVIOUS_ATTEMPTS_FIELD.decode(), "0") != "0"
        return call

    async def _abort(self, context: _Context, error_status: ErrorStatus) -> None:
        """Ends a call with an error status. It never returns, because grpcio's `abort` raises."""
        details = ((_DETAILS_TRAILER, error_status.details),) if error_status.details else ()
        trailers = (*details, *[(name.decode(), value.decode()) for name, value in error_status.trailers])
        await context.abort(_CODES[error_status.code], error_status.message, trailers)

    # --- Streams ------------------------------------------------------------------------------------------------------

    def _stream_refusal(self, login: Login) -> ErrorStatus | None:
        """Returns the status for a new stream if the node is at a limit or stopping, and else None."""
        clients = self._clients
        if self._gate.authorizer.is_signed_in(login):
            refusal = clients.call_refusal(clients.shares_of(login.permissions))
        else:
            is_full = self._anonymous_streams >= clients.limits.connections_max
            refusal = Overloaded("too many unauthenticated streams are open") if is_full else None
        if refusal is not None:
            return self._gate.limit_status(login, refusal)
        return self._handlers.error_status(stopping_error()) if self._stopping else None

    def _count_stream(self, difference: int, user: UserShares | None) -> None:
        """Adds `difference` to the calls of `user`, or to the anonymous streams if the client is not signed in."""
        if user is not None:
            user.calls.add(difference)
        else:
            self._anonymous_streams += difference

    def _stream_handler(self, method: str, service: StreamService) -> Callable[..., Any]:
        """Returns the async generator function that grpcio runs for each call of a streaming method."""

        async def handle(requests: AsyncIterator[bytes], context: _Context) -> AsyncIterator[bytes]:
            call = self._make_call(method, context)
            refusal = await self._sign_in(call) or self._stream_refusal(call.peer.login)
            if refusal is not None:
                await self._abort(context, refusal)
            signed_in = self._gate.authorizer.is_signed_in(call.peer.login)
            user = self._clients.shares_of(call.peer.login.permissions) if signed_in else None
            stream = _GrpcioStreamSink(self._unsent)
            try:
                handler = service.open(call, stream)
            except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one stream's bug leaves no caller waiting
                self._clients.on_bug(error)
                await self._abort(context, _BUG)
            self._streams.add(handler)
            self._count_stream(1, user)
            # The one task outside of a TaskGroup: a generator must not hold a group open across a `yield`. It is named,
            # held here, and ends with the stream in every case.
            reading = stream.read(self._when_ready(requests, call), handler, self._clients.on_bug)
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
                self._count_stream(-1, user)
            if stream.error_status is not None:
                await self._abort(context, stream.error_status)

        return handle

    async def _when_ready(self, requests: AsyncIterator[bytes], call: GrpcCall) -> AsyncIterator[bytes]:
        """Yields the messages of a stream. Before each, it waits for any pending check of the client's password."""
        async for message in requests:
            if call.method not in self._handlers.open_methods:
                await wait_for_password_check(self._gate.authorizer, call.peer.login)
            yield message


class _UnsentBytes:
    """Counts the unsent bytes of all streams. When they exceed `bytes_max`, the stream that holds the most is ended."""

    def __init__(self, bytes_max: int) -> None:
        self.by_stream: dict[_GrpcioStreamSink, int] = {}
        self._bytes = 0
        self._bytes_max = bytes_max

    def charge(self, stream: "_GrpcioStreamSink", difference: int) -> None:
        """Adds `difference` to the unsent bytes of `stream`, and enforces the limit."""
        self._bytes += difference
        self.by_stream[stream] = self.by_stream.get(stream, 0) + difference
        if not self.by_stream[stream]:
            del self.by_stream[stream]
        if self._bytes > self._bytes_max:
            largest = max(self.by_stream, key=self.by_stream.__getitem__)
            largest.drop()
            largest.finish(_EVICTED)


class _GrpcioStreamSink:
    """The `StreamSink` of one call. It queues messages for the async generator from which grpcio takes them."""

    def __init__(self, unsent: _UnsentBytes) -> None:
        self._unsent = unsent
        self._dropped = False
        self.outgoing: asyncio.Queue[bytes | None] = asyncio.Queue()
        """The messages for the client, and None at the end. The stream handler's flow control bounds their number."""
        self.error_status: ErrorStatus | None = None
        """The error status with which the stream ends, or None for OK."""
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
        """Ends the stream after its queued messages. An earlier error status takes precedence over this one."""
        self.error_status = self.error_status or error_status
        self.outgoing.put_nowait(None)

    def resume(self) -> None:
        self._resumed.set()

    async def read(
        self, requests: AsyncIterator[bytes], handler: StreamHandler, on_bug: Callable[[Exception], None]
    ) -> None:
        """Passes the client's messages to `handler`, pausing while `handler.reading` is False. It runs as its own task."""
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
            # No details: with them, the status would claim that batches without a response had no effect.
            self.finish(_BUG)


class _MethodTable(grpc.GenericRpcHandler):
    """The generic handler through which grpcio looks up a method by its full name."""

    def __init__(self, handlers: dict[str, _MethodHandler]) -> None:
        self._handlers = handlers

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> "_MethodHandler | None":
        """Returns the method's handler, or None for an unknown method, to which grpcio responds UNIMPLEMENTED."""
        return self._handlers.get(handler_call_details.method)


def _certificate_names(context: _Context, tls: ClientPortTls | None) -> tuple[str, ...]:
    """Returns the names under which the client's verified certificate, if it has one, may sign in."""
    if tls is None or not tls.asks_clients:
        return ()
    for pem in context.auth_context().get("x509_pem_cert", ()):
        return tls.user_rule.names_of(ssl.PEM_cert_to_DER_cert(pem.decode()))
    return ()


def _deadline_ns(remaining_s: float | None, now_ns: int) -> int:
    # grpcio's stubs do not say so, but a call without a deadline has None left.
    return NO_DEADLINE if remaining_s is None else now_ns + int(remaining_s * NS_PER_SECOND)


def _options(clients: ClientLimiter, message_bytes_max: int, shared: bool) -> list[tuple[str, int]]:
    """Returns the options of grpcio's server. With `shared`, other processes may listen on the same port."""
    return [
        # Unless sharing is intended, a second process on the same port would silently take half of the connections.
        ("grpc.so_reuseport", int(shared)),
        ("grpc.max_receive_message_length", message_bytes_max),
        # The services bound their responses. A second limit here could only drop responses that they allowed.
        ("grpc.max_send_message_length", -1),
        ("grpc.max_concurrent_streams", STREAMS_MAX),
        ("grpc.max_allowed_incoming_connections", min(clients.limits.connections_max, clients.descriptors_max)),
        ("grpc.keepalive_time_ms", KEEPALIVE_TIME_MS),
        ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", PING_INTERVAL_MIN_MS),
    ]


def _certificates(tls: ClientPortTls) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(tls.private_key, tls.certificate_chain)], root_certificates=tls.client_authorities or None
    )
