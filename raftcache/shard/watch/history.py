"""The recent changes of each replica of a node, in memory, for watchers.

    apply ──► History: [chunk][chunk][chunk ...        `floor` < revisions <= `revision`
                          └─ dropped first

Rules of this file:
- every replica keeps one whether or not anybody watches, so that a watcher may resume on any node. It refers to the keys and records
  that apply has made anyway, and copies none;
- a history begins with its `StateMachine`: at a checkpoint, a snapshot, or the state that a clean stop left;
- all histories together are cut to `watch_history_bytes` after each turn. The largest gives way, so a busy shard leaves a quiet one
  its past.
"""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftcache.ids import CATALOG_SHARD, Index, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.settings import MS
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.watch_position import SlotRanges
from raftcache.statemachine.tables.changes import Change, ChangeKind, ChangeList

CHANGE_OVERHEAD_BYTES: Final = 200
"""Six list items, the heads of three `bytes`, and an `int`."""
CHUNK_BYTES: Final = 64 << 10
"""What is dropped at once."""
PAGE_BYTES: Final = 128 << 10
"""A page ends with the revision that fills it: some 300 small changes, which take about a millisecond to encode."""


@dataclass(slots=True)
class HistoryPage:
    """All changes that watchers may see with `after` < revision <= `through`, in order. The same on every replica."""

    after: int
    through: int
    changes: list[Change]

    def split(self) -> list["HistoryPage"]:
        """The same in pages of `PAGE_BYTES`."""
        parts, size = [HistoryPage(self.after, self.through, [])], 0
        for change in self.changes:
            last = parts[-1]
            if size >= PAGE_BYTES and change.revision > last.changes[-1].revision:
                last.through, size = last.changes[-1].revision, 0
                parts.append(HistoryPage(last.through, self.through, []))
            parts[-1].changes.append(change)
            size += CHANGE_OVERHEAD_BYTES + change_bytes(change)
        return parts


class WatchHistory:
    """See the module. One per replica."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        self.floor: int = machine.revision
        """All changes after this revision are here."""
        self.revision: int = machine.revision
        """The newest."""
        self.held_bytes = 0
        self._chunks: list[ChangeList] = []
        """Invariant: none is empty, and the changes of one revision lie in one."""

    def add(self, changes: ChangeList) -> int:
        """Appends the changes of one apply step to the watch history, and returns by how many bytes the history grew.

        If the changes lack their previous records, the history is cleared instead, and the result is zero or negative.
        """
        if changes.revisions[-1] == self.revision:
            # Watchers see nothing that takes no revision, such as keep-alives.
            return 0
        if changes.lacks_records:
            # Watchers must not be told that a key was absent before. They get `Compacted`, as if the history had been trimmed.
            dropped, self.held_bytes, self._chunks = self.held_bytes, 0, []
            self.floor = self.revision = changes.revisions[-1]
            return -dropped
        if not self._chunks or _bytes_of(self._chunks[-1]) >= CHUNK_BYTES:
            self._chunks.append(ChangeList())
        self._chunks[-1].extend(changes)
        self.revision = changes.revisions[-1]
        self.held_bytes += _bytes_of(changes)
        return _bytes_of(changes)

    def drop_oldest(self) -> int:
        """Forgets one chunk; returns its bytes."""
        chunk = self._chunks.pop(0)
        self.floor = chunk.revisions[-1]
        self.held_bytes -= _bytes_of(chunk)
        return _bytes_of(chunk)

    def page(self, after: int, *, through_max: int = 0, pages: int = 1) -> HistoryPage:
        """The next whole revisions that fill so many pages, at most up to `through_max` if that is given."""
        assert after >= self.floor, f"changes after {after} are asked for, and those up to {self.floor} are gone"
        page, size = HistoryPage(after, after, []), 0
        for change in self._since(after):
            if change.revision > page.through and (size >= pages * PAGE_BYTES or 0 < through_max < change.revision):
                break
            page.through = change.revision
            size += CHANGE_OVERHEAD_BYTES
            if (
                change.kind is not ChangeKind.TTL_CHANGED
                and not DEFAULT_NAMESPACE < change.namespace < FIRST_NAMED_NAMESPACE
            ):
                page.changes.append(change)
                size += change_bytes(change)
        return page

    def may_have_put(self, namespace: int, since: dict[bytes, int]) -> bool:
        """Whether one of the keys was put after its revision, or the history is too short to tell."""
        after, keys = min(since.values()), set(since)
        if after < self.floor:
            return True
        for chunk in self._chunks:
            if chunk.revisions[-1] > after and not keys.isdisjoint(chunk.keys):
                for change in chunk:
                    ours = change.key in keys and change.namespace == namespace
                    if ours and change.kind is ChangeKind.PUT and change.revision > since[change.key]:
                        return True
        return False

    def _since(self, after: int) -> Iterator[Change]:
        first = bisect_right(self._chunks, after, key=lambda chunk: chunk.revisions[-1])
        for chunk in self._chunks[first:]:
            for at in range(bisect_right(chunk.revisions, after), len(chunk)):
                yield chunk[at]


class WatchHistories:
    """See the module. One per node."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        settings = env.settings
        self.silence_ns = settings.tick_ns * settings.election_timeout_ticks
        """After so long without a leader's word, another leader may take writes that nobody here knows of."""
        self.held_bytes = 0
        self.grown: dict[ShardId, int] = {}
        """How many new changes each shard has, plus one for each KiB of them. `WatchHub` empties it."""
        self._bytes_max = settings.watch_history_bytes
        self._clock = env.clock
        self._registry = registry
        self._by_shard: dict[ShardId, WatchHistory] = {}

    def track(self, replica: Replica) -> None:
        """Begins a history if the replica has a new machine, or a restore has raised its revision. Called before it applies anything."""
        shard, machine = replica.shard, replica.machine
        known = self._by_shard.get(shard)
        if known is not None and known.machine is machine and known.floor >= known.machine.table.compacted_revision:
            return
        if machine is not None and shard != CATALOG_SHARD and self._registry.local(shard) is replica:
            self._begin(shard, machine)

    def _begin(self, shard: ShardId, machine: StateMachine) -> None:
        self._forget(shard)
        history = self._by_shard[shard] = WatchHistory(machine)

        def on_changes(index: Index, changes: ChangeList) -> None:
            if self._by_shard.get(shard) is history:
                self.held_bytes += history.add(changes)
                self.grown[shard] = self.grown.get(shard, 0) + len(changes) + (changes.data_bytes >> 10)

        machine.subscribe(on_changes)

    def current(self, shard: ShardId, ranges: SlotRanges) -> WatchHistory | None:
        """The shard's history, if a replica here runs, owns exactly these slots, and keeps up with a leader."""
        replica = self._registry.local(shard)
        if replica is None or replica.stopped or replica.machine is None or replica.machine.ranges != ranges:
            return None
        self.track(replica)
        return self._by_shard.get(shard) if self.age_ns(shard) <= self.silence_ns else None

    def of(self, shard: ShardId) -> WatchHistory | None:
        """The shard's history, however far behind the replica here is."""
        return self._by_shard.get(shard)

    def age_ns(self, shard: ShardId) -> int:
        """How long ago the replica here last knew that it lacked no write."""
        replica = self._registry.local(shard)
        assert replica is not None, f"shard {shard} has no replica here"
        return replica.staleness.age_ms(self._clock.monotonic_ns()) * MS

    def trim(self) -> None:
        """Holds the bound."""
        while self.held_bytes > self._bytes_max:
            self.held_bytes -= max(self._by_shard.values(), key=lambda history: history.held_bytes).drop_oldest()

    def drop_stale(self) -> None:
        """Lets go of machines that are gone."""
        for shard, history in list(self._by_shard.items()):
            replica = self._registry.local(shard)
            if replica is None or replica.machine is not history.machine:
                self._forget(shard)

    def _forget(self, shard: ShardId) -> None:
        if shard in self._by_shard:
            self.held_bytes -= self._by_shard.pop(shard).held_bytes


def change_bytes(change: Change) -> int:
    """Returns the size in bytes of a change: its key plus the stored records from before and after the change."""
    return len(change.key) + len(change.old or b"") + len(change.new or b"")


def _bytes_of(changes: ChangeList) -> int:
    return changes.data_bytes + CHANGE_OVERHEAD_BYTES * len(changes.keys)
