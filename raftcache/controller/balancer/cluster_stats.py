"""Accumulates the nodes' load reports into the health of each node and the request rate of each shard.

    UNPROVEN ──healthy for its probation──► STEADY ──no response──► SILENT ──`heal.after`──► DEAD
        ▲                                      └──event loop runs late──► LAGGING
        └──────────────────── healthy again, from any state; the probation doubles

Rules of this file:
- it reads no clock: time passes by rounds of reports. A node counts as silent only for as long as it was unreachable or
  did not respond, so a leader that was paused declares no node dead. A new leader asks `ROUNDS_TO_FAIL` times before it
  does;
- a node that keeps failing waits longer each time before it gets work again.
"""

from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.settings import ClusterSettings
from raftcache.controller.balancer.cluster_view import NodeHealth
from raftcache.controller.balancer.load_reports import LoadReport, ShardLoad
from raftcache.controller.balancer.planner import BUSY_CPU_PERCENT
from raftcache.model.ids import CATALOG_SHARD, NodeId, ReplicaId, ShardId

ROUNDS_TO_FAIL: Final = 3
"""A node or link has failed after this many bad rounds in a row. One may be due to a lost message or a checkpoint."""
DOUBLINGS_MAX: Final = 5
"""The most doublings of the time that a node must stay healthy to become `NodeHealth.STEADY`. Each failure doubles it,
up to 32 times `balance.after`. The failures are forgotten once the node has been healthy for twice that maximum.
"""
LAGGING_PERCENT: Final = 25
"""A node is lagging if its stall time exceeds the median node's by this many percentage points. Stall time is the share
of time that the event loop loses to stalls. The limit is relative, so nodes that all stall equally keep their
leaderships.
"""
CALM_PERCENT: Final = 10
"""A node gets no more work if its event loop's stall time exceeds the median node's by this many percentage points."""
STOPPED_MS: Final = 3_000
"""A replica that is stopped for this long has failed. Rebuilding a damaged state usually takes less."""
SUSPECT_WAITS: Final = 10
"""How long replica moves avoid a node after a replica has failed there, in multiples of `balance.after`."""
SENDER_SHARE_MIN: Final = 2 / 3
"""The share of a leader's requests that makes a node the *main sender*. Two equal senders stay well below it."""
SENDER_RATE_MIN: Final = 5
"""The fewest requests per second of a main sender. Probes and idle workers of job queues send fewer."""
READS_PER_WRITE_MIN: Final = 4
"""A main sender *mostly reads* if it has this many reads for each other request of the shard. Leading then lowers its
node's CPU use, because a lease saves more on these reads than the leader's work on a write costs.
"""


@dataclass(slots=True)
class NodeStats:
    """A node's latest load report, and how long it has been healthy, lagging or silent."""

    report: LoadReport | None = None
    silent_ms: int = 0
    """How long the node has not responded."""
    healthy_ms: int = 0
    """How long the node has been healthy since its last failure."""
    silent_rounds: int = 0
    lagging_rounds: int = 0
    bad_rounds: int = 0
    """The number of consecutive rounds in which the node was silent or slow."""
    failures: int = 0
    """The number of the node's recent failures. Each doubles its probation."""
    suspect_ms: int = 0
    """For how much longer the node is avoided because a replica failed on it."""
    unreachable_rounds: dict[NodeId, int] = field(default_factory=dict)
    """Maps each live node that this node cannot reach to the number of rounds in a row that it was unreachable."""
    read_rates: dict[ShardId, float] = field(default_factory=dict)
    """The `LoadReport.own_reads` per second between the node's last two reports. It is empty if the node is silent."""

    def stopped_for(self, duration_ms: int) -> set[ReplicaId]:
        """Returns the replicas that have been stopped for `duration_ms`, or none if the node is silent."""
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
        """Returns the percentage of the time since the previous report that the event loop lost to stalls."""
        last = self.report or report
        return 100 * max(0, report.lost_ms - last.lost_ms) // max(1, abs(report.at_ms - last.at_ms))

    def _read_rates_until(self, report: LoadReport) -> dict[ShardId, float]:
        """Returns the new `read_rates`. A counter that has fallen belongs to a replica that was opened again."""
        last = self.report or report
        seconds = max(1, abs(report.at_ms - last.at_ms)) / 1_000
        return {shard: max(0, now - last.own_reads.get(shard, 0)) / seconds for shard, now in report.own_reads.items()}

    def record_round(
        self, report: LoadReport | None, passed_ms: int, settings: ClusterSettings, *, usual_percent: int
    ) -> None:
        """Records the node's `report`, which is None if it did not respond. `passed_ms` is the time since the last
        round. `usual_percent` is the share of time that the median node's event loop lost to stalls.
        """
        well = False
        self.read_rates = {} if report is None else self._read_rates_until(report)
        if report is None:
            # The node may have been running until just before the first request that it missed.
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
    """The balancer's statistics of one shard: its leader's latest report, and its average request rate."""

    report: ShardLoad
    """The latest report of the shard's newest leader."""
    at_ms: int
    """When `report` was made, by the monotonic clock of the shard's leader."""
    round: int
    """The number of the balancing round in which the shard's leader last reported."""
    load: float = 0.0
    """The shard's requests per second, as a moving average over `balance.after`."""
    follower_load: float = 0.0
    """The same average of the reads that its followers serve while read leases are on."""
    sender: NodeId | None = None
    """The last voter's node that was the main sender in a round."""
    sender_mostly_reads: bool = False
    """Whether `sender` sent mostly reads in that round (see `READS_PER_WRITE_MIN`)."""
    forwarded_ms: int = 0
    """For how long in this term `sender` has been the main sender in every round, without being the leader."""
    led_ms: int = 0
    """For how long the shard has had its leader."""
    moves: int = 0
    """How often the leadership has lately gone to a main sender. Each time doubles the wait for the next."""
    has_followed: bool = False
    """Whether the leader came to the main sender. If the clients came to the leader, they would follow any move."""
    busy_ms: int = 0
    """For how long the node of a leader that `has_followed` has been busy while not `sender_mostly_reads`."""

    def record_senders(self, led: ShardLoad, node_report: LoadReport, read_rates: list[float], wait_ms: int) -> None:
        """Finds the main sender between `report` and the newer `led`. `read_rates` has the `NodeStats.read_rates` of
        `led.live_voters`, and `wait_ms` is `balance.after`.
        """
        last, leader, passed_ms = self.report, led.live_voters[0], node_report.at_ms - self.at_ms
        forwarded_ms, self.forwarded_ms = self.forwarded_ms, 0
        self.led_ms = self.led_ms + passed_ms if led.term == last.term else 0
        if self.led_ms >= 2 * wait_ms << DOUBLINGS_MAX:
            self.moves = 0
        if leader != last.live_voters[0]:
            self.has_followed = leader == self.sender
            self.moves = min(self.moves + int(self.has_followed), DOUBLINGS_MAX)
        is_busy = self.has_followed and led.term == last.term and node_report.cpu_percent >= BUSY_CPU_PERCENT
        self.busy_ms = self.busy_ms + passed_ms if is_busy and not self.sender_mostly_reads else 0
        if (led.term, led.live_voters) == (last.term, last.live_voters):
            sent, seconds = led.sent - last.sent, passed_ms / 1_000
            needed = max(SENDER_SHARE_MIN * (sent + sum(read_rates) * seconds), SENDER_RATE_MIN * seconds, 1)
            counts = zip(led.live_voters, led.sent_by_voters, last.sent_by_voters, read_rates, strict=False)
            for node, now, before, read_rate in counts:
                if now - before + read_rate * seconds >= needed:
                    self.forwarded_ms = forwarded_ms + passed_ms if node == self.sender != leader else 0
                    self.sender, self.sender_mostly_reads = node, read_rate * seconds >= READS_PER_WRITE_MIN * sent

    def has_sender_waited(self, settings: ClusterSettings) -> bool:
        return self.forwarded_ms >= settings.balance_after_ms << self.moves


class ClusterStats:
    """The health of all nodes and the load of all shards. It starts afresh with each leader of the catalog."""

    def __init__(self, away_ms: dict[NodeId, int] | None = None) -> None:
        """`away_ms` says how long each disconnected node has been unreachable already."""
        self.nodes = {node: NodeStats(silent_ms=silent_ms) for node, silent_ms in (away_ms or {}).items()}
        self.shards: dict[ShardId, ShardStats] = {}
        self.round = 0

    def record_round(self, reports: dict[NodeId, LoadReport | None], passed_ms: int, settings: ClusterSettings) -> None:
        """Records the reports, which are None for silent nodes. `passed_ms` is the time since the last round."""
        self.round += 1
        self.nodes = {node: self.nodes.get(node) or NodeStats() for node in reports}
        lost = [self.nodes[node].lost_percent(report) for node, report in reports.items() if report is not None]
        usual_percent = median_low(lost or [0])
        for node, report in reports.items():
            stats = self.nodes[node]
            stats.record_round(report, passed_ms, settings, usual_percent=usual_percent)
            unreachable = [] if report is None else [other for other in report.unreachable if reports.get(other)]
            stats.unreachable_rounds = {other: stats.unreachable_rounds.get(other, 0) + 1 for other in unreachable}
        # A shard is measured with the `read_rates` of all its voters, so all nodes must be recorded first.
        for report in reports.values():
            if report is not None:
                for led in report.led_shards:
                    self._measure(led, report, settings.balance_after_ms)

    def forget_unserved(self, metadata: ClusterMetadata) -> None:
        """Forgets the data shards without slots, whose sizes and rates say nothing about what clients use."""
        served = metadata.owners()
        self.shards = {shard: each for shard, each in self.shards.items() if shard in served or shard == CATALOG_SHARD}

    def broken_links(self) -> dict[NodeId, set[NodeId]]:
        """Returns, by node, the live nodes with which its link has failed in either direction."""
        broken: dict[NodeId, set[NodeId]] = {}
        for node, stats in self.nodes.items():
            for other, rounds in stats.unreachable_rounds.items():
                if rounds >= ROUNDS_TO_FAIL:
                    broken.setdefault(node, set()).add(other)
                    broken.setdefault(other, set()).add(node)
        return broken

    def _measure(self, led: ShardLoad, node_report: LoadReport, mean_ms: int) -> None:
        """Stores a leader's report unless its term is old, and averages the request rate over `mean_ms`."""
        known, at_ms = self.shards.get(led.shard), node_report.at_ms
        if known is None:
            self.shards[led.shard] = ShardStats(led, at_ms, self.round)
        elif led.term >= known.report.term:
            nodes = [self.nodes.get(node) for node in led.live_voters]
            read_rates = [0.0 if each is None else each.read_rates.get(led.shard, 0.0) for each in nodes]
            if led.term == known.report.term and at_ms > known.at_ms:
                passed_ms = at_ms - known.at_ms
                load = 1_000 * (led.requests - known.report.requests) / passed_ms
                known.load += (load - known.load) * passed_ms / (passed_ms + mean_ms)
                known.follower_load += (sum(read_rates[1:]) - known.follower_load) * passed_ms / (passed_ms + mean_ms)
            known.record_senders(led, node_report, read_rates, mean_ms)
            known.report, known.at_ms, known.round = led, at_ms, self.round
