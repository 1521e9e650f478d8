"""Checks that stale reads are old but not wrong: each returns a past state, and one incarnation of a node never goes
back.

An incarnation is one process of a node, from its start to its end (`extra.incarnation`). The checks are made on
registers. A stale read returns the initial value, or that of a write that began before the read ended and did not fail.
Of two stale reads from one incarnation, the later one is no older. They are compared by revision or applied index if
the responses have them, and by the real-time order of the two writes.
"""

from collections.abc import Hashable, Sequence

from faults.checkers.linearizability.calls import (
    Call,
    Model,
    NotJudged,
    by_key,
    calls_of,
    merge_attempts,
    refused_writes,
    writers,
)
from faults.checkers.linearizability.models import RegisterModel, model_for, name_of
from faults.checkers.linearizability.realtime import preceded
from faults.checkers.verdict import Budget, Verdict, ok, unknown, violation
from faults.history import Op


def check_stale_reads(history: Sequence[Op], *, budget: Budget | None = None) -> Verdict:
    """Checks that each stale read returns a past state, and that those of one process of a node never go back."""
    del budget
    checked = 0
    for key, ops in by_key(merge_attempts(history)).items():
        stale = [op for op in ops if op.op == "stale_read" and op.ok]
        if not stale:
            continue
        checked += len(stale)
        try:
            found = _back_by_claim(stale) or _past_states([op for op in ops if op.op != "stale_read"], stale)
        except NotJudged as error:
            return unknown("stale reads", f"key {key}: {error}")
        if found is not None:
            reason, proof = found
            return violation("stale reads", f"{reason} (key {key})", proof)
    if not checked:
        return unknown("stale reads", "there is no stale read")
    known = sum(op.op == "stale_read" and op.ok and op.extra.get("incarnation") is not None for op in history)
    order = (
        f", and the {known} from known node processes never went back"
        if known
        else "; which node processes served them is not known"
    )
    return ok(
        "stale reads", f"{checked} stale reads are past states{order}", stale_reads=checked, of_known_incarnations=known
    )


def _by_incarnation(stale: Sequence[Op]) -> list[list[Op]]:
    """Groups stale reads by the node process that served them. Reads whose process is unknown are left out."""
    incarnations: dict[Hashable, list[Op]] = {}
    for op in stale:
        if op.extra.get("incarnation") is not None:
            incarnation = (str(op.extra.get("served_by", op.node)), str(op.extra["incarnation"]))
            incarnations.setdefault(incarnation, []).append(op)
    return list(incarnations.values())


def _back_by_claim(stale: Sequence[Op]) -> tuple[str, list[Op]] | None:
    for incarnation in _by_incarnation(stale):
        for claim in ("revision", "log_position"):
            claimed = [op for op in incarnation if getattr(op, claim) is not None]
            for op, before in preceded(claimed, lambda each, claim=claim: getattr(each, claim)):  # type: ignore[misc]
                if getattr(op, claim) < getattr(before, claim):
                    return f"a node's stale reads went back, by their {claim.replace('_', ' ')}", [before, op]
    return None


def _past_states(ops: Sequence[Op], stale: Sequence[Op]) -> tuple[str, list[Op]] | None:
    model = model_for(ops)
    if not isinstance(model, RegisterModel):
        return None
    calls = calls_of(ops, model)
    started: dict[Hashable, Call] = {}
    for call in calls:
        if not call.pure:
            started.setdefault(call.footprint.writes, call)
    failed = refused_writes(ops, model)
    for op in stale:
        name = name_of(op.result)
        if name == model.initial():
            continue
        if name not in started:
            if name in failed:
                return "a write that was refused has taken effect", [failed[name], op]
            return "a value was answered that nobody had written", [op]
        if op.end < started[name].start:
            return "a value was answered before its write began", [op, started[name].op]
    return _back_by_time(stale, calls, model)


def _back_by_time(stale: Sequence[Op], calls: Sequence[Call], model: Model) -> tuple[str, list[Op]] | None:
    """Finds two stale reads from one node process where the later read returns the earlier write."""
    only = writers(calls)

    def write_of(op: Op) -> Call | None:
        name = name_of(op.result)
        return only.get(name) if name != model.initial() else None

    def began(op: Op) -> float:
        write = write_of(op)
        return -1.0 if write is None else write.start

    rewritten = any(call.footprint.writes == model.initial() for call in calls)
    for incarnation in _by_incarnation(stale):
        for op, before in preceded(incarnation, began):
            newer, older = write_of(before), write_of(op)
            if newer is None:
                continue
            if older is None and name_of(op.result) == model.initial() and not rewritten:
                return "a node's stale reads went back to the beginning", [newer.op, before, op]
            if older is not None and older.end < newer.start:
                return "a node's stale reads went back to an overwritten value", [older.op, newer.op, before, op]
    return None
