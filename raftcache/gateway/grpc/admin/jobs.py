"""The methods of `AdminService` for ops: they translate, and decide nothing."""

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.jobs import Decommission, Drain, Goal, Label, Op, Origin, Roll, Undrain
from raftcache.errors import InvalidRequest
from raftcache.ids import NodeId
from raftcache.node.admin.model import Administration, Filed

RELEASE_CHARACTERS_MAX = 64


class OpService:
    """See the module."""

    def __init__(self, administration: Administration) -> None:
        self._administration = administration

    async def listed(self, request: admin_pb2.ListOpsRequest) -> admin_pb2.ListOpsResponse:
        ops = await self._administration.ops.listed(ended=request.ended)
        return admin_pb2.ListOpsResponse(ops=[op_message(op) for op in ops])

    async def get(self, request: admin_pb2.GetOpRequest) -> admin_pb2.GetOpResponse:
        op = await self._administration.ops.find(request.name) if request.name else None
        if op is None:
            return admin_pb2.GetOpResponse()
        steps = await self._administration.ops.steps(op) if request.steps else []
        return admin_pb2.GetOpResponse(op=op_message(op), steps=steps)

    async def cancel(self, request: admin_pb2.CancelOpRequest) -> admin_pb2.CancelOpResponse:
        op = await self._administration.ops.cancel(request.id, dry_run=request.dry_run)
        return admin_pb2.CancelOpResponse(op=op_message(op))

    async def record_roll(self, request: admin_pb2.RecordRollRequest) -> admin_pb2.RecordRollResponse:
        if not (request.runner and request.state) or len(request.release) > RELEASE_CHARACTERS_MAX:
            raise InvalidRequest(
                f"name a runner, a state, and a release of at most {RELEASE_CHARACTERS_MAX} characters"
            )
        done = tuple(NodeId(node) for node in request.done_nodes)
        roll = Roll(request.release, request.runner, done, paused=request.state == admin_pb2.ROLL_STATE_PAUSED)
        finished = request.state == admin_pb2.ROLL_STATE_FINISHED
        op = await self._administration.ops.record_roll(roll, note=request.note, finished=finished)
        assert isinstance(op.goal, Roll), op
        return admin_pb2.RecordRollResponse(op=op.id, done_nodes=op.goal.done)

    async def change_nodes(self, request: admin_pb2.ChangeNodesRequest) -> admin_pb2.ChangeNodesResponse:
        origin = Origin(reason=request.reason, key=request.key)
        filed = await self._administration.ops.file(_goal_of(request), origin, dry_run=request.dry_run)
        return admin_pb2.ChangeNodesResponse(description=filed.description, op=op_id_of(filed))


def _goal_of(request: admin_pb2.ChangeNodesRequest) -> Goal:
    nodes = tuple(NodeId(node) for node in sorted(set(request.nodes)))
    if request.action == admin_pb2.NODE_ACTION_DRAIN:
        return Drain(nodes)
    if request.action == admin_pb2.NODE_ACTION_UNDRAIN:
        return Undrain(nodes)
    if request.action == admin_pb2.NODE_ACTION_DECOMMISSION:
        return Decommission(nodes)
    if request.action == admin_pb2.NODE_ACTION_LABEL:
        return Label(nodes, dict(request.labels))
    raise InvalidRequest(f"the action {request.action} is not known to this release", metadata={"field": "action"})


def op_id_of(filed: Filed) -> int:
    """0 stands for none."""
    return filed.op.id if filed.op is not None else 0


def op_message(op: Op) -> admin_pb2.Op:
    """One op as a message."""
    return admin_pb2.Op(
        id=op.id,
        kind=op.kind,
        what=op.what,
        state=op.state.value,
        by=op.origin.by,
        reason=op.origin.reason,
        key=op.origin.key,
        filed_ms=op.filed_ms,
        ended_ms=op.ended_ms,
        done=op.done,
        total=op.total,
        note=op.note,
    )
