"""What many idle shards cost: `python -m benchmarks.features.idle_shards`.

Three nodes on this machine, each with a replica of every shard. Figures of nodes are those of the worst one.

    init        one call of `raftcache init`, which must succeed, until every shard has a leader
    idle        CPU time, resident memory and file descriptors, after a rest
    status      time of one call, and CPU time of the node that serves it
    start       of one node, until it listens and until /readyz; after SIGTERM, and after SIGKILL
    metadata    bytes and CPU time of one change among 100 nodes, whole and as a patch; in this process
"""

import argparse
import subprocess
import sys
import time
import timeit
from contextlib import closing
from pathlib import Path

from benchmarks.measure import usage
from benchmarks.run import TOP, say, scratch_directory
from raftcache.catalog.changes.membership import with_replica_change
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.model.ids import ClusterId, NodeId, ShardId
from tests.framework.processes.cluster import Cluster, Node, wait_until

REPEATS = 10


def measure_init(cluster: Cluster) -> None:
    """Runs `raftcache init`, and prints the time until every shard has a leader. Raises: `CalledProcessError` if it
    fails.
    """
    command = [sys.executable, "-m", "raftcache.cli", "init", "--endpoint", cluster.nodes[0].address]
    command += ["--shards", str(cluster.shards), *(node.peer_address for node in cluster.nodes)]
    began = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    cluster.wait_leaders()
    cpu = max(usage.cpu_seconds(_pid(node)) for node in cluster.nodes)
    say(f"init: {time.monotonic() - began:.1f} s at the first attempt, {cpu:.1f} s of CPU")


def measure_idle(cluster: Cluster, seconds: float) -> None:
    pids = [_pid(node) for node in cluster.nodes]
    before = {pid: usage.cpu_seconds(pid) for pid in pids}
    time.sleep(seconds)
    share = max(usage.cpu_seconds(pid) - before[pid] for pid in pids) / seconds
    resident = max(each.anonymous + each.file for each in map(usage.memory, pids))
    descriptors = max(len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in pids)
    say(f"idle: {share:.1%} of a core, {resident / 1e6:.0f} MB, {descriptors} descriptors")


def measure_status(cluster: Cluster) -> None:
    pid = _pid(cluster.nodes[0])
    before = usage.cpu_seconds(pid)
    seconds = timeit.timeit(cluster.info, number=REPEATS)
    cpu = usage.cpu_seconds(pid) - before
    say(f"status: {seconds / REPEATS * 1e3:.0f} ms, {cpu / REPEATS * 1e3:.0f} ms of CPU")


def measure_start(node: Node, after: str) -> None:
    began = time.monotonic()
    node.start()
    listens, cpu = time.monotonic() - began, usage.cpu_seconds(_pid(node))
    wait_until(lambda: node.http("/readyz")[0] == 200, "the node to be ready")
    say(
        f"start after {after}: listens in {listens:.1f} s ({cpu:.1f} s of CPU), ready in {time.monotonic() - began:.1f} s"
    )


def measure_metadata(shards: int) -> None:
    nodes = [NodeMetadata(NodeId((1 << 61) + n), f"n{n}", f"n{n}:7401", f"n{n}:7400", f"n{n}:7402") for n in range(100)]
    old = initial_metadata(ClusterId(1 << 61), nodes, shards)
    new = with_replica_change(old, ShardId(1), action="add", node=nodes[-1].node)
    whole = min(timeit.repeat(lambda: ClusterMetadata.decode(new.encode(), 2), number=1))
    patch = min(timeit.repeat(lambda: apply_patch(old, patch_between(old, new), 2), number=1))
    say(f"metadata, whole: {len(new.encode()):,} bytes, {whole * 1e3:.1f} ms to encode and decode")
    say(f"metadata, patch: {len(patch_between(old, new)):,} bytes, {patch * 1e3:.1f} ms to make and apply")


def _pid(node: Node) -> int:
    assert node.process is not None, f"{node.name} was never started"
    return node.process.pid


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shards", type=int, default=1000, help="number of shards (default 1,000)")
    parser.add_argument("--rest", type=float, default=25, help="seconds between init and measuring (default 25)")
    parser.add_argument("--seconds", type=float, default=10, help="duration of the idle measurement (default 10)")
    parser.add_argument("--release", type=Path, help="the wheel or directory of the build that the nodes run")
    options = parser.parse_args()
    with scratch_directory(TOP / "build") as scratch, closing(Cluster(scratch, shards=options.shards)) as cluster:
        for node in cluster.nodes:
            node.release = options.release and options.release.resolve()
            node.start()
        measure_init(cluster)
        time.sleep(options.rest)
        measure_idle(cluster, options.seconds)
        measure_status(cluster)
        last = cluster.nodes[-1]
        last.stop()
        measure_start(last, "SIGTERM")
        last.kill()
        measure_start(last, "SIGKILL")
    measure_metadata(options.shards)


if __name__ == "__main__":
    main()
