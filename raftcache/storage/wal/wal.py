"""The node's write-ahead log. All replicas share it, so one fdatasync makes a whole event-loop iteration durable.

    write(batch) write(batch) ... sync()        everything written, including the hard state, is durable when `sync` returns

Rules of this file:
- A record is written to the WAL before the in-memory `ReplicaLog` reflects it, and neither is durable before `sync`. So
  the logs here say what was appended, and the Raft core tracks what is durable.
- **`sync` syncs the log first, and the hard state second.** No message is sent before both are durable, so either order
  is safe. This one lets the hard-state files record how far the log is synced. A crash in between leaves entries of a
  new term with an old hard state. That is harmless: no vote or acknowledgement of that term was sent, and `hard_state`
  then returns the log's term without a vote (Raft §5.1).
- A segment is deleted when no replica has an entry in it, and a later record that is known to be synced releases it.
  Each segment's `OpeningRecord` repeats the starts, snapshots and tombstones of all logs. So a compaction or removal
  cannot be lost while the older records that it supersedes still exist.
- Any error of write, fdatasync or rename ends the process, because a retry would succeed without the data. The
  exception is a full disk during allocation: that sets `full`, raises `StorageFull`, and writes nothing.
- A log that has lost entries to damage has a *floor* (`salvage.py`), which is durable before any record describes the
  shorter log. Until the floor is cleared, the log's *remnants* keep their segments and are moved like its entries.
- Segments are deleted oldest first, so a damaged segment is evacuated together with all older ones.
- A damaged file stays on disk while any log has a floor. It may hold the last copy of an entry, and be readable at the
  next start.

Threads: `preallocate` may run in a thread at any time. So may one of `sync`, `mark_synced` and
`delete_unneeded_segments`, during which only reading methods may be called.

Caveats:
- If a sector of the last sync turns into zeros before that sync is recorded anywhere, it looks like a torn tail. Call
  `mark_synced` when idle.
- Batches are not padded to sectors. A sector is assumed to be written whole, and rewriting it is assumed to keep its
  unchanged bytes intact (SQLite's "powersafe overwrite").
"""

import contextlib
import errno
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

from raftcache.errors import Corruption, StorageFull
from raftcache.model.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.log_repair import LogEnd, next_fetch
from raftcache.raft.messages import LogEntry, SnapshotMeta
from raftcache.raft.ready import HardState, data_bytes_of
from raftcache.storage.fs.disk import Disk, exit_process, make_durable_directory
from raftcache.storage.wal.commit_hints import CommitHints, restore_commit_hints, save_commit_hints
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
from raftcache.storage.wal.segmented_log import SegmentedLog, SegmentFiles, WalConfig, WalStats

__all__ = ["ReplicaLog", "ReplicaWrite", "Wal", "WalConfig", "WalStats"]

MOVE_BYTES_MAX = 1 << 20
"""The most bytes of entries that are moved out of an old segment in one step.

Such a step blocks the event loop for a few milliseconds.
"""

MOVED_BATCH_BYTES_MAX = 16 << 10
"""The maximum size of a batch of entries that are moved out of an old segment.

One flipped bit loses a whole batch, so with large batches two damaged nodes would more often lose the same entries.
"""

ENDS_SPACING = 2
"""Sets how often the WAL records where each log ends: a `LogEndsRecord` of N bytes follows every `ENDS_SPACING` * N
bytes of other records.

With five replicas, every second small batch gets one; under load, every batch does. Only damage after the last such
record leaves the ends of the logs in doubt.
"""

UNKNOWN_END = 1 << 62
"""A WAL position above all real ones. It is reported as the end of a WAL whose tail was lost to damage."""

UNDIVIDED = 1 << 60
"""A limit that no batch reaches. A write is first encoded with it, and split only if it turns out too large."""


@dataclass(slots=True)
class ReplicaWrite:
    """What one replica writes in one step. The parts take effect in the order snapshot, entries, compaction."""

    replica: ReplicaId
    entries: Sequence[LogEntry] = ()
    """Consecutive entries to append. If the log has the first one's index, it is truncated there (Raft §5.3)."""
    hard_state: HardState | None = None
    snapshot: SnapshotMeta | None = None
    """An installed snapshot, after which the log restarts without entries. It must not lie before the log's start."""
    compact_to: Index | None = None
    """The index up to which entries are dropped, inclusive."""


_Change = SnapshotMeta | tuple[Index, Term] | tuple[Sequence[LogEntry], int, bool]
"""The effect of one WAL record on a log: a snapshot, a compaction to `(index, term)`, or written entries as `(entries,
offset in the batch, whether they were moved from an old segment)`.
"""


@dataclass(slots=True)
class _PendingBatch:
    """A WAL batch that is being built, with the changes to make to the in-memory logs once it is written."""

    builder: WalBatchBuilder = field(default_factory=WalBatchBuilder)
    changes: list[tuple[ReplicaLog, _Change]] = field(default_factory=list)


class Wal:
    """Stores the Raft logs, terms and votes of all replicas of a node. The logs share files called *segments*. A
    *spare* is a preallocated, empty segment. An entry is *live* while a log still holds it.

    A log that has lost entries to disk damage has a *floor*: the term and index of the last entry that it may have had.
    Its *remnants* are the runs of intact entries after the damaged ones.
    """

    def __init__(
        self, files: SegmentFiles, recovered: RecoveredWal, hard_state: HardStateFiles, cache: EntryCache
    ) -> None:
        """Callers use `Wal.open` instead."""
        self.cache = cache
        self._files = files
        self._commit_hints: CommitHints = {}
        """The last known committed index and term of each replica, as they were last saved."""
        self._config = files.config
        self._hard_state = hard_state
        self._logs = recovered.logs
        self._removed = recovered.removed
        self.damage = recovered.damage
        """The damage found by `open` or since. The caller that reports it empties the list."""
        self._floors = recovered.floors
        self._remnants = recovered.remnants
        self._damaged_through = recovered.number_max if recovered.salvaged else 0
        """The newest damaged segment, or 0. It and all older ones must be evacuated and deleted."""
        self._ends = {replica: encode_end(replica, log.end()) for replica, log in self._logs.items()}
        """The last term and index of each log, already encoded, so that a `LogEndsRecord` only concatenates them."""
        self._bytes_since_ends = 0
        self._tail = SegmentedLog(files, recovered, self._opening)
        self.stats = files.stats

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
        """Recovers the WAL in `directory`, whose parent must exist, and durably continues it in a fresh segment.

        An empty directory becomes a new WAL if `create` is set, and is refused as a lost one otherwise. Before new
        records are written, `on_recovered` receives the WAL position and the number of hard-state saves at which the
        previous run ended.

        Raises:
            Corruption: synced data is damaged or missing beyond repair. The message names the file and says what to do.
            IdentityMismatch, UnsupportedVersion: the files are from another node, or from a newer release.
            StorageFull: there is no space for the fresh segment.
        """
        cluster, node = identity
        try:
            make_durable_directory(disk, directory)
            if not segment_numbers(disk, directory) and not any(map(disk.exists, hard_state_paths(directory))):
                if not create:
                    raise Corruption(
                        f"{directory} is empty, but this node had a log, so it may have forgotten votes and "
                        "acknowledged writes: move the data directory away and start the node on an empty directory, "
                        "as a new member.",
                        metadata={"file": directory},
                    )
                HardStateFiles.create(disk, directory, cluster=cluster, node=node, incarnation=incarnation)
            hard_state = HardStateFiles(
                disk, directory, cluster=cluster, node=node, incarnation=incarnation, fatal=fatal
            )
            cache = EntryCache(config.cache_bytes_max)
            scanned = {
                segment.number: scan(segment, cluster=cluster, node=node)
                for segment in durable_segments(disk, directory, node=node, fatal=fatal)
            }
            recovered = recover_or_salvage(scanned, directory, hard_state.saved, cache)
            on_recovered(UNKNOWN_END if recovered.tail_lost else recovered.end, hard_state.saved.sequence)
            files = SegmentFiles(disk, directory, config, recovered, cluster=cluster, node=node, fatal=fatal)
            wal = Wal(files, recovered, hard_state, cache)
            wal._begin(recovered)
        except OSError as error:
            if error.errno == errno.ENOSPC:
                raise StorageFull(f"{directory}: no space left to open the log; free some and start again") from error
            fatal(f"{directory}: {error}")
        return wal

    def _begin(self, recovered: RecoveredWal) -> None:
        """Prepares the recovered WAL for writing. It starts a fresh segment, saves the hard state, deletes obsolete
        segments, and loads each log's last known commit index.
        """
        if recovered.salvaged:
            self._save_hard_state(closed=True)
        self._tail.begin(recovered.dead)
        for replica in self._hard_state.replicas():
            if replica not in self._logs:
                self._hard_state.drop(replica)
        self._save_hard_state()
        self._files.delete_before(self._oldest_needed())
        restore_commit_hints(self._files.disk, self._files.directory, self._files.cluster, self._logs)

    # --- Reading ------------------------------------------------------------------------------------------------------

    def replicas(self) -> list[ReplicaId]:
        """Returns the ids of the replicas that have a log, ascending."""
        return sorted(self._logs)

    def removed(self) -> set[ReplicaId]:
        """Returns the removed replicas, which must never be created again. Do not change the set."""
        return self._removed

    def log(self, replica: ReplicaId) -> ReplicaLog:
        """Returns the Raft log of `replica`, for reading. Raises: `KeyError` if it has none on this node."""
        return self._logs[replica]

    def shard(self, replica: ReplicaId) -> ShardId:
        """Returns the id of the shard that `replica` belongs to. Raises: `KeyError` if it has no log on this node."""
        return self._logs[replica].shard

    def hard_state(self, replica: ReplicaId) -> HardState:
        """Returns a replica's term and vote as last written, which may not be synced yet.

        If the replica's log has a higher term, or had one before it was damaged, it returns that term without a vote
        (Raft §5.1).
        """
        state = self._hard_state.get(replica)
        end = self._logs[replica].end()
        last_term = max(end, self._floors.get(replica, end))[0]
        return HardState(last_term) if last_term > state.term else state

    def durable(self) -> tuple[int, int]:
        """Returns the synced position and the number of hard-state saves. Neither decreases, even across a restart."""
        return self._tail.synced, self._hard_state.saved.sequence

    @property
    def repaired(self) -> list[str]:
        """The paths of the hard-state files that `open` found damaged and rewrote from the other copy."""
        return self._hard_state.repaired

    @property
    def log_bytes(self) -> int:
        """The disk space of all segment files in bytes, including the spare."""
        return self._files.bytes_allocated

    def bytes_needed(self) -> int:
        """Returns the bytes that the segments will take after the next `delete_unneeded_segments`."""
        needed = self._oldest_needed()
        # A tuple first, here and below: a thread may be deleting segments.
        unneeded = sum(segment.size for number, segment in tuple(self._files.segments.items()) if number < needed)
        return self.log_bytes - unneeded

    @property
    def free_bytes(self) -> int:
        """The bytes that can be written without allocating another segment."""
        return self._tail.free_bytes

    @property
    def full(self) -> bool:
        """Whether the last allocation of a segment found the disk full, so that proposals should be refused."""
        return self._files.full

    def entry_count(self) -> int:
        """Returns the number of entries in the logs of all replicas."""
        return sum([log.last_index() - log.start_index for log in self._logs.values()])

    def retained_by(self) -> ReplicaId | None:
        """Returns the replica with the largest log that keeps the oldest segment from being deleted, or None."""
        held = [
            (oldest, -log.data_bytes, log.replica) for log in self._logs.values() if (oldest := log.oldest_segment())
        ]
        return min(held)[2] if held else None

    # --- Writing ------------------------------------------------------------------------------------------------------

    def create(self, replica: ReplicaId, shard: ShardId, snapshot: SnapshotMeta | None) -> None:
        """Creates an empty log for a new replica, which starts after `snapshot` if one is given.

        The next `sync` makes it durable.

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
        log = ReplicaLog(replica, shard, cache=self.cache, find_segment=self._files.segments.__getitem__)
        if snapshot is not None:
            log.restart_after(snapshot)
        self._logs[replica] = log
        self._note_end(log, in_summary=True)

    def remove(self, replica: ReplicaId) -> None:
        """Replaces a replica's log and hard state by a tombstone. The next `sync` makes that durable.

        Raises: `StorageFull`, with nothing written, if even the segment's `RESERVED_TAIL_BYTES` are used up.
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
        """Appends the writes of many replicas, usually with one system call. They are not durable before `sync`.

        A write beyond `batch_bytes_max` is split into several batches, of which a crash may keep only the first ones.
        On a full disk, the last half segment is available only with `use_reserve`.

        Raises: `StorageFull` if there is no space. Nothing was written then.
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
        """Makes everything written so far durable: first the log, and then the hard state if it has changed.

        The log takes one fdatasync, or two after a segment switch. Votes and acknowledgements may be sent once it
        returns. An I/O error ends the process.
        """
        self._tail.sync()
        # The hard-state files name the newest segment, or its loss would look like the end of the log.
        switched = self._tail.synced >> OFFSET_BITS > self._hard_state.saved.watermark >> OFFSET_BITS
        if self._hard_state.changed or switched:
            self._save_hard_state()

    def mark_synced(self, *, anyway: bool = False) -> None:
        """Syncs, records the synced position in the hard-state files, and saves each replica's last known commit index.
        Call it when the node is idle.

        With that position, recovery can distinguish a damaged last batch from an unfinished write. Unchanged values are
        not saved again. `anyway` forces a save, which serves to measure the disk's latency.
        """
        self.sync()
        if anyway or self._tail.durable_watermark < self._tail.synced:
            self._save_hard_state()
        hints = {
            replica: (index, term)
            for replica, log in self._logs.items()
            if (term := log.term(index := log.committed)) is not None
        }
        if hints != self._commit_hints:
            save_commit_hints(self._files.disk, self._files.directory, self._files.cluster, hints)
            self._commit_hints = hints

    def close(self) -> None:
        """Syncs the WAL, records a clean shutdown, and closes its files. No method may be called afterwards."""
        self.mark_synced()
        self._save_hard_state(closed=True)
        self._files.close()
        self._hard_state.close()

    # --- Damage -------------------------------------------------------------------------------------------------------

    def floor(self, replica: ReplicaId) -> LogEnd | None:
        """Returns the replica's floor, or None if its log is intact."""
        return self._floors.get(replica)

    def set_floor(self, replica: ReplicaId, floor: LogEnd | None) -> None:
        """Sets a replica's floor, which the next `sync` makes durable. None marks the log as repaired, and drops its
        remnants.
        """
        if floor is None:
            self._floors.pop(replica, None)
            self._remnants.pop(replica, None)
        else:
            self._floors[replica] = floor
        self._hard_state.touch()

    def remnants(self, replica: ReplicaId) -> list[ReplicaLog]:
        """Returns the intact runs of entries that a damaged gap separates from the replica's log."""
        return self._remnants.get(replica, [])

    def cut_at_damage(self, replica: ReplicaId) -> None:
        """Truncates a replica's log before its first unreadable entry, and keeps the rest as a remnant. It first sets
        the log's floor durably. No Raft core may be running on the log.
        """
        log = self._logs[replica]
        self.mark_unreadable_damaged()
        self.set_floor(replica, max(log.end(), self._floors.get(replica, log.end())))
        self.sync()
        self._remnants.setdefault(replica, []).append(self._cut(log))
        self._note_end(log)
        # No record describes the cut, so all segments up to here must go before a replay can be trusted.
        self._damaged_through = self._tail.end >> OFFSET_BITS

    def reattach_remnants(self, replica: ReplicaId) -> None:
        """Durably appends remnants to the replica's log once the gap before them is filled, as far as disk space
        allows. No Raft core may be running on the log.
        """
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
        """Returns a new checksum verification for each segment that is not known to be damaged."""
        return [
            SegmentCheck(self._files.disk, segment, cluster=self._files.cluster, node=self._files.node)
            for segment in tuple(self._files.segments.values())
            if segment.number > self._damaged_through
        ]

    def mark_damaged(self, segment: int, damage: WalDamage) -> None:
        """Has a segment with `damage` evacuated and deleted. It may be called while a thread syncs the WAL."""
        if segment > self._damaged_through and segment in self._files.segments:
            self._damaged_through = segment
            self.damage.append(damage)

    def mark_unreadable_damaged(self) -> None:
        """Marks the segment of the first unreadable entry of each log and remnant as damaged."""
        if self.cache.read_failed:
            unreadable = [log for log in self._logs_and_remnants() if log.unreadable]
            self.cache.read_failed = bool(unreadable)
            for log in unreadable:
                self.mark_damaged(log.segment_of(log.unreadable), log.damage())

    @property
    def evacuating(self) -> bool:
        """Whether a damaged segment is still part of the WAL, so that `evacuate` has more to do."""
        return min(tuple(self._files.segments)) <= self._damaged_through

    def evacuate(self) -> None:
        """Rewrites up to `MOVE_BYTES_MAX` of live entries from damaged and older segments to the end of the WAL.

        `delete_unneeded_segments` then deletes the emptied files. Logs with an unreadable entry are skipped until they
        are repaired.
        """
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
        """Rereads both hard-state files, rewrites any that is damaged, and returns the rewritten paths."""
        return self._hard_state.repair()

    # --- Disk space ---------------------------------------------------------------------------------------------------

    @property
    def wants_spare(self) -> bool:
        """Whether the caller should run `preallocate`, preferably in a thread.

        That is so when there is no spare, and while the WAL is `full`: a successful allocation shows that the disk has
        space again.
        """
        return not self._files.spares or self._files.full

    @property
    def is_low_on_space(self) -> bool:
        """Whether the allocated space left is less than both one full batch and a quarter of a segment."""
        return self._tail.free_bytes < min(self._config.batch_bytes_max, self._config.segment_bytes // 4)

    @property
    def needs_spare(self) -> bool:
        """Whether the next large write would have to allocate a segment, which takes as long as a dozen syncs."""
        return not self._files.spares and not self._files.full and self.is_low_on_space

    def preallocate(self) -> None:
        """Creates an empty spare segment if `wants_spare` holds.

        It takes up to tens of milliseconds, and may run in a thread.

        Raises: `StorageFull`, and sets `full`. The WAL can still use the space that it has.
        """
        self._files.preallocate()

    def delete_unneeded_segments(self) -> None:
        """Deletes the segments without live entries. It costs three syncs, so call it about once a second."""
        needed = self._oldest_needed()
        if needed > min(self._files.segments):
            # On a full disk the next call tries again, and `full` tells the callers.
            with contextlib.suppress(StorageFull):
                self._release_segments_before(needed)
        if not self._floors:
            self._files.delete_suspects()

    def relocate_oldest(self, *, eagerly: bool = False) -> None:
        """Moves up to `MOVE_BYTES_MAX` of live entries from the oldest segment to the end of the WAL, so that the
        segment can be deleted.

        It does so only if the WAL is large and little of it is live. With `eagerly`, the WAL need not be large.
        """
        held = sum(segment.size for segment in self._files.segments.values())
        live = sum(log.data_bytes for log in self._logs.values())
        # It pays only where little is live in much log; else only checkpoints and compaction help (`retained_by`).
        wasteful = held > self._config.retained_bytes_max or (
            eagerly and held > 2 * (live + self._config.segment_bytes)
        )
        if wasteful and live <= self._config.retained_bytes_max // 2:
            with contextlib.suppress(StorageFull):
                self._move_out_of(self._oldest_needed())

    def _release_segments_before(self, needed: int) -> None:
        """Durably records that the segments below `needed` are obsolete, and deletes them. Raises: `StorageFull`."""
        builder = WalBatchBuilder()
        builder.release(needed)
        self._tail.append(builder, reserve=0)
        self._tail.sync()
        # Recovery begins where the newest *proven* record says; without proof it would look for what is gone.
        self._save_hard_state()
        self._files.delete_before(needed)

    def _move_out_of(self, segment: int) -> None:
        """Rewrites up to `MOVE_BYTES_MAX` of the live entries in `segment` at the WAL's end. Raises: `StorageFull`."""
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
        """Returns the oldest segment that holds a live entry, or the current one if there are no entries."""
        current = self._tail.current
        assert current is not None, "the log has not begun"
        return self._oldest_live_segment(default=current.number)

    def _oldest_live_segment(self, *, default: int) -> int:
        oldest = [found for log in self._logs_and_remnants() if (found := log.oldest_segment()) is not None]
        return min(oldest, default=default)

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _logs_and_remnants(self) -> list[ReplicaLog]:
        """Returns the log of every replica, each followed by the remnants that damage has separated from it."""
        return [log for replica in self.replicas() for log in [self._logs[replica], *self.remnants(replica)]]

    def _cut(self, log: ReplicaLog) -> ReplicaLog:
        """Truncates `log` before its first unreadable entry, and returns the remnant. It protects all segment files
        from deletion, because any of them may hold lost entries that become readable again.
        """
        self._files.suspects.update(self._files.segments)
        return log.cut_at_damage()

    def _note_end(self, log: ReplicaLog, *, in_summary: bool = False) -> None:
        """Remembers the last term and index of `log`, which later `LogEndsRecord`s write to the WAL.

        With `in_summary`, the next sync also saves them in the hard-state files. Use that for a new log or an installed
        snapshot: recovery must know of it and its term even if the WAL's tail is lost.
        """
        self._ends[log.replica] = encode_end(log.replica, log.end())
        if in_summary:
            self._hard_state.touch()

    def _maybe_add_log_ends(self, builder: WalBatchBuilder) -> None:
        """Adds a record with the last term and index of every log to the batch, if `ENDS_SPACING` makes one due."""
        self._bytes_since_ends += builder.size
        if self._bytes_since_ends >= ENDS_SPACING * END_BYTES * len(self._ends):
            builder.ends(self._ends.values())
            self._bytes_since_ends = 0

    def _opening(self, previous_end: WalPosition, number: int) -> WalBatchBuilder:
        states = [self._logs[replica].state() for replica in self.replicas()]
        oldest = self._oldest_live_segment(default=number)
        builder = WalBatchBuilder()
        builder.opening(OpeningRecord(previous_end, oldest, states, sorted(self._removed)))
        builder.ends(self._ends.values())
        return builder

    def _encode(self, batch: Sequence[ReplicaWrite], bytes_max: int = UNDIVIDED) -> list[_PendingBatch]:
        """Encodes the writes as batches of at most `bytes_max` each, which only a single large entry may exceed."""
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
                # An older one would drop entries that were acknowledged: that is no repair for a state behind its log.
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
        """Writes one batch to the page cache, and then applies its changes to the in-memory logs."""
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
        """Saves the hard state, the watermark and the `LogSummary`, which agree only right after a sync."""
        shards = {replica: log.shard for replica, log in self._logs.items()}
        ends = {replica: log.end() for replica, log in self._logs.items()}
        summary = LogSummary(shards, ends, dict(self._floors), closed)
        self._hard_state.save(self._tail.synced, summary)
        self._tail.durable_watermark = max(self._tail.durable_watermark, self._tail.synced)
        self.stats.hard_state_saves += 1


def _size_of(entries: Sequence[LogEntry]) -> int:
    """Returns the bytes that `entries` take in a WAL batch: their data and a header for each."""
    return data_bytes_of(entries) + len(entries) * ENTRY_BYTES


def _chunks(entries: Sequence[LogEntry], bytes_max: int) -> list[Sequence[LogEntry]]:
    """Divides `entries` into groups that each fit into a batch of `bytes_max`. A larger entry is a group of its own."""
    if len(entries) == 1 or bytes_max == UNDIVIDED:
        return [entries]
    chunks: list[Sequence[LogEntry]] = []
    start, size, limit = 0, 0, bytes_max - BATCH_HEADER_BYTES
    for position, entry in enumerate(entries):
        cost = len(entry.data) + ENTRY_BYTES
        if position > start and size + cost > limit:
            chunks.append(entries[start:position])
            start, size = position, 0
        size += cost
    chunks.append(entries[start:])
    return chunks


def _term_after(parts: list[_PendingBatch], log: ReplicaLog, index: Index) -> Term | None:
    """Returns the term that `log` will have at `index` once the pending batches `parts` are written, or None."""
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
    """Returns the term of the entry at `write.compact_to`, which is in `log` or in `batch`."""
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
