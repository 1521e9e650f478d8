"""Combines the cluster metadata and the nodes' status reports into the status of the whole cluster.

Rules of this file:
- the functions are pure. A node without a report counts as down, and what only it knows is unknown;
- the leader's report decides what is said of a shard. If two replicas claim to lead, the one with the higher term counts.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import fields
from itertools import combinations
from typing import Final

from raftcache.catalog.changes.membership import failure_tolerance
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, ReplicaMetadata, ShardMetadata
from raftcache.catalog.settings import settings_as_text
from raftcache.catalog.shard_change import ClosedShard, ReplicaChange, ReplicaCountChange
from raftcache.model.ids import CATALOG_SHARD, Index, ReplicaId
from raftcache.node.admin.health import NodeStatuses, ReplicaStatuses, find_problems, find_restarts
from raftcache.node.admin.hosts import find_hosts, host_tolerance
from raftcache.node.admin.model import ClusterInfo, NodeInfo, ReplicaInfo, ShardInfo
from raftcache.node.status import NodeStatus, ReplicaStatus
from raftcache.raft.progress import FollowerHealth, replicates

STEP_SHARDS: Final = 100
"""The number of shards whose status is computed in one event-loop iteration. That takes a few milliseconds."""

_REPORTED_FIELDS: Final = ({each.name for each in fields(NodeInfo)} & set(NodeStatus.__struct_fields__)) - {"replicas"}
"""The fields that are copied from `NodeStatus` to `NodeInfo`. `replicas` is left out, because it is a list in
`NodeStatus` and a count in `NodeInfo`.
"""


def fill_in_steps(info: ClusterInfo, metadata: ClusterMetadata, statuses: NodeStatuses, now_ms: int) -> Iterator[None]:
    """Fills the empty `info` with the cluster's status, from the metadata and the nodes' reports. It yields after every
    `STEP_SHARDS` shards, so that the event loop can run.
    """
    reports = {report.replica: report for status in statuses.values() for report in status.replicas}
    info.feature_level = metadata.feature_level
    info.settings = settings_as_text(metadata.settings)
    info.auth_enabled = metadata.auth.enabled
    info.jobs = metadata.open_jobs()
    for listed in metadata.shards.values():
        info.shards.append(_shard_info(listed, statuses, reports))
        if len(info.shards) % STEP_SHARDS == 0:
            yield
    serving = [shard for shard in info.shards if shard.ranges]
    leaders = Counter([shard.leader_node for shard in serving])
    replicas = Counter([replica.node for shard in serving for replica in shard.replicas])
    catalog_voters = metadata.shards[CATALOG_SHARD].voter_nodes()
    for node, entry in metadata.nodes.items():
        node_info = _node_info(entry, statuses.get(node))
        node_info.replicas, node_info.leaders = replicas[node], leaders[node]
        node_info.catalog_voter = node in catalog_voters
        info.nodes.append(node_info)
    # Nothing depends on a shard without slots: a split is still filling it, or has closed it.
    needed = [shard for shard in info.shards if shard.ranges or shard.shard == CATALOG_SHARD]
    info.failure_tolerance = min((shard.failure_tolerance for shard in needed), default=0)
    hosts = find_hosts(metadata, statuses)
    info.host_failure_tolerance = min((host_tolerance(shard, hosts) for shard in needed), default=0)
    _fill_in_findings(info, metadata, statuses, reports, now_ms)


def _fill_in_findings(
    info: ClusterInfo, metadata: ClusterMetadata, statuses: NodeStatuses, reports: ReplicaStatuses, now_ms: int
) -> None:
    """Adds the problems and notices to `info`, which has its nodes and shards, and says whether they are planned."""
    restarts = find_restarts(metadata, info, statuses)
    info.findings = find_problems(metadata, info, statuses, reports, restarts, now_ms)
    problems = [finding for finding in info.findings if finding.severity == "problem"]
    info.problems = [finding.text for finding in problems]
    info.notices = [finding.text for finding in info.findings if finding.severity == "notice"]
    info.healthy = not problems
    info.maintenance = bool(problems) and all(finding.planned for finding in problems)
    affected = {finding.node for finding in problems if finding.planned}
    for node_info in info.nodes:
        if node_info.node in affected and node_info.node in restarts:
            node_info.maintenance = restarts[node_info.node].phase


def feature_level_blockers(info: ClusterInfo, level: int) -> list[str]:
    """Returns a message for each node that is down, or too old for the feature level `level`."""
    refusals = []
    for node in info.nodes:
        if not node.alive:
            refusals.append(f"node {node.name} ({node.node}) does not respond: start it, or remove it from the cluster")
        elif node.feature_level < level:
            refusals.append(f"node {node.name} ({node.node}) runs release {node.version}: upgrade it")
    return refusals


def _node_info(entry: NodeMetadata, status: NodeStatus | None) -> NodeInfo:
    """Returns the status of a node without its counts of replicas. `status` is None if the node did not respond."""
    info = NodeInfo(
        node=entry.node,
        name=entry.name,
        peer_address=entry.peer_address,
        client_address=entry.client_address,
        admin_address=entry.admin_address,
        labels=entry.labels,
        state=entry.state.value,
        alive=status is not None,
    )
    if status is not None:
        for name in _REPORTED_FIELDS:
            setattr(info, name, getattr(status, name))
    return info


def _shard_info(shard: ShardMetadata, statuses: NodeStatuses, reports: ReplicaStatuses) -> ShardInfo:
    """Returns a shard's status by the report of its leader, or else of its most up-to-date replica."""
    own = [reports[placed.replica] for placed in shard.replicas if placed.replica in reports]
    leader = max((each for each in own if each.as_leader), key=lambda each: each.term, default=None)
    best = leader or max(own, key=lambda each: (each.term, each.commit_index), default=None)
    info = ShardInfo(shard.shard, list(shard.ranges), closed=isinstance(shard.change, ClosedShard))
    if best is not None:
        info.term = best.term
        info.commit_index = best.commit_index
        info.applied_index = best.applied_index
        info.used_bytes = best.used_bytes
        info.state_bytes = best.state_bytes
        info.keys = best.keys
    info.change = _describe_change(shard, leader)
    halves = _voter_sets(shard, best)
    for placed in shard.replicas:
        votes = any(placed.replica in half for half in halves)
        replica = ReplicaInfo(placed.replica, placed.node, _membership(placed, shard, best), votes=votes)
        _fill_in_replication(replica, reports.get(placed.replica), leader=leader)
        info.replicas.append(replica)
        if leader is not None and placed.replica == leader.replica:
            info.leader = placed.replica
            info.leader_node = placed.node
    _mark_broken_links(info, statuses)
    info.failure_tolerance = min(_tolerance(half, info.replicas, statuses, reports) for half in halves)
    return info


def _describe_change(shard: ShardMetadata, leader: ReplicaStatus | None) -> str:
    """Returns `ShardInfo.change`."""
    if shard.change is None:
        return ""
    waits_for = "" if isinstance(shard.change, ClosedShard) else "a leader"
    if leader and leader.as_leader:
        waits_for = leader.as_leader.change_waits_for
    return shard.change.describe() + (f"; waits for {waits_for}" if waits_for else "")


def _voter_sets(shard: ShardMetadata, report: ReplicaStatus | None) -> list[set[ReplicaId]]:
    """Returns each set of voters of which the shard needs a majority, by `report` or else by the cluster metadata."""
    voters = set(report.voters) if report and report.voters else {placed.replica for placed in shard.voters()}
    # Thesis §4.3: while the configuration is joint, each half needs its majority.
    return [voters, set(report.voters_outgoing)] if report and report.voters_outgoing else [voters]


def _fill_in_replication(info: ReplicaInfo, report: ReplicaStatus | None, *, leader: ReplicaStatus | None) -> None:
    """Adds a replica's role to `info`, and how well it follows its leader. `report` is the replica's own."""
    if report is not None:
        info.role = report.role
        info.replicates = not report.stopped
    if leader and (leading := leader.as_leader):
        match = leader.last_index if info.replica == leader.replica else leading.match_index.get(info.replica)
        if match is not None:
            info.match_index = match
            info.lag_entries = max(0, leader.last_index - match)
        info.replicates &= replicates(leading.unreliable.get(info.replica, FollowerHealth.IN_SYNC))
        info.catching_up = report is not None and _is_catching_up(report, leader=leader, match=match)


def _is_catching_up(report: ReplicaStatus, *, leader: ReplicaStatus, match: Index | None) -> bool:
    """Returns `ReplicaInfo.catching_up`. A new leader's `match` index is 0 until the follower accepts an append."""
    return report.last_index < leader.commit_index and (report.catching_up or not match)


def _mark_broken_links(shard: ShardInfo, statuses: NodeStatuses) -> None:
    """Notes in each voter's `ReplicaInfo.unreachable` the shard's other voters to which it cannot connect."""
    voters = [
        (each, peers)
        for each in shard.replicas
        if each.votes and each.node in statuses and (peers := statuses[each.node].unreachable_peers) is not None
    ]
    for voter, peers in voters:
        voter.unreachable = [other.replica for other, _ in voters if other.node in peers]


def _tolerance(
    voters: set[ReplicaId], replicas: list[ReplicaInfo], statuses: NodeStatuses, reports: ReplicaStatuses
) -> int:
    """Returns how many failures of `voters` the shard survives in the worst case. It survives if a remaining voter can
    lead and commit. The result is negative if no voter can do so now.
    """
    up = {each.replica: each for each in replicas if each.replicates and each.replica in voters}
    # A replica without its log or its state votes, but cannot lead. One that is verifying its state will be able to:
    # it is no spare, but with it the shard is not lost.
    able = sum(reports[replica].can_lead for replica in up) or any(reports[replica].verifying for replica in up)
    most = min(failure_tolerance(voters, set(up)), able - 1)
    # A failover cannot rely on a replica that waits for its state or is catching up, whose log would refuse the next
    # entry, or whose node is shutting down.
    sound = {
        replica
        for replica, each in up.items()
        if not (reports[replica].state_lost or each.catching_up)
        and not (statuses[each.node].log_blocked or statuses[each.node].stopping)
    }
    reached_by = {
        candidate: {
            each for each in sound if each not in up[candidate].unreachable and candidate not in up[each].unreachable
        }
        for candidate in sound
        if reports[candidate].can_lead
    }

    def survives(failed: tuple[ReplicaId, ...]) -> bool:
        return any(
            candidate not in failed and failure_tolerance(voters, reached.difference(failed)) >= 0
            for candidate, reached in reached_by.items()
        )

    while most > 0 and not all(map(survives, combinations(voters, most))):
        most -= 1
    return most


def _membership(placed: ReplicaMetadata, shard: ShardMetadata, report: ReplicaStatus | None) -> str:
    """Returns `voter`, `learner`, `joining` or `leaving` for a replica of the shard.

    It uses the Raft configuration in `report`. It falls back to the cluster metadata if the report is missing or lists
    no members, as after the reporting replica has lost its state.
    """
    if isinstance(shard.change, (ReplicaChange, ReplicaCountChange)) and shard.change.removes(placed.replica):
        return "leaving"
    if report is None or not report.voters:
        return placed.membership
    if placed.replica in report.voters:
        return "voter"
    return "learner" if placed.replica in report.learners else "joining"
