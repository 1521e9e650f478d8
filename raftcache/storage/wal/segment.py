"""Creates and opens segments, the files of the write-ahead log.

A segment appears complete or not at all: `N.wal.tmp` is allocated, gets its header, is synced, and is then renamed
durably. So a `N.wal` without a valid header always means damage and never a crash, and a batch in it needs only its own
fdatasync.

Whatever has not been written reads as zeros, and recovery tells a torn batch from a damaged one by them. That is why no
file is ever reused: a torn batch would have old records in its gaps, and look like a damaged one.
"""

import re
from dataclasses import dataclass

from raftcache.model.ids import ClusterId, NodeId
from raftcache.storage.fs.disk import Disk, DiskFile, zero_fill
from raftcache.storage.wal.format import encode_segment_header, segment_seed

_NAME = re.compile(r"([0-9a-f]{16})\.wal")
_TEMPORARY_SUFFIX = ".wal.tmp"


@dataclass(frozen=True, slots=True)
class WalDamage:
    """The location and description of damage in a file of the write-ahead log."""

    path: str
    offset: int
    what: str

    def __str__(self) -> str:
        return f"{self.path}, offset {self.offset}: {self.what}"


class Segment:
    """One open file of the write-ahead log, with its number, size and checksum seed."""

    __slots__ = ("file", "number", "path", "seed", "size", "used")

    def __init__(self, path: str, number: int, file: DiskFile, *, size: int, node: NodeId) -> None:
        self.path = path
        self.number = number
        self.file = file
        self.size = size
        """The allocated size of the file in bytes. Batches must fit below it."""
        self.used = 0
        """The offset at which the segment's last batch ends."""
        self.seed = segment_seed(node, number)


def segment_path(directory: str, number: int) -> str:
    return f"{directory}/{number:016x}.wal"


def segment_numbers(disk: Disk, directory: str) -> list[int]:
    """Returns the numbers of the WAL segment files in `directory`, ascending."""
    return sorted(int(match[1], 16) for name in disk.listdir(directory) if (match := _NAME.fullmatch(name)))


def unfinished_segments(disk: Disk, directory: str) -> list[str]:
    """Returns the paths of the temporary WAL segment files whose creation was interrupted. They hold no data."""
    return [f"{directory}/{name}" for name in disk.listdir(directory) if name.endswith(_TEMPORARY_SUFFIX)]


def create_segment(
    disk: Disk, directory: str, number: int, *, size: int, cluster: ClusterId, node: NodeId, write_zeros: bool
) -> Segment:
    """Durably creates a WAL segment of `size` bytes that reads as zeros after its header, and returns it open. It
    blocks.

    With `write_zeros` the zeros are really written, which makes each later sync faster. Otherwise the space is only
    allocated.

    Raises: `OSError`. On a full disk it leaves no file behind.
    """
    path = segment_path(directory, number)
    temporary = path + ".tmp"
    file = disk.open(temporary, create=True)
    try:
        if write_zeros:
            zero_fill(file, size)
        else:
            file.allocate(size)
        file.pwrite(encode_segment_header(cluster, node, number, size), 0)
        file.fdatasync()
        disk.rename(temporary, path)
        disk.fsync_directory(directory)
    except OSError:
        file.close()
        if disk.exists(temporary):
            disk.unlink(temporary)
        raise
    return Segment(path, number, file, size=size, node=node)


def open_segment(disk: Disk, directory: str, number: int, *, node: NodeId) -> Segment:
    """Opens an existing segment without reading or verifying it. Raises: `OSError`."""
    path = segment_path(directory, number)
    file = disk.open(path)
    return Segment(path, number, file, size=file.size(), node=node)
