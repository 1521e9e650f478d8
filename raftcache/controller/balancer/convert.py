"""Converts between the cluster metadata and the planner: builds the planner's view, and applies its decisions.

Rules of this file:
- the functions are pure. The balancer submits and cancels the same jobs as operators do, and cancels only its own;
- what operators did is read from the job history, so the catalog's next leader respects it too;
- a decision is dropped if the metadata has changed since it was made. The next round decides again.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftcache.catalog.changes.disk_space import SpaceUsage, replica_bytes
from raftcache.catalog.changes.job_submit import busy_shards, cancel_job, find_job, submit_job
from raftcache.catalog.jobs import OPERATOR, JobOrigin, JobState, ReplaceSpec, ReplicaChangeSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeState
from raftcache.catalog.shard_change import ClosedShard, NewShard
from raftcache.controller.balancer.cluster_stats import STOPPED_MS, ClusterStats, NodeStats
from raftcache.controller.balancer.cluster_view import (
    CancelMove,
    ClusterView,
    MoveReplica,
    NodeHealth,
    NodeView,
    PreferLeader,
    ShardView,
)
from raftcache.controller.balancer.planner import SPARE_BYTES
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import NodeId, ShardId

BY_PLANNER: Final = "planner"
"""The value of `JobOrigin.by` in the jobs that the balancer submits."""


def build_cluster_view(
    metadata: ClusterMetadata, stats: ClusterStats, *, now_ms: int, operator_active: bool
) -> ClusterView:
    """Returns the planner's input. `now_ms` is the wall-clock time."""
    return ClusterView(
        metadata.settings, _node_views(metadata, stats), _shard_views(metadata, stats, now_ms), operator_active
    )


def last_resorts(stats: ClusterStats) -> set[NodeId]:
    """Returns the nodes that lack the space for the largest shard, or on which a replica has failed lately."""
    needed = replica_bytes(max([each.report.state_bytes for each in stats.shards.values()], default=0)) + SPARE_BYTES
    return {
        node
        for node, each in stats.nodes.items()
        if each.suspect_ms or (each.report is not None and each.report.spare_bytes < needed)
    }


def reported_space(stats: ClusterStats) -> SpaceUsage:
    """Returns the free space of nodes and the sizes of shards, as they were reported last."""
    return SpaceUsage(
        {node: each.report.free_bytes for node, each in stats.nodes.items() if each.report is not None},
        {shard: each.report.state_bytes for shard, each in stats.shards.items()},
    )


def snapshot_failures(stats: ClusterStats) -> dict[ShardId, str]:
    """Returns, by shard, why a node cannot make or receive its snapshot. Reports of silent nodes are ignored."""
    reports = [each.report for each in stats.nodes.values() if each.report is not None and not each.silent_rounds]
    return {shard: message for report in reports for shard, message in report.snapshot_failures.items()}


def blocked_receivers(metadata: ClusterMetadata, stats: ClusterStats) -> dict[ShardId, dict[NodeId, str]]:
    """Returns, by shard, the live nodes to which its leader cannot copy a replica, with reasons for operators."""
    name = metadata.short_name
    by_leader = {
        leader: {node: f"a connection between node {name(node)} and the shard's leader {name(leader)}" for node in cut}
        for leader, cut in stats.broken_links().items()
    }
    stopped = {replica for node_stats in stats.nodes.values() for replica in node_stats.stopped_for(STOPPED_MS)}
    blocked: dict[ShardId, dict[NodeId, str]] = {}
    for number, measured in stats.shards.items():
        if measured.round == stats.round and measured.report.live_voters[0] in by_leader:
            blocked[number] = by_leader[measured.report.live_voters[0]]
    for shard in metadata.shards.values() if stopped else ():
        for placed in shard.replicas:
            if placed.replica in stopped and placed.node in shard.receiving_nodes():
                waits_for = f"the new replica on node {name(placed.node)} to run"
                blocked[shard.shard] = blocked.get(shard.shard, {}) | {placed.node: waits_for}
    return blocked


def _node_views(metadata: ClusterMetadata, stats: ClusterStats) -> dict[NodeId, NodeView]:
    """Returns the planner's view of each node.

    A node that is being replaced normally counts as leaving. It does not if its successor is dead or accepts no
    replicas, so that the balancer rebuilds the old node's replicas elsewhere.
    """
    views = {}
    for node, listed in metadata.nodes.items():
        node_stats = stats.nodes.get(node) or NodeStats()
        report = node_stats.report
        views[node] = NodeView(
            listed.name,
            listed.locality,
            node_stats.health(metadata.settings),
            spare_bytes=-1 if report is None else report.spare_bytes,
            accepts_replicas=listed.state is NodeState.ACTIVE and (report is None or report.accepts_work),
            leaving=listed.state is NodeState.LEAVING,
            suspect=node_stats.suspect_ms > 0,
            cpu_percent=0 if report is None else report.cpu_percent,
        )
    for job in metadata.open_jobs():
        spec = job.spec
        if isinstance(spec, ReplaceSpec) and spec.node in views and spec.successor in views:
            if views[spec.successor].health is NodeHealth.DEAD or not views[spec.successor].accepts_replicas:
                views[spec.node] = replace(views[spec.node], leaving=False)
    return views


def _shard_views(metadata: ClusterMetadata, stats: ClusterStats, now_ms: int) -> list[ShardView]:
    """Returns the planner's view of each shard in the order of ids, without filling children and closed parents."""
    settings = metadata.settings
    operator_placed, vetoed = _operator_overrides(metadata, now_ms)
    busy = busy_shards(metadata) | vetoed
    moving = _own_moves(metadata)
    blocked, cut_off = blocked_receivers(metadata, stats), stats.broken_links()
    stopped = {replica for each in stats.nodes.values() for replica in each.stopped_for(settings.heal_after_ms)}
    views = []
    for number, shard in sorted(metadata.shards.items()):
        if isinstance(shard.change, (NewShard, ClosedShard)):
            continue
        voters = shard.voter_nodes()
        move = moving.get(number)
        view = ShardView(
            number,
            voters,
            live_voters=(),
            busy=number in busy or len(voters) < len(shard.replicas),
            moving=move if move is not None and move.source in voters else None,
            operator_placed=number in operator_placed,
            stopped=tuple([placed.node for placed in shard.voters() if placed.replica in stopped]) if stopped else (),
            blocked=blocked.get(number, {}),
            slots=sum([hi - lo for lo, hi in shard.ranges]),
        )
        if (measured := stats.shards.get(number)) is not None:
            view.state_bytes = measured.report.state_bytes
            view.load, view.follower_load = round(measured.load), round(measured.follower_load)
            view.sender_mostly_reads = measured.sender_mostly_reads
            view.sender, view.sender_busy_ms = measured.sender, measured.busy_ms
            view.sender_may_lead = measured.has_sender_waited(settings) and measured.sender not in cut_off
            if measured.round == stats.round:
                view.live_voters = tuple([node for node in voters if node in measured.report.live_voters])
        views.append(view)
    return views


def _operator_overrides(metadata: ClusterMetadata, now_ms: int) -> tuple[set[ShardId], set[ShardId]]:
    """Returns the shards in which an operator has recently overruled the balancer, as `(placed, vetoed)`.

    Balancing leaves the *placed* shards alone, because an operator has changed their replicas or has cancelled the
    balancer's move. After such a cancel a shard is also *vetoed* for `heal.after`. Even healing waits then, because the
    operator wants to move the replica elsewhere.
    """
    placed, vetoed = set(), set()
    for job in metadata.jobs.values():
        if isinstance(job.spec, ReplicaChangeSpec):
            age_ms = abs(now_ms - job.ended_ms)
            is_veto = job.origin.by == BY_PLANNER and job.cancelled_by_operator and job.state is not JobState.DONE
            if (is_veto or job.origin.by == OPERATOR.by) and age_ms < metadata.settings.balance_pin_ms:
                placed.add(job.spec.shard)
            if is_veto and age_ms < metadata.settings.heal_after_ms:
                vetoed.add(job.spec.shard)
    return placed, vetoed


def _own_moves(metadata: ClusterMetadata) -> dict[ShardId, MoveReplica]:
    """Returns, by shard, the queued and running moves and rebuilds that the balancer has submitted."""
    moves = {}
    for job in metadata.active_jobs():
        if job.origin.by == BY_PLANNER and isinstance(spec := job.spec, ReplicaChangeSpec):
            if spec.action != "add" and spec.receiver in metadata.nodes:
                moves[spec.shard] = MoveReplica(spec.shard, spec.node, spec.receiver, job.origin.reason)
    return moves


def is_outdated(seen: ClusterMetadata, *, current: ClusterMetadata) -> bool:
    """Returns whether a plan based on `seen` must be dropped, because of a new job or changed settings or nodes."""
    return (seen.next_change, seen.settings, seen.nodes) != (current.next_change, current.settings, current.nodes)


def apply_decisions(
    metadata: ClusterMetadata,
    steps: list[MoveReplica | PreferLeader | CancelMove],
    *,
    seen: ClusterMetadata,
    now_ms: int,
) -> ClusterMetadata:
    """Returns the metadata with the planner's decisions applied. `seen` is the version on which they were based."""
    if is_outdated(seen, current=metadata):
        return metadata
    for step in steps:
        shard, spec = metadata.shards[step.shard], ReplicaChangeSpec(step.shard, "move", step.source, step.target)
        if shard != seen.shards[step.shard]:
            continue
        if step.source == step.target:
            spec = ReplicaChangeSpec(step.shard, "rebuild", step.source)
        if isinstance(step, PreferLeader):
            first = [placed for placed in shard.replicas if placed.node == step.target]
            others = [placed for placed in shard.replicas if placed.node != step.target]
            metadata = metadata.with_shard(replace(shard, replicas=(*first, *others)))
        elif isinstance(step, MoveReplica):
            # The queue may be full.
            with suppress(PreconditionFailed):
                metadata = submit_job(metadata, spec, JobOrigin(BY_PLANNER, step.reason), now_ms)
        elif (job := find_job(metadata, spec)) is not None:
            metadata = cancel_job(metadata, job.id, now_ms, step.reason)
    return metadata
