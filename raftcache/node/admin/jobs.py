"""The calls of operators that file, show and cancel ops, answered by any node."""

from collections.abc import Awaitable, Callable
from functools import partial

from raftcache.catalog.changes.disk_space import Space, check_capacity
from raftcache.catalog.changes.job_submit import find_op, with_cancel, with_op
from raftcache.catalog.changes.rolling_restart import roll_of, with_roll
from raftcache.catalog.jobs import OPERATOR, Decommission, Drain, Goal, Label, Op, Origin, Replace, Replicas, Roll
from raftcache.catalog.metadata import Directory
from raftcache.errors import OutcomeUnknown, PreconditionFailed, Unavailable
from raftcache.node.admin.model import ClusterInfo, Filed
from raftcache.node.admin.peer_client import Questions, outcome_of
from raftcache.node.node import Host
from raftcache.shard.rpc.kinds import KIND_IDENTIFY


class OpAdministrator:
    """Serves the admin calls that start, list and cancel ops, the recorded changes of the cluster. It implements
    `node.admin.model.OpAdministration`.
    """

    def __init__(self, host: Host, cluster: Callable[[], Awaitable[ClusterInfo]]) -> None:
        self._host = host
        self._cluster = cluster

    async def listed(self, *, ended: bool = False) -> list[Op]:
        """The open ops, or the history. By this node's copy of the directory, so it needs no quorum."""
        ops = self._host.running().directory.ops
        return [ops[number] for number in sorted(ops) if ops[number].open is not ended]

    async def find(self, name: str) -> Op | None:
        """The op with this number or key."""
        # A node that was removed still tells that its own decommission is done.
        engine = self._host.engine or self._host.running()
        op = _named(engine.directory, name)
        if op is None or (op.open and engine.places.removed):
            op = _named(await self._update(lambda directory: directory), name)
        return op

    async def steps(self, op: Op) -> list[str]:
        """What each shard of the op waits for, as its leader says now."""
        shards = {shard.shard for shard in self._host.running().directory.shards_of(op)} if op.open else set()
        if not shards:
            return []
        info = await self._cluster()
        return [f"shard {each.shard}: {each.change}" for each in info.shards if each.shard in shards and each.change]

    async def file(self, goal: Goal, origin: Origin = OPERATOR, *, dry_run: bool = False) -> Filed:
        """Records a cluster change (op) that pursues `goal` in the cluster metadata, and returns it with a description.
        With `dry_run` it only describes it.

        Raises: `InvalidRequest` or `PreconditionFailed` if the goal is refused, for example because its replicas would
        not fit.
        """
        if isinstance(goal, Label):
            await self._check_settings(goal)
        filing = partial(with_op, goal=goal, origin=origin, now_ms=self._host.clock.wall_ms())
        return await self.file_by(filing, goal, origin, dry_run=dry_run)

    async def file_by(
        self, filing: Callable[[Directory], Directory], goal: Goal, origin: Origin, *, dry_run: bool
    ) -> Filed:
        """`filing` is `with_op`, and whatever must change together with it."""
        before = await self._update(lambda directory: directory)
        if isinstance(goal, (Replicas, Drain, Decommission, Replace)) and (planned := filing(before)) is not before:
            check_capacity(before=before, after=planned, space=space_of(await self._cluster()))

        def filed(directory: Directory) -> Op | None:
            return next((op for op in directory.ops.values() if op.id >= before.next_change and op.goal == goal), None)

        # A write whose answer is lost is tried again, and by then its op may have ended.
        after = filing(before) if dry_run else await self._update(lambda old: old if filed(old) else filing(old))
        if op := filed(after) or find_op(after, goal, origin.key):
            return answer_for(op, before, dry_run=dry_run)
        return Filed(f"{goal.describe(after.short_name)}: nothing to do")

    async def record_roll(self, roll: Roll, *, note: str, finished: bool) -> Op:
        """Returns its op. Raises: as `with_roll`."""
        record = partial(with_roll, roll=roll, note=note, finished=finished, now_ms=self._host.clock.wall_ms())
        op = roll_of(await self._update(record), roll.runner)
        assert op is not None, f"runner {roll.runner} has no op"
        return op

    async def cancel(self, op_id: int, *, dry_run: bool = False) -> Op:
        """Returns the op as the cancel leaves it. Raises: as `with_cancel`."""
        cancel = partial(with_cancel, op_id=op_id, now_ms=self._host.clock.wall_ms())
        after = cancel(await self._update(lambda directory: directory)) if dry_run else await self._update(cancel)
        return after.ops[op_id]

    async def _check_settings(self, goal: Label) -> None:
        """Raises: `PreconditionFailed` for a label that a running node would set back at once."""
        for node in sorted(self._host.running().directory.nodes.keys() & goal.nodes):
            try:
                answer = await Questions(self._host).ask(node, KIND_IDENTIFY, {})
            except (Unavailable, OutcomeUnknown):
                continue
            for name, value in answer.get("labels", {}).items():
                if goal.labels.get(name, value) != value:
                    raise PreconditionFailed(
                        f"node {answer['name']} has node.{name} = {value!r} in its settings: change it there, and restart the node"
                    )

    async def _update(self, transform: Callable[[Directory], Directory]) -> Directory:
        return await outcome_of(partial(self._host.running().shared_directory.update, transform))


def space_of(info: ClusterInfo) -> Space:
    """Returns the free space of the nodes that have answered, and the sizes of the shards."""
    return Space(
        {node.node: node.free_bytes for node in info.nodes if node.free_bytes >= 0},
        {shard.shard: shard.state_bytes for shard in info.shards},
    )


def answer_for(op: Op, before: Directory, *, dry_run: bool) -> Filed:
    """To the operator who asked for the op when the directory was `before`."""
    if op.id < before.next_change:
        return Filed(f"op {op.id}: {op.what} ({op.state.value} already)", op)
    what = f"{op.what}; replicas to move: {op.total}" if isinstance(op.goal, (Decommission, Replace)) else op.what
    return Filed(f"{what} (dry run: nothing was changed)") if dry_run else Filed(f"op {op.id}: {what}", op)


def _named(directory: Directory, name: str) -> Op | None:
    return next((op for op in directory.ops.values() if name in (str(op.id), op.origin.key)), None)
