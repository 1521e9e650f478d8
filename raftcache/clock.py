"""The clocks. This is the only module that asks the operating system for the time.

Rules of this file:
- all other code takes a `Clock`, so that tests and the simulator control time (a test enforces this);
- `monotonic_ns` is for deadlines, timeouts and durations. It never goes back, and means nothing on another machine;
- `wall_ms` is for times that people read, and for the time that a leader proposes as its shard's time. It may jump in
  either direction, so no decision may depend on the difference of two readings.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

NS_PER_MS: Final = 1_000_000
NS_PER_SECOND: Final = 1_000_000_000

_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
boot_seconds: Callable[[], float] = time.monotonic if _BOOT_CLOCK is None else partial(time.clock_gettime, _BOOT_CLOCK)  # noqa: TID251 - Windows has no other
"""Returns the seconds of a monotonic clock that keeps counting while the machine is suspended: CLOCK_BOOTTIME on Linux,
and CLOCK_MONOTONIC on macOS. It is a bare function rather than a `Clock` for speed: every read from a client's cache
calls it.
"""


class Clock(Protocol):
    """A source of monotonic time and wall-clock time. Tests and the simulator supply their own."""

    def monotonic_ns(self) -> int:
        """Returns the nanoseconds since a point that is fixed for the life of the process. The value never decreases.

        On a node it keeps counting while the machine is suspended, because timeouts agreed with other nodes keep
        running, too.
        """
        ...

    def wall_ms(self) -> int:
        """Returns this machine's Unix time in milliseconds. It may jump forward and back."""
        ...

    def wall_us(self) -> int:
        """Returns the same time in microseconds."""
        ...


class SystemClock:
    """A `Clock` that reads the operating system's monotonic clock and wall clock."""

    __slots__ = ()

    def monotonic_ns(self) -> int:
        """Returns the operating system's monotonic time in nanoseconds, for measuring timeouts and durations."""
        return time.monotonic_ns()

    def wall_ms(self) -> int:
        """Returns this machine's wall-clock time, in milliseconds since 1970-01-01 UTC."""
        return time.time_ns() // NS_PER_MS

    def wall_us(self) -> int:
        return time.time_ns() // 1000


class NodeClock(SystemClock):
    """The `Clock` of a server. Its monotonic time counts while the machine is suspended, which needs Linux."""

    __slots__ = ("_read_ns",)

    def __init__(self) -> None:
        self._read_ns: Callable[[], int] = partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)

    def monotonic_ns(self) -> int:
        """Returns the nanoseconds since the machine booted, including the time for which it was suspended."""
        return self._read_ns()
