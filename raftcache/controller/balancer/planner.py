"""The planner: a pure function from a view of the cluster to a few replica moves and leader changes. Its goals, most
urgent first:

    cancel     its own moves to nodes that have failed, or that the shard's leader cannot reach
    heal       rebuild the replicas of dead nodes and stopped replicas, the catalog's first
    relieve    move leaders off a lagging node, and replicas off a disk that is filling up
    spread     move replicas of a shard out of a host, zone or rack that they share
    balance    even out replicas by number and size, then leaders by number and load
    follow     move a leader to the node that sends most of its requests, and away again if that becomes busy

Rules of this file:
- every move exchanges one voter for another, so a shard keeps its number of voters;
- no step undoes a more urgent one, and each balancing step lowers the sum of the squares of the nodes' scores
  (`LoadScore`). So planning converges;
- a node that is not busy *keeps* the busiest shard whose requests it sends. Balancing moves its other leaders instead,
  and a leader follows its requests only to a node that will keep it. So neither undoes the other;
- moves in progress count as done. Otherwise every round would send more replicas to the emptiest node;
- a replica counts as lost only if its shard's leader has lost contact with it too. While many nodes are unreachable
  nothing moves: the network is the likelier cause, and the other nodes have enough to do;
- replicas are spread over zones or racks only when all nodes have that label. Otherwise the first labelled nodes would
  get every shard;
- request load moves leaders and never data, because it changes faster than a replica is copied.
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
    holders = {node for shard in cluster.shards for node in shard.voters}
    counted = [view for node, view in cluster.nodes.items() if view.responsive or node in holders]
    silent = [view for view in counted if not view.responsive]
    limit = cluster.settings.heal_limit_percent
    if len({view.locality.host or view.name for view in silent}) <= 1 or len(silent) * 100 <= limit * len(counted):
        return ""
    return (
        f"nothing is healed or balanced while more than {limit}% of the nodes do not respond. If they are lost for good: "
        "`raftcache cluster set heal.limit 100%`"
    )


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
        # Each move is a job, and half of the open jobs stay free for operators.
        self._heals_max = min(max(HEALS_MAX, 2 * cluster.settings.jobs_moves_max), OPEN_JOBS_MAX // 2)
        self._moves_max = max(MOVES_MAX, cluster.settings.jobs_moves_max // 2)
        self._settings, self._nodes, self._shards = cluster.settings, cluster.nodes, cluster.shards
        self._localities = {node: view.locality for node, view in cluster.nodes.items()}
        self._spare_bytes = {node: view.spare_bytes for node, view in cluster.nodes.items()}
        """Each node's free disk space beyond its reserve, minus the space for replicas that are moving there. Replicas
        that move away add nothing, because their files are deleted only later.
        """
        self._excess_bytes = {node: -spare for node, spare in self._spare_bytes.items()}
        """The bytes that must still move off each node to restore its reserve of disk space, if positive."""
        self._responsive = {node for node, view in cluster.nodes.items() if view.responsive}
        receivers = [node for node in self._responsive if cluster.nodes[node].accepts_replicas]
        self._receiver_hosts = {self._localities[node].host or node for node in receivers}
        """The hosts of the nodes that may get replicas. A node without a `host` label is listed by its node id."""
        self._spare_bytes_max = max([self._spare_bytes[node] for node in receivers], default=0)
        """The largest spare disk space among the nodes that may get replicas, as of the start of this plan."""
        self._steady = {node for node, view in cluster.nodes.items() if view.health is NodeHealth.STEADY}
        self._eligible_nodes = {
            node for node in self._steady if cluster.nodes[node].accepts_replicas and not cluster.nodes[node].suspect
        }
        """The nodes that may get replicas and leaders for the sake of balance."""
        self._busy_shards = {shard.shard for shard in cluster.shards if shard.busy}
        """The shards that get no further decision in this plan, because they have one already or are changing."""
        self._by_id = {shard.shard: shard for shard in cluster.shards}
        self._replicas = LoadScore(
            {shard.shard: shard.state_bytes for shard in cluster.shards}, small=SMALL_BYTES, noise=SIZE_NOISE
        )
        self._leaders = LoadScore(
            {shard.shard: shard.load for shard in cluster.shards}, small=SMALL_LOAD, noise=LOAD_NOISE
        )
        at_sender = [
            shard for shard in cluster.shards if shard.shard != CATALOG_SHARD and shard.sender in shard.voters[:1]
        ]
        self._kept = {shard.voters[0]: shard for shard in sorted(at_sender, key=lambda shard: shard.load)}
        """The shard that balancing leaves at each node: the busiest one whose leader and main sender the node is."""
        for shard in cluster.shards:
            for node in shard.voters:
                self._replicas.add(shard.shard, node)
            if shard.voters and shard.shard != CATALOG_SHARD:
                self._leaders.add(shard.shard, shard.voters[0])
            # A move in a shard without a leader may never end. It must not hold up the others.
            if shard.moving is not None and shard.live_voters:
                self._move(shard, shard.moving.source, shard.moving.target, shard.moving.reason)

    # --- Failures -----------------------------------------------------------------------------------------------------

    def cancel_failed_moves(self) -> Decisions:
        """Yields a cancel for each of the balancer's moves whose target cannot take the replica."""
        for shard in self._shards:
            # A rebuild on the same node cannot be undone, because the old replica is gone. `job_steps` handles its
            # failure.
            if (move := shard.moving) is not None and move.source != move.target:
                target = self._nodes[move.target]
                if not target.responsive or not target.accepts_replicas:
                    reason = f"node {target.name} {'takes no replicas' if target.responsive else 'does not respond'}"
                    yield CancelMove(move.shard, move.source, move.target, reason)
                elif move.target in shard.blocked:
                    yield CancelMove(
                        move.shard, move.source, move.target, f"it timed out waiting for {shard.blocked[move.target]}"
                    )

    def heal(self) -> Decisions:
        """Yields moves that rebuild lost replicas, and a notice for each node where that is impossible."""
        dead = {node for node, view in self._nodes.items() if view.health is NodeHealth.DEAD}
        degraded = [
            shard for shard in self._shards if not shard.busy and (shard.stopped or not dead.isdisjoint(shard.voters))
        ]
        accepting = {node for node in self._responsive if self._nodes[node].accepts_replicas}
        obstacles: dict[NodeId, str] = {}
        for shard in sorted(degraded, key=_urgency):
            failed = [node for node in shard.voters if node in dead or node in shard.stopped]
            lost = next(
                (node for node in failed if node not in shard.live_voters and not self._nodes[node].leaving), None
            )
            if lost is None or self.moves >= self._heals_max:
                continue
            if not self._settings.heal:
                obstacles[lost] = "healing is off: `raftcache cluster set heal on`"
            elif 2 * len(shard.live_voters) <= len(shard.voters):
                obstacles[lost] = (
                    "their shards have no leader or no majority with a state: bring their other nodes back"
                )
            elif (target := self._healing_target(shard, lost, accepting)) is None:
                links = [waits_for for node, waits_for in sorted(shard.blocked.items()) if node not in shard.voters]
                obstacles[lost] = (
                    f"they wait for {links[0]}"
                    if links
                    else "no other host can take them: add a node with `raftcache node join`"
                )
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
        for shard in self._shards:
            if self._leader_changes >= LEADER_CHANGES_MAX:
                return
            if shard.shard not in self._busy_shards and self._nodes[shard.voters[0]].health is NodeHealth.LAGGING:
                if (next_leader := self._next_leader(shard)) is not None:
                    yield self._prefer_leader(
                        shard, next_leader, f"the event loop of node {self._name(shard.voters[0])} lags"
                    )

    def relieve_full_disks(self) -> Decisions:
        """Yields moves of replicas off nodes whose disks are nearly full, the largest replicas first."""
        for node in sorted(node for node, lacking in self._excess_bytes.items() if lacking > 0):
            for number in self._replicas.shards_on(node):
                if self._excess_bytes[node] <= 0 or not self._may_move(number):
                    continue
                shard = self._by_id[number]
                target = self._choose_target(shard, node, self._eligible_nodes)
                if target is not None and self._overlap(shard, node, target) <= self._overlap(shard, node, node):
                    yield self._move(shard, node, target, f"the disk of node {self._name(node)} is nearly full")
                yield None

    # --- Balance ------------------------------------------------------------------------------------------------------

    def spread_over_domains(self) -> Decisions:
        """Yields moves that separate replicas of a shard that share a host, zone or rack."""
        staying = [
            node for node, view in self._nodes.items() if view.health is not NodeHealth.DEAD and not view.leaving
        ]
        missing, _ = missing_label({node: self._localities[node] for node in staying})
        # A move must improve one of the first `known` fields of `DomainOverlap`: those before the missing label.
        known = {"zone": 1, "rack": 2, "": 3}[missing]
        zones = len({self._localities[node].zone for node in staying}) if known > 1 else 1
        racks = (
            len({(self._localities[node].zone, self._localities[node].rack) for node in staying}) if known > 2 else 1
        )
        domains = {self._localities[node]._replace(host="") for node in self._eligible_nodes}
        for shard in self._shards:
            if self.moves >= self._moves_max:
                return
            yield None
            if not self._may_move(shard.shard) or self._well_spread(shard, zones=zones, racks=racks):
                continue
            crowded = [(self._overlap(shard, node, node), self._replicas.score(node), node) for node in shard.voters]
            for here, _, source in sorted(crowded, reverse=True):
                # While the nodes of a zone are not steady yet, no node is better. Finding that must be cheap.
                if not self._has_better_domain(shard, source, domains, known):
                    continue
                target = self._choose_target(shard, source, self._eligible_nodes)
                if target is not None and (there := self._overlap(shard, source, target))[:known] < here[:known]:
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
                    or self._by_id[number] is self._kept.get(source)
                    or not scores.move_improves(number, source, targets[0])
                    or not self._may_move(number)
                ):
                    continue
                shard = self._by_id[number]
                if (target := self._lighter_node(shard, source, targets)) is not None:
                    yield self._move(
                        shard, source, target, f"{self._describe_replicas(source)}, {self._describe_replicas(target)}"
                    )
                    sources, targets = scores.ascending({*sources, source}), scores.ascending(self._eligible_nodes)
                    break
                yield None
            yield None

    def follow_senders(self) -> Decisions:
        """Yields decisions that make the node which sends most of a shard's requests its preferred leader."""
        for shard in sorted([each for each in self._shards if each.sender_may_lead], key=lambda each: -each.load):
            source, target = shard.voters[0], shard.sender
            if target is None or target not in shard.voters[1:] or shard.shard == CATALOG_SHARD:
                continue
            if (
                self._leader_changes < LEADER_CHANGES_MAX
                and self._is_healthy_and_idle(shard)
                and self._eligible_nodes.issuperset((source, target))
                and max(self._nodes[source].cpu_percent, self._nodes[target].cpu_percent) <= SPARE_CPU_PERCENT
                and (target not in self._kept or shard.load > 2 * self._kept[target].load)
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
                shard = self._by_id[number]
                next_leader = self._next_leader(shard)
                if (
                    next_leader is not None
                    and scores.move_improves(number, source, next_leader)
                    and self._is_healthy_and_idle(shard)
                    and (shard is not self._kept.get(source) or self._nodes[source].cpu_percent >= BUSY_CPU_PERCENT)
                ):
                    yield self._prefer_leader(
                        shard,
                        next_leader,
                        f"{self._describe_leaderships(source)}, {self._describe_leaderships(next_leader)}",
                    )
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

    def _may_move(self, number: ShardId) -> bool:
        """Returns whether this plan may move a replica of the shard. Healing is exempt from this check."""
        shard = self._by_id[number]
        return self.moves < self._moves_max and not shard.operator_placed and self._is_healthy_and_idle(shard)

    def _well_spread(self, shard: ShardView, *, zones: int, racks: int) -> bool:
        """Returns whether the voters are on different hosts, and evenly spread over so many zones and racks."""
        localities = [self._localities[node] for node in shard.voters]
        hosts = [locality.host for locality in localities if locality.host]
        return (
            len(set(hosts)) == len(hosts)
            and _is_evenly_spread([(locality.zone, "") for locality in localities], zones)
            and _is_evenly_spread([(locality.zone, locality.rack) for locality in localities], racks)
        )

    def _has_better_domain(self, shard: ShardView, source: NodeId, domains: set[Locality], known: int) -> bool:
        """Returns whether moving the replica on `source` to one of `domains` would make it share fewer failure domains
        with the other voters. It assumes that the replica gets a host of its own there. Only the first `known` fields
        of `DomainOverlap` are compared.
        """
        others = [self._localities[node] for node in shard.voters if node != source]
        here = domain_overlap(self._localities[source], others)[:known]
        return any(domain_overlap(domain, others)[:known] < here for domain in domains)

    def _overlap(self, shard: ShardView, source: NodeId, at: NodeId) -> DomainOverlap:
        """Returns the failure domains that the replica on `source` would share with the others if it were on `at`."""
        return domain_overlap(self._localities[at], [self._localities[node] for node in shard.voters if node != source])

    def _fits(self, shard: ShardView, node: NodeId, spare_bytes: int) -> bool:
        """Returns whether `node` can get a replica of the shard, and keep `spare_bytes` free."""
        return (
            node not in shard.voters
            and node not in shard.blocked
            and self._spare_bytes[node] >= replica_bytes(shard.state_bytes) + spare_bytes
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
        if replica_bytes(shard.state_bytes) + spare_bytes > self._spare_bytes_max:
            return None
        if self._receiver_hosts <= {self._localities[node].host or node for node in beside}:
            return None
        fitting = {node for node in among if self._fits(shard, node, spare_bytes)}
        ranked = self._replicas.ascending(fitting & self._steady) + self._replicas.ascending(fitting - self._steady)
        return choose_node(self._localities, {node: rank for rank, node in enumerate(ranked)}, beside=beside)

    def _healing_target(self, shard: ShardView, lost: NodeId, accepting: set[NodeId]) -> NodeId | None:
        """Chooses from `accepting` the node on which to rebuild a replica, or returns None. `lost` is the node on which
        the replica has failed. It prefers another healthy node, then `lost` itself, then a node on which a replica
        failed recently.
        """
        trusted = {node for node in accepting if not self._nodes[node].suspect}
        target = self._choose_target(shard, lost, trusted, spare_bytes=0)
        if target is None and lost in accepting and lost not in shard.blocked:
            return lost
        return target if target is not None else self._choose_target(shard, lost, accepting - trusted, spare_bytes=0)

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
        for node in self._sharing_disk(source):
            self._excess_bytes[node] -= replica_bytes(shard.state_bytes)
        for node in self._sharing_disk(target):
            self._spare_bytes[node] -= replica_bytes(shard.state_bytes)
        return MoveReplica(shard.shard, source, target, reason)

    def _prefer_leader(self, shard: ShardView, target: NodeId, reason: str) -> PreferLeader:
        """Returns the decision to make `target` the leader of `shard`, and updates the nodes' planned load."""
        self._leader_changes += 1
        self._busy_shards.add(shard.shard)
        if shard.shard != CATALOG_SHARD:
            self._leaders.move(shard.shard, shard.voters[0], target)
        return PreferLeader(shard.shard, shard.voters[0], target, reason)

    def _sharing_disk(self, node: NodeId) -> list[NodeId]:
        """Returns the nodes on the same host as `node`, itself included. They are assumed to share one disk."""
        host = self._localities[node].host
        return [other for other, locality in self._localities.items() if locality.host == host] if host else [node]

    def _name(self, node: NodeId) -> str:
        return self._nodes[node].name

    def _describe_replicas(self, node: NodeId) -> str:
        count, state_bytes = self._replicas.totals(node)
        return f"node {self._name(node)} has {count} replicas with {state_bytes // MIB} MiB"

    def _describe_leaderships(self, node: NodeId) -> str:
        count, load = self._leaders.totals(node)
        return f"node {self._name(node)} leads {count} shards with {load} requests/s"


def _urgency(shard: ShardView) -> tuple[bool, int, ShardId]:
    """Returns the sort key for healing: the catalog, which every move needs, and then the weakest majorities."""
    return shard.shard != CATALOG_SHARD, 2 * len(shard.live_voters) - len(shard.voters), shard.shard


def _is_evenly_spread(used: list[tuple[str, str]], domains: int) -> bool:
    """Returns whether the replicas' `(zone, rack)` pairs are spread as evenly as possible over so many domains."""
    if domains == 1 or len(set(used)) == len(used):
        return True
    counts = Counter(used).values()
    return len(counts) == domains and max(counts) - min(counts) <= 1
