"""Splits long work of the Redis server into steps, so that no iteration (turn) of the event loop takes long.

Work whose amount a client chooses is written as a generator that yields after each small step. `Pacer` runs it while
the turn's time budget lasts, and continues in later turns.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from typing import Any, Final

from raftcache.clock import Clock
from raftcache.errors import BUG, RaftCacheError
from raftcache.flow_control.time_budget import SharedBudget
from raftcache.redis.protocol.replies import CommandError, EncodedReply
from raftcache.redis.runtime.pausing import AT_ONCE_MAX

COMMANDS_PER_CLOCK_READ: Final = 8
"""The number of quick commands between two readings of the clock. A reading adds some percent to such a command."""

Steps = Generator[None, None, object]
"""A generator that does long work, yields wherever the work may pause, and returns its result."""

Done = Callable[[object], None]
"""A callback that gets the reply of a command."""


@dataclass(slots=True)
class DeferredReply:
    """A Redis command's return value when its reply is not ready yet. `start(callback)` calls the callback once with
    the reply. Later commands of the connection or transaction wait until then.
    """

    start: Callable[[Done], None]


@dataclass(slots=True)
class SteppedReply:
    """What `CommandTable.run` returns for a command that has paused. No other command of its batch runs until it ends."""

    steps: Steps

    def step(self) -> object:
        """Runs the command for about a millisecond. Returns its reply or `CommandError`, or `self` if it pauses again."""
        try:
            next(self.steps)
        except StopIteration as end:
            return end.value
        except CommandError as error:
            return error
        return self

    def run_until(self, must_pause: Callable[[], bool], steps_max: int = 1 << 60) -> object:
        """Like `step`, but continues for up to `steps_max` steps unless `must_pause` returns True between two of them."""
        count = 1
        while (reply := self.step()) is self and count < steps_max and not must_pause():
            count += 1
        return reply


class Pacer:
    """Runs `Steps` over several event-loop iterations. All of them share one time budget per iteration."""

    def __init__(
        self,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], object],
        on_bug: Callable[[Exception], None],
        budget_ns: int,
    ) -> None:
        self._budget = SharedBudget(clock, call_soon, budget_ns)
        self._on_bug = on_bug

    def run(self, steps: Steps, done: Callable[[object], None]) -> None:
        """Runs `steps` to its end, and calls `done` with its result, or its `CommandError` or `RaftCacheError`."""
        result: object
        try:
            while not self._budget.spent():
                next(steps)
        except StopIteration as end:
            result = end.value
        except (CommandError, RaftCacheError) as refusal:
            result = refusal
        except Exception as error:  # noqa: BLE001 - the supervisor of paced work: a bug leaves no client waiting
            self._on_bug(error)
            result = RaftCacheError(BUG)
        else:
            self._budget.defer(partial(self.run, steps, done))
            return
        done(result)

    def start(self, steps: Steps) -> None:
        """Runs `steps` to its end, and discards its result or error."""
        self.run(steps, lambda _: None)

    def deferred_reply(self, steps: Steps) -> DeferredReply:
        """Returns a deferred reply that, once started, runs the generator `steps` and replies with its return value."""
        return DeferredReply(partial(self.run, steps))

    def call(self, step: Callable[[], None]) -> None:
        """Calls the slow function `step` now if the time budget allows it, and otherwise in a later iteration."""
        if self._budget.spent():
            self._budget.defer(step)
        else:
            step()


def array_in_steps(replies: list[bytes]) -> Steps:
    """Joins encoded replies into an `EncodedReply` array. Joining 200,000 at once would take 50 ms."""
    data = BytesIO()
    data.write(b"*%d\r\n" % len(replies))
    for at in range(0, len(replies), AT_ONCE_MAX):
        data.writelines(replies[at : at + AT_ONCE_MAX])
        yield
    return EncodedReply(data.getvalue())


def clear_in_steps(items: list[Any]) -> Steps:
    """Empties `items` a few at a time. Freeing 200,000 queued commands at once would take 100 ms."""
    while items:
        del items[-AT_ONCE_MAX:]
        yield
    return None


def run_at_once(steps: Steps) -> None:
    """Runs a generator to its end without a time budget. Use it only where the number of steps is known to be small."""
    for _ in steps:
        pass
