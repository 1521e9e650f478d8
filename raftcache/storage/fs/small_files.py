"""Small files that only a start reads. The running node remembers their content, so that the scrub can repair them."""

import errno

from raftcache.errors import Corruption
from raftcache.storage.fs.disk import Disk, read_file, write_file_atomically

RESOURCE_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""A read that fails for one of these says nothing about its file."""


class SmallFiles:
    """Those of one data directory."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._contents: dict[str, bytes] = {}

    def write(self, path: str, content: bytes) -> None:
        """`write_file_atomically`. Raises: `OSError`."""
        # After a failure the file may have either content.
        self._contents.pop(path, None)
        write_file_atomically(self._disk, path, content)
        self.remember(path, content)

    def remember(self, path: str, content: bytes) -> None:
        """The file has this content, and the caller has verified it."""
        self._contents[path] = content

    def suspects(self) -> list[str]:
        """The files that differ. May run in a thread, so they may just have been written."""
        return [path for path, content in self._contents.copy().items() if differs(self._disk, path, content)]

    def repair(self, path: str) -> bool:
        """Writes a suspect again if it still differs; whether it did. Raises: `OSError`."""
        content = self._contents.get(path)
        if content is None or not differs(self._disk, path, content):
            return False
        write_file_atomically(self._disk, path, content)
        return True


def differs(disk: Disk, path: str, content: bytes) -> bool:
    """Whether the disk lacks the file, or holds something else."""
    try:
        return read_file(disk, path) != content
    except Corruption:
        return True
    except OSError as error:
        return error.errno not in RESOURCE_ERRNOS
