"""The transport of `AsyncClient`. It makes calls on the caller's own event loop, which may be asyncio's or uvloop."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, Generic

from google.protobuf.message import DecodeError

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.steps import ClientCall, PollingFlow, until_all_end
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.ops import Request, Response, StreamMethod
from raftcache.client.model.options import ClientOptions
from raftcache.client.transport.asyncio_channel import Http2Channels
from raftcache.client.transport.asyncio_stream import Http2ByteStream
from raftcache.client.transport.exchange import CallOutcome, PendingCall, parse_response


class TaskCall(PendingCall):
    """A unary gRPC call whose outcome an asyncio task awaits as a future."""

    __slots__ = ("future",)

    def __init__(self, call: ClientCall, future: "asyncio.Future[CallOutcome]") -> None:
        super().__init__(call)
        self.future = future

    def settle(self, outcome: CallOutcome) -> None:
        # The task may have been cancelled in this same event-loop iteration, and will abandon the call.
        if not self.future.done():
            self.future.set_result(outcome)


class AsyncMessageStream(Generic[Request, Response]):
    """A bidirectional stream of protobuf messages on top of an `Http2ByteStream`."""

    def __init__(self, stream: Http2ByteStream, method: StreamMethod[Request, Response]) -> None:
        self._stream = stream
        self._method = method
        self.cancel = stream.cancel

    @property
    def failure(self) -> CallFailure | None:
        """Why the stream ended, or None if it ended normally. It is valid once `read` has returned None."""
        return self._stream.failure

    def write(self, request: Request) -> None:
        """Queues a message, without waiting."""
        self._stream.queue(request.SerializeToString())

    async def read(self) -> Response | None:
        """Waits for the next response, or returns None at the stream's end. A malformed one cancels the stream."""
        data = await self._stream.read()
        if data is not None:
            try:
                return self._method.parse(data)
            except DecodeError:
                self._stream.cancel(f"a response is not a valid message of {self._method.path}")
        return None


class AsyncTransport:
    """Sends the calls and streams of an `AsyncClient` on one event loop. It connects at the first call."""

    def __init__(self, options: ClientOptions, loop: asyncio.AbstractEventLoop) -> None:
        self._tls = options.tls
        self._loop = loop
        self._channels: Http2Channels | None = None
        self._guard: AsyncGenerator[None, None] | None = None
        self._closed = False

    async def call(self, call: ClientCall) -> Any:
        """Sends a call, and returns the response message or a `CallFailure`. Raises: `ConfigError`, `ClientClosed`."""
        channels = self._channels or await self._open_channels()
        pending = TaskCall(call, self._loop.create_future())
        channels.start(pending)
        try:
            outcome = await pending.future
        except BaseException:
            pending.abandon()
            raise
        return parse_response(call, outcome)

    async def call_all(self, calls: list[ClientCall]) -> list[Any]:
        """Sends several calls concurrently, and returns the response message or `CallFailure` of each, in order."""
        outcomes: dict[ClientCall, Any] = {}
        await self.poll(until_all_end(calls, outcomes))
        return [outcomes[call] for call in calls]

    async def poll(self, flow: PollingFlow) -> None:
        """Performs the step `Polling`."""
        channels = self._channels or await self._open_channels()
        started: dict[ClientCall, TaskCall] = {}
        try:
            calls, seconds = next(flow)
            while True:
                for call in started.keys() - calls:
                    started.pop(call).abandon()
                for call in calls:
                    if call not in started:
                        started[call] = TaskCall(call, self._loop.create_future())
                        channels.start(started[call])
                if futures := [one.future for one in started.values()]:
                    await asyncio.wait(futures, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                else:
                    await asyncio.sleep(seconds)
                ended = [call for call, one in started.items() if one.future.done()]
                outcomes = {call: parse_response(call, started.pop(call).future.result()) for call in ended}
                calls, seconds = flow.send(outcomes)
        except StopIteration:
            pass
        finally:
            for one in started.values():
                one.abandon()

    async def open_stream(
        self, endpoint: str, method: StreamMethod[Request, Response], cluster: str, authorization: str = ""
    ) -> AsyncMessageStream[Request, Response]:
        """Opens a bidirectional stream to a node of the cluster `cluster`. Raises: `ConfigError`, `ClientClosed`."""
        channels = self._channels or await self._open_channels()
        return AsyncMessageStream(channels.open_stream(endpoint, method.path, cluster, authorization), method)

    async def close(self) -> None:
        """Closes all connections, which ends the calls in flight."""
        self._closed = True
        guard, self._guard = self._guard, None
        if guard is not None:
            await guard.aclose()

    async def _open_channels(self) -> Http2Channels:
        """Creates the HTTP/2 channels, which close when the event loop ends. Raises: `ConfigError`, `ClientClosed`."""
        if self._closed:
            raise ClientClosed("the client is closed")
        channels = self._channels = Http2Channels(self._tls, self._loop)
        self._guard = _close_on_shutdown(channels)
        await anext(self._guard)
        return channels


async def _close_on_shutdown(channels: Http2Channels) -> AsyncGenerator[None, None]:
    """An async generator that closes `channels` when it is finalized, for a client that nobody closes.

    An event loop finalizes its generators when it shuts down, as in `asyncio.run`, and when nothing refers to them any
    more.
    """
    try:
        yield
    finally:
        await channels.close()
