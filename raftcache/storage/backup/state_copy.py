"""A temporary copy of a replica's live state, which a backup reads at its own pace.

    live state ──thread──► unnamed file ──`pack_backup`──► pipe ──`read`──► event loop

Rules of this file:
- The file has no name, and the child process ends with its pipe. So a crash leaves nothing behind.
- The event loop only moves compressed bytes, and never waits for them.
"""

import fcntl
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress

from raftcache.errors import Corruption, Unavailable
from raftcache.storage.fs.background import BackgroundTask, Continuation, ThreadRunner, do_nothing

READ_BYTES = 256 << 10
"""The most bytes that one `BackupCopy.read` returns.

Sending them takes the event loop a few tenths of a millisecond.
"""
PIPE_BYTES = 1 << 20
"""The pipe's capacity, which is how far the child process works ahead. It is the most that Linux allows by default."""
COPY_BYTES_PER_SECOND_MIN = 16 << 20
"""The lowest rate limit of copying a state for a backup. Clients hardly notice this rate, and a slower copy would only
keep old pages of the state from being reused for longer.
"""
FREE_BYTES = 4 << 20
FREE_PAUSE_SECONDS = 0.02
"""The pause after each `FREE_BYTES` of a copy are freed. A disk that is filling up still gets 200 MiB/s back."""
NICE = 10
"""The nice value of the child process. Clients come first, but a busy host still finishes its backup."""


class BackupCopy:
    """A temporary copy of a replica's LMDB file, which a child process turns into a compressed backup stream.

    A background task fills it with `append`. Afterwards only the event loop uses it.
    """

    def __init__(self, directory: str) -> None:
        """Creates an unnamed temporary file in `directory`, which will hold a copy of a replica's database for a
        backup.

        Raises: `OSError`.
        """
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - open until `close`
        self._child: subprocess.Popen[bytes] | None = None
        self._offset = 0
        """The offset in the backup stream of the next byte that the child process delivers."""

    def append(self, block: bytes) -> None:
        """Appends the next bytes of the LMDB file to the copy. Raises: `OSError`."""
        self._file.write(block)
        self._file.flush()
        # The copy need not be durable. But the kernel would write it in one burst, and the log's syncs would wait for that.
        os.fdatasync(self._file.fileno())

    def read(self, offset: int) -> bytes:
        """Returns the next bytes of the backup stream at `offset` without blocking, or no bytes if they are not ready
        yet.

        A read at an unexpected offset restarts the child process.

        Raises: `Corruption` if the child process has failed, `Unavailable` if it cannot be started.
        """
        if self._child is None or offset != self._offset:
            self._end_child()
            self._child, self._offset = self._start_child(offset), offset
        child = self._child
        assert child.stdout is not None, "it writes to a pipe"
        # Poll before reading: if the child has ended, all its output is already in the pipe.
        status = child.poll()
        data = child.stdout.read(READ_BYTES) or b""
        if not data and status is not None:
            self._child = None
            said = child.communicate()[1].decode(errors="replace").strip()[-500:]
            raise Corruption(f"the copy ends at byte {offset}: {said or f'its reader ended with status {status}'}")
        self._offset += len(data)
        return data

    def close(self) -> None:
        """Kills the child process and deletes the temporary file, without blocking."""
        self._end_child()
        _free_in_thread(self._shrink_and_close)

    def _shrink_and_close(self, task: BackgroundTask) -> None:
        """Frees the temporary file in small steps, because freeing a large file at once stalls the disk. It blocks."""
        with self._file:
            descriptor = self._file.fileno()
            for size in reversed(range(0, os.fstat(descriptor).st_size, FREE_BYTES)):
                os.ftruncate(descriptor, size)
                os.fdatasync(descriptor)
                task.pause(FREE_PAUSE_SECONDS if size else 0)

    def _start_child(self, offset: int) -> "subprocess.Popen[bytes]":
        """Starts and returns the low-priority child process that compresses the copied database, and writes the backup
        stream from `offset` on to a pipe.

        Raises: `Unavailable` if it cannot be started.
        """
        # -P: the directory in which the node was started must not decide which code runs.
        command = [sys.executable, "-P", "-m", "raftcache.storage.lmdb.pack_backup", str(offset)]
        try:
            child = subprocess.Popen(command, 0, stdin=self._file, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        except OSError as error:
            raise Unavailable(f"the process that reads the copy cannot be started: {error}") from error
        assert child.stdout is not None, "it writes to a pipe"
        os.set_blocking(child.stdout.fileno(), False)
        with suppress(OSError):  # It works without both.
            os.setpriority(os.PRIO_PROCESS, child.pid, NICE)
            fcntl.fcntl(child.stdout, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        return child

    def _end_child(self) -> None:
        """Kills the child process that produces the backup stream, if there is one, and reaps it in a thread."""
        child, self._child = self._child, None
        if child is not None:
            child.kill()
            _free_in_thread(lambda _: child.communicate())


def _free_in_thread(free: Callable[[BackgroundTask], object]) -> None:
    """Calls `free` in a background task that nobody waits for, because releasing a file or a process takes 0.2 ms per MiB."""

    def run(task: BackgroundTask) -> Continuation:
        with suppress(OSError):
            free(task)
        return do_nothing

    ThreadRunner(post=lambda deliver: deliver()).start("end of a backup copy", run)
