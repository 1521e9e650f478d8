"""The bidirectional HTTP/2 stream on an event loop, which `AsyncWatch` uses."""

from __future__ import annotations

import asyncio

from raftcache.client.transport.http2.stream_state import StreamState


class Http2ByteStream(StreamState):
    """A gRPC stream of serialised messages. One task may write and one may read, both on the connection's loop."""

    __slots__ = ("_reading", "_writing")

    def __init__(self, endpoint: str, path: str, cluster: str, authorization: str) -> None:
        super().__init__(endpoint, path, cluster, authorization)
        self._reading: asyncio.Future[None] | None = None
        self._writing: asyncio.Future[None] | None = None

    async def write(self, message: bytes) -> bool:
        """Queues a message, and waits until it has been handed to the socket. Returns False if the stream has ended."""
        self.queue(message)
        while not self.is_drained():
            self._writing = asyncio.get_running_loop().create_future()
            await self._writing
        return not self.done

    async def read(self) -> bytes | None:
        """Waits for the next message and returns it, or None if the stream has ended."""
        while not self.is_readable():
            self._reading = asyncio.get_running_loop().create_future()
            await self._reading
        message = self.take()
        self.extend_window()
        return message

    def on_sent(self) -> None:
        _wake(self._writing)

    def on_readable(self) -> None:
        _wake(self._reading)


def _wake(waiting: asyncio.Future[None] | None) -> None:
    """Wakes the task that awaits the future `waiting`, if there is one and it is not done yet."""
    if waiting is not None and not waiting.done():
        waiting.set_result(None)
