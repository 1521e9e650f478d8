"""A million keys with a TTL: `python -m benchmarks.features.expiry [KEYS]`, some five minutes.

Two clusters get the same keys, without and with a TTL. Measured: memory, restart, and the p99 of other puts just before and just
after all keys expire together.
"""

import random
import statistics
import sys
import time

from benchmarks.load.loader import run_unary
from benchmarks.load.messages import framed
from benchmarks.measure import usage
from benchmarks.measure.systems import BATCH, PUT, SHARD, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite import footprint
from benchmarks.suite.throughput import SEED, VALUE, Plan, keys_of, random_requests, unary
from raftcache.v1 import kv_pb2

SECONDS_PER_KEY = 150e-6
"""The TTL that is added for each key, so that there is time to write all keys, restart, and rebuild the expiry
index.
"""
PUTS_PER_BATCH = 500
WINDOWS, WINDOW_SECONDS = 7, 2.0


def fill(system: Raftcache, keys: list[bytes], ends: float | None) -> int:
    """Writes the keys, to expire at the monotonic time `ends`. Returns the anonymous memory of the largest node."""

    def batch(at: int) -> tuple[int, bytes]:
        ttl_ms = None if ends is None else int((ends - time.monotonic()) * 1000)
        puts = [kv_pb2.PutRequest(key=key, value=VALUE, ttl_ms=ttl_ms) for key in keys[at : at + PUTS_PER_BATCH]]
        return 0, framed(
            kv_pb2.BatchRequest(operations=[kv_pb2.Operation(put=put) for put in puts]).SerializeToString()
        )

    run_unary([system.leader()], BATCH, map(batch, range(0, len(keys), PUTS_PER_BATCH)), outstanding=4, seconds=600.0)
    if stored(system) != len(keys):
        raise RuntimeError(f"{stored(system):,} of {len(keys):,} keys are stored")
    return max(usage.memory(pid).anonymous for pid in system.processes().values())


def stored(system: Raftcache) -> int:
    """Returns the number of stored keys, including expired ones that are not yet deleted."""
    return next(shard.keys for shard in system.cluster.info().shards if shard.shard == SHARD)


def p99_ms(system: Raftcache) -> float:
    """Returns the p99 latency of puts at 64 outstanding, as the median of several windows."""
    puts = random_requests(system, "put", keys_of(1_000, 10**8))[1]
    plan = Plan(1, WINDOW_SECONDS, 0.0, system.cluster.root, lambda _: None)
    return statistics.median(unary(system, plan, "", PUT, puts, 64).p99_us / 1000 for _ in range(WINDOWS))


def main(count: int) -> None:
    keys = random.Random(SEED).sample(keys_of(count), count)
    with scratch_directory(TOP / "build") as scratch:
        with raftcache_cluster(scratch / "plain") as system:
            plain = fill(system, keys, None)
        with raftcache_cluster(scratch / "timed") as system:
            ends = time.monotonic() + 30 + count * SECONDS_PER_KEY
            say(f"anonymous memory: {(fill(system, keys, ends) - plain) / count:.0f} bytes a key more with a TTL")
            say(f"kill -9 of all to serving again: {footprint.restart_all(system, keys[-1]):.1f} s")
            system.settle()
            time.sleep(max(0.0, ends - (WINDOWS + 2) * WINDOW_SECONDS - time.monotonic()))
            say(f"before: p99 {p99_ms(system):.1f} ms, {stored(system):,} keys")
            if time.monotonic() > ends:
                raise RuntimeError("the keys expired before the baseline was taken: raise SECONDS_PER_KEY")
            time.sleep(max(0.0, ends + 1 - time.monotonic()))
            say(f"after:  p99 {p99_ms(system):.1f} ms, {stored(system):,} keys")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
