"""Checks that a history is well formed. A malformed history cannot be judged, and must not pass either."""

from collections.abc import Sequence

from faults.checkers.verdict import Budget, Verdict, ok, unknown
from faults.history import Op, flaw_of


def check_form(history: Sequence[Op], *, budget: Budget | None = None) -> Verdict:
    """Checks that each operation is valid, that each client waits for its response, and that none continues after an
    unknown outcome.

    Only a retry with the same session and sequence number may follow an unknown outcome, because it is the same
    operation.
    """
    del budget
    last: dict[int, Op] = {}
    for op in sorted(history, key=lambda op: (op.start_ns, op.end)):
        flaw = flaw_of(op)
        before = last.get(op.client)
        if not flaw and before is not None:
            given_up = before.end_ns if before.end_ns is not None else op.start_ns
            if given_up > op.start_ns:
                flaw = "it started before its client had the last answer"
            elif before.status == "info" and not _same(before, op):
                flaw = "its client went on after an unknown outcome: take a new number"
        if flaw:
            return unknown("form", f"client {op.client}, {op.op} at {op.start_ns}: {flaw}")
        last[op.client] = op
    answered = sum(op.ok for op in history)
    if not answered:
        return unknown("form", "nothing was answered")
    return ok("form", f"{len(history):,} operations, {answered:,} answered", operations=len(history), answered=answered)


def _same(one: Op, other: Op) -> bool:
    name = ("session", "seq")
    return one.extra.get("seq") is not None and all(one.extra.get(key) == other.extra.get(key) for key in name)
