"""Ops as the admin service describes them: found, shown as tables and as JSON, and waited for."""

import shutil
import sys
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.exits import Exit, Failure
from raftcache.cli.toolkit.options import Target
from raftcache.cli.toolkit.output import Document, note, printable, table

OPEN = ("queued", "running", "cancelling")
POLL_SECONDS = 0.25
BAR_WIDTH = 20


def find_op(admin: AdminClient, name: str, *, steps: bool = False) -> admin_pb2.GetOpResponse:
    """The op with this number or key. Raises: `Failure`."""
    found = admin.op(name, steps=steps)
    if not found.HasField("op"):
        hint = "`raftcache ops list` and `raftcache ops history` show those that it remembers"
        raise Failure(f"the cluster has no op {name!r}", code=Exit.NOT_FOUND, hint=hint)
    return found


def ops_text(ops: Iterable[admin_pb2.Op]) -> str:
    """One line for each op."""
    rows = [(op.id, op.state, f"{op.done}/{op.total}", _time(op.filed_ms), op.by, op.what, _remark(op)) for op in ops]
    return table(("OP", "STATE", "DONE", "FILED", "BY", "WHAT", "NOTE"), rows, right=frozenset({0, 2}))


def op_text(op: admin_pb2.Op, steps: Sequence[str]) -> str:
    """Everything about one op."""
    facts = {
        "state": f"{op.state}, {op.done} of {op.total} done",
        "waits for" if _waits(op) else "note": op.note,
        "filed": f"{_time(op.filed_ms)} by the {op.by}",
        "reason": printable(op.reason.encode()),
        "op id": op.key,
        "ended": _time(op.ended_ms),
    }
    lines = [f"{name:<10} {fact}" for name, fact in facts.items() if fact]
    return "\n  ".join([f"op {op.id}: {op.what}", *lines, *steps])


def op_document(op: admin_pb2.Op) -> Document:
    """One op."""
    return {
        "id": str(op.id),
        "kind": op.kind,
        "what": op.what,
        "state": op.state,
        "by": op.by,
        "reason": op.reason or None,
        "key": op.key or None,
        "filed": _time(op.filed_ms),
        "ended": _time(op.ended_ms),
        "done": op.done,
        "total": op.total,
        "note": op.note or None,
    }


def _waits(op: admin_pb2.Op) -> bool:
    return op.state in ("queued", "running") and bool(op.note)


def _remark(op: admin_pb2.Op) -> str:
    return f"waits for {op.note}" if _waits(op) else op.note or printable(op.reason.encode())


def _time(wall_ms: int) -> str | None:
    return f"{datetime.fromtimestamp(wall_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}" if wall_ms else None


# --- Waiting ------------------------------------------------------------------------------------------------------


def wait_for(target: Target, op_id: int, *, wanted: str = "done") -> admin_pb2.Op:
    """Until the op has ended. Its progress goes to standard error: a bar on a terminal, else a line for each change.

    Raises: `Failure` when time is up, or the op ends in another state than `wanted`.
    """
    try:
        op = _watch(target, op_id)
    finally:
        if sys.stderr.isatty():
            _redraw("")
    if op.state != wanted:
        raise Failure(f"op {op.id} ({op.what}) has ended as {op.state}: {op.note}")
    return op


def _watch(target: Target, op_id: int) -> admin_pb2.Op:
    told, filled = "", 0
    with AdminClient(target) as admin:
        while admin.seconds_left:
            try:
                op = find_op(admin, str(op_id)).op
            except Failure as failure:
                if failure.code != Exit.UNAVAILABLE:
                    raise
                # The last call is cut short by the deadline, which says nothing about the op.
                progress = failure.message if admin.seconds_left or not told else told
            else:
                if op.state not in OPEN:
                    return op
                progress = f"{op.done}/{op.total} {_remark(op) if op.note else op.state}"
                filled = BAR_WIDTH * op.done // max(1, op.total)
            if sys.stderr.isatty():
                _redraw(f"op {op_id} [{'#' * filled:-<{BAR_WIDTH}}] {progress}")
            elif progress != told:
                note(f"op {op_id}: {progress}")
            told = progress
            time.sleep(POLL_SECONDS)
    raise Failure(
        f"op {op_id} has not ended after {target.timeout:g} s: {told}",
        code=Exit.UNAVAILABLE,
        hint=f"the cluster goes on with it: `raftcache ops show {op_id} --wait`, or `raftcache ops cancel {op_id}`",
    )


def _redraw(line: str) -> None:
    width = shutil.get_terminal_size().columns - 1
    click.echo(f"\r{line[:width]:<{width}}\r", err=True, nl=False)
