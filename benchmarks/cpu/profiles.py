"""Where the CPU time of three nodes goes, load by load, as a table: `python -m benchmarks.cpu.profiles`.

Needs `perf` (Debian: `apt install linux-perf`), and the right to sample the kernel: root, or `kernel.perf_event_paranoid` <= 1.
"""

import itertools
import shutil
import signal
import subprocess
import sys
from collections import Counter

from benchmarks.load.loader import Requests
from benchmarks.measure.systems import BATCH, GET, PUT, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import BATCHES, KEYS, Plan, batch_requests, fill, keys_of, random_requests, unary
from raftcache.version import BUILD

SECONDS = 4.0
KINDS = {"python": "Python's runtime and libc", "mypyc": "compiled code", "kernel": "kernel", "": "LMDB and others"}
"""The categories of CPU time, by a substring of the name of the binary that a `perf` sample fell into."""


def kind_of(binary: str) -> str:
    """Returns the key of `KINDS` for the name of a binary."""
    if binary.startswith(("python", "libpython", "libc.")):
        return "python"
    return next(kind for kind in ("mypyc", "kernel", "") if kind in binary)


def profile(system: Raftcache, load: str, path: str, requests: Requests, outstanding: int, operations: int = 1) -> None:
    """Runs one load under `perf`, and prints a table row with its CPU time by category and its two hottest
    functions.
    """
    plan = Plan(1, SECONDS, 0.0, system.cluster.root, lambda _: None)
    samples, processes = str(plan.directory / "perf.data"), ",".join(map(str, system.processes().values()))
    unary(system, plan, "", path, requests, outstanding, seconds=1.0)
    with subprocess.Popen(
        ["perf", "record", "-q", "-e", "cpu-clock", "-F", "2000", "-p", processes, "-o", samples]
    ) as perf:
        try:
            measured = unary(system, plan, "", path, requests, outstanding, operations=operations, writes=path != GET)
        finally:
            perf.send_signal(signal.SIGINT)
    report = ["perf", "report", "-q", "--stdio", "--sort", "dso,sym", "-t", "\t", "-i", samples]
    kinds: Counter[str] = Counter()
    functions: Counter[str] = Counter()
    for line in filter(None, subprocess.check_output(report, text=True).splitlines()):
        share, binary, symbol = (field.strip() for field in line.split("\t")[:3])
        kinds[kind_of(binary)] += float(share.rstrip("%"))
        # Debian's Python has no names for its inner functions.
        if not (name := symbol.split()[1]).startswith("0x"):
            functions[name.removeprefix("CPyDef_").replace("___", ".")] += float(share.rstrip("%"))
    if not kinds:
        say(f"{load} at {outstanding}: perf could not read its own samples; run it again")
        return
    shares = " | ".join(f"{kinds[kind]:.0f}" for kind in KINDS)
    most = ", ".join(f"`{name}` {share:.0f}" for name, share in functions.most_common(2))
    say(f"| {load} at {outstanding} | {measured.cpu_us:.0f} | {shares} | {most} |")


def main() -> None:
    if shutil.which("perf") is None:
        sys.exit("perf is not installed. Debian: apt install linux-perf")
    keys = keys_of(KEYS)
    with scratch_directory(TOP / "build") as scratch, raftcache_cluster(scratch / "cluster") as system:
        fill(system, keys)
        say(f"| {BUILD}, per cent | us an operation | {' | '.join(KINDS.values())} | most in one function |")
        say("|---" * (len(KINDS) + 3) + "|")
        for puts, outstanding in BATCHES:
            profile(system, f"batches of {puts}", BATCH, batch_requests(system, puts), outstanding, puts)
        loads = {"one key": keys[:1], f"{KEYS:,} keys": keys}
        for (name, some), outstanding in itertools.product(loads.items(), (64, 256)):
            profile(system, f"put, {name},", PUT, random_requests(system, "put", some)[1], outstanding)
        for (name, some), outstanding in itertools.product(loads.items(), (1, 64, 256)):
            profile(system, f"get, {name},", GET, random_requests(system, "get", some)[1], outstanding)
        system.set("read-leases", "on")
        for name, some in loads.items():
            profile(system, f"get by lease, {name},", GET, random_requests(system, "get", some)[1], 1)


if __name__ == "__main__":
    main()
