"""A numeric model of a cluster, over which the real statistics and the real balancer run. A replica move takes one
round.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from raftcache.catalog.changes.disk_space import replica_bytes
from raftcache.catalog.placement import Locality, place_groups
from raftcache.catalog.settings import ClusterSettings
from raftcache.controller.balancer.cluster_stats import ClusterStats
from raftcache.controller.balancer.cluster_view import (
    BalancerBlocked,
    CancelMove,
    ClusterView,
    Decision,
    MoveReplica,
    NodeView,
    PreferLeader,
    ShardView,
)
from raftcache.controller.balancer.load_reports import LoadReport, ShardLoad
from raftcache.controller.balancer.planner import plan
from raftcache.model.ids import NodeId, ShardId

ROUND_MS = 20_000
SETTINGS = ClusterSettings(heal_after_ms=5 * ROUND_MS)
DISK_BYTES = 1 << 40


def in_three_zones(node: int) -> Locality:
    """Returns the node's locality in a layout of three zones, four racks per zone and two nodes per host."""
    host = node // 2
    return Locality(f"z{host % 3}", f"r{host // 3 % 4}", f"h{host}")


class ModelCluster:
    """A cluster whose nodes and shards are only numbers. Each round runs the real balancer, checks its decisions, and
    carries them out.
    """

    def __init__(
        self, nodes: int, shards: int, site: Callable[[int], Locality] = lambda _: Locality(), **settings: int
    ) -> None:
        self.settings = replace(SETTINGS, **settings)
        self.site = site
        self.nodes = [NodeId(node) for node in range(nodes)]
        placed = place_groups({node: site(node) for node in self.nodes}, groups=shards + 1, voters=3)
        self.voters = {ShardId(shard): members for shard, members in enumerate(placed)}
        self.down: set[int] = set()
        self.lagging: set[int] = set()
        self.sizes: Counter[int] = Counter()
        self.loads: Counter[int] = Counter()
        self.senders: dict[int, dict[int, float]] = {}
        """For each shard, the share of its requests that each node sends."""
        self.reads: Counter[tuple[int, int]] = Counter()
        """The reads per second that a replica serves while read leases are on, by shard and node."""
        self.cpu_percents: Counter[int] = Counter()
        self.disks: dict[int, int] = {}
        self.survey = ClusterStats()
        self.moving: dict[ShardId, MoveReplica] = {}
        self._now_ms = 0
        self._requests: Counter[int] = Counter()
        self._terms: Counter[int] = Counter()
        self._sent: Counter[tuple[int, int]] = Counter()
        self._own_reads: Counter[tuple[int, int]] = Counter()
        self._all_sent: Counter[int] = Counter()
        self._lost_ms: Counter[int] = Counter()

    def grow(self, by: int) -> None:
        self.nodes = [NodeId(node) for node in range(len(self.nodes) + by)]

    def run(self, rounds: int = 1) -> list[Decision]:
        """Runs `rounds` rounds of the balancer, and returns its decisions."""
        decided = []
        for _ in range(rounds):
            decisions = [each for each in plan(self.next_view()) if each is not None]
            for shard, move in list(self.moving.items()):
                if move.target not in self.down:
                    self.voters[shard][self.voters[shard].index(move.source)] = self.moving.pop(shard).target
            for decision in decisions:
                self._carry_out(decision)
            decided += decisions
        return decided

    def settle(self) -> list[Decision]:
        """Runs rounds until the balancer has been idle for longer than its delays, and returns its decisions."""
        decided: list[Decision] = []
        for _ in range(100):
            if not (steps := [each for each in self.run(7) if not isinstance(each, BalancerBlocked)]):
                return decided
            decided += steps
        raise AssertionError(f"it does not come to rest: {decided[-5:]}")

    def carried(self, measure: Counter[int] | None = None, *, led: bool = False) -> list[int]:
        """Returns, for each running node, the number of its replicas, or with `led` of the shards that it leads. With
        `measure`, it sums that per-shard value instead.
        """
        sums: Counter[int] = Counter()
        for shard, voters in self.voters.items():
            for node in voters[: 1 if shard else 0] if led else voters:
                sums[node] += 1 if measure is None else measure[shard]
        return [sums[node] for node in self.nodes if node not in self.down]

    def next_view(self) -> ClusterView:
        """Collects one more round of load reports, and returns the balancer's view of the cluster."""
        self._now_ms += ROUND_MS
        self._lost_ms.update(dict.fromkeys(self.lagging, ROUND_MS // 2))
        led: dict[NodeId, list[ShardLoad]] = {node: [] for node in self.nodes}
        free_bytes = {node: self.disks.get(node, DISK_BYTES) for node in self.nodes}
        heard = {}
        for shard, voters in self.voters.items():
            self._all_sent[shard] += self.loads[shard] * ROUND_MS // 1_000
            self._requests[shard] += (self.loads[shard] + self.reads[shard, voters[0]]) * ROUND_MS // 1_000
            for node in voters:
                if rate := self.reads[shard, node]:
                    self._own_reads[shard, node] += rate * ROUND_MS // 1_000
                free_bytes[node] -= replica_bytes(self.sizes[shard])
            up = [node for node in voters if node not in self.down]
            if 2 * len(up) > len(voters):
                heard[shard] = tuple(up)
                for node, share in self.senders.get(shard, {}).items():
                    self._sent[shard, node] += int(share * self.loads[shard] * ROUND_MS / 1_000)
                sent = self._all_sent[shard], tuple(self._sent[shard, node] for node in up)
                load = ShardLoad(shard, self._terms[shard], self.sizes[shard], self._requests[shard], up, *sent)
                led[up[0]].append(load)
        reports = {
            node: LoadReport(
                self._now_ms,
                self._lost_ms[node],
                free_bytes[node],
                True,
                False,
                led[node],
                cpu_percent=self.cpu_percents[node],
                own_reads={shard: count for (shard, at), count in self._own_reads.items() if at == node},
            )
            for node in self.nodes
        }
        self.survey.record_round(reports | dict.fromkeys(self.down), ROUND_MS, self.settings)
        nodes = {
            node: NodeView(
                f"n{node}",
                self.site(node),
                watched.health(self.settings),
                free_bytes[node],
                cpu_percent=self.cpu_percents[node],
            )
            for node, watched in self.survey.nodes.items()
        }
        return ClusterView(self.settings, nodes, [self._view(shard, heard.get(shard, ())) for shard in self.voters])

    def _view(self, shard: ShardId, heard: tuple[NodeId, ...]) -> ShardView:
        load, move = round(self.survey.shards[shard].load) if heard else 0, self.moving.get(shard)
        view = ShardView(shard, tuple(self.voters[shard]), heard, self.sizes[shard], load, move is not None, move)
        if heard:
            stats = self.survey.shards[shard]
            view.sender, view.sender_may_lead = stats.sender, stats.has_sender_waited(self.settings)
            view.sender_busy_ms, view.sender_mostly_reads = stats.busy_ms, stats.sender_mostly_reads
            view.follower_load = round(stats.follower_load)
        return view

    def _carry_out(self, decision: Decision) -> None:
        match decision:
            case MoveReplica(shard, source, target):
                assert shard not in self.moving, decision
                hosts = {self.site(node).host or node for node in self.voters[shard] if node != source}
                assert (self.site(target).host or target) not in hosts, decision
                assert source in self.down or self.down.isdisjoint(self.voters[shard]), decision
                self.moving[shard] = decision
            case PreferLeader(shard, _, target):
                assert target not in self.down, decision
                self.voters[shard].remove(target)
                self.voters[shard].insert(0, target)
                self._terms[shard] += 1
            case CancelMove(shard):
                del self.moving[shard]
