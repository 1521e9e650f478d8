"""How much memory this process may take before the kernel kills it, and how much of that is left.

Rules of this file:
- the limit is the least of the setting, the machine, the process's cgroup and every cgroup above it, in version 1 or 2;
- only memory that the kernel cannot take back counts. The page cache, and with it LMDB's map, fills any limit and does no harm;
- what other processes of a cgroup take is not free: a verifier, a sidecar, another node;
- cgroups are read once a second, so a limit that changes is followed. A file that cannot be read counts as it last was.

Caveat: without a cgroup, other processes of the machine are not seen.
"""

import contextlib
import ctypes
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from raftcache.clock import NS_PER_SECOND, Clock

RESERVE_BYTES_MAX = 512 << 20
"""Twice the default of `limits.in_flight_bytes_max`: for what was accepted before the node began to refuse."""


def memory_reserve(limit_bytes: int) -> int:
    """With less free memory than this, a node refuses writes."""
    return min(limit_bytes // 4, RESERVE_BYTES_MAX)


class CgroupLayout(NamedTuple):
    """What a version of cgroups calls things."""

    limits: tuple[str, ...]
    """Files. Beyond `memory.high` the kernel all but stops a process."""
    taken: tuple[str, ...]
    """Lines of `memory.stat`."""


V1 = CgroupLayout(("memory.limit_in_bytes",), ("total_rss", "total_shmem"))
V2 = CgroupLayout(("memory.max", "memory.high"), ("anon", "shmem", "sock", "pagetables", "slab_unreclaimable"))


class MemoryMonitor:
    """See the module."""

    def __init__(self, bytes_max: int, clock: Clock, process: Path = Path("/proc/self")) -> None:
        """`bytes_max`: the setting; 0 if there is none."""
        machine = os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE
        self._bytes_max = min(bytes_max or machine, machine)
        self._clock = clock
        self._statm = process / "statm"
        self._texts: dict[Path, str] = {}
        self._cgroups = list(cgroups(process, "memory"))
        self._read_cgroups()

    def free_bytes(self) -> int:
        """What the process may still allocate. Cheap enough for every tick."""
        if self._clock.monotonic_ns() - self._read_ns >= NS_PER_SECOND:
            if self._own_bytes_max - self._own_bytes() < 2 * memory_reserve(self.limit_bytes):
                _trim_heap()
            self._read_cgroups()
        return max(0, self._own_bytes_max - self._own_bytes())

    def _read(self, path: Path) -> str:
        """Descriptors tend to run out together with memory."""
        text = self._texts[path] = _read_text(path) or self._texts.get(path, "")
        return text

    def _own_bytes(self) -> int:
        pages = self._read(self._statm).split()
        return (int(pages[1]) - int(pages[2])) * mmap.PAGESIZE if pages else 0  # resident, but for files

    def _read_cgroups(self) -> None:
        self._read_ns = self._clock.monotonic_ns()
        self.limit_bytes = self._own_bytes_max = self._bytes_max
        for directory, version in self._cgroups:
            limits = [int(text) for name in version.limits if (text := self._read(directory / name)).isdigit()]
            # "No limit" is `max` in version 2, and nearly 2**63 in version 1.
            if limits and (limit := min(limits)) < 1 << 62:
                lines = map(str.split, self._read(directory / "memory.stat").splitlines())
                others = sum(int(line[1]) for line in lines if line[0] in version.taken) - self._own_bytes()
                self.limit_bytes = min(self.limit_bytes, limit)
                self._own_bytes_max = min(self._own_bytes_max, limit - max(0, others))


def cgroups(process: Path, controller: str) -> Iterator[tuple[Path, CgroupLayout]]:
    """The directories of the process's cgroups and of all above them, as far as they are mounted; see cgroups(7)."""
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
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except OSError:
        return ""


def _trim_heap() -> None:
    """Returns freed memory to the kernel: glibc keeps it, and the node would look full for ever. Other allocators need no call."""
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def map_large_blocks() -> None:
    """From now on glibc maps blocks of a MiB or more, so that their untouched pages cost nothing.

    LMDB allocates 3 MiB for each environment and touches little of it. Once one was closed, glibc would take these blocks from its
    heap and fill them with zeros. Mapping makes other large blocks slower, so only a node with many states asks for it.
    """
    m_trim_threshold, m_mmap_threshold = -1, -3  # mallopt(3)
    with contextlib.suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(m_mmap_threshold, 1 << 20)
        # That also stops this one from growing by itself.
        libc.mallopt(m_trim_threshold, 8 << 20)
