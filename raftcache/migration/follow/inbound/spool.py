"""Keeps the replication stream on disk until it is applied, because Redis drops a replica that reads too slowly.

The files have no names, so even a killed follower leaves nothing behind.
"""

import tempfile
import threading
from io import RawIOBase
from typing import Any

from raftcache.migration.temporary_files import append_checked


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
