"""The planner: a pure function from a view of the cluster to a few replica moves and leader changes.

The problem
-----------
Nodes join, fail, fill their disks and get uneven load, and no operator should have to move replicas by hand in response.
But the goals compete: the emptiest node may be in the wrong zone, and the node that sends a shard's requests may
already lead too many shards. The measurements are noisy, and a node that seems dead may only be cut off from the
catalog's leader. Moving a replica copies all its data, so a planner that chases noise, or whose goals undo each other,
keeps the cluster copying for ever.

The design
----------
The balancer calls `plan` every few seconds with a fresh `ClusterView`. The planner remembers nothing between two rounds.
It goes through its goals in a fixed order, most urgent first, and greedily takes a few steps towards each:

    cancel     its own moves to nodes that have failed, or that the shard's leader cannot reach
    heal       rebuild the replicas of dead nodes and stopped replicas, first the catalog's, which every move needs
    relieve    move leaders off a lagging node, and replicas off a disk that is filling up
    spread     move replicas of a shard out of a host, zone or rack that they share
    balance    even out replicas by number and size, then leaders by number and load
    follow     move a leader to the node that sends most of its requests, and away again if that becomes busy

Every move exchanges one voter for another, so a shard keeps its number of voters. A move is submitted as an ordinary
job, so a wrong decision costs a copy of a replica and never a quorum.

Planning converges, for three reasons. First, no step undoes a more urgent one: for example, balancing never makes
replicas share more failure domains. Second, each balancing step lowers the sum of the squares of the nodes' scores
(`LoadScore`), and must gain more than noise could undo. Third, a node that is not busy *keeps* the busiest shard whose
requests it sends. Balancing moves that node's other leaders instead, and a leader follows its requests only to a node
that will keep it, so these two goals do not undo each other either.

While read leases are on, a read is cheaper at the leader than at a follower, so the reads that followers serve count as
requests too. A node that mostly reads therefore gets and keeps the leadership even if it is busy: without the lease it
would be busier still. It also gets the leadership while another voter is down, because Redis clients have then often just
moved to a new node.

The planner also distrusts its view. A replica counts as lost only if its shard's leader has lost contact with it too.
While many nodes are unreachable nothing moves, because the network is the likelier cause, and the other nodes have enough
to do.

Rejected alternatives
---------------------
- Balancing by number and by size in turn would move shards back and forth, so one score combines both.
- Moving a replica to any node that has fewer never ends if the replicas do not divide evenly, because the last move only
  swaps two scores. So the scores must differ by more than the shard's own weight (`score.MARGIN`).
- Counting only finished moves would send more replicas to the emptiest node in every round. So moves in progress count
  as done, and so does each decision of the present round.
- Moving data in response to request load would come too late, because load changes faster than a replica is copied.
  Load moves only leaders, which takes two round trips.
- Spreading over zones or racks as soon as some nodes have that label would give every shard to the first labelled nodes.
  So a label counts only when all nodes have it.

An example
----------
The nodes a, b and c each hold the catalog and four empty shards, so each replica weighs 1 and each node has a score
of 5. The node d joins. Once it has been healthy for `balance.after`, one round plans three moves:

                           a  b  c  d
    before                 5  5  5  0
    shard 1 from c to d    5  5  4  1
    shard 2 from b to d    5  4  4  2
    shard 3 from a to d    4  4  4  3

Each move takes a replica from the node with the highest score. There is no fourth, because 4 and 3 differ by less than
the margin of 1.25. While the replicas are being copied, later rounds start from the last line, and so add no move. They
change no leader for balance either, until the moves have ended. If d stops responding in the meantime, the planner
cancels them.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftcache.catalog.changes.disk_space import replica_bytes
from raftcache.catalog.changes.job_submit import OPEN_JOBS_MAX
from raftcache.catalog.placement import DomainOverlap, Locality, choose_node, domain_overlap, missing_label
from raftcache.controller.balancer.cluster_view import (
    BalancerBlocked,
    CancelMove,
    ClusterView,
    Decision,
    MoveReplica,
    NodeHealth,
    NodeView,
    PreferLeader,
    ShardView,
)
from raftcache.controller.balancer.score import LoadScore
from raftcache.model.ids import CATALOG_SHARD, NodeId, ShardId
from raftcache.shard.settings import MIB

HEALS_MAX: Final = 16
"""The balancer plans no more rebuilds of lost replicas once this many of its moves are running. The actual limit is the
larger of this and twice `jobs.moves-max`, but at most half of `OPEN_JOBS_MAX`. `jobs.moves-max` also limits how many
moves copy data at once.
"""
MOVES_MAX: Final = 4
"""With this many moves running, or half of `jobs.moves-max` if that is more, the balancer only heals."""
LEADER_CHANGES_MAX: Final = 8
"""The most leader changes in one plan. Each transfer delays its shard's writes by two round trips."""
SPARE_BYTES: Final = 256 * MIB
"""The disk space that a move leaves free on its target, so that the replica can stay. Healing is exempt."""
SMALL_BYTES: Final = 64 * MIB
"""The size below which a shard counts as small, and the least that is worth a point of a `LoadScore`."""
SMALL_LOAD: Final = 500
"""The same for requests per second. It is a few per cent of what one core can serve."""
SIZE_NOISE: Final = 0.1
"""The fraction by which a node's stored bytes vary by chance. A difference between nodes below that causes no move."""
LOAD_NOISE: Final = 0.2
"""The fraction by which a node's request rate varies by chance. A smaller difference causes no leader change."""
BUSY_CPU_PERCENT: Final = 70
"""The CPU use, in per cent of one core, from which a leader counts as busy."""
SPARE_CPU_PERCENT: Final = 50
"""A leader follows its requests only while neither node uses more. Serving the clients too costs it 1.3 times as much."""

Decisions = Iterator[Decision | None]
"""The planner's output. It yields None after about each pass over the nodes, where the caller may pause."""


def plan(cluster: ClusterView) -> Decisions:
    """Yields the decisions of one round, most urgent first."""
    planner, settings = _Planner(cluster), cluster.settings
    yield from planner.cancel_failed_moves()
    if outage := _wide_outage(cluster):
        yield BalancerBlocked(outage)
        return
    yield from planner.heal()
    if settings.balance_leaders:
        yield from planner.relieve_lagging_nodes()
    if settings.balance and not cluster.operator_active:
        yield from planner.relieve_full_disks()
        yield from planner.spread_over_domains()
        if not cluster.is_splitting:
            yield from planner.balance_replicas()
    if settings.balance_leaders and not cluster.operator_active and not planner.moves:
        yield from planner.follow_senders()
        yield from planner.balance_leaders()
        yield from planner.leave_busy_senders()


def dead_node_reason(name: str) -> str:
    """Returns the reason recorded for moves off a dead node, by which `raftcache status` recognizes them."""
    return f"node {name} is dead"


def _wide_outage(cluster: ClusterView) -> str:
    """Returns a message if more nodes are unreachable than `heal.limit` allows, or else "". The loss of a single host
    never exceeds the limit, and unreachable nodes without replicas are not counted.
    """
    holders = cluster.voter_nodes()
    counted = [view for node, view in cluster.nodes.items() if view.responsive or node in holders]
    silent = [view for view in counted if not view.responsive]
    limit = cluster.settings.heal_limit_percent
    if len({view.locality.host or view.name for view in silent}) <= 1 or len(silent) * 100 <= limit * len(counted):
        return ""
    return (
        f"healing and balancing are paused while more than {limit}% of the nodes do not respond. If they are "
        "permanently lost, run `raftcache cluster set heal.limit 100%`"
    )


class _DiskSpace:
    """The disk space of each node, as it will be after the moves so far. The nodes of a host are assumed to share one
    disk.
    """

    def __init__(self, nodes: dict[NodeId, NodeView]) -> None:
        self._nodes = nodes
        self.spare_bytes = {node: view.spare_bytes for node, view in nodes.items()}
        """Each node's free disk space beyond its reserve, minus the space for replicas that are moving there. Replicas
        that move away add nothing, because their files are deleted only later.
        """
        self.excess_bytes = {node: -spare for node, spare in self.spare_bytes.items()}
        """The bytes that must still move off each node to restore its reserve of disk space, if positive."""
        self.spare_bytes_max = max([view.spare_bytes for view in nodes.values() if view.can_receive], default=0)
        """The largest spare disk space among the nodes that may get replicas, as of the start of this plan."""

    def move(self, shard: ShardView, *, source: NodeId, target: NodeId) -> None:
        for node in self._sharing_disk(source):
            self.excess_bytes[node] -= replica_bytes(shard.state_bytes)
        for node in self._sharing_disk(target):
            self.spare_bytes[node] -= replica_bytes(shard.state_bytes)

    def _sharing_disk(self, node: NodeId) -> list[NodeId]:
        """Returns the nodes on the same host as `node`, itself included."""
        host = self._nodes[node].locality.host
        return [other for other, view in self._nodes.items() if view.locality.host == host] if host else [node]


class _FailureDomains:
    """The zones and racks over which replicas should be spread. A label counts only if all remaining nodes have it."""

    def __init__(self, nodes: dict[NodeId, NodeView], eligible: set[NodeId]) -> None:
        staying = {
            node: view.locality
            for node, view in nodes.items()
            if view.health is not NodeHealth.DEAD and not view.leaving
        }
        missing, _ = missing_label(staying)
        self._levels = {"zone": 1, "rack": 2, "": 3}[missing]
        """The number of the fields of `DomainOverlap` that count: those before the missing label."""
        self._zones = 1 if missing == "zone" else len({each.zone for each in staying.values()})
        self._racks = 1 if missing else len({(each.zone, each.rack) for each in staying.values()})
        self._destinations = {nodes[node].locality._replace(host="") for node in eligible}
        """The zones and racks of the `eligible` nodes, to which a replica may move."""

    def is_well_spread(self, voters: list[Locality]) -> bool:
        """Returns whether the voters are on different hosts, and evenly spread over the zones and racks."""
        hosts = [locality.host for locality in voters if locality.host]
        return (
            len(set(hosts)) == len(hosts)
            and _is_evenly_spread([(locality.zone, "") for locality in voters], self._zones)
            and _is_evenly_spread([(locality.zone, locality.rack) for locality in voters], self._racks)
        )

    def is_safer(self, overlap: DomainOverlap, *, than: DomainOverlap) -> bool:
        return overlap[: self._levels] < than[: self._levels]

    def has_safer_domain(self, others: list[Locality], *, than: DomainOverlap) -> bool:
        """Returns whether a replica could move to where it shares fewer failure domains with the voters at `others`. It
        assumes that the replica gets a host of its own there.
        """
        return any(self.is_safer(domain_overlap(domain, others), than=than) for domain in self._destinations)


class _Planner:
    """Makes the decisions of one balancing round. It tracks each node's load and disk space as they will be after the
    decisions so far.

    A node has two scores (`LoadScore`): one for its replicas, and one for its leaderships. To *heal* is to rebuild a
    lost replica.
    """

    def __init__(self, cluster: ClusterView) -> None:
        self.moves = 0
        """The number of the balancer's replica moves: those in progress, and those of this plan."""
        self._leader_changes = 0
        self._moves_max = max(MOVES_MAX, cluster.settings.jobs_moves_max // 2)
        self._settings = cluster.settings
        self._nodes = cluster.nodes
        self._shards = {shard.shard: shard for shard in cluster.shards}
        self._localities = {node: view.locality for node, view in cluster.nodes.items()}
        self._disks = _DiskSpace(cluster.nodes)
        self._responsive = {node for node, view in cluster.nodes.items() if view.responsive}
        self._receivers = {node for node, view in cluster.nodes.items() if view.can_receive}
        """The nodes that may get replicas for the sake of healing."""
        self._receiver_hosts = {self._localities[node].host or node for node in self._receivers}
        """Their hosts. A node without a `host` label is listed by its node id."""
        self._eligible_nodes = {
            node for node in self._receivers if self._is_steady(node) and not cluster.nodes[node].suspect
        }
        """The nodes that may get replicas and leaders for the sake of balance."""
        self._busy_shards = {shard.shard for shard in cluster.shards if shard.busy}
        """The shards that get no further decision in this plan, because they have one already or are changing."""
        self._replicas = _replica_scores(cluster)
        self._leaders = _leader_scores(cluster)
        at_sender = [shard for shard in cluster.data_shards() if shard.sender == shard.voters[0]]
        self._kept = {shard.voters[0]: shard for shard in sorted(at_sender, key=lambda shard: shard.total_load)}
        """The shard that balancing leaves at each node: the busiest one whose leader and main sender the node is."""
        for shard in cluster.shards:
            # A move in a shard without a leader may never end. It must not hold up the others.
            if shard.moving is not None and shard.live_voters:
                self._move(shard, shard.moving.source, shard.moving.target, shard.moving.reason)

    # --- Failures -----------------------------------------------------------------------------------------------------

    def cancel_failed_moves(self) -> Decisions:
        """Yields a cancel for each of the balancer's moves whose target cannot take the replica."""
        for shard in self._shards.values():
            # A rebuild on the same node cannot be undone, because the old replica is gone. `job_steps` handles its
            # failure.
            if (move := shard.moving) is not None and move.source != move.target:
                target = self._nodes[move.target]
                if not target.can_receive:
                    reason = f"node {target.name} {'takes no replicas' if target.responsive else 'does not respond'}"
                    yield CancelMove(move.shard, move.source, move.target, reason)
                elif move.target in shard.blocked:
                    reason = f"it timed out waiting for {shard.blocked[move.target]}"
                    yield CancelMove(move.shard, move.source, move.target, reason)

    def heal(self) -> Decisions:
        """Yields moves that rebuild lost replicas, and a notice for each node where that is impossible."""
        # Each move is a job, and half of the open jobs stay free for operators.
        heals_max = min(max(HEALS_MAX, 2 * self._settings.jobs_moves_max), OPEN_JOBS_MAX // 2)
        dead = {node for node, view in self._nodes.items() if view.health is NodeHealth.DEAD}
        degraded = [shard for shard in self._shards.values() if shard.stopped or not dead.isdisjoint(shard.voters)]
        obstacles: dict[NodeId, str] = {}
        for shard in sorted(degraded, key=_urgency):
            lost = self._lost_voter(shard, dead)
            if lost is None or shard.busy or self.moves >= heals_max:
                continue
            if not self._settings.heal:
                obstacles[lost] = "healing is off: run `raftcache cluster set heal on`"
            elif 2 * len(shard.live_voters) <= len(shard.voters):
                obstacles[lost] = (
                    "their shards have no leader or no majority with intact data: start the other nodes of these shards"
                )
            elif (target := self._healing_target(shard, lost)) is None:
                obstacles[lost] = _why_no_target(shard)
                yield None
            elif lost in dead:
                yield self._move(shard, lost, target, dead_node_reason(self._name(lost)))
            else:
                yield self._move(shard, lost, target, f"the replica on node {self._name(lost)} has stopped")
        for node, obstacle in sorted(obstacles.items()):
            which = "replicas of the dead" if node in dead else "the stopped replicas of"
            yield BalancerBlocked(f"{which} node {self._name(node)} are not rebuilt, because {obstacle}")

    def relieve_lagging_nodes(self) -> Decisions:
        """Yields decisions that move the leadership of shards away from nodes whose event loop keeps running late."""
        for shard in self._shards.values():
            if self._leader_changes >= LEADER_CHANGES_MAX:
                return
            if shard.shard not in self._busy_shards and self._nodes[shard.voters[0]].health is NodeHealth.LAGGING:
                if (next_leader := self._next_leader(shard)) is not None:
                    reason = f"the event loop of node {self._name(shard.voters[0])} lags"
                    yield self._prefer_leader(shard, next_leader, reason)

    def relieve_full_disks(self) -> Decisions:
        """Yields moves of replicas off nodes whose disks are nearly full, the largest replicas first."""
        for node in sorted(node for node, lacking in self._disks.excess_bytes.items() if lacking > 0):
            for number in self._replicas.shards_on(node):
                if self._disks.excess_bytes[node] <= 0 or not self._may_move(number):
                    continue
                shard = self._shards[number]
                target = self._choose_target(shard, node, self._eligible_nodes)
                if target is not None and self._overlap(shard, node, target) <= self._overlap(shard, node, node):
                    yield self._move(shard, node, target, f"the disk of node {self._name(node)} is nearly full")
                yield None

    # --- Balance ------------------------------------------------------------------------------------------------------

    def spread_over_domains(self) -> Decisions:
        """Yields moves that separate replicas of a shard that share a host, zone or rack."""
        domains = _FailureDomains(self._nodes, self._eligible_nodes)
        for shard in self._shards.values():
            if self.moves >= self._moves_max:
                return
            yield None
            if not self._may_move(shard.shard) or domains.is_well_spread(self._voter_localities(shard)):
                continue
            crowded = [(self._overlap(shard, node, node), self._replicas.score(node), node) for node in shard.voters]
            for here, _, source in sorted(crowded, reverse=True):
                # While the nodes of a zone are not steady yet, no node is better. Finding that must be cheap.
                if not domains.has_safer_domain(self._voter_localities(shard, without=source), than=here):
                    continue
                target = self._choose_target(shard, source, self._eligible_nodes)
                if target is not None and domains.is_safer(there := self._overlap(shard, source, target), than=here):
                    domain = "host" if here.host else "zone" if there.zone < here.zone else "rack"
                    reason = f"node {self._name(source)} shares its {domain} with another replica"
                    yield self._move(shard, source, target, reason)
                    break
                yield None

    def balance_replicas(self) -> Decisions:
        """Yields moves from the nodes with the most and largest replicas to those with the fewest."""
        scores = self._replicas
        sources, targets = scores.ascending(self._responsive), scores.ascending(self._eligible_nodes)
        while sources and targets and self.moves < self._moves_max:
            source = sources.pop()
            for number in scores.shards_on(source):
                # Skip the catalog: it is small, and a new leader of it would have to observe all nodes from scratch.
                if (
                    number == CATALOG_SHARD
                    or self._shards[number] is self._kept.get(source)
                    or not scores.move_improves(number, source, targets[0])
                    or not self._may_move(number)
                ):
                    continue
                shard = self._shards[number]
                if (target := self._lighter_node(shard, source, targets)) is not None:
                    reason = f"{self._describe_replicas(source)}, {self._describe_replicas(target)}"
                    yield self._move(shard, source, target, reason)
                    sources, targets = scores.ascending({*sources, source}), scores.ascending(self._eligible_nodes)
                    break
                yield None
            yield None

    def follow_senders(self) -> Decisions:
        """Yields decisions that make the node which sends most of a shard's requests its preferred leader."""
        following = [shard for shard in self._shards.values() if shard.sender_may_lead]
        for shard in sorted(following, key=lambda each: -each.total_load):
            target = shard.sender
            if target is None or target not in shard.voters[1:] or shard.shard == CATALOG_SHARD:
                continue
            if (
                self._leader_changes < LEADER_CHANGES_MAX
                and self._may_follow(shard, target)
                and (target not in self._kept or shard.total_load > 2 * self._kept[target].total_load)
            ):
                self._kept[target] = shard
                yield self._prefer_leader(shard, target, f"node {self._name(target)} sends most of its requests")

    def balance_leaders(self) -> Decisions:
        """Yields changes of preferred leaders, from the nodes with the highest scores to those with the lowest."""
        scores = self._leaders
        sources = scores.ascending(self._eligible_nodes)
        while sources and self._leader_changes < LEADER_CHANGES_MAX:
            source = sources.pop()
            for number in scores.shards_on(source):
                shard = self._shards[number]
                next_leader = self._next_leader(shard)
                if (
                    next_leader is not None
                    and scores.move_improves(number, source, next_leader)
                    and self._is_healthy_and_idle(shard)
                    and not self._keeps(source, shard)
                ):
                    reason = f"{self._describe_leaderships(source)}, {self._describe_leaderships(next_leader)}"
                    yield self._prefer_leader(shard, next_leader, reason)
                    sources = scores.ascending({*sources, source})
                    break
            yield None

    def leave_busy_senders(self) -> Decisions:
        """Yields decisions that undo `follow_senders` where the sender has been busy for `balance.after`."""
        for source, shard in self._kept.items():
            if (
                shard.sender_busy_ms >= self._settings.balance_after_ms
                and self._leader_changes < LEADER_CHANGES_MAX
                and self._is_healthy_and_idle(shard)
                and (target := self._next_leader(shard, needs_spare_cpu=True)) is not None
                and self._leaders.move_lasts(shard.shard, source, target)
            ):
                yield self._prefer_leader(shard, target, f"node {self._name(source)} is busy with its clients")

    # --- Choices ------------------------------------------------------------------------------------------------------

    def _is_healthy_and_idle(self, shard: ShardView) -> bool:
        """Returns whether all voters of the shard are live, and no change of it is running or planned."""
        whole = len(shard.live_voters) == len(shard.voters) and self._responsive.issuperset(shard.voters)
        return whole and shard.shard not in self._busy_shards

    def _may_follow(self, shard: ShardView, sender: NodeId) -> bool:
        """Returns whether the shard and the nodes are in a state in which the leadership may go to its main `sender`."""
        if shard.sender_mostly_reads:
            is_idle = shard.shard not in self._busy_shards
            return is_idle and sender in shard.live_voters and sender in self._eligible_nodes
        nodes = shard.voters[0], sender
        have_time = all(self._nodes[node].cpu_percent <= SPARE_CPU_PERCENT for node in nodes)
        return have_time and self._is_healthy_and_idle(shard) and self._eligible_nodes.issuperset(nodes)

    def _keeps(self, node: NodeId, shard: ShardView) -> bool:
        """Returns whether `node` keeps the leadership of `shard`, even if a move would improve the balance."""
        is_busy = self._nodes[node].cpu_percent >= BUSY_CPU_PERCENT
        return shard is self._kept.get(node) and (shard.sender_mostly_reads or not is_busy)

    def _may_move(self, number: ShardId) -> bool:
        """Returns whether this plan may move a replica of the shard. Healing is exempt from this check."""
        shard = self._shards[number]
        return self.moves < self._moves_max and not shard.operator_placed and self._is_healthy_and_idle(shard)

    def _is_steady(self, node: NodeId) -> bool:
        return self._nodes[node].health is NodeHealth.STEADY

    def _lost_voter(self, shard: ShardView, dead: set[NodeId]) -> NodeId | None:
        """Returns the node of the first voter that must be rebuilt, or None. A job moves the voters of leaving nodes."""
        failed = [node for node in shard.voters if node in dead or node in shard.stopped]
        return next((node for node in failed if node not in shard.live_voters and not self._nodes[node].leaving), None)

    def _voter_localities(self, shard: ShardView, *, without: NodeId | None = None) -> list[Locality]:
        return [self._localities[node] for node in shard.voters if node != without]

    def _overlap(self, shard: ShardView, source: NodeId, at: NodeId) -> DomainOverlap:
        """Returns the failure domains that the replica on `source` would share with the others if it were on `at`."""
        return domain_overlap(self._localities[at], self._voter_localities(shard, without=source))

    def _fits(self, shard: ShardView, node: NodeId, spare_bytes: int) -> bool:
        """Returns whether `node` can get a replica of the shard, and keep `spare_bytes` free."""
        return (
            node not in shard.voters
            and node not in shard.blocked
            and self._disks.spare_bytes[node] >= replica_bytes(shard.state_bytes) + spare_bytes
        )

    def _choose_target(
        self, shard: ShardView, source: NodeId, among: set[NodeId], *, spare_bytes: int = SPARE_BYTES
    ) -> NodeId | None:
        """Chooses from `among` the node to which the replica on `source` should move. Returns None if no node would
        keep `spare_bytes` free.

        It prefers the fewest shared failure domains, then a node that has been steadily healthy, then the lowest score.
        """
        beside = [node for node in shard.voters if node != source]
        # While no disk or no host is left, this search fails for every shard in every round. It must fail fast.
        if replica_bytes(shard.state_bytes) + spare_bytes > self._disks.spare_bytes_max:
            return None
        if self._receiver_hosts <= {self._localities[node].host or node for node in beside}:
            return None
        fitting = {node for node in among if self._fits(shard, node, spare_bytes)}
        ranked = sorted(self._replicas.ascending(fitting), key=lambda node: not self._is_steady(node))
        return choose_node(self._localities, {node: rank for rank, node in enumerate(ranked)}, beside=beside)

    def _healing_target(self, shard: ShardView, lost: NodeId) -> NodeId | None:
        """Chooses the node on which to rebuild a replica, or returns None. `lost` is the node on which the replica has
        failed. It prefers another healthy node, then `lost` itself, then a node on which a replica failed recently.
        """
        trusted = {node for node in self._receivers if not self._nodes[node].suspect}
        if (target := self._choose_target(shard, lost, trusted, spare_bytes=0)) is not None:
            return target
        if lost in self._receivers and lost not in shard.blocked:
            return lost
        return self._choose_target(shard, lost, self._receivers - trusted, spare_bytes=0)

    def _lighter_node(self, shard: ShardView, source: NodeId, ascending: list[NodeId]) -> NodeId | None:
        """Returns a less loaded node for the replica on `source`, or None. The move must improve the balance, and must
        not make the voters share more failure domains. `ascending` has the candidates, lowest score first.
        """
        here = self._overlap(shard, source, source)
        # Nodes of a small zone always carry more, so this search fails for them in every round. It must fail fast.
        closed = [] if any(here) else [self._localities[node].zone for node in shard.voters if node != source]
        for node in ascending:
            if self._localities[node].zone in closed:
                continue
            if not self._replicas.move_improves(shard.shard, source, node):
                break
            there = self._overlap(shard, source, node)
            if there <= here and not there.host and self._fits(shard, node, SPARE_BYTES):
                return node
        return None

    def _next_leader(self, shard: ShardView, *, needs_spare_cpu: bool = False) -> NodeId | None:
        """Returns the eligible, live follower with the lowest leader score, or None."""
        able = {node for node in shard.voters[1:] if node in self._eligible_nodes and node in shard.live_voters}
        if needs_spare_cpu:
            able = {node for node in able if self._nodes[node].cpu_percent <= SPARE_CPU_PERCENT}
        return self._leaders.ascending(able)[0] if able else None

    # --- Steps --------------------------------------------------------------------------------------------------------

    def _move(self, shard: ShardView, source: NodeId, target: NodeId, reason: str) -> MoveReplica:
        """Returns the decision to move a replica, and updates the nodes' planned load and disk space."""
        self.moves += 1
        self._busy_shards.add(shard.shard)
        self._replicas.move(shard.shard, source, target)
        self._disks.move(shard, source=source, target=target)
        return MoveReplica(shard.shard, source, target, reason)

    def _prefer_leader(self, shard: ShardView, target: NodeId, reason: str) -> PreferLeader:
        """Returns the decision to make `target` the leader of `shard`, and updates the nodes' planned load."""
        self._leader_changes += 1
        self._busy_shards.add(shard.shard)
        if shard.shard != CATALOG_SHARD:
            self._leaders.move(shard.shard, shard.voters[0], target)
        return PreferLeader(shard.shard, shard.voters[0], target, reason)

    def _name(self, node: NodeId) -> str:
        return self._nodes[node].name

    def _describe_replicas(self, node: NodeId) -> str:
        count, state_bytes = self._replicas.totals(node)
        return f"node {self._name(node)} has {count} replicas with {state_bytes // MIB} MiB"

    def _describe_leaderships(self, node: NodeId) -> str:
        count, load = self._leaders.totals(node)
        return f"node {self._name(node)} leads {count} shards with {load} requests/s"


def _replica_scores(cluster: ClusterView) -> LoadScore:
    """Returns the nodes' scores by the number and the sizes of their voters."""
    sizes = {shard.shard: shard.state_bytes for shard in cluster.shards}
    scores = LoadScore(sizes, small=SMALL_BYTES, noise=SIZE_NOISE)
    for shard in cluster.shards:
        for node in shard.voters:
            scores.add(shard.shard, node)
    return scores


def _leader_scores(cluster: ClusterView) -> LoadScore:
    """Returns the nodes' scores by the number and the request rates of the data shards that they should lead."""
    scores = LoadScore({shard.shard: shard.load for shard in cluster.shards}, small=SMALL_LOAD, noise=LOAD_NOISE)
    for shard in cluster.data_shards():
        scores.add(shard.shard, shard.voters[0])
    return scores


def _why_no_target(shard: ShardView) -> str:
    """Returns why no node can take a lost replica of the shard, as the end of a notice."""
    links = [waits_for for node, waits_for in sorted(shard.blocked.items()) if node not in shard.voters]
    if links:
        return f"they are waiting for {links[0]}"
    return "no other host can take them: add a node with `raftcache node join`"


def _urgency(shard: ShardView) -> tuple[bool, int, ShardId]:
    """Returns the sort key for healing: the catalog, which every move needs, and then the weakest majorities."""
    return shard.shard != CATALOG_SHARD, 2 * len(shard.live_voters) - len(shard.voters), shard.shard


def _is_evenly_spread(used: list[tuple[str, str]], domains: int) -> bool:
    """Returns whether the replicas' `(zone, rack)` pairs are spread as evenly as possible over so many domains."""
    if domains == 1 or len(set(used)) == len(used):
        return True
    counts = Counter(used).values()
    return len(counts) == domains and max(counts) - min(counts) <= 1
