"""A watcher: which changes it wants, and how far it has been served.

    Watcher ── one WatchCursor per shard ──► CursorGroup: all cursors of a shard that are at the same revision

A group advances as a whole. So a change costs nothing for the watchers that it does not concern, and watchers with
equal filters share one list of events, which is encoded once.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from raftcache.auth.permissions import PrefixSet
from raftcache.errors import RaftCacheError
from raftcache.flow_control.shares import Share
from raftcache.model.ids import ShardId
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.splices import common_prefix_bytes
from raftcache.statemachine.model.watch_position import RevisionSpan, WatchPosition
from raftcache.statemachine.tables.changes import Change, ChangeKind


@dataclass(slots=True, frozen=True)
class WatchFilter:
    """The changes that a watcher wants: those of the keys in `[lo, hi)` of one namespace. If `hi` is None, the range
    has no upper end.
    """

    lo: bytes
    hi: bytes | None
    namespace: int = DEFAULT_NAMESPACE
    kinds: tuple[ChangeKind, ...] = ()
    """The kinds of change to report; empty means all but `ChangeKind.TOUCHED`."""
    all_namespaces: bool = False
    """Whether the filter covers all namespaces, including future ones."""
    within: PrefixSet | None = None
    """The keys to which the range is limited, because the client may read only those. None means no limit."""

    def is_one_key(self) -> bool:
        """Returns whether the range holds only the key `lo`."""
        return self.hi is not None and self.hi == self.lo + b"\0"

    def common_prefix(self) -> bytes:
        """Returns a prefix, possibly empty, with which every key in the range begins. Watchers are indexed by it. It is
        cut to `PLAIN_KEY_BYTES_MAX` bytes, because each prefix length in that index costs one lookup per changed key.
        """
        lo, hi = self.lo[:PLAIN_KEY_BYTES_MAX], self.hi or b""
        shared = common_prefix_bytes(lo, hi)
        is_prefix = len(hi) == shared + 1 <= len(lo) and hi[shared] == lo[shared] + 1
        return lo[: shared + 1] if is_prefix else lo[:shared]

    def matches(self, change: Change) -> bool:
        """Returns whether the change is in the filter's namespace and among its keys, and of a wanted kind."""
        return (
            (change.namespace == self.namespace or self.all_namespaces)
            and self.lo <= change.key
            and (self.hi is None or change.key < self.hi)
            and (self.within is None or self.within.contains(change.key))
            and (change.kind in self.kinds if self.kinds else change.kind is not ChangeKind.TOUCHED)
        )


ALL_CHANGES: Final = WatchFilter(b"", None, kinds=tuple(ChangeKind), all_namespaces=True)


@dataclass(slots=True)
class WatchEvents:
    """A batch of changes of one shard, in whole revisions. All watchers with the same filter share one such object."""

    shard: ShardId
    changes: list[Change]
    encoded: list[bytes] = field(default_factory=list)
    """The response fragments that the first sink has encoded from `changes`, cached for the other sinks."""
    encoded_changes: int = 0
    """The number of `changes` that the cached fragments hold."""


class WatchSink(Protocol):
    """The receiver of one watcher's events. Each call carries the position from which to resume after it."""

    def accepts_events(self) -> bool:
        """Returns whether the sink can take more events now. After returning False, its owner must call
        `WatchHub.resume` once it can.
        """
        ...

    def created(self, position: str) -> None:
        """Reports that the watch has started: every change after `position` will be delivered."""

    def changed(self, events: WatchEvents, position: str) -> None:
        """Delivers a batch of changes."""

    def progressed(self, position: str) -> None:
        """Reports that all changes up to `position` have been delivered."""

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        """Reports the end of the watch; no call follows. `position` is empty if the watch ended before `created`."""
        ...


class Watcher:
    """One client's watch: its filter, its sink, and one cursor for each shard that may hold its keys."""

    def __init__(
        self, selection: WatchFilter, sink: WatchSink, share: Share, cluster: int, *, progress_ns: int
    ) -> None:
        self.selection = selection
        self.namespace_name = ""
        """The name that the watched namespace had when the watch began."""
        self.prefix = selection.common_prefix()
        self.sink = sink
        self.share = share
        """The share in which the `cursors` count."""
        self.cluster = cluster
        self.cursors: list[WatchCursor] = []
        self.unconfirmed = 0
        """The number of cursors that still wait for their shard's current revision. The watch starts when none does."""
        self.paused: list[WatchCursor] = []
        """The cursors that wait for the sink to accept events again."""
        self.paused_ns = 0
        """The time at which the first of the `paused` cursors was paused."""
        self.progress_ns = progress_ns
        """The interval at which the sink is told its position; 0 means never."""
        self.progress_due_ns = 0
        self.ended = False

    def is_renamed_in(self, events: WatchEvents) -> bool:
        """Returns whether a change was made under another name of the watched namespace. Rights belong to names."""
        return not self.selection.all_namespaces and any(
            change.namespace_name != self.namespace_name for change in events.changes
        )

    def position(self) -> str:
        """Returns the encoded position up to which the sink has all events, which is empty before the start."""
        if self.unconfirmed:
            return ""
        spans = [span for cursor in self.cursors for span in cursor.served_spans()]
        return WatchPosition(self.cluster, spans, self.selection.namespace).encode()


class WatchCursor:
    """One watcher's position in one shard: the revision up to which it has been *served*, that is, sent all changes."""

    def __init__(self, watcher: Watcher, shard: ShardId, spans: list[RevisionSpan], *, from_now: bool) -> None:
        self.watcher = watcher
        self.shard = shard
        self.spans = spans
        """The shard's slot ranges, as `(lo, hi, revision after which the watch began)`. The revisions differ if the
        slots were in different shards when the watch began.
        """
        self.from_now = from_now
        self.start_max = max([start for _, _, start in spans])
        self.revision = min([start for _, _, start in spans])
        """The revision up to which the cursor has been served, unless its `CursorGroup` has a higher one."""
        self.group: CursorGroup | None = None
        self.is_confirmed = False
        """Whether the shard's current revision has been read for this cursor, which the watch needs to start."""
        self.is_replaced = False
        """Whether a split has closed the shard, and cursors in the new shards have taken over from this one."""

    def current_revision(self) -> int:
        """Returns the revision of the shard up to which this cursor's watcher has been sent all changes."""
        return self.revision if self.group is None else max(self.revision, self.group.revision)

    def served_spans(self) -> list[RevisionSpan]:
        """Returns the cursor's slot ranges, each with the revision up to which its watcher has been sent all changes."""
        revision = self.current_revision()
        return [(lo, hi, max(start, revision)) for lo, hi, start in self.spans]

    def after_start(self, events: WatchEvents) -> WatchEvents:
        """Returns `events` without the changes from before this cursor's starting position."""
        if events.changes[0].revision > self.start_max:
            return events
        changes = [
            change
            for change in events.changes
            for lo, hi, start in self.spans
            if change.revision > start and lo <= slot_in(change.namespace, change.key) < hi
        ]
        return WatchEvents(events.shard, changes)

    def leave_group(self) -> None:
        """Takes the cursor out of its group, so that it stays at its current revision."""
        if self.group is not None:
            self.revision = self.current_revision()
            self.group.remove(self)


class FilterGroup:
    """The cursors of one `CursorGroup` that have the same filter, and so share one list of events."""

    def __init__(self, selection: WatchFilter) -> None:
        self.selection = selection
        self.cursors: dict[WatchCursor, None] = {}


class CursorGroup:
    """The cursors of one shard that are at the same revision. A change finds those that it concerns by key prefix."""

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.size = 0
        self._by_prefix: dict[bytes, dict[WatchFilter, FilterGroup]] = {}
        self._prefix_lengths: list[int] = []
        """The lengths of all prefixes that the group has ever had. A changed key is looked up once for each."""

    def add(self, cursor: WatchCursor) -> None:
        """Adds a cursor, which must have been served up to the group's revision."""
        prefix, selection = cursor.watcher.prefix, cursor.watcher.selection
        self._by_prefix.setdefault(prefix, {}).setdefault(selection, FilterGroup(selection)).cursors[cursor] = None
        if len(prefix) not in self._prefix_lengths:
            self._prefix_lengths.append(len(prefix))
        cursor.group = self
        self.size += 1

    def remove(self, cursor: WatchCursor) -> None:
        """Removes a cursor. Unlike `WatchCursor.leave_group`, it does not save the group's revision in the cursor."""
        prefix, selection = cursor.watcher.prefix, cursor.watcher.selection
        filter_groups = self._by_prefix[prefix]
        del filter_groups[selection].cursors[cursor]
        if not filter_groups[selection].cursors:
            del filter_groups[selection]
        if not filter_groups:
            del self._by_prefix[prefix]
        cursor.group = None
        self.size -= 1

    def cursors(self) -> list[WatchCursor]:
        return [
            cursor
            for found in self._by_prefix.values()
            for filter_group in found.values()
            for cursor in filter_group.cursors
        ]

    def changes_by_prefix(self, changes: list[Change]) -> list[tuple[list[FilterGroup], list[Change]]]:
        """Groups the `changes` after this group's revision by watched key prefix. Returns one pair for each prefix with
        changes: the `FilterGroup`s that watch it, and its changes.
        """
        shares: dict[bytes, list[Change]] = {}
        for change in changes:
            if change.revision > self.revision:
                for length in self._prefix_lengths:
                    if length <= len(change.key) and (prefix := change.key[:length]) in self._by_prefix:
                        shares.setdefault(prefix, []).append(change)
        return [(list(self._by_prefix[prefix].values()), share) for prefix, share in shares.items()]


class Barrier:
    """A wait for several parts, such as the shards of a watcher. It *passes* when all parts have passed, and *breaks* as
    soon as one fails. Either way it calls `done` once, with whether it has passed.
    """

    def __init__(self, parts: int, done: Callable[[bool], None]) -> None:
        assert parts > 0, "a barrier without parts would never pass"
        self._parts_left = parts
        self._done: Callable[[bool], None] | None = done
        """None once it has been called, so that a slow part or a timer does not keep what it refers to in memory."""

    def arrive(self, has_passed: bool) -> None:
        """Reports the outcome of one part. It does nothing if the barrier has already passed or broken."""
        self._parts_left -= 1
        done = self._done
        if done is not None and not (has_passed and self._parts_left):
            self._done = None
            done(has_passed)


@dataclass(slots=True)
class CursorWait:
    """One shard's part of a barrier. It passes when `cursor` has been served up to `revision`."""

    cursor: WatchCursor
    barrier: Barrier
    revision: int | None = None
    """The shard's revision, by a linearizable read that began after the barrier. It is None until that has ended."""
