"""Runs the balancer's rounds on the catalog's leader.

    ask all nodes ──► `ClusterStats` ──► `ClusterView` ──► `plan`, in slices ──► jobs and preferred leaders, in one write

Rules of this file:
- one round runs at a time, and all that it knows belongs to one term of the catalog. A new leader knows only how long
  it has had no connection to each node. Without that, nothing would heal while leaders change more often than
  `heal.after`;
- time is counted in ticks, which stand still while this process is paused;
- requests are served between two slices of planning.
"""

from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from raftcache.catalog.changes.disk_space import SpaceUsage
from raftcache.catalog.jobs import Job
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.controller.balancer.cluster_stats import ClusterStats
from raftcache.controller.balancer.cluster_view import CancelMove, CannotAct, MoveReplica, PreferLeader
from raftcache.controller.balancer.convert import (
    BY_PLANNER,
    apply_decisions,
    build_cluster_view,
    last_resorts,
    reported_space,
)
from raftcache.controller.balancer.load_reports import LoadReport, LoadReporter, read_report
from raftcache.controller.balancer.planner import Decisions, plan
from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD, NO_REPLICA, NodeId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.rpc.answers import unwrap
from raftcache.shard.rpc.kinds import KIND_LOAD
from raftcache.shard.settings import MS

ROUND_MS: Final = 5_000
"""The time between two balancing rounds while no replica is moving."""
BUSY_ROUND_MS: Final = 1_000
"""The time between two balancing rounds while the balancer has moves in progress. A small replica moves within this
time.
"""
ROUNDS_PER_WAIT: Final = 4
"""The minimum number of balancing rounds within `heal.after` and within `balance.after`. Short settings make the rounds
more frequent.
"""
RPC_TIMEOUT_NS: Final = 2_000 * MS
PAUSES_PER_SLICE: Final = 16
"""The number of items taken from the planner's generator in one event-loop iteration. It takes a few milliseconds with
100 nodes.
"""


@dataclass(slots=True, frozen=True)
class ReceiverInfo:
    """What the balancer's last round found out about the nodes' ability to receive replicas. Jobs use it to choose
    target nodes.
    """

    last_resorts: set[NodeId] = field(default_factory=set)
    """The nodes that get a replica only if no other node can, because they are nearly full or a replica failed on them
    recently.
    """
    blocked: dict[ShardId, dict[NodeId, str]] = field(default_factory=dict)
    """For each shard, the nodes to which its leader cannot copy a replica, each with the reason in words."""
    space: SpaceUsage = field(default_factory=SpaceUsage)


@dataclass(slots=True, eq=False)
class TermState:
    """What the balancer has learned during one term in which this node leads the catalog."""

    term: int
    stats: ClusterStats
    passed_ms: int = 0
    """The time since the last balancing round began."""
    in_round: bool = False
    busy: bool = False
    """Whether moves that the balancer began are in progress, so that rounds run more often."""
    operator_activity: tuple[list[NodeId], list[Job]] | None = None
    """The cluster's nodes and the jobs that the balancer did not submit, as of the last round. A difference shows that
    somebody else is changing the cluster.
    """
    quiet_ms: int = 0
    """The time since a node last joined or left, or a job that the balancer did not submit last changed or was open."""
    receivers: ReceiverInfo = field(default_factory=ReceiverInfo)
    notices: list[str] = field(default_factory=list)
    """The messages of the last round about what the balancer should do and cannot."""


@dataclass(slots=True, eq=False)
class BalanceRound:
    """The state of one balancing round, from the requests for load reports to the write of its decisions."""

    term_state: TermState
    passed_ms: int
    """The time between the start of the previous round and the start of this one."""
    nodes_asked: int
    reports: dict[NodeId, LoadReport | None] = field(default_factory=dict)
    """The load reports so far, with None for a node that did not respond."""
    steps: list[MoveReplica | PreferLeader | CancelMove] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


class Balancer:
    """Periodically collects load reports from all nodes, plans replica moves and leader changes, and writes them to the
    cluster metadata.

    It works only while this node leads the catalog (shard 0).
    """

    def __init__(
        self, env: Env, registry: ReplicaRegistry, reporter: LoadReporter, metadata: ReplicatedDocument[ClusterMetadata]
    ) -> None:
        self._env = env
        self._registry = registry
        self._reporter = reporter
        self._metadata = metadata
        self._term_state: TermState | None = None
        self._away_ms: dict[NodeId, int] = {}
        """For each node to which this one has no connection, how long that has lasted."""

    def notices(self) -> list[str]:
        """Returns messages for `raftcache status` about what the balancer should do and cannot, such as rebuilding a
        dead node's replicas.
        """
        return [] if self._term_state is None else self._term_state.notices

    def receivers(self) -> ReceiverInfo:
        """Returns what the last round found out about the nodes' ability to receive replicas. The result is empty
        before the first round.
        """
        return ReceiverInfo() if self._term_state is None else self._term_state.receivers

    def close(self) -> None:
        """Stops the balancer. A round that is in progress will change nothing."""
        self._term_state = None

    def tick(self) -> None:
        """Begins a balancing round if one is due."""
        catalog, metadata = self._registry.local(CATALOG_SHARD), self._registry.metadata
        if catalog is not None:
            self._count_absences(in_touch=catalog.raft.leader != NO_REPLICA)
        elif self._away_ms:
            self._away_ms = {}
        settings = metadata.settings
        # Open jobs need the load reports even if healing and balancing are off.
        wanted = settings.heal or settings.balance or settings.balance_leaders or bool(metadata.open_jobs())
        if catalog is None or not catalog.is_leader or not wanted:
            self._term_state = None
            return
        term_state = self._term_state
        if term_state is None or term_state.term != catalog.raft.term:
            term_state = self._term_state = TermState(catalog.raft.term, ClusterStats(self._away_ms))
        term_state.passed_ms += self._env.settings.tick_ns // MS
        wait_ms = min(settings.heal_after_ms, settings.balance_after_ms)
        due_ms = min(BUSY_ROUND_MS if term_state.busy else ROUND_MS, wait_ms // ROUNDS_PER_WAIT)
        if term_state.passed_ms >= due_ms and not term_state.in_round:
            self._begin_round(term_state)

    def _count_absences(self, *, in_touch: bool) -> None:
        """Adds one tick to the time for which each disconnected node has been unreachable.

        Time counts only while this node is `in_touch` with the catalog's leader. Otherwise this node may be the one
        that is cut off.
        """
        passed_ms = self._env.settings.tick_ns // MS if in_touch else 0
        self._away_ms = {
            node: self._away_ms.get(node, 0) + passed_ms
            for node in self._registry.metadata.nodes
            if node != self._registry.node and not self._env.network.connected(node)
        }

    def _begin_round(self, term_state: TermState) -> None:
        """Begins a balancing round by asking all nodes for their load reports."""
        others = sorted(node for node in self._registry.metadata.nodes if node != self._registry.node)
        round_ = BalanceRound(term_state, term_state.passed_ms, nodes_asked=len(others) + 1)
        term_state.passed_ms, term_state.in_round = 0, True
        deadline_ns = self._env.clock.monotonic_ns() + RPC_TIMEOUT_NS
        for node in others:
            self._env.network.request(node, KIND_LOAD, b"", partial(self._on_response, round_, node), deadline_ns)
        self._on_report(round_, self._registry.node, read_report(self._reporter.report()))

    def _on_response(self, round_: BalanceRound, node: NodeId, response: bytes | RaftCacheError) -> None:
        report: LoadReport | None
        try:
            report = read_report(unwrap(response)) if isinstance(response, bytes) else None
        except (RaftCacheError, KeyError, TypeError, ValueError):
            # A node that cannot report cannot serve either.
            report = None
        self._on_report(round_, node, report)

    def _on_report(self, round_: BalanceRound, node: NodeId, report: LoadReport | None) -> None:
        """Stores a node's load report, or None if it sent none. After the last node, updates the statistics and
        schedules the planning.
        """
        round_.reports[node] = report
        if len(round_.reports) == round_.nodes_asked:
            round_.term_state.stats.record_round(round_.reports, round_.passed_ms, self._registry.metadata.settings)
            self._env.scheduler.call_soon(partial(self._begin_planning, round_))

    def _begin_planning(self, round_: BalanceRound) -> None:
        """Builds the planner's view of the cluster from the round's reports, and schedules the first slice of
        planning.
        """
        term_state, metadata = round_.term_state, self._registry.metadata
        jobs = [job for _, job in sorted(metadata.jobs.items()) if job.origin.by != BY_PLANNER]
        before, term_state.operator_activity = term_state.operator_activity, (sorted(metadata.nodes), jobs)
        quiet = before == term_state.operator_activity and not any(job.is_open for job in jobs)
        term_state.quiet_ms = term_state.quiet_ms + round_.passed_ms if quiet else 0
        operated = term_state.quiet_ms < metadata.settings.balance_after_ms
        view = build_cluster_view(
            metadata, term_state.stats, now_ms=self._env.clock.wall_ms(), operator_active=operated
        )
        blocked = {shard.shard: shard.blocked for shard in view.shards if shard.blocked}
        term_state.receivers = ReceiverInfo(last_resorts(term_state.stats), blocked, reported_space(term_state.stats))
        term_state.busy = any(shard.moving is not None for shard in view.shards)
        self._env.scheduler.call_soon(partial(self._plan_slice, round_, metadata, plan(view)))

    def _plan_slice(self, round_: BalanceRound, seen: ClusterMetadata, steps: Decisions) -> None:
        """Runs the planner for a few milliseconds and collects its decisions. Then it schedules the next slice, or
        applies the finished plan.

        `seen` is the cluster metadata on which the plan is based.
        """
        if round_.term_state is not self._term_state:
            return
        decisions = list(islice(steps, PAUSES_PER_SLICE))
        for decision in decisions:
            if isinstance(decision, CannotAct):
                round_.notices.append(decision.reason)
            elif decision is not None:
                round_.steps.append(decision)
        if len(decisions) == PAUSES_PER_SLICE:
            self._env.scheduler.call_soon(partial(self._plan_slice, round_, seen, steps))
        else:
            self._apply_plan(round_, seen)

    def _apply_plan(self, round_: BalanceRound, seen: ClusterMetadata) -> None:
        """Logs what the planner could not do, and writes its decisions to the cluster metadata. They were based on the
        metadata `seen`.
        """
        term_state = round_.term_state
        for reason in round_.notices:
            if reason not in term_state.notices:
                self._env.observer.event("balancer_blocked", reason=reason)
        term_state.notices, term_state.in_round = round_.notices, bool(round_.steps)
        if round_.steps:
            term_state.busy = True
            transform = partial(apply_decisions, steps=round_.steps, seen=seen, now_ms=self._env.clock.wall_ms())
            self._metadata.update(transform, partial(self._on_written, round_))

    def _on_written(self, round_: BalanceRound, outcome: ClusterMetadata | RaftCacheError) -> None:
        """Ends the round once its decisions are written, and logs each change of a preferred leader. Moves and cancels
        are logged as jobs.
        """
        round_.term_state.in_round = False
        if isinstance(outcome, RaftCacheError):
            return
        for step in round_.steps:
            if isinstance(step, PreferLeader) and outcome.shards[step.shard].replicas[0].node == step.target:
                to = outcome.short_name(step.target)
                self._env.observer.event("leader_preferred", shard=step.shard, to=to, reason=step.reason)
