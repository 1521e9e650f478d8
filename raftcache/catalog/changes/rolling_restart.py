"""The op of a rolling restart or upgrade. A command drives it (`cli.upgrade.runner`), because no node can restart another.

Rules of this file:
- pure: it runs inside the catalog's compare-and-swap;
- at most one roll is open, and one command drives it: two would stop two hosts at once;
- a command that stops marks the roll as paused. The next one continues it, or cancels it if it wants another release.
"""

from dataclasses import replace

from raftcache.catalog.changes.job_submit import REASON_CHARACTERS_MAX, with_cancel, with_op
from raftcache.catalog.jobs import OPERATOR, Op, OpState, Roll
from raftcache.catalog.metadata import Directory
from raftcache.errors import PreconditionFailed


def with_roll(directory: Directory, roll: Roll, *, note: str, finished: bool, now_ms: int) -> Directory:
    """Records how far a command has come. Raises: `PreconditionFailed` if it must stop."""
    if roll_of(directory, roll.runner) is None:
        directory = _with_runner(directory, roll, now_ms)
    op = roll_of(directory, roll.runner)
    assert op is not None, f"runner {roll.runner} got no op"
    assert isinstance(op.goal, Roll), op
    if not op.open:
        if finished or op.state is OpState.DONE:
            return directory
        raise PreconditionFailed(f"op {op.id} ({op.what}) was cancelled: stop no further host")
    # Each node tells its release. That it has restarted, only the record remembers.
    done = directory.nodes.keys() & (roll.done if roll.release else roll.done + op.goal.done)
    op = replace(op, goal=replace(roll, done=tuple(sorted(done))), total=len(directory.nodes))
    note = note[:REASON_CHARACTERS_MAX]
    if finished:
        return directory.with_op(op.ended(OpState.DONE, now_ms, note))
    return directory.with_op(op.running(now_ms, left=op.total - len(done), waits_for=note))


def roll_of(directory: Directory, runner: int) -> Op | None:
    """The op that this command drives, or drove."""
    return next((op for op in directory.ops.values() if isinstance(op.goal, Roll) and op.goal.runner == runner), None)


def _with_runner(directory: Directory, roll: Roll, now_ms: int) -> Directory:
    for op in directory.open_ops():
        goal = op.goal
        if not isinstance(goal, Roll):
            continue
        if not goal.paused:
            raise PreconditionFailed(
                f"another command drives op {op.id} ({op.what}). If it was killed, run `raftcache ops cancel {op.id}` first"
            )
        if goal.release == roll.release:
            return directory.with_op(replace(op, goal=replace(goal, runner=roll.runner)))
        directory = with_cancel(directory, op.id, now_ms, "another restart or upgrade has begun")
    return with_op(directory, roll, OPERATOR, now_ms)
