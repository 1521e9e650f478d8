"""What a data directory held before it started over as a new node. It may be the last copy of some data, so it is kept.

In the data directory:

    set-aside/<n>/          a whole data directory, as `raftcache recover` and `raftcache verify` read it
    set-aside/arriving/     the same, while its files are moved there; the next start finishes the move
    set-aside/leaving/      being deleted
"""

import errno
from contextlib import suppress

from raftcache.storage.fs.disk import Disk, make_durable_directory, parent_of, remove_tree

QUARANTINE = "set-aside"
_ARRIVING = "arriving"
_LEAVING = "leaving"

_OWN = (
    "identity.json",
    "lives.json",
    "addresses.json",
    "peer-progress",
    "directory.json",
    "directory.patch",
    "init-plan.json",
    "log",
    "replicas",
)
"""What belongs to the node's identity, with mirrors and drafts. Whatever else an operator keeps there stays."""


def is_interrupted(disk: Disk, directory: str) -> bool:
    """Whether `quarantine` has begun and not ended."""
    return disk.exists(f"{directory}/{QUARANTINE}/{_ARRIVING}")


def quarantine(disk: Disk, directory: str) -> None:
    """Moves the node's files out of the way, durably. Raises: OSError."""
    parent = f"{directory}/{QUARANTINE}"
    arriving = f"{parent}/{_ARRIVING}"
    make_durable_directory(disk, parent)
    make_durable_directory(disk, arriving)
    for name in disk.listdir(directory):
        if name.removesuffix(".tmp").removesuffix(".mirror") in _OWN:
            try:
                disk.rename(f"{directory}/{name}", f"{arriving}/{name}")
            except OSError as error:
                # Only the attempt tells: a bind mount looks like any directory.
                if error.errno not in (errno.EBUSY, errno.EXDEV):
                    raise
                _move_back(disk, directory)
                raise OSError(
                    error.errno,
                    f"it must start over as a new node, but a mount point keeps {name} from moving to {QUARANTINE}/. "
                    "Its files are unchanged: keep them until the cluster is healthy, and start the node on an empty "
                    "directory with no mount point inside",
                ) from error
    disk.fsync_directory(arriving)
    disk.fsync_directory(directory)
    number = 1 + max((int(name) for name in disk.listdir(parent) if name.isdecimal()), default=0)
    disk.rename(arriving, f"{parent}/{number}")
    disk.fsync_directory(parent)


def _move_back(disk: Disk, directory: str) -> None:
    arriving = f"{directory}/{QUARANTINE}/{_ARRIVING}"
    for name in disk.listdir(arriving):
        disk.rename(f"{arriving}/{name}", f"{directory}/{name}")
    disk.fsync_directory(directory)
    disk.fsync_directory(arriving)
    remove_tree(disk, arriving)


def list_quarantined(disk: Disk, directory: str) -> list[str]:
    """The paths of all that was set aside."""
    parent = f"{directory}/{QUARANTINE}"
    return [f"{parent}/{name}" for name in disk.listdir(parent) if name.isdecimal()] if disk.exists(parent) else []


def discard(disk: Disk, path: str) -> None:
    """Deletes one of `list_quarantined`. It is renamed first, so that nobody takes half of it for data. Raises: OSError."""
    parent = parent_of(path)
    disk.rename(path, f"{parent}/{_LEAVING}")
    disk.fsync_directory(parent)
    sweep(disk, parent_of(parent))


def sweep(disk: Disk, directory: str) -> None:
    """Finishes a `discard`. Raises: OSError."""
    if disk.exists(leaving := f"{directory}/{QUARANTINE}/{_LEAVING}"):
        # `remove_tree` would follow a symbolic link to another volume, where the new node may keep its log by now.
        for name in disk.listdir(leaving):
            with suppress(IsADirectoryError, PermissionError):
                disk.unlink(f"{leaving}/{name}")
        remove_tree(disk, leaving)
