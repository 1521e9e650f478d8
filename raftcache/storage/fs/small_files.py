"""Small files that are read only at startup.

The running node remembers their content, so that the scrub can repair them.
"""

import errno

from raftcache.errors import Corruption
from raftcache.storage.fs.disk import Disk, read_file, write_file_atomically

RESOURCE_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""The errors that mean a lack of file descriptors or memory. A read that fails with one says nothing about the file."""


class SmallFiles:
    """The expected content of a data directory's small files, such as its identity."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._contents: dict[str, bytes] = {}

    def write(self, path: str, content: bytes) -> None:
        """Replaces a file atomically and durably, and remembers its content. Raises: `OSError`."""
        # After a failure the file may have either content.
        self._contents.pop(path, None)
        write_file_atomically(self._disk, path, content)
        self.remember(path, content)

    def remember(self, path: str, content: bytes) -> None:
        """Remembers the content of an existing file that the caller has verified."""
        self._contents[path] = content

    def suspects(self) -> list[str]:
        """Returns the paths of the files that differ from their remembered content.

        It may run in a thread, so a listed file may just have been rewritten. `repair` checks it again.
        """
        return [path for path, content in self._contents.copy().items() if differs(self._disk, path, content)]

    def repair(self, path: str) -> bool:
        """Rewrites a file if it differs from its remembered content, and returns whether it did. Raises: `OSError`."""
        content = self._contents.get(path)
        if content is None or not differs(self._disk, path, content):
            return False
        write_file_atomically(self._disk, path, content)
        return True


def differs(disk: Disk, path: str, content: bytes) -> bool:
    """Returns whether the file at `path` is missing, unreadable, or has other bytes than `content`."""
    try:
        return read_file(disk, path) != content
    except Corruption:
        return True
    except OSError as error:
        return error.errno not in RESOURCE_ERRNOS
