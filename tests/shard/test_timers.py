"""The node's count of ticks and its periodic work."""

from functools import partial

import pytest

from raftcache.shard.timers import Timers


def ticks_of_calls(period_ticks: int, *, offset_ticks: int = 0, registered_at: int = 0) -> list[int]:
    """Returns the ticks, of the first 12, in which a timer is called."""
    timers, calls = Timers(), list[int]()
    for tick in range(12):
        if tick == registered_at:
            timers.every(period_ticks, lambda: calls.append(timers.now), offset_ticks=offset_ticks)
        timers.tick()
    return calls


def test_timer_is_called_once_in_its_period() -> None:
    """The first call comes after one whole period, and sees the number of its tick."""
    assert [5, 10] == ticks_of_calls(5)
    assert list(range(1, 13)) == ticks_of_calls(1)


def test_offset_shifts_the_calls_within_the_period() -> None:
    """With an offset of 1 a timer runs in the very first tick."""
    assert [1, 6, 11] == ticks_of_calls(5, offset_ticks=1)


def test_late_timer_keeps_step_with_the_others() -> None:
    """A timer's period counts from the node's first tick, not from its registration."""
    assert [10] == ticks_of_calls(5, registered_at=7)


def test_timers_of_one_tick_run_in_the_order_of_registration() -> None:
    """Timers that are due in the same tick run in the order of registration, whatever their periods."""
    timers, calls = Timers(), list[str]()
    for name, period_ticks in (("a", 2), ("b", 1), ("c", 2)):
        timers.every(period_ticks, partial(calls.append, name))
    timers.tick()
    timers.tick()
    assert ["b", "a", "b", "c"] == calls


def test_is_due_agrees_with_every() -> None:
    """`is_due` is true in the same ticks in which a timer of that period runs."""
    timers, due = Timers(), []
    for _ in range(12):
        timers.tick()
        if timers.is_due(5, offset_ticks=1):
            due.append(timers.now)
    assert ticks_of_calls(5, offset_ticks=1) == due


@pytest.mark.parametrize(("period_ticks", "offset_ticks"), [(0, 0), (1, 1), (5, -1)])
def test_timer_that_could_never_run_is_refused(period_ticks: int, offset_ticks: int) -> None:
    """A timer whose offset is outside its period fails an assertion."""
    with pytest.raises(AssertionError):
        Timers().every(period_ticks, lambda: None, offset_ticks=offset_ticks)
