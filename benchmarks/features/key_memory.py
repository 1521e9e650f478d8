"""Measures the anonymous memory that a key costs a node: `python -m benchmarks.features.key_memory`.

One node with one shard gets keys of 18 bytes in random order, with and without a TTL and an eviction policy. The figure
is the growth of its memory over the last three quarters of the keys. The first quarter fills the buffers of fixed size,
which are kept small here.
"""

import argparse
from pathlib import Path
from random import Random

from benchmarks.measure import usage
from benchmarks.measure.systems import CALL_SECONDS, Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED, fill, keys_of
from raftcache.admin.v1 import admin_pb2
from tests.framework.processes.cluster import running

SETTINGS = {"storage.memtable_bytes": "4MiB", "storage.watch_history_bytes": "1MiB"}
TTL_MS = 3_600_000


def bytes_per_key(directory: Path, count: int, settings: admin_pb2.NamespaceSettings, release: Path | None) -> float:
    """Writes `count` keys into a namespace with these settings on a new node, and returns by how many bytes each further
    key has raised the node's anonymous memory. `release` is the directory of another build for the node to run.
    """
    keys = keys_of(count)
    Random(SEED).shuffle(keys)
    with running(directory, nodes=1, shards=1, settings=SETTINGS, release=release) as cluster:
        system = Raftcache(cluster)
        request = admin_pb2.ChangeNamespaceRequest(name="default", settings=settings)
        cluster.admin(cluster.nodes[0]).ChangeNamespace(request, CALL_SECONDS)
        (pid,) = system.processes().values()
        fill(system, keys[: count // 4])
        before = usage.memory(pid).anonymous
        fill(system, keys[count // 4 :])
        return (usage.memory(pid).anonymous - before) / (count - count // 4)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys (default 1,000,000)")
    parser.add_argument("--policy", default="s3fifo", help="the eviction policy (default s3fifo)")
    parser.add_argument("--release", type=Path, metavar="TREE", help="a directory with another `raftcache` package")
    options = parser.parse_args()
    evicting = {"keys_max": options.keys, "eviction": f"EVICTION_{options.policy.upper()}"}
    cases = {
        "neither": admin_pb2.NamespaceSettings(),
        "a TTL": admin_pb2.NamespaceSettings(default_ttl_ms=TTL_MS),
        options.policy: admin_pb2.NamespaceSettings(**evicting),
        "both": admin_pb2.NamespaceSettings(default_ttl_ms=TTL_MS, **evicting),
    }
    for name, settings in cases.items():
        with scratch_directory(TOP / "build") as scratch:
            say(f"{name}: {bytes_per_key(scratch, options.keys, settings, options.release):.0f} bytes for each key")


if __name__ == "__main__":
    main()
