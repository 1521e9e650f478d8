"""The interface of a client's connections on an event loop. `http2.asyncio_channel` and `grpcio_transport` implement
it.

Both carry bytes. A `UnaryMethod` or `StreamMethod` of `model.ops` says how to parse them:

    stream = AsyncMessageStream(channels.open_stream(endpoint, method.path, cluster), method)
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


class AsyncChannels(Protocol):
    """The connections of one client to all nodes, on one event loop."""

    def __init__(self, tls: Tls | None, loop: asyncio.AbstractEventLoop) -> None:
        """Creates a client's empty set of connections for the event loop `loop`. Nodes are dialled when a call needs
        them.

        Raises: `ConfigError` if the TLS files cannot be used.
        """
        ...

    def start(self, call: PendingCall) -> None:
        """Sends a unary gRPC call without waiting. `call.settle` is later called with the response or the failure,
        within the call's timeout whatever happens, unless the caller abandons the call.
        """
        ...

    def open_stream(self, endpoint: str, path: str, cluster: str, authorization: str = "") -> AsyncByteStream:
        """Opens a bidirectional stream of the gRPC method `path`. `cluster` is the id of the cluster that the node must
        belong to, and `authorization` the header with the credentials.
        """
        ...

    async def close(self) -> None:
        """Ends all calls, streams and connections. Later calls fail. It may be called again."""
        ...


class AsyncByteStream(Protocol):
    """A bidirectional stream of messages as bytes. One task may write and one may read."""

    failure: CallFailure | None
    """Why the stream ended, or None if it ended normally. It is valid once `read` has returned None."""

    async def write(self, message: bytes) -> bool:
        """Sends a message, and waits until the next may be sent. Returns False if the stream has ended."""
        ...

    def end(self) -> None:
        """Half-closes the stream: tells the node that no more messages will be sent. Responses can still be read."""
        ...

    async def read(self) -> bytes | None:
        """Waits for the next message and returns it, or None if the stream has ended."""
        ...

    def cancel(self, why: str) -> None:
        """Aborts the stream with the reason `why`, unless it has ended."""
        ...


class AsyncMessageStream(Generic[Request, Response]):
    """A bidirectional stream of protobuf messages for asyncio, which it encodes and parses on top of an
    `AsyncByteStream`.
    """

    def __init__(self, stream: AsyncByteStream, method: StreamMethod[Request, Response]) -> None:
        self._stream = stream
        self._method = method
        self.end = stream.end
        self.cancel = stream.cancel

    @property
    def failure(self) -> CallFailure | None:
        """Why the stream ended, or None if it ended normally. It is valid once `read` has returned None."""
        return self._stream.failure

    async def write(self, request: Request) -> bool:
        """Sends a request, and waits until the next may be sent. Returns False if the stream has ended."""
        return await self._stream.write(request.SerializeToString())

    async def read(self) -> Response | None:
        """Waits for the next response and returns it, or None if the stream has ended. A malformed response cancels the
        stream.
        """
        data = await self._stream.read()
        if data is not None:
            try:
                return self._method.parse(data)
            except DecodeError:
                self._stream.cancel(f"a response is not a valid message of {self._method.path}")
        return None
