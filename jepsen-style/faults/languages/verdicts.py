"""Judges the history of the scenario: the usual checkers must accept it, and no client may have seen an error."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from faults.checkers import check_counter, check_form, check_register
from faults.checkers.leases import check_locks
from faults.checkers.verdict import Verdict, ok, unknown, violation
from faults.checkers.watch import check_watch
from faults.history import Op
from faults.languages.load import COUNTER, LOCK, REGISTER, WATCHED
from faults.languages.programs import Program


def judge(history: Sequence[Op], programs: Sequence[Program], increments: int) -> list[Verdict]:
    """Returns the verdicts on a run in which each of the programs has sent `increments` increments."""

    def under(prefix: str) -> list[Op]:
        return [op for op in history if op.key.startswith(prefix)]

    verdicts = [check_form(history), check_register(under(REGISTER))]
    if any(each.kind == "library" for each in programs):
        # Guarded reads have no revision of their own by which to order them.
        verdicts += [check_watch(under(WATCHED)), check_locks([op for op in under(LOCK) if op.op != "guarded_read"])]
    for program in programs:
        counted = [op for op in under(COUNTER) if op.node == program.name]
        verdicts += [_check_total(counted, program, increments), check_errors(history, program)]
    return verdicts


def check_errors(history: Sequence[Op], program: Program) -> Verdict:
    """Checks that a client's calls have succeeded, except for writes with a stale token and those that are not retried."""
    name, own = f"{program.name} errors", [op for op in history if op.node == program.name]
    own = [op for op in own if program.kind != "keyless" or op.op == "read"]
    if failed := [op for op in own if not op.ok and not _is_rightly_fenced(op)]:
        return violation(
            name, f"{len(failed)} calls failed, first {failed[0].op}: {failed[0].extra['error']}", failed[:5]
        )
    slowest = max((op.end - op.start_ns for op in own if op.ok and op.op != "lock"), default=0) / 1e9
    return ok(name, f"none in {len(own):,} calls, of which the slowest took {slowest:.1f} s")


def _is_rightly_fenced(op: Op) -> bool:
    return op.extra["reason"] == "FENCED" and isinstance(op.argument, Mapping) and bool(op.argument.get("stale"))


def _check_total(ops: Sequence[Op], program: Program, increments: int) -> Verdict:
    name, verdict = f"{program.name} counter", check_counter(ops)
    total = next((op.result for op in ops if op.op == "read"), None)
    if not isinstance(total, int):
        return unknown(name, "it was not read at the end")
    said = f"{increments:,} increments ended at {total:,}"
    if program.kind == "control":
        is_caught = verdict.kind == "violation" and total > increments
        return ok(name, f"caught: {said}") if is_caught else unknown(name, f"the control was not caught: {said}")
    if not verdict.ok:
        return replace(verdict, checker=name)
    return ok(name, said) if total == increments or program.kind == "keyless" else violation(name, said, ops[-1:])
