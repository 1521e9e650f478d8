"""What one leader of the catalog has learned from the nodes' reports: who can be relied on, and how busy each shard is.

    UNPROVEN ──well for its probation──► STEADY ──no answer──► SILENT ──`heal.after`──► DEAD
        ▲                                   └──loses time──► LAGGING
        └──────────────────── well again, from any state; the probation doubles

Rules of this file:
- pure: time passes by rounds of questions. A node is silent only for as long as it was out of reach or asked in vain, so a leader
  that was paused declares nobody dead. A new leader asks `ROUNDS_TO_FAIL` times before it does;
- a node that keeps failing waits longer each time before it gets work again.
"""

from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from raftcache.catalog.settings import ClusterSettings
from raftcache.controller.balancer.cluster_view import NodeHealth
from raftcache.controller.balancer.load_reports import LoadReport, ShardLoad
from raftcache.ids import NodeId, ReplicaId, ShardId

ROUNDS_TO_FAIL: Final = 3
"""So many bad rounds in a row are a failure. One may be a lost message, or a checkpoint."""
DOUBLINGS_MAX: Final = 5
"""The longest probation is 32 times `balance.after`. A node that is well for twice as long is forgiven."""
LAGGING_PERCENT: Final = 25
"""Of its time that an event loop loses beyond the median node's. Nodes that lag alike keep their leaderships."""
CALM_PERCENT: Final = 10
"""A loop that loses more gets no more work."""
STOPPED_MS: Final = 3_000
"""A replica that is stopped for this long has failed. One that rebuilds a damaged state usually runs again sooner."""
SUSPECT_WAITS: Final = 10
"""A node on which a replica has failed is avoided as a target of moves for this many times `balance.after`."""


@dataclass(slots=True)
class NodeStats:
    """One node."""

    report: LoadReport | None = None
    """The latest."""
    silent_ms: int = 0
    healthy_ms: int = 0
    """Since its last failure."""
    silent_rounds: int = 0
    lagging_rounds: int = 0
    bad_rounds: int = 0
    failures: int = 0
    suspect_ms: int = 0
    """For how much longer the node is avoided because a replica failed on it."""
    unreachable_rounds: dict[NodeId, int] = field(default_factory=dict)
    """For each live node that this node cannot reach, the number of consecutive surveys in which that was so."""

    def stopped_for(self, duration_ms: int) -> set[ReplicaId]:
        """Returns the replicas that the node reported in the last round as stopped for at least this long."""
        if self.report is None or self.silent_rounds:
            return set()
        return {replica for replica, stopped_ms in self.report.stopped_ms.items() if stopped_ms >= duration_ms}

    def health(self, settings: ClusterSettings) -> NodeHealth:
        if self.silent_rounds >= ROUNDS_TO_FAIL:
            return NodeHealth.DEAD if self.silent_ms >= settings.heal_after_ms else NodeHealth.SILENT
        if self.lagging_rounds >= ROUNDS_TO_FAIL:
            return NodeHealth.LAGGING
        proven = self.healthy_ms >= settings.balance_after_ms << self.failures
        return NodeHealth.STEADY if proven and not self.bad_rounds else NodeHealth.UNPROVEN

    def lost_percent(self, report: LoadReport) -> int:
        """Of its time since the last report."""
        last = self.report or report
        return 100 * max(0, report.lost_ms - last.lost_ms) // max(1, abs(report.at_ms - last.at_ms))

    def record_round(
        self, report: LoadReport | None, passed_ms: int, settings: ClusterSettings, *, usual_percent: int
    ) -> None:
        """The outcome of a round; None if the node did not answer. `usual_percent`: the time that the median node lost."""
        well = False
        if report is None:
            # It may have run until just before the first question that it missed.
            self.silent_ms += passed_ms if self.silent_rounds else 0
            self.silent_rounds += 1
        else:
            lost_percent = self.lost_percent(report) - usual_percent
            self.lagging_rounds = self.lagging_rounds + 1 if lost_percent >= LAGGING_PERCENT else 0
            self.report, self.silent_ms, self.silent_rounds = report, 0, 0
            well = lost_percent < CALM_PERCENT and not report.slow_disk
        failed = bool(self.stopped_for(STOPPED_MS))
        self.suspect_ms = SUSPECT_WAITS * settings.balance_after_ms if failed else max(0, self.suspect_ms - passed_ms)
        self.bad_rounds = 0 if well else self.bad_rounds + 1
        if well:
            self.healthy_ms += passed_ms
            if self.healthy_ms >= 2 * settings.balance_after_ms << DOUBLINGS_MAX:
                self.failures = 0
        elif self.bad_rounds == ROUNDS_TO_FAIL:
            self.healthy_ms, self.failures = 0, min(self.failures + 1, DOUBLINGS_MAX)


@dataclass(slots=True)
class ShardStats:
    """One shard."""

    report: ShardLoad
    """The latest report of its newest leader."""
    at_ms: int
    """By that leader's clock."""
    round: int
    load: float = 0.0
    """Requests per second: a running mean over `balance.after`."""


class ClusterStats:
    """See the module."""

    def __init__(self, away_ms: dict[NodeId, int] | None = None) -> None:
        """`away_ms`: for how long nodes have been out of reach before the first round."""
        self.nodes = {node: NodeStats(silent_ms=silent_ms) for node, silent_ms in (away_ms or {}).items()}
        self.shards: dict[ShardId, ShardStats] = {}
        self.round = 0

    def record_round(self, reports: dict[NodeId, LoadReport | None], passed_ms: int, settings: ClusterSettings) -> None:
        """The outcome of a round, for all nodes of the cluster. `passed_ms`: since the last one."""
        self.round += 1
        self.nodes = {node: self.nodes.get(node) or NodeStats() for node in reports}
        lost = [self.nodes[node].lost_percent(report) for node, report in reports.items() if report is not None]
        usual_percent = median_low(lost or [0])
        for node, report in reports.items():
            stats = self.nodes[node]
            stats.record_round(report, passed_ms, settings, usual_percent=usual_percent)
            unreachable = [] if report is None else [other for other in report.unreachable if reports.get(other)]
            stats.unreachable_rounds = {other: stats.unreachable_rounds.get(other, 0) + 1 for other in unreachable}
            if report is not None:
                for led in report.led_shards:
                    self._measure(led, report.at_ms, settings.balance_after_ms)

    def broken_links(self) -> dict[NodeId, set[NodeId]]:
        """Returns, for each node with a broken link, the live nodes at the other ends. A link is broken if either
        direction has been down for `ROUNDS_TO_FAIL` surveys.
        """
        broken: dict[NodeId, set[NodeId]] = {}
        for node, stats in self.nodes.items():
            for other, rounds in stats.unreachable_rounds.items():
                if rounds >= ROUNDS_TO_FAIL:
                    broken.setdefault(node, set()).add(other)
                    broken.setdefault(other, set()).add(node)
        return broken

    def _measure(self, led: ShardLoad, at_ms: int, mean_ms: int) -> None:
        known = self.shards.get(led.shard)
        if known is None:
            self.shards[led.shard] = ShardStats(led, at_ms, self.round)
        elif led.term >= known.report.term:
            if led.term == known.report.term and at_ms > known.at_ms:
                passed_ms = at_ms - known.at_ms
                load = 1_000 * (led.requests - known.report.requests) / passed_ms
                known.load += (load - known.load) * passed_ms / (passed_ms + mean_ms)
            known.report, known.at_ms, known.round = led, at_ms, self.round
