"""The node's write-ahead log: one for all its replicas, so that one fdatasync makes a whole turn of the loop durable.

    write(batch) write(batch) ... sync()        what was written is durable when `sync` returns, hard state included

Rules of this file:
- a record is in the log before the index in memory (`ReplicaLog`) speaks of it, and neither is durable before `sync`;
- **order within `sync`: log first, then hard state.** Nothing may be said to anybody before both are durable, so each
  order is safe; this one lets the hard-state files vouch for the log just synced. A crash in between leaves entries of
  a new term beside an old hard state: harmless, because a vote or promise of that term has not left, and because
  `hard_state` then answers with the log's term and no vote (Raft §5.1: the current term is never below the log's);
- what a batch of records changes in memory is applied when it is written, not when it is synced: the Raft core counts
  what is durable, the logs here say what was appended;
- a segment is deleted when no replica has an entry in it *and* a later record, proven to be on the disk, renounces it.
  Every segment's `OpeningRecord` repeats starts, snapshots and tombstones of all logs: a COMPACT or REMOVE cannot be lost while
  older records that it supersedes are still there;
- any error of write, fdatasync or rename ends the process (`fatal`): after a failed fsync the page cache shows what the
  disk lacks, and a retry would succeed. Except ENOSPC while allocating ahead: then `full` is set, `StorageFull` raised,
  and nothing written;
- a log that has lost entries to damage has a *floor* (`salvage`). It is durable before any record speaks of the shorter log.
  Until it goes, the log's *remnants* hold segments, and are moved, like its entries;
- segments are deleted oldest first, so a damaged one is vacated together with all before it;
- a damaged file stays on the disk while any log has a floor. It may be the last copy, and readable at the next start.

Threads: `preallocate` may run in a thread at any time, and one of `sync`, `mark_synced` and `delete_unneeded_segments`. Meanwhile nothing
else may be called but what reads.

Caveats: (1) a sector of the last sync that turns into zeros, before anything vouches for it, is taken for a torn tail; call
`mark_synced` when idle. (2) A sector is assumed to be written whole, and rewriting it with the same leading bytes to
leave those intact (SQLite's "powersafe overwrite"): batches are not padded to sectors.
"""

import contextlib
import errno
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

from raftcache.errors import Corruption, StorageFull
from raftcache.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.log_repair import LogEnd, next_fetch
from raftcache.raft.messages import HardState, LogEntry, SnapshotMeta, data_bytes_of
from raftcache.storage.fs.disk import Disk, exit_process, make_durable_directory
from raftcache.storage.wal.commit_hints import CommitHints, load_commit_hints, save_commit_hints
from raftcache.storage.wal.format import (
    BATCH_HEADER_BYTES,
    END_BYTES,
    ENTRY_BYTES,
    OFFSET_BITS,
    OpeningRecord,
    WalBatchBuilder,
    WalPosition,
    encode_end,
)
from raftcache.storage.wal.hard_state import HardStateFiles, LogSummary, hard_state_paths
from raftcache.storage.wal.recovery import RecoveredWal, durable_segments, scan
from raftcache.storage.wal.replica_log import EntryCache, ReplicaLog, read_span, spans_in
from raftcache.storage.wal.salvage import recover_or_salvage
from raftcache.storage.wal.segment import WalDamage, segment_numbers
from raftcache.storage.wal.segment_check import SegmentCheck
from raftcache.storage.wal.segmented_log import SegmentedLog, WalConfig, WalStats

__all__ = ["ReplicaLog", "ReplicaWrite", "Wal", "WalConfig", "WalStats"]

MOVE_BYTES_MAX = 1 << 20
"""Entries written again per `delete_unneeded_segments`: a few milliseconds of the loop."""

MOVED_BATCH_BYTES_MAX = 16 << 10
"""One flipped bit costs a whole batch. In large ones, damage at different places of two nodes would take the same entries."""

ENDS_SPACING = 2
"""An `LogEndsRecord` record is due after this many times its own size of other records: in every second batch of one small entry with
five replicas, in every batch under load. Only damage behind the last one leaves the ends of the logs in doubt."""

UNKNOWN_END = 1 << 62
"""Where a log may have ended whose tail is lost."""

UNDIVIDED = 1 << 60
"""No limit: the usual write fits into one batch, and is only taken apart after it turned out not to."""


@dataclass(slots=True)
class ReplicaWrite:
    """What one replica adds to the log; applied in the order snapshot, entries, compaction."""

    replica: ReplicaId
    entries: Sequence[LogEntry] = ()
    """Consecutive. Where the first one's index is in the log already, the log is cut there first (Raft §5.3)."""
    hard_state: HardState | None = None
    snapshot: SnapshotMeta | None = None
    """Drop all entries; the log restarts after this index, which never lies before where it starts."""
    compact_to: Index | None = None
    """Drop the entries up to and including this index."""


_Change = SnapshotMeta | tuple[Index, Term] | tuple[Sequence[LogEntry], int, bool]
"""What a record does to its log: restart, compact to (index, term), or entries at an offset in the batch (moved?)."""


@dataclass(slots=True)
class _PendingBatch:
    """One batch to be, and what follows from it in memory."""

    builder: WalBatchBuilder = field(default_factory=WalBatchBuilder)
    changes: list[tuple[ReplicaLog, _Change]] = field(default_factory=list)


class Wal:
    """See the module."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        config: WalConfig,
        recovered: RecoveredWal,
        *,
        cluster: ClusterId,
        node: NodeId,
        hard_state: HardStateFiles,
        cache: EntryCache,
        fatal: Callable[[str], NoReturn],
    ) -> None:
        """Use `Wal.open`."""
        self.cache = cache
        self._disk = disk
        self._directory = directory
        self._commit_hints: CommitHints = {}
        """As last saved."""
        self._config = config
        self._hard_state = hard_state
        self._logs = recovered.logs
        self._removed = recovered.removed
        self._node = node
        self.damage = recovered.damage
        """What was found at `open` or condemned since. Whoever reports it empties the list."""
        self._floors = recovered.floors
        self._remnants = recovered.remnants
        self._damaged_through = recovered.number_max if recovered.salvaged else 0
        """Segments up to this number are to be vacated."""
        self._ends = {replica: encode_end(replica, log.end()) for replica, log in self._logs.items()}
        """Kept encoded, so that an `LogEndsRecord` record costs one join."""
        self._bytes_since_ends = 0
        self._tail = SegmentedLog(
            disk, directory, config, recovered, cluster=cluster, node=node, fatal=fatal, opening=self._opening
        )
        self.stats = self._tail.stats

    @staticmethod
    def open(
        disk: Disk,
        directory: str,
        config: WalConfig,
        identity: tuple[ClusterId, NodeId],
        *,
        incarnation: int = 0,
        create: bool = True,
        on_recovered: Callable[[int, int], None] = lambda log, votes: None,
        fatal: Callable[[str], NoReturn] = exit_process,
    ) -> "Wal":
        """Recover the log in `directory` (whose parent exists) and continue it in a fresh segment, durably.

        With `create`, an empty directory becomes a new log; without, it is a log that was lost, and refused. `on_recovered`
        gets what `durable` was at the end of the last life, before anything is written.

        Raises:
            Corruption: synced data is damaged or missing beyond repair; names the file and offset, and says what to do.
            IdentityMismatch, UnsupportedVersion: files of another node, or of a newer release.
            StorageFull: no space for the fresh segment.
        """
        cluster, node = identity
        try:
            make_durable_directory(disk, directory)
            if not segment_numbers(disk, directory) and not any(map(disk.exists, hard_state_paths(directory))):
                if not create:
                    raise Corruption(
                        f"{directory} is empty, but this node had a log. It may have voted and acknowledged what it no "
                        "longer knows: move the data directory away and start on an empty one, as a new member.",
                        metadata={"file": directory},
                    )
                HardStateFiles.create(disk, directory, cluster=cluster, node=node, incarnation=incarnation)
            hard_state = HardStateFiles.open(
                disk, directory, cluster=cluster, node=node, incarnation=incarnation, fatal=fatal
            )
            cache = EntryCache(config.cache_bytes_max)
            scanned = {
                segment.number: scan(segment, cluster=cluster, node=node)
                for segment in durable_segments(disk, directory, node=node, fatal=fatal)
            }
            recovered = recover_or_salvage(scanned, directory, hard_state.saved, cache)
            on_recovered(UNKNOWN_END if recovered.tail_lost else recovered.end, hard_state.sequence)
            wal = Wal(
                disk,
                directory,
                config,
                recovered,
                cluster=cluster,
                node=node,
                hard_state=hard_state,
                cache=cache,
                fatal=fatal,
            )
            wal._begin(recovered)
        except OSError as error:
            if error.errno == errno.ENOSPC:
                raise StorageFull(f"{directory}: no space left to open the log; free some and start again") from error
            fatal(f"{directory}: {error}")
        return wal

    def _begin(self, recovered: RecoveredWal) -> None:
        if recovered.salvaged:
            self._save_hard_state(closed=True)
        self._tail.begin(recovered.dead)
        for replica in self._hard_state.replicas():
            if replica not in self._logs:
                self._hard_state.drop(replica)
        self._save_hard_state()
        self._tail.delete_before(self._oldest_needed())
        for replica, (index, term) in load_commit_hints(self._disk, self._directory, self._tail.cluster).items():
            log = self._logs.get(replica)
            if log is not None and log.term(index) == term:
                log.committed = index

    # --- Reading ------------------------------------------------------------------------------------------------------

    def replicas(self) -> list[ReplicaId]:
        """Those with a log, ascending."""
        return sorted(self._logs)

    def removed(self) -> set[ReplicaId]:
        """Tombstones: replicas that were here and must never come back. Do not change it."""
        return self._removed

    def log(self, replica: ReplicaId) -> ReplicaLog:
        return self._logs[replica]

    def shard(self, replica: ReplicaId) -> ShardId:
        return self._logs[replica].shard

    def hard_state(self, replica: ReplicaId) -> HardState:
        """As durable (or as about to be, after a `write`). Raft §5.1: the term is never below that of the log."""
        state = self._hard_state.get(replica)
        end = self._logs[replica].end()
        last_term = max(end, self._floors.get(replica, end))[0]
        return HardState(last_term) if last_term > state.term else state

    def durable(self) -> tuple[int, int]:
        """How far the log is on the disk, and how many saves of terms and votes are. Neither goes back, not over a restart."""
        return self._tail.synced, self._hard_state.sequence

    @property
    def repaired(self) -> list[str]:
        """Copies of the hard state that were bad at `open` and were rewritten from the other; for the log and metrics."""
        return self._hard_state.repaired

    @property
    def log_bytes(self) -> int:
        """What all segments take on the disk, the spare included."""
        return self._tail.bytes_allocated

    def bytes_needed(self) -> int:
        """`log_bytes` as the next `delete_unneeded_segments` will leave it."""
        needed = self._oldest_needed()
        # A tuple first, here and below: a thread may be deleting segments.
        unneeded = sum(segment.size for number, segment in tuple(self._tail.segments.items()) if number < needed)
        return self.log_bytes - unneeded

    @property
    def free_bytes(self) -> int:
        """What can be written without allocating."""
        return self._tail.free_bytes

    @property
    def full(self) -> bool:
        """The last attempt to allocate a segment met a full disk: refuse proposals. Cleared by a success."""
        return self._tail.full

    def pinned_by(self) -> ReplicaId | None:
        """The replica whose entries hold the oldest segment, and by most: checkpointing and compacting it frees disk."""
        held = [
            (oldest, -log.data_bytes, log.replica) for log in self._logs.values() if (oldest := log.oldest_segment())
        ]
        return min(held)[2] if held else None

    # --- Writing ------------------------------------------------------------------------------------------------------

    def create(self, replica: ReplicaId, shard: ShardId, snapshot: SnapshotMeta | None) -> None:
        """A new, empty log, which begins after `snapshot` where given. Durable with the next `sync`.

        Raises: `StorageFull`, with nothing written.
        """
        assert replica > 0, f"replica {replica}"
        assert replica not in self._logs, f"replica {replica} has a log"
        assert replica not in self._removed, f"replica {replica} was removed: ids are never used twice"
        self._hard_state.reserve(len(self._logs) + 1)
        builder = WalBatchBuilder()
        builder.create(replica, shard)
        if snapshot is not None:
            builder.snapshot(replica, snapshot)
        self._tail.reserve_space([builder.padded_size()])
        self._tail.append(builder)
        log = ReplicaLog(replica, shard, cache=self.cache, find_segment=self._tail.segments.__getitem__)
        if snapshot is not None:
            log.restart_after(snapshot)
        self._logs[replica] = log
        self._note_end(log, in_summary=True)

    def remove(self, replica: ReplicaId) -> None:
        """The replica's log and hard state are gone for good, its tombstone stays. Durable with the next `sync`.

        Raises: `StorageFull`, with nothing written, where even the reserve for housekeeping is used up.
        """
        builder = WalBatchBuilder()
        builder.remove(replica)
        # In the reserve if need be: removing a replica is a way out of a full disk.
        self._tail.append(builder, reserve=0)
        self._logs.pop(replica).release()
        del self._ends[replica]
        self.set_floor(replica, None)
        self._removed.add(replica)
        self._hard_state.drop(replica)

    def write(self, batch: Sequence[ReplicaWrite], *, use_reserve: bool = False) -> None:
        """Append what the replicas of one turn have to say: one pwrite, not durable before `sync`.

        What is too much for one batch (`batch_bytes_max`) becomes several; a crash may then keep only the first ones. On a
        full disk, half a segment is left for what comes with `use_reserve`.

        Raises:
            StorageFull: no room left and none to be had; nothing of `batch` was written.
        """
        parts = self._encode(batch)
        if parts and parts[0].builder.size > self._config.batch_bytes_max:
            parts = self._encode(batch, self._config.batch_bytes_max)
        if parts:
            self._maybe_add_log_ends(parts[0].builder)
            self._tail.reserve_space([part.builder.padded_size() for part in parts], use_reserve=use_reserve)
            for part in parts:
                self._append(part)
        for write in batch:
            if write.hard_state is not None and write.replica in self._logs:
                self._hard_state.set(write.replica, write.hard_state)

    def sync(self) -> None:
        """Make everything written durable: one fdatasync (one more where a segment was filled), then the hard state
        if any changed. When it returns, votes and acknowledgements may leave. An error does not return (`fatal`)."""
        self._tail.sync()
        # The hard-state files name the newest segment, or its loss would look like the end of the log.
        rolled = self._tail.synced >> OFFSET_BITS > self._hard_state.watermark >> OFFSET_BITS
        if self._hard_state.changed or rolled:
            self._save_hard_state()

    def mark_synced(self, *, anyway: bool = False) -> None:
        """For a moment of idleness: sync, let the hard-state files vouch for the last batch, and note what is committed. Does
        nothing twice, unless asked to `anyway`: by somebody who wants to know how fast the disk is."""
        self.sync()
        if anyway or self._tail.durable_watermark < self._tail.synced:
            self._save_hard_state()
        marks = {
            replica: (index, term)
            for replica, log in self._logs.items()
            if (term := log.term(index := log.committed)) is not None
        }
        if marks != self._commit_hints:
            save_commit_hints(self._disk, self._directory, self._tail.cluster, marks)
            self._commit_hints = marks

    def set_cluster(self, cluster: ClusterId) -> None:
        """The node has joined a cluster; later segments and hard states carry its id."""
        assert self._tail.cluster in (0, cluster), f"the log belongs to cluster {self._tail.cluster}, not {cluster}"
        self._tail.cluster = self._hard_state.cluster = cluster

    def close(self) -> None:
        """Sync, vouch for it, and close the files. Nothing may be called afterwards."""
        self.mark_synced()
        self._save_hard_state(closed=True)
        self._tail.close()
        self._hard_state.close()

    # --- Damage -------------------------------------------------------------------------------------------------------

    def floor(self, replica: ReplicaId) -> LogEnd | None:
        """How far the replica's log may have reached before it was damaged."""
        return self._floors.get(replica)

    def set_floor(self, replica: ReplicaId, floor: LogEnd | None) -> None:
        """Durable with the next `sync`. With the floor, the remnants go."""
        if floor is None:
            self._floors.pop(replica, None)
            self._remnants.pop(replica, None)
        else:
            self._floors[replica] = floor
        self._hard_state.touch()

    def remnants(self, replica: ReplicaId) -> list[ReplicaLog]:
        """The sound entries that damage has parted from the replica's log."""
        return self._remnants.get(replica, [])

    def cut_at_damage(self, replica: ReplicaId) -> None:
        """End the log before its `unreadable` entry, with a durable floor. No core may be running on it."""
        log = self._logs[replica]
        self.mark_unreadable_damaged()
        self.set_floor(replica, max(log.end(), self._floors.get(replica, log.end())))
        self.sync()
        self._remnants.setdefault(replica, []).append(self._cut(log))
        self._note_end(log)
        # No record says so, hence no replay may begin before this place.
        self._damaged_through = self._tail.end >> OFFSET_BITS

    def reattach_remnants(self, replica: ReplicaId) -> None:
        """Append the remnants that continue the log, durably, as far as there is room. No core may be running on it."""
        log, remnants = self._logs[replica], self.remnants(replica)
        if not remnants or log.end() >= self._floors[replica]:
            return
        offers = {replica: spans_in(remnants)}
        with contextlib.suppress(StorageFull):
            while (fetch := next_fetch(log.end(), [], offers, None)) is not None:
                entries = read_span(remnants, fetch.span, MOVE_BYTES_MAX)
                if not entries:
                    break
                self.write([ReplicaWrite(replica, entries)])
        self._hard_state.touch()
        self.sync()

    def segment_checks(self) -> list[SegmentCheck]:
        """One for each segment that is not known to be damaged."""
        return [
            SegmentCheck(self._disk, segment, cluster=self._tail.cluster, node=self._node)
            for segment in tuple(self._tail.segments.values())
            if segment.number > self._damaged_through
        ]

    def mark_damaged(self, segment: int, damage: WalDamage) -> None:
        """The segment is damaged, and is to be vacated. May be called beside a thread."""
        if segment > self._damaged_through and segment in self._tail.segments:
            self._damaged_through = segment
            self.damage.append(damage)

    def mark_unreadable_damaged(self) -> None:
        """`mark_damaged` the segments in which reads have failed."""
        if self.cache.read_failed:
            unreadable = [log for log in self._logs_and_remnants() if log.unreadable]
            self.cache.read_failed = bool(unreadable)
            for log in unreadable:
                self.mark_damaged(log.segment_of(log.unreadable), log.damage())

    @property
    def evacuating(self) -> bool:
        """Whether a condemned segment is still part of the log."""
        return min(tuple(self._tail.segments)) <= self._damaged_through

    def evacuate(self) -> None:
        """Move `MOVE_BYTES_MAX` out of the condemned segments; `delete_unneeded_segments` deletes them. A log that is `unreadable` has to wait."""
        for remnants in self._remnants.values():
            remnants.extend([self._cut(remnant) for remnant in remnants if remnant.unreadable])
        if (
            not self.wants_spare
            and self._tail.leave(self._damaged_through)
            and self._oldest_needed() <= self._damaged_through
        ):
            with contextlib.suppress(StorageFull):
                self._move_out_of(self._oldest_needed())

    def repair_hard_state(self) -> list[str]:
        """See `HardStateFiles.repair`."""
        return self._hard_state.repair()

    # --- Keeping house ------------------------------------------------------------------------------------------------

    @property
    def wants_spare(self) -> bool:
        """No segment is allocated ahead: call `preallocate`, best in a thread."""
        return not self._tail.spares

    @property
    def is_low_on_space(self) -> bool:
        """Less than a large write, or a quarter of a segment, can be written without allocating."""
        return self._tail.free_bytes < min(self._config.batch_bytes_max, self._config.segment_bytes // 4)

    @property
    def needs_spare(self) -> bool:
        """The next large write would have to allocate a segment, which takes as long as a dozen syncs."""
        return not self._tail.spares and not self._tail.full and self.is_low_on_space

    def preallocate(self) -> None:
        """Have a zero-filled spare ready for when the current segment is full. Takes tens of milliseconds.

        Raises: `StorageFull` (and sets `full`); the log goes on in the room that it has.
        """
        self._tail.preallocate()

    def delete_unneeded_segments(self) -> None:
        """Delete segments that nobody needs. Call after compactions, every second or so: three syncs, and the unlinks."""
        needed = self._oldest_needed()
        if needed > min(self._tail.segments):
            # Without room it is tried again with the next call; `full` says so to those who ask.
            with contextlib.suppress(StorageFull):
                self._release_segments_before(needed)
        if not self._floors:
            self._tail.delete_suspects()

    def relocate_oldest(self) -> None:
        """Write again what little holds the oldest segment, so that the next `delete_unneeded_segments` deletes it: `MOVE_BYTES_MAX` at once."""
        held = sum(segment.size for segment in self._tail.segments.values())
        live = sum(log.data_bytes for log in self._logs.values())
        # It pays only where little is live in much log; else only checkpoints and compaction help (`pinned_by`).
        if held > self._config.pinned_bytes_max and live <= self._config.pinned_bytes_max // 2:
            with contextlib.suppress(StorageFull):
                self._move_out_of(self._oldest_needed())

    def _release_segments_before(self, needed: int) -> None:
        """Say durably that older segments than `needed` are not needed, then delete them. Raises: `StorageFull`."""
        builder = WalBatchBuilder()
        builder.release(needed)
        self._tail.append(builder, reserve=0)
        self._tail.sync()
        # Recovery begins where the newest *proven* record says; without proof it would look for what is gone.
        self._save_hard_state()
        self._tail.delete_before(needed)

    def _move_out_of(self, segment: int) -> None:
        """Write entries that lie in `segment` again, so that it can go with a later `delete_unneeded_segments`."""
        parts = [_PendingBatch()]
        budget = MOVE_BYTES_MAX
        for log in self._logs_and_remnants():
            if log.oldest_segment() == segment and budget > 0 and not log.unreadable:
                lo, hi = log.run_in(segment)
                try:
                    entries = log.entries(lo, hi, budget)
                except Corruption:
                    continue  # it is `unreadable` now
                remnant = log is not self._logs[log.replica]
                for chunk in _chunks(entries, MOVED_BATCH_BYTES_MAX):
                    if parts[-1].changes and parts[-1].builder.size + _size_of(chunk) > MOVED_BATCH_BYTES_MAX:
                        parts.append(_PendingBatch())
                    previous_term = log.term(Index(chunk[0].index - 1))
                    assert previous_term is not None, f"replica {log.replica} has no entry before {chunk[0].index}"
                    data_at = parts[-1].builder.entries(
                        log.replica, chunk, moved=True, previous_term=previous_term, remnant=remnant
                    )
                    parts[-1].changes.append((log, (chunk, data_at, True)))
                budget -= _size_of(entries)
        for part in parts:
            if part.changes:
                self._maybe_add_log_ends(part.builder)
                self._tail.reserve_space([part.builder.padded_size()])
                self._append(part)
                self.stats.moved_bytes += part.builder.size

    def _oldest_needed(self) -> int:
        """The oldest segment in which an entry lies; without entries, the current one."""
        oldest = [found for log in self._logs_and_remnants() if (found := log.oldest_segment()) is not None]
        current = self._tail.current
        assert current is not None, "the log has not begun"
        return min(oldest, default=current.number)

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _logs_and_remnants(self) -> list[ReplicaLog]:
        """All logs and remnants."""
        return [log for replica in self.replicas() for log in [self._logs[replica], *self.remnants(replica)]]

    def _cut(self, log: ReplicaLog) -> ReplicaLog:
        """See `ReplicaLog.cut_at_damage`. The entries that it gives up may lie in several segments."""
        self._tail.suspects.update(self._tail.segments)
        return log.cut_at_damage()

    def _note_end(self, log: ReplicaLog, *, in_summary: bool = False) -> None:
        """`in_summary`: the log is new, or may have a term that no hard state brought. A lost tail must hide neither."""
        self._ends[log.replica] = encode_end(log.replica, log.end())
        if in_summary:
            self._hard_state.touch()

    def _maybe_add_log_ends(self, builder: WalBatchBuilder) -> None:
        self._bytes_since_ends += builder.size
        if self._bytes_since_ends >= ENDS_SPACING * END_BYTES * len(self._ends):
            builder.ends(self._ends.values())
            self._bytes_since_ends = 0

    def _opening(self, previous_end: WalPosition, number: int) -> WalBatchBuilder:
        """The first batch of segment `number`: the state of all logs, on which recovery may begin."""
        logs = [self._logs[replica] for replica in self.replicas()]
        oldest = [found for log in self._logs_and_remnants() if (found := log.oldest_segment()) is not None]
        builder = WalBatchBuilder()
        builder.opening(
            OpeningRecord(
                previous_end, min(oldest, default=number), [log.state() for log in logs], sorted(self._removed)
            )
        )
        builder.ends(self._ends.values())
        return builder

    def _encode(self, batch: Sequence[ReplicaWrite], bytes_max: int = UNDIVIDED) -> list[_PendingBatch]:
        """The batches for these writes, none larger than `bytes_max` (but for a single large entry)."""
        part = _PendingBatch()
        parts = [part]
        divided = bytes_max != UNDIVIDED
        changed: set[ReplicaId] = set()
        for write in batch:
            log = self._logs.get(write.replica)
            if log is None:
                # A compaction that was waiting when its replica was removed. Nobody waits for its durability.
                assert write.replica in self._removed, f"replica {write.replica} has no log"
                continue
            if write.snapshot is not None:
                # An older one would drop entries that were acknowledged: a state that is behind its log is not mended so.
                assert write.snapshot.index >= log.start_index, (
                    f"replica {log.replica}: snapshot {write.snapshot.index} before the log's start, {log.start_index}"
                )
                part.builder.snapshot(log.replica, write.snapshot)
                part.changes.append((log, write.snapshot))
                changed.add(log.replica)
            if write.entries:
                for entries in _chunks(write.entries, bytes_max):
                    if divided and part.changes and part.builder.size + _size_of(entries) > bytes_max:
                        part = _PendingBatch()
                        parts.append(part)
                    before = Index(entries[0].index - 1)
                    link = _term_after(parts, log, before) if log.replica in changed else log.term(before)
                    assert link is not None, f"replica {log.replica}: a gap lies before entry {entries[0].index}"
                    data_at = part.builder.entries(log.replica, entries, previous_term=link)
                    part.changes.append((log, (entries, data_at, False)))
                    changed.add(log.replica)
            if write.compact_to is not None and write.compact_to > log.start_index:
                term = _term_of(log, write, batch)
                part.builder.compact(log.replica, write.compact_to, term)
                part.changes.append((log, (write.compact_to, term)))
        return parts if part.changes else parts[:-1]

    def _append(self, part: _PendingBatch) -> None:
        """One batch to the disk's cache, then into the logs in memory."""
        segment, offset = self._tail.append(part.builder)
        for log, change in part.changes:
            match change:
                case (entries, data_at, False):
                    log.append(entries, segment=segment, offset=offset + data_at)
                    self._note_end(log)
                    self.stats.entries += len(entries)
                case (entries, data_at, _):
                    lengths = [len(entry.data) for entry in entries]
                    log.move(entries[0].index, lengths=lengths, segment=segment, offset=offset + data_at)
                case (index, term):
                    log.compact(index, term)
                case SnapshotMeta():
                    log.restart_after(change)
                    self._note_end(log, in_summary=True)

    def _save_hard_state(self, *, closed: bool = False) -> None:
        """Only right after a sync: the ledger must speak of the logs as they are at the watermark."""
        shards = {replica: log.shard for replica, log in self._logs.items()}
        ends = {replica: log.end() for replica, log in self._logs.items()}
        summary = LogSummary(shards, ends, dict(self._floors), closed)
        self._hard_state.save(self._tail.synced, summary)
        self._tail.durable_watermark = max(self._tail.durable_watermark, self._tail.synced)
        self.stats.hard_state_saves += 1


def _size_of(entries: Sequence[LogEntry]) -> int:
    return data_bytes_of(entries) + len(entries) * ENTRY_BYTES


def _chunks(entries: Sequence[LogEntry], bytes_max: int) -> list[Sequence[LogEntry]]:
    """`entries` in stretches that leave a batch of at most `bytes_max`, or of one entry."""
    if len(entries) == 1 or bytes_max == UNDIVIDED:
        return [entries]
    chunks: list[Sequence[LogEntry]] = []
    start, size, limit = 0, 0, bytes_max - BATCH_HEADER_BYTES
    for place, entry in enumerate(entries):
        cost = len(entry.data) + ENTRY_BYTES
        if place > start and size + cost > limit:
            chunks.append(entries[start:place])
            start, size = place, 0
        size += cost
    chunks.append(entries[start:])
    return chunks


def _term_after(parts: list[_PendingBatch], log: ReplicaLog, index: Index) -> Term | None:
    """The term at `index` once these parts are written."""
    for part in reversed(parts):
        for changed, change in reversed(part.changes):
            if changed is log:
                match change:
                    case (entries, _, _) if entries[0].index <= index <= entries[-1].index:
                        return entries[index - entries[0].index].term
                    case SnapshotMeta():
                        return change.term
                    case _:
                        pass
    return log.term(index)


def _term_of(log: ReplicaLog, write: ReplicaWrite, batch: Sequence[ReplicaWrite]) -> Term:
    """The term at `write.compact_to`: in the log, or among the entries that are just being written."""
    index = write.compact_to
    assert index is not None
    for other in batch:
        if other.replica == log.replica:
            for entry in other.entries:
                if entry.index == index:
                    return entry.term
    term = log.term(index)
    assert term is not None, (
        f"replica {log.replica}: compaction to {index}, log [{log.first_index()}, {log.last_index()}]"
    )
    return term
