"""What the follower concludes from the times that servers tell it."""

from raftcache.clock import NS_PER_MS
from raftcache.migration.follow.server_time import ServerTime


def reading(time_ms: int, asked_ms: int, answered_ms: int) -> ServerTime:
    return ServerTime(time_ms, asked_ms * NS_PER_MS, answered_ms * NS_PER_MS)


def test_a_slow_response_is_no_difference_between_clocks() -> None:
    """The server may have read its clock at any moment of the call."""
    exact = reading(1000, 0, 0)
    for time_ms, expected in ((1099, 1), (1100, 0), (1900, 0), (1905, 5)):
        assert (
            expected == exact.distance_ms(reading(time_ms, 100, 900)) == reading(time_ms, 100, 900).distance_ms(exact)
        )


def test_a_call_that_waited_does_not_put_the_estimate_ahead() -> None:
    """An outage would otherwise count twice, and end the run needlessly. A clock that has jumped is still noticed."""
    first = reading(1000, 0, 10)
    assert first == first.updated(reading(21_000, 100, 20_010))
    for later in (reading(99_000, 100, 20_010), reading(1105, 100, 105)):
        assert later == first.updated(later)
