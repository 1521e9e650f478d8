"""`raftcache.Watch` and `raftcache.AsyncWatch`, which hand out the events of a self-resuming stream (`watch_stream`)
one by one.
"""

import asyncio
import math
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.flows.calls import ping
from raftcache.client.flows.retry import ClientCore
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.keys import encode_key, range_bounds
from raftcache.client.model.ops import parse_entry
from raftcache.client.model.results import Entry, EventKind
from raftcache.client.sync_driver import SyncDriver
from raftcache.client.watch_stream import PROGRESS_MS, AsyncResumingStream, SyncResumingStream
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import InvalidRequest
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.v1 import watch_pb2

_KINDS: Final[dict[watch_pb2.EventKind.ValueType, EventKind]] = {
    watch_pb2.EVENT_KIND_PUT: "put",
    watch_pb2.EVENT_KIND_DELETE: "delete",
    watch_pb2.EVENT_KIND_EXPIRED: "expired",
    watch_pb2.EVENT_KIND_EVICTED: "evicted",
}


@dataclass(frozen=True, slots=True)
class Event:
    """A change to one key, as reported by a watch."""

    kind: EventKind
    """The kind of change: `put`, `delete`, `expired` or `evicted`."""
    key: bytes
    """The key that changed."""
    revision: int
    """The shard's revision at which the change happened. All changes of a transaction have the same revision."""
    shard: int
    """The id of the shard that contains the key."""
    entry: Entry | None
    """The new entry if `kind` is `put`, and None otherwise. Events do not report TTLs, so its `ttl` is always
    `math.inf`.
    """
    previous: Entry | None
    """The entry before the change. None unless the watch was created with `previous=True` and the key existed."""

    @property
    def value(self) -> bytes | None:
        """The key's new value, or None if the key was removed or holds a Redis collection (see `entry.type`)."""
        return None if self.entry is None or self.entry.type != "string" else self.entry.value


def watch_request(
    key: str | bytes | None,
    bounds: tuple[str | bytes | None, str | bytes | None, str | bytes | None],
    position: str | None,
    previous: bool,
    kinds: Iterable[EventKind],
) -> watch_pb2.WatchCreate:
    """Builds the request that starts a watch from the arguments of `Client.watch`. `bounds` is (prefix, start, end).
    Raises: `TypeError`, `InvalidRequest`.
    """
    if not isinstance(position, str | bytes | None):
        raise TypeError(f"position must be a string from `watch.position`, not {position!r}")
    create = watch_pb2.WatchCreate(position=position or "", previous=previous, progress_ms=PROGRESS_MS)
    if key is None:
        create.lo, create.hi = range_bounds(*bounds)
    elif bounds == (None, None, None):
        create.key = encode_key(key)
    else:
        raise TypeError("pass either key, or prefix, or start and end")
    wanted = set(kinds)
    create.kinds.extend(number for number, kind in _KINDS.items() if kind in wanted)
    if len(create.kinds) != len(wanted):
        known = ", ".join(_KINDS.values())
        raise InvalidRequest(
            f"kinds must be a list of event kinds ({known}), not {kinds!r}", metadata={"field": "kinds"}
        )
    return create


class _EventBuffer:
    """The base of both watch classes. It buffers the received events, and tracks how many the user has taken."""

    def __init__(self, core: ClientCore, create: watch_pb2.WatchCreate, timeout: float | None) -> None:
        create.namespace = core.options.namespace
        self._timeout = core.options.resolve_timeout(timeout)
        self._outlives_outages = timeout is None
        """Whether iterating keeps trying for as long as no node serves the watch."""
        self._events: list[Event] = []
        self._taken = 0
        self._before = self._after = create.position
        """The resumable position before the first buffered event. `_after` is the position after the last one."""
        self._entered = self._closed = False
        self._unused = threading.Lock()
        """Detects a second `with` block on the same watch. The first block acquires this lock and never releases it."""

    def _enter_once(self) -> None:
        """Marks the watch as entered. Raises: `RuntimeError` for a second `with` block, which would discard the events
        that the first has not taken.
        """
        if not self._unused.acquire(blocking=False):
            raise RuntimeError("a watch can be entered only once: call `watch()` for each block")

    def _position(self) -> str:
        """Returns the position from which a new watch would resume after the events that the user has taken."""
        if self._taken == len(self._events):
            return self._after
        position, unfinished = WatchPosition.decode(self._before), self._events[self._taken].revision
        # After a split, the events of one new shard say nothing about the slots of the other.
        position.divide_like(WatchPosition.decode(self._after))
        for event in self._events[: self._taken]:
            if event.revision < unfinished:
                position.advance(slot_in(position.namespace, event.key), event.revision)
        return position.encode()

    def _is_empty(self) -> bool:
        """Returns whether the user has taken all buffered events. Raises: `ClientClosed` if the watch is not open."""
        if self._closed or not self._entered:
            raise ClientClosed("the watch is not open: use it in a `with` block")
        return self._taken == len(self._events)

    def _fill(self, responses: list[watch_pb2.WatchResponse]) -> None:
        """Replaces the buffered events with those of `responses`, and advances the positions."""
        self._events = [_parse_event(event, response.shard) for response in responses for event in response.events]
        self._taken, self._before, self._after = 0, self._after, responses[-1].position
        self._entered = True

    def _take(self) -> Event:
        """Returns the next buffered event and counts it as taken. The buffer must not be empty."""
        self._taken += 1
        return self._events[self._taken - 1]


class Watch(_EventBuffer):
    """An iterator that yields an `Event` for each change to the watched keys. Create it with `Client.watch`.

        with rc.watch(prefix="config/") as watch:
            for event in watch:
                print(event.kind, event.key, event.value)

    The watch is active as soon as you enter the block. If you scan the keys inside the block, any write that the scan
    misses is reported as an event. Changing only a key's TTL does not produce an event. To wait for an event with a
    time limit, call `get(timeout)`. To resume later in a new watch, save `position`.

    If a node fails, the watch resumes on another node without missing or repeating events. If no node can serve the
    watch, iterating logs a warning and waits until the cluster is back, unless you created the watch with a `timeout`.
    Reading raises `Compacted` if the next events are no longer available, for example because the watch has fallen too
    far behind.

    Only one thread may read from a watch, but any thread may call `close()`.
    """

    def __init__(self, driver: SyncDriver, create: watch_pb2.WatchCreate, timeout: float | None) -> None:
        super().__init__(driver.core, create, timeout)
        self._driver = driver
        self._stream = SyncResumingStream(driver.core, create, self._timeout)

    @property
    def position(self) -> str:
        """A token that records how far the watch has been read. Pass it as `position=` to a new watch to resume there.

        Several events can share a revision, for example those of a transaction. If you have read only some of them, the
        new watch repeats all events of that revision.
        """
        return self._position()

    def get(self, timeout: float | None = None) -> Event | None:
        """Waits up to `timeout` seconds for the next event and returns it, or None if no event arrives. By default, it
        waits indefinitely.

        Raises: `Compacted` if the next events are no longer available, for example because the watch has fallen too far
        behind; `Unavailable` if no node has served the watch within its own timeout, or else the client's. After
        `Unavailable`, you can call this method again to keep trying.
        """
        until = math.inf if timeout is None else self._driver.core.clock.monotonic_ns() / NS_PER_SECOND + timeout
        with suppress(TimeoutError):
            while self._is_empty():
                self._read(until)
            return self._take()
        return None

    def close(self) -> None:
        """Stops the watch. A loop that is iterating over the watch ends without an error."""
        self._closed = True
        self._stream.close()

    def __enter__(self) -> Self:
        """Starts the watch and waits until a node has confirmed it, so that no later change is missed.

        Raises: `RuntimeError` if the watch has been entered before.
        """
        self._enter_once()
        try:
            if self._driver.core.routes.table is None:
                self._driver.run(ping(self._driver.core, timeout=self._timeout))  # learns of the other nodes
            self._read()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        """Ends the watch and closes its stream."""
        self.close()

    def __iter__(self) -> Self:
        """Returns the watch itself, which is an iterator over its events."""
        return self

    def __next__(self) -> Event:
        """Blocks until the next change of a watched key, and returns its event. The iteration ends when the watch is
        closed.
        """
        try:
            while self._is_empty():
                self._read(keep_trying=self._outlives_outages)
        except ClientClosed:
            if self._closed:
                raise StopIteration from None
            raise
        return self._take()

    def _read(self, until: float = math.inf, *, keep_trying: bool = False) -> None:
        """Waits for responses and buffers their events. Raises: `TimeoutError` at `until`, in monotonic seconds."""
        self._fill(self._stream.read(self._driver, until, keep_trying=keep_trying))


class AsyncWatch(_EventBuffer):
    """An asynchronous iterator that yields an `Event` for each change to the watched keys. Create it with
    `AsyncClient.watch`.

        async with rc.watch(prefix="config/") as watch:
            async for event in watch:
                print(event.kind, event.key, event.value)

    `AsyncWatch` has the same methods, guarantees and errors as `Watch`. If a task is canceled while it waits for an
    event, no event is lost.
    """

    def __init__(self, driver: AsyncDriver, create: watch_pb2.WatchCreate, timeout: float | None) -> None:
        super().__init__(driver.core, create, timeout)
        self._driver = driver
        self._stream = AsyncResumingStream(driver.core, create, self._timeout)

    @property
    def position(self) -> str:
        """A token that records how far the watch has been read. Pass it as `position=` to a new watch to resume there.

        Several events can share a revision, for example those of a transaction. If you have read only some of them, the
        new watch repeats all events of that revision.
        """
        return self._position()

    async def get(self, timeout: float | None = None) -> Event | None:  # noqa: ASYNC109 - as in `Watch`
        """Waits up to `timeout` seconds for the next event and returns it, or None if no event arrives. By default, it
        waits indefinitely.

        Raises: `Compacted` if the next events are no longer available, for example because the watch has fallen too far
        behind; `Unavailable` if no node has served the watch within its own timeout, or else the client's. After
        `Unavailable`, you can call this method again to keep trying.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._is_empty():
                    await self._read()
            return self._take()
        return None

    async def close(self) -> None:
        """Stops the watch. A loop that is iterating over the watch ends without an error."""
        self._closed = True
        self._stream.close()

    async def __aenter__(self) -> Self:
        """Starts the watch and waits until a node has confirmed it, so that no later change is missed.

        Raises: `RuntimeError` if the watch has been entered before.
        """
        self._enter_once()
        try:
            if self._driver.core.routes.table is None:
                await self._driver.run(ping(self._driver.core, timeout=self._timeout))
            await self._read()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        """Ends the watch and closes its stream."""
        await self.close()

    def __aiter__(self) -> Self:
        """Returns the watch itself, which is an asynchronous iterator over its events."""
        return self

    async def __anext__(self) -> Event:
        """Waits for the next change of a watched key, and returns its event. The iteration ends when the watch is
        closed.
        """
        try:
            while self._is_empty():
                await self._read(keep_trying=self._outlives_outages)
        except ClientClosed:
            if self._closed:
                raise StopAsyncIteration from None
            raise
        return self._take()

    async def _read(self, *, keep_trying: bool = False) -> None:
        """Waits until more responses arrive, and buffers their events."""
        self._fill(await self._stream.read(self._driver.transport, keep_trying=keep_trying))


def _parse_event(message: watch_pb2.WatchEvent, shard: int) -> Event:
    """Converts a protobuf watch event, which reports a change of one key in `shard`, to the `Event` that users get."""
    entry = parse_entry(message.entry) if message.HasField("entry") else None
    previous = parse_entry(message.previous) if message.HasField("previous") else None
    return Event(_KINDS[message.kind], message.key, message.revision, shard, entry, previous)
