"""The stream behind `Watch` and `AsyncWatch`, which reconnects after a failure and resumes at the last position.

Rules of this file:
- it reads only while its user waits for events. So a slow user slows the node's sending, and nothing piles up here;
- a new stream begins at the last position that the user received. Fragments of a response that lack their position are
  dropped;
- the node sends a progress mark every second, so a stream that stays silent is dead;
- `read` may be cancelled or time out at any moment, and called again after any error. No event is lost or repeated by
  that.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from raftcache.client.flows.failure import CallFailure, failure_from_detail, response_lost
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.routes import NO_SHARD
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.ops import SERVICE, StreamMethod
from raftcache.client.sync_driver import SyncDriver, SyncMessageStream
from raftcache.client.transport.async_transport import AsyncMessageStream, AsyncTransport
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Compacted, Unavailable
from raftcache.v1.watch_pb2 import WatchCreate, WatchRequest, WatchResponse

WATCH: Final = StreamMethod[WatchRequest, WatchResponse](f"{SERVICE}/Watch", WatchResponse.FromString)

PROGRESS_MS: Final = 1000
"""The interval at which the node is asked to send a progress mark, which is a response without events."""
SILENCE_SECONDS: Final = 2.5
"""A watch stream that is silent for this long counts as dead: two of the node's periodic responses are missing by then.
"""
RETRY_SECONDS: Final = 0.1
"""The delay before a failed watch stream is opened again. An election takes ten times as long."""
OUTAGE_RETRY_SECONDS: Final = 1.0
"""The same delay once the watch has failed for its whole timeout, so that a recovering cluster is not flooded."""

_LOG: Final = logging.getLogger("raftcache.watch")


class _ResumeState:
    """The base of the blocking and asyncio watch streams. It reassembles responses that arrive in fragments, and
    decides when and at which node a failed stream is reopened.
    """

    def __init__(self, core: ClientCore, create: WatchCreate, timeout: float) -> None:
        self._core = core
        self._create = create
        self._timeout = timeout
        self._cancel: Callable[[str], None] | None = None
        """Cancels the current stream; None if there is no stream."""
        self._endpoint = ""
        self._authorization = ""
        """The `authorization` header with which the current stream was opened."""
        self._fragments: list[WatchResponse] = []
        self._silent_seconds = 0.0
        """How long the stream has sent nothing. Only the time spent waiting in `read` counts."""
        self._failing_seconds = 0.0
        """The seconds spent waiting and reconnecting since the watch last received a complete response."""
        self._retry_at = 0.0
        """The earliest time for the next stream, in seconds of the client's clock."""
        self._keep_trying = False
        """Whether the current `read` goes on after the watch has failed for its whole timeout."""
        self._in_outage = False
        """Whether a `read` has gone on like that since the last complete response."""
        self._closed = False

    def close(self) -> None:
        """Ends the watch for good."""
        self._closed = True
        if (cancel := self._cancel) is not None:
            cancel("the watch was closed")

    def _now(self) -> float:
        """Returns the client's monotonic time in seconds."""
        return self._core.clock.monotonic_ns() / NS_PER_SECOND

    def _require_open(self) -> None:
        """Raises `ClientClosed`, after cancelling the current stream, if the watch or its client has been closed."""
        if self._closed or self._core.closed:
            self._drop()
            raise ClientClosed("the watch or its client is closed")

    def _choose_endpoint(self) -> str:
        """Picks, remembers and returns the address for the next stream."""
        self._endpoint = self._core.routes.endpoint_for(NO_SHARD, stale=True, now_ns=self._core.clock.monotonic_ns())
        return self._endpoint

    def _on_waited(self, began: float) -> None:
        """Counts the time since `began` towards both `_silent_seconds` and `_failing_seconds`."""
        waited = self._now() - began
        self._silent_seconds += waited
        self._failing_seconds += waited

    def _on_response(self, response: WatchResponse | None, ended_by: CallFailure | None) -> list[WatchResponse]:
        """Returns all fragments of a response once the last has arrived, and otherwise an empty list. `response` is
        None if the stream has ended, and `ended_by` then says why.
        """
        self._silent_seconds = 0.0
        if response is None:
            self._recover(ended_by or response_lost(self._endpoint, "the node ended the watch"))
        elif response.ended:
            failure = failure_from_detail(response.error)
            if isinstance(failure.error, Compacted):
                failure.error.position = response.position
            elif response.position:
                self._create.position = response.position
            self._recover(failure)
        else:
            self._fragments.append(response)
            if not response.fragment:
                self._create.position, self._failing_seconds = response.position, 0.0
                self._in_outage = False
                responses, self._fragments = self._fragments, []
                return responses
        return []

    def _on_silence(self) -> None:
        """Drops a stream that has sent nothing for `SILENCE_SECONDS`, and prepares a new one."""
        self._recover(response_lost(self._endpoint, "the node stopped responding to the watch"))

    def _recover(self, failure: CallFailure) -> None:
        """Drops the failed stream, and prepares for a new one to another node.

        Raises: the failure's error if no retry can help; `Unavailable` if the watch has failed for its whole timeout,
        unless it is to keep trying; `ClientClosed`.
        """
        self._drop()
        self._silent_seconds = 0.0
        self._require_open()
        failure.error.node = self._endpoint
        self._core.authorization.on_failure(failure, self._authorization)
        if not failure.retryable:
            raise failure.error
        if failure.unreachable:
            self._core.routes.on_unreachable(self._endpoint, self._core.clock.monotonic_ns())
        else:
            self._core.routes.on_not_leader(NO_SHARD, self._endpoint, "")
        if self._failing_seconds >= self._timeout:
            self._failing_seconds = 0.0
            why = f"no node has served the watch for {self._timeout:g} s: {failure.error.message}"
            if not self._keep_trying:
                raise Unavailable(why) from failure.error
            if not self._in_outage:
                _LOG.warning("%s; the watch keeps trying", why)
            self._in_outage = True
        pause = OUTAGE_RETRY_SECONDS if self._in_outage else RETRY_SECONDS
        self._failing_seconds += pause
        self._retry_at = self._now() + pause

    def _drop(self) -> None:
        """Cancels the current stream, if any, and discards the fragments of an incomplete response."""
        cancel, self._cancel, self._fragments = self._cancel, None, []
        if cancel is not None:
            cancel("the watch no longer uses this stream")


class AsyncResumingStream(_ResumeState):
    """The stream of an `AsyncWatch`, which reconnects and resumes after a failure. One task at a time may use it."""

    async def read(self, transport: AsyncTransport, *, keep_trying: bool = False) -> list[WatchResponse]:
        """Waits for the next complete response, reconnecting as necessary, and returns its fragments.

        Raises: `Compacted`, `Unavailable`, `ClientClosed`, or the error with which the node refused the watch.
        """
        self._keep_trying = keep_trying
        while True:
            if (pause := self._retry_at - self._now()) > 0:
                await asyncio.sleep(pause)
            self._require_open()
            try:
                response = await self._next(transport)
            except TimeoutError:
                self._on_silence()
                continue
            if responses := self._on_response(response, self._stream.failure):
                return responses

    async def _next(self, transport: AsyncTransport) -> WatchResponse | None:
        """Returns the next response, or None if the stream has ended. It opens a stream if there is none. Raises:
        `TimeoutError` if the stream stays silent.
        """
        began = self._now()
        try:
            async with asyncio.timeout(SILENCE_SECONDS - self._silent_seconds):
                if self._cancel is None:
                    await self._open(transport)
                return await self._stream.read()
        finally:
            self._on_waited(began)

    async def _open(self, transport: AsyncTransport) -> None:
        """Opens a new stream, which resumes after the last position that was received."""
        self._authorization = self._core.authorization.current()
        self._stream: AsyncMessageStream[WatchRequest, WatchResponse] = await transport.open_stream(
            self._choose_endpoint(), WATCH, self._core.routes.cluster, self._authorization
        )
        self._cancel = self._stream.cancel
        self._stream.write(WatchRequest(create=self._create))


class SyncResumingStream(_ResumeState):
    """The stream of a `Watch`. One thread reads it, and any thread may close it."""

    def read(self, driver: SyncDriver, until: float = math.inf, *, keep_trying: bool = False) -> list[WatchResponse]:
        """Waits for the next complete response, reconnecting as necessary, and returns its fragments.

        Raises: `TimeoutError` at `until`, in seconds of the client's clock; `Compacted`, `Unavailable`, `ClientClosed`,
        or the error with which the node refused the watch.
        """
        self._keep_trying = keep_trying
        while True:
            if (pause := self._retry_at - self._now()) > 0:
                time.sleep(max(0.0, min(pause, until - self._now())))
                if self._retry_at > until:
                    raise TimeoutError
            self._require_open()
            if self._cancel is None:
                self._open(driver)
            try:
                response = self._next(until)
            except TimeoutError:
                if self._silent_seconds >= SILENCE_SECONDS:
                    self._on_silence()
                elif self._now() >= until:
                    raise
                continue
            if responses := self._on_response(response, self._stream.failure):
                return responses

    def _next(self, until: float) -> WatchResponse | None:
        """Returns the next response, or None if the stream has ended. Raises: `TimeoutError` if the stream stays
        silent, or at the monotonic time `until`.
        """
        began = self._now()
        try:
            return self._stream.read(max(0.0, min(SILENCE_SECONDS - self._silent_seconds, until - began)))
        finally:
            self._on_waited(began)

    def _open(self, driver: SyncDriver) -> None:
        """Opens a new stream, which resumes after the last position that was received."""
        self._authorization = self._core.authorization.current()
        stream = driver.open_stream(self._choose_endpoint(), WATCH)
        self._stream: SyncMessageStream[WatchRequest, WatchResponse] = stream
        self._cancel = stream.cancel
        stream.write(WatchRequest(create=self._create))
        self._require_open()  # Another thread may have closed the watch before there was a stream to cancel.
