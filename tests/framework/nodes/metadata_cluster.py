"""A cluster that consists only of its metadata, over which the real balancer, jobs and patches run without Raft.

It is fast enough for hundreds of nodes and thousands of shards. A round stands for one second, and a replica move ends
in the round after it began.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import islice

from raftcache.catalog.changes.disk_space import check_in_steps
from raftcache.catalog.changes.job_steps import NodeConditions, advance_jobs
from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.changes.membership import with_change_finished
from raftcache.catalog.jobs import OPERATOR, DecommissionSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, ShardMetadata, initial_metadata, with_node
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.catalog.settings import ClusterSettings
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.controller.balancer.balancer import BUSY_ROUND_MS, PAUSES_PER_SLICE
from raftcache.controller.balancer.cluster_stats import ClusterStats
from raftcache.controller.balancer.cluster_view import BalancerBlocked, PreferLeader
from raftcache.controller.balancer.convert import apply_decisions, build_cluster_view, reported_space
from raftcache.controller.balancer.load_reports import LoadReport, ShardLoad
from raftcache.controller.balancer.planner import plan
from raftcache.model.ids import CATALOG_SHARD, ClusterId, NodeId
from raftcache.raft.messages import Configuration

SHARD_BYTES = 1 << 30
FREE_BYTES = 1 << 40
QUIET_ROUNDS = 8
"""The rounds without a change after which the cluster has settled. They outlast every wait of `SETTINGS`."""
SETTINGS = ClusterSettings(heal_after_ms=3 * BUSY_ROUND_MS, balance_after_ms=2 * BUSY_ROUND_MS, split=False)

Measure = Callable[[str], AbstractContextManager[object]]
"""A function that returns a context manager for one step of production code, given the name of the step."""


def node_entry(number: int, zone: int) -> NodeMetadata:
    """Returns the entry of a node whose id, name and addresses are as long as in production."""
    name = f"cache-{number}"
    peer, client, admin = (f"{name}.example.net:{port}" for port in (7401, 7400, 7402))
    return NodeMetadata(NodeId((1 << 62) + number), name, peer, client, admin, zone=f"zone-{zone}", host=name)


class MetadataCluster:
    """A cluster whose nodes only send load reports, and whose shards finish every membership change at once."""

    def __init__(
        self,
        nodes: int,
        shards: int,
        zone: Callable[[int], int] = lambda number: number % 3,
        *,
        measure: Measure = lambda _: nullcontext(),
        **settings: int,
    ) -> None:
        self._measure = measure
        with measure("place"):
            placed = initial_metadata(ClusterId(1 << 62), [node_entry(n, zone(n)) for n in range(nodes)], shards)
        self.metadata = replace(placed, settings=replace(SETTINGS, **settings))
        self.down: set[NodeId] = set()
        self.free_bytes = FREE_BYTES
        """The free disk space that every node reports."""
        self.rounds = self.moves = self.leader_changes = 0
        self.moving_max = 0
        """The most replica moves that were in progress at once."""
        self.patch_bytes: list[int] = []
        """The size of each change of the metadata."""
        self._stats = ClusterStats()

    def join(self, count: int, zone: Callable[[int], int] = lambda number: number % 3) -> None:
        """Adds `count` empty nodes."""
        for number in range(len(self.metadata.nodes), len(self.metadata.nodes) + count):
            self._commit(with_node(self.metadata, node_entry(number, zone(number))))

    def in_zone(self, zone: int) -> list[NodeId]:
        """Returns the nodes of a zone."""
        return [node for node, entry in self.metadata.nodes.items() if entry.zone == f"zone-{zone}"]

    def decommission(self, nodes: Iterable[NodeId]) -> None:
        """Submits the job that removes `nodes`, with the checks of `raftcache node decommission`."""
        with self._measure("submit"):
            submitted = submit_job(self.metadata, DecommissionSpec(tuple(nodes)), OPERATOR, self._now_ms)
            list(check_in_steps(before=self.metadata, after=submitted, space=reported_space(self._stats)))
        self._commit(submitted)

    def settle(self) -> None:
        """Runs rounds until the metadata has stopped changing. `rounds` counts those up to the last change."""
        quiet = 0
        while quiet < QUIET_ROUNDS:
            epoch = self.metadata.epoch
            self.run_round()
            quiet = quiet + 1 if self.metadata.epoch == epoch else 0
            assert self.rounds < 20 * len(self.metadata.shards) + 100, "the cluster does not come to rest"
        self.rounds -= QUIET_ROUNDS

    def run_round(self) -> None:
        """Ends the moves in progress, runs a round of the balancer, and advances the jobs."""
        self.rounds += 1
        self._finish_moves()
        self._balance()
        live = self.metadata.nodes.keys() - self.down
        conditions = NodeConditions(self._now_ms, live, gone=set(self.down), space=reported_space(self._stats))
        with self._measure("jobs"):
            advanced = advance_jobs(self.metadata, conditions)
        self._commit(advanced)

    def replica_counts(self) -> list[int]:
        """Returns the number of replicas on each running node."""
        return self._counts(placed.node for shard in self.metadata.shards.values() for placed in shard.replicas)

    def leader_counts(self) -> list[int]:
        """Returns the number of data shards that each running node leads."""
        shards = self.metadata.shards.values()
        return self._counts(self._live_voters(shard)[0] for shard in shards if shard.shard != CATALOG_SHARD)

    def _counts(self, nodes: Iterable[NodeId]) -> list[int]:
        counts = Counter(nodes)
        return [counts[node] for node in self.metadata.nodes if node not in self.down]

    @property
    def _now_ms(self) -> int:
        return self._stats.round * BUSY_ROUND_MS

    def _live_voters(self, shard: ShardMetadata) -> list[NodeId]:
        """Returns the running nodes with a voter of the shard. The first one leads."""
        return [each.node for each in shard.replicas if each.membership == "voter" and each.node not in self.down]

    def _commit(self, changed: ClusterMetadata) -> None:
        """Makes `changed` the metadata by way of its patch, as the catalog does."""
        if changed is not self.metadata:
            with self._measure("patch"):
                patch = patch_between(self.metadata, changed)
                self.metadata = apply_patch(self.metadata, patch, self.metadata.epoch + 1)
            self.patch_bytes.append(len(patch))

    def _finish_moves(self) -> None:
        """Records the end of each move in progress, in a change of its own."""
        changing = [shard for shard in self.metadata.shards.values() if shard.change is not None]
        self.moving_max = max(self.moving_max, len(changing))
        for shard in changing:
            change = shard.change
            assert isinstance(change, ReplicaChange), change
            members = Configuration(tuple(each.replica for each in shard.replicas if each.replica != change.leaving))
            self.moves += 1
            self._commit(
                with_change_finished(
                    self.metadata, shard_id=shard.shard, change=change, members=members, now_ms=self._now_ms
                )
            )

    def _balance(self) -> None:
        """Takes the steps of one round of `Balancer`."""
        metadata, reports = self.metadata, self._reports()
        with self._measure("reports"):
            self._stats.record_round(reports, BUSY_ROUND_MS, metadata.settings)
        operator_active = any(job.origin.by == OPERATOR.by for job in metadata.open_jobs())
        with self._measure("view"):
            view = build_cluster_view(metadata, self._stats, now_ms=self._now_ms, operator_active=operator_active)
        decisions, steps = plan(view), []
        while True:
            with self._measure("plan"):
                taken = list(islice(decisions, PAUSES_PER_SLICE))
            steps += [each for each in taken if each is not None and not isinstance(each, BalancerBlocked)]
            if len(taken) < PAUSES_PER_SLICE:
                break
        self.leader_changes += sum(isinstance(each, PreferLeader) for each in steps)
        with self._measure("apply"):
            decided = apply_decisions(metadata, steps, seen=metadata, now_ms=self._now_ms)
        self._commit(decided)

    def _reports(self) -> dict[NodeId, LoadReport | None]:
        """Returns each node's load report, or None for a node that is down."""
        led: defaultdict[NodeId, list[ShardLoad]] = defaultdict(list)
        for shard in self.metadata.shards.values():
            if 2 * len(live := self._live_voters(shard)) > len(shard.voters()):
                led[live[0]].append(ShardLoad(shard.shard, 1, SHARD_BYTES if shard.ranges else 0, 0, live))
        free = self.free_bytes
        return {
            node: None if node in self.down else LoadReport(self._now_ms, 0, free, True, False, led[node], free)
            for node in self.metadata.nodes
        }
