"""Tells the user how far a follower lags, and whether the destination keeps up."""

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.migration.report import PROGRESS_EVERY_NS
from raftcache.toolkit.output import note_if_possible

IN_SYNC_NS = NS_PER_SECOND
"""The lag below which the follower is in sync."""
TOO_SLOW_NS = 60 * NS_PER_SECOND
"""If the lag has grown over this time, the follower says that the destination cannot keep up."""

_now_ns = SystemClock().monotonic_ns


@dataclass(frozen=True, slots=True)
class Lag:
    """How far the copy is behind its source."""

    as_of_ns: int
    """The copy has all writes that the source had acknowledged by this local monotonic time."""
    written: int
    applied: int
    """How much the source has written, and how much of that is applied, in the unit of `FollowProgress`."""
    writes: int
    """The number of writes that the destination has got."""
    awaited: str = ""
    """The name of the side that cannot be reached, if any."""
    unavoidable_ns: int = 0
    """How much of the lag would remain however long the user waited. It does not prevent being in sync."""
    cause: str = ""
    """What causes that part."""


class FollowProgress:
    """Prints a line every two seconds: how far the first copy has come, and later the lag and both rates.

    `measure` returns the lag, or the line to print until there is one. `format_amount` formats `Lag.written`.
    """

    def __init__(
        self, source: str, destination: str, format_amount: Callable[[int], str], measure: Callable[[], Lag | str]
    ) -> None:
        self._source = source
        self._destination = destination
        self._format = format_amount
        self._measure = measure
        self._lock = threading.Lock()
        self._shown_ns = _now_ns()
        self._samples = deque[tuple[int, Lag]]()
        """The times and lags of the last `TOO_SLOW_NS`, since the follower was last in sync."""

    def maybe_show(self) -> None:
        """Prints a line if one is due. Any thread may call it."""
        with self._lock:
            now_ns, lag = _now_ns(), self._measure()
            if now_ns - self._shown_ns < PROGRESS_EVERY_NS and (self._samples or isinstance(lag, str)):
                return
            self._shown_ns = now_ns
            if isinstance(lag, str):
                note_if_possible(lag)
                self._samples.clear()
            else:
                self._show_lag(now_ns, lag)

    def _show_lag(self, now_ns: int, lag: Lag) -> None:
        is_in_sync = not lag.awaited and now_ns - lag.as_of_ns < IN_SYNC_NS + lag.unavoidable_ns
        state = "in sync" if is_in_sync else f"waiting for {lag.awaited}" if lag.awaited else "catching up"
        behind = (
            f"{(now_ns - lag.as_of_ns) / NS_PER_SECOND:.1f} s and {self._format(max(0, lag.written - lag.applied))}"
        )
        rates = f"; {self._rates(self._samples[-1], (now_ns, lag))}" if self._samples else ""
        cause = f"; {lag.cause}" if lag.cause and now_ns - lag.as_of_ns >= IN_SYNC_NS else ""
        note_if_possible(f"{state}: {behind} behind{rates}{cause}")
        if is_in_sync or lag.awaited:
            self._samples.clear()
        elif self._samples and now_ns - self._samples[0][0] >= TOO_SLOW_NS:
            old_ns, old = self._samples.popleft()
            if lag.written - lag.applied > old.written - old.applied:
                rates = self._rates((old_ns, old), (now_ns, lag))
                note_if_possible(f"the copy is too slow for this load, because the lag has grown for a minute: {rates}")
                note_if_possible("the copy continues, and catches up if the load drops")
                self._samples.clear()
        self._samples.append((now_ns, lag))

    def _rates(self, earlier: tuple[int, Lag], later: tuple[int, Lag]) -> str:
        (old_ns, old), (new_ns, new) = earlier, later

        def per_second(amount: int) -> int:
            return max(0, amount) * NS_PER_SECOND // (new_ns - old_ns)

        written, applied = (
            self._format(per_second(each)) for each in (new.written - old.written, new.applied - old.applied)
        )
        writes = per_second(new.writes - old.writes)
        return f"{self._source} writes {written}/s, {self._destination} applies {applied}/s ({writes:,} writes/s)"
