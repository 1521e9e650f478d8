"""The file system interface of the storage layer, its real implementation, and helpers for durable writes.

Rules of this file:
- Each method is the unbuffered system call of the same name. Data is in the page cache after `pwrite`, and on the disk
  after `fdatasync`. A file's name is durable only after `fsync_directory` of its directory.
- Errors are plain `OSError`s, and the caller decides what they mean. Most are fatal; see `exit_process`.
- Paths are plain strings, separated by "/".

The simulator has the second implementation, which loses unsynced writes in a crash.

Caveat: after a failed `fdatasync` the kernel marks the pages as clean. The page cache still shows the data, the disk
lacks it, and the next `fdatasync` succeeds (measured on ext4; "fsyncgate", 2018). So a failed sync must never be
retried, and recovery calls `drop_cache` before it reads.
"""

import errno
import fcntl
import mmap
import os
import signal
from contextlib import closing
from typing import NoReturn, Protocol

from raftcache.errors import Corruption

Buffer = bytes | bytearray | memoryview

PAGE_BYTES = 4096
"""The unit in which the kernel reads a file, or fails to read it. A write to only a part of a page that is not cached
waits until that page has been read. A file system that was formatted with larger blocks reads whole blocks.
"""

ZERO_FILL_CHUNK_BYTES = 1 << 20
"""Zeros are synced in pieces of this size, so that filling a segment never queues more than about 10 ms
of writes (at 100 MB/s) ahead of the log's own fdatasync.
"""

_ZEROS = bytes(64 << 10)
"""The zeros of one write. A larger write becomes a larger folio in the page cache, which makes later syncs slower."""


class DiskFile(Protocol):
    """An open file with unbuffered positional reads and writes. Offsets and sizes are in bytes."""

    def pwrite(self, data: Buffer, offset: int) -> None:
        """Writes all of `data` at `offset`. After an `OSError`, any part of it may have been written."""

    def pread(self, length: int, offset: int) -> bytes:
        """Reads `length` bytes at `offset`. It returns fewer only at the end of the file."""
        ...

    def pread_uncached(self, length: int, offset: int) -> bytes:
        """Reads like `pread`, but from the disk, and leaves the page cache as it is. Dirty pages are written first.
        `length` and `offset` must be multiples of 4096. Unlike `drop_cache`, it also works for memory-mapped pages.
        """
        ...

    def fdatasync(self) -> None:
        """Makes the data and size durable. After an error the content is unknown, and no retry is allowed."""

    def size(self) -> int:
        """Returns the file's size in bytes."""

    def truncate(self, size: int) -> None:
        """Sets the file's size to `size` bytes, and drops any data beyond that."""

    def allocate(self, size: int) -> None:
        """Grows the file to at least `size`, and reserves space, so that writes below it cannot fail with ENOSPC."""

    def drop_cache(self, end: int = 0) -> None:
        """Drops the file's clean pages from the page cache, so that the next read comes from the disk.

        A nonzero `end` limits this to the bytes below it. Dirty pages stay.
        """

    def lock(self) -> bool:
        """Returns whether it could lock the file exclusively at once. The lock ends with `close` or the process."""
        ...

    def close(self) -> None: ...


class Disk(Protocol):
    """A file system. Creating, renaming and unlinking are durable only after `fsync_directory` of the parent."""

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        """Opens a file for reading and writing. Raises: `FileNotFoundError` if it is missing and `create` is false."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Renames `source` to `target` atomically, and replaces `target` if it exists."""

    def unlink(self, path: str) -> None:
        """Deletes the file at `path`. That is durable only after `fsync_directory` of its parent."""

    def mkdir(self, path: str) -> None:
        """Creates a directory. Raises: `FileExistsError`, or `FileNotFoundError` if its parent is missing."""

    def rmdir(self, path: str) -> None:
        """Deletes the empty directory at `path`."""

    def listdir(self, path: str) -> list[str]:
        """Returns the sorted names in a directory. Raises: `FileNotFoundError`, `NotADirectoryError`."""
        ...

    def fsync_directory(self, path: str) -> None:
        """Makes all creations, renames and deletions of names in the directory `path` durable."""

    def exists(self, path: str) -> bool:
        """Returns whether there is a file or directory at `path`."""

    def free_bytes(self, path: str) -> int:
        """Returns the bytes that an unprivileged process may still write on the file system of `path`."""
        ...


# --- The real file system ---------------------------------------------------------------------------------------------


class OsFile:
    """A `DiskFile` on a real file descriptor. It buffers nothing, and must be closed explicitly."""

    __slots__ = ("_descriptor", "path")

    def __init__(self, path: str, descriptor: int) -> None:
        self.path = path
        self._descriptor = descriptor

    def pwrite(self, data: Buffer, offset: int) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        if written == len(data):
            return
        rest = memoryview(data)[written:]
        while rest:
            offset += written
            written = os.pwrite(self._descriptor, rest, offset)
            if written == 0:
                raise OSError(errno.EIO, "pwrite wrote nothing", self.path)
            rest = rest[written:]

    def pread(self, length: int, offset: int) -> bytes:
        data = os.pread(self._descriptor, length, offset)
        if len(data) == length or not data:
            return data
        # A signal or a 2 GiB limit may cut a read short; only an empty read is the end of the file.
        parts = [data]
        got = len(data)
        while got < length:
            data = os.pread(self._descriptor, length - got, offset + got)
            if not data:
                break
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def pread_uncached(self, length: int, offset: int) -> bytes:
        """Reads with O_DIRECT, or from the page cache if the file system does not support that."""
        flags = fcntl.fcntl(self._descriptor, fcntl.F_GETFL)
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, flags | os.O_DIRECT)
            # O_DIRECT needs a buffer that is aligned to a page.
            with mmap.mmap(-1, length) as buffer:
                return buffer[: os.preadv(self._descriptor, [buffer], offset)]
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        finally:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, flags)
        return self.pread(length, offset)

    def fdatasync(self) -> None:
        os.fdatasync(self._descriptor)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def allocate(self, size: int) -> None:
        os.posix_fallocate(self._descriptor, 0, size)

    def drop_cache(self, end: int = 0) -> None:
        os.posix_fadvise(self._descriptor, 0, end, os.POSIX_FADV_DONTNEED)

    def lock(self) -> bool:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class OsDisk:
    """The `Disk` of production, which uses the host's real file systems."""

    __slots__ = ()

    def open(self, path: str, *, create: bool = False) -> OsFile:
        """Opens a file. A newly created one is accessible only to its owner."""
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        # 0o600: the log holds the users' data.
        return OsFile(path, os.open(path, flags, 0o600))

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def mkdir(self, path: str) -> None:
        """Creates a directory that is accessible only to its owner."""
        os.mkdir(path, 0o700)

    def rmdir(self, path: str) -> None:
        os.rmdir(path)

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def fsync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def exists(self, path: str) -> bool:
        """Returns whether `path` exists, even as a broken symbolic link."""
        return os.path.lexists(path)

    def free_bytes(self, path: str) -> int:
        usage = os.statvfs(path)
        return usage.f_bavail * usage.f_frsize


# --- Helpers ----------------------------------------------------------------------------------------------------------


def exit_process(reason: str) -> NoReturn:
    """Prints `reason` and ends the process at once, with status 70 (EX_SOFTWARE).

    It is the response to a fatal I/O error.

    No cleanup runs. A reply after a failed fsync would be false, and a retried fsync would succeed without the data. A
    supervisor restarts the node, which then reads what the disk really holds.
    """
    # The write blocks if nobody reads standard error. SIGALRM then ends the process anyway.
    signal.alarm(1)
    os.write(2, f"raftcache: fatal error, exiting: {reason}\n".encode())
    os._exit(70)


def zero_fill(file: DiskFile, size: int) -> None:
    """Allocates the first `size` bytes of `file`, and durably fills them with zeros.

    Blocks that are only allocated are "unwritten extents": the first write to each costs a journal commit in the next
    fdatasync (measured: 218 instead of 101 us per batch). Filling them pays that cost ahead of time.
    """
    file.allocate(size)
    for offset in range(0, size, ZERO_FILL_CHUNK_BYTES):
        for at in range(offset, min(offset + ZERO_FILL_CHUNK_BYTES, size), len(_ZEROS)):
            file.pwrite(_ZEROS[: size - at], at)
        file.fdatasync()


def read_file(disk: Disk, path: str) -> bytes:
    """Returns a whole file as read from the disk, bypassing the page cache.

    Raises: `FileNotFoundError`; `Corruption` if the disk cannot read it.
    """
    file = disk.open(path)
    try:
        file.drop_cache()
        return file.pread(file.size(), 0)
    except OSError as error:
        if error.errno == errno.EIO:
            raise Corruption(f"{path} cannot be read: {error.strerror}", metadata={"file": path}) from error
        raise
    finally:
        file.close()


def write_file_atomically(disk: Disk, path: str, data: Buffer) -> None:
    """Durably replaces the file at `path` by `data`. After a crash it has the old or the new content, never a mixture.

    An interrupted call may leave a ".tmp" file behind.

    Raises: `OSError`; the caller decides whether that is fatal.
    """
    disk.rename(write_temporary_file(disk, path, data), path)
    disk.fsync_directory(parent_of(path))


def write_temporary_file(disk: Disk, path: str, data: Buffer) -> str:
    """Writes and syncs a file that is to replace `path`, and returns its path. Raises: `OSError`."""
    temporary = path + ".tmp"
    with closing(disk.open(temporary, create=True)) as file:
        file.truncate(0)
        file.pwrite(data, 0)
        file.fdatasync()
    return temporary


def make_directory(disk: Disk, path: str) -> None:
    """Creates the directory `path` durably, unless it exists. Its parent must exist."""
    if not disk.exists(path):
        disk.mkdir(path)
        disk.fsync_directory(parent_of(path))


def make_durable_directory(disk: Disk, path: str) -> None:
    """Creates the directory `path` if it is missing, and always syncs both it and its parent.

    A killed process may have left directory entries there that are visible but not synced. A power cut would lose them,
    and all later data that depends on them.
    """
    if not disk.exists(path):
        disk.mkdir(path)
    disk.fsync_directory(parent_of(path))
    disk.fsync_directory(path)


def remove_tree(disk: Disk, path: str) -> None:
    """Deletes `path` and everything below it, durably."""
    _remove(disk, path)
    disk.fsync_directory(parent_of(path))


def _remove(disk: Disk, path: str) -> None:
    """Deletes the file or directory `path` and everything below it, without a sync."""
    try:
        names = disk.listdir(path)
    except NotADirectoryError:
        disk.unlink(path)
        return
    for name in names:
        _remove(disk, f"{path}/{name}")
    disk.rmdir(path)


def parent_of(path: str) -> str:
    """Returns the directory that contains `path`, or "." for a bare name."""
    return os.path.dirname(path) or "."
