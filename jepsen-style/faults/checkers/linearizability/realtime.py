"""Compares a claimed order with real time. Several checkers share this sweep."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeAlias

from faults.history import Op

Position: TypeAlias = Callable[[Op], float]


def preceded(ops: Iterable[Op], position: Position) -> Iterator[tuple[Op, Op]]:
    """Yields each operation together with the operation of the greatest `position` among all that ended before it
    started.

    Operations that touch are concurrent. An operation that nothing precedes is left out.
    """
    by_start = sorted(ops, key=lambda op: op.start_ns)
    by_end = sorted((op for op in by_start if op.ok), key=lambda op: op.end)
    newest: Op | None = None
    ended = 0
    for op in by_start:
        while ended < len(by_end) and by_end[ended].end < op.start_ns:
            if newest is None or position(by_end[ended]) > position(newest):
                newest = by_end[ended]
            ended += 1
        if newest is not None:
            yield op, newest
