"""The scrub of a WAL segment: it checks that the file on disk is still what was written.

The file is opened by name and read past the page cache. The WAL's own descriptor would still show a file that was
deleted or replaced.
"""

from contextlib import closing

from raftcache.errors import RaftCacheError
from raftcache.model.ids import ClusterId, NodeId
from raftcache.storage.fs.disk import Disk, DiskFile
from raftcache.storage.fs.small_files import RESOURCE_ERRNOS
from raftcache.storage.wal.format import (
    BATCH_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    claimed_size,
    is_segment_header_valid,
    read_batch,
)
from raftcache.storage.wal.segment import Segment, WalDamage


class SegmentCheck:
    """One incremental pass that verifies the checksums of the batches that a WAL segment has now.

    Call `step` until `done` is true; `damage` then has any finding. It shares no state with the WAL, so it may run in a
    thread.
    """

    def __init__(self, disk: Disk, segment: Segment, *, cluster: ClusterId, node: NodeId) -> None:
        self.number = segment.number
        self.damage: WalDamage | None = None
        self.batches = 0
        """The number of batches verified so far."""
        self._disk = disk
        self._path, self._seed, self._end = segment.path, segment.seed, segment.used
        self._size = segment.size
        self._cluster, self._node = cluster, node
        self._offset = 0
        self._last_crc: int | None = None

    @property
    def done(self) -> bool:
        """Whether this check has verified all batches that the WAL segment had when it began, or has found damage."""
        return self.damage is not None or self._offset >= self._end

    def step(self, bytes_max: int) -> int:
        """Verifies the next batches, up to `bytes_max` but at least one, and returns how many bytes it verified."""
        before = self._offset
        try:
            with closing(self._disk.open(self._path)) as file:
                if not before:
                    # Keep the rest of the file cached, or appends would have to read each page back.
                    file.drop_cache(self._end)
                    self._check_header(file)
                if not self.done:
                    self._check_batches(file, bytes_max)
        except OSError as error:
            # Other errors, such as too many open files, say nothing about the file: the next step tries again.
            if error.errno not in RESOURCE_ERRNOS:
                self._fail(f"the file cannot be read ({error.strerror})")
        except RaftCacheError:
            self._fail("the file belongs to another node or release")
        return self._offset - before

    def _check_header(self, file: DiskFile) -> None:
        """Verifies the segment's header and size, and advances to the first batch."""
        header = file.pread(SEGMENT_HEADER_BYTES, 0)
        if not is_segment_header_valid(
            header, path=self._path, cluster=self._cluster, node=self._node, number=self.number
        ):
            self._fail("the header is damaged")
        elif file.size() < self._size:
            self._fail(f"the file has {file.size()} of its {self._size} bytes")
        self._offset = SEGMENT_HEADER_BYTES

    def _check_batches(self, file: DiskFile, bytes_max: int) -> None:
        """Verifies about `bytes_max` of batches, and stops at one that is invalid or does not link to its predecessor.

        Only a failure of the call's first batch sets `damage`. A later batch may merely be cut off by the end of this
        read, so the next call checks it again.
        """
        base = self._offset
        wanted = max(bytes_max, claimed_size(file.pread(BATCH_HEADER_BYTES, base)))
        content = file.pread(min(wanted, self._end - base), base)
        while (batch := read_batch(content, self._offset - base, self._seed, base)) is not None:
            if self._last_crc is not None and self._last_crc != batch.previous_crc:
                break
            self._offset, self._last_crc = base + batch.end, batch.crc
            self.batches += 1
        # A later batch may only have been cut by this read. The next step begins with it.
        if self._offset == base:
            self._fail("a batch is damaged or missing")

    def _fail(self, what: str) -> None:
        """Records the problem `what` at the current offset of the WAL segment in `damage`, which ends the check."""
        self.damage = WalDamage(self._path, self._offset, what)
