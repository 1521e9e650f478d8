"""What a leader call does when it needs a page that is not cached.

At first it leaves its batch and begins again once the page is loaded, so that the slot's other calls go on. That takes
quadratic time if each run finds just one more page. So after `RESTARTS_MAX` runs its commands are *suspended* instead:
each runs on a stack of its own, which waits where the page is missing. The call then has a batch of its own, and holds
up its slot only after a conflict or under WATCH.
"""

from collections.abc import Callable, Generator
from typing import Any, Final

from greenlet import getcurrent, greenlet  # type: ignore[import-untyped]

from raftcache.errors import NotCached

RESTARTS_MAX: Final = 6
"""How often a call begins again. A command on one element of a large collection needs fewer pages in a row."""


class _CommandStack(greenlet):  # type: ignore[misc]
    """The stack of a command that may be suspended."""


def suspendable(run: Callable[[], Any]) -> Generator[None, None, object]:
    """Calls `run` and, if it returns a generator, runs that. Yields when that yields or calls `suspend`, and returns
    the result.
    """
    stack = _CommandStack(_run_to_end)
    result = stack.switch(run)
    while not stack.dead:
        yield
        result = stack.switch()
    return result


def suspend() -> None:
    """Pauses the running command until its next step. Raises: `NotCached` unless it runs in `suspendable`."""
    stack = getcurrent()
    if not isinstance(stack, _CommandStack) or stack.parent is None:
        raise NotCached("the command needs a page that is being read from the disk")
    # Without this reference to itself, the stack is unwound and freed as soon as its call is abandoned.
    stack = stack.parent
    stack.switch()


def _run_to_end(run: Callable[[], Any]) -> object:
    reply = run()
    try:
        while hasattr(reply, "__next__"):
            next(reply)
            suspend()
    except StopIteration as end:
        return end.value
    return reply
