"""The file `crash.log`, by which a start learns that the previous process has crashed in native code.

LMDB trusts its pages, so a damaged one can end the process with SIGSEGV, SIGBUS or SIGABRT. A node that then served
without verifying its checkpoints first would crash again at the same read, for ever. A kill or a power cut says nothing
about damage, and must not delay the next start. Only a signal handler can tell the two apart, so `faulthandler` writes its
stack traces into this file. The next start logs them and replaces them by a line break. It clears that too when it has
verified its checkpoints, so a start that ends early leaves the work to the next one.

The rest of the file is filled with zeros, so that the traces can be written even if the disk is full.
"""

import faulthandler
import os
from contextlib import suppress
from typing import Final

from raftcache.storage.data_directory import CRASH_LOG
from raftcache.storage.fs.disk import OsDisk

FILE_BYTES: Final = 4096
REPORT_BYTES_MAX: Final = 16 << 10
"""How much of a report is logged."""
CRASHED_THREAD: Final = "Current thread"


class CrashReport:
    """Reads what the previous process has left in a data directory, and directs this process's report there."""

    def __init__(self, directory: str) -> None:
        """`directory` must be locked. It never raises."""
        self.previous = ""
        """The stack traces with which the previous process has crashed, or "" if it has left none."""
        self.may_have_crashed = True
        """Whether a crash has not been followed by a verification yet, or there was no file in which to report one."""
        self._directory = directory
        self._descriptor: int | None = None
        with suppress(OSError):
            self._descriptor = descriptor = os.open(
                f"{directory}/{CRASH_LOG}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
            content = os.pread(descriptor, REPORT_BYTES_MAX, 0)
            self.previous = _crashed_thread_first(content.partition(b"\0")[0].decode(errors="replace").strip())
            self.may_have_crashed = not content.startswith(b"\0")
            faulthandler.enable(descriptor)

    def mark_logged(self) -> None:
        """Erases the stack traces so that they are logged only once, but keeps the record that there was a crash."""
        if self.may_have_crashed:
            self._overwrite(b"\n")

    def mark_verified(self) -> None:
        """Erases the record of a crash. Call it once the node has verified all its checkpoints."""
        self._overwrite(b"")

    def close(self) -> None:
        """Stops reporting crashes. Call it once, after the databases are closed."""
        if self._descriptor is not None:
            faulthandler.disable()
            os.close(self._descriptor)

    def _overwrite(self, content: bytes) -> None:
        """Writes durably, so that no power cut makes the file look like a crash. A failure only costs a verification."""
        if self._descriptor is not None:
            with suppress(OSError):
                os.pwrite(self._descriptor, content.ljust(FILE_BYTES, b"\0"), 0)
                os.ftruncate(self._descriptor, FILE_BYTES)
                os.fdatasync(self._descriptor)
                OsDisk().fsync_directory(self._directory)


def _crashed_thread_first(report: str) -> str:
    """Puts the stack that has crashed right after the signal, because `raftcache events` shows only the beginning."""
    signal, *stacks = report.split("\n\n")
    return "\n\n".join([signal, *sorted(stacks, key=lambda stack: not stack.startswith(CRASHED_THREAD))])
