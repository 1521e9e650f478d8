"""Keeps the journal of events in the data directory: each line behind its CRC32C.

Rules of this file:
- nothing depends on the file. A damaged or torn line is skipped, and a write that fails is made up for with the next event;
- a thread of its own writes, so a disk that hangs delays neither the node nor its end;
- new lines are appended without a sync, which would delay the log's in the middle of a failover. They outlive the process; a power
  cut may take the last half minute, which other nodes have.
"""

import threading
from collections.abc import Iterable
from contextlib import closing, suppress

from crc32c import crc32c

from raftcache.storage.fs.disk import Disk, write_file_atomically
from raftcache.telemetry.journal import BYTES_MAX, EventJournal

EVENTS_FILE = "events.log"
FILE_BYTES_MAX = 2 * BYTES_MAX
"""At this size the file is written anew, without what the journal has dropped."""
FREE_BYTES_MIN = 4 * FILE_BYTES_MAX
"""The last room on a disk belongs to the log."""
PAUSE_SECONDS = 0.1
CLOSE_SECONDS = 1.0


class JournalFile:
    """See the module."""

    def __init__(self, disk: Disk, directory: str, journal: EventJournal) -> None:
        self._disk = disk
        self._directory = directory
        self._path = f"{directory}/{EVENTS_FILE}"
        self._journal = journal
        self._saved: set[str] = set()
        self._due, self._closing = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run_writer, name="raftcache-events", daemon=True)

    def open(self) -> None:
        """Loads the journal, and saves it from now on."""
        self.load()
        self._journal.on_added = self._due.set
        self._thread.start()

    def close(self) -> None:
        """Saves the rest, if the disk takes it within `CLOSE_SECONDS`."""
        self._journal.end_round()
        self._closing.set()
        self._due.set()
        self._thread.join(CLOSE_SECONDS)

    def load(self) -> None:
        """Gives the journal every sound line."""
        with suppress(OSError), closing(self._disk.open(self._path)) as file:
            for row in file.pread(FILE_BYTES_MAX, 0).split(b"\n"):
                checksum, _, line = row.partition(b" ")
                with suppress(ValueError):
                    if int(checksum, 16) == crc32c(line):
                        self._journal.merge([line.decode()])
        self._saved = self._journal.lines()

    def save(self) -> None:
        """Writes what the file lacks. Raises: `OSError`."""
        lines = self._journal.lines()
        rows = _encode_rows(lines - self._saved)
        if not rows or self._disk.free_bytes(self._directory) < FREE_BYTES_MIN:
            return
        with closing(self._disk.open(self._path, create=True)) as file:
            if file.size() + len(rows) <= FILE_BYTES_MAX:
                file.pwrite(rows, file.size())
            else:
                write_file_atomically(self._disk, self._path, _encode_rows(lines))
        self._saved = lines

    def _run_writer(self) -> None:
        while self._due.wait():
            self._due.clear()
            last = self._closing.is_set()
            with suppress(OSError):
                self.save()
            if last:
                return
            self._closing.wait(PAUSE_SECONDS)


def _encode_rows(lines: Iterable[str]) -> bytes:
    """With a line break at either end, so that a torn write spoils no neighbour."""
    rows = b"".join(b"%08x %s\n" % (crc32c(line), line) for line in map(str.encode, sorted(lines)))
    return rows and b"\n" + rows
