"""How long a drain and a decommission take, with and without `jobs.bytes-per-second`: `python -m benchmarks.operations.decommission`.

One of three nodes is drained, then its replicas move to a fourth. Times are the cluster's own, from the submission of a job to its end.
No client writes meanwhile. The rate counts the states that the new node has received.
"""

import argparse
import random

from benchmarks.measure.systems import CALL_SECONDS, Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED, fill, keys_of
from raftcache.admin.v1 import admin_pb2
from tests.framework.processes.cluster import Cluster, running, wait_until

MB = 1_000_000
VALUE_BYTES = 4000
SETTINGS: dict[str, object] = {"storage.log_bytes_per_checkpoint": "1MiB"}
"""Frequent checkpoints, so that the data moves in snapshots as that of large shards does. Log entries are not
rate-limited.
"""


def job_seconds(cluster: Cluster, action: "admin_pb2.NodeAction.ValueType", node: int) -> float:
    """Submits the job, and waits until it is done."""
    admin = cluster.admin(cluster.nodes[0])
    submitted = admin.ChangeNodes(admin_pb2.ChangeNodesRequest(action=action, nodes=[node]), CALL_SECONDS)
    request = admin_pb2.GetJobRequest(name=str(submitted.job))
    wait_until(lambda: admin.GetJob(request, CALL_SECONDS).job.state == "done", submitted.description)
    job = admin.GetJob(request, CALL_SECONDS).job
    return float(job.ended_ms - job.submitted_ms) / 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=200, help="total size of the values (default 200)")
    parser.add_argument("--shards", type=int, default=16, help="number of shards (default 16)")
    parser.add_argument("--limit", type=int, default=40, help="rate limit in MB/s (default 40)")
    options = parser.parse_args()
    with (
        scratch_directory(TOP / "build") as scratch,
        running(scratch, shards=options.shards, settings=SETTINGS) as cluster,
    ):
        system, admin = Raftcache(cluster), cluster.admin(cluster.nodes[0])
        system.settle()
        fill(system, keys_of(options.megabytes * MB // VALUE_BYTES), value=random.Random(SEED).randbytes(VALUE_BYTES))
        for old, limit in zip(cluster.nodes[1:], (0, options.limit * MB), strict=True):
            admin.ChangeSetting(
                admin_pb2.ChangeSettingRequest(name="jobs.bytes-per-second", value=f"{limit}B"), CALL_SECONDS
            )
            leaving, new = cluster.node_id(old), cluster.add_node()
            cluster.restart(new)
            admin.JoinNode(admin_pb2.JoinNodeRequest(peer_address=new.peer_address), CALL_SECONDS)
            drain = job_seconds(cluster, admin_pb2.NODE_ACTION_DRAIN, leaving)
            moved = job_seconds(cluster, admin_pb2.NODE_ACTION_DECOMMISSION, leaving)
            old.stop()
            size = sum(path.stat().st_size for path in new.data.glob("replicas/*/state-*/data.mdb")) / MB
            pace = f"at most {options.limit} MB/s" if limit else "no limit"
            say(f"{pace}: drain {drain:.2f} s, decommission {moved:.2f} s, {size:.0f} MB at {size / moved:.1f} MB/s")


if __name__ == "__main__":
    main()
