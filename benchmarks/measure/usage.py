"""What processes and the machine spent, read from /proc: CPU time, written bytes and memory."""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
KIB = 1024
BLOCK_BYTES = 512
"""The unit of `st_blocks`, on every file system."""


@dataclass(frozen=True)
class Memory:
    """The resident memory of one process in bytes. File-backed memory, such as a mapped database, can be dropped and
    read again.
    """

    anonymous: int
    file: int


def parse_cpu_seconds(stat: str) -> float:
    """Returns the user and system time of a process and of the children that it has waited for, from the text of
    `/proc/<pid>/stat`.
    """
    # The name in parentheses may hold anything.
    fields = stat[stat.rindex(")") + 2 :].split()
    return sum(map(int, fields[11:15])) / TICKS_PER_SECOND


def parse_written_bytes(io: str) -> int:
    """Returns the bytes that a process, and the children that it has waited for, have passed to write calls, from the
    text of `/proc/<pid>/io`.
    """
    return int(dict(line.split(": ") for line in io.splitlines())["wchar"])


def parse_read_bytes(io: str) -> int:
    """Returns the bytes that were read from disks, from the text of the `io` file of a process or thread."""
    return int(dict(line.split(": ") for line in io.splitlines())["read_bytes"])


def parse_memory(status: str) -> Memory:
    """Parses the resident memory from the text of `/proc/<pid>/status`."""
    found = dict(line.split(":", 1) for line in status.splitlines() if line.startswith("Rss"))
    return Memory(
        anonymous=int(found["RssAnon"].split()[0]) * KIB,
        file=(int(found["RssFile"].split()[0]) + int(found["RssShmem"].split()[0])) * KIB,
    )


def parse_busy_seconds(stat: str) -> float:
    """Returns the CPU time of all cores since boot, without idle time and I/O wait, from the text of `/proc/stat`."""
    fields = [int(number) for number in stat.splitlines()[0].split()[1:]]
    user, nice, system, _, _, interrupts, soft_interrupts, *_ = fields
    return (user + nice + system + interrupts + soft_interrupts) / TICKS_PER_SECOND


def process_tree(pid: int) -> list[int]:
    """Returns the id of a process, followed by those of its descendants that have not been waited for."""
    children: list[int] = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                children += map(int, (thread / "children").read_text().split())
    return [pid, *(each for child in sorted(children) for each in process_tree(child))]


def _tree_total(pid: int, file: str, parse: Callable[[str], float]) -> float:
    """Returns the sum of a counter in `/proc/<pid>/<file>` over a process and its descendants."""
    while True:
        tree = process_tree(pid)
        total = parse(Path(f"/proc/{pid}/{file}").read_text())
        for descendant in tree[1:]:
            # Only root may read the `io` of a process that has ended and has not been waited for yet.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
                total += parse(Path(f"/proc/{descendant}/{file}").read_text())
        # A child's counters move to its parent when that waits for it, so a change of the tree may have hidden them.
        if tree == process_tree(pid):
            return total


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time that a process and all its descendants, running or ended, have used."""
    return _tree_total(pid, "stat", parse_cpu_seconds)


def written_bytes(pid: int) -> int:
    """Returns the bytes that a process and all its descendants, running or ended, have passed to write calls."""
    return int(_tree_total(pid, "io", parse_written_bytes))


def read_bytes(pid: int) -> int:
    """Returns the bytes that a process and all its descendants, running or ended, have read from disks."""
    return int(_tree_total(pid, "io", parse_read_bytes))


def major_faults(pid: int) -> int:
    """Returns how often a process has waited for a page of a mapped file that was not in the page cache."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[9])


def memory(pid: int) -> Memory:
    """Returns the current resident memory of a process."""
    return parse_memory(Path(f"/proc/{pid}/status").read_text())


def busy_seconds() -> float:
    """Returns the CPU time that the whole machine has used since boot."""
    return parse_busy_seconds(Path("/proc/stat").read_text())


def file_system(path: Path) -> str:
    """The type of the file system that holds `path`, as in `ext4`."""
    best, kind = "", "unknown"
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, name, *_ = line.split()
        if path.resolve().is_relative_to(mount) and len(mount) >= len(best):
            best, kind = mount, name
    return kind


def disk_bytes(directory: Path) -> int:
    """What the files of a directory take on the disk. A file that goes meanwhile is not counted."""
    total = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.lstat().st_blocks * BLOCK_BYTES
    return total
