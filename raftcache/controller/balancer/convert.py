"""Between the directory and the planner: the picture that it gets, and what its decisions change.

Rules of this file:
- pure. The planner files and cancels the same ops as operators, and cancels only its own;
- what operators did is read from the history of ops, so the catalog's next leader respects it too;
- a decision is dropped if the directory has changed under it. The next round decides anew.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftcache.catalog.changes.disk_space import COPIES, Space
from raftcache.catalog.changes.job_submit import BY_AN_OPERATOR, busy_shards, find_op, with_cancel, with_op
from raftcache.catalog.jobs import OPERATOR, OpState, Origin, Replace, Replicas
from raftcache.catalog.metadata import Directory, NodeState
from raftcache.controller.balancer.cluster_stats import STOPPED_MS, Survey, Watched
from raftcache.controller.balancer.cluster_view import Cancel, Health, Lead, Move, NodeView, Picture, ShardView
from raftcache.controller.balancer.planner import SPARE_BYTES
from raftcache.errors import PreconditionFailed
from raftcache.ids import NodeId, ShardId

BY_PLANNER: Final = "planner"


def draw_picture(directory: Directory, survey: Survey, *, now_ms: int, operated: bool) -> Picture:
    """`now_ms`: by the wall clock."""
    return Picture(directory.settings, _nodes(directory, survey), _shards(directory, survey, now_ms), operated)


def last_resorts(survey: Survey) -> set[NodeId]:
    """Returns the nodes that are too full for the planner to move the largest shard there, and those on which a replica failed lately."""
    needed = COPIES * max([each.led.state_bytes for each in survey.shards.values()], default=0) + SPARE_BYTES
    return {
        node
        for node, each in survey.nodes.items()
        if each.suspect_ms or (each.report is not None and each.report.room_bytes < needed)
    }


def reported_space(survey: Survey) -> Space:
    """Returns the free space of nodes and the sizes of shards, as they were reported last."""
    return Space(
        {node: each.report.free_bytes for node, each in survey.nodes.items() if each.report is not None},
        {shard: each.led.state_bytes for shard, each in survey.shards.items()},
    )


def blocked_receivers(directory: Directory, survey: Survey) -> dict[ShardId, dict[NodeId, str]]:
    """Returns `{shard: {node: reason}}` for the nodes that are up, but to which the shard's leader cannot copy a
    replica.

    The reason is text for operators. It says that the node has no connection to the leader, or is still starting.
    """
    name = directory.short_name
    by_leader = {
        leader: {node: f"a connection between node {name(node)} and the shard's leader {name(leader)}" for node in cut}
        for leader, cut in survey.broken_links().items()
    }
    stopped = {replica for watched in survey.nodes.values() for replica in watched.stopped_for(STOPPED_MS)}
    blocked: dict[ShardId, dict[NodeId, str]] = {}
    for number, measured in survey.shards.items():
        if measured.round == survey.round and measured.led.heard[0] in by_leader:
            blocked[number] = by_leader[measured.led.heard[0]]
    for shard in directory.shards.values() if stopped else ():
        for placed in shard.replicas:
            if placed.replica in stopped and placed.node == shard.receiver():
                waits_for = f"the new replica on node {name(placed.node)} to run"
                blocked[shard.shard] = blocked.get(shard.shard, {}) | {placed.node: waits_for}
    return blocked


def _nodes(directory: Directory, survey: Survey) -> dict[NodeId, NodeView]:
    views = {}
    for node, listed in directory.nodes.items():
        watched = survey.nodes.get(node) or Watched()
        report = watched.report
        views[node] = NodeView(
            listed.name,
            listed.site,
            watched.health(directory.settings),
            room_bytes=-1 if report is None else report.room_bytes,
            accepts=listed.state is NodeState.ACTIVE and (report is None or report.welcome),
            leaving=listed.state is NodeState.LEAVING,
            suspect=watched.suspect_ms > 0,
        )
    for op in directory.open_ops():
        goal = op.goal
        if isinstance(goal, Replace) and goal.node in views and goal.successor in views:
            if views[goal.successor].health is Health.DEAD or not views[goal.successor].accepts:
                views[goal.node] = replace(views[goal.node], leaving=False)
    return views


def _shards(directory: Directory, survey: Survey, now_ms: int) -> list[ShardView]:
    settings, busy = directory.settings, busy_shards(directory)
    pinned: set[ShardId] = set()
    moving: dict[ShardId, Move] = {}
    for op in directory.ops.values():
        goal, age_ms = op.goal, abs(now_ms - op.ended_ms)
        if not isinstance(goal, Replicas):
            continue
        vetoed = op.origin.by == BY_PLANNER and op.note == BY_AN_OPERATOR
        if (vetoed or op.origin.by == OPERATOR.by) and age_ms < settings.balance_pin_ms:
            pinned.add(goal.shard)
        if vetoed and age_ms < settings.heal_after_ms:
            # Even healing waits: the operator wants to move the replica elsewhere.
            busy.add(goal.shard)
        if op.origin.by == BY_PLANNER and op.state in (OpState.QUEUED, OpState.RUNNING):
            if goal.action != "add" and goal.receiver is not None and goal.receiver in directory.nodes:
                moving[goal.shard] = Move(goal.shard, goal.node, goal.receiver, op.origin.reason)
    blocked = blocked_receivers(directory, survey)
    stopped = {replica for each in survey.nodes.values() for replica in each.stopped_for(settings.heal_after_ms)}
    views = []
    for number, shard in sorted(directory.shards.items()):
        voters = tuple([placed.node for placed in shard.replicas if placed.membership == "voter"])
        measured, move = survey.shards.get(number), moving.get(number)
        heard = measured.led.heard if measured is not None and measured.round == survey.round else []
        view = ShardView(
            number,
            voters,
            heard=tuple([node for node in voters if node in heard]),
            state_bytes=0 if measured is None else measured.led.state_bytes,
            load=0 if measured is None else round(measured.load),
            busy=number in busy or len(voters) < len(shard.replicas),
            moving=move if move is not None and move.source in voters else None,
            pinned=number in pinned,
            stopped=tuple([placed.node for placed in shard.voters() if placed.replica in stopped]) if stopped else (),
            blocked=blocked.get(number, {}),
        )
        views.append(view)
    return views


def with_steps(directory: Directory, steps: list[Move | Lead | Cancel], *, seen: Directory, now_ms: int) -> Directory:
    """Takes the steps that were decided by the directory `seen`."""
    if (directory.next_change, directory.settings, directory.nodes) != (seen.next_change, seen.settings, seen.nodes):
        return directory
    for step in steps:
        shard, goal = directory.shards[step.shard], Replicas(step.shard, "move", step.source, step.target)
        if shard != seen.shards[step.shard]:
            continue
        if step.source == step.target:
            goal = Replicas(step.shard, "rebuild", step.source)
        if isinstance(step, Lead):
            first = [placed for placed in shard.replicas if placed.node == step.target]
            others = [placed for placed in shard.replicas if placed.node != step.target]
            directory = directory.with_shard(replace(shard, replicas=(*first, *others)))
        elif isinstance(step, Move):
            # The queue may be full.
            with suppress(PreconditionFailed):
                directory = with_op(directory, goal, Origin(BY_PLANNER, step.reason), now_ms)
        elif (op := find_op(directory, goal)) is not None:
            directory = with_cancel(directory, op.id, now_ms, step.reason)
    return directory
