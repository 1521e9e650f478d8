"""A queue of several lists, through which unique elements pass in one direction:

    push ─► waiting ─► move ─► working0, working1, ... ─► move ─► done
               └─► pop

A push adds to either end of `waiting`. Moves and pops take from the right end of a list, and moves add to the left end.
A snapshot reads all lists at one moment. A `push_move` is a push to the left and a move from `waiting` in one pipeline.

Each response that names an element is evidence that the element was in a list at some time during that operation. The
checks compare such evidence with real time. They need no search, so unknown outcomes cost nothing.

Caveat: every violation is one of linearizability, but a history that passes is not proven to be linearizable.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations, pairwise, permutations
from typing import Any, ClassVar, TypeAlias

from faults.checkers.linearizability.calls import NotJudged, by_key, judged_by_key
from faults.checkers.verdict import Verdict, ok, unknown
from faults.history import Op

WAITING, WORKING, DONE = "waiting", "working", "done"
GONE = "no list"
"""The place of an element that was popped, or that a snapshot lacks."""
OWN_NODE, CONNECTION = "own node died", "connection lost"
"""The values of `extra.reason` for an operation that got no reply."""
LOST = "elements lost by BRPOP"

Finding: TypeAlias = tuple[str, list[Op]]
"""The reason of a violation, and the operations that show it."""


def check_queues(history: Sequence[Op]) -> Verdict:
    """Checks that each pushed element is in exactly one list, that only clients move it, and that order is kept.

    An element may vanish only by a pop whose reply never reached its client. `count_pop_losses` counts those.
    """
    verdict = judged_by_key("queue", by_key(history), lambda ops: next(QueueEvidence(ops).findings(), None))
    return verdict or without_findings("queue", history, "the elements of {} pushes are where they belong, in order")


def without_findings(checker: str, history: Sequence[Op], summary: str) -> Verdict:
    """Returns the verdict on a history without violations, which is unknown unless a snapshot was read. The number of
    pushes is put into `summary`.
    """
    answered = Counter(op.op for op in history if op.ok)
    if not answered["snapshot"]:
        return unknown(checker, "nothing was read")
    return ok(checker, summary.format(answered["push"]), **answered)


def count_pop_losses(history: Sequence[Op]) -> dict[str, int]:
    """Counts the pops that were in flight when a node died, and the elements that pops have lost, by cause.

    The cause of a loss is that of the queue's pop with an unknown outcome, so each queue must have one such pop at
    most. A loss that no node's death or lost connection explains counts as "own node lived".
    """
    counts = Counter({f"{LOST}: {cause}": 0 for cause in (OWN_NODE, CONNECTION, "own node lived")})
    for ops in by_key(history).values():
        pops = [op for op in ops if op.op == "pop"]
        for op in pops:
            if op.extra.get("reason") == OWN_NODE:
                counts["BRPOPs in flight: own node died"] += 1
            elif op.extra.get("died"):
                counts["BRPOPs in flight: another node died"] += 1
        cause = next((op.extra["reason"] for op in pops if _is_unanswered(op)), "own node lived")
        counts[f"{LOST}: {cause}"] += QueueEvidence(ops).count_lost()
    return dict(counts)


@dataclass(slots=True)
class _Stay:
    """The evidence about one element in one list."""

    first: Op
    """The evidence that ended first. The element had arrived by its end."""
    last: Op
    """The evidence that started last. The element had not left before its start."""
    arrival: Op | None = None
    """The operation that put the element there, if it is known."""
    departure: Op | None = None
    """The answered operation that took the element away, if there is one."""
    left: Op | None = None
    """The evidence that ended first among all that shows that the element has left."""


@dataclass(slots=True)
class QueueEvidence:
    """The operations on one queue, and the evidence that their responses give about each element."""

    operations: ClassVar[tuple[str, ...]] = ("push", "move", "pop", "snapshot")
    unordered: ClassVar[tuple[str, ...]] = ()
    """The lists that elements may leave and enter in any order."""

    ops: Sequence[Op]
    pushes: dict[int, Op] = field(default_factory=dict)
    stays: dict[int, dict[str, _Stay]] = field(default_factory=dict)
    """The evidence by element and list."""
    ordered: dict[tuple[str, int, int], Op] = field(default_factory=dict)
    """An operation for each list and pair of elements of which it has shown that the first is further right."""
    twice: list[Finding] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.ops = [part for op in self.ops for part in _parts(op)]
        for op in self.ops:
            if op.op not in self.operations:
                raise NotJudged(f"a queue knows no {op.op!r}")
            if op.op == "push":
                self._read_push(op)
        for op in self.ops:
            if op.ok and op.op == "snapshot":
                self._read_snapshot(op)
            elif op.ok:
                self._read_hops(op)
        for op in self.ops:
            if op.ok and op.op == "snapshot":
                self._read_absences(op)
        for places in self.stays.values():
            for place, stay in places.items():
                later = [each.first for other, each in places.items() if _stage(other) > _stage(place)]
                stay.left = min(later, key=lambda op: op.end, default=None)

    def findings(self) -> Iterator[Finding]:
        """Yields the violations, the plainest first. Later checks rely on the earlier ones having found nothing."""
        yield from self.twice
        yield from self._invented()
        yield from self._returned()
        yield from self._taken_by_nobody()
        yield from self._overlooked()
        yield from self._reordered()

    def count_lost(self) -> int:
        """Returns the number of elements that have vanished without reaching a client."""
        return sum(GONE in places and places[GONE].arrival is None for places in self.stays.values())

    # --- Collecting evidence ------------------------------------------------------------------------------------------

    def _saw(self, element: int, place: str, op: Op) -> _Stay:
        stay = self.stays.setdefault(element, {}).setdefault(place, _Stay(op, op))
        if op.end < stay.first.end:
            stay.first = op
        if op.start_ns > stay.last.start_ns:
            stay.last = op
        if place == WAITING:
            stay.arrival = self.pushes.get(element)
        return stay

    def _read_push(self, op: Op) -> None:
        argument: Any = op.argument
        elements = argument["elements"]
        self.pushes |= dict.fromkeys(elements, op)
        for right, left in combinations(reversed(elements) if _adds_right(op) else elements, 2):
            self.ordered[WAITING, right, left] = op
        if op.ok:
            for element in elements:
                self._saw(element, WAITING, op)

    def _read_hops(self, op: Op) -> None:
        for source, target, element in _hops(op):
            if element is not None:
                self._read_hop(op, source, target, element)

    def _read_hop(self, op: Op, source: str, target: str, element: int) -> None:
        stay = self._saw(element, source, op)
        if stay.departure is not None:
            self.twice.append((f"element {element} was taken from {source} twice", [stay.departure, op]))
        stay.departure = self._saw(element, target, op).arrival = op

    def _read_snapshot(self, op: Op) -> None:
        lists: Any = op.result
        for place, elements in lists.items():
            for element in elements:
                self._saw(element, place, op)
            if place not in self.unordered:
                self.ordered |= {(place, right, left): op for left, right in combinations(elements, 2)}
        for element, times in Counter(each for elements in lists.values() for each in elements).items():
            if times > 1:
                self.twice.append((f"element {element} is in the queue {times} times", [op]))

    def _read_absences(self, snapshot: Op) -> None:
        lists: Any = snapshot.result
        shown = {each for elements in lists.values() for each in elements}
        for element, places in self.stays.items():
            if element not in shown and any(stay.first.end < snapshot.start_ns for stay in places.values()):
                self._saw(element, GONE, snapshot)

    # --- Checking -----------------------------------------------------------------------------------------------------

    def _invented(self) -> Iterator[Finding]:
        for element, places in self.stays.items():
            push, seen = self.pushes.get(element), min((stay.first for stay in places.values()), key=lambda op: op.end)
            if push is None:
                yield f"nobody has pushed element {element}", [seen]
            elif push.status == "fail":
                yield f"the push of element {element} was refused, and has taken effect", [push, seen]
            elif seen.end < push.start_ns:
                yield f"element {element} was there before its push began", [seen, push]

    def _returned(self) -> Iterator[Finding]:
        for element, places in self.stays.items():
            for (one, stay), (other, later) in pairwise(sorted(places.items(), key=lambda each: _stage(each[0]))):
                if _stage(one) == _stage(other):
                    yield f"element {element} was in both {one} and {other}", [stay.first, later.first]
                if stay.left is not None and stay.left.end < stay.last.start_ns:
                    yield f"element {element} was in {one} after it had left", [stay.left, stay.last]

    def _taken_by_nobody(self) -> Iterator[Finding]:
        """Yields a violation if more elements have advanced unnoticed than unknown outcomes can explain."""
        unnoticed: dict[int, list[tuple[Op, int]]] = {}
        for element, places in self.stays.items():
            stages = {_stage(place): stay for place, stay in places.items()}
            # A pop takes its element straight from `waiting`.
            for stage in {*range(1, max(stages.keys() - {_stage(GONE)}, default=0) + 1), max(stages)} - {0}:
                if stage not in stages or stages[stage].arrival is None:
                    seen = min((stay.first for at, stay in stages.items() if at >= stage), key=lambda op: op.end)
                    unnoticed.setdefault(stage, []).append((seen, element))
        for stage, found in sorted(unnoticed.items(), reverse=True):
            starts = sorted(
                op.start_ns
                for op in self.ops
                if (op.status == "info" if op.op == "move" else _is_unanswered(op))
                for _, target, _ in _hops(op)
                if _stage(target) == stage
            )
            for count, (seen, element) in enumerate(sorted(found, key=lambda each: each[0].end)):
                if count >= len(starts) or seen.end < starts[count]:
                    what = "is lost" if stage == _stage(GONE) else "was moved by nobody, or by a move that ran twice"
                    yield f"element {element} {what}", [self.pushes[element], seen]

    def _overlooked(self) -> Iterator[Finding]:
        for op in self.ops:
            # A blocking command also returns nil if it reaches no leader before its timeout.
            for source, _, taken in _hops(op) if op.ok and not op.extra.get("blocks") else ():
                for element, places in self.stays.items() if taken is None else ():
                    if source in places and _spans(places[source], op):
                        stay = places[source]
                        yield f"{source} seemed empty while it held element {element}", [stay.first, op, stay.last]

    def _reordered(self) -> Iterator[Finding]:
        lists: dict[str, dict[int, _Stay]] = {}
        for element, places in self.stays.items():
            for place, stay in places.items():
                lists.setdefault(place, {})[element] = stay
        for place in (GONE, *self.unordered):
            lists.pop(place, None)
        for place, stays in lists.items():
            for (one, stay), (other, behind) in permutations(stays.items(), 2):
                shown = self.ordered.get((place, one, other))
                proof = [shown] if shown is not None else _proof_of_order(stay, behind)
                if not proof:
                    continue
                if (contrary := self.ordered.get((place, other, one))) is not None:
                    yield f"elements {one} and {other} are in the wrong order in {place}", [*proof, contrary]
                # The element behind left between the start of its last evidence and the end of `left`.
                if behind.left is not None and behind.left.end < stay.last.start_ns:
                    if stay.first.end < behind.last.start_ns:
                        yield f"element {other} overtook {one} in {place}", [*proof, behind.left, stay.last]


def _proof_of_order(ahead: _Stay, behind: _Stay) -> list[Op]:
    """Returns the operations whose times prove that `ahead` is further right than `behind` whenever both are in their
    list, or nothing if the times leave that open.
    """
    if behind.arrival is not None and not _adds_right(behind.arrival) and ahead.first.end < behind.arrival.start_ns:
        return [ahead.first, behind.arrival]
    if ahead.arrival is not None and _adds_right(ahead.arrival) and behind.first.end < ahead.arrival.start_ns:
        return [behind.first, ahead.arrival]
    return []


def _spans(stay: _Stay, op: Op) -> bool:
    """Returns whether the element was in its list from before the start of `op` until after its end."""
    return stay.first.end < op.start_ns and op.end < stay.last.start_ns


def _hops(op: Op) -> list[tuple[str, str, int | None]]:
    """Returns the source, the target and the element of each step of a move or a pop. The element is None if the source
    was empty or there is no response.
    """
    argument: Any = op.argument
    result: Any = op.result
    if op.op == "pop":
        return [(WAITING, GONE, result)]
    if op.op == "move":
        return [(source, target, result[at] if op.ok else None) for at, (source, target) in enumerate(argument)]
    return []


def _parts(op: Op) -> list[Op]:
    """Returns the push and the move of a `push_move`, and any other operation as it is."""
    if op.op != "push_move":
        return [op]
    argument: Any = op.argument
    return [
        replace(op, op="push", argument={"side": "left", "elements": [argument["element"]]}, result=None),
        replace(op, op="move", argument=[(WAITING, argument["target"])], result=[op.result]),
    ]


def _stage(place: str) -> int:
    """Returns how far an element in this place has come, from 0 for `waiting` to 3 for no list."""
    return {WAITING: 0, DONE: 2, GONE: 3}.get(place, 1)


def _adds_right(op: Op) -> bool:
    return isinstance(op.argument, dict) and op.argument["side"] == "right"


def _is_unanswered(op: Op) -> bool:
    """Returns whether `op` is a pop whose reply never reached its client. A reply of UNCERTAIN excuses no loss."""
    return op.op == "pop" and op.status == "info" and op.extra.get("reason") in (OWN_NODE, CONNECTION)
