"""The way to the nodes, whichever library speaks HTTP/2: `asyncio_channel` (this project's own) or `grpcio_transport`.

Both carry bytes. What the bytes mean is in `ops`: a `UnaryMethod` for single calls, a `StreamMethod` for streams, which are generic in
their messages:

    stream = MessageStream(channels.open_stream(endpoint, method.path, cluster), method)
    await stream.write(request)
    response = await stream.read()
"""

from __future__ import annotations

import asyncio
from typing import Generic, Protocol

from google.protobuf.message import DecodeError

from raftcache.client.flows.failure import CallFailure
from raftcache.client.model.ops import Request, Response, StreamMethod
from raftcache.client.model.options import Tls
from raftcache.client.transport.http2.exchange import PendingCall

GRACEFUL_CLOSE_SECONDS = 1.0
"""For connections to close in an orderly way."""


class AsyncChannels(Protocol):
    """The connections of one client on one event loop."""

    def __init__(self, tls: Tls | None, loop: asyncio.AbstractEventLoop) -> None:
        """Raises: `ConfigError` for files of TLS that cannot be used."""
        ...

    def start(self, call: PendingCall) -> None:
        """Sends a call. It is settled in time, whatever happens, unless it is abandoned."""
        ...

    def open_stream(self, endpoint: str, path: str, cluster: str) -> AsyncByteStream:
        """Begins a stream, meant for a cluster."""
        ...

    async def close(self) -> None:
        """Ends all calls, streams and connections; what comes later fails. May be called again."""
        ...


class AsyncByteStream(Protocol):
    """Messages both ways, for one task that writes and one that reads."""

    failure: CallFailure | None
    """Why the stream ended, after `read` has returned None; None: well."""

    async def write(self, message: bytes) -> bool:
        """Sends a message. Returns when the next may be sent; false: the stream is over."""
        ...

    def end(self) -> None:
        """Tells the node that there is no more to send."""
        ...

    async def read(self) -> bytes | None:
        """The next message; None: there are no more."""
        ...

    def cancel(self, why: str) -> None:
        """Ends the stream, unless it has ended."""
        ...


class AsyncMessageStream(Generic[Request, Response]):
    """A `AsyncByteStream` of protobuf messages."""

    def __init__(self, stream: AsyncByteStream, method: StreamMethod[Request, Response]) -> None:
        self._stream = stream
        self._method = method
        self.end = stream.end
        self.cancel = stream.cancel

    @property
    def failure(self) -> CallFailure | None:
        """Why the stream ended, after `read` has returned None; None: well."""
        return self._stream.failure

    async def write(self, request: Request) -> bool:
        """Sends a message. Returns when the next may be sent; false: the stream is over."""
        return await self._stream.write(request.SerializeToString())

    async def read(self) -> Response | None:
        """The next message; None: there are no more."""
        data = await self._stream.read()
        if data is not None:
            try:
                return self._method.parse(data)
            except DecodeError:
                self._stream.cancel(f"a response is no message of {self._method.path}")
        return None
