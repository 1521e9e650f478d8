"""Measures what an idempotency key adds to a put: `python -m benchmarks.features.idempotency_keys --help`.

Two clusters with default settings take turns at their full rate, one with keys and one without. Samples begin when the
first keys expire. By then both have checkpoints to take and a log to scrub, which a fresh cluster does not.
"""

import argparse
import time
from collections.abc import Callable

from benchmarks.cpu.pairs import InvalidSample, compare
from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import DEFAULT_SHARDS, PUT, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import KEYS, Plan, fill, keys_of, random_requests, unary
from raftcache.config.settings import LimitsSection

OUTSTANDING = 64
SAMPLE_SECONDS = 1.0
TURN_SECONDS = 5.0


def put_load(system: Raftcache, keys: int, *, keyed: bool) -> Callable[[float], Measurement]:
    """Fills the cluster, and returns a function that sends puts to the leaders for some seconds."""
    fill(system, keys_of(keys))
    addresses, puts = random_requests(system, "put", keys_of(keys))

    def run(seconds: float) -> Measurement:
        plan = Plan(1, seconds, 0.0, system.cluster.root, lambda _: None)
        measured = unary(system, plan, "", PUT, puts, OUTSTANDING, writes=True, addresses=addresses, keyed=keyed)
        if measured.problems:
            raise InvalidSample(measured.problems)
        return measured

    return run


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    sustained = 1.1 * LimitsSection().idempotency_ttl_ms / 1000
    parser.add_argument(
        "--seconds", type=float, default=sustained, help="the load before the first sample (default %(default)d)"
    )
    parser.add_argument("--pairs", type=int, default=120, help="pairs of samples (default %(default)d)")
    parser.add_argument(
        "--shards", type=int, default=DEFAULT_SHARDS, help="shards of each cluster (default: as `init`)"
    )
    parser.add_argument(
        "--keys", type=int, default=KEYS, help="keys written (default %(default)d: they fit the memtable)"
    )
    options = parser.parse_args()
    with (
        scratch_directory(TOP / "build") as scratch,
        raftcache_cluster(scratch / "plain", shards=options.shards) as plain_system,
        raftcache_cluster(scratch / "keyed", shards=options.shards) as keyed_system,
    ):
        plain, keyed = (
            put_load(plain_system, options.keys, keyed=False),
            put_load(keyed_system, options.keys, keyed=True),
        )
        end = time.monotonic() + options.seconds
        while time.monotonic() < end:
            plain(TURN_SECONDS)
            measured, metrics = keyed(TURN_SECONDS), keyed_system.metrics()
            say(
                f"{measured.operations / measured.seconds:8,.0f} puts/s, {measured.cpu_us:.1f} CPU us, "
                f"fullest table {metrics['raftcache_idempotency_bytes'] / 1e6:.0f} MB"
            )
        what = f"put at {OUTSTANDING}; with an idempotency key, CPU us"
        compare(what, options.pairs, lambda: plain(SAMPLE_SECONDS).cpu_us, lambda: keyed(SAMPLE_SECONDS).cpu_us)


if __name__ == "__main__":
    main()
