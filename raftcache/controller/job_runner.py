"""Runs the open jobs on the catalog's leader: it observes the nodes, and writes each job's next step into the cluster
metadata.

Rules of this file:
- steps are decided inside the catalog's compare-and-swap (`advance_jobs`), so neither a deposed leader nor an old copy
  of the metadata can undo a cancel;
- the shards are examined only when the metadata or the conditions of the nodes have changed.
"""

from dataclasses import replace
from functools import partial
from typing import Final

from raftcache.catalog.changes.job_steps import NodeConditions, advance_jobs
from raftcache.catalog.jobs import DrainSpec, Job
from raftcache.catalog.metadata import ClusterMetadata, NodeState
from raftcache.catalog.shard_change import ClosedShard
from raftcache.clock import NS_PER_MS
from raftcache.controller.balancer.balancer import ReceiverInfo
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.rpc.declaration import Rpc

STEP_EVERY_TICKS: Final = 2
"""The ticks between two steps of the open jobs. Leaders advance their membership changes as often."""
GIVE_UP_AFTER_NS: Final = 60_000 * NS_PER_MS
"""How long the receiving node of a move may be down, full, stuck or unreachable from the shard's leader before the move
is given up. A restart takes less.
"""
SILENT_ELECTIONS: Final = 3
"""After this many election timeouts an unreachable node is taken to lead nothing, so that its drain can finish."""

SHORT_RETENTION_MS: Final = 30_000
"""The longest time that a split's closed parent is kept if it has a replica on a leaving or full node. That is still
longer than clients keep retrying their writes to the parent.
"""

COUNT_LED_SHARDS: Final = Rpc(56, int, int | None, timeout_ms=1000)
"""The RPC that asks a draining node how many shards it still leads. The request is the id of the drain job."""


def count_led_shards(registry: ReplicaRegistry, job_id: int) -> int | None:
    """Returns the number of shards that this node leads, or None if the node has not learned of the drain job `job_id`
    yet. Until then it may still become a leader, so a count of 0 would prove nothing.
    """
    if job_id not in registry.metadata.jobs:
        return None
    return sum(replica.is_leader for replica in registry.replicas.values())


class JobRunner:
    """Advances the open jobs during one term of the catalog."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        leader_transfers: LeaderTransfers,
        metadata: ReplicatedDocument[ClusterMetadata],
        logged: ClusterMetadata,
    ) -> None:
        self._env = env
        self._registry = registry
        self._metadata = metadata
        self._leader_transfers = leader_transfers
        self._logged = logged
        """The version of the metadata up to which this or an earlier leader has logged job events."""
        self._away_since_ns: dict[NodeId, int] = {}
        """For each node without a connection, the monotonic time at which that was first seen."""
        self._unable_since_ns: dict[NodeId, int] = {}
        """For each node that is out of space or whose disk hangs, the monotonic time at which that was first seen."""
        self._blocked_since_ns: dict[tuple[ShardId, NodeId], int] = {}
        """The monotonic time at which each move, `(shard, receiving node)`, became blocked. A move is blocked while the
        shard's leader cannot copy the shard to that node.
        """
        self._leading: dict[tuple[int, NodeId], int] = {}
        """The number of shards that a draining node still leads, by `(job id, node)`."""
        self._closed_since_ns: dict[ShardId, int] = {}
        """For each listed shard that a split has closed, the monotonic time at which that was first seen."""
        self._idle_inputs: tuple[int, NodeConditions] | None = None
        """The epoch and conditions with which no job could advance. Jobs are not examined until they change."""
        self._writing = False

    def tick(self, receivers: ReceiverInfo) -> None:
        """Logs the jobs that began or ended, and writes the next step of every open job."""
        metadata = self._registry.metadata
        before, self._logged = self._logged, metadata
        if metadata is not before:
            for job in metadata.jobs.values():
                self._log_events(before.jobs.get(job.id), job)
        if not self._env.timers.is_due(STEP_EVERY_TICKS) or self._writing:
            return
        conditions = self._gather_conditions(metadata, receivers)
        if self._idle_inputs == (metadata.epoch, conditions):
            return
        step = partial(advance_jobs, conditions=replace(conditions, now_ms=self._env.clock.wall_ms()))
        if step(metadata) is metadata:
            self._idle_inputs = metadata.epoch, conditions
        else:
            self._writing = True
            self._metadata.update(step, self._on_written)

    def _on_written(self, _: ClusterMetadata | RaftCacheError) -> None:
        """Allows the next write. After a failure, the jobs' steps are simply computed again."""
        self._writing = False

    def _log_events(self, before: Job | None, job: Job) -> None:
        """Logs an event if the job is new or has just ended. `before` is its previous version, or None."""
        observer = self._env.observer
        if before is None:
            observer.event("job_submitted", job=job.id, what=job.what, by=job.origin.by, reason=job.origin.reason)
        if not job.is_open and (before is None or before.is_open):
            observer.event("job_ended", job=job.id, what=job.what, state=job.state.value, reason=job.note)

    def _gather_conditions(self, metadata: ClusterMetadata, receivers: ReceiverInfo) -> NodeConditions:
        """Returns the state of the nodes that jobs depend on, such as which are live, full or stuck. Its `now_ms` is
        not filled in yet. It also asks draining nodes how many shards they still lead.
        """
        network, now_ns = self._env.network, self._env.clock.monotonic_ns()
        live = {node for node in metadata.nodes if node == self._registry.node or network.connected(node)}
        self._away_since_ns = {
            node: self._away_since_ns.get(node, now_ns) for node in metadata.nodes if node not in live
        }
        full, stuck = self._leader_transfers.full_nodes(), self._leader_transfers.stuck_nodes()
        self._unable_since_ns = {node: self._unable_since_ns.get(node, now_ns) for node in full | stuck}
        unable = self._away_since_ns | self._unable_since_ns
        gone = {node for node, since_ns in unable.items() if now_ns - since_ns >= GIVE_UP_AFTER_NS}
        draining = [
            (job.id, node) for job in metadata.open_jobs() if isinstance(job.spec, DrainSpec) for node in job.spec.nodes
        ]
        self._leading = {asked: self._leading[asked] for asked in draining if asked in self._leading}
        for job_id, node in draining:
            self._count_leaderships(job_id, node, now_ns)
        return NodeConditions(
            0,
            live,
            gone,
            dict(self._leading),
            full,
            stuck,
            last_resorts=receivers.last_resorts,
            space=receivers.space,
            blocked=receivers.blocked,
            blocked_for_long=self._blocked_for_long(metadata, receivers.blocked, now_ns),
            dead={
                node
                for node, since_ns in self._away_since_ns.items()
                if now_ns - since_ns >= metadata.settings.heal_after_ms * NS_PER_MS
            },
            retention_over=self._retention_over(metadata, full, now_ns),
            failing_voters=receivers.failing_voters,
            snapshot_failures=receivers.snapshot_failures,
        )

    def _retention_over(self, metadata: ClusterMetadata, full: set[NodeId], now_ns: int) -> set[ShardId]:
        """Returns the shards that have been closed for `split.retention`, and so may be removed. A shard with a replica
        on a leaving or `full` node waits at most `SHORT_RETENTION_MS`.

        The time counts from when this leader first saw the shard closed. It is monotonic, so a wrong wall clock cannot
        remove a shard early.
        """
        before, self._closed_since_ns, over = self._closed_since_ns, {}, set()
        for shard in metadata.shards.values():
            if isinstance(shard.change, ClosedShard):
                since_ns = self._closed_since_ns[shard.shard] = before.get(shard.shard, now_ns)
                retention_ms = metadata.settings.split_retention_ms
                nodes = [placed.node for placed in shard.replicas]
                if any(node in full or metadata.nodes[node].state is NodeState.LEAVING for node in nodes):
                    retention_ms = min(retention_ms, SHORT_RETENTION_MS)
                if now_ns - since_ns >= retention_ms * NS_PER_MS:
                    over.add(shard.shard)
        return over

    def _blocked_for_long(
        self, metadata: ClusterMetadata, blocked: dict[ShardId, dict[NodeId, str]], now_ns: int
    ) -> set[tuple[ShardId, NodeId]]:
        """Returns the moves, as `(shard, receiving node)`, that have been blocked for `GIVE_UP_AFTER_NS`. `blocked`
        has, for each shard, the nodes to which its leader cannot copy it now. It also updates `_blocked_since_ns`.
        """
        before, self._blocked_since_ns = self._blocked_since_ns, {}
        for shard, nodes in blocked.items():
            for receiver in metadata.shards[shard].receiving_nodes() if shard in metadata.shards else ():
                if receiver in nodes:
                    self._blocked_since_ns[shard, receiver] = before.get((shard, receiver), now_ns)
        return {change for change, since_ns in self._blocked_since_ns.items() if now_ns - since_ns >= GIVE_UP_AFTER_NS}

    def _count_leaderships(self, job_id: int, node: NodeId, now_ns: int) -> None:
        """Asks a draining node how many shards it leads, or assumes 0 if it has long been unreachable."""
        settings = self._env.settings
        if node not in self._away_since_ns:
            self._env.rpc.call(node, COUNT_LED_SHARDS, job_id, partial(self._on_counted, job_id, node))
        elif now_ns - self._away_since_ns[node] >= SILENT_ELECTIONS * settings.raft.election_timeout_ns:
            self._leading[job_id, node] = 0

    def _on_counted(self, job_id: int, node: NodeId, count: int | RaftCacheError | None) -> None:
        if isinstance(count, int):
            self._leading[job_id, node] = count
