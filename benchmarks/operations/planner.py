"""What the balancer costs the catalog's leader, with 100 nodes and 1,000 shards: `python -m benchmarks.operations.planner`.

One process and no Raft. Times are CPU time, the median of some rounds.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from dataclasses import replace
from itertools import islice, pairwise

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.controller.balancer.balancer import PAUSES_PER_SLICE
from raftcache.controller.balancer.cluster_stats import ROUNDS_TO_FAIL, ClusterStats
from raftcache.controller.balancer.convert import build_cluster_view
from raftcache.controller.balancer.load_reports import LoadReport, ShardLoad
from raftcache.controller.balancer.planner import plan
from raftcache.ids import ClusterId, NodeId

ROUNDS = 9


def cluster(nodes: int, shards: int, zone: Callable[[int], int], *, empty: int = 0) -> ClusterMetadata:
    entries = [NodeMetadata(NodeId(n), f"n{n}", "", "", "", zone=f"z{zone(n)}") for n in range(1, nodes + 1)]
    metadata = initial_metadata(ClusterId(1), entries[: nodes - empty], shards)
    return replace(metadata, nodes={entry.node: entry for entry in entries})


def measure(name: str, metadata: ClusterMetadata, *, dead: int = 0) -> None:
    """Prints the CPU time of one round of the balancer, and of its longest slice on the event loop."""
    reports = {
        node: LoadReport(0, 0, 1 << 40, accepts_work=True, slow_disk=False, led_shards=[]) for node in metadata.nodes
    }
    for shard in metadata.shards.values():
        heard = [placed.node for placed in shard.replicas if placed.node != dead]
        reports[heard[0]].led_shards.append(ShardLoad(shard.shard, 1, 1 << 30, 0, heard))
    responses = {node: None if node == dead else report for node, report in reports.items()}
    stats, rounds, steps = ClusterStats(), [], 0
    for _ in range(ROUNDS_TO_FAIL + ROUNDS):
        marks, steps = [time.process_time()], 0
        stats.record_round(responses, metadata.settings.heal_after_ms, metadata.settings)
        marks.append(time.process_time())
        planned = plan(build_cluster_view(metadata, stats, now_ms=0, operator_active=False))
        marks.append(time.process_time())
        while decisions := list(islice(planned, PAUSES_PER_SLICE)):
            marks.append(time.process_time())
            steps += len(decisions) - decisions.count(None)
        rounds.append([1_000 * (end - start) for start, end in pairwise(marks)])
    whole_ms, longest_ms = (statistics.median(map(of, rounds[ROUNDS_TO_FAIL:])) for of in (sum, max))
    print(f"{name:22} {steps:3} steps, round {whole_ms:6.1f} ms, longest slice {longest_ms:5.1f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--shards", type=int, default=1_000)
    arguments = parser.parse_args()
    nodes, shards = arguments.nodes, arguments.shards
    measure("one zone", cluster(nodes, shards, lambda _: 0))
    measure("three zones", cluster(nodes, shards, lambda node: node % 3))
    measure("zones of unequal size", cluster(nodes, shards, lambda node: min(node % 5, 2)))
    measure("a dead node", cluster(nodes, shards, lambda node: node % 3), dead=1)
    measure("a tenth are new", cluster(nodes, shards, lambda node: node % 3, empty=nodes // 10))


if __name__ == "__main__":
    main()
