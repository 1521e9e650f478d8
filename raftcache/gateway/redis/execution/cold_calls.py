"""Runs a command on a stack of its own, so that it can stop anywhere and go on in a later turn.

A command with many arguments or keys runs so, and *pauses* now and then: in its `CostMeter`, and in loops over `paced`.

So does a command that keeps waiting for the disk. At first its call leaves its batch, and begins again once the page is
loaded, so that the slot's other calls go on. That takes quadratic time if each run finds just one more page. So after
`RESTARTS_MAX` runs its commands are *suspended* where the page is missing. The call then has a batch of its own, and
holds up its slot only after a conflict or under WATCH.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, Final

from greenlet import getcurrent, greenlet  # type: ignore[import-untyped]

RESTARTS_MAX: Final = 6
"""How often a call begins again. A command on one element of a large collection needs fewer pages in a row."""
AT_ONCE_MAX: Final = 256
"""The number of arguments or replies that may be processed in one step. That takes at most about a millisecond."""
UNPACED_ARGUMENTS_MAX: Final = 4
"""A loop over so few arguments needs no pause, however long they are."""
PACED_BYTES: Final = 64 << 10
"""`paced` pauses after this many bytes, with 256 for each argument. Finding the slots of so many takes 0.25 ms."""


class _CommandStack(greenlet):  # type: ignore[misc]
    """The stack of a command that may be suspended."""


def suspendable(run: Callable[[], Any]) -> Generator[None, None, object]:
    """Calls `run` and returns its result. Yields whenever `run` calls `pause`."""
    stack = _CommandStack(run)
    result = stack.switch()
    while not stack.dead:
        yield
        result = stack.switch()
    return result


def pause() -> bool:
    """Stops the running command until its next step. Returns False at once unless it runs in `suspendable`."""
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
    for argument in arguments:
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
