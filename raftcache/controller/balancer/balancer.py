"""Runs the balancer's rounds on the catalog's leader.

    ask all nodes ──► `ClusterStats` ──► `ClusterView` ──► `plan`, in slices ──► jobs and preferred leaders, in one write

Rules of this file:
- one round runs at a time, and all that it knows belongs to one term of the catalog. A new leader knows only how long
  it has had no connection to each node. Without that, nothing would heal while leaders change more often than
  `heal.after`;
- time is counted in ticks, which stand still while this process is paused;
- requests are served between two slices of planning.
"""

from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Final

from raftcache.catalog.changes.disk_space import SpaceUsage
from raftcache.catalog.jobs import Job
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.clock import NS_PER_MS
from raftcache.controller.balancer.auto_split import AutoSplitter
from raftcache.controller.balancer.cluster_stats import ClusterStats
from raftcache.controller.balancer.cluster_view import BalancerBlocked, CancelMove, MoveReplica, PreferLeader
from raftcache.controller.balancer.convert import (
    BY_PLANNER,
    apply_decisions,
    build_cluster_view,
    last_resorts,
    reported_space,
    snapshot_failures,
)
from raftcache.controller.balancer.load_reports import LOAD_REPORT, LoadReport
from raftcache.controller.balancer.planner import Decisions, plan
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument

ROUND_MS: Final = 5_000
"""The time between two balancing rounds while no replica is moving."""
BUSY_ROUND_MS: Final = 1_000
"""The time between two rounds while the balancer has moves in progress. A small replica moves within this time."""
ROUNDS_PER_WAIT: Final = 4
"""The fewest rounds within `heal.after`, and within `balance.after`."""
PAUSES_PER_SLICE: Final = 16
"""How often the planner may yield in one event-loop iteration. That takes a few milliseconds with 100 nodes."""


@dataclass(slots=True, frozen=True)
class ReceiverInfo:
    """What the last round found out about the nodes' ability to receive replicas. Jobs choose targets by it."""

    last_resorts: set[NodeId] = field(default_factory=set)
    """The nodes that get a replica only if no other can: they are nearly full, or a replica failed there lately."""
    blocked: dict[ShardId, dict[NodeId, str]] = field(default_factory=dict)
    """For each shard, the nodes to which its leader cannot copy a replica, each with the reason in words."""
    space: SpaceUsage = field(default_factory=SpaceUsage)
    failing_voters: dict[ShardId, set[NodeId]] = field(default_factory=dict)
    """For each shard, the nodes whose voters its leader reported as not in sync."""
    snapshot_failures: dict[ShardId, str] = field(default_factory=dict)
    """For each shard whose snapshots fail, a message that says on which node and why."""


@dataclass(slots=True)
class _Plan:
    """The decisions that the planner has made so far in one balancing round."""

    seen: ClusterMetadata
    """The cluster metadata on which the plan is based."""
    decisions: Decisions
    """The planner's generator, which yields the remaining decisions."""
    steps: list[MoveReplica | PreferLeader | CancelMove] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


class Balancer:
    """Heals and balances the cluster, and runs automatic splits, for at most one term of the catalog."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        metadata: ReplicatedDocument[ClusterMetadata],
        away_ms: dict[NodeId, int],
    ) -> None:
        """`away_ms` says how long each disconnected node has been unreachable already."""
        self.notices: list[str] = []
        """The reasons why the last round could not make a needed change. `raftcache status` shows them."""
        self.receivers = ReceiverInfo()
        self._env = env
        self._registry = registry
        self._metadata = metadata
        self._stats = ClusterStats(away_ms)
        self.splits = AutoSplitter(env, metadata, self._stats)
        self._passed_ms = 0
        """The time since the last balancing round began."""
        self._in_round = False
        self._busy = False
        """Whether moves that the balancer began are in progress, so that rounds run more often."""
        self._operator_activity: tuple[list[NodeId], list[Job]] | None = None
        """The last round's nodes, and its jobs that the balancer did not submit."""
        self._quiet_ms = 0
        """For how long `_operator_activity` has been unchanged, and without an open job."""
        self._stopped = False

    def stop(self) -> None:
        """Stops the balancer for good. A round that is in progress will change nothing."""
        self._stopped = True

    def tick(self) -> None:
        """Begins a balancing round if one is due, by asking all nodes for their load reports."""
        metadata = self._registry.metadata
        self._passed_ms += self._env.settings.raft.tick_ns // NS_PER_MS
        wait_ms = min(metadata.settings.heal_after_ms, metadata.settings.balance_after_ms)
        due_ms = min(BUSY_ROUND_MS if self._busy else ROUND_MS, wait_ms // ROUNDS_PER_WAIT)
        if self._passed_ms >= due_ms and not self._in_round:
            on_reports = partial(self._on_reports, self._passed_ms)
            self._passed_ms, self._in_round = 0, True
            self._env.rpc.call_all([self._registry.node, *metadata.nodes], LOAD_REPORT, None, on_reports)

    def _on_reports(self, passed_ms: int, outcomes: dict[NodeId, LoadReport | RaftCacheError]) -> None:
        """Records the load reports, and schedules the planning. `passed_ms` is the time since the last round."""
        # Any error counts as silence: a node that cannot report cannot serve either.
        reports = {node: each if isinstance(each, LoadReport) else None for node, each in outcomes.items()}
        self._stats.record_round(reports, passed_ms, self._registry.metadata.settings)
        self._stats.forget_unserved(self._registry.metadata)
        self._env.scheduler.call_soon(partial(self._begin_planning, passed_ms))

    def _begin_planning(self, passed_ms: int) -> None:
        """Builds the view of the cluster, shares it with jobs and automatic splits, and schedules the planner."""
        if self._stopped:
            return
        metadata, stats = self._registry.metadata, self._stats
        jobs = [job for _, job in sorted(metadata.jobs.items()) if job.origin.by != BY_PLANNER]
        before, self._operator_activity = self._operator_activity, (sorted(metadata.nodes), jobs)
        quiet = before == self._operator_activity and not any(job.is_open for job in jobs)
        self._quiet_ms = self._quiet_ms + passed_ms if quiet else 0
        operator_active = self._quiet_ms < metadata.settings.balance_after_ms
        view = build_cluster_view(metadata, stats, now_ms=self._env.clock.wall_ms(), operator_active=operator_active)
        blocked = {shard.shard: shard.blocked for shard in view.shards if shard.blocked}
        failing = {
            shard.shard: set(shard.voters).difference(shard.live_voters)
            for shard in view.shards
            if 0 < len(shard.live_voters) < len(shard.voters)
        }
        self.receivers = ReceiverInfo(
            last_resorts(stats), blocked, reported_space(stats), failing, snapshot_failures(stats)
        )
        self._busy = any(shard.moving is not None for shard in view.shards)
        view = replace(view, is_splitting=self.splits.run_round(metadata, view, passed_ms))
        self._env.scheduler.call_soon(partial(self._plan_slice, _Plan(metadata, plan(view))))

    def _plan_slice(self, planned: _Plan) -> None:
        """Runs the planner for a few milliseconds, and then schedules the next slice or applies the plan."""
        if self._stopped:
            return
        decisions = list(islice(planned.decisions, PAUSES_PER_SLICE))
        for decision in decisions:
            if isinstance(decision, BalancerBlocked):
                planned.notices.append(decision.reason)
            elif decision is not None:
                planned.steps.append(decision)
        if len(decisions) == PAUSES_PER_SLICE:
            self._env.scheduler.call_soon(partial(self._plan_slice, planned))
        else:
            self._apply_plan(planned)

    def _apply_plan(self, planned: _Plan) -> None:
        """Writes the plan's steps to the cluster metadata, and logs any new reasons why the balancer is blocked."""
        for reason in planned.notices:
            if reason not in self.notices:
                self._env.observer.event("balancer_blocked", reason=reason)
        self.notices, self._in_round = planned.notices, bool(planned.steps)
        if planned.steps:
            self._busy = True
            now_ms = self._env.clock.wall_ms()
            transform = partial(apply_decisions, steps=planned.steps, seen=planned.seen, now_ms=now_ms)
            self._metadata.update(transform, partial(self._on_written, planned))

    def _on_written(self, planned: _Plan, outcome: ClusterMetadata | RaftCacheError) -> None:
        """Ends the round, and logs the new preferred leaders. Moves and cancels are logged as jobs."""
        self._in_round = False
        if isinstance(outcome, RaftCacheError):
            return
        for step in planned.steps:
            if isinstance(step, PreferLeader) and outcome.shards[step.shard].replicas[0].node == step.target:
                to = outcome.short_name(step.target)
                self._env.observer.event("leader_preferred", shard=step.shard, to=to, reason=step.reason)
