"""A snapshot in a temporary file: a copy of a checkpoint that is sent, has been received, or will replace its source.

    snapshot-<n>/data.mdb       deleted at the next start, unless it has become the replica's database

A snapshot is sent as one stream: the length of its header (u32, little-endian), the header, and the file. The header is
a `Checkpoint` as JSON with a checksum.

Rules of this file:
- All I/O goes through `Disk`, so the simulator can crash at the same steps that production takes.
- A failed sync raises `SyncFailed`, because it must end the process.
"""

import errno
import struct
from collections.abc import Callable

from raftcache.errors import Corruption, RaftCacheError, StorageFull, Unavailable
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.fs.disk import Disk
from raftcache.storage.fs.mirrored import seal, unseal
from raftcache.storage.state.digest import BlockDigest
from raftcache.storage.state.manifest import DATA_FILE, Checkpoint, fatal_on_error, sync_directory

CHUNK_BYTES = 512 << 10
"""The size of one chunk of a snapshot. Each costs a hop to a thread, and about 0.5 ms of the event loop."""

SYNC_EVERY_BYTES = 8 << 20
"""The bytes written to a large file between two syncs. Each sync can delay the WAL's fdatasync by up to 80 ms at 100
MB/s.
"""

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


class SnapshotDraft:
    """A temporary file to which a snapshot is being written. One thread at a time writes it."""

    def __init__(self, disk: Disk, directory: str) -> None:
        """Creates the new `directory` with an empty data file in it. Raises: `OSError`."""
        self.directory = directory
        self.path = f"{directory}/{DATA_FILE}"
        self.digest = BlockDigest()
        """The running digest of the bytes in the file."""
        self.unsynced = 0
        """The bytes appended since the last sync began. The code that starts a sync resets it."""
        self._disk = disk
        disk.mkdir(directory)
        self._file = disk.open(self.path, create=True)

    def append(self, data: bytes) -> None:
        """Appends `data` to the file, without a sync. Raises: `OSError`."""
        self._file.pwrite(data, self.digest.size)
        self.digest.update(data)
        self.unsynced += len(data)

    def sync(self) -> None:
        """Makes all bytes that were appended so far durable. Raises: `SyncFailed`."""
        with fatal_on_error(self.path):
            self._file.fdatasync()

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
    """A complete, verified and synced snapshot in a temporary file, which can be sent or installed."""

    def __init__(
        self,
        disk: Disk,
        draft: SnapshotDraft,
        checkpoint: Checkpoint,
        indexes: StateIndexes,
        remove: Callable[[str], None],
    ) -> None:
        """Wraps the sealed `draft`, which holds `checkpoint`. `remove` deletes a directory in the background."""
        self.checkpoint = checkpoint
        self.indexes = indexes
        self.meta = checkpoint.meta
        self.directory = draft.directory
        self.size = draft.digest.size
        self.digest = draft.digest.digest()
        self.damage = ""
        """A description of the damage that a reader has found in the file, or "". A damaged file is not sent again."""
        self._disk = disk
        self._remove = remove

    def reader(self) -> "SnapshotReader":
        """Opens the snapshot for sending it to one replica. Raises: `RaftCacheError` if it cannot be opened."""
        try:
            return SnapshotReader(self._disk, self)
        except OSError as error:
            raise storage_error(error, action=f"{self.directory} cannot be opened") from error

    def discard(self) -> None:
        """Deletes the file in the background. Readers that have it open can go on."""
        self._remove(self.directory)


class SnapshotReader:
    """Reads a snapshot as the chunks to send to another replica: first its header, then its file."""

    def __init__(self, disk: Disk, snapshot: SnapshotFile) -> None:
        header = seal(snapshot.checkpoint)
        self._head = HEADER_LENGTH.pack(len(header)) + header
        self._snapshot = snapshot
        self._path = f"{snapshot.directory}/{DATA_FILE}"
        self._file = disk.open(self._path)
        self._found = BlockDigest()
        self.meta = snapshot.meta
        self.digest = snapshot.digest
        """The digest of the snapshot's file, which the receiver compares with what it has written."""
        self.size = len(self._head) + snapshot.size
        """The total bytes of all chunks."""

    def chunk(self) -> bytes:
        """Returns the next chunk of the snapshot, or no bytes at the end.

        Raises: `Corruption` if the file cannot be read or has changed.
        """
        if self._head:
            data, self._head = self._head, b""
            return data
        snapshot, found = self._snapshot, self._found
        try:
            data = self._file.pread(CHUNK_BYTES, found.size)
        except OSError as error:
            snapshot.damage = f"{self._path} cannot be read: {error.strerror}"
            raise Corruption(snapshot.damage) from error
        found.update(data)
        if (not data or found.size >= snapshot.size) and found.digest() != self.digest:
            snapshot.damage = f"{self._path} has changed since it was verified"
            raise Corruption(snapshot.damage)
        return data

    def close(self) -> None:
        """Closes the file. Further calls do nothing."""
        self._file.close()


class SnapshotStreamParser:
    """Splits a received snapshot stream into its header and its file, and checks the announced size."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._seen = 0
        self._front = bytearray()
        self._header: Checkpoint | None = None

    def feed(self, chunk: bytes) -> bytes:
        """Consumes the next chunk of an arriving snapshot, and returns the part of it that is data rather than header.

        Raises: `Corruption` if the stream is too long or its header is damaged.
        """
        self._seen += len(chunk)
        if self._seen > self._size:
            raise Corruption(f"an incoming snapshot of {self._size} bytes has at least {self._seen}")
        if self._header is not None:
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
            self._header = unseal(bytes(self._front[HEADER_LENGTH.size : end]), Checkpoint)
        except ValueError as error:
            raise Corruption(f"the header of an incoming snapshot is damaged: {error}") from error
        return bytes(self._front[end:])

    def complete(self) -> Checkpoint:
        """Returns the header after the last chunk. Raises: `Corruption` if bytes are missing."""
        if self._header is None or self._seen != self._size:
            raise Corruption(f"an incoming snapshot of {self._size} bytes ended after {self._seen}")
        return self._header
