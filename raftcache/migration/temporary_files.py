"""Writes temporary files without filling their disk, which a node or Redis may be using too."""

import shutil
import tempfile
from typing import IO

from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import format_bytes

RESERVE_BYTES_MAX = 256 << 20
"""A migration stops when its disk has less than this left, or less than a tenth if it is a small one."""
SPACE_HINT = (
    "set TMPDIR to a directory with enough space for Redis' snapshot and the pending writes, and start again\n"
    "if the lag was growing, raftcache is too slow for this load"
)


class DiskFull(CliError):
    """Raised if a temporary file has no more room."""


def append_checked(file: IO[bytes], data: bytes, hint: str = SPACE_HINT) -> None:
    """Appends `data` to a temporary file. Raises: `DiskFull` if its disk is nearly full, or the write fails."""
    directory = tempfile.gettempdir()
    try:
        total, _, free = shutil.disk_usage(directory)
        if free - len(data) < min(RESERVE_BYTES_MAX, total // 10):
            raise DiskFull(f"the disk of {directory} has only {format_bytes(free)} left", hint=hint)
        file.write(data)
        file.flush()
    except OSError as error:
        raise DiskFull(f"cannot write to a temporary file in {directory}: {error}", hint=hint) from error
