"""Measures how fast the space of a flushed cache comes back, and how full the disk gets if clients refill it meanwhile.

    python -m benchmarks.features.flush_refill [--tree OTHER_CHECKOUT]

One node runs on a small file system, so the program needs root. It fills a Redis database until keys are evicted, flushes
it, and immediately refills it. The new values are larger by default, so that the refill adds bytes faster than the purge
frees them. Before that, it measures a purge without a refill.
"""

import argparse
import contextlib
import shutil
import statistics
import tempfile
import time
from itertools import count
from pathlib import Path

import redis

from raftcache.shard.settings import MIB
from tests.framework.processes.cluster import Cluster
from tests.framework.processes.ports import free_port
from tests.framework.processes.redis_ports import port_of
from tests.framework.resources import small_disk

SIZES_MIB = {
    "disk_free_bytes_min": 16,
    "segment_bytes": 8,
    "log_bytes_per_checkpoint": 8,
    "trailing_log_bytes": 1,
    "memtable_bytes": 4,
}
"""The storage settings, scaled down to the small disk."""
PIPELINE_BYTES = MIB
REFILL_SECONDS_MAX = 60


class FlushedCache:
    """A Redis database with an eviction policy on one node."""

    def __init__(self, cluster: Cluster, client: redis.Redis) -> None:
        self._node, self._client, self._numbers = cluster.nodes[0], client, count()
        client.config_set("maxmemory-policy", "allkeys-lru")

    def measure_purge(self, *, keys: int, value_bytes: int) -> None:
        """Prints the rate of a purge, and the latency of a single client's writes during it."""
        while (flushed := self._client.dbsize()) < keys and not self._evicted():
            self._write(value_bytes)
        began, latencies = time.monotonic(), []
        self._client.flushdb()
        while not latencies or self._dead_keys() > 0:
            time.sleep(0.1)
            sent = time.monotonic()
            self._client.set("probe", "")
            latencies.append(time.monotonic() - sent)
        rate, median_ms = flushed / (time.monotonic() - began), 1000 * statistics.median(latencies)
        print(f"purge alone: {flushed:,} keys at {rate:,.0f} keys/s; a SET took {median_ms:.1f} ms (median)")

    def measure_refill(self, *, old_bytes: int, new_bytes: int) -> None:
        """Prints the rate of a purge and the disk's peak, while a client writes as fast as it can."""
        evicted_before = self._evicted()  # A flush does not reset this counter.
        while self._evicted() == evicted_before:
            self._write(old_bytes)
        flushed, began, rejected = self._client.dbsize(), time.monotonic(), 0
        before = peak = self._disk_used()
        self._client.flushdb()
        while (left := self._dead_keys()) > 0 and time.monotonic() - began < REFILL_SECONDS_MAX:
            rejected += sum(self._write(new_bytes) for _ in range(4))
            peak = max(peak, self._disk_used())
        rate = (flushed - left) / (time.monotonic() - began)
        print(
            f"with a refill: {flushed - left:,} of {flushed:,} keys at {rate:,.0f} keys/s; "
            f"the disk went from {before:.0%} to {peak:.0%}; {rejected:,} writes were rejected"
        )

    def _write(self, value_bytes: int) -> int:
        """Sends one pipeline of new keys, and returns how many of them were rejected."""
        pipeline = self._client.pipeline(transaction=False)
        for _ in range(1 + PIPELINE_BYTES // (100 + value_bytes)):
            pipeline.set(f"key:{next(self._numbers):012}", bytes(value_bytes))
        return sum(isinstance(reply, Exception) for reply in pipeline.execute(raise_on_error=False))

    def _evicted(self) -> int:
        return int(self._client.info("stats")["evicted_keys"])

    def _dead_keys(self) -> int:
        live = int(self._client.dbsize())
        return max(0, int(self._node.metric("raftcache_state_records", shard="1")) - live)

    def _disk_used(self) -> float:
        usage = shutil.disk_usage(self._node.data)
        return usage.used / (usage.used + usage.free)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tree", type=Path, default=Path.cwd(), help="the checkout whose node is measured")
    parser.add_argument("--disk-mib", type=int, default=260, help="the size of the file system")
    parser.add_argument("--keys", type=int, default=100_000, help="the number of keys that are purged without a refill")
    parser.add_argument("--old-bytes", type=int, default=1000, help="the size of the flushed values")
    parser.add_argument("--new-bytes", type=int, default=16_000, help="the size of the values of the refill")
    options = parser.parse_args()
    settings: dict[str, object] = {f"storage.{name}": f"{size}MiB" for name, size in SIZES_MIB.items()}
    settings["listen.redis"] = f"127.0.0.1:{free_port()}"
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory), nodes=1, shards=1, settings=settings)
        cluster.nodes[0].release = options.tree
        with small_disk(cluster.nodes[0].data, options.disk_mib * MIB), contextlib.closing(cluster):
            cluster.start()
            with redis.Redis(port=port_of(cluster), retry=None, socket_timeout=60) as client:
                cache = FlushedCache(cluster, client)
                cache.measure_purge(keys=options.keys, value_bytes=options.old_bytes)
                cache.measure_refill(old_bytes=options.old_bytes, new_bytes=options.new_bytes)


if __name__ == "__main__":
    main()
