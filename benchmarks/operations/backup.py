"""How fast is a backup, and what does it do to clients? `python -m benchmarks.operations.backup --help`, some six minutes.

Clients offer puts at a fixed rate to one node, in alternating samples without and with `raftcache backup save`. The speed counts
keys and values, over the whole run of the command. Values are random hex digits, which compress to half.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random

from benchmarks.cpu.pairs import compare
from benchmarks.load.loader import run_unary
from benchmarks.load.messages import framed
from benchmarks.measure.systems import BATCH, PUT, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.open_loop import run_open
from benchmarks.suite.throughput import SEED, keys_of, random_requests
from raftcache.v1 import kv_pb2

SHARDS = 3
PUTS_PER_BATCH = 200
WINDOW_SECONDS, QUIET_WINDOWS, SETTLING_WINDOWS = 0.5, 50, 30
"""A sample without a backup lasts about as long as one with it, so that both meet checkpoints equally often."""


def fill(system: Raftcache, keys: list[bytes], value_bytes: int) -> None:
    """Writes each key with a value of its own."""
    random = Random(SEED)

    def batch(at: int) -> tuple[int, bytes]:
        request = kv_pb2.BatchRequest()
        for key in keys[at : at + PUTS_PER_BATCH]:
            request.operations.add(put={"key": key, "value": random.randbytes(value_bytes // 2).hex().encode()})
        return 0, framed(request.SerializeToString())

    run_unary([system.leader()], BATCH, map(batch, range(0, len(keys), PUTS_PER_BATCH)), outstanding=4, seconds=600.0)
    check_stored(system, len(keys))


def check_stored(system: Raftcache, count: int) -> None:
    """Raises: `RuntimeError` if the cluster has fewer keys."""
    if (stored := sum(shard.keys for shard in system.cluster.info().shards if shard.ranges)) < count:
        raise RuntimeError(f"{stored:,} of {count:,} keys are stored")


def seconds_of(action: str, system: Raftcache, location: Path, *more: str) -> float:
    """Runs `raftcache backup ACTION`, and returns its duration in seconds. Raises: `RuntimeError` if it fails."""
    endpoints = ",".join(node.address for node in system.cluster.nodes)
    command = [sys.executable, "-m", "raftcache.cli", "backup", action, str(location), "--endpoints", endpoints, *more]
    began = time.monotonic()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(done.stderr)
    return time.monotonic() - began


def beside_clients(system: Raftcache, location: Path, *, pairs: int, rate: int) -> list[float]:
    """Prints the p99 without and with a backup. Returns the seconds of each backup."""
    puts = ((0, body) for _, body in random_requests(system, "put", keys_of(1_000, 10**8))[1])
    address, seconds = system.leader(), []

    def p99_ms(windows: Iterable[object]) -> float:
        results = [run_open(address, PUT, puts, rate=rate, seconds=WINDOW_SECONDS)[0] for _ in windows]
        if any(result.failed for result in results):
            raise RuntimeError("puts have failed")
        return statistics.quantiles([ns for result in results for ns in result.latencies_ns], n=100)[-1] / 1e6

    def saving() -> float:
        with ThreadPoolExecutor(1) as pool:
            save = pool.submit(seconds_of, "save", system, location, f"turn-{len(seconds)}")
            measured = p99_ms(iter(save.done, True))
        seconds.append(save.result())
        return measured

    quiet = partial(p99_ms, range(QUIET_WINDOWS))
    # The filling leaves checkpoints under way, and gigabytes for the kernel to write.
    p99_ms(range(SETTLING_WINDOWS))
    os.sync()
    compare(f"p99 of {rate:,} puts/s; during a backup, ms", pairs, quiet, saving)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=400, help="total size of keys and values (default 400)")
    parser.add_argument("--value-bytes", type=int, default=1000, help="size of a value (default 1000)")
    parser.add_argument("--puts", type=int, default=2000, help="puts per second (default 2000)")
    parser.add_argument("--pairs", type=int, default=4, help="pairs of samples, at least 3 (default 4)")
    parser.add_argument("--to", type=Path, default=TOP / "build", help="where to save (default: on the nodes' disk)")
    options = parser.parse_args()
    keys = keys_of(options.megabytes * 10**6 // (options.value_bytes + len(keys_of(1)[0])))
    with scratch_directory(TOP / "build") as scratch, scratch_directory(options.to) as location:
        with raftcache_cluster(scratch / "old", shards=SHARDS) as system:
            fill(system, keys, options.value_bytes)
            seconds = beside_clients(system, location, pairs=options.pairs, rate=options.puts)
            say(f"save beside those puts:   {options.megabytes / statistics.median(seconds):.0f} MB/s")
            unlimited = seconds_of("save", system, location, "--rate", "0")
            say(f"save alone, with --rate 0: {options.megabytes / unlimited:.0f} MB/s")
            in_place = seconds_of("restore", system, location, "--namespace", "default", "--yes")
            say(
                f"restore in place:         {options.megabytes / in_place:.0f} MB/s, {len(keys) / in_place:,.0f} keys/s"
            )
        with raftcache_cluster(scratch / "new", shards=SHARDS + 1) as system:
            say(f"verify and restore:       {options.megabytes / seconds_of('restore', system, location):.0f} MB/s")
            check_stored(system, len(keys))


if __name__ == "__main__":
    main()
