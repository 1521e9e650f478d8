"""Profiles processes with Linux' `perf`.

It needs the right to sample the kernel: root, or `kernel.perf_event_paranoid` of at most 1. It sees the functions of
compiled modules by name. Interpreted code appears only as Python's runtime.
"""

import contextlib
import signal
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

KINDS = {"python": "Python's runtime and libc", "mypyc": "compiled code", "kernel": "kernel", "": "LMDB and others"}
"""The categories of CPU time, by a substring of the name of the binary that a `perf` sample fell into."""


@dataclass
class Profile:
    """Where the CPU time of some processes went, in per cent."""

    kinds: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    """The share of each key of `KINDS`. It is empty if there were no samples."""
    functions: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    """The share of each function that has a name, without the functions that it calls."""

    def hottest(self, count: int) -> list[tuple[str, float]]:
        """Returns the names and shares of the `count` functions that took the most CPU time."""
        return sorted(self.functions.items(), key=lambda each: -each[1])[:count]


@contextlib.contextmanager
def recording(pids: Iterable[int], path: Path) -> Iterator[None]:
    """Samples the processes, and the children that they start meanwhile, into the file `path` during the block."""
    processes = ",".join(map(str, pids))
    command = ["perf", "record", "-q", "-e", "cpu-clock", "-F", "2000", "-p", processes, "-o", str(path)]
    with subprocess.Popen(command) as perf:
        try:
            yield
        finally:
            perf.send_signal(signal.SIGINT)


def read(path: Path) -> Profile:
    """Returns the profile in a file that `recording` wrote. Raises: `subprocess.CalledProcessError`."""
    report = ["perf", "report", "-q", "--stdio", "--sort", "dso,sym", "-t", "\t", "-i", str(path)]
    profile = Profile()
    for line in filter(None, subprocess.check_output(report, text=True).splitlines()):
        share, binary, symbol = (each.strip() for each in line.split("\t")[:3])
        profile.kinds[_kind_of(binary)] += float(share.rstrip("%"))
        # Debian's Python has no names for its inner functions.
        if not (name := symbol.split()[1]).startswith("0"):
            profile.functions[name.removeprefix("CPyDef_").replace("___", ".")] += float(share.rstrip("%"))
    return profile


def _kind_of(binary: str) -> str:
    """Returns the key of `KINDS` for the name of a binary."""
    if binary.startswith(("python", "libpython", "libc.")):
        return "python"
    return next(kind for kind in ("mypyc", "kernel", "") if kind in binary)
