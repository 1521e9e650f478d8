"""The costs from which a cluster is sized: `python -m benchmarks.features.capacity`.

    idle    CPU time, anonymous memory, disk space and file descriptors of the median node, by replicas and by peers
    disk    the bytes of database pages for each key of 18 bytes, by the size of the values, written in random order
    move    the duration and the CPU time of moving one replica, with values of 1 KiB

All nodes are real processes on this machine.
"""

import argparse
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from benchmarks.measure import usage
from benchmarks.measure.systems import Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED, fill, keys_of
from tests.framework.processes.cluster import Cluster, running

LAYOUTS = ((3, 3), (3, 100), (3, 400), (12, 12), (24, 24), (12, 240))
"""The nodes and shards of the idle clusters. They differ in the replicas of a node, in its peers, or in both."""
REST_SECONDS = 20
IDLE_SECONDS = 20
KEYS_BY_VALUE_BYTES = {10: 500_000, 100: 500_000, 1 << 10: 100_000, 2 << 10: 50_000, 16 << 10: 8_000}
MOVED_KEYS = 250_000
SMALL_MEMTABLE = {"storage.memtable_bytes": "1MiB"}
"""Settings with which next to all keys are in the database, and not in the memtable."""


@contextmanager
def started(release: Path | None, nodes: int, shards: int, settings: dict[str, object]) -> Iterator[Cluster]:
    with (
        scratch_directory(TOP / "build") as scratch,
        running(scratch, nodes=nodes, shards=shards, settings=settings, release=release) as cluster,
    ):
        yield cluster


def pids(cluster: Cluster) -> list[int]:
    return [node.process.pid for node in cluster.nodes if node.process is not None]


def write_keys(cluster: Cluster, count: int, value_bytes: int) -> None:
    """Writes `count` keys in random order."""
    keys, random = keys_of(count), Random(SEED)
    random.shuffle(keys)
    fill(Raftcache(cluster), keys, operations=min(100, (256 << 10) // value_bytes), value=random.randbytes(value_bytes))


def measure_idle(release: Path | None) -> None:
    for nodes, shards in LAYOUTS:
        with started(release, nodes, shards, {}) as cluster:
            time.sleep(REST_SECONDS)
            before = {pid: usage.cpu_seconds(pid) for pid in pids(cluster)}
            time.sleep(IDLE_SECONDS)
            share = statistics.median(usage.cpu_seconds(pid) - before[pid] for pid in before) / IDLE_SECONDS
            memory = statistics.median(usage.memory(pid).anonymous for pid in before)
            disk = statistics.median(usage.disk_bytes(node.data) for node in cluster.nodes)
            files = statistics.median(len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in before)
            say(
                f"{nodes} nodes with {3 * shards // nodes} replicas each: {share:.1%} of a core, "
                f"{memory / 1e6:.1f} MB of memory, {disk / 1e6:.1f} MB of disk, {files:.0f} descriptors"
            )


def measure_disk(release: Path | None) -> None:
    for value_bytes, count in KEYS_BY_VALUE_BYTES.items():
        with started(release, 1, 1, SMALL_MEMTABLE) as cluster:
            write_keys(cluster, count, value_bytes)
            stored = cluster.nodes[0].metric("raftcache_state_bytes", shard="1")
            say(f"values of {value_bytes:,} bytes: {stored / count:,.0f} bytes for each key")


def measure_move(release: Path | None) -> None:
    with started(release, 4, 1, {}) as cluster:
        write_keys(cluster, MOVED_KEYS, 1 << 10)
        info = cluster.info()
        names = {node.node: node.name for node in info.nodes}
        holders = [names[replica.node] for replica in info.shards[1].replicas]
        (target,) = set(names.values()) - set(holders)
        time.sleep(REST_SECONDS)
        stored = cluster.leader_of(1).metric("raftcache_state_bytes", shard="1")
        command = [sys.executable, "-m", "raftcache.cli", "shard", "replicas", "move", "1", holders[-1], target]
        began, cpu = time.monotonic(), sum(map(usage.cpu_seconds, pids(cluster)))
        subprocess.run([*command, "--wait", "--endpoint", cluster.nodes[0].address], check=True, capture_output=True)
        cpu = sum(map(usage.cpu_seconds, pids(cluster))) - cpu
        say(f"a replica of {stored / 1e6:.0f} MB moves in {time.monotonic() - began:.1f} s, with {cpu:.1f} s of CPU")


PARTS = {"idle": measure_idle, "disk": measure_disk, "move": measure_move}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--release", type=Path, metavar="TREE", help="a directory with another `raftcache` package")
    options = parser.parse_args()
    for name in options.only:
        PARTS[name](options.release and options.release.resolve())


if __name__ == "__main__":
    main()
