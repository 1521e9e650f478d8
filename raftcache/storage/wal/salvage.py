"""Recovery of a damaged write-ahead log: which entries each replica still has, and how far its log may have reached.

A gap in the batches may hide any record of any replica, even a truncation. So nothing is replayed here. Instead all
intact entries are collected, each with the term of its predecessor, and linked by that alone (Raft §5.3, Log Matching).
Each replica gets:

    its log         the chain of entries from its start to its end, or up to the first gap
    remnants        all its other intact entries
    a floor         the term and index where the log really ended, if the chain does not reach it

After a gap the end of every log is unknown, until a record of that replica, a `LogEndsRecord` or the `LogSummary`
states it again. If none does, the floor is *open*: the replica may have acknowledged anything up to its current term.

Rules of this file:
- It only reads.
- A floor is never too low. One that is too high costs availability, but never data.
- A stale copy of a segment does no harm. Its entries are real entries of a dead branch, and later records overrule its
  log ends.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import assert_never

from raftcache.errors import Corruption
from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.raft.log_repair import OPEN_END, LogEnd
from raftcache.raft.messages import SnapshotMeta
from raftcache.raft.ready import HardState
from raftcache.storage.wal.format import (
    BATCH_ALIGNMENT,
    BATCH_HEADER_BYTES,
    SECTOR_BYTES,
    SEGMENT_HEADER_BYTES,
    CompactRecord,
    CreateRecord,
    EntriesRecord,
    LogEndsRecord,
    LogState,
    OpeningRecord,
    ReleaseRecord,
    RemoveRecord,
    SnapshotRecord,
    WalBatchHeader,
    WalPosition,
    WalRecord,
    position_of,
    unpack_position,
)
from raftcache.storage.wal.hard_state import HardStateTable, LogSummary
from raftcache.storage.wal.recovery import (
    ADVICE,
    RecoveredWal,
    ScannedSegment,
    ends_at_damaged_batch,
    first_segment,
    proven_watermark,
    recover,
)
from raftcache.storage.wal.replica_log import EntryCache, ReplicaLog
from raftcache.storage.wal.segment import Segment, WalDamage, segment_path

_EMPTY: LogEnd = (Term(0), Index(0))


def recover_or_salvage(
    scanned: dict[int, ScannedSegment], directory: str, table: HardStateTable, cache: EntryCache
) -> RecoveredWal:
    """Recovers the WAL by a plain replay if it is intact, and otherwise salvages what is left.

    Raises: `Corruption` if the segments come from two different copies of the node.
    """
    # A replica with a floor has remnants, which a replay passes over.
    if table.summary is None or not table.summary.floors:
        try:
            recovered = recover(scanned, directory, watermark=table.watermark, cache=cache)
        except Corruption:
            pass
        else:
            if not _is_cut_short(scanned, recovered.end):
                return recovered
    return _Salvage(scanned, directory, table, cache).run()


@dataclass(slots=True)
class _SalvagedEntry:
    """An intact entry: the term and index of its predecessor, and its location in the WAL."""

    previous: LogEnd
    record: EntriesRecord
    segment: int
    offset: int


@dataclass(slots=True)
class _EntryTree:
    """A replica's intact entries, linked to their predecessors. Truncated ones in the WAL form branches."""

    start: LogEnd = _EMPTY
    snapshot: SnapshotMeta | None = None
    entries: dict[LogEnd, _SalvagedEntry] = field(default_factory=dict)

    def add(self, record: EntriesRecord, segment: int) -> LogEnd:
        """Adds the entries of `record`, which lies in `segment`, and returns the term and index of the last one."""
        previous, offset = (record.previous_term, Index(record.first_index - 1)), record.offset
        for position, length in enumerate(record.lengths):
            entry = (Term(record.terms[position]), Index(record.first_index + position))
            self.entries[entry] = _SalvagedEntry(previous, record, segment, offset)
            previous, offset = entry, offset + length
        return previous

    def path_to(self, end: LogEnd) -> list[LogEnd] | None:
        """Returns the chain of entries from the log's start to `end`, or None if one is missing."""
        path = []
        while end != self.start:
            if end not in self.entries:
                return None
            path.append(end)
            end = self.entries[end].previous
        return path[::-1]

    def path_from_start(self) -> list[LogEnd]:
        """Returns the unbroken chain from the log's start. At a fork it follows the branch that was written last."""
        following = {found.previous: entry for entry, found in self.entries.items()}
        path = [self.start]
        while path[-1] in following:
            path.append(following[path[-1]])
        return path[1:]

    def paths_beside(self, taken: list[LogEnd]) -> list[list[LogEnd]]:
        """Returns all entries after the log's start that are not in `taken`, grouped into unbroken chains."""
        by_end: dict[LogEnd, list[LogEnd]] = {}
        for entry in sorted(self.entries.keys() - set(taken)):
            if entry[1] > self.start[1]:
                by_end[entry] = by_end.pop(self.entries[entry].previous, [])
                by_end[entry].append(entry)
        return list(by_end.values())


class _Salvage:
    """One recovery of a damaged WAL. It collects all intact batches, and builds each replica's log from them."""

    def __init__(
        self, scanned: dict[int, ScannedSegment], directory: str, table: HardStateTable, cache: EntryCache
    ) -> None:
        self._scanned = scanned
        self._directory = directory
        self._table = table
        self._cache = cache
        self._watermark = proven_watermark(scanned, table.watermark)
        self._first = first_segment(scanned, self._watermark)
        self._summary = table.summary or LogSummary()
        self._summary_due = table.summary is not None
        self._shards = dict(self._summary.shards)
        self._trees: defaultdict[ReplicaId, _EntryTree] = defaultdict(_EntryTree)
        self._ends: dict[ReplicaId, LogEnd] = {}
        """The term and index at which each existing replica's log ends, according to the records read so far."""
        self._certain: set[ReplicaId] = set()
        """The replicas whose entry in `_ends` is reliable, because it was recorded after the last gap in the WAL."""
        self._recovered = RecoveredWal(salvaged=True)

    def run(self) -> RecoveredWal:
        """Returns the logs, remnants and floors of all replicas, and the damage found."""
        recovered = self._recovered
        self._read_batches()
        self._read_summary()
        if (
            recovered.end < self._watermark
            or ends_at_damaged_batch(self._scanned, recovered.end)
            or _is_cut_short(self._scanned, recovered.end)
        ):
            self._report(max(recovered.end, self._watermark))
            self._suspect(max(recovered.end, self._watermark))
            if not self._summary.closed and not _ends_visibly(self._scanned, max(recovered.end, self._watermark)):
                recovered.tail_lost = True
                self._certain.clear()
        # Positions never go back, and no number names a second file.
        recovered.end = max(recovered.end, self._watermark)
        recovered.number_max = max([unpack_position(recovered.end)[0], *self._scanned])
        for number, found in self._scanned.items():
            for record in found.misnamed_entries:
                self._trees[record.replica].add(record, number)
                recovered.segments[number] = found.segment
            # After a lost tail the log goes on from the last sound batch, so later starts see no gap there.
            if not _is_blank(found.segment, max(found.segment.used, SEGMENT_HEADER_BYTES)):
                recovered.suspects.add(number)
            if number not in recovered.segments:
                recovered.dead.append(found.segment)
            elif not found.header_valid:
                recovered.damage.append(WalDamage(found.segment.path, 0, "the header is damaged"))
        # A replica whose shard neither the summary nor a record names was still being created, and has acknowledged
        # nothing.
        for replica in sorted(self._ends.keys() & self._shards.keys()):
            self._build(replica)
        return recovered

    # --- Reading ------------------------------------------------------------------------------------------------------

    def _read_batches(self) -> None:
        """Reads the records of all valid batches in order, and stops at a torn tail."""
        recovered = self._recovered
        for number, found in self._scanned.items():
            for batch, records in found.batches.values():
                if not self._advance_to(found, batch):
                    return
                # `LogEndsRecord` speaks of the moment before its batch.
                for record in sorted(records, key=lambda each: not isinstance(each, LogEndsRecord)):
                    self._read(record, number)
                recovered.segments[number] = found.segment
                recovered.end, found.segment.used = position_of(number, batch.end), batch.end
                recovered.last_crc, recovered.sequence = batch.crc, batch.sequence

    def _advance_to(self, found: ScannedSegment, batch: WalBatchHeader) -> bool:
        """Advances to the valid `batch`, and records any gap before it. Returns False if it follows a torn tail."""
        recovered, path = self._recovered, found.segment.path
        position = position_of(found.segment.number, batch.offset)
        opening = found.opening if batch.offset == SEGMENT_HEADER_BYTES else None
        continues = position if opening is None else opening[0].previous_end
        follows = continues == recovered.end and batch.previous_crc == recovered.last_crc
        if not follows and recovered.segments and recovered.end >= self._watermark:
            return False
        if not follows and position == recovered.end:
            raise Corruption(
                f"{path}, offset {batch.offset}: the log mixes batches from two copies of this node. {ADVICE}",
                metadata={"file": path, "offset": str(batch.offset)},
            )
        if self._table.watermark < continues:
            self._read_summary()
        if not follows:
            self._certain.clear()
            self._suspect(continues)
            if position > position_of(self._first, SEGMENT_HEADER_BYTES):
                self._report(continues)
        if self._table.watermark <= position:
            self._read_summary()
        return True

    def _suspect(self, upto: WalPosition) -> None:
        """Keeps the segments from the last valid batch to `upto`, even released ones: they may hold lost entries."""
        first, last = sorted((unpack_position(self._recovered.end)[0], unpack_position(upto)[0]))
        self._recovered.suspects.update(number for number in self._scanned if first <= number <= last)

    def _report(self, upto: WalPosition) -> None:
        """Adds a damage report for each segment file between the last valid batch and `upto`."""
        number, offset = unpack_position(self._recovered.end)
        last = unpack_position(upto)[0]
        if number < self._first or not number:
            number, offset = self._first or last, SEGMENT_HEADER_BYTES
        elif number < last and _is_blank(self._scanned[number].segment, offset):
            number, offset = number + 1, SEGMENT_HEADER_BYTES
        for each in range(number, last + 1):
            path = segment_path(self._directory, each)
            if each in self._scanned:
                self._recovered.damage.append(WalDamage(path, offset, "synced batches are damaged or missing"))
            elif each in (number, last):
                # Numbers in between may never have been used.
                self._recovered.damage.append(WalDamage(path, 0, "the file is missing"))
            offset = SEGMENT_HEADER_BYTES

    def _read_summary(self) -> None:
        """Takes the logs' ends from the `LogSummary`, only once. Call it at the position where that was saved."""
        if self._summary_due:
            self._summary_due = False
            self._read_ends(self._summary.ends)

    def _read_ends(self, ends: dict[ReplicaId, LogEnd]) -> None:
        """Records the last term and index of each log. A replica that is not in `ends` counts as removed."""
        # A replica that is no longer named was removed, though the gap has taken its tombstone.
        self._recovered.removed = (self._recovered.removed | set(self._ends)) - set(ends)
        self._ends, self._certain = dict(ends), set(ends)

    def _read(self, record: WalRecord, segment: int) -> None:
        """Collects what one intact record says about the replicas and their logs."""
        match record:
            case EntriesRecord():
                last = self._trees[record.replica].add(record, segment)
                if not record.moved:
                    self._set_end(record.replica, last)
            case LogEndsRecord():
                self._read_ends(record.decoded())
            case CompactRecord():
                tree = self._trees[record.replica]
                tree.start = max(tree.start, (record.term, record.index))
            case SnapshotRecord():
                tree = self._trees[record.replica]
                tree.start, tree.snapshot = (record.meta.term, record.meta.index), record.meta
                self._set_end(record.replica, tree.start)
            case CreateRecord():
                self._shards[record.replica] = record.shard
                self._set_end(record.replica, _EMPTY)
            case RemoveRecord():
                self._ends.pop(record.replica, None)
                self._recovered.removed.add(record.replica)
            case OpeningRecord():
                self._recovered.removed = set(record.removed)
                for state in record.logs:
                    tree = self._trees[state.replica]
                    tree.start, tree.snapshot = (state.start_term, state.start_index), state.snapshot
                    self._shards[state.replica] = state.shard
                    self._ends.setdefault(state.replica, tree.start)
            case ReleaseRecord():
                pass
            case _:
                assert_never(record)

    def _set_end(self, replica: ReplicaId, end: LogEnd) -> None:
        """Records that the replica exists, and that its log certainly ends at `end` at this point of the WAL."""
        self._ends[replica] = end
        self._certain.add(replica)
        self._recovered.removed.discard(replica)

    # --- Building -----------------------------------------------------------------------------------------------------

    def _build(self, replica: ReplicaId) -> None:
        """Builds a replica's log and, if entries are missing, its floor and remnants."""
        recovered, tree, end = self._recovered, self._trees[replica], self._ends[replica]
        floors = [self._summary.floors[replica]] if replica in self._summary.floors else []
        if replica not in self._certain:
            # An acknowledgement leaves only after its term is in the hard-state files.
            term = self._table.states.get(replica, HardState()).term
            end = (max([term, end[0], *[floor[0] for floor in floors]]), OPEN_END)
        path = tree.path_to(end)
        if path is None:
            path = tree.path_from_start()
            floors.append(end)
        recovered.logs[replica] = self._log(replica, tree.start, path)
        if floors:
            recovered.floors[replica] = max(floors)
            recovered.remnants[replica] = [
                self._log(replica, tree.entries[other[0]].previous, other) for other in tree.paths_beside(path)
            ]

    def _log(self, replica: ReplicaId, start: LogEnd, path: list[LogEnd]) -> ReplicaLog:
        """Returns a log that begins after the entry `start`, and holds the entries in `path`."""
        tree, shard = self._trees[replica], self._shards[replica]
        log = ReplicaLog(replica, shard, cache=self._cache, find_segment=self._recovered.segments.__getitem__)
        log.expect(LogState(replica, shard, start[1], start[0], start[1], tree.snapshot))
        for term, index in path:
            found = tree.entries[term, index]
            record, position = found.record, index - found.record.first_index
            log.append_index(
                index,
                terms=[term],
                kinds=[record.kinds[position]],
                lengths=[record.lengths[position]],
                crcs=[record.crcs[position]],
                segment=found.segment,
                offset=found.offset,
            )
        return log


def _is_cut_short(scanned: dict[int, ScannedSegment], end: WalPosition) -> bool:
    """Returns whether the WAL stops at `end` because the file is truncated or unreadable, which no crash can cause."""
    number, offset = unpack_position(end)
    found = scanned.get(number)
    if found is None or found.whole:
        return False
    return offset + BATCH_HEADER_BYTES > found.segment.size or not _is_blank(found.segment, offset)


def _ends_visibly(scanned: dict[int, ScannedSegment], end: WalPosition) -> bool:
    """Returns whether the WAL provably ends at `end`, rather than having lost later batches. Only zeros may follow
    `end`. Its sector must also have data just before it, which shows that damage has not zeroed that sector.
    """
    number, offset = unpack_position(end)
    found = scanned.get(number)
    if found is None or not found.whole or not found.header_valid:
        return False
    last_bytes = min(offset % SECTOR_BYTES, BATCH_ALIGNMENT)
    return (
        not _is_blank(found.segment, offset - last_bytes, last_bytes)
        and _is_blank(found.segment, offset, max(0, found.segment.size - offset))
        and all(later.blank for later in scanned.values() if later.segment.number > number)
    )


def _is_blank(segment: Segment, offset: int, length: int = BATCH_HEADER_BYTES) -> bool:
    """Returns whether the `length` bytes at `offset` are readable and all zero."""
    try:
        data = segment.file.pread(length, offset)
    except OSError:
        return False
    return data == bytes(len(data))
