"""Persists the event journal in the data directory, as one line for each event behind its CRC32C.

Rules of this file:
- Nothing depends on the file. A damaged or torn line is skipped, and a failed write is retried with the next event.
- A separate thread writes, so a hanging disk delays neither the node nor its shutdown.
- New lines are appended without a sync, which would delay the log's syncs in the middle of a failover. They survive a
  crash of the process. A power cut may lose the last half minute, which other nodes have.
"""

import threading
from collections.abc import Iterable
from contextlib import closing, suppress

from crc32c import crc32c

from raftcache.storage.fs.disk import Disk, write_file_atomically
from raftcache.telemetry.journal import BYTES_MAX, EventJournal

EVENTS_FILE = "events.log"
FILE_BYTES_MAX = 2 * BYTES_MAX
"""The size at which the file is rewritten without the events that the journal has dropped."""
FREE_BYTES_MIN = 4 * FILE_BYTES_MAX
"""With less free disk space than this, events are not saved. The last free space is for the write-ahead log."""
PAUSE_SECONDS = 0.1
CLOSE_SECONDS = 1.0


class JournalFile:
    """Loads the journal from `events.log` at the start, and appends new events from a background thread."""

    def __init__(self, disk: Disk, directory: str, journal: EventJournal) -> None:
        self._disk = disk
        self._directory = directory
        self._path = f"{directory}/{EVENTS_FILE}"
        self._journal = journal
        self._saved: set[str] = set()
        self._due, self._closing = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run_writer, name="raftcache-events", daemon=True)

    def open(self) -> None:
        """Loads the saved cluster events into the in-memory journal, and starts the thread that saves new ones."""
        self.load()
        self._journal.on_added = self._due.set
        self._thread.start()

    def close(self) -> None:
        """Saves the remaining events and stops the thread. It waits at most `CLOSE_SECONDS` for the disk."""
        self._journal.end_round()
        self._closing.set()
        self._due.set()
        self._thread.join(CLOSE_SECONDS)

    def load(self) -> None:
        """Reads the saved cluster events into the in-memory journal, skipping each line whose checksum is wrong."""
        with suppress(OSError), closing(self._disk.open(self._path)) as file:
            for row in file.pread(FILE_BYTES_MAX, 0).split(b"\n"):
                checksum, _, line = row.partition(b" ")
                with suppress(ValueError):
                    if int(checksum, 16) == crc32c(line):
                        self._journal.merge([line.decode()])
        self._saved = self._journal.lines()

    def save(self) -> None:
        """Appends the new events, or rewrites the file if it would grow too large. Raises: `OSError`."""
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
        """Saves new events in the background thread, until `close`."""
        while self._due.wait():
            self._due.clear()
            last = self._closing.is_set()
            with suppress(OSError):
                self.save()
            if last:
                return
            self._closing.wait(PAUSE_SECONDS)


def _encode_rows(lines: Iterable[str]) -> bytes:
    """Encodes events with their checksums, between two newlines, so that a torn write spoils no other line."""
    rows = b"".join(b"%08x %s\n" % (crc32c(line), line) for line in map(str.encode, sorted(lines)))
    return rows and b"\n" + rows
