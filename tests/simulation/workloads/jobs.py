"""Worlds in which the balancer runs, an operator submits and cancels jobs of every kind, and a node is lost.

    at each change of voters    no fewer live voters than before, unless all are live; at least three; no two on one host
    while the node is lost      every shard that has another host to go to drops its voter there
    in the end                  no job is open, and no single move would spread or balance the replicas better

After that the lost node returns, with its old replicas and its old cluster metadata.

These seeds have small shards and no disk corruption. Shard sizes, load and clusters of up to 200 nodes are tested
without Raft in `tests/controller/balancer/`.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING

from raftcache.catalog.changes.job_submit import cancel_job, submit_job
from raftcache.catalog.jobs import (
    OPERATOR,
    DecommissionSpec,
    DrainSpec,
    JobSpec,
    LabelSpec,
    ReplaceSpec,
    ReplicaChangeSpec,
    UndrainSpec,
)
from raftcache.catalog.metadata import ClusterMetadata, NodeState, ShardMetadata
from raftcache.clock import NS_PER_MS
from raftcache.controller.balancer.convert import BY_PLANNER
from raftcache.errors import RaftCacheError
from raftcache.model.ids import CATALOG_SHARD, NodeId, ReplicaId
from raftcache.shard.replica.replica import Replica
from tests.simulation.workloads.feature import Feature
from tests.simulation.workloads.operator import VOTERS_MIN, Operator, Transform

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

CHORES_MS = 400
STILL_MS = 1_500
"""How long the cluster metadata must stay unchanged at the end. It is several rounds of the balancer."""
NOTICED_MS = 5_000
"""The time after which a running leader must know that a node is lost: the slowest link, plus two election timeouts."""


class JobWorkload(Feature):
    """Submits and cancels random jobs while the balancer runs, and checks that no change reduces a shard's fault
    tolerance.
    """

    random_stream = "Steering"

    def start(self) -> None:
        self._pause_ms = self.random.choice([500, 2_000, 8_000])
        self._joiner = Operator(self.world)
        self._counted: set[int] = set()
        self._epoch = self._epoch_since_ns = 0
        self.world.checker.on_configured.append(self._check_voters)
        self._chores()
        self.later(self._pause_ms, self._operate)

    # --- The operator ---------------------------------------------------------------------------------------------------

    def _operate(self) -> None:
        if self.world.healed:
            return
        self.later(self._pause_ms, self._operate)
        if (through := self._member()) is None:
            return
        metadata, now_ms = through.engine.metadata, through.clock.wall_ms()
        if metadata.open_jobs() and self.random.random() < self.world.plan.cancels:
            self._update(
                through, partial(cancel_job, job_id=self.random.choice(metadata.open_jobs()).id, now_ms=now_ms)
            )
        else:
            self._submit(through, self._spec(metadata))

    def _spec(self, metadata: ClusterMetadata) -> JobSpec:
        """Returns a random job. It need not be sensible, because the cluster must refuse those that are not."""
        draw = self.random
        node, other = draw.sample(sorted(metadata.nodes), 2)
        shard = metadata.shards[draw.choice(sorted(metadata.shards))]
        move = ReplicaChangeSpec(shard.shard, "move", draw.choice(shard.replicas).node, node)
        specs = [
            move,
            move,
            move,
            ReplicaChangeSpec(shard.shard, "add", node),
            LabelSpec((node,), {"zone": draw.choice("abc")}),
        ]
        specs += [DrainSpec((node,)), UndrainSpec((node,)), DecommissionSpec((node,))]
        return draw.choice(specs if metadata.shards_on((other,)) else [*specs, ReplaceSpec(node, other)])

    def _chores(self) -> None:
        """Joins new nodes and stops removed ones. After the faults, it ends drains and cancels jobs whose replicas have
        no host to move to.
        """
        world = self.world
        world.after(CHORES_MS * NS_PER_MS, self._chores)
        if (through := self._member()) is None:
            return
        metadata = newest_metadata(world)
        for node in world.nodes.values():
            listed = metadata.nodes.get(node.node)
            if node.server is not None and node.server.cluster is None:
                self._joiner.take_in(through, node)
            elif world.ends and listed is None and node.engine is not None and node is not through:
                node.condemned = "it was removed"
                node.end(node.condemned, "kill", 1)
            elif world.healed and listed is not None and listed.state is NodeState.DRAINED:
                self._submit(through, UndrainSpec((node.node,)))
        for job in metadata.jobs.values():
            if not job.is_open and job.id not in self._counted:
                self._counted.add(job.id)
                what = "heal" if job.origin.reason.endswith("dead") else "balance"
                world.checker.count(f"job: {what if job.origin.by == BY_PLANNER else job.kind} {job.state}")
            elif world.ends and job.is_open and isinstance(job.spec, DecommissionSpec | ReplaceSpec):
                [node] = job.spec.nodes
                if not all(_free_nodes(metadata, shard, node) for shard in metadata.shards_on((node,))):
                    self._update(through, partial(cancel_job, job_id=job.id, now_ms=through.clock.wall_ms()))

    def _member(self) -> SimulatedNode | None:
        members = [node for node in self.world.reachable() if node.engine is not None]
        return self.random.choice(members) if members else None

    def _submit(self, through: SimulatedNode, spec: JobSpec) -> None:
        self._update(through, partial(submit_job, spec=spec, origin=OPERATOR, now_ms=through.clock.wall_ms()))

    def _update(self, through: SimulatedNode, transform: Transform) -> None:
        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, RaftCacheError):
                self.world.checker.count("job: refused")

        self.world.after(0, partial(through.engine.topology.replicated_metadata.update, transform, done), node=through)

    # --- What must hold -------------------------------------------------------------------------------------------------

    def _check_voters(self, leader: SimulatedNode, replica: Replica) -> None:
        world, after = self.world, replica.raft.configuration.voters
        before = replica.raft.configuration.voters_outgoing or after
        nodes = {held: node for node in world.nodes.values() for held in world.replicas_of(node)}

        def live(voter: ReplicaId) -> bool:
            """Returns whether the voter has data and its node is not known to be lost. A node that will restart counts,
            because no leader can foresee a crash.
            """
            node = nodes.get(voter)
            if node is None or not world.checker.wal_of(node).log(voter).last_index():
                return False
            return not node.lost_ns or world.now_ns < max(node.lost_ns, leader.paused_until) + NOTICED_MS * NS_PER_MS

        if len(after) < VOTERS_MIN or sum(map(live, after)) < min(len(after), sum(map(live, before))):
            world.fail("live voters", f"shard {replica.shard} goes from {before} to {after}")
        hosts = [world.plan.site_of(nodes[voter].node).host for voter in after if voter in nodes]
        if len(set(hosts)) < len(hosts):
            world.fail("hosts", f"shard {replica.shard} has its voters {after} on {hosts}")

    def unfinished(self) -> list[str]:
        metadata = newest_metadata(self.world)
        left = [f"job {job.id} ({job.what}) waits for {job.note}" for job in metadata.open_jobs()]
        if metadata.epoch != self._epoch:
            self._epoch, self._epoch_since_ns = metadata.epoch, self.world.now_ns
        if self.world.now_ns < self._epoch_since_ns + STILL_MS * NS_PER_MS:
            left.append("the metadata still changes")
        held = Counter(placed.node for shard in metadata.shards.values() for placed in shard.replicas)
        for shard in metadata.shards.values():
            for source in [placed.node for placed in shard.replicas]:
                zones = Counter(metadata.nodes[placed.node].zone for placed in shard.replicas if placed.node != source)
                for target in _free_nodes(metadata, shard, source):
                    gain = zones[metadata.nodes[source].zone] - zones[metadata.nodes[target].zone]
                    is_lighter = held[source] > held[target] + 1 and not _stays_for_balance(self.world, shard, source)
                    if gain > 0 or (gain == 0 and is_lighter):
                        left.append(f"shard {shard.shard} should move from node {source} to {target}")
        return left


def unhealed(world: World) -> list[str]:
    """Returns a message for each shard that could replace its voter on the lost node and has not yet."""
    metadata = newest_metadata(world)
    return [
        f"shard {shard.shard} still has a voter on the lost node {placed.node}"
        for shard in metadata.shards.values()
        for placed in shard.voters()
        if world.nodes[placed.node].lost_ns and (shard.change or _free_nodes(metadata, shard, placed.node))
    ]


def newest_metadata(world: World) -> ClusterMetadata:
    """Returns the cluster metadata with the highest epoch among the running nodes."""
    return max((node.engine.metadata for node in world.nodes.values() if node.engine), key=lambda each: each.epoch)


def _stays_for_balance(world: World, shard: ShardMetadata, node: NodeId) -> bool:
    """Returns whether balancing leaves the shard's replica on `node`. It moves neither the catalog, nor the busiest
    shard among those whose preferred leader and main sender the node is.
    """
    shards = newest_metadata(world).shards.values()
    led = {each.shard for each in shards if each.replicas[0].node == node} - {CATALOG_SHARD}
    parts = [each.engine.topology.controller.parts for each in world.nodes.values() if each.engine is not None]
    measured = [stats for each in parts if each and each.balancer for stats in each.balancer._stats.shards.items()]
    loads = [(round(stats.load), number) for number, stats in measured if number in led and stats.sender == node]
    return shard.shard == CATALOG_SHARD or (bool(loads) and shard.shard == max(loads)[1])


def _free_nodes(metadata: ClusterMetadata, shard: ShardMetadata, source: NodeId) -> list[NodeId]:
    """Returns the nodes that the shard's voter on `source` could move to."""
    taken = {metadata.nodes[placed.node].host for placed in shard.voters() if placed.node != source}
    return [
        node
        for node, listed in metadata.nodes.items()
        if node != source and listed.host not in taken and listed.state is not NodeState.LEAVING
    ]
