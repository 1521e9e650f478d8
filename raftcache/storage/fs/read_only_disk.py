"""The `Disk` of offline tools that inspect a data directory.

It works on a read-only mount, and cannot change any file.
"""

import errno
import os
import stat

from raftcache.storage.fs.disk import OsDisk, OsFile


class ReadOnlyDisk(OsDisk):
    """A `Disk` on the real file system that raises `OSError` for every write."""

    def open(self, path: str, *, create: bool = False) -> OsFile:
        """Opens an existing regular file for reading, and ignores `create`. Raises: `OSError`."""
        # Reading a pipe or a device in place of a file might never end.
        if not stat.S_ISREG(os.stat(path).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", path)
        return OsFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def rename(self, source: str, target: str) -> None:
        raise _refusal(source)

    def unlink(self, path: str) -> None:
        raise _refusal(path)

    def mkdir(self, path: str) -> None:
        raise _refusal(path)

    def rmdir(self, path: str) -> None:
        raise _refusal(path)


def _refusal(path: str) -> OSError:
    return OSError(errno.EROFS, "this tool only reads", path)
