"""The scrub of a database's file: it checks that the disk holds what the page cache shows.

A running database reads its pages from the page cache, where they may stay for weeks. A write that the disk has lost,
or a sector that has gone bad below such a page, would show only after the next power cut. The check needs no checksums
and no retained commit, because it only compares the two copies of each piece.
"""

from contextlib import closing

from raftcache.storage.fs.disk import Disk, DiskFile
from raftcache.storage.fs.small_files import RESOURCE_ERRNOS


class FileCheck:
    """One pass that compares a file's pages in the page cache with those on the disk. The file may be written
    meanwhile.

    Call `step` until `done` is true, from one thread at a time.
    """

    def __init__(self, disk: Disk, path: str) -> None:
        self.path = path
        self.done = False
        self.damage = ""
        """A description of the first damage that the pass has found, or ""."""
        self._disk = disk
        self._offset = 0
        self._end = 0
        """The size of the file when the pass began. What is appended later waits for the next pass."""

    def step(self, size: int) -> int:
        """Compares the next `size` bytes, which must be a multiple of 4096, and returns how many bytes it has read.

        It never raises. If the process is short of descriptors or memory, the pass ends without a finding.
        """
        offset = self._offset
        try:
            with closing(self._disk.open(self.path)) as file:
                self._end = self._end or file.size()
                # The second look rules out a page that was being written during all reads of the first.
                if _differs(file, size, offset) and _differs(file, size, offset):
                    self.damage = f"the disk does not hold what was written between bytes {offset} and {offset + size}"
        except OSError as error:
            self.damage = "" if error.errno in RESOURCE_ERRNOS else f"it cannot be read: {error.strerror}"
            self.done = True
            return 0
        self._offset = min(offset + size, self._end)
        self.done = bool(self.damage) or self._offset == self._end
        return self._offset - offset


def _differs(file: DiskFile, size: int, offset: int) -> bool:
    """Returns whether these bytes differ between disk and page cache, and were not overwritten meanwhile."""
    cached = file.pread(size, offset)
    return cached != file.pread_uncached(size, offset) and cached == file.pread(size, offset)
