"""The lag of the event loop."""

import asyncio

from raftcache.telemetry.loop_lag import INTERVAL_SECONDS, LoopLagMonitor
from raftcache.telemetry.metrics import NS_PER_SECOND
from tests.framework.fakes.clock import ManualClock


class Observed:
    """A histogram that keeps what it is told, and says so."""

    def __init__(self) -> None:
        self.amounts: list[float] = []
        self.told = asyncio.Event()

    def observe(self, amount: float) -> None:
        self.amounts.append(amount)
        self.told.set()


async def test_a_late_timer_is_observed_as_lag_and_a_long_one_as_a_stall() -> None:
    """On a fake clock, a late timer is recorded as lag and a very late one as a stall."""
    clock = ManualClock()
    observed = Observed()
    stalls: list[tuple[int, int]] = []
    faults = [5]
    lag = LoopLagMonitor(
        observed, clock.monotonic_ns, on_stall=lambda *stall: stalls.append(stall), major_faults=lambda: faults[0]
    )
    lag.start()
    faults[0] += 30
    clock.advance_ns(int(INTERVAL_SECONDS * NS_PER_SECOND) + 2 * NS_PER_SECOND)
    await observed.told.wait()
    observed.told.clear()
    # The clock stands still: the next probe is early, which is no lag.
    await observed.told.wait()
    lag.stop()
    lag.stop()
    assert [2.0, 0.0] == observed.amounts[:2]
    assert [(2 * NS_PER_SECOND, 30)] == stalls
