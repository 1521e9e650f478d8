"""The client transports that use the grpcio library, selected by `transport="grpcio"`.

`GrpcioTransport` blocks in grpcio's API for threads. `GrpcioAsyncTransport` makes single calls with grpc.aio, which takes half the CPU
time, and everything else through `GrpcioChannels`. `grpcio_pool` has the channels of both.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from queue import Empty, SimpleQueue
from threading import Semaphore, Thread
from typing import Any, Final

import grpc
import grpc.aio

from raftcache.client.flows.failure import CallFailure, attempt_timed_out, client_closed
from raftcache.client.flows.steps import RECHECK_AFTER_SECONDS, RECHECK_EVERY_SECONDS, ClientCall, RunFlow
from raftcache.client.flows.tracing import current_traceparent
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.options import ClientOptions, Tls, request_metadata
from raftcache.client.transport.async_transport import AsyncTransport
from raftcache.client.transport.grpcio_pool import ChannelPool, ChannelReservation
from raftcache.client.transport.http2.exchange import CallOutcome, PendingCall, parse_response

UNREAD_MESSAGES_MAX: Final = 64
"""The number of received messages that one grpcio stream buffers before it stops reading. A pipeline may have as many
requests in flight.
"""


class GrpcioTransport:
    """The thread-safe `SyncTransport` that makes the calls of one `Client` through grpcio."""

    def __init__(self, options: ClientOptions) -> None:
        self._pool = ChannelPool(options.tls)

    def call(self, call: ClientCall, run: RunFlow | None = None) -> Any:
        """Sends one gRPC request through grpcio, blocks, and returns the response message or a `CallFailure`.

        While a write is slow, `run` is used to execute `call.recheck`, which ends the wait if the shard's leader has
        changed.
        """
        if call.recheck is not None:
            return self.call_all([call], run)[0]
        self._close_retired()
        try:
            with self._pool.reserve(call.endpoint) as use:
                method = use.channel.unary_unary(call.method.path)
                request = call.message.SerializeToString()
                metadata = request_metadata(call.cluster, call.authorization, call.traceparent)
                try:
                    return parse_response(call, method(request, timeout=call.timeout, metadata=metadata))
                except grpc.RpcError as error:
                    return use.failed(error)
        except (ClientClosed, ValueError):  # The latter: the channel was closed meanwhile.
            return client_closed(sent=False)

    def call_all(self, calls: list[ClientCall], run: RunFlow | None = None) -> list[Any]:
        """Sends several gRPC requests concurrently through grpcio, blocks, and returns the response message or
        `CallFailure` of each, in order.
        """
        self._close_retired()
        with ExitStack() as stack:
            started = [self._start(call, stack) for call in calls]
            return [
                client_closed(sent=False) if one is None else parse_response(call, _wait_for_outcome(call, *one, run))
                for call, one in zip(calls, started, strict=True)
            ]

    def open_stream(self, endpoint: str, path: str, cluster: str, authorization: str = "") -> _SyncGrpcioStream:
        """Opens a bidirectional stream of the gRPC method `path` to `endpoint`, without blocking. `cluster` is the id
        of the cluster that the node must belong to, and `authorization` the header with the credentials.
        """
        return _SyncGrpcioStream(self._pool.reserve(endpoint), path, cluster, authorization)

    def close(self) -> None:
        """Closes all grpcio channels, which ends the calls in flight."""
        for channel in self._pool.close():
            channel.close()

    def _start(self, call: ClientCall, stack: ExitStack) -> tuple[ChannelReservation, Any] | None:
        """Starts a call and returns its channel reservation and its future, or None if the client is closed.

        Closing `stack` cancels the future and releases the channel.
        """
        try:
            use = stack.enter_context(self._pool.reserve(call.endpoint))
            method = use.channel.unary_unary(call.method.path)
            future = method.future(
                call.message.SerializeToString(),
                timeout=call.timeout,
                metadata=request_metadata(call.cluster, call.authorization, call.traceparent),
            )
        except (ClientClosed, ValueError):
            return None
        stack.callback(future.cancel)
        return use, future

    def _close_retired(self) -> None:
        """Closes the grpcio channels that the pool has replaced, because they were dead or had old certificates, and
        that no call uses any more.
        """
        for channel in self._pool.take_retired():
            channel.close()


def _wait_for_outcome(call: ClientCall, use: ChannelReservation, future: Any, run: RunFlow | None) -> CallOutcome:
    """Blocks on the grpcio `future` of a request, and returns the response bytes or a `CallFailure`.

    While a write is slow, `run` executes `call.recheck` periodically. If that finds that the shard's leader has
    changed, the request is cancelled and counts as timed out.
    """
    seconds = RECHECK_AFTER_SECONDS
    while True:
        try:
            response: bytes = future.result(seconds)
        except grpc.RpcError as error:
            return use.failed(error)
        except grpc.FutureTimeoutError:
            if call.recheck is not None and run is not None and not run(call.recheck(call)) and future.cancel():
                return attempt_timed_out(call.endpoint, sent=True)
            seconds = RECHECK_EVERY_SECONDS
        else:
            return response


class GrpcioChannels:
    """The implementation of `AsyncChannels` that makes the calls and streams of one `AsyncClient` through grpcio."""

    def __init__(self, tls: Tls | None, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.pool = ChannelPool(tls)
        self._in_flight: dict[PendingCall, tuple[ChannelReservation, Any]] = {}

    def start(self, call: PendingCall) -> None:
        """Sends a unary call through grpcio without waiting. `call.settle` is later called on the event loop with the
        response or the failure.
        """
        if self.pool.closed:
            call.fail(client_closed(sent=False))
            return
        use = self.pool.reserve(call.endpoint)
        method = use.channel.unary_unary(call.path)
        call.connection = self  # type: ignore[assignment] # to be abandoned is all that a call needs here
        future = method.future(
            call.request,
            timeout=call.timeout,
            metadata=request_metadata(call.cluster, call.authorization, call.traceparent),
        )
        self._in_flight[call] = use, future
        future.add_done_callback(lambda _: _call_on_loop(self._loop, self._on_done, call))

    def abandon(self, call: PendingCall) -> None:
        """Cancels a call whose caller no longer waits for it, and releases its channel."""
        use, future = self._in_flight.pop(call)
        with use:
            future.cancel()

    def open_stream(self, endpoint: str, path: str, cluster: str, authorization: str = "") -> _AsyncGrpcioStream:
        """Opens a bidirectional stream of the gRPC method `path` to `endpoint`. `cluster` is the id of the cluster that
        the node must belong to, and `authorization` the header with the credentials.
        """
        return _AsyncGrpcioStream(self.pool.reserve(endpoint), path, cluster, authorization)

    async def close(self) -> None:
        """Closes all grpcio channels, and fails the calls in flight with an unknown outcome."""
        await _close_all(self.pool.close())
        # gRPC's threads would report these calls, but perhaps after the loop has ended.
        for call in list(self._in_flight):
            self._in_flight.pop(call)
            call.fail(client_closed(sent=True))

    def _on_done(self, call: PendingCall) -> None:
        """Completes a call on the event loop after grpcio has finished it, unless it was abandoned."""
        if call in self._in_flight:
            use, done = self._in_flight.pop(call)
            call.done = True
            with use:
                call.settle(done.result() if done.code() is grpc.StatusCode.OK else use.failed(done))


async def _close_all(channels: list[Any]) -> None:
    """Closes grpcio channels, and awaits the closing of those of grpc.aio."""
    for channel in channels:
        closing = channel.close()
        if closing is not None:  # grpc.aio's
            await closing


class GrpcioAsyncTransport(AsyncTransport):
    """The transport that makes the calls of one `AsyncClient` through grpcio. Single calls use grpc.aio."""

    channels_class = GrpcioChannels

    async def call(self, call: ClientCall) -> Any:
        """Sends one gRPC request through grpc.aio, and returns the response message or a `CallFailure`."""
        channels: Any = self._channels or await self._open_channels()
        pool: ChannelPool = channels.pool
        await _close_all(pool.take_retired())
        if pool.closed:
            return client_closed(sent=False)
        with pool.reserve(call.endpoint, grpc.aio) as use:
            method = use.channel.unary_unary(call.method.path)
            try:
                data = await method(
                    call.message.SerializeToString(),
                    timeout=call.timeout,
                    metadata=request_metadata(call.cluster, call.authorization, call.traceparent),
                )
            except grpc.aio.AioRpcError as error:
                return use.failed(error)
            except asyncio.CancelledError:
                # A closed channel cancels its calls, and grpc.aio then cancels the task that waits, which nobody asked to stop.
                task = asyncio.current_task()
                if not pool.closed or (task is not None and task.cancelling()):
                    raise
                return client_closed(sent=True)
        return parse_response(call, data)


class _GrpcioStream:
    """A bidirectional grpcio stream. A thread of grpcio sends the queued messages, and a thread of this class does the
    blocking reads.

    Caveat: writing never waits for the node. The caller must bound what it queues, as a pipeline's window does.
    """

    def __init__(
        self,
        use: ChannelReservation,
        path: str,
        cluster: str,
        authorization: str,
        deliver: Callable[[bytes | None], None],
    ) -> None:
        """Opens the stream. The reading thread calls `deliver` with each message, and with None when the stream
        ends.
        """
        self.failure: CallFailure | None = None
        self._process_id = os.getpid()
        self._requests: SimpleQueue[bytes | None] = SimpleQueue()
        self._read_credits = Semaphore(UNREAD_MESSAGES_MAX)
        """A semaphore that counts how many more messages the reading thread may buffer."""
        self._done = False
        try:
            method = use.channel.stream_stream(path)
            metadata = request_metadata(cluster, authorization, current_traceparent())
            self._call = method(iter(self._requests.get, None), metadata=metadata)
        except ValueError:
            raise ClientClosed("the client is closed") from None
        self._call.add_done_callback(lambda _: self._read_credits.release(UNREAD_MESSAGES_MAX))
        Thread(target=self._read_all, args=(use, deliver), name="raftcache-grpcio-reader", daemon=True).start()

    def end(self) -> None:
        """Half-closes the stream: after the queued messages, it tells the node that no more will be sent."""
        self._requests.put(None)

    def cancel(self, why: str) -> None:
        """Aborts the gRPC stream, unless it has ended or this process is a forked child. grpcio takes no reason, so
        `why` is unused.
        """
        if not self._done and self._process_id == os.getpid():
            self._call.cancel()

    def _read_all(self, use: ChannelReservation, deliver: Callable[[bytes | None], None]) -> None:
        """Passes each received message to `deliver`, and None at the end of the stream. It runs in the reading
        thread.
        """
        with use:
            try:
                for message in self._call:
                    deliver(message)
                    self._read_credits.acquire()
            except grpc.RpcError as error:
                self.failure = use.failed(error)
        self.end()  # gRPC's thread waits for more
        self._done = True
        deliver(None)


class _SyncGrpcioStream(_GrpcioStream):
    """A bidirectional gRPC stream of messages as bytes over grpcio, whose reads block the calling thread. It implements
    `SyncByteStream`.
    """

    def __init__(self, use: ChannelReservation, path: str, cluster: str, authorization: str) -> None:
        self._responses: SimpleQueue[bytes | None] = SimpleQueue()
        super().__init__(use, path, cluster, authorization, self._responses.put)

    def write(self, message: bytes) -> None:
        """Queues a message for grpcio's thread to send, without blocking."""
        self._requests.put(message)

    def drain(self) -> bool:
        """Returns whether the stream is still open for writing. It never waits, because this stream's send queue has no
        limit.
        """
        return not self._done

    def read(self, seconds: float) -> bytes | None:
        """Waits for the next message and returns it, or None if the stream has ended. Raises: `TimeoutError` after
        `seconds`.
        """
        try:
            message = self._responses.get(timeout=seconds)
        except Empty:
            raise TimeoutError from None
        if message is None:
            self._responses.put(None)  # for the next read
        self._read_credits.release()
        return message


class _AsyncGrpcioStream(_GrpcioStream):
    """A bidirectional gRPC stream of messages as bytes over grpcio, whose reads are awaited on an event loop. It
    implements `AsyncByteStream`.
    """

    def __init__(self, use: ChannelReservation, path: str, cluster: str, authorization: str) -> None:
        self._responses: asyncio.Queue[bytes | None] = asyncio.Queue()
        super().__init__(
            use,
            path,
            cluster,
            authorization,
            partial(_call_on_loop, asyncio.get_running_loop(), self._responses.put_nowait),
        )

    async def write(self, message: bytes) -> bool:
        """Queues a message for grpcio's thread to send, without waiting. Returns False if the stream has ended."""
        self._requests.put(message)
        return not self._done

    async def read(self) -> bytes | None:
        """Waits for the next message and returns it, or None if the stream has ended."""
        message = await self._responses.get()
        if message is None:
            self._responses.put_nowait(None)  # for the next read
        self._read_credits.release()
        return message


def _call_on_loop(loop: asyncio.AbstractEventLoop, what: Callable[..., object], about: object) -> None:
    """Schedules `what(about)` on the event loop from one of gRPC's threads. It does nothing if the loop is closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(what, about)
