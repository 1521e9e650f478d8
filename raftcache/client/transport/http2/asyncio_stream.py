"""The bidirectional HTTP/2 stream on an event loop, which `AsyncPipeline` and `AsyncWatch` use."""

from __future__ import annotations

import asyncio

from raftcache.client.transport.http2.stream_state import StreamState


class Http2ByteStream(StreamState):
    """A `AsyncByteStream` over HTTP/2. One task may write and one may read, both on the event loop of its connection."""

    __slots__ = ("_reading", "_writing")

    def __init__(self, endpoint: str, path: str, cluster: str) -> None:
        super().__init__(endpoint, path, cluster)
        self._reading: asyncio.Future[None] | None = None
        self._writing: asyncio.Future[None] | None = None

    async def write(self, message: bytes) -> bool:
        self.queue(message)
        while not self.is_drained():
            self._writing = asyncio.get_running_loop().create_future()
            await self._writing
        return not self.done

    async def read(self) -> bytes | None:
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
    if waiting is not None and not waiting.done():
        waiting.set_result(None)
