"""A copy of a live state that a backup reads at its own pace.

    live state ──thread──► file without a name ──`pack_backup`──► pipe ──`read`──► event loop

Rules of this file:
- the file has no name, and the child ends with its pipe: a crash leaves nothing behind;
- the event loop only moves compressed bytes, and never waits for them.
"""

import fcntl
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress

from raftcache.errors import Corruption, Unavailable

READ_BYTES = 256 << 10
"""Of one `read`: sending them holds the event loop for some tenths of a millisecond."""
PIPE_BYTES = 1 << 20
"""How far the child works ahead. The most that Linux allows by default."""
NICE = 10
"""Clients come first, and a busy machine still finishes its backup."""


class BackupCopy:
    """See the module. A job fills it; afterwards it belongs to the event loop."""

    def __init__(self, directory: str) -> None:
        """Raises: `OSError`."""
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - open until `close`
        self._child: subprocess.Popen[bytes] | None = None
        self._offset = 0
        """Of the child's next byte."""

    def append(self, block: bytes) -> None:
        """The next bytes of the LMDB file. Raises: `OSError`."""
        self._file.write(block)
        self._file.flush()

    def read(self, offset: int) -> bytes:
        """The bytes of the backup stream at `offset`; empty if they are not ready yet.

        Raises: `Corruption` if the child has failed, `Unavailable` if it cannot be started.
        """
        if self._child is None or offset != self._offset:
            self._end_child()
            self._child, self._offset = self._start_child(offset), offset
        child = self._child
        assert child.stdout is not None, "it writes to a pipe"
        # Asked first: what a child wrote before it ended is in the pipe.
        status = child.poll()
        data = child.stdout.read(READ_BYTES) or b""
        if not data and status is not None:
            self._child = None
            said = child.communicate()[1].decode(errors="replace").strip()[-500:]
            raise Corruption(f"the copy ends at byte {offset}: {said or f'its reader ended with status {status}'}")
        self._offset += len(data)
        return data

    def close(self) -> None:
        """Frees everything."""
        self._end_child()
        _free_in_thread(self._file.close)

    def _start_child(self, offset: int) -> "subprocess.Popen[bytes]":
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
        child, self._child = self._child, None
        if child is not None:
            child.kill()
            _free_in_thread(child.communicate)


def _free_in_thread(free: Callable[[], object]) -> None:
    """Frees a file or a process beside the event loop: that takes 0.2 ms a MiB."""

    def run() -> None:
        with suppress(OSError):
            free()

    threading.Thread(target=run, name="end of a backup copy", daemon=True).start()
