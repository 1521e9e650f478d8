"""A snapshot in a temporary file: a copy of a checkpoint that has been received, or will replace its source.

    snapshot-<n>/data.mdb       deleted at the next start, unless it has become the replica's database or is partial
    snapshot-<n>/partial.json   how much of an arriving snapshot is durable, so that its transfer can be resumed

A snapshot is sent as one stream: the length of its header (u32, little-endian), the header, and the file. The header is
a `Checkpoint` as JSON with a checksum. A resumed transfer has the same header, and only the rest of the file.

Rules of this file:
- All I/O goes through `Disk`, so the simulator can crash at the same steps that production takes.
- A failed sync raises `SyncFailed`, because it must end the process.
"""

import errno
import struct
from collections.abc import Callable
from contextlib import closing, suppress

import msgspec

from raftcache.errors import Corruption, RaftCacheError, StorageFull, Unavailable
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.fs.disk import Disk, parent_of, read_file
from raftcache.storage.fs.mirrored import seal, unseal
from raftcache.storage.state.manifest import DATA_FILE, Checkpoint, fatal_on_error, sync_directory

SYNC_EVERY_BYTES = 8 << 20
"""The bytes written to a large file between two syncs. Each sync can delay the WAL's fdatasync by up to 80 ms at 100
MB/s.
"""

PARTIAL_FILE = "partial.json"

HEADER_BYTES_MAX = 64 << 10
"""The largest snapshot header that is accepted from a peer. A real one has about 500 bytes."""

HEADER_LENGTH = struct.Struct("<I")
"""The encoding of the header's length in bytes, which is the first field of a snapshot stream."""


def storage_error(error: RaftCacheError | OSError, *, action: str) -> RaftCacheError:
    """Translates an `OSError` during `action` into `StorageFull` if the disk is full, and otherwise into `Unavailable`.

    Any other error is returned as it is.
    """
    if isinstance(error, RaftCacheError):
        return error
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageFull(f"{action}: {error}")
    return Unavailable(f"{action}: {error}; check the disk")


class PartialSnapshot(msgspec.Struct, frozen=True):
    """Describes a snapshot of which only the beginning has arrived. It is the content of `partial.json`."""

    checkpoint: Checkpoint
    whole_size: int
    """The bytes of the whole stream, including its header."""
    received_bytes: int
    """How many bytes of the file have arrived."""

    @staticmethod
    def read(disk: Disk, directory: str) -> "PartialSnapshot | None":
        """Returns the partial snapshot in `directory`, or None if there is none or its description is damaged."""
        with suppress(OSError, ValueError, Corruption), closing(disk.open(f"{directory}/{DATA_FILE}")) as file:
            found = unseal(read_file(disk, f"{directory}/{PARTIAL_FILE}"), PartialSnapshot)
            return found if found.received_bytes <= file.size() else None
        return None


class SnapshotDraft:
    """A temporary file to which a snapshot is being written. One thread at a time writes it."""

    def __init__(self, disk: Disk, directory: str, *, offset: int = 0) -> None:
        """Creates the new `directory` with an empty data file in it. With an `offset`, it continues the existing file
        there. Raises: `OSError`.
        """
        self.directory = directory
        self.path = f"{directory}/{DATA_FILE}"
        self.size = offset
        self.unsynced = 0
        """The bytes appended since the last sync began. The code that starts a sync resets it."""
        self._disk = disk
        self._has_description = False
        if not offset:
            disk.mkdir(directory)
        self._file = disk.open(self.path, create=not offset)

    def append(self, data: bytes) -> None:
        """Appends `data` to the file, without a sync. Raises: `OSError`."""
        self._file.pwrite(data, self.size)
        self.size += len(data)
        self.unsynced += len(data)

    def sync(self) -> None:
        """Makes all bytes that were appended so far durable. Raises: `SyncFailed`."""
        with fatal_on_error(self.path):
            self._file.fdatasync()

    def describe(self, partial: PartialSnapshot) -> None:
        """Durably records how much of the file is synced. It may do nothing on a full disk, and a power cut may tear
        the record. Either only makes the transfer start over. Raises: `SyncFailed`.
        """
        path, content = f"{self.directory}/{PARTIAL_FILE}", seal(partial)
        with suppress(OSError), closing(self._disk.open(path, create=True)) as file:
            file.pwrite(content, 0)
            file.truncate(len(content))
            with fatal_on_error(path):
                file.fdatasync()
            if not self._has_description:
                sync_directory(self._disk, self.directory)
                sync_directory(self._disk, parent_of(self.directory))
                self._has_description = True

    def remove_description(self) -> None:
        """Deletes what `describe` has written, before the directory becomes that of a database. Raises: `OSError`."""
        with suppress(FileNotFoundError):
            self._disk.unlink(f"{self.directory}/{PARTIAL_FILE}")

    def seal(self) -> None:
        """Makes the complete file and its name durable, and closes it.

        It also drops the file's cached pages, so that the check which follows reads from the disk.

        Raises: `SyncFailed`.
        """
        self.sync()
        self._file.drop_cache()
        self.close()
        sync_directory(self._disk, self.directory)

    def close(self) -> None:
        """Closes the file. Further calls do nothing."""
        self._file.close()


class SnapshotFile:
    """A complete, verified and synced snapshot in a temporary file, which can be installed."""

    def __init__(
        self, draft: SnapshotDraft, checkpoint: Checkpoint, indexes: StateIndexes, remove: Callable[[str], None]
    ) -> None:
        """Wraps the sealed `draft`, which holds `checkpoint`. `remove` deletes a directory in the background."""
        self.checkpoint = checkpoint
        self.indexes = indexes
        self.meta = checkpoint.meta
        self.directory = draft.directory
        self.size = draft.size
        self._remove = remove

    def discard(self) -> None:
        """Deletes the file in the background."""
        self._remove(self.directory)


class SnapshotStreamParser:
    """Splits a received snapshot stream into its header and its file, and checks the announced size."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._seen = 0
        self._front = bytearray()
        self.header: Checkpoint | None = None

    def feed(self, chunk: bytes) -> bytes:
        """Consumes the next chunk of an arriving snapshot, and returns the part of it that is data rather than header.

        Raises: `Corruption` if the stream is too long or its header is damaged.
        """
        self._seen += len(chunk)
        if self._seen > self._size:
            raise Corruption(f"an incoming snapshot of {self._size} bytes has at least {self._seen}")
        if self.header is not None:
            return chunk
        self._front += chunk
        if len(self._front) < HEADER_LENGTH.size:
            return b""
        (length,) = HEADER_LENGTH.unpack_from(self._front)
        if length > HEADER_BYTES_MAX:
            raise Corruption(f"an incoming snapshot has a header of {length} bytes; the limit is {HEADER_BYTES_MAX}")
        end = HEADER_LENGTH.size + length
        if len(self._front) < end:
            return b""
        try:
            self.header = unseal(bytes(self._front[HEADER_LENGTH.size : end]), Checkpoint)
        except ValueError as error:
            raise Corruption(f"the header of an incoming snapshot is damaged: {error}") from error
        return bytes(self._front[end:])

    def complete(self) -> Checkpoint:
        """Returns the header after the last chunk. Raises: `Corruption` if bytes are missing."""
        if self.header is None or self._seen != self._size:
            raise Corruption(f"an incoming snapshot of {self._size} bytes ended after {self._seen}")
        return self.header
