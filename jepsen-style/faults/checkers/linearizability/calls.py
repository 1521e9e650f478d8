"""Operations in the form that searches want, and what may be done to those whose outcome is unknown.

A `Call` is an operation with the interval in which it takes effect, its `Step` in a sequential model, and its `Footprint`:
which value it wrote and which values its answer names. Footprints are what makes unknown outcomes cheap:

- an unknown write whose value *nobody saw* may be left out. In any order that explains the history the state that it made
  lasts until the next write, and no answer in between can tell; so without it the same order explains the rest;
- an unknown write whose value *somebody saw* did take effect, before its first observer ended; so it gets that end;
- to see includes: to be an unknown CAS that expects the value and whose own value was seen; and one of which that cannot be
  said may have seen it, so the write stays as it is.

Both need that nobody else wrote that value, and the first that every answer names the value that it depends on: a refused
CAS that does not say what was there (`opaque`) may depend on any write, so then none is left out. Only the clients' own
data is used. `tests/checkers/test_unknowns.py` holds this to the plain search.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, TypeAlias

from faults.checkers.verdict import Verdict, unknown, violation
from faults.history import Op

State: TypeAlias = int
"""A state of a sequential model, as the number that the model gave it. The initial state is 0."""
Step: TypeAlias = Callable[[State], State]
"""A function from the state before an operation to the state after it. It returns -1 if the response is impossible in
that state.
"""

NEVER = float("inf")


class NotJudged(ValueError):
    """The model does not know an operation, or a result has the wrong form. The verdict is then unknown."""


@dataclass(frozen=True, slots=True)
class Footprint:
    """The value that an operation writes and the values that it observes. These link it to other operations."""

    writes: Hashable | None = None
    """The value that the operation makes visible. None if it changes nothing."""
    sees: tuple[Hashable, ...] = ()
    """The values that must have been written before the operation."""
    opaque: bool = False
    """Whether the response depends on the state without saying which value it found."""


@dataclass(frozen=True, slots=True)
class Call:
    """An operation that takes effect between `start` and `end`. If `end` is `NEVER`, it may also never take effect."""

    op: Op
    start: int
    end: float
    step: Step
    footprint: Footprint

    @property
    def pure(self) -> bool:
        """Whether the operation leaves every state unchanged."""
        return self.footprint.writes is None


class Model(Protocol):
    """The sequential specification of an object. One instance numbers the states of one key."""

    def footprint(self, op: Op) -> Footprint: ...

    def step(self, op: Op) -> Step: ...

    def initial(self) -> Hashable | None:
        """The value that is seen before anything was written; None where there is no such value."""


def by_key(history: Iterable[Op]) -> dict[str, list[Op]]:
    """The operations on each key, in the order of their starts."""
    keys: dict[str, list[Op]] = {}
    for op in sorted(history, key=lambda op: op.start_ns):
        keys.setdefault(op.key, []).append(op)
    return keys


def merge_attempts(history: Sequence[Op]) -> list[Op]:
    """Merges the retries of each write (same key, session and sequence number) into one operation.

    The result lasts from the first start to the first response. It is `ok` if any attempt was, else `info` if any was,
    else `fail`. But WRONG_SHARD, from a shard that a split has closed, promises that no attempt took effect.
    """
    attempts: dict[Hashable, list[Op]] = {}
    for number, op in enumerate(history):
        named = op.extra.get("session") is not None and op.extra.get("seq") is not None
        # Sessions are those of a shard, so a number may be used again on a key elsewhere.
        name = (op.key, str(op.extra["session"]), op.extra["seq"]) if named else number
        attempts.setdefault(name, []).append(op)
    return [_merged(each) if len(each) > 1 else each[0] for each in attempts.values()]


def _merged(attempts: list[Op]) -> Op:
    start = min(op.start_ns for op in attempts)
    is_refused = any(op.extra.get("reason") == "WRONG_SHARD" for op in attempts)
    for status in ("ok", "fail") if is_refused else ("ok", "info", "fail"):
        mine = [op for op in attempts if op.status == status]
        if mine:
            return replace(min(mine, key=lambda op: op.end), start_ns=start)
    raise AssertionError("an attempt has one of three statuses")


def calls_of(ops: Iterable[Op], model: Model) -> list[Call]:
    """Returns the calls that a linearization must explain, sorted by start: all but failures and reads with unknown
    outcomes.

    Raises: `NotJudged`.
    """
    calls = []
    for op in ops:
        if op.status == "fail":
            continue
        footprint = model.footprint(op)
        if op.status == "info" and footprint.writes is None:
            continue
        calls.append(Call(op, op.start_ns, op.end, model.step(op), footprint))
    calls.sort(key=lambda call: call.start)
    return calls


def refused_writes(ops: Iterable[Op], model: Model) -> dict[Hashable, Op]:
    """Returns the writes that definitely failed, by their value. No client may see these values.

    Raises: `NotJudged`.
    """
    refused = [(model.footprint(op).writes, op) for op in ops if op.status == "fail"]
    return {name: op for name, op in refused if name is not None}


def writers(calls: Iterable[Call]) -> dict[Hashable, Call]:
    """Maps each value that exactly one call wrote to that call."""
    calls = list(calls)
    times = Counter(call.footprint.writes for call in calls)
    return {call.footprint.writes: call for call in calls if not call.pure and times[call.footprint.writes] == 1}


def prune(calls: Sequence[Call], *, initial: Hashable | None) -> list[Call]:
    """Simplifies writes with unknown outcomes: drops those that nobody observed, and ends the others with their first
    observer.
    """
    unknown = [call for call in calls if call.end == NEVER]
    if not unknown:
        return list(calls)
    only = writers(calls)
    bounds = _first_seen(calls, {name for name in only if name != initial}, only)
    opaque = any(call.footprint.opaque for call in calls)
    kept = []
    for call in calls:
        name = call.footprint.writes
        if call.end < NEVER or name not in only or name == initial:
            kept.append(call)
        elif name in bounds:
            kept.append(replace(call, end=bounds[name]))
        elif opaque:
            kept.append(call)
    return kept


def _first_seen(calls: Sequence[Call], names: set[Hashable], only: Mapping[Hashable, Call]) -> dict[Hashable, float]:
    """Maps each observed value to the end time of its first observer, or to `NEVER` if only calls with unknown outcomes
    may have seen it.
    """
    bounds: dict[Hashable, float] = {}
    # An unknown one that is kept as it is, because its own value has other writers, may have seen what it expects.
    todo = [(call, call.end) for call in calls if call.end < NEVER or call.footprint.writes not in names]
    while todo:
        call, bound = todo.pop()
        for name in call.footprint.sees:
            if name in names and (name not in bounds or bound < bounds[name]):
                bounds[name] = bound
                if only[name].end == NEVER:
                    todo.append((only[name], bound))
    return bounds


def judged_by_key(
    checker: str, keys: Mapping[str, Sequence[Op]], judge: Callable[[Sequence[Op]], tuple[str, list[Op]] | None]
) -> Verdict | None:
    """Applies `judge` to each key's operations, and returns the verdict of the first key that is not ok, or None.

    `judge` returns a reason and a counterexample, or None. If it raises `NotJudged`, the verdict is unknown.
    """
    for key, ops in keys.items():
        try:
            found = judge(ops)
        except NotJudged as error:
            return unknown(checker, f"key {key}: {error}")
        if found is not None:
            reason, proof = found
            return violation(checker, f"{reason} (key {key})", proof)
    return None
