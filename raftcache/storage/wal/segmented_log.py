"""The lower half of the write-ahead log: it appends batches to preallocated segment files, without knowing their
records.

    append(batch) append(batch) ... sync()

`SegmentFiles` manages the files and their disk space, and `SegmentedLog` writes and syncs the batches in them.

Rules of this file:
- A batch lies in one segment. After a full segment the log continues in the *spare*, a segment that was created ahead
  of time. Its first batch is an `OpeningRecord`, which the owner supplies. The switch costs one more write and one more
  fdatasync.
- Space is reserved for all batches of a write before the first is written. So a full disk refuses the whole write
  (`StorageFull`), and accepted batches still fit. The last `RESERVED_TAIL_BYTES` of a segment are kept for batches that
  free space.
- Zeros are written into a spare only while syncs are small (`LARGE_SYNC_BYTES`).
- Any other I/O error ends the process, because after a failed fsync the page cache shows data that the disk lacks.

Invariants: `durable_watermark <= synced <= end`.
"""

import contextlib
import errno
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NoReturn

from raftcache.config.settings import StorageSection
from raftcache.errors import StorageFull
from raftcache.model.ids import ClusterId, NodeId
from raftcache.storage.fs.disk import PAGE_BYTES, Disk
from raftcache.storage.wal.format import (
    BATCH_HEADER_BYTES,
    NO_POSITION,
    OFFSET_BITS,
    SEGMENT_HEADER_BYTES,
    WalBatchBuilder,
    WalPosition,
    position_of,
)
from raftcache.storage.wal.recovery import RecoveredWal
from raftcache.storage.wal.segment import Segment, create_segment

RESERVED_TAIL_BYTES = 4096
"""The bytes kept free at the end of each segment. Only records that remove replicas or release segments may use them,
so that space can still be reclaimed on a full disk.
"""

LARGE_SYNC_BYTES = 64 << 10
"""While the recent syncs average at least this many bytes, a new segment is allocated but not filled with zeros.

Zero-filling saves each sync about 0.1 ms, but writes the whole log twice. This size is the break-even point: writing 64
KiB of zeros takes 0.1 ms of CPU time, and as long on a disk of 600 MB/s.
"""

SMALL_SEGMENTS = 8
"""A node that restarts without space for a normal segment creates one that is this many times smaller."""


@dataclass(slots=True, frozen=True)
class WalConfig:
    """The size limits of the write-ahead log, in bytes."""

    segment_bytes: int = StorageSection().segment_bytes
    """The size of a segment file. Zero-filling one takes about a millisecond for each MiB."""
    batch_bytes_max: int = 4 << 20
    """The largest batch. A larger write is split into several batches, but a single entry is never split."""
    cache_bytes_max: int = 16 << 20
    """The most bytes of recent entries that all replicas together cache, to serve followers that lag a little."""
    retained_bytes_max: int = 256 << 20
    """The WAL size beyond which the few live entries of the oldest segment are rewritten, so that it can be deleted."""

    def __post_init__(self) -> None:
        assert self.segment_bytes >= 2 * RESERVED_TAIL_BYTES, f"segment_bytes {self.segment_bytes}"
        assert self.segment_bytes < 1 << OFFSET_BITS, f"segment_bytes {self.segment_bytes}"
        assert self.batch_bytes_max > BATCH_HEADER_BYTES, f"batch_bytes_max {self.batch_bytes_max}"


@dataclass(slots=True)
class WalStats:
    """The WAL's counters since the node started. `entries` counts Raft entries, not commands."""

    fdatasyncs: int = 0
    """The number of syncs that made batches durable. Syncs of the hard state and of new segments are not counted."""
    batches: int = 0
    entries: int = 0
    bytes: int = 0
    moved_bytes: int = 0
    segments_created: int = 0
    segments_deleted: int = 0
    hard_state_saves: int = 0


class SegmentFiles:
    """Creates, enlarges and deletes the segment files, and knows whether the disk is full. It writes no batches.

    A *spare* is an empty segment file that is allocated ahead of time. A *suspect* is a segment that may hold entries
    lost to damage.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        config: WalConfig,
        recovered: RecoveredWal,
        *,
        cluster: ClusterId,
        node: NodeId,
        fatal: Callable[[str], NoReturn],
    ) -> None:
        """Takes over the `recovered` segments. `fatal` ends the process."""
        self.disk = disk
        self.directory = directory
        self.config = config
        self.cluster = cluster
        self.node = node
        self.stats = WalStats()
        self.fatal = fatal
        self.full = False
        """Whether the last attempt to allocate a segment found the disk full."""
        self.segments = recovered.segments
        """The open segments by number, oldest first. The replicas' logs look their segments up in this same dict."""
        self.spares: list[Segment] = [] if recovered.spare is None else [recovered.spare]
        self.suspects = recovered.suspects
        """The numbers of the suspect segments. These are never truncated, and only `delete_suspects` deletes them."""
        self.sync_bytes_mean = 0
        """The running mean of the bytes that one sync makes durable, over about 16 syncs. `SegmentedLog` updates it."""
        self._kept: list[Segment] = []
        """The closed suspect segments that are no longer part of the log, but are still on disk."""
        self._creating = threading.Lock()
        """The lock for creating a segment. It is held by the preallocating thread, or by a write that finds no spare.
        """
        self._number_max = recovered.number_max

    @property
    def bytes_allocated(self) -> int:
        """The disk space of the WAL's segment files in bytes, including the preallocated spares."""
        return sum(segment.size for segment in (*self.segments.values(), *self.spares))

    # --- Allocating ---------------------------------------------------------------------------------------------------

    def preallocate(self) -> None:
        """Creates a spare if there is none. It also creates one while `full` is set, because only a successful
        allocation shows that the disk has space again. It may run in a thread.

        Raises: `StorageFull`, and sets `full`.
        """
        with self._creating:
            if self.full or not self.spares:
                self._add_spare()

    def add_first_spare(self) -> None:
        """Creates the spare in which a start continues the log, unless there is one. Raises: `StorageFull`."""
        if not self.spares:
            try:
                self._add_spare()
            except StorageFull:
                # A node must be able to restart and vote on a full disk. `SegmentedLog.begin` then frees the last
                # segment's unused space.
                self._add_spare(self.config.segment_bytes // SMALL_SEGMENTS)

    def spare(self, position: int) -> Segment:
        """Returns the spare at `position`, which it creates if there are only that many. Raises: `StorageFull`."""
        if position == len(self.spares):
            with self._creating:
                # The thread that allocates ahead may just have finished.
                if position == len(self.spares):
                    self._add_spare()
        return self.spares[position]

    def require_reserve(self, free_bytes: int) -> None:
        """Raises `StorageFull` if `free_bytes` are less than the half segment that a full log keeps in reserve."""
        if free_bytes < self.config.segment_bytes // 2:
            raise self._no_space()

    def enlarge(self, segment: Segment, size: int, *, may_refuse: bool = False) -> None:
        """Grows `segment` to at least `size` bytes, for a batch that does not fit into it.

        A full disk raises `StorageFull` if `may_refuse` is set, and ends the process otherwise.
        """
        if size > segment.size:
            try:
                segment.file.allocate(size)
            except OSError as error:
                if may_refuse:
                    self._refuse(error)
                self.fatal(f"{segment.path}: allocation of {size} bytes: {error}")
            segment.size = size

    def _add_spare(self, size: int = 0) -> None:
        """Creates a spare of `size` bytes, or of the configured size for 0. The caller must hold `_creating`, unless no
        other thread uses the log. Raises: `StorageFull`.
        """
        self._number_max += 1
        try:
            segment = create_segment(
                self.disk,
                self.directory,
                self._number_max,
                size=size or self._next_segment_bytes(),
                cluster=self.cluster,
                node=self.node,
                write_zeros=self.sync_bytes_mean < LARGE_SYNC_BYTES,
            )
        except OSError as error:
            self._refuse(error)
        self.spares.append(segment)
        self.full = False
        self.stats.segments_created += 1

    def _next_segment_bytes(self) -> int:
        """Returns the size of the next spare. One that would barely fit is made smaller, so that half a segment stays
        free for the checkpoint that lets the log shrink again. Raises: `OSError`.
        """
        size, free = self.config.segment_bytes, self.disk.free_bytes(self.directory)
        return size // 2 if size <= free < size + size // 2 else size

    def _refuse(self, error: OSError) -> NoReturn:
        """Raises `StorageFull` if `error` means a full disk, and ends the process otherwise."""
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            self.fatal(f"{self.directory}: allocating a segment: {error}")
        self.full = True
        raise self._no_space() from error

    def _no_space(self) -> StorageFull:
        """Returns the `StorageFull` error which tells the operator that there is no space for another WAL segment."""
        return StorageFull(
            f"{self.directory}: no space for another log segment of {self.config.segment_bytes} bytes; "
            "free space on this disk, or compact (checkpoint) the shards of this node",
            metadata={"directory": self.directory},
        )

    # --- Deleting -----------------------------------------------------------------------------------------------------

    def delete_before(self, number: int) -> None:
        """Deletes the segments below `number`, except for `suspects`. A synced record must have released them."""
        self.drop([self.segments.pop(older) for older in tuple(self.segments) if older < number])

    def delete_suspects(self) -> None:
        """Deletes the files of the `suspects` that are no longer part of the log."""
        kept, self._kept = self._kept, []
        self._unlink(kept)

    def drop(self, segments: Sequence[Segment]) -> None:
        """Closes `segments` and deletes their files, but keeps the files of those that may hold lost entries."""
        for segment in segments:
            segment.file.close()
        self._kept += [segment for segment in segments if segment.number in self.suspects]
        self._unlink([segment for segment in segments if segment not in self._kept])

    def _unlink(self, segments: Sequence[Segment]) -> None:
        """Durably deletes the files of `segments`, unless they are gone already."""
        try:
            for segment in segments:
                # A file that is gone already is one kind of damage.
                with contextlib.suppress(FileNotFoundError):
                    self.disk.unlink(segment.path)
                self.stats.segments_deleted += 1
            if segments:
                self.disk.fsync_directory(self.directory)
        except OSError as error:
            self.fatal(f"{self.directory}: deleting segments: {error}")

    def close(self) -> None:
        """Closes all segment files, including the spares, without syncing them."""
        for segment in (*self.segments.values(), *self.spares):
            segment.file.close()


class SegmentedLog:
    """Appends batches to the segments of `SegmentFiles`, and syncs them. Only its owner, the `Wal`, may append."""

    def __init__(
        self, files: SegmentFiles, recovered: RecoveredWal, opening: Callable[[WalPosition, int], WalBatchBuilder]
    ) -> None:
        """Continues after the `recovered` segments. Call `begin` before appending.

        `opening(previous_end, number)` returns the first batch of the new segment `number`.
        """
        self.current: Segment | None = None
        """The segment to which the next batch is written, at the offset `used`."""
        self.synced = recovered.end
        """The position up to which the log is on disk. Recovery syncs everything that it reads."""
        self.durable_watermark = NO_POSITION
        """How far a recovery could prove the log to be synced. It is the highest value of `synced` that has been
        recorded on disk, in a synced batch or in the hard-state files that the `Wal` writes.
        """
        self._files = files
        self._opening = opening
        self._last_crc = recovered.last_crc
        self._sequence = recovered.sequence
        self._unsynced: list[Segment] = []
        self._unsynced_bytes = 0
        self._last_watermark = NO_POSITION
        """The position up to which the log was durable when the last batch was written. That batch stores it, so that
        recovery can tell damage before this position from a torn write after it.
        """

    def begin(self, dead: Sequence[Segment]) -> None:
        """Deletes the `dead` segments, and continues the log in a fresh one. It is crash-safe: after a crash at any
        step, recovery finds the same log.

        Raises: `OSError`, `StorageFull`.
        """
        # Dead segments go first: once the new opening is durable, numbers alone say what was proven.
        self._files.drop(dead)
        cut = self.synced
        self._files.add_first_spare()
        self._switch_segment()
        self.sync()
        left = self._files.segments.get(cut >> OFFSET_BITS)
        if left is not None and left.number not in self._files.suspects:
            # The cut is recorded. Giving the rest of the file back as well keeps a node in a restart loop from filling
            # the disk with segments that it hardly used.
            used = cut & ((1 << OFFSET_BITS) - 1)
            if left.used == used < left.size:
                left.file.truncate(used)
                left.file.fdatasync()
                left.size = used

    @property
    def end(self) -> WalPosition:
        """The WAL position at which the next batch is written."""
        return self.synced if self.current is None else position_of(self.current.number, self.current.used)

    @property
    def free_bytes(self) -> int:
        """The bytes that can be written without allocating another segment."""
        free = sum(spare.size for spare in self._files.spares)
        return free if self.current is None else free + self.current.size - self.current.used - RESERVED_TAIL_BYTES

    def reserve_space(self, sizes: Sequence[int], *, use_reserve: bool = True) -> None:
        """Makes sure that batches of these padded `sizes` can be appended in this order, and allocates segments if
        necessary.

        On a full disk, the batches must leave half a segment free, unless `use_reserve` is set.

        Raises: `StorageFull`; nothing was written then.
        """
        assert self.current is not None, "the log has not begun"
        if self._files.full and not use_reserve:
            self._files.require_reserve(self.free_bytes - sum(sizes))
        free = self.current.size - self.current.used - RESERVED_TAIL_BYTES
        used_spares = 0
        for size in sizes:
            if size > free:
                spare = self._files.spare(used_spares)
                used_spares += 1
                opening = self._opening(self.end, spare.number).padded_size()
                needed = SEGMENT_HEADER_BYTES + opening + size + RESERVED_TAIL_BYTES
                self._files.enlarge(spare, needed, may_refuse=True)
                free = spare.size - needed + size
            free -= size

    def append(self, builder: WalBatchBuilder, *, reserve: int = RESERVED_TAIL_BYTES) -> tuple[int, int]:
        """Writes one batch without syncing it, and returns `(segment number, offset in the segment)`.

        `reserve` is the bytes to keep free at the segment's end, for records that free disk space. The caller must
        normally call `reserve_space` first. With `reserve=0` it need not: the batch may use the segment's last bytes,
        and the call may raise `StorageFull`.
        """
        size = builder.padded_size()
        assert self.current is not None, "the log has not begun"
        if self.current.used + size > self.current.size - reserve:
            if self._files.spares:
                self._switch_segment()
            self._files.enlarge(self.current, self.current.used + size, may_refuse=reserve == 0)
        offset = self.current.used
        self._write(builder, self.current, offset)
        return self.current.number, offset

    def leave(self, number: int) -> bool:
        """Switches from the segment `number` to a spare if there is one, and returns whether the log is past it."""
        if self.end >> OFFSET_BITS <= number and self._files.spares:
            self._switch_segment()
        return self.end >> OFFSET_BITS > number

    def sync(self) -> None:
        """Makes all batches durable, oldest segment first, so that a crash can lose only the end of the log."""
        end, watermark = self.end, self._last_watermark
        for segment in self._unsynced:
            try:
                segment.file.fdatasync()
            except OSError as error:
                self._files.fatal(f"{segment.path}: fdatasync: {error}")
            self._files.stats.fdatasyncs += 1
        if self._unsynced:
            self._files.sync_bytes_mean += (self._unsynced_bytes - self._files.sync_bytes_mean) // 16
        self._unsynced.clear()
        self._unsynced_bytes = 0
        self.synced = end
        self.durable_watermark = max(self.durable_watermark, watermark)

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _write(self, builder: WalBatchBuilder, segment: Segment, offset: int) -> None:
        """Writes a batch, chained to the previous one, without a sync."""
        self._sequence += 1
        self._last_watermark = self.synced
        size = builder.padded_size()
        end = offset + size
        framed, self._last_crc = builder.frame(
            seed=segment.seed,
            offset=offset,
            previous_crc=self._last_crc,
            sequence=self._sequence,
            synced_upto=self.synced,
            # A new page is padded to its end, so that the kernel need not read it first.
            zeros=min(-end % PAGE_BYTES, segment.size - end) if size > -offset % PAGE_BYTES else 0,
        )
        if not self._unsynced or self._unsynced[-1] is not segment:
            self._unsynced.append(segment)
        try:
            segment.file.pwrite(framed, offset)
        except OSError as error:
            self._files.fatal(f"{segment.path}, offset {offset}: write of {len(framed)} bytes: {error}")
        segment.used = end
        self._unsynced_bytes += size
        self._files.stats.batches += 1
        self._files.stats.bytes += size

    def _switch_segment(self) -> None:
        """Makes the next spare the current segment, and writes the record that every segment begins with."""
        segment = self._files.spares.pop(0)
        assert segment.number > self.end >> OFFSET_BITS, f"spare {segment.number} is older than the end {self.end}"
        builder = self._opening(self.end, segment.number)
        self._files.enlarge(segment, SEGMENT_HEADER_BYTES + builder.padded_size())
        self._files.segments[segment.number] = segment
        self.current = segment
        self._write(builder, segment, SEGMENT_HEADER_BYTES)
