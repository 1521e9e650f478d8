"""The bidirectional HTTP/2 stream on an event loop, which `AsyncWatch` uses."""

from __future__ import annotations

import asyncio

from raftcache.client.transport.stream_state import StreamState


class Http2ByteStream(StreamState):
    """A gRPC stream of serialised messages. One task at a time may read it, on the connection's loop."""

    __slots__ = ("_reading",)

    def __init__(self, endpoint: str, path: str, cluster: str, authorization: str) -> None:
        super().__init__(endpoint, path, cluster, authorization)
        self._reading: asyncio.Future[None] | None = None

    async def read(self) -> bytes | None:
        """Waits for the next message and returns it, or None if the stream has ended."""
        while not self.is_readable():
            self._reading = asyncio.get_running_loop().create_future()
            await self._reading
        message = self.take()
        self.extend_window()
        return message

    def on_readable(self) -> None:
        if self._reading is not None and not self._reading.done():
            self._reading.set_result(None)
