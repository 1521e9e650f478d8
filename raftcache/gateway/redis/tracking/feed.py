"""Follows the changes of one Redis database for CLIENT TRACKING.

Rules of this file:
- A watcher that ends is not resumed. Its end is reported as a gap at once, and a new watcher starts from the present.
- The feed has no queue. Its watcher pauses while a batch of changes is being handled.
- A flush has no events. It shows as a new number of the database's namespace. This node's cluster metadata may be out of
  date, so the feed also asks a shard regularly whether it still serves the old number.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import NamespaceNotFound, RaftCacheError
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.gateway.redis.tracking.client import TrackingClient
from raftcache.redis.runtime.pacing import Steps
from raftcache.shard.request import CallbackSink, Consistency, Reply, Request, failure_of
from raftcache.shard.watch.hub import WatchHub
from raftcache.shard.watch.watcher import Watcher, WatchEvents, WatchFilter
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import CountKeys
from raftcache.statemachine.tables.changes import Change, ChangeKind

START_NS_MAX: Final = 500 * NS_PER_MS
"""How long tracked reads wait for the watch of their database to start. Starting takes only one read of each shard, so
a longer wait means that a shard has no leader. That shard must not delay the reads of other shards.
"""
PROBE_INTERVAL_NS: Final = NS_PER_SECOND
"""The interval at which a live feed checks whether its database was flushed. During a gap, the feed instead reports the
gap again at this interval. It equals the default election timeout, after which a watch that hears nothing also ends.
"""


class DatabaseFeed:
    """The `WatchSink` that reports a database's changes, and each *gap*: a period in which some may be missed."""

    def __init__(
        self,
        services: RedisServices,
        namespace: str,
        on_changes: Callable[[str, list[Change]], Steps],
        on_gap: Callable[[str, list[TrackingClient]], Steps],
    ) -> None:
        """Both callbacks get `namespace` as their first argument. `on_gap` is called with `readers` when a gap begins,
        and with an empty list during the gap and at its end. The feed starts with the first call of `maintain`.
        """
        self.is_live = False
        """Whether the database is being watched, so that no change from now on is missed without notice."""
        self.readers: dict[TrackingClient, None] = {}
        """The tracking clients that have read from the database. The feed's owner changes it."""
        self._env = services.env
        self._databases = services.databases
        self._namespace = namespace
        self._on_changes = on_changes
        self._on_gap = on_gap
        self._number: int | None = None
        """The number of the watched namespace, or None if this node knows none."""
        self._renamed_epoch = 0
        """The epoch in which that namespace got its name. After two swaps the number is the same, but this differs."""
        self._watcher: tuple[WatchHub, Watcher] | None = None
        self._busy = False
        """Whether a batch of changes is being handled."""
        self._after_batch: list[Callable[[], None]] = []
        """The callbacks of the barriers that wait only until the current batch has been handled."""
        self._starting_until_ns = 0
        self._probe_due_ns = 0

    def is_starting(self) -> bool:
        """Returns whether the feed is still starting, so that a tracking client's read should wait for it."""
        return not self.is_live and self._env.clock.monotonic_ns() < self._starting_until_ns

    def maintain(self) -> None:
        """Opens a watcher if there is none or the database was flushed or swapped. It must be called periodically."""
        namespace, now_ns = self._databases.find(self._namespace), self._env.clock.monotonic_ns()
        number, renamed_epoch = (None, 0) if namespace is None else (namespace.number, namespace.renamed_epoch)
        if number != self._number or renamed_epoch != self._renamed_epoch:
            self.close()
            self._number, self._renamed_epoch = number, renamed_epoch
            self._starting_until_ns, self._probe_due_ns = now_ns + START_NS_MAX, now_ns + PROBE_INTERVAL_NS
        if number is None:
            return
        if self._watcher is None:
            with suppress(RaftCacheError):
                hub = self._env.node.require_engine().core.watches
                self._watcher = hub, hub.open(WatchFilter(b"", None, number, tuple(ChangeKind)), self)
        if now_ns < self._probe_due_ns:
            return
        self._probe_due_ns = now_ns + PROBE_INTERVAL_NS
        if self._watcher is None or not self.is_live:
            self._report_gap([])
            return
        # A stale read leaves an idle Raft group asleep.
        shard = self._watcher[1].cursors[0].shard
        probe = Request(None, CountKeys(number), SHARD_WIDE, self._probe_due_ns, shard, consistency=Consistency.STALE)
        self._env.gateway.node.submit([probe], CallbackSink(partial(self._on_probed, number)))

    def _on_probed(self, number: int, reply: Reply) -> None:
        """Handles a shard's reply to the check whether the namespace `number` was flushed."""
        if number == self._number and isinstance(failure_of(reply), NamespaceNotFound):
            self.close()
            self._databases.refresh(self._namespace, None)

    def start_barrier(self, done: Callable[[bool], None]) -> None:
        """Calls `done` with True once all changes that are committed now have been handled. It gets False if the feed
        has a gap, or a shard is split or cannot be read. The call always comes in a later event-loop iteration.
        """
        if self._watcher is None or not self.is_live:
            self._env.loop.call_soon(partial(done, self._number is None))
            return
        hub, watcher = self._watcher

        def on_sent(is_sent: bool) -> None:
            # If the handling of a batch fails, the watcher has ended by the time that this is called.
            self._after_batch.append(lambda: done(is_sent and not watcher.ended))
            if not self._busy:
                self._release_barriers()

        hub.start_barrier(watcher, on_sent)

    def _release_barriers(self) -> None:
        while self._after_batch:
            self._env.loop.call_soon(self._after_batch.pop(0))

    def close(self) -> None:
        """Ends the watcher, if any. That begins a gap, which lasts until `maintain` has started a new watcher."""
        if self._watcher is not None:
            self._watcher[0].end(self._watcher[1])

    def _report_gap(self, readers: list[TrackingClient]) -> None:
        self._env.pacer.start(self._on_gap(self._namespace, readers))

    # --- See `WatchSink` ----------------------------------------------------------------------------------------------

    def accepts_events(self) -> bool:
        return not self._busy

    def created(self, position: str) -> None:
        """Marks the feed as live now that its watcher has started, and reports the end of the gap."""
        self.is_live, self._starting_until_ns = True, 0
        self._report_gap([])

    def changed(self, events: WatchEvents, position: str) -> None:
        """Passes a batch of changes to the feed's owner, who handles it in steps."""
        self._busy = True
        self._env.pacer.run(self._on_changes(self._namespace, events.changes), self._on_handled)

    def _on_handled(self, error: object) -> None:
        """Resumes the watcher after a batch of changes, or ends it if an `error` has lost some of them."""
        self._busy = False
        if error is not None:
            self._env.loop.call_soon(self.close)
        elif self._watcher is not None:
            self._watcher[0].resume(self._watcher[1])
        self._release_barriers()

    def progressed(self, position: str) -> None:
        """Does nothing, because the watcher is never resumed from a position."""

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        """Handles the end of the feed's watcher. If the feed was live, it reports that a gap begins."""
        was_live, self.is_live, self._watcher = self.is_live, False, None
        if was_live:
            self._report_gap(list(self.readers))
