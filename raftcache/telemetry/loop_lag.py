"""Measures event-loop lag, which explains most missed heartbeats of a Python server.

A timer is set every 50 ms and records how late it runs. Caveat: a stall is seen only when it is over. A loop that never
returns is found by the supervisor's watchdog.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from raftcache.telemetry.metrics import NS_PER_SECOND

INTERVAL_SECONDS = 0.05
"""The time between two lag probes. It is half a tick, so no stall that delays a tick falls between two probes."""


class LagObserver(Protocol):
    """A histogram that receives the measured event-loop lags."""

    def observe(self, amount: float, /) -> None:
        """Records one lag, in seconds."""
        ...


class LoopLagMonitor:
    """Measures how late the event loop runs a periodic timer, between `start` and `stop`."""

    def __init__(
        self,
        lags: LagObserver,
        monotonic_ns: Callable[[], int],
        *,
        stall_ns: int = NS_PER_SECOND,
        on_stall: Callable[[int, int], None] | None = None,
        major_faults: Callable[[], int] = lambda: 0,
    ) -> None:
        """`lags` receives every measurement. `on_stall` gets each lag of `stall_ns` or more, in nanoseconds, and
        by how much the count of `major_faults` has risen meanwhile.
        """
        self._major_faults = major_faults
        self._faults = 0
        self._lags = lags
        self._monotonic_ns = monotonic_ns
        self._stall_ns = stall_ns
        self._on_stall = on_stall
        self._due_ns = 0
        self._handle: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Starts measuring. It needs a running event loop."""
        assert self._handle is None, "started twice"
        self._arm()

    def stop(self) -> None:
        """Stops measuring. It may be called twice."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _arm(self) -> None:
        """Sets the timer for the next probe, and notes when it is due."""
        self._faults = self._major_faults()
        self._due_ns = self._monotonic_ns() + int(INTERVAL_SECONDS * NS_PER_SECOND)
        self._handle = asyncio.get_running_loop().call_later(INTERVAL_SECONDS, self._probe)

    def _probe(self) -> None:
        """Records how late this timer callback runs, reports a stall, and sets the next timer."""
        # A loop may run a timer up to its clock's resolution early.
        lag_ns = max(0, self._monotonic_ns() - self._due_ns)
        self._lags.observe(lag_ns / NS_PER_SECOND)
        if lag_ns >= self._stall_ns and self._on_stall is not None:
            self._on_stall(lag_ns, self._major_faults() - self._faults)
        self._arm()
