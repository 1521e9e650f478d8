"""Runs a command on a stack of its own (a greenlet), so that it can `pause` anywhere and go on in a later turn.

A long command pauses in its `CostMeter`, and in loops over `paced`. So does one that keeps waiting for the disk
(`execution.reruns`). To its caller a paused command is a generator, like the work that `pacing` runs.
"""

import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from types import GeneratorType
from typing import Any, Final

from greenlet import getcurrent, greenlet  # type: ignore[import-untyped]

from raftcache.redis.protocol.parser import hide_from_collector

AT_ONCE_MAX: Final = 256
"""The number of arguments or replies that may be processed in one step. That takes at most about a millisecond."""
UNPACED_ARGUMENTS_MAX: Final = 4
"""A loop over so few arguments needs no pause, however long they are."""
PACED_BYTES: Final = 64 << 10
"""`paced` pauses after this many bytes, with 256 for each argument. Finding the slots of so many takes 0.25 ms."""


class _CommandStack(greenlet):  # type: ignore[misc]
    """The stack of a command that may pause."""


_idle = threading.local()
"""Keeps a stack whose command has ended, because a new one takes ten times as long as a switch to this one."""


def _serve(box: list[Any]) -> None:
    """Replaces the function in `box` by its result, again and again. It keeps no reference to either."""
    while True:
        box.append(box.pop()())
        getcurrent().parent.switch()


def start_pausable(run: Callable[[], Any]) -> object:
    """Calls `run` and returns its result. If `run` calls `pause`, it returns a generator that does the rest."""
    stack = _idle.__dict__.pop("stack", None)
    if stack is None:
        box: list[Any] = []
        stack = _CommandStack(partial(_serve, box))
        stack.box = box
    stack.parent = getcurrent()
    stack.box.append(run)
    stack.switch()
    if not stack.box:
        return _later_steps(stack)
    _idle.stack = stack
    return stack.box.pop()


def _later_steps(stack: _CommandStack) -> Generator[None, None, object]:
    while not stack.box:
        yield
        stack.switch()
    return stack.box.pop()


def pausable_steps(run: Callable[[], Any]) -> Generator[None, None, object]:
    """Calls `run` and returns its result. Yields whenever `run` calls `pause`."""
    result = start_pausable(run)
    return (yield from result) if isinstance(result, GeneratorType) else result


def pause() -> bool:
    """Stops the running command until its next step. Returns False at once outside `start_pausable`."""
    stack = getcurrent()
    if not isinstance(stack, _CommandStack) or stack.parent is None:
        return False
    # Without this reference to itself, the stack is unwound and freed as soon as its call is abandoned.
    stack = stack.parent
    stack.switch()
    return True


def paced(arguments: list[bytes]) -> Iterable[bytes]:
    """Returns `arguments` for a loop that may `pause` between them."""
    return arguments if len(arguments) <= UNPACED_ARGUMENTS_MAX else _with_pauses(arguments)


def _with_pauses(arguments: list[bytes]) -> Iterator[bytes]:
    size = 0
    for argument in hide_from_collector(arguments, len(arguments)):
        size += 256 + len(argument)
        if size > PACED_BYTES:
            size = 0
            pause()
        yield argument


def run_steps(reply: Any) -> object:
    """Returns `reply`, or its result if it is a generator, each of whose yields becomes a `pause`."""
    try:
        while hasattr(reply, "__next__"):
            next(reply)
            pause()
    except StopIteration as end:
        return end.value
    return reply
