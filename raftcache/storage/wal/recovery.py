"""Recovery of the write-ahead log: it replays the segment files into the replicas' logs at startup.

The WAL is one sequence of batches across all segments. Recovery reads forward to the *break*, the first position
without a valid next batch, and then classifies it. The *watermark* is the highest position that any valid batch, before
or behind the break, or the hard-state files report as synced.

    break before the watermark          damage to synced data: `Corruption`, and `salvage.py` takes over
    at a completely written batch       damage to data that may have been synced (`is_damaged_batch`): the same
    any other break                     a torn tail, which was never acknowledged: the WAL ends at the break

A bad batch with a valid one behind it need not be damage, because the pages of unsynced batches reach the disk in any
order. A valid batch that was never synced may stay, like a delayed write.

**The cut is recorded.** After recovery the WAL continues in a fresh segment, whose `OpeningRecord` names the position
that it continues from. The rest of the old segment is invalid for every later recovery, however valid it looks.

The replay follows these links from segment to segment. It starts at the `first_segment` of the newest `OpeningRecord`
or `ReleaseRecord` that is known to be synced, because segments are deleted only after such a record.

Each segment is synced before it is read, because a process crash leaves dirty pages. `Wal.open` has synced the
directory likewise. The page cache is then dropped, so that pages which a failed fsync marked clean are not believed.

Caveat: no later batch confirms the batches of the last sync. If the disk zeroes one of their sectors before the hard
state is saved, they look like a torn tail. `Wal.mark_synced` confirms them once a second.
"""

import errno
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NoReturn, assert_never

from raftcache.errors import Corruption
from raftcache.model.ids import ClusterId, NodeId, ReplicaId
from raftcache.raft.log_repair import LogEnd
from raftcache.storage.fs.disk import PAGE_BYTES, Disk
from raftcache.storage.wal.format import (
    BATCH_ALIGNMENT,
    BATCH_MAGIC_BYTES,
    NO_POSITION,
    OFFSET_BITS,
    SEGMENT_HEADER_BYTES,
    CompactRecord,
    CreateRecord,
    EntriesRecord,
    LogEndsRecord,
    OpeningRecord,
    ReleaseRecord,
    RemoveRecord,
    SnapshotRecord,
    WalBatchHeader,
    WalPosition,
    WalRecord,
    claimed_number,
    decode_records,
    describe_position,
    is_damaged_batch,
    is_segment_header_valid,
    position_of,
    read_batch,
    segment_seed,
    size_at_creation,
    unpack_position,
)
from raftcache.storage.wal.replica_log import UNKNOWN_SEGMENT, EntryCache, ReplicaLog
from raftcache.storage.wal.segment import (
    Segment,
    WalDamage,
    open_segment,
    segment_numbers,
    segment_path,
    unfinished_segments,
)

_MAGIC_OFFSET = 4

ADVICE = (
    "This node refuses to start, because it could lose writes that it acknowledged. If the disk is healthy and an "
    "intact copy of the file exists, restore that copy. Otherwise, remove this node's replicas from their shards, "
    "move the data directory away, and start the node on an empty directory. It then joins as a new member and "
    "receives its data from the other nodes."
)


@dataclass(slots=True)
class ScannedSegment:
    """Everything that one read of a WAL segment file has found: its valid batches, and any signs of damage."""

    segment: Segment
    header_valid: bool
    batches: dict[int, tuple[WalBatchHeader, list[WalRecord]]]
    """The header and records of every batch with a valid checksum, by offset, even if it follows an invalid one."""
    damaged: set[int]
    """The offsets of the completely written but invalid batches that directly follow a valid one."""
    blank: bool
    """Whether the file has only zeros after its header, so it was preallocated and never used."""
    whole: bool
    """Whether the file still has at least its initial size, and all of it is readable."""
    misnamed_entries: list[EntriesRecord]
    """The file's entries if it is misnamed: its contents belong to a different segment number than its name says."""

    @property
    def opening(self) -> tuple[OpeningRecord, WalBatchHeader] | None:
        """The segment's `OpeningRecord` and the header of its batch, or None if that batch is missing or damaged."""
        found = self.batches.get(SEGMENT_HEADER_BYTES)
        if found is None or not found[1] or not isinstance(found[1][0], OpeningRecord):
            return None
        return found[1][0], found[0]


@dataclass(slots=True)
class RecoveredWal:
    """The result of WAL recovery: the replicas' logs, the segments, and the position at which writing continues."""

    logs: dict[ReplicaId, ReplicaLog] = field(default_factory=dict)
    removed: set[ReplicaId] = field(default_factory=set)
    segments: dict[int, Segment] = field(default_factory=dict)
    """The segments that the WAL consists of, by number and oldest first."""
    dead: list[Segment] = field(default_factory=list)
    """The segments to delete: those after the recovered end, and those older than any needed record."""
    spare: Segment | None = None
    """An unused segment that the previous run preallocated, or None."""
    end: WalPosition = NO_POSITION
    """The position at which the WAL ends, or 0 if it is new."""
    last_crc: int = 0
    sequence: int = 0
    number_max: int = 0
    """The highest number of any segment file, including files that are no longer part of the log."""
    salvaged: bool = False
    """Whether the WAL was too damaged for a replay. Only then are `damage`, `floors` and `remnants` filled."""
    damage: list[WalDamage] = field(default_factory=list)
    suspects: set[int] = field(default_factory=set)
    """The numbers of the segments that may hold entries which could not be read."""
    floors: dict[ReplicaId, LogEnd] = field(default_factory=dict)
    """For each log that has lost entries, an upper bound on the term and index of its last entry before the loss."""
    remnants: dict[ReplicaId, list[ReplicaLog]] = field(default_factory=dict)
    """For each log that has lost entries, the sequences of intact entries that follow its gaps."""
    tail_lost: bool = False
    """Whether damage may have destroyed batches beyond `end`."""


def durable_segments(disk: Disk, directory: str, *, node: NodeId, fatal: Callable[[str], NoReturn]) -> list[Segment]:
    """Opens and syncs all WAL segments in `directory`, and returns them. It also deletes half-created segment files."""
    for path in unfinished_segments(disk, directory):
        disk.unlink(path)
    segments = [open_segment(disk, directory, number, node=node) for number in segment_numbers(disk, directory)]
    for segment in segments:
        try:
            segment.file.fdatasync()
        except OSError as error:
            fatal(f"{segment.path}: fdatasync before recovery: {error}")
    return segments


def recover(
    scanned: dict[int, ScannedSegment], directory: str, *, watermark: WalPosition, cache: EntryCache
) -> RecoveredWal:
    """Replays the `scanned` segments into the replicas' logs.

    `watermark` is the synced position in the hard-state files.

    Raises: `Corruption` if synced data is damaged or missing. The message names the file and offset, and says what to
    do.
    """
    watermark = proven_watermark(scanned, watermark)
    recovered = RecoveredWal(number_max=max(scanned, default=0))
    first = first_segment(scanned, watermark)
    replay = _Replay(recovered, directory, cache)
    stop = replay.run(scanned, first)
    _require_torn_tail(scanned, stop, watermark, directory, recovered)
    replay.check_complete()
    for number, found in scanned.items():
        if number in recovered.segments:
            continue
        unused = found.blank and found.header_valid and found.whole
        if unused and number == recovered.number_max and number > stop >> OFFSET_BITS:
            recovered.spare = found.segment
        else:
            recovered.dead.append(found.segment)
    return recovered


def scan(segment: Segment, *, cluster: ClusterId, node: NodeId) -> ScannedSegment:
    """Reads one WAL segment from disk, and returns its valid batches. Unreadable pages count as damaged.

    Raises: `IdentityMismatch` if it is from another node, `UnsupportedVersion` if it is from a newer release.
    """
    path, number, readable = segment.path, segment.number, True
    try:
        segment.file.drop_cache()
        content = segment.file.pread(segment.size, 0)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        pages = [_read_page(segment, start) for start in range(0, segment.size, PAGE_BYTES)]
        content, readable = b"".join([page or b"\xff" * PAGE_BYTES for page in pages]), all(pages)
    header = content[:SEGMENT_HEADER_BYTES]
    valid = is_segment_header_valid(header, path=path, cluster=cluster, node=node, number=number)
    batches = _batches_in(content, segment.seed, path)
    misnamed = {} if valid or batches else _batches_in(content, segment_seed(node, claimed_number(header)), path)
    misnamed_entries = [
        record for _, records in misnamed.values() for record in records if isinstance(record, EntriesRecord)
    ]
    blank = not batches and content.endswith(bytes(max(0, len(content) - SEGMENT_HEADER_BYTES)))
    whole = readable and (not valid or segment.size >= size_at_creation(header))
    ends = {batch.end for batch, _ in batches.values()}
    damaged = {offset for offset in ends - batches.keys() if is_damaged_batch(content, offset)}
    return ScannedSegment(segment, valid, batches, damaged, blank, whole, misnamed_entries)


def _batches_in(content: bytes, seed: int, path: str) -> dict[int, tuple[WalBatchHeader, list[WalRecord]]]:
    """Returns every valid batch in a segment's `content` by offset, including those that follow an invalid one."""
    batches: dict[int, tuple[WalBatchHeader, list[WalRecord]]] = {}
    offset = SEGMENT_HEADER_BYTES
    while offset < len(content):
        batch = read_batch(content, offset, seed)
        if batch is not None:
            batches[offset] = batch, decode_records(content, batch, path)
            offset = batch.end
            continue
        # Behind a bad batch, or at the end: look for whatever else is valid. Its watermark is evidence.
        position = content.find(BATCH_MAGIC_BYTES, offset + _MAGIC_OFFSET + 1)
        while position >= 0 and (position - _MAGIC_OFFSET) % BATCH_ALIGNMENT:
            position = content.find(BATCH_MAGIC_BYTES, position + 1)
        if position < 0:
            break
        offset = position - _MAGIC_OFFSET
    return batches


def _read_page(segment: Segment, offset: int) -> bytes:
    """Returns the page of the segment file at `offset`, or no bytes if the disk cannot read it."""
    try:
        return segment.file.pread(PAGE_BYTES, offset)
    except OSError:
        return b""


def proven_watermark(scanned: dict[int, ScannedSegment], watermark: WalPosition) -> WalPosition:
    """Returns the highest position that `watermark` or any scanned batch reports as synced."""
    return max([watermark, *[batch.synced_upto for found in scanned.values() for batch, _ in found.batches.values()]])


def first_segment(scanned: dict[int, ScannedSegment], watermark: WalPosition) -> int:
    """Returns the number of the segment at which replay starts.

    Opening and release records name the oldest segment that is still needed. The newest such record up to `watermark`,
    the position known to be synced, decides. Without one, replay starts at the oldest file, but never past `watermark`.
    """
    proven = [
        record.first_segment
        for number, found in scanned.items()
        for batch, records in found.batches.values()
        if position_of(number, batch.end) <= watermark
        for record in records
        if isinstance(record, OpeningRecord | ReleaseRecord)
    ]
    oldest = min(scanned, default=0)
    # Never past the watermark: a spare that is left alone would pass for an empty log.
    return max(proven, default=min(oldest, watermark >> OFFSET_BITS) if watermark else oldest)


def ends_at_damaged_batch(scanned: dict[int, ScannedSegment], end: WalPosition) -> bool:
    """Returns whether the batch at `end` was written completely and damaged later, rather than torn by a crash."""
    number, offset = unpack_position(end)
    return number in scanned and offset in scanned[number].damaged


def _require_torn_tail(
    scanned: dict[int, ScannedSegment],
    stop: WalPosition,
    watermark: WalPosition,
    directory: str,
    recovered: RecoveredWal,
) -> None:
    """Checks why the replay stopped at `stop`. The end of the WAL and a write torn by a crash are harmless; anything
    else raises `Corruption`. `watermark` is the highest position that is known to be synced.
    """
    if stop < watermark:
        if not scanned:
            raise Corruption(
                f"{directory} holds no segment of the log, although the log is known to have been on disk up to "
                f"{describe_position(watermark)}. {ADVICE}",
                metadata={"file": directory, "watermark": str(watermark)},
            )
        number, offset = stop >> OFFSET_BITS, stop & ((1 << OFFSET_BITS) - 1)
        found = scanned.get(number)
        what = "is missing" if found is None else f"is damaged at offset {offset}"
        if found is not None:
            follows = [position for position in found.batches if position > offset]
            missing = [later for later in (number + 1, watermark >> OFFSET_BITS) if later not in scanned]
            if follows:
                what += " (valid data follows)"
            elif missing:
                # Nothing behind the break in this file, so the log went on in one that is not there.
                number, offset, what = missing[0], 0, f"is missing (segment {number} ends at offset {offset})"
        path = segment_path(directory, number)
        known = ", ".join(str(replica) for replica in sorted(recovered.logs)) or "none"
        raise Corruption(
            f"{path} {what}. The log is known to have been on disk up to {describe_position(watermark)}, so "
            f"acknowledged entries may be lost. Replicas that appear in the log up to that point: {known}. {ADVICE}",
            metadata={"file": path, "offset": str(offset), "watermark": str(watermark)},
        )
    if ends_at_damaged_batch(scanned, stop):
        number, offset = unpack_position(stop)
        path = segment_path(directory, number)
        raise Corruption(
            f"{path} is damaged at offset {offset}. The batch there was written completely, so its entries may have been "
            f"acknowledged. {ADVICE}",
            metadata={"file": path, "offset": str(offset)},
        )
    for number, found in scanned.items():
        if number in recovered.segments and not found.header_valid:
            raise Corruption(
                f"{found.segment.path}: the header is damaged, but its batches are intact. {ADVICE}",
                metadata={"file": found.segment.path, "offset": "0"},
            )


class _Replay:
    """Rebuilds the logs by applying the WAL's records in order. Contradictory records raise `Corruption`."""

    def __init__(self, recovered: RecoveredWal, directory: str, cache: EntryCache) -> None:
        self._recovered = recovered
        self._directory = directory
        self._cache = cache

    def run(self, scanned: dict[int, ScannedSegment], first: int) -> WalPosition:
        """Applies the batches from segment `first` on, and returns the position at which no valid one follows."""
        recovered = self._recovered
        claims: dict[WalPosition, int] = {}
        for number, found in scanned.items():
            if found.opening is not None and number > first:
                # Two claims on one place: the older was torn in a crash during recovery, and the newer replaced it.
                claims[found.opening[0].previous_end] = number
        number, offset = first, SEGMENT_HEADER_BYTES
        current = scanned.get(first)
        if current is None or current.opening is None:
            return NO_POSITION if not scanned else position_of(first, 0 if current is None else offset)
        recovered.last_crc = current.opening[1].previous_crc
        recovered.sequence = current.opening[1].sequence - 1
        recovered.segments[number] = current.segment
        while True:
            successor = claims.get(position_of(number, offset))
            if successor is not None:
                opening = scanned[successor].opening
                if opening is not None and opening[1].previous_crc == recovered.last_crc:
                    number, offset, current = successor, SEGMENT_HEADER_BYTES, scanned[successor]
                    recovered.segments[number] = current.segment
            batch = current.batches.get(offset)
            if batch is None or not self._follows(batch[0]):
                break
            for record in batch[1]:
                try:
                    self._apply(record, number)
                except (AssertionError, KeyError, ValueError) as error:
                    raise Corruption(
                        f"{current.segment.path}, offset {offset}: the log contradicts itself ({error}). {ADVICE}",
                        metadata={"file": current.segment.path, "offset": str(offset)},
                    ) from error
            offset = current.segment.used = batch[0].end
            recovered.last_crc, recovered.sequence = batch[0].crc, batch[0].sequence
        recovered.end = position_of(number, offset)
        return recovered.end

    def _follows(self, batch: WalBatchHeader) -> bool:
        return batch.previous_crc == self._recovered.last_crc and batch.sequence == self._recovered.sequence + 1

    def _apply(self, record: WalRecord, segment: int) -> None:
        """Applies one record, which lies in `segment`, to the logs."""
        logs = self._recovered.logs
        match record:
            case EntriesRecord():
                if not record.remnant:
                    self._entries(record, segment)
            case CompactRecord():
                logs[record.replica].compact(record.index, record.term)
            case SnapshotRecord():
                logs[record.replica].restart_after(record.meta)
            case CreateRecord():
                assert record.replica not in logs, f"replica {record.replica} created twice"
                logs[record.replica] = self._new_log(record)
            case RemoveRecord():
                del logs[record.replica]
                self._recovered.removed.add(record.replica)
            case OpeningRecord():
                self._open(record)
            case ReleaseRecord() | LogEndsRecord():
                pass  # see `first_segment` and `salvage`
            case _:
                assert_never(record)

    def _entries(self, record: EntriesRecord, segment: int) -> None:
        """Appends the entries of `record` to their log, or points it at their new location if they have `moved`."""
        log = self._recovered.logs[record.replica]
        if record.moved:
            log.restore_moved(
                record.first_index, terms=record.terms, kinds=record.kinds, lengths=record.lengths, crcs=record.crcs
            )
            log.move(record.first_index, lengths=record.lengths, segment=segment, offset=record.offset)
            return
        log.append_index(
            record.first_index,
            terms=record.terms,
            kinds=record.kinds,
            lengths=record.lengths,
            crcs=record.crcs,
            segment=segment,
            offset=record.offset,
        )

    def _open(self, opening: OpeningRecord) -> None:
        """Handles a segment's opening record, which lists all logs. For the first segment it creates those logs. For a
        later one it checks that the list matches what has been replayed.
        """
        recovered = self._recovered
        if len(recovered.segments) > 1:
            # Not where we began: the opening repeats what was just replayed, which is a check of both.
            stated = {log.replica: log for log in opening.logs}
            replayed = {log.replica: log.state() for log in recovered.logs.values()}
            assert stated == replayed, f"segment states {stated}, replayed {replayed}"
            assert set(opening.removed) == recovered.removed, f"{opening.removed} removed, not {recovered.removed}"
            return
        recovered.removed.update(opening.removed)
        for state in opening.logs:
            log = self._new_log(CreateRecord(state.replica, state.shard))
            log.expect(state)
            recovered.logs[state.replica] = log

    def _new_log(self, create: CreateRecord) -> ReplicaLog:
        """Returns an empty log that reads its entries from the recovered segments."""
        return ReplicaLog(
            create.replica, create.shard, cache=self._cache, find_segment=self._recovered.segments.__getitem__
        )

    def check_complete(self) -> None:
        """Raises `Corruption` if the replay has not found all entries that the first opening record lists."""
        for log in self._recovered.logs.values():
            if log.oldest_segment() == UNKNOWN_SEGMENT:
                raise Corruption(
                    f"{self._directory}: entries from {log.first_index()} on of replica {log.replica} (shard {log.shard}) "
                    f"are in no segment. {ADVICE}",
                    metadata={"file": self._directory, "shard": str(log.shard)},
                )
