"""The recent changes of each replica on a node, kept in memory for watchers.

    apply ──► WatchHistory: [chunk][chunk][chunk ...        `floor` < revisions <= `revision`
                               └─ dropped first

Rules of this file:
- every replica keeps a history even without watchers, so that a watcher may resume on any node. It refers to the keys
  and records that apply has made anyway, and copies none;
- a history begins with its `StateMachine`: at a checkpoint or a snapshot. That of a shard which a split has
  created begins no earlier than the parent's last revision;
- after each event-loop iteration, all histories together are trimmed to `watch_history_bytes`. The largest is trimmed
  first, so a busy shard does not displace a quiet one's changes;
- large changes get room for three of the largest values on top, so that overwriting one ends no watcher.
"""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftcache.model.ids import CATALOG_SHARD, Index, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.slots import SlotRanges, slot_in
from raftcache.statemachine.tables.changes import Change, ChangeKind, ChangeList
from raftcache.statemachine.tables.meta import ShardPhase

CHANGE_OVERHEAD_BYTES: Final = 200
"""The memory that a change takes besides its key and records: seven list items, three `bytes` headers and an `int`."""
CHUNK_BYTES: Final = 64 << 10
"""The size of the chunks in which a history is stored, and dropped."""
LARGE_STEP_BYTES: Final = 2 << 20
"""The size from which the changes of one step of apply are *large*. So are those of a commit that takes several."""
PAGE_BYTES: Final = 128 << 10
"""The size of a page of changes, which is exceeded only to complete a revision. It holds some 300 small changes, which
take about a millisecond to encode.
"""
FOLLOWED_KEYS_MAX: Final = 8192
"""The most keys that a history follows beyond its floor, which take about 1 MiB."""
FOLLOWED_REVISIONS: Final = 10_000_000
"""A history stops following keys when none was added for so many revisions, which is minutes at full load."""
_PUT_KINDS: Final[tuple[ChangeKind, ChangeKind]] = (ChangeKind.PUT, ChangeKind.TOUCHED)
"""The kinds of change that `WatchHistory.may_have_put` looks for."""


@dataclass(slots=True)
class HistoryPage:
    """All visible changes of a shard with `after` < revision <= `through`, in order and alike on every replica."""

    after: int
    through: int
    changes: list[Change]

    def parts(self) -> list["HistoryPage"]:
        """Returns the page split into consecutive pages of about `PAGE_BYTES`, without splitting a revision."""
        parts, size = [HistoryPage(self.after, self.through, [])], 0
        for change in self.changes:
            last = parts[-1]
            if size >= PAGE_BYTES and change.revision > last.changes[-1].revision:
                last.through, size = last.changes[-1].revision, 0
                parts.append(HistoryPage(last.through, self.through, []))
            parts[-1].changes.append(change)
            size += CHANGE_OVERHEAD_BYTES + change_bytes(change)
        return parts

    def within(self, ranges: SlotRanges) -> "HistoryPage":
        """Returns the page with only the changes of keys whose slots lie in `ranges`."""
        changes = [
            change for change in self.changes for lo, hi in ranges if lo <= slot_in(change.namespace, change.key) < hi
        ]
        return HistoryPage(self.after, self.through, changes)


class WatchHistory:
    """The recent changes of one replica, in revision order, from which watchers are served."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        self._floor: int = machine.revision
        self._revision: int = machine.revision
        self.held_bytes = 0
        self.large_bytes = 0
        """The part of `held_bytes` that large changes take."""
        self._chunks: list[ChangeList] = []
        """The changes, oldest first. Invariant: no chunk is empty, and no revision spans two chunks."""
        self._large_bytes_by_chunk: list[int] = []
        self._key_floors: dict[int, int] = {}
        """The floor of each followed key, by its hash: no later put or touch of it was dropped, in any namespace."""
        self._followed_until = 0

    @property
    def floor(self) -> int:
        """The history's lower bound: it has every change with a revision above this one."""
        return max(self._floor, self.machine.ownership.first_revision)

    @property
    def revision(self) -> int:
        """The revision up to which the history is complete. Opening or closing the shard advances it too."""
        ownership = self.machine.ownership
        if ownership.phase is ShardPhase.CLOSED:
            return self.machine.revision
        return max(self._revision, ownership.first_revision)

    def add(self, changes: ChangeList) -> int:
        """Appends newly applied changes, and returns by how many bytes the history grew.

        If the changes lack the keys' previous records, which watchers need, the history is cleared instead, and the
        result is zero or negative.
        """
        if changes.revisions[-1] == max(self._revision, self.machine.ownership.first_revision):
            # Watchers see nothing that takes no revision, such as keep-alives.
            return 0
        if changes.lacks_records:
            # Watchers must not be told that a key was absent before. They get `Compacted`, as if the history had been trimmed.
            dropped, self.held_bytes, self.large_bytes = self.held_bytes, 0, 0
            self._chunks, self._large_bytes_by_chunk, self._key_floors = [], [], {}
            self._floor = self._revision = changes.revisions[-1]
            return -dropped
        # A namespace is suspended in an earlier entry than it is renamed, so no step writes to it under two names.
        names = self.machine.namespaces.names
        for namespace in set(changes.namespaces):
            if namespace not in names and self.machine.namespaces.is_dropped(namespace):
                # A purge would displace the history of all other namespaces within a second.
                changes = changes.without(namespace)
        if not self._chunks or _bytes_of(self._chunks[-1]) >= CHUNK_BYTES or self._chunks[-1].names is not names:
            self._chunks.append(ChangeList())
            self._chunks[-1].names = names
            self._large_bytes_by_chunk.append(0)
        self._chunks[-1].extend(changes)
        self._revision = changes.revisions[-1]
        size = _bytes_of(changes)
        self.held_bytes += size
        if changes.data_bytes >= LARGE_STEP_BYTES or self.machine.mid_command:
            self.large_bytes += size
            self._large_bytes_by_chunk[-1] += size
        return size

    def drop_oldest(self) -> int:
        """Drops the oldest chunk of changes, and returns the bytes that this frees."""
        chunk = self._chunks.pop(0)
        self._floor = chunk.revisions[-1]
        if self._floor > self._followed_until:
            self._key_floors.clear()
        for at, key in enumerate(chunk.keys if self._key_floors else []):
            if hash(key) in self._key_floors and chunk.kinds[at] in _PUT_KINDS:
                self._key_floors[hash(key)] = chunk.revisions[at]
        self.held_bytes -= _bytes_of(chunk)
        self.large_bytes -= self._large_bytes_by_chunk.pop(0)
        return _bytes_of(chunk)

    def page(self, after: int, *, through_max: int = 0, pages: int = 1) -> HistoryPage:
        """Returns the changes after the revision `after`, in whole revisions, up to about `pages` times `PAGE_BYTES`.
        If `through_max` is given, it stops at that revision. Renewals of TTLs, and changes in internal namespaces,
        are left out.
        """
        assert after >= self.floor, f"changes after {after} are asked for, and those up to {self.floor} are gone"
        page, size = HistoryPage(after, after, []), 0
        for change in self._since(after):
            if change.revision > page.through and (size >= pages * PAGE_BYTES or 0 < through_max < change.revision):
                return page
            page.through = change.revision
            size += CHANGE_OVERHEAD_BYTES
            if (
                change.kind is not ChangeKind.TTL_CHANGED
                and not DEFAULT_NAMESPACE < change.namespace < FIRST_NAMED_NAMESPACE
            ):
                page.changes.append(change)
                size += change_bytes(change)
        page.through = max(page.through, self.revision)
        return page

    def follow(self, key: bytes) -> None:
        """Lets `may_have_put` tell that `key` is unchanged even after the changes of other keys have been dropped."""
        floors = self._key_floors
        floors[hash(key)] = floors.pop(hash(key), self.floor)
        self._followed_until = self.revision + FOLLOWED_REVISIONS
        if len(floors) > FOLLOWED_KEYS_MAX:
            self._key_floors = dict(list(floors.items())[FOLLOWED_KEYS_MAX // 4 :])

    def may_have_put(self, namespace: int, since: dict[bytes, int]) -> bool:
        """Returns whether a key in `since` was put or touched after its revision, or the history cannot tell."""
        after, keys = min(since.values()), set(since)
        if after < self.floor and any(since[key] < self._key_floors.get(hash(key), self.floor) for key in since):
            return True
        for chunk in self._chunks:
            if chunk.revisions[-1] > after and not keys.isdisjoint(chunk.keys):
                for change in chunk:
                    ours = change.key in keys and change.namespace == namespace
                    if ours and change.kind in _PUT_KINDS and change.revision > since[change.key]:
                        return True
        return False

    def _since(self, after: int) -> Iterator[Change]:
        """Yields the kept key changes whose revision is above `after`, oldest first."""
        first = bisect_right(self._chunks, after, key=lambda chunk: chunk.revisions[-1])
        for chunk in self._chunks[first:]:
            for at in range(bisect_right(chunk.revisions, after), len(chunk)):
                yield chunk[at]


class WatchHistories:
    """The histories of all replicas on this node, which share one memory limit."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        settings = env.settings
        self.silence_ns = settings.raft.election_timeout_ns
        """How long a history counts as current without news from a leader: one election timeout. After that, another
        leader may be accepting writes that this node does not know of.
        """
        self.held_bytes = 0
        self.grown: dict[ShardId, int] = {}
        """The shards whose history has grown since `WatchHub` last emptied this dict. Each value estimates the work of
        delivering the new changes to watchers: one unit per change, plus one per KiB.
        """
        self._bytes_max = settings.storage.watch_history_bytes
        self._large_bytes_max = 3 * settings.limits.value_bytes_max
        self._clock = env.clock
        self._registry = registry
        self._by_shard: dict[ShardId, WatchHistory] = {}

    def track(self, replica: Replica) -> None:
        """Starts a new history for a new state machine, or after a restore. Call it before entries are applied."""
        shard, machine = replica.shard, replica.machine
        known = self._by_shard.get(shard)
        if known is not None and known.machine is machine and known.floor >= known.machine.table.compacted_revision:
            return
        if machine is not None and shard != CATALOG_SHARD and self._registry.local(shard) is replica:
            self._begin(shard, machine)

    def _begin(self, shard: ShardId, machine: StateMachine) -> None:
        """Replaces the shard's history with an empty one that records the changes of `machine` from now on."""
        self._forget(shard)
        history = self._by_shard[shard] = WatchHistory(machine)

        def on_changes(index: Index, changes: ChangeList) -> None:
            if self._by_shard.get(shard) is history:
                self.held_bytes += history.add(changes)
                self.grown[shard] = self.grown.get(shard, 0) + len(changes) + (changes.data_bytes >> 10)

        machine.subscribe(on_changes)

    def current(self, shard: ShardId) -> WatchHistory | None:
        """Returns the history of an open local replica that has caught up within an election timeout, or None."""
        history = self.running(shard)
        is_current = history is not None and history.machine.is_open and self.age_ns(shard) <= self.silence_ns
        return history if is_current else None

    def running(self, shard: ShardId) -> WatchHistory | None:
        """Returns the history of the shard's running replica, even a lagging, filling or closed one; otherwise None."""
        replica = self._registry.local(shard)
        if replica is None or replica.stopped or replica.machine is None:
            return None
        self.track(replica)
        return self._by_shard.get(shard)

    def of(self, shard: ShardId) -> WatchHistory | None:
        """Returns the shard's history, whatever the state of its replica, or None if there is none."""
        return self._by_shard.get(shard)

    def absent_through(self, shard: ShardId, namespace: int, since: dict[bytes, int]) -> int | None:
        """Returns the revision up to which the local history proves that no key of `since` was created after its revision
        there, or None if it cannot prove that.
        """
        history = self.of(shard)
        if history is None or not history.machine.is_open or namespace not in history.machine.namespaces.shares:
            return None
        return None if history.may_have_put(namespace, since) else history.revision

    def age_ns(self, shard: ShardId) -> int:
        """Returns how long ago the shard's local replica was last known to keep up with a leader."""
        replica = self._registry.local(shard)
        assert replica is not None, f"shard {shard} has no replica here"
        return replica.staleness.lag_ns(self._clock.monotonic_ns())

    def trim(self) -> None:
        """Drops the oldest changes of the largest histories until all fit into `watch_history_bytes`."""
        while self.held_bytes > self._bytes_max:
            histories = self._by_shard.values()
            large_bytes = min(self._large_bytes_max, sum([history.large_bytes for history in histories]))
            if self.held_bytes - large_bytes <= self._bytes_max:
                return
            self.held_bytes -= max(histories, key=lambda history: history.held_bytes).drop_oldest()

    def drop_stale(self) -> None:
        """Frees the histories of replicas that have been removed or have a new state machine."""
        for shard, history in list(self._by_shard.items()):
            replica = self._registry.local(shard)
            if replica is None or replica.machine is not history.machine:
                self._forget(shard)

    def _forget(self, shard: ShardId) -> None:
        if shard in self._by_shard:
            self.held_bytes -= self._by_shard.pop(shard).held_bytes


def change_bytes(change: Change) -> int:
    """Returns the size in bytes of a change: its key, its note and both its records."""
    return len(change.key) + len(change.old or b"") + len(change.new or b"") + len(change.note or b"")


def _bytes_of(changes: ChangeList) -> int:
    """Returns the approximate bytes of memory that `changes` take in a history."""
    return changes.data_bytes + CHANGE_OVERHEAD_BYTES * len(changes.keys)
