"""Makes the calls of tasks, on their own event loop, of whatever kind that is."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.ops import Request, Response, StreamMethod
from raftcache.client.model.options import ClientOptions
from raftcache.client.transport.channels import AsyncChannels, AsyncMessageStream
from raftcache.client.transport.http2.asyncio_channel import Http2Channels
from raftcache.client.transport.http2.exchange import CallOutcome, PendingCall, parse_response


class TaskCall(PendingCall):
    """A call that a task awaits."""

    __slots__ = ("future",)

    def __init__(self, call: ClientCall, future: "asyncio.Future[CallOutcome]") -> None:
        super().__init__(call)
        self.future = future

    def settle(self, outcome: CallOutcome) -> None:
        # The task may have been cancelled in this same turn, and will abandon the call.
        if not self.future.done():
            self.future.set_result(outcome)


class AsyncTransport:
    """The channels of one loop, which are opened by the first call."""

    channels_class: type[AsyncChannels] = Http2Channels

    def __init__(self, options: ClientOptions, loop: asyncio.AbstractEventLoop) -> None:
        self._tls = options.tls
        self._loop = loop
        self._channels: AsyncChannels | None = None
        self._guard: AsyncGenerator[None, None] | None = None
        self._closed = False

    async def call(self, call: ClientCall) -> Any:
        """The answer's message, or a `CallFailure`. Raises: `ConfigError`, `ClientClosed`."""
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
        """As `call`, several at once; in their order."""
        channels = self._channels or await self._open_channels()
        pending = [TaskCall(call, self._loop.create_future()) for call in calls]
        for one in pending:
            channels.start(one)
        try:
            # They run since they were started; one is awaited after the other.
            return [parse_response(call, await one.future) for call, one in zip(calls, pending, strict=True)]
        except BaseException:
            for one in pending:
                one.abandon()
            raise

    async def open_stream(
        self, endpoint: str, method: StreamMethod[Request, Response], cluster: str
    ) -> AsyncMessageStream[Request, Response]:
        """Begins a stream, meant for a cluster. Raises: `ConfigError`, `ClientClosed`."""
        channels = self._channels or await self._open_channels()
        return AsyncMessageStream(channels.open_stream(endpoint, method.path, cluster), method)

    async def channels(self) -> AsyncChannels:
        """The channels themselves. Raises: `ConfigError`, `ClientClosed`."""
        return self._channels or await self._open_channels()

    async def close(self) -> None:
        """Closes all connections; calls in flight end."""
        self._closed = True
        guard, self._guard = self._guard, None
        if guard is not None:
            await guard.aclose()

    async def _open_channels(self) -> AsyncChannels:
        """The channels. Raises: `ConfigError`, `ClientClosed`."""
        if self._closed:
            raise ClientClosed("the client is closed")
        channels = self._channels = self.channels_class(self._tls, self._loop)
        self._guard = _close_on_shutdown(channels)
        await anext(self._guard)
        return channels


async def _close_on_shutdown(channels: AsyncChannels) -> AsyncGenerator[None, None]:
    """Closes the channels of a client that nobody closes: an event loop finishes its generators when it ends, as `asyncio.run` does,
    and when nothing refers to them any more."""
    try:
        yield
    finally:
        await channels.close()
