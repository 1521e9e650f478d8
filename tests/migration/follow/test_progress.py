"""The lines that a follower prints, with a clock that the test sets."""

from collections.abc import Callable

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.migration.follow import progress
from raftcache.toolkit.output import format_bytes

Lines = Callable[..., list[str]]


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch) -> Lines:
    """Returns a function that plays 90 s in which Redis writes 1 KiB a second. Its argument maps each second to the second
    up to which the stream is applied then.
    """

    def play(applied_second: Callable[[int], float], *, is_connected: bool = True, **more: object) -> list[str]:
        printed, now = list[str](), [0]
        monkeypatch.setattr(progress, "note_if_possible", printed.append)
        monkeypatch.setattr(progress, "_now_ns", lambda: now[0] * NS_PER_SECOND)

        def measure() -> progress.Lag:
            applied, awaited = applied_second(now[0]), "" if is_connected else "Redis"
            return progress.Lag(
                round(applied * NS_PER_SECOND),
                1024 * now[0],
                round(1024 * applied),
                round(10 * applied),
                awaited,
                **more,
            )

        shown = progress.FollowProgress("Redis", "raftcache", format_bytes, measure)
        for now[0] in range(90):
            shown.maybe_show()
        return printed

    return play


def test_a_line_has_the_lag_and_both_rates(lines: Lines) -> None:
    """One is printed every two seconds."""
    printed = lines(lambda second: second - 0.5)
    assert 45 == len(printed)
    assert "in sync: 0.5 s and 512B behind; Redis writes 1KiB/s, raftcache applies 1KiB/s (10 writes/s)" == printed[-1]


def test_a_lag_that_grows_for_a_minute_is_called_too_slow(lines: Lines) -> None:
    """A large lag that shrinks is not."""
    assert 1 == sum("too slow" in line for line in lines(lambda second: second / 2))
    assert {"catching up"} == {line.partition(":")[0] for line in lines(lambda second: 2 * second - 100)}


def test_a_lost_connection_is_never_in_sync(lines: Lines) -> None:
    """Nor is it the cluster's fault that the lag grows meanwhile."""
    assert {"waiting for Redis"} == {line.partition(":")[0] for line in lines(lambda _: 0, is_connected=False)}


@pytest.mark.parametrize(("seconds", "state"), [(5, "in sync"), (7, "catching up")])
def test_a_lag_that_waiting_cannot_remove_counts_as_in_sync(lines: Lines, seconds: int, state: str) -> None:
    """The line names its cause."""
    line = lines(lambda second: second - seconds, unavoidable_ns=5 * NS_PER_SECOND, cause="a large key")[-1]
    assert (True, True) == (line.startswith(f"{state}: {seconds}.0 s"), line.endswith("; a large key"))
