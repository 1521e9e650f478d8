"""The quarantine: the files that a data directory held before it started over as a new node.

They are kept because they may be the last copy of some data. In the data directory:

    quarantine/<n>/          a whole old data directory, which `raftcache debug recover` and `raftcache debug verify` can read
    quarantine/arriving/     one whose files are still being moved; the next start finishes the move
    quarantine/leaving/      one that is being deleted
"""

import errno
from contextlib import suppress

from raftcache.storage.fs.disk import Disk, make_durable_directory, parent_of, remove_tree

QUARANTINE = "quarantine"
_ARRIVING = "arriving"
_LEAVING = "leaving"

_OWN = (
    "identity.json",
    "boots.json",
    "addresses.json",
    "peer-progress",
    "metadata.json",
    "metadata.patch",
    "init-plan.json",
    "log",
    "replicas",
)
"""The files and folders that move to quarantine, because they are tied to the node's identity. Their mirror copies and
temporary files move too. All others stay.
"""


def is_interrupted(disk: Disk, directory: str) -> bool:
    """Returns whether a move to quarantine was begun and not finished."""
    return disk.exists(f"{directory}/{QUARANTINE}/{_ARRIVING}")


def quarantine(disk: Disk, directory: str) -> None:
    """Durably moves the node's files into a new numbered folder under `quarantine/`.

    Raises: `OSError`. If a mount point prevents the move, all files stay where they were.
    """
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
                    f"it must start over as a new node, but a mount point prevents moving {name} to {QUARANTINE}/. "
                    "Its files are unchanged: keep them until the cluster is healthy, and start the node on an empty "
                    "directory with no mount point inside",
                ) from error
    disk.fsync_directory(arriving)
    disk.fsync_directory(directory)
    number = 1 + max((int(name) for name in disk.listdir(parent) if name.isdecimal()), default=0)
    disk.rename(arriving, f"{parent}/{number}")
    disk.fsync_directory(parent)


def _move_back(disk: Disk, directory: str) -> None:
    """Durably undoes an unfinished move to quarantine."""
    arriving = f"{directory}/{QUARANTINE}/{_ARRIVING}"
    for name in disk.listdir(arriving):
        disk.rename(f"{arriving}/{name}", f"{directory}/{name}")
    disk.fsync_directory(directory)
    disk.fsync_directory(arriving)
    remove_tree(disk, arriving)


def list_quarantined(disk: Disk, directory: str) -> list[str]:
    """Returns the paths of the old data directories in the quarantine of `directory`."""
    parent = f"{directory}/{QUARANTINE}"
    return [f"{parent}/{name}" for name in disk.listdir(parent) if name.isdecimal()] if disk.exists(parent) else []


def discard(disk: Disk, path: str) -> None:
    """Deletes a quarantined directory after a rename, so that no half-deleted one is read. Raises: `OSError`."""
    parent = parent_of(path)
    disk.rename(path, f"{parent}/{_LEAVING}")
    disk.fsync_directory(parent)
    sweep(disk, parent_of(parent))


def sweep(disk: Disk, directory: str) -> None:
    """Finishes deleting a quarantined data directory, if a deletion was begun. Raises: `OSError`."""
    if disk.exists(leaving := f"{directory}/{QUARANTINE}/{_LEAVING}"):
        # `remove_tree` would follow a symbolic link to another volume, where the new node may keep its log by now.
        for name in disk.listdir(leaving):
            with suppress(IsADirectoryError, PermissionError):
                disk.unlink(f"{leaving}/{name}")
        remove_tree(disk, leaving)
