"""The watchers of a node, from their creation to their end.

    open ──► each shard's revision is read ──► created ──► events, progress marks ──► ended, with a position

Rules of this file:
- "now" is the revision that a linearizable read returns, however far the local replica lags. All waiting watchers of a
  shard share one read, and so do the barriers that start together;
- no events must mean no changes. If that cannot be guaranteed for an election timeout, watchers end with `Unavailable`.
  The time in which a replica applies a long entry does not count, because its changes would outrun a new watcher;
- a watcher's cursors are in the shards that own its slots now. When a split closes one, cursors in the two new shards
  continue from the same revision, and the sink notices nothing;
- an exception in a sink ends that sink's watcher, and nothing else;
- each event-loop iteration does a bounded amount of work for watchers, after the replies to requests have left.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import Compacted, NamespaceNotFound, Overloaded, RaftCacheError, Unavailable, WrongShard
from raftcache.flow_control.shares import NO_OWNER, Resource, Share
from raftcache.flow_control.time_budget import TURN_BUDGET_NS, TimeBudget
from raftcache.model.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.request import CallbackSink, Reply, ReplySink, Request
from raftcache.shard.watch.feed import WATCHER_COST, ShardFeed
from raftcache.shard.watch.history import WatchHistories
from raftcache.shard.watch.history_fetch import HistoryFetcher
from raftcache.shard.watch.supervised_sink import SupervisedSink
from raftcache.shard.watch.watcher import Barrier, CursorWait, WatchCursor, Watcher, WatchFilter, WatchSink
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT, SlotRanges, is_pinned, slot_in
from raftcache.statemachine.model.watch_position import RevisionSpan, WatchPosition, bad_position_error
from raftcache.statemachine.operations import ScanResult
from raftcache.statemachine.operations.ranges.scan import read_barrier

CURSOR_BYTES: Final = 2_000
"""The memory that a watcher of one key takes, with its cursor."""
COST_PER_TURN: Final = 32 * WATCHER_COST
"""The base budget of watch work per event-loop iteration: the cost of 32 messages to watchers. With many connections,
sending one takes 160 us, so 32 block the loop for 5 ms.
"""
COST_PER_APPLIED: Final = 3
"""Each applied change adds this much to the budget for watch work in the same event-loop iteration. That pays for
matching the change, sending it, and catching up. Without it, writers would outrun watchers.
"""
BUDGET_NS: Final = 3 * TURN_BUDGET_NS
"""Watches get three times as much of a turn as applying entries, so that writers do not outrun watchers."""
AT_ONCE_MAX: Final = 64
"""The most watchers that `for_each` handles at once. It leaves the rest for later turns."""
CURSORS_AFTER_SPLIT_FACTOR: Final = 2
"""The factor by which splits, which add cursors to running watchers, may exceed the node's limit on cursors."""
PAUSE_NS_MAX: Final = 10_000 * NS_PER_MS
"""A watcher ends if its sink takes no events for this long, well beyond a garbage collector's or network's pause."""


class WatchHub:
    """Opens, serves and ends all watchers of this node. Its generators yield the cost of each step, so that their work
    can be spread over turns.

    A watcher has a *cursor* in each shard that it covers, and the shard's *feed* delivers changes to it. A new cursor
    is *confirmed* once the shard's current revision has been read.
    """

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        submit: Callable[[Sequence[Request], ReplySink], None],
    ) -> None:
        self.histories = WatchHistories(env, registry)
        self.fetcher = HistoryFetcher(env, registry, self.histories)
        self.watchers: dict[Watcher, None] = {}
        self.too_slow = self.compacted = 0
        """`too_slow` counts the watchers that were ended for reading too slowly. `compacted` counts those that were
        ended because the changes that they needed were no longer kept.
        """
        self._clock = env.clock
        self._observer = env.observer
        self._timeout_ns = env.settings.limits.leader_timeout_ns
        self._registry = registry
        self._ready_queue = ready_queue
        self._submit = submit
        self.cursors = Resource()
        self._cursors_max = env.settings.watch_cursors_max
        self._budget = TimeBudget(self._clock, BUDGET_NS)
        self._feeds: dict[ShardId, ShardFeed] = {}
        self._work: deque[Iterator[int]] = deque()
        """The queue of unfinished work. Each generator yields the cost of every step that it takes."""
        self._checking = False
        self._namespaces_epoch = 0
        """The epoch of the namespace list when watchers were last checked for dropped and renamed namespaces."""
        registry.owner_subscribers.append(self._on_owners_changed)

    # --- Called by the gateways ---------------------------------------------------------------------------------------

    def open(
        self,
        selection: WatchFilter,
        sink: WatchSink,
        *,
        position: str = "",
        progress_ms: int = 0,
        share: Share | None = None,
    ) -> Watcher:
        """Subscribes `sink` to the key changes that `selection` matches, and returns the new watcher. It starts after
        `position`, a resume token from an earlier watch, or now if that is empty. `sink` is first called in a later
        event loop iteration, and is told its position every `progress_ms` unless that is 0.

        A watcher takes one of the node's `cursors` for each shard that it covers. A client's count in its `share`.

        Raises: `InvalidRequest` for a bad position; `Overloaded` if too few cursors are free; `Unavailable`.
        """
        metadata = self._registry.metadata
        slots = self._slots_of(selection)
        share = share or self.cursors.share_of(NO_OWNER)
        if not share.allows(len(slots), self._cursors_max):
            raise Overloaded(
                f"this node serves at most {self._cursors_max} watchers, counted once per shard, and this client has "
                "used up its share: use another node"
            )
        start = WatchPosition.decode(position) if position else WatchPosition(metadata.cluster, [(0, SLOT_COUNT, 0)])
        if start.cluster != metadata.cluster:
            raise bad_position_error("comes from another cluster")
        if position and start.namespace != selection.namespace:
            raise bad_position_error("comes from another namespace, or from a dropped namespace with the same name")
        watcher = Watcher(selection, sink, share, metadata.cluster, progress_ns=progress_ms * NS_PER_MS)
        for namespace in metadata.namespaces.by_name.values():
            if namespace.number == selection.namespace:
                watcher.namespace_name = namespace.name
        watcher.sink = SupervisedSink(sink, partial(self._on_sink_error, watcher))
        for shard, ranges in slots.items():
            watcher.cursors.append(WatchCursor(watcher, shard, start.within(ranges), from_now=not position))
        watcher.unconfirmed = len(slots)
        share.add(len(slots))
        self.watchers[watcher] = None
        for cursor in watcher.cursors:
            feed = self._feed_of(cursor.shard)
            feed.watchers[watcher] = None
            feed.unconfirmed[cursor] = None
            self._start_confirming(feed)
        return watcher

    def resume(self, watcher: Watcher) -> None:
        """Continues a paused watcher. The sink's owner calls it when the sink accepts events again."""
        while watcher.paused:
            self._join(watcher.paused.pop())

    def start_barrier(self, watcher: Watcher, done: Callable[[bool], None]) -> None:
        """Calls `done` with True once the created `watcher` has been sent all changes that are committed now. It gets
        False if the watcher ends first, or one of its shards is split or cannot be read.

        There is no timeout. `done` is called inside the engine's turn, so it must not raise or call the hub.
        """
        barrier = Barrier(len(watcher.cursors), done)
        for cursor in watcher.cursors:
            feed = self._feeds[cursor.shard]
            if not feed.new_waits:
                self._queue_work(self._read_for_barriers(feed))
            feed.new_waits.append(CursorWait(cursor, barrier))

    def _read_for_barriers(self, feed: ShardFeed) -> Iterator[int]:
        """Reads the shard's revision once for all barriers that have started since the last turn. They do not wait for a
        read that is in flight, as new watchers do, because a client's reply waits for them, and only briefly.
        """
        waits, feed.new_waits = feed.new_waits, []
        feed.waits += waits
        self._read_revision(feed, lambda reply: self._queue_work(self._on_barriers_read(feed, waits, reply)))
        yield WATCHER_COST

    def _on_barriers_read(self, feed: ShardFeed, waits: list[CursorWait], reply: Reply) -> Iterator[int]:
        for wait in waits:
            if isinstance(reply.result, ScanResult):
                wait.revision = reply.result.revision
            else:
                wait.barrier.arrive(False)
                wait.revision = 0  # Every cursor has reached this, so the feed drops the wait.
        feed.check_waits()
        yield WATCHER_COST

    def for_each(self, watchers: list[Watcher], act: Callable[[Watcher], None]) -> None:
        """Calls `act` for each watcher: for the first `AT_ONCE_MAX` now, and for the others in later turns."""

        def later() -> Iterator[int]:
            for watcher in watchers[AT_ONCE_MAX:]:
                act(watcher)
                yield WATCHER_COST // 8

        for watcher in watchers[:AT_ONCE_MAX]:
            act(watcher)
        if len(watchers) > AT_ONCE_MAX:
            self._queue_work(later())

    def end(self, watcher: Watcher, error: RaftCacheError | None = None) -> None:
        """Ends a watcher, and gives its sink `error` and the position from which to resume. It is idempotent."""
        if watcher.ended:
            return
        watcher.ended = True
        del self.watchers[watcher]
        watcher.share.add(-len(watcher.cursors))
        if isinstance(error, Compacted):
            self.compacted += 1
        for cursor in watcher.cursors:
            feed = self._detach(cursor)
            if isinstance(error, Compacted):
                # The client lists the keys again, and that list includes everything up to this revision.
                cursor.revision = feed.newest_revision
        position = watcher.position()
        watcher.cursors, watcher.paused = [], []
        watcher.sink.ended(error, position)

    def _detach(self, cursor: WatchCursor) -> ShardFeed:
        """Removes `cursor` from its feed, and returns the feed. A feed without watchers is dropped.

        The cursor must be marked as replaced, or its watcher as ended, so that its barriers break.
        """
        feed = self._feeds[cursor.shard]
        feed.check_waits()
        cursor.leave_group()
        feed.unconfirmed.pop(cursor, None)
        del feed.watchers[cursor.watcher]
        if not feed.watchers:
            del self._feeds[cursor.shard]
        return feed

    def _on_sink_error(self, watcher: Watcher, error: Exception) -> None:
        """Reports an exception of a sink, which is a bug, and queues the end of its watcher."""
        self._observer.event("replies_lost", reason=f"{type(error).__name__}: {error}")
        self._queue_work(
            self._end_all(
                [watcher], RaftCacheError("the watch was closed because of a bug in this node; see the node's log")
            )
        )

    def _end_all(self, watchers: list[Watcher], error: RaftCacheError) -> Iterator[int]:
        for watcher in watchers:
            self.end(watcher, error)
            yield WATCHER_COST

    # --- Starting a watcher -------------------------------------------------------------------------------------------

    def _slots_of(self, selection: WatchFilter) -> dict[ShardId, SlotRanges]:
        """Returns the shards and slot ranges that the filter covers. Raises: `Unavailable` if a slot has no shard."""
        if not selection.all_namespaces and (selection.is_one_key() or is_pinned(selection.namespace)):
            slot = slot_in(selection.namespace, selection.lo)
            if self._registry.owner(slot) >= 0:
                return {self._registry.owner(slot): ((slot, slot + 1),)}
        else:
            owners = self._registry.owners
            if sum([hi - lo for ranges in owners.values() for lo, hi in ranges]) == SLOT_COUNT:
                return owners
        raise _no_owner_error()

    def _feed_of(self, shard: ShardId) -> ShardFeed:
        if shard not in self._feeds:
            ranges = self._registry.owners[shard]
            self._feeds[shard] = ShardFeed(shard, ranges, self._clock, self.histories, self.fetcher, self._wake)
            self.fetcher.request_commit_push(shard)
        return self._feeds[shard]

    def _read_revision(self, feed: ShardFeed, done: Callable[[Reply], None]) -> None:
        """Reads the shard's revision linearizably, and calls `done` with a `ScanResult` that has it, or with an error."""
        deadline_ns = self._clock.monotonic_ns() + self._timeout_ns
        self._submit([Request(None, read_barrier(), SHARD_WIDE, deadline_ns, shard=feed.shard)], CallbackSink(done))

    def _start_confirming(self, feed: ShardFeed) -> None:
        """Starts one linearizable read of the shard's revision for all unconfirmed cursors, unless one is in flight."""
        if feed.confirming or not feed.unconfirmed:
            return
        cursors = list(feed.unconfirmed)
        feed.unconfirmed, feed.confirming = {}, True
        self._read_revision(feed, lambda reply: self._queue_work(self._confirm(feed, cursors, reply)))

    def _confirm(self, feed: ShardFeed, cursors: list[WatchCursor], reply: Reply) -> Iterator[int]:
        """Confirms `cursors` with the shard's revision in `reply`, or ends their watchers if the read has failed."""
        result = reply.result
        if isinstance(result, WrongShard):
            # The cursors move to the new shards as soon as this node hears of the split. The feed reads no more.
            feed.is_closed = True
            return
        for cursor in cursors:
            watcher = cursor.watcher
            if cursor.is_replaced:
                pass
            elif not isinstance(result, ScanResult):
                self.end(watcher, Unavailable(f"the current revision of shard {feed.shard} cannot be read: {result}"))
            elif cursor.start_max > result.revision:
                self.end(
                    watcher,
                    bad_position_error(f"is ahead of shard {feed.shard}, which is at revision {result.revision}"),
                )
            elif not watcher.ended:
                feed.newest_revision = max(feed.newest_revision, result.revision)
                if cursor.from_now:
                    cursor.revision = result.revision
                cursor.is_confirmed = True
                watcher.unconfirmed -= 1
                if not watcher.unconfirmed:
                    self._create(watcher)
            yield WATCHER_COST
        feed.confirming = False
        self._start_confirming(feed)

    def _create(self, watcher: Watcher) -> None:
        """Starts a watcher whose cursors are all confirmed, and tells its sink the starting position."""
        for cursor in watcher.cursors:
            self._join(cursor)
        watcher.progress_due_ns = self._clock.monotonic_ns() + watcher.progress_ns
        watcher.sink.created(watcher.position())

    def _join(self, cursor: WatchCursor) -> None:
        """Schedules a new or paused cursor to get changes from its feed."""
        feed = self._feeds[cursor.shard]
        feed.joining.append(cursor)
        self._wake(feed)

    # --- Following a split --------------------------------------------------------------------------------------------

    def _on_owners_changed(self) -> None:
        """Schedules the move of all watchers from the shards that a split has closed to the shards' children."""
        self.fetcher.forget_closed()
        for feed in self._feeds.values():
            if feed.shard not in self._registry.owners:
                self._queue_work(self._move_watchers(feed))

    def _move_watchers(self, feed: ShardFeed) -> Iterator[int]:
        """Moves each watcher of a closed shard to the shards that own its slots now."""
        for watcher in list(feed.watchers):
            for cursor in [each for each in watcher.cursors if each.shard == feed.shard]:
                spans = self._by_owner(cursor.served_spans())
                if not spans:
                    self.end(watcher, _no_owner_error())
                elif self.cursors.total + len(spans) - 1 > CURSORS_AFTER_SPLIT_FACTOR * self._cursors_max:
                    self.end(
                        watcher, Overloaded("this node has too many watchers after shard splits: use another node")
                    )
                else:
                    self._replace(cursor, spans)
            yield WATCHER_COST // 4

    def _by_owner(self, spans: list[RevisionSpan]) -> dict[ShardId, list[RevisionSpan]]:
        """Returns `spans` divided among the shards that own their slots, or nothing if some slot has no owner."""
        divided: dict[ShardId, list[RevisionSpan]] = {}
        for lo, hi, revision in spans:
            first = lo
            while first < hi:
                shard = self._registry.owner(first)
                if shard < 0:
                    return {}
                end = min([hi, *[last for _, last in self._registry.owners[shard] if last > first]])
                divided.setdefault(shard, []).append((first, end, revision))
                first = end
        return divided

    def _replace(self, old: WatchCursor, spans: dict[ShardId, list[RevisionSpan]]) -> None:
        """Replaces `old`, the cursor of a closed shard, with one in the same state for each shard in `spans`."""
        old.is_replaced = True
        watcher, closed = old.watcher, self._detach(old)
        cursors = [WatchCursor(watcher, shard, part, from_now=old.from_now) for shard, part in spans.items()]
        watcher.cursors.remove(old)
        watcher.cursors += cursors
        watcher.share.add(len(cursors) - 1)
        if not old.is_confirmed:
            watcher.unconfirmed += len(cursors) - 1
        is_paused = old in watcher.paused
        if is_paused:
            watcher.paused.remove(old)
        for cursor in cursors:
            feed = self._feed_of(cursor.shard)
            feed.watchers[watcher] = None
            feed.newest_revision = max(feed.newest_revision, closed.newest_revision)
            cursor.is_confirmed = old.is_confirmed
            if not cursor.is_confirmed:
                feed.unconfirmed[cursor] = None
                self._start_confirming(feed)
            elif is_paused:
                watcher.paused.append(cursor)
            elif not watcher.unconfirmed:
                self._join(cursor)

    # --- Turns and ticks ----------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Delivers newly applied changes within one turn's budget, and then trims the shards' change histories."""
        spent, budget = 0, COST_PER_TURN
        while self.histories.grown:
            shard, applied = self.histories.grown.popitem()
            budget += applied * COST_PER_APPLIED
            self.fetcher.respond_to_waiting(shard)
            if shard in self._feeds:
                self._queue_feed(self._feeds[shard])
        if self._work:
            self._budget.restart()
        while self._work and spent < budget and not (spent and self._budget.spent()):
            cost = next(self._work[0], None)
            if cost is None:
                self._work.popleft()
            else:
                spent += cost
        if self._work:
            self._work.rotate(-1)
            self._ready_queue.schedule_turn()
        self.histories.trim()

    def tick(self) -> None:
        """Runs the timers of `fetcher`, and schedules the periodic check of all watchers."""
        self.fetcher.tick()
        if self.watchers and not self._checking:
            self._checking = True
            self._queue_work(self._check_watchers())

    def _check_watchers(self) -> Iterator[int]:
        """Ends the watchers that cannot be served or read too slowly, and tells the others their progress when due."""
        if self._registry.removed:
            removed = Unavailable(
                "this node was removed from the cluster: resume the watch from its last position on another node"
            )
            yield from self._end_all(list(self.watchers), removed)
        listed = self._registry.metadata.namespaces
        if listed.epoch != self._namespaces_epoch:
            self._namespaces_epoch = listed.epoch
            names = {namespace.number: namespace.name for namespace in listed.by_name.values()}
            stale = [each for each in self.watchers if names.get(each.selection.namespace) != each.namespace_name]
            dropped = NamespaceNotFound("the namespace was dropped with all its keys, or was replaced")
            yield from self._end_all(stale, dropped)
        for feed in list(self._feeds.values()):
            if feed.shard in self._registry.owners and not feed.tick(self._clock.monotonic_ns()):
                yield from self._end_all(list(feed.watchers), _no_leader_error(feed.shard))
        now_ns = self._clock.monotonic_ns()
        for watcher in [each for each in self.watchers if each.paused or each.progress_ns]:
            if watcher.paused and now_ns - watcher.paused_ns > PAUSE_NS_MAX:
                self.too_slow += 1
                self.end(
                    watcher, Overloaded("the client is not reading its events: resume the watch from its last position")
                )
                yield WATCHER_COST
            elif watcher.progress_ns and 0 < watcher.progress_due_ns <= now_ns and not watcher.ended:
                watcher.progress_due_ns = now_ns + watcher.progress_ns
                if watcher.sink.accepts_events():
                    watcher.sink.progressed(watcher.position())
                    yield WATCHER_COST
        self._checking = False

    def _queue_feed(self, feed: ShardFeed) -> None:
        if not feed.working:
            feed.working = True
            self._work.append(feed.work(self.end))

    def _wake(self, feed: ShardFeed) -> None:
        self._queue_feed(feed)
        self._ready_queue.schedule_turn()

    def _queue_work(self, work: Iterator[int]) -> None:
        self._work.append(work)
        self._ready_queue.schedule_turn()


def _no_owner_error() -> Unavailable:
    return Unavailable("some slots have no shard in this node's copy of the cluster metadata")


def _no_leader_error(shard: ShardId) -> Unavailable:
    """Returns the error for watchers that may be missing changes, because their shard's leader is silent."""
    return Unavailable(
        f"this node has had no contact with a leader of shard {shard} for an election timeout: resume the watch from "
        "its last position on any node",
        metadata={"shard": str(shard)},
    )
