"""Where the CPU time of three nodes goes, load by load, as a table: `python -m benchmarks.cpu.profiles`.

Needs `perf` (Debian: `apt install linux-perf`), and the right to sample the kernel: root, or `kernel.perf_event_paranoid` <= 1.
"""

import itertools
import sys

from benchmarks.load.loader import Requests
from benchmarks.measure import perf, programs
from benchmarks.measure.systems import BATCH, GET, PUT, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import BATCHES, KEYS, Plan, batch_requests, fill, keys_of, random_requests, unary
from raftcache.version import BUILD

SECONDS = 4.0


def profile(system: Raftcache, load: str, path: str, requests: Requests, outstanding: int, operations: int = 1) -> None:
    """Runs one load under `perf`, and prints a table row with its CPU time by category and its two hottest
    functions.
    """
    plan = Plan(1, SECONDS, 0.0, system.cluster.root, lambda _: None)
    unary(system, plan, "", path, requests, outstanding, seconds=1.0)
    samples = plan.directory / "perf.data"
    with perf.recording(system.processes().values(), samples):
        measured = unary(system, plan, "", path, requests, outstanding, operations=operations, writes=path != GET)
    found = perf.read(samples)
    if not found.kinds:
        say(f"{load} at {outstanding}: perf could not read its own samples; run it again")
        return
    shares = " | ".join(f"{found.kinds[kind]:.0f}" for kind in perf.KINDS)
    most = ", ".join(f"`{name}` {share:.0f}" for name, share in found.hottest(2))
    say(f"| {load} at {outstanding} | {measured.cpu_us:.0f} | {shares} | {most} |")


def main() -> None:
    if advice := programs.PERF.problem():
        sys.exit(advice)
    keys = keys_of(KEYS)
    with scratch_directory(TOP / "build") as scratch, raftcache_cluster(scratch / "cluster") as system:
        fill(system, keys)
        say(f"| {BUILD}, per cent | us an operation | {' | '.join(perf.KINDS.values())} | most in one function |")
        say("|---" * (len(perf.KINDS) + 3) + "|")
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
