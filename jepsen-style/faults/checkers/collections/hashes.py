"""Hashes whose fields form groups. Each write changes all fields of a group alike, so a group is one register or one
counter, although its fields lie on many pages.

A read must find all fields of a group equal. The rest is left to the checkers of registers and counters, which get one
key for each group.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from faults.checkers.counter import check_counter
from faults.checkers.linearizability.objects import check_register
from faults.checkers.verdict import Verdict, combine, ok, violation
from faults.history import Op


def check_hashes(history: Sequence[Op]) -> Verdict:
    """Checks that no response shows a part of a write, that each field is linearizable, and that each increment counts
    exactly once.
    """
    for op in history:
        groups: Any = op.result if op.ok and op.op != "hset" else {}
        for group, values in groups.items():
            if any(value != values[0] for value in values):
                found = sorted({str(value) for value in values})
                return violation("hash", f"fields that were written together hold {found} (key {op.key}/{group})", [op])
    parts = [part for op in history for part in _by_group(op)]
    counted = {op.key for op in parts if op.op == "increment"}
    verdicts = [check_register([op for op in parts if op.key not in counted])]
    if any(op.ok and op.key in counted for op in parts):
        verdicts.append(check_counter([op for op in parts if op.key in counted]))
    verdict = combine(verdicts, checker="hash")
    if not verdict.ok:
        return verdict
    return ok("hash", f"all {len({op.key for op in parts})} groups of fields are whole and linearizable")


def _by_group(op: Op) -> Iterator[Op]:
    """Yields what `op` does to each group of fields, as an operation on a register or a counter."""
    argument: Any = op.argument
    result: Any = op.result
    if op.op == "hget":
        for group, values in result.items() if op.ok else ():
            yield replace(op, key=f"{op.key}/{group}", op="read", argument=None, result=values[0])
        return
    part = replace(op, key=f"{op.key}/{argument['group']}")
    if op.op == "hincrby":
        yield replace(
            part, op="increment", argument=argument["by"], result=result[argument["group"]][0] if op.ok else None
        )
        return
    yield replace(part, op="write", argument=argument["value"], result=None)
    if argument.get("expires") and op.status != "fail":
        # Expiry is a deletion at an unknown time. The workload `ttl` checks that the time is right.
        yield replace(part, op="write", argument=None, result=None, status="info")
