"""Tells `raftcache export --follow` which keys have changed since it last asked.

A watcher of all shards collects the names. It outlives the call, because large values may pass through the shards'
histories faster than a client asks. A call that finds no such watcher, as on another node, starts one from the history.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from raftcache.catalog.namespaces import NamespaceList
from raftcache.errors import Compacted, RaftCacheError, Unavailable
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.shard.watch.hub import WatchHub
from raftcache.shard.watch.watcher import ALL_CHANGES, WatchEvents
from raftcache.statemachine.tables.changes import Change

CHANGE_BYTES: Final = 200
"""The memory of a collected change, without its key."""
PAGE_BYTES: Final = 1 << 20
"""The size of the changes that one call returns, which is exceeded only to complete a page of the history."""
COLLECTED_BYTES_MAX: Final = 8 * PAGE_BYTES
IDLE_COLLECTORS_MAX: Final = 4
IDLE_SECONDS_MAX: Final = 10.0
WAIT_SECONDS_MAX: Final = 1.0
"""How long a call waits for a shard that is slow, before it returns the changes of the others."""

KeyChange = tuple[tuple[int, str], bytes, int, bool]
"""The number and the name that a namespace had, a key, the revision at which the key has changed, and whether a client
has changed it.
"""


@dataclass(slots=True)
class ChangedKeys:
    """The changes between two positions."""

    position: str
    changes: list[KeyChange] = field(default_factory=list)
    is_current: bool = False
    """Whether no change that was committed before the call comes after `position`."""
    has_gap: bool = False
    """Whether some changes before `position` are no longer known."""


class _Collector:
    """The `WatchSink` that keeps the names of changed keys until they are taken."""

    def __init__(self, hub: WatchHub, position: str, is_by_client: Callable[[Change], bool]) -> None:
        self._hub = hub
        self._is_by_client = is_by_client
        self._pages = deque[tuple[list[KeyChange], int, str]]()
        """The pages that no call has fetched yet. Each is a list of changes, its size in bytes, and the position after it."""
        self._bytes = 0
        self._position = position
        """The position before the first of `_pages`."""
        self._is_created = False
        self._error: RaftCacheError | None = None
        self._news = asyncio.Event()
        self._watcher = hub.open(ALL_CHANGES, self, position=position)

    def close(self) -> None:
        self._hub.end(self._watcher)

    async def take(self) -> ChangedKeys:
        """Returns the next changes. Raises: the error that has ended the watcher, once all before it are taken."""
        is_current = False
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                is_current = await self._catch_up()
        taken = ChangedKeys(self._position)
        if self._pages:
            taken.changes, size, self._position = self._pages.popleft()
            self._bytes -= size
        if not self._pages and self._is_created and not self._watcher.ended:
            self._position, taken.is_current = self._watcher.position(), is_current
        if self._error is not None and not self._pages and self._position == taken.position:
            if not isinstance(self._error, Compacted):
                raise self._error
            self._position, taken.has_gap = self._error.position, True
        if not self._position:
            raise Unavailable("a shard does not respond")
        if not self._watcher.ended:
            self._hub.resume(self._watcher)
        taken.position = self._position
        return taken

    def has_more(self) -> bool:
        return bool(self._pages) or not self._watcher.ended

    async def _catch_up(self) -> bool:
        """Waits until all that is committed now has been collected, and returns True, or until that is of no use."""
        outcomes: list[bool] = []
        has_asked = False

        def on_passed(has_passed: bool) -> None:
            outcomes.append(has_passed)
            self._news.set()

        while not (outcomes or self._watcher.ended or self._bytes >= PAGE_BYTES):
            if self._is_created and not has_asked:
                has_asked = True
                self._hub.start_barrier(self._watcher, on_passed)
            self._news.clear()
            await self._news.wait()
        return outcomes == [True]

    # --- See `WatchSink` ----------------------------------------------------------------------------------------------

    def accepts_events(self) -> bool:
        return self._bytes < COLLECTED_BYTES_MAX

    def created(self, position: str) -> None:
        self._is_created, self._position = True, position
        self._news.set()

    def changed(self, events: WatchEvents, position: str) -> None:
        size = sum([CHANGE_BYTES + len(each.key) for each in events.changes])
        changes: list[KeyChange] = [
            ((each.namespace, each.namespace_name), each.key, each.revision, self._is_by_client(each))
            for each in events.changes
        ]
        self._bytes += size
        # A position grows with the number of shards, so only one is kept for each full page.
        if self._pages and self._pages[-1][1] < PAGE_BYTES:
            earlier, earlier_size, _ = self._pages.pop()
            earlier += changes
            changes, size = earlier, earlier_size + size
        self._pages.append((changes, size, position))
        if self._bytes >= PAGE_BYTES:
            self._news.set()

    def progressed(self, position: str) -> None:
        """The watcher asks for no progress marks."""

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        if isinstance(error, Compacted):
            error = Compacted(error.message)
            error.position = position
        self._error = error
        self._news.set()


class ChangedKeysAdmin:
    """Serves the admin call `ListChangedKeys`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._peers = PeerClient(node)
        self._idle: dict[str, tuple[_Collector, asyncio.TimerHandle]] = {}
        """The collectors that wait for their next call, by the position that this call will name. The oldest is first."""

    async def changes_since(
        self, position: str, is_by_client: Callable[[Change], bool]
    ) -> tuple[ChangedKeys, NamespaceList]:
        """Returns the changes after `position`, or none if that is empty, and a list of namespaces that is no older.

        Raises: `InvalidRequest` for a bad position; `Unavailable`; `Overloaded`.
        """
        collector = self._pop(position) or _Collector(self._node.require_engine().core.watches, position, is_by_client)
        is_kept = False
        try:
            changed = await collector.take()
            listed = (await self._peers.read_metadata()).namespaces
            if is_kept := collector.has_more():
                self._keep(collector, changed.position)
            return changed, listed
        finally:
            if not is_kept:
                collector.close()

    def _keep(self, collector: _Collector, position: str) -> None:
        self._close(position)
        if len(self._idle) >= IDLE_COLLECTORS_MAX:
            self._close(next(iter(self._idle)))
        self._idle[position] = collector, asyncio.get_running_loop().call_later(IDLE_SECONDS_MAX, self._close, position)

    def _pop(self, position: str) -> _Collector | None:
        if position not in self._idle:
            return None
        collector, timer = self._idle.pop(position)
        timer.cancel()
        return collector

    def _close(self, position: str) -> None:
        if (collector := self._pop(position)) is not None:
            collector.close()
