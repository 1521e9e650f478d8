"""A temporary copy of a replica's live state, which a backup reads at its own pace.

    live state ──thread──► unnamed file ──`pack_backup`──► pipe ──`read`──► event loop

Rules of this file:
- The file has no name, and the child process ends with its pipe. So a crash leaves nothing behind.
- The event loop only moves compressed bytes, and never waits for them.
"""

import os
import tempfile
from collections.abc import Callable
from contextlib import suppress

from raftcache.errors import Unavailable
from raftcache.storage.fs.background import BackgroundTask, Continuation, ThreadRunner, do_nothing
from raftcache.storage.fs.child_process import ChildProcess

READ_BYTES = 256 << 10
"""The most bytes that one `BackupCopy.read` returns.

Sending them takes the event loop a few tenths of a millisecond.
"""
COPY_BYTES_PER_SECOND_MIN = 16 << 20
"""A backup copy is never throttled below this rate. Clients hardly notice it, and a slower copy would only delay the
reuse of the database's old pages.
"""
FREE_BYTES = 4 << 20
FREE_PAUSE_SECONDS = 0.02
"""The pause between the steps of deleting a backup copy, each of which frees `FREE_BYTES`. It is short enough to free
200 MiB/s on a disk that is filling up.
"""


class BackupCopy:
    """A temporary copy of a replica's LMDB file, which a child process turns into a compressed backup stream.

    A background task fills it with `append`. Afterwards only the event loop uses it.
    """

    def __init__(self, directory: str) -> None:
        """Creates an unnamed temporary file in `directory`. Raises: `OSError`."""
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - open until `close`
        self._child: ChildProcess | None = None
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

        Raises: `Unavailable` if the child process cannot be started or has failed.
        """
        try:
            if self._child is None or offset != self._offset:
                self._end_child()
                self._child = ChildProcess("raftcache.storage.lmdb.pack_backup", str(offset), stdin=self._file)
                self._offset = offset
            data = self._child.read(READ_BYTES)
        except OSError as error:
            self._end_child()
            raise Unavailable(f"the copy cannot be read at byte {offset}: {error}") from error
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

    def _end_child(self) -> None:
        """Kills the child process that produces the backup stream, if there is one, in a thread."""
        child, self._child = self._child, None
        if child is not None:
            _free_in_thread(lambda _: child.close())


def _free_in_thread(free: Callable[[BackgroundTask], object]) -> None:
    """Calls `free` in a background task that nobody waits for, because releasing a file or a process takes 0.2 ms per MiB."""

    def run(task: BackgroundTask) -> Continuation:
        with suppress(OSError):
            free(task)
        return do_nothing

    ThreadRunner(post=lambda deliver: deliver()).start("end of a backup copy", run)
