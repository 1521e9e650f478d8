"""Scarce resources for real processes: small disks, slow disks, memory limits and cold pages.

Most of this needs root. Where the machine lacks a right or a program, `NotTested` is raised, and pytest skips the test.
A process that uses a disk or a memory limit must end before the block that made it does.
"""

import contextlib
import ctypes
import errno
import mmap
import os
import secrets
import subprocess
import unittest
from collections.abc import Iterator
from pathlib import Path

from raftcache.server.system.memory import V1, V2, CgroupLayout, cgroups
from tests.framework.processes.cluster import wait_until

SYS_PROCESS_MADVISE = 440
MADV_PAGEOUT = 21
ADVICE_BYTES_MAX = 1 << 30
"""One call of `process_madvise` covers less than 2 GiB."""


class NotTested(unittest.SkipTest):
    """This machine cannot provide the condition."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"NOT TESTED: {reason}")


# --- Disks ------------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def small_disk(directory: Path, size_bytes: int) -> Iterator[Path]:
    """Mounts an empty ext4 file system of about this size at `directory`, and yields that."""
    with _image(directory, size_bytes) as image, _mounted(image, directory):
        yield directory


class SlowDisk(ctypes.Structure):
    """The controls and counters of a slow disk, shared with the process that serves it. A change applies at once."""

    _fields_ = (
        ("read_us", ctypes.c_uint64),
        ("flush_us", ctypes.c_uint64),
        ("reads_hang", ctypes.c_uint64),
        ("hanging_reads", ctypes.c_uint64),
        ("reads", ctypes.c_uint64),
        ("read_bytes", ctypes.c_uint64),
        ("written_bytes", ctypes.c_uint64),
        ("flushes", ctypes.c_uint64),
    )

    @contextlib.contextmanager
    def hanging(self) -> Iterator[None]:
        """Holds every read until the block ends. Writes go on, unless reads fill the disk's queue of 32 requests."""
        self.reads_hang = True
        try:
            yield
        finally:
            self.reads_hang = False


@contextlib.contextmanager
def slow_disk(directory: Path, size_bytes: int) -> Iterator[SlowDisk]:
    """Mounts a small disk whose reads and flushes can be delayed, including page faults. It begins without delays."""
    program, file, control = (Path(f"{directory}.{suffix}") for suffix in ("server", "fuse", "control"))
    with contextlib.ExitStack() as stack:
        image = stack.enter_context(_image(directory, size_bytes))
        for path in (program, file, control):
            path.touch()
            stack.callback(path.unlink, missing_ok=True)
        _run("cc", "-O1", "-pthread", "-o", program, Path(__file__).with_name("slow_disk.c"))
        with control.open("r+b") as shared:
            shared.truncate(ctypes.sizeof(SlowDisk))
            disk = SlowDisk.from_buffer(mmap.mmap(shared.fileno(), 0))
        _run(program, image, file, control)
        stack.callback(subprocess.check_call, ["umount", "--lazy", file])
        stack.enter_context(_mounted(file, directory))
        yield disk


@contextlib.contextmanager
def _image(directory: Path, size_bytes: int) -> Iterator[Path]:
    """Yields a sparse file beside `directory` that holds an empty file system."""
    directory.mkdir(parents=True, exist_ok=True)
    image = Path(f"{directory}.image")
    try:
        with image.open("wb") as file:
            file.truncate(size_bytes)
        # Without a journal and reserved blocks, nearly all of it is free.
        _run("mkfs.ext4", "-q", "-b4096", "-N4096", "-m0", "-O", "^has_journal", image)
        yield image
    finally:
        image.unlink()


@contextlib.contextmanager
def _mounted(image: Path, directory: Path) -> Iterator[None]:
    # Without direct I/O, the page cache of the image would serve the reads.
    device = _run("losetup", "--find", "--show", "--direct-io=on", "--sector-size=4096", image)
    try:
        _run("mount", "-o", "noatime", device, directory)
    finally:
        subprocess.check_call(["losetup", "--detach", device])  # This takes effect once the device is unused.
    try:
        (directory / "lost+found").rmdir()
        yield
    finally:
        subprocess.check_call(["umount", "--lazy", directory])


def _run(*command: str | Path) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except OSError as error:
        raise NotTested(f"{command[0]}: {error.strerror}") from error
    except subprocess.CalledProcessError as error:
        raise NotTested(error.stderr.strip()) from error


# --- Memory -----------------------------------------------------------------------------------------------------------


class MemoryLimit:
    """A cgroup that limits the memory of its processes, including their page cache, as a container does."""

    def __init__(self, directory: Path, layout: CgroupLayout) -> None:
        self.directory = directory
        self._layout = layout
        self.prefix = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(directory / "cgroup.procs")]
        """A command that follows these words runs under the limit."""

    def resize(self, limit_bytes: int) -> None:
        (self.directory / self._layout.limits[0]).write_text(str(limit_bytes))

    def used_bytes(self) -> int:
        """Returns the memory that the kernel cannot reclaim."""
        return self._sum("memory.stat", *self._layout.taken)

    def oom_kills(self) -> int:
        return self._sum("memory.oom_control" if self._layout is V1 else "memory.events", "oom_kill")

    def _sum(self, file: str, *names: str) -> int:
        lines = map(str.split, (self.directory / file).read_text().splitlines())
        return sum(int(value) for name, value in lines if name in names)


@contextlib.contextmanager
def memory_limit(limit_bytes: int) -> Iterator[MemoryLimit]:
    """Yields a new cgroup of version 1 or 2 with this limit, and without swap."""
    for parent, layout in cgroups(Path("/proc/self"), "memory"):
        # In version 2, a cgroup with processes cannot limit its children, so the parent is an ancestor.
        if layout is V1 or "memory" in (parent / "cgroup.subtree_control").read_text().split():
            break
    else:
        raise NotTested("no cgroup can limit memory")
    directory = parent / f"raftcache-test-{secrets.token_hex(4)}"
    try:
        directory.mkdir()
    except OSError as error:
        raise NotTested(f"cannot create a cgroup: {error}") from error
    try:
        limit = MemoryLimit(directory, layout)
        limit.resize(limit_bytes)
        if (swap := directory / ("memory.swap.max" if layout is V2 else "memory.swappiness")).exists():
            swap.write_text("0")
        yield limit
    finally:
        wait_until(lambda: not (directory / "cgroup.procs").read_text(), "the processes of a cgroup to end")
        directory.rmdir()


# --- Cold pages -------------------------------------------------------------------------------------------------------


def drop_unmapped_pages(path: Path) -> None:
    """Removes a file's pages from the page cache, except those that a process has mapped."""
    with path.open("rb") as file:
        os.fdatasync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def drop_pages(pid: int, name: str = "data.mdb") -> None:
    """Removes the files of this name that a process has mapped from the page cache, as a lack of memory would.

    Pages stay if another process has mapped them too, or if they are on a tmpfs. So check with `disk_read_bytes` that
    reads were cold. It needs CAP_SYS_NICE.
    """
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        if line.endswith(f"/{name}"):
            addresses, *_, path = line.split(maxsplit=5)
            start, end = (int(address, 16) for address in addresses.split("-"))
            with contextlib.suppress(FileNotFoundError), Path(path).open("rb") as file:
                os.fdatasync(file.fileno())  # Dirty pages cannot be dropped.
                _page_out(pid, start, min(end, start + os.fstat(file.fileno()).st_size))
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _page_out(pid: int, start: int, end: int) -> None:
    libc, long = ctypes.CDLL(None, use_errno=True), ctypes.c_long
    process = os.pidfd_open(pid)
    try:
        for address in range(start, end, ADVICE_BYTES_MAX):
            span = (ctypes.c_size_t * 2)(address, min(ADVICE_BYTES_MAX, end - address))
            result = libc.syscall(long(SYS_PROCESS_MADVISE), long(process), span, long(1), long(MADV_PAGEOUT), long(0))
            # The process may have closed the file or ended meanwhile.
            if result < 0 and ctypes.get_errno() not in (errno.ENOMEM, errno.ESRCH):
                raise NotTested(f"process_madvise: {os.strerror(ctypes.get_errno())}")
    finally:
        os.close(process)


def loop_faults(pid: int) -> int:
    """Returns the major page faults of a process's main thread, which in a node runs the event loop."""
    return int(Path(f"/proc/{pid}/task/{pid}/stat").read_text().rpartition(")")[2].split()[9])


def disk_read_bytes(pid: int) -> int:
    """Returns the bytes that a process and its finished children have read from disks, by faults or in advance."""
    return int(Path(f"/proc/{pid}/io").read_text().partition("read_bytes:")[2].split()[0])
