"""Keeps the replication stream on disk until it is applied, because Redis drops a replica that reads too slowly.

The files have no names, so even a killed follower leaves nothing behind.
"""

import shutil
import tempfile
import threading
from io import RawIOBase
from typing import IO, Any

from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import format_bytes

RESERVE_BYTES_MAX = 256 << 20
"""The follower stops when its disk has less than this left, or less than a tenth if it is a small one."""
SPACE_HINT = (
    "set TMPDIR to a directory with enough space for Redis' snapshot and the pending writes, and start again\n"
    "if the lag was growing, raftcache is too slow for this load"
)


class DiskFull(CliError):
    """Raised if a temporary file has no more room."""


def append_checked(file: IO[bytes], data: bytes) -> None:
    """Appends `data` to a temporary file. Raises: `DiskFull` if its disk is nearly full, or the write fails."""
    directory = tempfile.gettempdir()
    try:
        total, _, free = shutil.disk_usage(directory)
        if free - len(data) < min(RESERVE_BYTES_MAX, total // 10):
            raise DiskFull(f"the disk of {directory} has only {format_bytes(free)} left", hint=SPACE_HINT)
        file.write(data)
        file.flush()
    except OSError as error:
        raise DiskFull(f"cannot write to a temporary file in {directory}: {error}", hint=SPACE_HINT) from error


class Spool(RawIOBase):
    """A queue of bytes on disk, to which one thread appends and from which another reads. A read never waits.

    It has two files. When the reader has finished one, that file is emptied, and the two change roles.
    """

    def __init__(self) -> None:
        self._reading, self._writing = tempfile.TemporaryFile(), tempfile.TemporaryFile()  # noqa: SIM115 # see `close`
        self._lock = threading.Lock()
        """Protects `_writing`."""

    def append(self, data: bytes) -> None:
        """Raises: `DiskFull` if the disk is nearly full."""
        with self._lock:
            append_checked(self._writing, data)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if count := self._reading.readinto(buffer):
            return count
        self._reading.truncate(self._reading.seek(0))
        with self._lock:
            self._reading, self._writing = self._writing, self._reading
        self._reading.seek(0)
        return self._reading.readinto(buffer)

    def close(self) -> None:
        self._reading.raw.close()  # Closing the buffer would repeat a write that has failed.
        self._writing.raw.close()
        super().close()
