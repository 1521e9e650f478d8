"""What a watcher wants, and how far it has come.

    Watcher ── one Cursor for each shard ──► Cohort: all cursors of a shard that stand at the same revision

A cohort moves as one. So a change costs nothing for the watchers that it does not concern, and those with equal selections share
one list of events, which is encoded once.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

from raftcache.errors import RaftCacheError
from raftcache.ids import ShardId
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.model.watch_position import RevisionSpan, WatchPosition
from raftcache.statemachine.tables.changes import Change, ChangeKind


@dataclass(slots=True, frozen=True)
class WatchFilter:
    """Which changes a watcher is told: those of the keys in `[lo, hi)`."""

    lo: bytes
    hi: bytes | None
    namespace: int = DEFAULT_NAMESPACE
    kinds: tuple[ChangeKind, ...] = ()
    """Empty: all."""
    with_previous: bool = False
    """Whether events say what was there before."""
    all_namespaces: bool = False
    """In all namespaces, also future ones."""

    def is_one_key(self) -> bool:
        """Whether `lo` is the only key."""
        return self.hi is not None and self.hi == self.lo + b"\0"

    def common_prefix(self) -> bytes:
        """What all its keys begin with."""
        lo, hi = self.lo, self.hi or b""
        shared = 0
        while shared < min(len(lo), len(hi)) and lo[shared] == hi[shared]:
            shared += 1
        is_prefix = len(hi) == shared + 1 <= len(lo) and hi[shared] == lo[shared] + 1
        return lo[: shared + 1] if is_prefix else lo[:shared]

    def matches(self, change: Change) -> bool:
        """Whether the watcher is told of it."""
        return (
            (change.namespace == self.namespace or self.all_namespaces)
            and self.lo <= change.key
            and (self.hi is None or change.key < self.hi)
            and (not self.kinds or change.kind in self.kinds)
        )


@dataclass(slots=True)
class WatchEvents:
    """Whole revisions of one shard, for all watchers with one selection."""

    shard: ShardId
    changes: list[Change]
    encoded: list[bytes] = field(default_factory=list)
    """Fragments that a sink has encoded, and left here for the others."""
    encoded_changes: int = 0
    """How many of `changes` those fragments hold."""


class WatchSink(Protocol):
    """Where one watcher's news go. Each comes with the position from which to resume after it."""

    def accepts_events(self) -> bool:
        """Whether it takes events. After a no, its owner calls `WatchHub.resume` when it does."""
        ...

    def created(self, position: str) -> None: ...
    def changed(self, events: WatchEvents, position: str) -> None: ...
    def progressed(self, position: str) -> None: ...
    def ended(self, error: RaftCacheError | None, position: str) -> None:
        """The last call. Before `created` the position is empty."""
        ...


class Watcher:
    """See the module."""

    def __init__(self, selection: WatchFilter, sink: WatchSink, cluster: int, *, progress_ns: int) -> None:
        self.selection = selection
        self.prefix = selection.common_prefix()
        self.sink = sink
        self.cluster = cluster
        self.cursors: list[WatchCursor] = []
        self.unconfirmed = 0
        """Cursors that wait for their shard's present revision."""
        self.paused: list[WatchCursor] = []
        """Cursors that wait for room in the sink."""
        self.paused_ns = 0
        """Since when."""
        self.progress_ns = progress_ns
        """Between two progress marks; 0: none."""
        self.progress_due_ns = 0
        self.ended = False

    def position(self) -> str:
        """The sink has been given everything up to here."""
        if self.unconfirmed:
            return ""
        spans = [
            (lo, hi, max(start, cursor.current_revision())) for cursor in self.cursors for lo, hi, start in cursor.spans
        ]
        return WatchPosition(self.cluster, spans, self.selection.namespace).encode()


class WatchCursor:
    """One watcher's place in one shard."""

    def __init__(self, watcher: Watcher, shard: ShardId, spans: list[RevisionSpan], *, from_now: bool) -> None:
        self.watcher = watcher
        self.shard = shard
        self.spans = spans
        """Where it began. Slots that were in different shards then have different revisions."""
        self.from_now = from_now
        self.start_max = max([start for _, _, start in spans])
        self.revision = min([start for _, _, start in spans])
        """Up to which it has been served, unless its cohort is further."""
        self.cohort: CursorCohort | None = None

    def current_revision(self) -> int:
        """The revision up to which it has been served."""
        return self.revision if self.cohort is None else max(self.revision, self.cohort.revision)

    def after_start(self, events: WatchEvents) -> WatchEvents:
        """The events without those from before its beginning."""
        if events.changes[0].revision > self.start_max:
            return events
        changes = [
            change
            for change in events.changes
            for lo, hi, start in self.spans
            if change.revision > start and lo <= slot_of(change.key) < hi
        ]
        return WatchEvents(events.shard, changes)

    def leave_cohort(self) -> None:
        """Stays where it is while its cohort moves on."""
        if self.cohort is not None:
            self.revision = self.current_revision()
            self.cohort.remove(self)


class FilterGroup:
    """The cursors of a cohort that have one selection."""

    def __init__(self, selection: WatchFilter) -> None:
        self.selection = selection
        self.cursors: dict[WatchCursor, None] = {}


class CursorCohort:
    """See the module."""

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.size = 0
        self._by_prefix: dict[bytes, dict[WatchFilter, FilterGroup]] = {}
        self._prefix_lengths: list[int] = []
        """Of all stems that it ever had: a key is looked up once for each."""

    def add(self, cursor: WatchCursor) -> None:
        """Takes a cursor that has reached its revision."""
        prefix, selection = cursor.watcher.prefix, cursor.watcher.selection
        self._by_prefix.setdefault(prefix, {}).setdefault(selection, FilterGroup(selection)).cursors[cursor] = None
        if len(prefix) not in self._prefix_lengths:
            self._prefix_lengths.append(len(prefix))
        cursor.cohort = self
        self.size += 1

    def remove(self, cursor: WatchCursor) -> None:
        """See `WatchCursor.leave_cohort`."""
        prefix, selection = cursor.watcher.prefix, cursor.watcher.selection
        groups = self._by_prefix[prefix]
        del groups[selection].cursors[cursor]
        if not groups[selection].cursors:
            del groups[selection]
        if not groups:
            del self._by_prefix[prefix]
        cursor.cohort = None
        self.size -= 1

    def cursors(self) -> list[WatchCursor]:
        """All of them."""
        return [cursor for found in self._by_prefix.values() for group in found.values() for cursor in group.cursors]

    def group_by_prefix(self, changes: list[Change]) -> list[tuple[list[FilterGroup], list[Change]]]:
        """For each stem: its audiences, and its changes after the cohort's revision."""
        shares: dict[bytes, list[Change]] = {}
        for change in changes:
            if change.revision > self.revision:
                for length in self._prefix_lengths:
                    if length <= len(change.key) and (prefix := change.key[:length]) in self._by_prefix:
                        shares.setdefault(prefix, []).append(change)
        return [(list(self._by_prefix[prefix].values()), share) for prefix, share in shares.items()]
