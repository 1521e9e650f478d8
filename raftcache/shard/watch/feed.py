"""Delivers the changes of one shard to this node's watchers.

    local history, or another node's ──► page ──► the groups whose revision lies in it ──► sinks

Rules of this file:
- watchers have no queues. One whose sink is full leaves its group, and later catches up from the history;
- a group's revision advances only when the whole page is delivered, and cursors join only between pages. So a position
  never covers an event that its watcher did not get;
- groups that reach the same revision merge. The newest and the oldest are served alternately, so that watchers that
  are catching up and those that are caught up do not block each other;
- the work is a generator that yields after each watcher. Watchers may end at any `yield`.
"""

from collections.abc import Callable, Iterator
from typing import Final

from raftcache.clock import Clock
from raftcache.errors import Compacted, NamespaceNotFound, RaftCacheError
from raftcache.model.ids import ShardId
from raftcache.shard.watch.history import HistoryPage, WatchHistories, change_bytes
from raftcache.shard.watch.history_fetch import HistoryFetcher
from raftcache.shard.watch.watcher import CursorGroup, CursorWait, WatchCursor, Watcher, WatchEvents
from raftcache.statemachine.model.slots import SlotRanges

FETCHES_MAX: Final = 4
"""The most pages of one shard's changes that are being fetched from other nodes or wait for delivery. A feed fetches
only for the two `CursorGroup`s with the highest and the lowest revision. The limit leaves room for two earlier fetches
that are still pending.
"""
WATCHER_COST: Final = 64
"""The cost of one message to one watcher. The unit is the work of examining one change, about 2.5 us."""


class ShardFeed:
    """Delivers the changes of one shard to this node's watchers. It exists while the shard has watchers here.

    A *cursor* is one watcher's position in the shard. Cursors at the same revision form a *group*. A *page* is a batch
    of consecutive changes.
    """

    def __init__(
        self,
        shard: ShardId,
        ranges: SlotRanges,
        clock: Clock,
        histories: WatchHistories,
        fetcher: HistoryFetcher,
        wake: Callable[["ShardFeed"], None],
    ) -> None:
        """`ranges` are the shard's slots. The feed calls `wake(feed)` to have its `work` scheduled."""
        self.shard = shard
        self.ranges = ranges
        self.watchers: dict[Watcher, None] = {}
        self.unconfirmed: dict[WatchCursor, None] = {}
        """The new cursors, which cannot start until the shard's current revision has been read for them."""
        self.new_waits: list[CursorWait] = []
        """The parts of barriers for which the next turn reads the shard's revision."""
        self.waits: list[CursorWait] = []
        """The parts of barriers that wait for that read, or for cursors in this shard."""
        self.confirming = False
        self.is_closed = False
        """Whether the shard has refused a read because a split has closed it."""
        self.joining: list[WatchCursor] = []
        """The cursors that join a group before the next page is delivered."""
        self.working = False
        self.newest_revision = 0
        """The highest revision that the shard is known to have reached."""
        self._clock = clock
        self._histories = histories
        self._fetcher = fetcher
        self._wake = wake
        self._caught_up_ns = clock.monotonic_ns()
        """The last time at which the feed's source of changes was known to have all committed writes."""
        self._groups: dict[int, CursorGroup] = {}
        """The groups, by the revision that they have reached."""
        self._fetches: dict[int, HistoryPage | RaftCacheError | None] = {}
        """The pages requested from other nodes, keyed by the revision after which each begins. A value is the page, an
        error, or None while the request is in flight or waits for a retry.
        """
        self._failed: list[int] = []
        """The revisions in `_fetches` whose request no replica could serve. The next tick repeats them."""

    def tick(self, now_ns: int) -> bool:
        """Lets failed fetches be retried, and schedules delivery. Returns whether the feed is fresh: the replica that
        it reads from has caught up with a leader within the last election timeout. If not, watchers may be missing
        changes.
        """
        if self._histories.current(self.shard) is not None:
            self._caught_up_ns = max(self._caught_up_ns, now_ns - self._histories.age_ns(self.shard))
            self._fetcher.request_commit_push(self.shard)
        elif not (self._groups or self.working or self.is_closed):
            # All its watchers are starting or paused, so the feed has fetched nothing and cannot be behind.
            self._caught_up_ns = now_ns
        while self._failed:
            del self._fetches[self._failed.pop()]
        self._wake(self)
        return now_ns - self._caught_up_ns <= self._histories.silence_ns

    def work(self, end: Callable[[Watcher, RaftCacheError], None]) -> Iterator[int]:
        """Delivers changes until there are no more, and yields the cost of each step. It calls `end` for watchers whose
        changes are no longer kept, cannot be fetched, or were made under another name of their namespace.
        """
        while True:
            self.check_waits()
            while self.joining:
                cursor = self.joining.pop()
                if not (cursor.watcher.ended or cursor.is_replaced):
                    self._groups.setdefault(cursor.revision, CursorGroup(cursor.revision)).add(cursor)
                yield 1
            self._groups = {revision: group for revision, group in self._groups.items() if group.size}
            found = self._ready_pages()
            if not found:
                self.working = False
                return
            for after, page in found.items():
                if isinstance(page, HistoryPage):
                    for part in page.parts():
                        yield from self._deliver(part, end)
                elif after in self._groups:
                    for cursor in self._groups[after].cursors():
                        if not cursor.is_replaced:
                            end(cursor.watcher, page)
                        yield WATCHER_COST

    def check_waits(self) -> None:
        """Passes the `waits` whose cursors have reached their revisions, and breaks those whose cursors never will."""
        if not self.waits:
            return
        waits, self.waits = self.waits, []
        for wait in waits:
            if wait.cursor.watcher.ended or wait.cursor.is_replaced:
                wait.barrier.arrive(False)
            elif wait.revision is not None and wait.cursor.current_revision() >= wait.revision:
                wait.barrier.arrive(True)
            else:
                self.waits.append(wait)

    def _ready_pages(self) -> dict[int, HistoryPage | RaftCacheError]:
        """Returns the ready pages or fetch errors by the revision just before each, and requests missing pages."""
        found: dict[int, HistoryPage | RaftCacheError] = {}
        history = self._histories.current(self.shard)
        if history is not None:
            self.newest_revision = max(self.newest_revision, history.revision)
        behind = [revision for revision in self._groups if history is None or revision < history.revision]
        for after in sorted({max(behind), min(behind)}) if behind else []:
            if history is not None and after >= history.floor:
                found[after] = history.page(after)
            elif after not in self._fetches and len(self._fetches) < FETCHES_MAX:
                self._fetch(after)
        for after, response in list(self._fetches.items()):
            if response is not None:
                found.setdefault(after, response)
                del self._fetches[after]
        return found

    def _fetch(self, after: int) -> None:
        """Requests the changes after the revision `after` from other nodes, and wakes the feed when they arrive."""

        def done(response: HistoryPage | RaftCacheError | None, age_ns: int) -> None:
            self._fetches[after] = response
            if response is None:
                self._failed.append(after)
            elif isinstance(response, HistoryPage):
                self._caught_up_ns = max(self._caught_up_ns, self._clock.monotonic_ns() - age_ns)
                self.newest_revision = max(self.newest_revision, response.through)
            elif isinstance(response, Compacted):
                self.newest_revision = max(self.newest_revision, int(response.metadata["revision"]))
            self._wake(self)

        self._fetches[after] = None
        self._fetcher.fetch(self.shard, self.ranges, after, done)

    def _deliver(self, page: HistoryPage, end: Callable[[Watcher, RaftCacheError], None]) -> Iterator[int]:
        """Sends `page` to the groups that need it next, and advances them to its end. Yields the cost of each step."""
        for revision in [revision for revision in self._groups if page.after <= revision < page.through]:
            group = self._groups.pop(revision)
            for filter_groups, changes in group.changes_by_prefix(page.changes):
                for filter_group in filter_groups:
                    events = WatchEvents(
                        self.shard, [change for change in changes if filter_group.selection.matches(change)]
                    )
                    yield len(changes)
                    # Each watcher gets a copy of the events. A KiB costs about as much as looking at a change.
                    cost = WATCHER_COST + (sum([change_bytes(change) for change in events.changes]) >> 10)
                    names = {change.namespace_name for change in events.changes}
                    for cursor in list(filter_group.cursors) if events.changes else []:
                        if cursor.group is group:
                            watcher, own = cursor.watcher, cursor.after_start(events)
                            if names == {watcher.namespace_name} or not watcher.is_renamed_in(own):
                                self._send_events(cursor, own, page.through)
                            else:
                                end(watcher, NamespaceNotFound("the namespace was renamed, swapped or replaced"))
                            yield cost
            group.revision = page.through
            self._merge(group)
            yield WATCHER_COST + len(page.changes)

    def _send_events(self, cursor: WatchCursor, events: WatchEvents, through: int) -> None:
        """Sends `events` and advances `cursor` to `through`, or pauses the cursor if its sink is full."""
        watcher = cursor.watcher
        if not watcher.sink.accepts_events():
            cursor.leave_group()
            if not watcher.paused:
                watcher.paused_ns = self._clock.monotonic_ns()
            watcher.paused.append(cursor)
        elif events.changes:
            cursor.revision = through
            watcher.sink.changed(events, watcher.position())

    def _merge(self, group: CursorGroup) -> None:
        """Stores a group under its new revision, and merges it with one that is there already."""
        other = self._groups.get(group.revision)
        if other is not None:
            if other.size > group.size:
                group, other = other, group
            for cursor in other.cursors():
                group.add(cursor)
        self._groups[group.revision] = group
