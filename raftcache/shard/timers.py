"""The node's one count of ticks, and the periodic work that runs by it.

A tick is the unit in which Raft counts time (`raft.tick_ms`). Work that is due in the same tick runs in the order in
which it was registered, so that a simulation can be replayed. `Engine.start` holds the order of the subsystems.

A component counts no ticks of its own. It registers a method with `every`, tests `is_due` for a step of a method that
runs more often, or compares `now` with a deadline.
"""

from collections.abc import Callable
from typing import Final

HOUSEKEEPING_TICKS: Final = 10
"""The period (about a second) of chores such as checking the disk, deleting log segments and dialing peers."""


class Timers:
    """Counts a node's ticks, and calls each registered function at its period. It is used only on the event loop."""

    def __init__(self) -> None:
        self.now = 0
        """The number of the current or latest tick. It is 0 before the first."""
        self._timers: list[tuple[int, int, Callable[[], None]]] = []
        """The period, the offset and the function of each timer, in the order of registration."""

    def every(self, period_ticks: int, function: Callable[[], None], *, offset_ticks: int = 0) -> None:
        """Calls `function` once in `period_ticks` from now on, in each tick for which `is_due` holds."""
        assert 0 <= offset_ticks < period_ticks, f"offset {offset_ticks} in a period of {period_ticks} ticks"
        self._timers.append((period_ticks, offset_ticks, function))

    def is_due(self, period_ticks: int, *, offset_ticks: int = 0) -> bool:
        """Returns whether the current tick's number is `offset_ticks` more than a multiple of `period_ticks`."""
        return self.now % period_ticks == offset_ticks

    def tick(self) -> None:
        """Begins the next tick, and calls the functions that are due in it, in the order of their registration."""
        self.now += 1
        for period_ticks, offset_ticks, function in self._timers:
            if self.is_due(period_ticks, offset_ticks=offset_ticks):
                function()
