"""Calls and streams by gRPC's own library: `transport="grpcio"`.

`GrpcioChannels` does all that either client needs, on grpcio's API for threads. A single call is made in the way that fits its caller,
which takes half the CPU time: `GrpcioTransport` blocks, `GrpcioAsyncTransport` uses grpc.aio.

grpcio does not say whether a call was sent. The one exception is a connection that could not be made, which it says in words; if
they change, the outcome counts as unknown, which is the safe side (a test compares them with the installed library).

Caveat: it says UNKNOWN, INTERNAL or CANCELLED as well when a connection breaks in the middle of a call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from threading import Semaphore, Thread
from typing import Any, Final

import grpc
import grpc.aio

from raftcache.client.async_transport import AsyncTransport
from raftcache.client.failure import CallFailure, closed, failure_of_status, never_sent
from raftcache.client.http2_calls import PendingCall, answer_of
from raftcache.client.options import Tls, metadata_of
from raftcache.client.steps import ClientCall
from raftcache.client.thread_transport import ThreadTransport
from raftcache.client.tls import OfFiles, client_context
from raftcache.wire import grpc_wire

DETAILS_TRAILER: Final = grpc_wire.DETAILS_TRAILER.decode()
NEVER_CONNECTED: Final = "failed to connect to all addresses"
"""How gRPC's core begins the details of a call that found no connection, and so was never sent."""
UNREAD_MESSAGES_MAX: Final = 64
"""Of one stream; then the node has to wait. As many as a pipeline may have unanswered."""

OPTIONS: Final = (
    # The other transport behaves alike: see `http2_connection` and `http2_channel`.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Retries are ours: gRPC's own knows nothing of definite and indefinite.
    ("grpc.enable_retries", 0),
    # Answers are bounded by the limits of what was asked. A bound here could only turn an applied write into an error.
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    # Connections of this process and client alone: the global pool would hand a forked child its parent's.
    ("grpc.use_local_subchannel_pool", 1),
    # `http_proxy` is meant for the web. Nodes are asked directly.
    ("grpc.enable_http_proxy", 0),
)


class GrpcioChannels:
    """One channel to each endpoint. Is a `Channels`."""

    def __init__(self, tls: Tls | None, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._files = None if tls is None else OfFiles(tls, credentials_of)
        self._channels: dict[tuple[str, Any], Any] = {}
        """By endpoint and library: `grpc` or `grpc.aio`."""
        self._retired: list[Any] = []
        """Replaced ones. Calls may be under way on them."""
        self._under_way: dict[PendingCall, Any] = {}
        self.closed = False

    def start(self, call: PendingCall) -> None:
        if self.closed:
            call.fail(closed(sent=False))
            return
        method = self.channel(call.endpoint).unary_unary(call.path)
        call.connection = self  # type: ignore[assignment] # to be abandoned is all that a call needs here
        under_way = method.future(call.request, timeout=call.seconds, metadata=metadata_of(call.cluster))
        self._under_way[call] = under_way
        under_way.add_done_callback(lambda _: _tell(self._loop, self._on_done, call))

    def abandon(self, call: PendingCall) -> None:
        """Nobody waits for the call any more."""
        self._under_way.pop(call).cancel()

    def open_stream(self, endpoint: str, path: str, cluster: str) -> _GrpcioByteStream:
        return _GrpcioByteStream(endpoint, self.channel(endpoint).stream_stream(path), cluster)

    async def close(self) -> None:
        self.closed = True
        channels = [*self._retired, *self._channels.values()]
        self._retired.clear()
        self._channels.clear()
        for channel in channels:
            closing = channel.close()
            if closing is not None:  # grpc.aio's
                await closing
        # gRPC's threads would tell of these calls, perhaps after the loop has ended.
        for call in list(self._under_way):
            self._under_way.pop(call)
            call.fail(closed(sent=True))

    def channel(self, endpoint: str, library: Any = grpc) -> Any:
        """The channel to an endpoint. Safe with threads."""
        channel = self._channels.get((endpoint, library))
        if channel is None:
            if self._files is None:
                channel = library.insecure_channel(endpoint, OPTIONS)
            else:
                channel = library.secure_channel(endpoint, self._files.made, OPTIONS)
            channel = self._channels.setdefault((endpoint, library), channel)
        return channel

    def failure_of(self, endpoint: str, call: Any) -> CallFailure:
        """As the function of that name. Channels keep their credentials for life: if the files were renewed, there will be new ones."""
        failure = failure_of(endpoint, call)
        if failure.unreachable and self._files is not None and self._files.renew():
            self._retired += self._channels.values()
            self._channels.clear()
        return failure

    def _on_done(self, call: PendingCall) -> None:
        done = self._under_way.pop(call, None)
        if done is None:
            return
        call.over = True
        call.settle(done.result() if done.code() is grpc.StatusCode.OK else self.failure_of(call.endpoint, done))


class GrpcioTransport(ThreadTransport):
    """For threads."""

    channels_class = GrpcioChannels

    def call(self, call: ClientCall) -> Any:
        channels = self.channels()
        if channels.closed:
            return closed(sent=False)
        method = channels.channel(call.endpoint).unary_unary(call.method.path)
        try:
            data = method(call.message.SerializeToString(), timeout=call.seconds, metadata=metadata_of(call.cluster))
        except grpc.RpcError as error:
            return channels.failure_of(call.endpoint, error)
        except ValueError:  # the channel was closed meanwhile
            return closed(sent=False)
        return answer_of(call, data)


class GrpcioAsyncTransport(AsyncTransport):
    """For tasks."""

    channels_class = GrpcioChannels

    async def call(self, call: ClientCall) -> Any:
        channels: Any = self._channels or await self.opened()
        if channels.closed:
            return closed(sent=False)
        method = channels.channel(call.endpoint, grpc.aio).unary_unary(call.method.path)
        try:
            data = await method(
                call.message.SerializeToString(), timeout=call.seconds, metadata=metadata_of(call.cluster)
            )
        except grpc.aio.AioRpcError as error:
            return channels.failure_of(call.endpoint, error)
        except asyncio.CancelledError:
            # A closed channel cancels its calls, and grpc.aio then cancels the task that waits, which nobody asked to stop.
            task = asyncio.current_task()
            if not channels.closed or (task is not None and task.cancelling()):
                raise
            return closed(sent=True)
        return answer_of(call, data)


class _GrpcioByteStream:
    """One stream. Is a `ByteStream`. A thread of gRPC's sends what is queued; one of ours reads, because grpcio blocks there.

    Caveat: `write` does not wait for the node. What may be queued is for the user to bound, as a pipeline's window does.
    """

    def __init__(self, endpoint: str, method: Any, cluster: str) -> None:
        self.failure: CallFailure | None = None
        self._endpoint = endpoint
        self._loop = asyncio.get_running_loop()
        self._requests: SimpleQueue[bytes | None] = SimpleQueue()
        self._responses: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._room = Semaphore(UNREAD_MESSAGES_MAX)
        self._over = False
        self._call = method(iter(self._requests.get, None), metadata=metadata_of(cluster))
        self._call.add_done_callback(lambda _: self._room.release(UNREAD_MESSAGES_MAX))
        Thread(target=self._read_all, name="raftcache-grpcio-reader", daemon=True).start()

    async def write(self, message: bytes) -> bool:
        self._requests.put(message)
        return not self._over

    def end(self) -> None:
        self._requests.put(None)

    async def read(self) -> bytes | None:
        message = None if self._over and self._responses.empty() else await self._responses.get()
        self._room.release()
        return message

    def cancel(self, why: str) -> None:
        if not self._over:
            self._call.cancel()

    def _read_all(self) -> None:
        failure = None
        try:
            for message in self._call:
                _tell(self._loop, self._responses.put_nowait, message)
                self._room.acquire()
        except grpc.RpcError as error:
            failure = failure_of(self._endpoint, error)
        self.end()  # gRPC's thread waits for more
        _tell(self._loop, self._on_end, failure)

    def _on_end(self, failure: CallFailure | None) -> None:
        self.failure, self._over = failure, True
        self._responses.put_nowait(None)


def _tell(loop: asyncio.AbstractEventLoop, what: Callable[..., object], about: object) -> None:
    """Calls `what` on the loop, from a thread of gRPC's; not at all if the loop is closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(what, about)


def credentials_of(tls: Tls) -> grpc.ChannelCredentials:
    """gRPC's credentials from the files. Raises: `ConfigError`."""
    client_context(tls)  # gRPC would go on with files that it cannot use, and fail at every connection
    ca, cert, key = (Path(path).expanduser().read_bytes() if path else None for path in (tls.ca, tls.cert, tls.key))
    return grpc.ssl_channel_credentials(root_certificates=ca, private_key=key, certificate_chain=cert)


def failure_of(endpoint: str, call: Any) -> CallFailure:
    """What the status of a call means, which is also what it raises."""
    code, message, trailers = call.code(), call.details() or "", call.trailing_metadata()
    if code is grpc.StatusCode.UNAVAILABLE and message.startswith(NEVER_CONNECTED):
        return never_sent(endpoint, message)
    details = next((value for key, value in trailers or () if key == DETAILS_TRAILER), b"")
    return failure_of_status(endpoint, code.value[0], message, details if isinstance(details, bytes) else b"")
