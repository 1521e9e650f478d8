"""The changes of one shard on their way to this node's watchers.

    history here, or another node's ──► page ──► cohorts that stand within it ──► sinks

Rules of this file:
- watchers have no queues. One whose sink is full leaves its cohort, and later goes on from the history;
- a cohort's revision moves only when the whole page is delivered, and cursors join only between pages. So a position never
  claims what its watcher was not given;
- cohorts that reach the same revision merge. The newest and the oldest take turns, so that those who catch up and those who are
  level do not hold each other up;
- work is a generator that yields after each watcher. Watchers may end at any `yield`.
"""

from collections.abc import Callable, Iterator
from typing import Final

from raftcache.clock import Clock
from raftcache.errors import Compacted, RaftCacheError
from raftcache.ids import ShardId
from raftcache.shard.watch.history import HistoryPage, WatchHistories, change_bytes
from raftcache.shard.watch.history_fetch import HistoryFetcher
from raftcache.shard.watch.watcher import CursorCohort, WatchCursor, Watcher, WatchEvents
from raftcache.statemachine.model.watch_position import SlotRanges

FETCHES_MAX: Final = 4
"""Pages of one shard that are asked for or wait for delivery: for the newest cohort, the oldest, and those that just were."""
WATCHER_COST: Final = 64
"""Work is counted in changes that are looked at, some 2.5 us each. A message to one watcher counts as so many."""


class ShardFeed:
    """See the module. One per shard while somebody here watches it."""

    def __init__(
        self,
        shard: ShardId,
        ranges: SlotRanges,
        clock: Clock,
        histories: WatchHistories,
        fetcher: HistoryFetcher,
        wake: Callable[["ShardFeed"], None],
    ) -> None:
        """`wake` has `work` run."""
        self.shard = shard
        self.ranges = ranges
        self.watchers: dict[Watcher, None] = {}
        self.unconfirmed: dict[WatchCursor, None] = {}
        """For the next question to the leader."""
        self.confirming = False
        self.joining: list[WatchCursor] = []
        self.working = False
        self.newest_revision = 0
        """The highest revision that the shard is known to have reached."""
        self._clock = clock
        self._histories = histories
        self._fetcher = fetcher
        self._wake = wake
        self._caught_up_ns = clock.monotonic_ns()
        """When its source last knew that it lacked no write."""
        self._cohorts: dict[int, CursorCohort] = {}
        """By revision."""
        self._fetches: dict[int, HistoryPage | RaftCacheError | None] = {}
        """What other nodes have answered, by the revision that they were asked for; None: nothing yet."""

    def tick(self, now_ns: int) -> bool:
        """Asks again where nobody answered. Returns whether the feed can still vouch for its silence."""
        if self._histories.current(self.shard, self.ranges) is not None:
            self._caught_up_ns = max(self._caught_up_ns, now_ns - self._histories.age_ns(self.shard))
            self._fetcher.request_commit_push(self.shard)
        elif not (self._cohorts or self.working):
            # Its watchers wait for their confirmation or for room, so it has asked nobody.
            self._caught_up_ns = now_ns
        for after, answer in list(self._fetches.items()):
            if isinstance(answer, RaftCacheError) and not isinstance(answer, Compacted):
                del self._fetches[after]
        self._wake(self)
        return now_ns - self._caught_up_ns <= self._histories.silence_ns

    def work(self, end: Callable[[Watcher, RaftCacheError], None]) -> Iterator[int]:
        """Serves cohorts until there is nothing more for them. Yields what each step cost."""
        while True:
            while self.joining:
                cursor = self.joining.pop()
                if not cursor.watcher.ended:
                    self._cohorts.setdefault(cursor.revision, CursorCohort(cursor.revision)).add(cursor)
                yield 1
            self._cohorts = {revision: cohort for revision, cohort in self._cohorts.items() if cohort.size}
            found = self._ready_pages()
            if not found:
                self.working = False
                return
            for after, page in found.items():
                if isinstance(page, HistoryPage):
                    for part in page.split():
                        yield from self._deliver(part)
                elif after in self._cohorts:
                    for cursor in self._cohorts[after].cursors():
                        end(cursor.watcher, page)
                        yield WATCHER_COST

    def _ready_pages(self) -> dict[int, HistoryPage | Compacted]:
        """What there is to deliver, by the revision that it follows."""
        found: dict[int, HistoryPage | Compacted] = {}
        history = self._histories.current(self.shard, self.ranges)
        if history is not None:
            self.newest_revision = max(self.newest_revision, history.revision)
        behind = [revision for revision in self._cohorts if history is None or revision < history.revision]
        for after in sorted({max(behind), min(behind)}) if behind else []:
            if history is not None and after >= history.floor:
                found[after] = history.page(after)
            elif after not in self._fetches and len(self._fetches) < FETCHES_MAX:
                self._fetch(after, gone_here=history is not None)
        for after, answer in list(self._fetches.items()):
            if isinstance(answer, (HistoryPage, Compacted)):
                found.setdefault(after, answer)
                del self._fetches[after]
        return found

    def _fetch(self, after: int, *, gone_here: bool) -> None:
        def done(answer: HistoryPage | RaftCacheError, age_ns: int) -> None:
            self._fetches[after] = answer
            if isinstance(answer, HistoryPage):
                self._caught_up_ns = max(self._caught_up_ns, self._clock.monotonic_ns() - age_ns)
                self.newest_revision = max(self.newest_revision, answer.through)
            elif isinstance(answer, Compacted):
                self.newest_revision = max(self.newest_revision, int(answer.metadata["revision"]))
            self._wake(self)

        self._fetches[after] = None
        self._fetcher.fetch(self.shard, self.ranges, after, done, compacted_here=gone_here)

    def _deliver(self, page: HistoryPage) -> Iterator[int]:
        for revision in [revision for revision in self._cohorts if page.after <= revision < page.through]:
            cohort = self._cohorts.pop(revision)
            for groups, changes in cohort.group_by_prefix(page.changes):
                for group in groups:
                    events = WatchEvents(self.shard, [change for change in changes if group.selection.matches(change)])
                    yield len(changes)
                    # Each watcher gets a copy of the events. A KiB costs about as much as looking at a change.
                    cost = WATCHER_COST + (sum([change_bytes(change) for change in events.changes]) >> 10)
                    for cursor in list(group.cursors) if events.changes else []:
                        if cursor.cohort is cohort:
                            self._send_events(cursor, cursor.after_start(events), page.through)
                            yield cost
            cohort.revision = page.through
            self._merge(cohort)
            yield WATCHER_COST + len(page.changes)

    def _send_events(self, cursor: WatchCursor, events: WatchEvents, through: int) -> None:
        watcher = cursor.watcher
        if not watcher.sink.accepts_events():
            cursor.leave_cohort()
            if not watcher.paused:
                watcher.paused_ns = self._clock.monotonic_ns()
            watcher.paused.append(cursor)
        elif events.changes:
            cursor.revision = through
            watcher.sink.changed(events, watcher.position())

    def _merge(self, cohort: CursorCohort) -> None:
        other = self._cohorts.get(cohort.revision)
        if other is not None:
            if other.size > cohort.size:
                cohort, other = other, cohort
            for cursor in other.cursors():
                cohort.add(cursor)
        self._cohorts[cohort.revision] = cohort
