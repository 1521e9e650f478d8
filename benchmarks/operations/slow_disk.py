"""Measures what clients notice when a leader's disk becomes a hundred times slower: `python -m
benchmarks.operations.slow_disk`.

Puts arrive at a fixed rate and go to the leader, as the Python client sends them. Samples with a healthy and with a
slow disk alternate. A slow sample slows the leader's disk, times the leader transfer, and measures while that disk
stays slow.
"""

import argparse
import contextlib
import os
import statistics
import time

from benchmarks.cpu.pairs import InvalidSample, compare
from benchmarks.measure.statistics import percentile
from benchmarks.measure.systems import PUT, Raftcache
from benchmarks.operations.slowed_node import DELAY_VARIABLE, SLOW, SOUND
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.open_loop import run_open
from benchmarks.suite.throughput import keys_of, random_requests
from tests.framework.processes.cluster import Cluster, Node

KEYS = 10_000
POLL_SECONDS = 0.1
TRANSFER_SECONDS_MAX = 4.0
"""How long to wait for the leader transfer. After that, it counts as `inf`, and the slow leader is measured."""


class DiskSampler:
    """Takes the samples with a healthy and with a slow disk. Each returns the p99 latency of puts in milliseconds."""

    def __init__(self, system: Raftcache, *, rate: int, seconds: float) -> None:
        self.transfer_seconds: list[float] = []
        self.slow_syncs_ms: list[float] = []
        """The mean sync time that the slowed node reported in each sample, which proves that the fault worked."""
        self._system, self._rate, self._seconds = system, rate, seconds
        _, self._puts = random_requests(system, "put", keys_of(KEYS))

    def sound(self) -> float:
        result, _ = run_open(self._system.leader(), PUT, self._puts, rate=self._rate, seconds=self._seconds)
        if result.failed:
            raise InvalidSample(f"{result.failed} puts failed")
        return percentile(sorted(result.latencies_ns), 0.99) / 1e6

    def slow(self) -> float:
        victim, began = self._system.leader_node(), time.monotonic()
        victim.send(SLOW)
        try:
            leader = victim
            while leader is victim and time.monotonic() - began < TRANSFER_SECONDS_MAX:
                run_open(victim.address, PUT, self._puts, rate=self._rate, seconds=POLL_SECONDS)
                with contextlib.suppress(LookupError):
                    leader = self._system.leader_node()
            self.transfer_seconds.append(float("inf") if leader is victim else time.monotonic() - began)
            before = _syncs(victim)
            p99_ms = self.sound()
            seconds, count = (now - then for now, then in zip(_syncs(victim), before, strict=True))
            self.slow_syncs_ms.append(1000 * seconds / count if count else float("inf"))
            return p99_ms
        finally:
            victim.send(SOUND)


def _syncs(node: Node) -> list[float]:
    return [node.metric(f"raftcache_wal_fsync_duration_seconds_{part}") for part in ("sum", "count")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=10, help="pairs of samples, at least 3 (default 10)")
    parser.add_argument("--rate", type=int, default=2000, help="puts a second (default 2,000)")
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of a sample (default 3)")
    parser.add_argument(
        "--delay-ms", type=float, default=0, help="delay of each slow sync (default: 99 times its median)"
    )
    options = parser.parse_args()
    os.environ[DELAY_VARIABLE] = str(options.delay_ms)
    with scratch_directory(TOP / "build") as scratch, contextlib.closing(Cluster(scratch, shards=1)) as cluster:
        for node in cluster.nodes:
            node.module = "benchmarks.operations.slowed_node"
        cluster.start()
        samples = DiskSampler(Raftcache(cluster), rate=options.rate, seconds=options.seconds)
        samples.sound()
        compare("p99 of puts; with one slow disk, ms", options.pairs, samples.sound, samples.slow)
        say(f"a sync of the slow disk: {statistics.median(samples.slow_syncs_ms):.1f} ms")
        say(
            f"leader transfer: median {statistics.median(samples.transfer_seconds):.2f} s, longest {max(samples.transfer_seconds):.2f} s"
        )


if __name__ == "__main__":
    main()
