"""The checkpoint directories of one replica: writing, publishing, reading and pruning them.

    checkpoints/<index>-<term>/{state,header.json}    complete, verified and durable
    checkpoints/draft-<n>/...                         being written; deleted at the next start
    checkpoints/old-<n>/...                           being removed; deleted at the next start

Rules of this file:
- All I/O goes through `Disk`, so the simulator can crash at the same steps that production takes.
- A draft is published in this order: sync and close the state file, verify it (the caller does), sync the header, sync
  the draft's directory, *rename*, sync the parent. Before the rename the checkpoint does not exist, and after it all of
  it does.
- A checkpoint is renamed before it is removed, so a half-removed one never appears under its name.
- A failed sync raises `SyncFailed`, because it must end the process.

Only the event loop uses the `CheckpointTable`. One thread at a time writes a draft.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass

from raftcache.errors import Corruption, RaftCacheError, StorageFull
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.fs.disk import Disk, DiskFile, make_directory, make_durable_directory, read_file, remove_tree
from raftcache.storage.fs.small_files import RESOURCE_ERRNOS
from raftcache.storage.state.checkpoint_check import CheckpointCheck
from raftcache.storage.state.checkpoint_file import (
    HEADER_BYTES_MAX,
    HEADER_FILE,
    STATE_FILE,
    STREAM_LENGTH,
    BlockDigest,
    CheckpointHeader,
    decode_header,
    directory_name,
    parse_directory_name,
)

CHUNK_BYTES = 512 << 10
"""The size of one chunk of a snapshot. Each costs a hop to a thread, and about 0.5 ms of the event loop."""

READ_BYTES = 1 << 20
"""The size of the pieces in which checkpoint files are copied and digested. It equals one block of the digest."""

SYNC_EVERY_BYTES = 8 << 20
"""A draft is synced after this many bytes, so the WAL's fdatasync waits behind it for at most 80 ms at 100 MB/s."""

_DRAFT = "draft-"
_OLD = "old-"

OnDamage = Callable[[str, str], None]
"""A callback that receives the path of a damaged file that is no longer used, and a description of the damage."""


class SyncFailed(RaftCacheError):
    """Raised when an fsync fails. The disk's content is then unknown, so the process must exit and never retry."""

    reason = "SYNC_FAILED"


def storage_error(error: OSError, *, action: str) -> RaftCacheError:
    """Translates an `OSError` on a snapshot's files into `StorageFull` if the disk is full, and into `Corruption`
    otherwise.
    """
    message = f"{action}: {error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageFull(message)
    return Corruption(f"{message}; check the disk")


@dataclass(slots=True)
class KnownCheckpoint:
    """An entry of the `CheckpointTable`: the header of a finished checkpoint (a snapshot of the replica's state on
    disk), and how many readers have it open.
    """

    header: CheckpointHeader
    readers: int = 0
    """The number of open `CheckpointReader`s. The checkpoint is not pruned while there are any."""


class CheckpointDraft:
    """A checkpoint (a snapshot of the replica's state on disk) that is still being written.

    `publish` makes it visible; `discard` or a crash removes it.
    """

    def __init__(self, disk: Disk, parent: str, number: int, *, sync_inline: bool) -> None:
        self._disk = disk
        self._parent = parent
        self.directory = f"{parent}/{_DRAFT}{number}"
        self.state_path = f"{self.directory}/{STATE_FILE}"
        self.digest = BlockDigest()
        """The running digest of the bytes in the state file."""
        self.unsynced = 0
        """The bytes appended since the last sync began. The code that starts a sync resets it."""
        self.verified = False
        """Whether `read_back` has run to its end with the right digest. Its caller sets this."""
        self._synced_bytes = 0
        self._discarded = False
        self._sync_inline = sync_inline
        disk.mkdir(self.directory)
        self.file: DiskFile = disk.open(self.state_path, create=True)

    def append(self, data: bytes | memoryview) -> None:
        """Appends `data` to the data file of this unfinished snapshot.

        If the draft was created with `sync_inline`, it also syncs every `SYNC_EVERY_BYTES`.

        Raises: `OSError`, `SyncFailed`.
        """
        self.file.pwrite(data, self.digest.size)
        self.digest.update(data)
        self.unsynced += len(data)
        if self._sync_inline and self.unsynced >= SYNC_EVERY_BYTES:
            self.unsynced = 0
            self.sync()

    def sync(self) -> None:
        """Makes all bytes that were appended so far durable. Raises: `SyncFailed`."""
        size = self.digest.size
        self._sync(self.file)
        self._synced_bytes = size

    def read_back(self, header: CheckpointHeader, wait: Callable[[], None]) -> Iterator[bytes]:
        """Yields the data file of this unfinished snapshot in blocks as read from the disk, and checks it against the
        digest in `header`.

        It may run while the file is still being written: it calls `wait` until the next block is synced.

        Raises: `OSError`; `Corruption` at the end if the digest differs, or as soon as the draft is discarded.
        """
        found, uncached = BlockDigest(), 0
        with closing(self._disk.open(self.state_path)) as file:
            for lo in range(0, header.state_bytes, READ_BYTES):
                hi = min(lo + READ_BYTES, header.state_bytes)
                while self._synced_bytes < hi:
                    if self._discarded:
                        raise Corruption(f"{self.state_path} was discarded")
                    wait()
                if uncached < hi:
                    uncached = self._synced_bytes
                    file.drop_cache(uncached)
                block = file.pread(hi - lo, lo)
                found.update(block)
                yield block
        if found.digest() != header.digest:
            raise Corruption(
                f"{self.state_path}: read back with digest {found.digest().hex()}, not {header.digest.hex()}"
            )

    def digest_existing_file(self) -> None:
        """Computes the digest of this unfinished snapshot's data file, when a child process wrote it instead of
        `append`.

        Raises: `OSError`.
        """
        assert self.digest.size == 0, f"{self.digest.size} bytes were appended here"
        while block := self.file.pread(READ_BYTES, self.digest.size):
            self.digest.update(block)

    def seal(self) -> None:
        """Syncs and closes the snapshot's completely written data file.

        It also drops its cached pages, so that the verifier reads from the disk.

        Raises: `SyncFailed`.
        """
        self.sync()
        self.file.drop_cache()
        self.file.close()

    def publish(self, header: CheckpointHeader) -> None:
        """Writes `header`, and durably renames the temporary directory of this synced and verified snapshot to its
        final name, from which moment the snapshot exists.

        Raises: `OSError`, `SyncFailed`.
        """
        assert header.state_bytes == self.digest.size, (
            f"header says {header.state_bytes}, drafted {self.digest.size} bytes"
        )
        file = self._disk.open(f"{self.directory}/{HEADER_FILE}", create=True)
        try:
            file.pwrite(header.encode(), 0)
            self._sync(file)
        finally:
            file.close()
        self._sync_directory(self.directory)
        target = f"{self._parent}/{directory_name(header.meta)}"
        if self._disk.exists(target):
            # Only a damaged checkpoint is ever replaced, so a crash between the two renames loses nothing.
            retire_checkpoint(self._disk, self._parent, directory_name(header.meta))
        self._disk.rename(self.directory, target)
        self._sync_directory(self._parent)

    def discard(self) -> None:
        """Deletes the files of this unfinished snapshot. It never raises: the next start deletes whatever is left."""
        self._discarded = True
        self.file.close()
        try:
            remove_tree(self._disk, self.directory)
        except OSError:
            pass

    def _sync(self, file: DiskFile) -> None:
        """Makes `file` durable with fdatasync. Raises: `SyncFailed`, after which the process must exit."""
        try:
            file.fdatasync()
        except OSError as error:
            raise SyncFailed(f"{self.directory}: fdatasync: {error}") from error

    def _sync_directory(self, path: str) -> None:
        """Makes the names in the directory `path` durable. Raises: `SyncFailed`, after which the process must exit."""
        try:
            self._disk.fsync_directory(path)
        except OSError as error:
            raise SyncFailed(f"{path}: fsync: {error}") from error


class CheckpointTable:
    """The list of one replica's checkpoints, which are the snapshots of its state on disk.

    Call `sweep` once before any other method.
    """

    def __init__(self, disk: Disk, directory: str, on_damage: OnDamage = lambda path, found: None) -> None:
        self.on_damage = on_damage
        self._disk = disk
        self.directory = directory
        self._known: list[KnownCheckpoint] = []
        """The checkpoints with an intact header, newest first. Their state files are checked when they are read."""
        self._drafts = 0
        self.refused: dict[str, str] = {}
        """A description of each checkpoint that was found damaged, by directory name.

        It is reported if no intact one is left.
        """

    def sweep(self) -> None:
        """Loads the list of checkpoints (snapshots of the replica's state) from disk, and deletes those that a crash
        left half written or half removed.

        Raises: `OSError`; `UnsupportedVersion` for a newer release's checkpoint, which must be kept rather than
        replaced.
        """
        make_durable_directory(self._disk, self.directory)
        self._known.clear()
        for name in self._disk.listdir(self.directory):
            if parse_directory_name(name) is None:
                remove_tree(self._disk, f"{self.directory}/{name}")
                continue
            try:
                self._known.append(KnownCheckpoint(self._read_header(name)))
            except (Corruption, FileNotFoundError) as error:
                self.refused[name] = str(error)
                self.on_damage(f"{self.directory}/{name}", str(error))
        self._known.sort(key=lambda known: (known.header.meta.index, known.header.meta.term), reverse=True)

    def _read_header(self, name: str) -> CheckpointHeader:
        """Reads and verifies the `header.json` of the snapshot in the directory `name`.

        Raises: `Corruption`, also if it describes another index or term than the name; `UnsupportedVersion`; `OSError`.
        """
        path = f"{self.directory}/{name}/{HEADER_FILE}"
        header = decode_header(read_file(self._disk, path), source=path)
        if directory_name(header.meta) != name:
            raise Corruption(f"{path} describes {directory_name(header.meta)}; the checkpoint is not used")
        return header

    def newest(self) -> CheckpointHeader | None:
        """Returns the header of the newest checkpoint (a snapshot of the replica's state on disk) that is not known to
        be damaged, or None.
        """
        return self._known[0].header if self._known else None

    def find(self, meta: SnapshotMeta) -> CheckpointHeader | None:
        """Returns the header of the checkpoint (a snapshot of the replica's state on disk) with the index and term of
        `meta`, or None.
        """
        known = self._find(meta)
        return known.header if known else None

    def _find(self, meta: SnapshotMeta) -> KnownCheckpoint | None:
        """Returns the table's entry for the snapshot on disk that has the index and term of `meta`, or None."""
        for known in self._known:
            if (known.header.meta.index, known.header.meta.term) == (meta.index, meta.term):
                return known
        return None

    def state_path(self, header: CheckpointHeader) -> str:
        """Returns the path of the file that holds the data of the snapshot which `header` describes."""
        return f"{self.directory}/{directory_name(header.meta)}/{STATE_FILE}"

    def draft(self, *, sync_inline: bool = True) -> CheckpointDraft:
        """Creates a temporary directory for a new checkpoint (a snapshot of the replica's state on disk), and returns
        the object that writes it.

        With `sync_inline`, its `append` syncs periodically.

        Raises: `OSError`.
        """
        self._drafts += 1
        make_directory(self._disk, self.directory)
        return CheckpointDraft(self._disk, self.directory, self._drafts, sync_inline=sync_inline)

    def add(self, header: CheckpointHeader) -> None:
        """Adds a checkpoint (a snapshot of the replica's state on disk) that has just become durable to the list of
        usable ones.
        """
        self.refused.pop(directory_name(header.meta), None)
        self._known = [known for known in self._known if known.header.meta != header.meta]
        self._known.append(KnownCheckpoint(header))
        self._known.sort(key=lambda known: (known.header.meta.index, known.header.meta.term), reverse=True)

    def refuse(self, header: CheckpointHeader, found: str) -> None:
        """Marks a checkpoint (a snapshot of the replica's state on disk) as damaged, so that it is never used again,
        and reports the description `found`.

        Its files stay as evidence until old checkpoints are next removed.
        """
        self._known = [known for known in self._known if known.header is not header]
        self.refused[directory_name(header.meta)] = found
        self.on_damage(f"{self.directory}/{directory_name(header.meta)}", found)

    def check(self, header: CheckpointHeader) -> CheckpointCheck:
        """Returns a new incremental check that rereads the files of the snapshot `header`, to find silent disk
        damage.
        """
        return CheckpointCheck(self._disk, f"{self.directory}/{directory_name(header.meta)}", header)

    def retire_superseded(self) -> list[str]:
        """Renames all damaged checkpoints (snapshots on disk), and all that are older than the newest and that nobody
        is reading, for removal.

        Returns the renamed directories, which the caller deletes later.

        Raises: `OSError`.
        """
        if not self._known:
            return []
        newest = self._known[0]
        keep = {directory_name(known.header.meta) for known in self._known if known is newest or known.readers}
        self._known = [known for known in self._known if directory_name(known.header.meta) in keep]
        removed = []
        for name in self._disk.listdir(self.directory):
            position = parse_directory_name(name)
            # A checkpoint newer than the newest known one was just published by a task whose continuation has not run
            # yet.
            older = position is not None and position < (newest.header.meta.index, newest.header.meta.term)
            if name.startswith(_OLD):
                removed.append(f"{self.directory}/{name}")
            elif name not in keep and (older or name in self.refused):
                self.refused.pop(name, None)
                removed.append(retire_checkpoint(self._disk, self.directory, name))
        return removed

    def blocks(self, header: CheckpointHeader) -> Iterator[bytes]:
        """Yields the data file of the snapshot that `header` describes, in blocks.

        Raises: `Corruption` after the last block if the digest differs. So the caller must not use the data before the
        iteration has ended.
        """
        yield from checked_blocks(self._disk, self.state_path(header), size=header.state_bytes, digest=header.digest)

    def reader(self, header: CheckpointHeader, *, on_closed: Callable[[], None]) -> "CheckpointReader":
        """Opens a checkpoint (a snapshot of the replica's state on disk) for sending to another replica, and keeps it
        from being deleted until the reader is closed.

        `on_closed` is called then.

        Raises: `Corruption` if the state file has the wrong size or cannot be opened.
        """
        known = self._find(header.meta)
        assert known is not None, f"checkpoint {directory_name(header.meta)} is not in the table"
        path = self.state_path(header)
        try:
            file = _open_sized(self._disk, path, header.state_bytes)
        except Corruption as damage:
            if getattr(damage.__cause__, "errno", 0) not in RESOURCE_ERRNOS:
                self.refuse(header, damage.message)
            raise

        def release() -> None:
            file.close()
            known.readers -= 1
            if outgoing.damage and self.find(header.meta) is header:
                self.refuse(header, outgoing.damage)
            on_closed()

        known.readers += 1
        outgoing = CheckpointReader(file, path, header, release)
        return outgoing


class CheckpointReader:
    """Reads a snapshot on disk as the chunks to send to another replica: first its header, then its data file.

    It implements `OutgoingCheckpoint`.
    """

    def __init__(self, file: DiskFile, path: str, header: CheckpointHeader, release: Callable[[], None]) -> None:
        self._file = file
        self._path = path
        self._release: Callable[[], None] | None = release
        self._position = 0
        self._found = BlockDigest()
        self._state_bytes = header.state_bytes
        self.damage = ""
        """A description of any damage found while reading, or empty. A damaged checkpoint must not be sent again."""
        encoded = header.encode()
        self._head = STREAM_LENGTH.pack(len(encoded)) + encoded
        self.meta = header.meta
        self.digest = header.digest
        self.size = len(self._head) + header.state_bytes

    def chunk(self) -> bytes:
        """Returns the next chunk of the snapshot, or no bytes at the end.

        Raises: `Corruption` if the file cannot be read.
        """
        if self._head:
            data, self._head = self._head, b""
            return data
        try:
            data = self._file.pread(CHUNK_BYTES, self._position)
        except OSError as error:
            self.damage = f"{self._path} cannot be read: {error.strerror}"
            raise storage_error(error, action=f"{self._path} at {self._position}") from error
        self._position += len(data)
        self._found.update(data)
        if (not data or self._position >= self._state_bytes) and self._found.digest() != self.digest:
            self.damage = f"{self._path} fails its digest"
        return data

    def close(self) -> None:
        """Ends the sending of this snapshot, so that its files may be deleted once there is a newer one.

        Further calls do nothing.
        """
        if self._release is not None:
            release, self._release = self._release, None
            release()


class CheckpointStreamParser:
    """Splits a received snapshot stream into its checkpoint header and its state file, and checks the announced
    size.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._seen = 0
        self._front = bytearray()
        self.header: CheckpointHeader | None = None

    def feed(self, chunk: bytes) -> bytes:
        """Consumes the next chunk of an arriving snapshot, and returns the part of it that is data rather than header.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        self._seen += len(chunk)
        if self._seen > self._size:
            raise Corruption(f"an incoming checkpoint of {self._size} bytes has at least {self._seen}")
        if self.header is not None:
            return chunk
        self._front += chunk
        if len(self._front) < STREAM_LENGTH.size:
            return b""
        (length,) = STREAM_LENGTH.unpack_from(self._front)
        if length > HEADER_BYTES_MAX:
            raise Corruption(
                f"an incoming checkpoint has a header of {length} bytes, at most {HEADER_BYTES_MAX} are legal"
            )
        end = STREAM_LENGTH.size + length
        if len(self._front) < end:
            return b""
        self.header = decode_header(bytes(self._front[STREAM_LENGTH.size : end]), source="an incoming checkpoint")
        if self.header.state_bytes != self._size - end:
            raise Corruption(
                f"an incoming checkpoint of {self._size} bytes says it has {end} + {self.header.state_bytes}"
            )
        return bytes(self._front[end:])

    def complete(self) -> CheckpointHeader:
        """Returns the header of a received snapshot, once its last chunk has been fed.

        Raises: `Corruption` if bytes are missing.
        """
        if self.header is None or self._seen != self._size:
            raise Corruption(f"an incoming checkpoint of {self._size} bytes ended after {self._seen}")
        return self.header


def checked_blocks(disk: Disk, path: str, *, size: int, digest: bytes) -> Iterator[bytes]:
    """Yields a file in blocks, and verifies it.

    Raises: `Corruption` before the first block if the size differs, or after the last block if the digest differs.
    """
    file = _open_sized(disk, path, size)
    found = BlockDigest()
    try:
        while found.size < size:
            block = file.pread(min(READ_BYTES, size - found.size), found.size)
            if not block:
                raise Corruption(f"{path} ended at {found.size} of {size} bytes while it was read")
            found.update(block)
            yield block
    except OSError as error:
        raise storage_error(error, action=f"{path} at {found.size}") from error
    finally:
        file.close()
    if found.digest() != digest:
        raise Corruption(f"{path}: digest {found.digest().hex()}, written as {digest.hex()}: the file is damaged")


def _open_sized(disk: Disk, path: str, size: int) -> DiskFile:
    """Opens and returns the file at `path`.

    Raises: `Corruption` if it cannot be opened or does not have exactly `size` bytes.
    """
    try:
        file = disk.open(path)
    except OSError as error:
        raise storage_error(error, action=path) from error
    if file.size() != size:
        found = file.size()
        file.close()
        raise Corruption(f"{path} has {found} bytes, written were {size}: the file is damaged")
    return file


def retire_checkpoint(disk: Disk, parent: str, name: str) -> str:
    """Renames the directory `name` of an obsolete or damaged snapshot to an `old-<n>` name, which is never read and is
    deleted at the next start.

    Returns the new path.

    Raises: `OSError`.
    """
    number = 1
    while disk.exists(f"{parent}/{_OLD}{number}"):
        number += 1
    disk.rename(f"{parent}/{name}", f"{parent}/{_OLD}{number}")
    return f"{parent}/{_OLD}{number}"
