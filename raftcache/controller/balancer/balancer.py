"""The catalog's leader runs the planner, round after round.

    ask all nodes ──► `Survey` ──► picture ──► `plan`, in slices ──► ops and preferred leaders, in one write

Rules of this file:
- one round at a time. All that a round knows belongs to one term of the catalog. A new leader knows only how long it has had no
  connection to each node: without that, nothing would heal while leaders change more often than `heal.after`;
- time is counted in ticks, which stand still while this process does;
- requests are served between two slices of planning.
"""

from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from raftcache.catalog.changes.disk_space import Space
from raftcache.catalog.jobs import Op
from raftcache.catalog.metadata import Directory
from raftcache.controller.balancer.cluster_stats import Survey
from raftcache.controller.balancer.cluster_view import Cancel, Hold, Lead, Move
from raftcache.controller.balancer.convert import BY_PLANNER, draw_picture, last_resorts, reported_space, with_steps
from raftcache.controller.balancer.load_reports import LoadReport, LoadReporter, read_report
from raftcache.controller.balancer.planner import Steps, plan
from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD, NO_REPLICA, NodeId, ShardId
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.reconcile.replicated_document import SharedDocument
from raftcache.shard.rpc.answers import unwrap
from raftcache.shard.rpc.kinds import KIND_LOAD
from raftcache.shard.settings import MS

ROUND_MS: Final = 5_000
"""Between two rounds in a cluster at rest."""
BUSY_ROUND_MS: Final = 1_000
"""While the planner has work: a small replica moves within this time."""
ROUNDS_PER_WAIT: Final = 4
"""Rounds are more frequent if `heal.after` or `balance.after` would have fewer."""
ASK_TIMEOUT_NS: Final = 2_000 * MS
PAUSES_PER_SLICE: Final = 16
"""A few milliseconds with 100 nodes (`benchmarks.operations.planner`)."""


@dataclass(slots=True, frozen=True)
class Receivers:
    """What the planner's last survey found out about the nodes' ability to receive replicas. Changes such as a
    decommission use it to choose target nodes.
    """

    last_resorts: set[NodeId] = field(default_factory=set)
    """The nodes that get a replica only if no other node can; see `convert.last_resorts`."""
    blocked: dict[ShardId, dict[NodeId, str]] = field(default_factory=dict)
    """By shard: the nodes on which its leader cannot fill a replica; see `convert.blocked_receivers`."""
    space: Space = field(default_factory=Space)


@dataclass(slots=True, eq=False)
class Tenure:
    """What this node knows as the catalog's leader in one term."""

    term: int
    survey: Survey
    passed_ms: int = 0
    """Since the last round began."""
    in_round: bool = False
    busy: bool = False
    operated: tuple[list[NodeId], list[Op]] | None = None
    """The nodes, and the ops of others, at the last round."""
    quiet_ms: int = 0
    """Since those changed, or one of the ops was open."""
    receivers: Receivers = field(default_factory=Receivers)
    holds: list[str] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class Round:
    """One round, from its questions to its write."""

    tenure: Tenure
    passed_ms: int
    asked: int
    reports: dict[NodeId, LoadReport | None] = field(default_factory=dict)
    steps: list[Move | Lead | Cancel] = field(default_factory=list)
    holds: list[str] = field(default_factory=list)


class Planning:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self, surroundings: Surroundings, places: Places, reporter: LoadReporter, directory: SharedDocument[Directory]
    ) -> None:
        self._surroundings = surroundings
        self._places = places
        self._reporter = reporter
        self._directory = directory
        self._tenure: Tenure | None = None
        self._away_ms: dict[NodeId, int] = {}
        """By node: for how long this one has had no connection to it."""

    def notices(self) -> list[str]:
        """For `raftcache status`: what the planner should do, and cannot."""
        return [] if self._tenure is None else self._tenure.holds

    def receivers(self) -> Receivers:
        """Returns what the last survey found out about the nodes' ability to receive replicas. The result is empty
        before the first survey.
        """
        return Receivers() if self._tenure is None else self._tenure.receivers

    def close(self) -> None:
        """A round that is under way changes nothing any more."""
        self._tenure = None

    def tick(self) -> None:
        """Begins a round when one is due."""
        catalog, directory = self._places.local(CATALOG_SHARD), self._places.directory
        if catalog is not None:
            self._count_absences(in_touch=catalog.raft.leader != NO_REPLICA)
        elif self._away_ms:
            self._away_ms = {}
        settings = directory.settings
        # Open ops need the survey even if the planner is off.
        wanted = settings.heal or settings.balance or settings.balance_leaders or bool(directory.open_ops())
        if catalog is None or not catalog.leads or not wanted:
            self._tenure = None
            return
        tenure = self._tenure
        if tenure is None or tenure.term != catalog.raft.term:
            tenure = self._tenure = Tenure(catalog.raft.term, Survey(self._away_ms))
        tenure.passed_ms += self._surroundings.settings.tick_ns // MS
        wait_ms = min(settings.heal_after_ms, settings.balance_after_ms)
        due_ms = min(BUSY_ROUND_MS if tenure.busy else ROUND_MS, wait_ms // ROUNDS_PER_WAIT)
        if tenure.passed_ms >= due_ms and not tenure.in_round:
            self._ask(tenure)

    def _count_absences(self, *, in_touch: bool) -> None:
        """Time counts only while this node is `in_touch` with the catalog's leader. Otherwise it may be the absent one itself."""
        passed_ms = self._surroundings.settings.tick_ns // MS if in_touch else 0
        self._away_ms = {
            node: self._away_ms.get(node, 0) + passed_ms
            for node in self._places.directory.nodes
            if node != self._places.node and not self._surroundings.network.connected(node)
        }

    def _ask(self, tenure: Tenure) -> None:
        others = sorted(node for node in self._places.directory.nodes if node != self._places.node)
        round_ = Round(tenure, tenure.passed_ms, asked=len(others) + 1)
        tenure.passed_ms, tenure.in_round = 0, True
        deadline_ns = self._surroundings.clock.monotonic_ns() + ASK_TIMEOUT_NS
        for node in others:
            self._surroundings.network.request(
                node, KIND_LOAD, b"", partial(self._on_answer, round_, node), deadline_ns
            )
        self._on_report(round_, self._places.node, read_report(self._reporter.report()))

    def _on_answer(self, round_: Round, node: NodeId, answer: bytes | RaftCacheError) -> None:
        report: LoadReport | None
        try:
            report = read_report(unwrap(answer)) if isinstance(answer, bytes) else None
        except (RaftCacheError, KeyError, TypeError, ValueError):
            # A node that cannot report cannot serve either.
            report = None
        self._on_report(round_, node, report)

    def _on_report(self, round_: Round, node: NodeId, report: LoadReport | None) -> None:
        round_.reports[node] = report
        if len(round_.reports) == round_.asked:
            round_.tenure.survey.take(round_.reports, round_.passed_ms, self._places.directory.settings)
            self._surroundings.scheduler.call_soon(partial(self._draw, round_))

    def _draw(self, round_: Round) -> None:
        tenure, directory = round_.tenure, self._places.directory
        ops = [op for _, op in sorted(directory.ops.items()) if op.origin.by != BY_PLANNER]
        before, tenure.operated = tenure.operated, (sorted(directory.nodes), ops)
        quiet = before == tenure.operated and not any(op.open for op in ops)
        tenure.quiet_ms = tenure.quiet_ms + round_.passed_ms if quiet else 0
        operated = tenure.quiet_ms < directory.settings.balance_after_ms
        picture = draw_picture(directory, tenure.survey, now_ms=self._surroundings.clock.wall_ms(), operated=operated)
        blocked = {shard.shard: shard.blocked for shard in picture.shards if shard.blocked}
        tenure.receivers = Receivers(last_resorts(tenure.survey), blocked, reported_space(tenure.survey))
        tenure.busy = any(shard.moving is not None for shard in picture.shards)
        self._surroundings.scheduler.call_soon(partial(self._think, round_, directory, plan(picture)))

    def _think(self, round_: Round, seen: Directory, steps: Steps) -> None:
        if round_.tenure is not self._tenure:
            return
        decisions = list(islice(steps, PAUSES_PER_SLICE))
        for decision in decisions:
            if isinstance(decision, Hold):
                round_.holds.append(decision.reason)
            elif decision is not None:
                round_.steps.append(decision)
        if len(decisions) == PAUSES_PER_SLICE:
            self._surroundings.scheduler.call_soon(partial(self._think, round_, seen, steps))
        else:
            self._act(round_, seen)

    def _act(self, round_: Round, seen: Directory) -> None:
        tenure = round_.tenure
        for reason in round_.holds:
            if reason not in tenure.holds:
                self._surroundings.observer.event("planner_holds", reason=reason)
        tenure.holds, tenure.in_round = round_.holds, bool(round_.steps)
        if round_.steps:
            tenure.busy = True
            transform = partial(with_steps, steps=round_.steps, seen=seen, now_ms=self._surroundings.clock.wall_ms())
            self._directory.update(transform, partial(self._on_written, round_))

    def _on_written(self, round_: Round, outcome: Directory | RaftCacheError) -> None:
        """Moves and cancels are ops, which have events of their own."""
        round_.tenure.in_round = False
        if isinstance(outcome, RaftCacheError):
            return
        for step in round_.steps:
            if isinstance(step, Lead) and outcome.shards[step.shard].replicas[0].node == step.target:
                to = outcome.short_name(step.target)
                self._surroundings.observer.event("leader_preferred", shard=step.shard, to=to, reason=step.reason)
