"""Writes the lines of a log to standard error or to files, without ever blocking the caller."""

import contextlib
import errno
import itertools
import os
import queue
import select
import threading
from typing import Protocol

LINES_WAITING_MAX = 4096
"""The most log lines that wait to be written. They take under 2 MB, and cover minutes of a busy log."""
FLUSH_SECONDS = 1.0
"""How long an exiting process waits for its last log lines to be written."""


class LogStream(Protocol):
    """A byte stream that log lines are written to, such as standard error."""

    def write(self, data: bytes, /) -> int:
        """Writes some or all of `data`, blocking if necessary, and returns the number of bytes written. Raises:
        `OSError`; `ValueError` if the stream is closed.
        """
        ...

    def isatty(self) -> bool:
        """Returns whether the stream is a terminal."""


class LineWriter:
    """Writes lines to a stream from a thread, as structlog's innermost logger. It never raises or blocks."""

    def __init__(self, stream: LogStream) -> None:
        self._stream = stream
        self._lines: queue.SimpleQueue[bytes | threading.Event] = queue.SimpleQueue()
        self._torn = b""
        """The newline that must precede the next line if the last was only partly written; otherwise empty."""
        self._lost_reported = 0
        self.lost = 0
        # A daemon: the process may end while nobody takes its lines.
        threading.Thread(target=self._write_all, name="raftcache-log", daemon=True).start()

    def info(self, line: str) -> None:
        """Queues a line for writing, or counts it as lost if the queue is full."""
        if self._lines.qsize() < LINES_WAITING_MAX:
            self._lines.put(line.encode("utf-8", "backslashreplace") + b"\n")
        else:
            self.lost += 1

    def take_lost(self) -> int:
        """Returns how many lines were lost since the last call, or 0 while a full queue would lose that report too."""
        if self.lost == self._lost_reported or self._lines.qsize() >= LINES_WAITING_MAX:
            return 0
        lost, self._lost_reported = self.lost - self._lost_reported, self.lost
        return lost

    def flush(self) -> None:
        """Waits until the log lines queued so far are written, but at most `FLUSH_SECONDS`."""
        written = threading.Event()
        self._lines.put(written)
        written.wait(FLUSH_SECONDS)

    def _write_all(self) -> None:
        """Writes queued lines for ever in the background thread, and wakes each `flush` whose lines are written."""
        while True:
            line = self._lines.get()
            if isinstance(line, threading.Event):
                line.set()
            else:
                self._write(self._torn + line)

    def _write(self, data: bytes) -> None:
        """Writes one line to the stream, or counts it as lost if that fails."""
        rest = data
        try:
            while rest:
                rest = rest[self._stream.write(rest) :]
            self._torn = b""
        except (OSError, ValueError):
            # A full disk, a closed pipe; ValueError: the stream is closed.
            self.lost += 1
            if len(rest) < len(data):
                self._torn = b"\n"


class StandardError:
    """Writes to file descriptor 2, because a thread that blocks with the lock of `sys.stderr` would prevent an exit."""

    def write(self, data: bytes) -> int:
        """Writes to the descriptor. If that is non-blocking and full, it waits for space and returns 0."""
        try:
            return os.write(2, data)
        except BlockingIOError:
            # Somebody who shares the pipe has made it non-blocking.
            poller = select.poll()
            poller.register(2, select.POLLOUT)
            poller.poll()
            return 0

    def isatty(self) -> bool:
        return os.isatty(2)


class RotatingFile:
    """A log stream that appends to a file which only its owner can read, and keeps a bounded number of older files.

    When the file is full it is renamed to `PATH.1`, the former `PATH.1` to `PATH.2`, and so on. The file is opened for
    each write, so other programs may move or delete it at any time. Nothing is synced.
    """

    def __init__(self, path: str, *, file_bytes_max: int, files_max: int, free_bytes_min: int) -> None:
        """Creates a stream of at most `files_max` files with `file_bytes_max` bytes each. It writes nothing while the
        disk has fewer than `free_bytes_min` bytes free.
        """
        self._paths = [path, *(f"{path}.{number}" for number in range(1, files_max))]
        self._file_bytes_max = file_bytes_max
        self._free_bytes_min = free_bytes_min

    def write(self, data: bytes) -> int:
        """Appends to the file. Raises: `OSError`, also if the disk is nearly full."""
        path = self._paths[0]
        disk = os.statvfs(os.path.dirname(path) or ".")
        if disk.f_bavail * disk.f_frsize < self._free_bytes_min:
            raise OSError(errno.ENOSPC, "the remaining disk space is reserved", path)
        with contextlib.suppress(FileNotFoundError):
            if os.stat(path).st_size + len(data) > self._file_bytes_max:
                self._rotate()
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            return os.write(descriptor, data)
        finally:
            os.close(descriptor)

    def _rotate(self) -> None:
        """Renames each file to the name of the next older one, which drops the oldest."""
        for newer, older in reversed(list(itertools.pairwise(self._paths))):
            with contextlib.suppress(FileNotFoundError):
                os.replace(newer, older)

    def isatty(self) -> bool:
        return False
