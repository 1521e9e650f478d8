"""Disks that can fail for real: file systems of their own in files, mounted by loop devices. Root only.

    Loop    an ext4 in a file. Power cut: the FS_IOC_SHUTDOWN ioctl forgets what was not synced, journal and all, as a cut
            does; what the kernel had not yet written is gone after the next mount.
    Thin    an ext4 in a sparse file on a tmpfs. Where the tmpfs is full, the device fails: a true EIO from fdatasync, after
            which the kernel has dropped the pages ("fsyncgate").

The mounts live in the mount namespace of the runner (`namespace.py`) and end with it.
"""

import contextlib
import ctypes
import fcntl
import os
import struct
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from tests.framework.processes.cluster import POLL_SECONDS

FS_IOC_SHUTDOWN = 0x8004587D
"""_IOR('X', 125, __u32), of linux/fs.h; ext4 and xfs know it."""
NO_LOG_FLUSH = 2
"""The flag of `FS_IOC_SHUTDOWN` that flushes neither data nor journal."""
SYNC_FILE_RANGE_WRITE, SYNC_FILE_RANGE_WAIT_AFTER = 2, 4
"""The flags of `sync_file_range` that start to write dirty pages, and that wait for the writes that were started."""
IMAGE_MIB = 192
THIN_MIB = 160
COMMAND_SECONDS = 30


class DiskFailed(Exception):
    """A mount did not work; the message is the command's."""


def _run(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DiskFailed(f"{' '.join(command)}: {error}") from error
    if done.returncode:
        raise DiskFailed(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done.stdout


def _retry(attempt: Callable[[], object]) -> None:
    """Retries `attempt` while it raises `DiskFailed`, for at most `COMMAND_SECONDS`."""
    deadline = time.monotonic() + COMMAND_SECONDS
    while True:
        try:
            attempt()
        except DiskFailed:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_SECONDS)
        else:
            return


class Loop:
    """An ext4 file system in a file, mounted through a loop device. It can lose power or be filled. It needs root."""

    def __init__(self, directory: Path, extra_bytes: int = 0) -> None:
        self.directory = directory
        self.path = directory / "disk"
        self.image = self._place() / "disk.img"
        self.path.mkdir(parents=True, exist_ok=True)
        with self.image.open("wb") as image:
            image.truncate((IMAGE_MIB << 20) + extra_bytes)
        _run("mkfs.ext4", "-q", "-F", "-m", "0", str(self.image))
        self.mount()

    def _place(self) -> Path:
        self.directory.mkdir(parents=True, exist_ok=True)
        return self.directory

    def mount(self) -> None:
        _run("mount", "-o", "loop", str(self.image), str(self.path))

    def unmount(self) -> None:
        """Unmounts the disk, and retries while it is busy: a child that verifies a checkpoint outlives its node for a
        moment.
        """
        _retry(lambda: _run("umount", str(self.path)))

    def write_back_some(self, pattern: str, random: Random) -> None:
        """Writes a random part of the dirty pages of the files that match `pattern` to the disk, as the kernel may do at
        any time. A power cut then keeps those and loses the others, whichever were written first.
        """
        sync_file_range = ctypes.CDLL(None).sync_file_range
        sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
        page, share = os.sysconf("SC_PAGE_SIZE"), random.choice([0.0, 0.5, 0.5, 0.9])
        for path in sorted(self.path.glob(pattern)):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                for offset in range(0, os.fstat(file.fileno()).st_size, page):
                    if random.random() < share:
                        sync_file_range(file.fileno(), offset, page, SYNC_FILE_RANGE_WRITE)
                sync_file_range(file.fileno(), 0, 0, SYNC_FILE_RANGE_WAIT_AFTER)

    def shut_down(self) -> None:
        """Cuts the power: every write and sync fails from now on, and unsynced data is lost. `remount` makes the disk
        usable again.
        """
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def remount(self) -> None:
        """Mounts the disk again after a power cut, which replays its journal."""
        self.unmount()
        self.mount()

    @property
    def _ballast(self) -> Path:
        return self.path / "ballast"

    def fill(self, *, leaving: int = 0) -> int:
        """Fills all free space but `leaving` bytes with one file, and returns its size in bytes."""
        free = os.statvfs(self.path)
        size = free.f_bavail * free.f_frsize - leaving
        with self._ballast.open("wb") as ballast:
            with contextlib.suppress(OSError):
                os.posix_fallocate(ballast.fileno(), 0, size)
            with contextlib.suppress(OSError):
                for _ in range(0 if leaving else 64):  # what the estimate left
                    ballast.write(b"\0" * 65536)
                    ballast.flush()
            return ballast.tell()

    def free(self) -> None:
        """Frees the space that `fill` took."""
        self._ballast.unlink(missing_ok=True)

    def close(self) -> None:
        """Unmounts the disk and deletes its image."""
        with contextlib.suppress(DiskFailed):
            _run("umount", "-l", str(self.path))
        self.image.unlink(missing_ok=True)


class Thin(Loop):
    """A loop disk whose sparse image lies on a tmpfs. When the tmpfs is full, fdatasync fails with a real EIO."""

    def _place(self) -> Path:
        store = self.directory / "store"
        store.mkdir(parents=True, exist_ok=True)
        _run("mount", "-t", "tmpfs", "-o", f"size={THIN_MIB}m", "tmpfs", str(store))
        return store

    def starve(self) -> None:
        """Makes writes to new blocks fail with EIO, by shrinking the tmpfs to its current use."""
        # The node may take more blocks meanwhile, and tmpfs refuses a size below its use.
        _retry(self._shrink_to_use)

    def _shrink_to_use(self) -> None:
        facts = os.statvfs(self.image.parent)
        used = (facts.f_blocks - facts.f_bfree) * facts.f_frsize
        _run("mount", "-o", f"remount,size={max(used, 1 << 20)}", str(self.image.parent))

    def feed(self) -> None:
        """Undoes `starve`, so that the device takes new blocks again."""
        _run("mount", "-o", f"remount,size={THIN_MIB}m", str(self.image.parent))

    def close(self) -> None:
        super().close()
        with contextlib.suppress(DiskFailed):
            _run("umount", "-l", str(self.image.parent))


VOLUMES = {"loop": Loop, "thin": Thin}
