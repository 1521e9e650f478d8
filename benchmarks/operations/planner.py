"""What placing, healing and balancing cost in a large cluster: `python -m benchmarks.operations.planner`.

The real balancer, jobs and patches run in one process without Raft, in three zones, with shards of 1 GiB. A replica
move takes one round, so the rounds say how many moves run in parallel and not how long they take. Times are CPU time,
without the garbage collector. A step is what runs on the event loop without a pause.
"""

import argparse
import gc
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from benchmarks.run import say
from raftcache.catalog.metadata import ClusterMetadata
from tests.framework.nodes.metadata_cluster import QUIET_ROUNDS, SHARD_BYTES, MetadataCluster


class Scenario:
    """Builds a cluster, and prints what it takes to settle after an event."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.nodes: int = options.nodes
        self._options = options
        self._steps_ms: defaultdict[str, list[float]] = defaultdict(list)

    def cluster(self, nodes: int, zone: Callable[[int], int] = lambda number: number % 3) -> MetadataCluster:
        """Returns a new cluster of `nodes` nodes that has settled."""
        cluster = MetadataCluster(
            nodes, self._options.shards, zone, measure=self._measure, jobs_moves_max=self._options.moves_max
        )
        cluster.settle()
        return cluster

    def report(self, name: str, cluster: MetadataCluster, event: Callable[[], object]) -> None:
        """Lets `event` happen, and prints the moves, changes and CPU time until the cluster has settled."""
        cluster.rounds = cluster.moves = cluster.leader_changes = 0
        cluster.patch_bytes.clear()
        self._steps_ms.clear()
        event()
        cluster.settle()
        steps, sizes = self._steps_ms, cluster.patch_bytes or [0]
        replicas, leaders = cluster.replica_counts(), cluster.leader_counts()
        say(
            f"{name}: {cluster.moves:,} moves and {cluster.leader_changes:,} leader changes in {cluster.rounds:,} "
            f"rounds; a node has {min(replicas)} to {max(replicas)} replicas and leads {min(leaders)} to {max(leaders)}"
        )
        say(
            f"    {len(cluster.patch_bytes):,} patches of {statistics.mean(sizes):,.0f} bytes, at most {max(sizes):,}; "
            f"{sum(map(sum, steps.values())) / (cluster.rounds + QUIET_ROUNDS):,.0f} ms a round"
        )
        say("    longest steps, ms: " + ", ".join(f"{step} {max(took):,.1f}" for step, took in steps.items()))
        gc.collect()

    def new_cluster(self) -> None:
        cluster = self.cluster(self.nodes)
        say(f"init: {self._steps_ms['place'][0]:,.0f} ms to place, then {cluster.moves} moves")
        with self._measure("encode"):
            document = cluster.metadata.encode()
        with self._measure("decode"):
            ClusterMetadata.decode(document, 1)
        encode_ms, decode_ms = self._steps_ms["encode"][0], self._steps_ms["decode"][0]
        say(f"    metadata of {len(document):,} bytes, {encode_ms:.1f} ms to encode, {decode_ms:.1f} ms to decode")
        self.report("at rest", cluster, lambda: None)
        self.report("zones of unequal size", self.cluster(self.nodes, lambda number: min(number % 5, 2)), lambda: None)

    def join(self) -> None:
        cluster = self.cluster(self.nodes - self.nodes // 10)
        self.report("a tenth of the nodes join", cluster, lambda: cluster.join(self.nodes // 10))

    def lose_node(self) -> None:
        cluster = self.cluster(self.nodes)
        self.report("a node is lost", cluster, lambda: cluster.down.add(cluster.in_zone(0)[0]))

    def lose_zone(self) -> None:
        cluster = self.cluster(self.nodes)
        self.report("a zone is lost", cluster, lambda: cluster.down.update(cluster.in_zone(0)))
        self.report("the zone returns", cluster, cluster.down.clear)

    def no_space(self) -> None:
        cluster = self.cluster(self.nodes)
        cluster.free_bytes = SHARD_BYTES
        self.report("a zone is lost, and no disk has space", cluster, lambda: cluster.down.update(cluster.in_zone(0)))

    def decommission(self) -> None:
        cluster = self.cluster(self.nodes)
        leaving = list(cluster.metadata.nodes)[: self.nodes // 10]
        self.report("a tenth of the nodes are decommissioned", cluster, lambda: cluster.decommission(leaving))

    @contextmanager
    def _measure(self, step: str) -> Iterator[None]:
        began = time.process_time()
        yield
        self._steps_ms[step].append(1_000 * (time.process_time() - began))


SCENARIOS = {
    "init": Scenario.new_cluster,
    "join": Scenario.join,
    "lose-node": Scenario.lose_node,
    "lose-zone": Scenario.lose_zone,
    "no-space": Scenario.no_space,
    "decommission": Scenario.decommission,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--shards", type=int, default=4_000)
    parser.add_argument("--moves-max", type=int, default=8, help="the setting jobs.moves-max (default 8)")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    options = parser.parse_args()
    gc.disable()
    for name in options.only:
        SCENARIOS[name](Scenario(options))


if __name__ == "__main__":
    main()
