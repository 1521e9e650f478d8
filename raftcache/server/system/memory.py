"""Finds how much memory this process may use before the kernel kills it, and how much of that is left.

Rules of this file:
- The limit is the smallest of the setting, the machine's memory, and the limits of the process's cgroup and its
  ancestors, in cgroups v1 or v2.
- Only memory that the kernel cannot reclaim counts. The page cache, and with it LMDB's map, fills any limit and does no
  harm.
- Memory that other processes in the cgroup use is not free, be it a verifier, a sidecar or another node.
- The cgroups are read once a second, so a changed limit is followed. An unreadable file keeps its last value.

Caveat: without a cgroup, other processes on the machine are not seen.
"""

import contextlib
import ctypes
import io
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from raftcache.clock import NS_PER_SECOND, Clock

RESERVE_BYTES_MAX = 512 << 20
"""The most memory that a node keeps in reserve by refusing writes. The reserve lets it finish the requests that it has
already accepted, so this is twice the default of `limits.in_flight_bytes_max`.
"""


def memory_reserve(limit_bytes: int) -> int:
    """Returns the free memory, in bytes, below which a node with this memory limit refuses writes."""
    return min(limit_bytes // 4, RESERVE_BYTES_MAX)


class CgroupLayout(NamedTuple):
    """The names under which one version of cgroups reports memory limits and usage."""

    limits: tuple[str, ...]
    """The files that hold a limit. `memory.high` counts, because beyond it the kernel all but stops a process."""
    taken: tuple[str, ...]
    """The lines of `memory.stat` that count memory which the kernel cannot reclaim."""


V1 = CgroupLayout(("memory.limit_in_bytes",), ("total_rss", "total_shmem"))
V2 = CgroupLayout(("memory.max", "memory.high"), ("anon", "shmem", "sock", "pagetables", "slab_unreclaimable"))


class MemoryMonitor:
    """Tracks this process's memory limit (`limit_bytes`) and free memory."""

    def __init__(self, bytes_max: int, clock: Clock, process: Path = Path("/proc/self")) -> None:
        """`bytes_max` is the setting `limits.memory_bytes_max`, or 0 if that is not set."""
        machine = os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE
        self._bytes_max = min(bytes_max or machine, machine)
        self._clock = clock
        self._statm, self._meminfo = process / "statm", process.parent / "meminfo"
        self._texts: dict[Path, str] = {}
        self._cgroups = list(cgroups(process, "memory"))
        self._read_cgroups()

    def free_bytes(self) -> int:
        """Returns how many bytes the process may still allocate. It is cheap enough to call on every tick."""
        if self._clock.monotonic_ns() - self._read_ns >= NS_PER_SECOND:
            if self.is_short():
                trim_heap()
            self._read_cgroups()
        return max(0, self._own_bytes_max - self.own_bytes())

    def has_spare(self) -> bool:
        """Returns whether optional work may take more memory, and still causes no eviction or refused write."""
        return self.free_bytes() > 2 * memory_reserve(self.limit_bytes)

    def is_short(self) -> bool:
        """Returns whether so little memory is free that the node may soon refuse writes."""
        return self._own_bytes_max - self.own_bytes() < 2 * memory_reserve(self.limit_bytes)

    def _read(self, path: Path) -> str:
        """Returns a file's text, or its last known text if it cannot be read now. File descriptors tend to run out
        together with memory.
        """
        text = self._texts[path] = _read_text(path) or self._texts.get(path, "")
        return text

    def own_bytes(self) -> int:
        """Returns the resident memory of this process, without file-backed pages."""
        pages = self._read(self._statm).split()
        # gVisor reports no file-backed pages, so LMDB's map would count. Its meminfo covers only the sandbox.
        if pages[2:3] == ["0"] and (anonymous := self._read(self._meminfo).partition("AnonPages:")[2]):
            return min(int(pages[1]) * mmap.PAGESIZE, int(anonymous.split()[0]) << 10)
        return (int(pages[1]) - int(pages[2])) * mmap.PAGESIZE if pages else 0  # resident, but for files

    def _read_cgroups(self) -> None:
        """Recomputes the cgroups' memory limit, and the part of it that other processes leave to this one."""
        self._read_ns = self._clock.monotonic_ns()
        self.limit_bytes = self._own_bytes_max = self._bytes_max
        for directory, version in self._cgroups:
            limits = [int(text) for name in version.limits if (text := self._read(directory / name)).isdigit()]
            # "No limit" is `max` in version 2, and nearly 2**63 in version 1.
            if limits and (limit := min(limits)) < 1 << 62:
                lines = map(str.split, self._read(directory / "memory.stat").splitlines())
                others = sum(int(line[1]) for line in lines if line[0] in version.taken) - self.own_bytes()
                self.limit_bytes = min(self.limit_bytes, limit)
                self._own_bytes_max = min(self._own_bytes_max, limit - max(0, others))


def cgroups(process: Path, controller: str) -> Iterator[tuple[Path, CgroupLayout]]:
    """Yields `(directory, layout)` for the process's cgroup of `controller`, and for each ancestor of that cgroup; see
    cgroups(7). `process` is the process's directory in /proc.
    """
    paths: dict[CgroupLayout, Path] = {}
    for line in _read_text(process / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            paths[V1 if controllers else V2] = Path(path)
    for line in _read_text(process / "mountinfo").splitlines():
        mount, _, system = line.partition(" - ")
        if system.startswith("cgroup2 "):
            version = V2
        elif system.startswith("cgroup ") and controller in system.split()[-1].split(","):
            version = V1
        else:
            continue
        # In a container the mount begins at the container's own cgroup.
        root, point = mount.split()[3:5]
        if version in paths and paths[version].is_relative_to(root):
            below = paths[version].relative_to(root)
            yield from ((point / each, version) for each in (below, *below.parents))


def _read_text(path: Path) -> str:
    """Returns a file's text without surrounding whitespace, or an empty string if it cannot be read."""
    try:
        with io.FileIO(path) as file:
            return os.fsdecode(file.readall()).strip()
    except OSError:
        return ""


def trim_heap() -> None:
    """Returns freed memory to the kernel. glibc would keep it, and the node would look full for ever. Other allocators
    need no call.
    """
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def map_large_blocks() -> None:
    """Makes glibc allocate blocks of 1 MiB or more with mmap from now on, so that their untouched pages cost nothing.

    LMDB allocates 3 MiB for each environment and touches little of it. By default, after any environment has been
    closed, glibc takes such blocks from its heap and fills them with zeros. mmap slows other large allocations, so only
    a node with many replicas calls this function.
    """
    m_trim_threshold, m_mmap_threshold = -1, -3  # mallopt(3)
    with contextlib.suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(m_mmap_threshold, 1 << 20)
        # That also stops this one from growing by itself.
        libc.mallopt(m_trim_threshold, 8 << 20)
