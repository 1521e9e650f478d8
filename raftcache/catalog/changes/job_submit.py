"""Ops are filed and cancelled.

Rules of this file:
- pure: these functions run inside the catalog's compare-and-swap, so the second of two operators sees what the first has filed;
- an op that could never end is refused;
- asked again, a function returns the same directory.
"""

from dataclasses import replace
from typing import Final

from raftcache.catalog.changes.membership import with_change_cancelled, with_replica_change
from raftcache.catalog.jobs import Decommission, Drain, Goal, Label, Op, OpState, Origin, Replace, Replicas, Undrain
from raftcache.catalog.metadata import Directory, DirectoryShard, NodeState, spans
from raftcache.catalog.restore import Restoration, Stage
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.ids import NodeId, ShardId
from raftcache.labels import LABEL_RULE, LABELS, is_label

OPEN_MAX: Final = 256
"""Every node holds all open ops, some 400 bytes each. The moves of a whole node are one op."""
BY_AN_OPERATOR: Final = "cancelled by an operator"
"""The planner knows by this note that it must not file the op again."""
REASON_CHARACTERS_MAX: Final = 300


def with_op(directory: Directory, goal: Goal, origin: Origin, now_ms: int) -> Directory:
    """Files an op, unless `find_op` finds it or nothing is to do.

    Raises: `InvalidRequest` for a goal that makes no sense; `PreconditionFailed` for one that the cluster cannot reach now.
    """
    if origin.key and (origin.key.isdigit() or not is_label(origin.key)):
        raise InvalidRequest(f"the id of an op has {LABEL_RULE}, and is no number", metadata={"field": "key"})
    if known := find_op(directory, goal, origin.key):
        if known.goal != goal:
            raise PreconditionFailed(f"op {known.id} ({known.what}) has the id {origin.key!r}: choose another one")
        return directory
    if len(directory.open_ops()) >= OPEN_MAX:
        raise PreconditionFailed(f"{OPEN_MAX} ops are open: wait for some, or cancel them (`raftcache ops list`)")
    origin = replace(origin, reason=origin.reason[:REASON_CHARACTERS_MAX])
    op = Op(directory.next_change, goal, goal.describe(directory.short_name), origin, OpState.QUEUED, now_ms)
    admitted = _admit(directory, op)
    return directory if admitted is directory else replace(admitted, next_change=op.id + 1)


def find_op(directory: Directory, goal: Goal, key: str = "") -> Op | None:
    """The op with this key, else the one that is on its way to this goal."""
    keyed = [op for op in directory.ops.values() if key and op.origin.key == key]
    found = keyed or [op for op in directory.open_ops() if op.goal == goal and op.state is not OpState.CANCELLING]
    return found[0] if found else None


def busy_shards(directory: Directory) -> set[ShardId]:
    """The shards that have a change, or wait in the queue for one."""
    queued = {op.goal.shard for op in directory.open_ops() if isinstance(op.goal, Replicas)}
    return queued | {shard.shard for shard in directory.shards.values() if shard.change is not None}


def unfit(directory: Directory, shard: DirectoryShard, *, receiver: NodeId, source: NodeId | None) -> str:
    """Why `receiver` must not get a replica of the shard, in place of the one on `source`; empty if it may."""
    listed = directory.nodes[receiver]
    if listed.state is not NodeState.ACTIVE:
        return f"node {listed.name} is {listed.state.value} and gets no replicas"
    if source is not None and directory.nodes[source].host_key == listed.host_key:
        return ""
    if any(r.node != receiver and directory.nodes[r.node].host_key == listed.host_key for r in shard.replicas):
        return f"host {listed.host} has a replica of shard {shard.shard} already: choose a node on another host"
    return ""


def with_replicas(directory: Directory, goal: Replicas, op_id: int = 0) -> Directory:
    """Gives the shard its change. Raises: as `with_replica_change`; `PreconditionFailed` if the receiver is `unfit`."""
    begun = with_replica_change(
        directory, goal.shard, action=goal.action, node=goal.node, target=goal.target, op_id=op_id
    )
    if begun is not directory and goal.receiver is not None:
        source = goal.node if goal.action in ("move", "rebuild") else None
        if why := unfit(directory, directory.shards[goal.shard], receiver=goal.receiver, source=source):
            raise PreconditionFailed(why)
    return begun


def with_state(directory: Directory, nodes: tuple[NodeId, ...], state: NodeState) -> Directory:
    """Nodes that have left the cluster are passed over."""
    changed = {node: replace(directory.nodes[node], state=state) for node in nodes if node in directory.nodes}
    return replace(directory, nodes=directory.nodes | changed)


# --- Admission ----------------------------------------------------------------------------------------------------


def _admit(directory: Directory, op: Op) -> Directory:
    """With the op and what it changes at once; the same directory if nothing is to do."""
    match goal := op.goal:
        case Replicas():
            return _admit_replicas(directory, op, goal)
        case Drain():
            return _admit_drain(directory, op, goal)
        case Undrain():
            return _admit_undrain(directory, op, goal)
        case Label():
            return _admit_label(directory, op, goal)
        case Decommission():
            directory = _admit_leaving(directory, op, goal.nodes)
            _check_room(directory)
            return directory
        case Replace():
            return _admit_leaving(directory, op, goal.nodes)
        case _:
            # A command drives it, and records its progress.
            return directory.with_op(replace(op, state=OpState.RUNNING))


def _admit_replicas(directory: Directory, op: Op, goal: Replicas) -> Directory:
    if with_replicas(directory, goal) is directory:
        return directory
    for other in directory.open_ops():
        if isinstance(other.goal, Replicas) and other.goal.shard == goal.shard:
            raise PreconditionFailed(f"shard {goal.shard} has a change in progress: {_in_the_way(other)}")
    return directory.with_op(op)


def _admit_drain(directory: Directory, op: Op, goal: Drain) -> Directory:
    _check_staying(directory, goal.nodes)
    directory = with_state(directory, goal.nodes, NodeState.DRAINED)
    leaderless = [
        shard.shard
        for shard in directory.shards_on(goal.nodes)
        if not any(directory.is_active(voter.node) for voter in shard.voters())
    ]
    if leaderless:
        raise PreconditionFailed(f"no active node would be left to lead shards {spans(leaderless)}")
    return directory.with_op(op)


def _admit_undrain(directory: Directory, op: Op, goal: Undrain) -> Directory:
    _check_staying(directory, goal.nodes)
    if all(directory.is_active(node) for node in goal.nodes):
        return directory
    return with_state(directory, goal.nodes, NodeState.ACTIVE).with_op(op.ended(OpState.DONE, op.filed_ms))


def _admit_label(directory: Directory, op: Op, goal: Label) -> Directory:
    _check_members(directory, goal.nodes)
    for name, value in goal.labels.items():
        if name not in LABELS or (value and not is_label(value)):
            raise InvalidRequest(
                f"the labels are {', '.join(LABELS)}, and each has {LABEL_RULE}", metadata={"field": "labels"}
            )
    nodes = directory.nodes | {node: directory.nodes[node].labelled(goal.labels) for node in goal.nodes}
    if nodes == directory.nodes:
        return directory
    return replace(directory, nodes=nodes).with_op(op.ended(OpState.DONE, op.filed_ms))


def _admit_leaving(directory: Directory, op: Op, nodes: tuple[NodeId, ...]) -> Directory:
    _check_staying(directory, nodes)
    total = sum(placed.node in nodes for shard in directory.shards.values() for placed in shard.replicas)
    return with_state(directory, nodes, NodeState.LEAVING).with_op(replace(op, total=total))


def _check_members(directory: Directory, nodes: tuple[NodeId, ...]) -> None:
    if not nodes:
        raise InvalidRequest("name at least one node", metadata={"field": "nodes"})
    for node in nodes:
        if node not in directory.nodes:
            raise InvalidRequest(f"node {node} is not in the cluster; `raftcache node list` names its nodes")


def _check_staying(directory: Directory, nodes: tuple[NodeId, ...]) -> None:
    _check_members(directory, nodes)
    for op in directory.open_ops():
        goal = op.goal
        if isinstance(goal, (Decommission, Replace)) and op.state is not OpState.CANCELLING:
            for node in goal.nodes:
                if node in nodes:
                    raise PreconditionFailed(f"node {directory.short_name(node)} is leaving: {_in_the_way(op)}")


def _check_room(directory: Directory) -> None:
    """Every voter on a leaving node needs a host to go to: those of other ops, too."""
    hosts = {node.host_key for node in directory.nodes.values() if node.state is NodeState.ACTIVE}
    cramped = []
    for shard in directory.shards.values():
        holders = [directory.nodes[voter.node] for voter in shard.voters()]
        staying = [node.host_key for node in holders if node.state is not NodeState.LEAVING]
        if len(hosts - set(staying)) < len(holders) - len(staying):
            cramped.append(shard.shard)
    if cramped:
        raise PreconditionFailed(
            f"too few hosts would be left for the replicas of shards {spans(cramped)}: add or undrain a node first"
        )


def _in_the_way(op: Op) -> str:
    return f"op {op.id} ({op.what}). Wait for it, or run `raftcache ops cancel {op.id}`"


# --- Cancelling ---------------------------------------------------------------------------------------------------


def with_cancel(directory: Directory, op_id: int, now_ms: int, why: str = BY_AN_OPERATOR) -> Directory:
    """Stops an op. Its nodes are active again at once; replicas that vote in their new place stay there.

    Raises: `InvalidRequest` for an unknown op; `PreconditionFailed` if it is too late.
    """
    op = directory.ops.get(op_id)
    if op is None:
        raise InvalidRequest(f"there is no op {op_id}; `raftcache ops list` names the open ones")
    if op.state in (OpState.CANCELLING, OpState.CANCELLED):
        return directory
    if not op.open:
        raise PreconditionFailed(f"op {op.id} ({op.what}) has ended already: {op.state.value}")
    goal = op.goal
    # The shard's leader may have proposed the removal; shards may have left their restore.
    removing = isinstance(goal, Replicas) and goal.receiver is None and op.state is OpState.RUNNING
    if removing or (isinstance(goal, Restoration) and goal.stage > Stage.LOADING):
        raise PreconditionFailed(f"op {op.id} ({op.what}) is in its last step, which cannot be taken back")
    if (
        isinstance(goal, Replicas)
        and goal.action == "rebuild"
        and op.state is OpState.RUNNING
        and why == BY_AN_OPERATOR
    ):
        raise PreconditionFailed(
            f"op {op.id} ({op.what}) has given the stopped replica up, so a cancel would leave the shard a voter short. "
            "If it is stuck, add a node: the replica is then rebuilt there"
        )
    if isinstance(goal, Drain):
        directory = with_state(directory, drained(directory, goal), NodeState.ACTIVE)
    if isinstance(goal, (Decommission, Replace)):
        directory = with_state(directory, goal.nodes, NodeState.ACTIVE)
    changing = directory.shards_of(op)
    for shard in changing:
        if isinstance(shard.change, ReplicaChange) and shard.change.incoming:
            directory = with_change_cancelled(directory, shard)
    if changing:
        return directory.with_op(replace(op, state=OpState.CANCELLING, note=why))
    return directory.with_op(op.ended(OpState.CANCELLED, now_ms, why))


def drained(directory: Directory, goal: Drain) -> tuple[NodeId, ...]:
    """The nodes of a drain that no later op has given another state."""
    listed = directory.nodes
    return tuple(node for node in goal.nodes if node in listed and listed[node].state is NodeState.DRAINED)
