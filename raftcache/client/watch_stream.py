"""One watcher's stream, opened again and again: what `Watch` and `AsyncWatch` share.

Rules of this file:
- it reads only while its user waits for news. So a slow user slows the node's sending, and nothing piles up here;
- a new stream begins at the last position that was handed on. Fragments without their position are dropped;
- the node sends a progress mark every second, so a stream that stays silent is dead;
- `read` may be cancelled at any time, and called again after any error. No event is lost or repeated by that.
"""

import asyncio
from typing import Final

from raftcache.client.channels import Channels, MessageStream
from raftcache.client.course import Core
from raftcache.client.errors import ClientClosed
from raftcache.client.failure import CallFailure, failure_of_detail, lost
from raftcache.client.ops import SERVICE, StreamMethod
from raftcache.client.routes import NO_SHARD
from raftcache.errors import Compacted, Unavailable
from raftcache.v1.watch_pb2 import WatchCreate, WatchRequest, WatchResponse

WATCH: Final = StreamMethod[WatchRequest, WatchResponse](f"{SERVICE}/Watch", WatchResponse.FromString)

PROGRESS_MS: Final = 1000
SILENCE_SECONDS: Final = 3.0
"""Three progress marks."""
RETRY_SECONDS: Final = 0.1
"""Between two streams: an election takes ten times as long."""


class ResumingStream:
    """See the module. Used by one task at a time."""

    def __init__(self, core: Core, create: WatchCreate, timeout: float) -> None:
        self._core = core
        self._create = create
        self._timeout = timeout
        self._stream: MessageStream[WatchRequest, WatchResponse] | None = None
        self._endpoint = ""
        self._fragments: list[WatchResponse] = []
        self._silent_seconds = 0.0
        """Spent waiting for the next response, by all calls of `read`."""
        self._failing_seconds = 0.0
        """The same since the watch last worked."""
        self._closed = False

    async def read(self, channels: Channels) -> list[WatchResponse]:
        """The responses up to the next position. Raises: `Compacted`, `Unavailable`, `ClientClosed`, the node's refusal."""
        while not (self._closed or self._core.closed):
            response = await self._next(channels)
            if isinstance(response, CallFailure):
                await self._recover(response)
                continue
            self._fragments.append(response)
            if not response.fragment:
                self._create.position, self._failing_seconds = response.position, 0.0
                responses, self._fragments = self._fragments, []
                return responses
        raise ClientClosed("the watch or its client is closed")

    def close(self) -> None:
        """Ends it for good."""
        self._closed = True
        self._drop()

    async def _next(self, channels: Channels) -> WatchResponse | CallFailure:
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            async with asyncio.timeout(SILENCE_SECONDS - self._silent_seconds):
                stream = self._stream or await self._open(channels)
                response = await stream.read()
        except TimeoutError:
            return lost(self._endpoint, "the watch has fallen silent")
        finally:
            self._silent_seconds += loop.time() - began
            self._failing_seconds += loop.time() - began
        self._silent_seconds = 0.0
        if response is None:
            return stream.failure or lost(self._endpoint, "the node ended the watch")
        if not response.ended:
            return response
        failure = failure_of_detail(response.error)
        if isinstance(failure.error, Compacted):
            failure.error.position = response.position
        elif response.position:
            self._create.position = response.position
        return failure

    async def _open(self, channels: Channels) -> MessageStream[WatchRequest, WatchResponse]:
        routes = self._core.routes
        self._endpoint = routes.endpoint_for(NO_SHARD, stale=True, now_ns=self._core.clock.monotonic_ns())
        stream = self._stream = MessageStream(channels.open_stream(self._endpoint, WATCH.path, routes.cluster), WATCH)
        try:
            await stream.write(WatchRequest(create=self._create))
        except asyncio.CancelledError:
            self._drop()
            raise
        return stream

    async def _recover(self, failure: CallFailure) -> None:
        """Prepares a stream to another node, or raises."""
        self._drop()
        self._silent_seconds = 0.0
        if self._closed or self._core.closed:
            return
        failure.error.node = self._endpoint
        if not failure.again:
            raise failure.error
        if failure.unreachable:
            self._core.routes.on_unreachable(self._endpoint, self._core.clock.monotonic_ns())
        else:
            self._core.routes.on_not_leader(NO_SHARD, self._endpoint, "")
        if self._failing_seconds >= self._timeout:
            self._failing_seconds = 0.0
            why = f"no node has served the watch for {self._timeout:g} s: {failure.error.message}"
            raise Unavailable(why) from failure.error
        self._failing_seconds += RETRY_SECONDS
        await asyncio.sleep(RETRY_SECONDS)

    def _drop(self) -> None:
        stream, self._stream, self._fragments = self._stream, None, []
        if stream is not None:
            stream.cancel("the watch has left this stream")
