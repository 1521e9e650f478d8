"""The file `crash.log`, by which a start learns that the previous process has crashed in native code.

LMDB trusts its pages, so a damaged one can end the process with SIGSEGV, SIGBUS or SIGABRT. A node that then served
without verifying its checkpoints first would crash again at the same read, for ever. A kill or a power cut says nothing
about damage, and must not delay the next start. Only a signal handler can tell the two apart, so `faulthandler` writes its
stack traces into this file. The next start logs them, and clears it.

A cleared file is filled with zeros, so that the traces can be written even if the disk is full.
"""

import faulthandler
import os
from contextlib import suppress
from typing import Final

from raftcache.storage.data_directory import CRASH_LOG
from raftcache.storage.fs.disk import OsDisk

FILE_BYTES: Final = 4096
REPORT_BYTES_MAX: Final = 16 << 10
"""How much of a report is logged. It begins with the signal, and ends with the thread that was started first."""


class CrashReport:
    """Reads what the previous process has left in a data directory, and directs this process's report there."""

    def __init__(self, directory: str) -> None:
        """`directory` must be locked. It never raises."""
        self.previous = ""
        """The stack traces with which the previous process has crashed, or "" if it has left none."""
        self.may_have_crashed = True
        """Whether there is a report, or the previous process had no file in which to leave one."""
        self._descriptor: int | None = None
        with suppress(OSError):
            self._descriptor = descriptor = os.open(
                f"{directory}/{CRASH_LOG}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
            content = os.pread(descriptor, REPORT_BYTES_MAX, 0)
            self.previous = content.partition(b"\0")[0].decode(errors="replace").strip()
            self.may_have_crashed = not content.startswith(b"\0")
            faulthandler.enable(descriptor)
            if self.may_have_crashed:
                _clear(descriptor, directory)

    def close(self) -> None:
        """Stops reporting crashes. Call it once, after the databases are closed."""
        if self._descriptor is not None:
            faulthandler.disable()
            os.close(self._descriptor)


def _clear(descriptor: int, directory: str) -> None:
    """Durably fills the file with zeros, so that no power cut makes it look like a crash. Raises: `OSError`."""
    os.pwrite(descriptor, bytes(FILE_BYTES), 0)
    os.ftruncate(descriptor, FILE_BYTES)
    os.fdatasync(descriptor)
    OsDisk().fsync_directory(directory)
