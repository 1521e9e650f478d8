"""A follower's lag is measured in time, so that the judgement does not depend on the rate of writes."""

from collections.abc import Iterable

from raftcache.model.ids import Index
from raftcache.raft.progress import LAG_TIMEOUTS_MAX, Inflights, Progress

RATE = 100_000
"""The entries that are committed in each election timeout."""


def changes(matches: Iterable[int]) -> list[int]:
    """Returns the election timeouts at which `lagging` changes for a follower with these match indexes."""
    progress = Progress(match=Index(0), next_=Index(1), inflights=Inflights(messages_max=1, bytes_max=1))
    found = []
    for timeout, match in enumerate(matches):
        before = progress.lagging
        progress.maybe_update(Index(match))
        progress.measure_lag(Index((timeout + 1) * RATE))
        if before != progress.lagging:
            found.append(timeout)
    return found


def test_follower_that_trails_a_busy_leader_does_not_lag() -> None:
    """A follower that never reaches the commit index is in sync while it gets each entry in time."""
    assert [] == changes((timeout - 2) * RATE for timeout in range(100))


def test_follower_that_falls_ever_further_behind_stays_lagging() -> None:
    """A follower with half the leader's speed does not count again whenever it reaches an old commit index."""
    assert 1 == len(changes(timeout * RATE // 2 for timeout in range(100)))


def test_stalled_follower_lags_until_it_keeps_up_again() -> None:
    """A follower that stands still lags after the limit, and counts again after one round in time."""
    assert [LAG_TIMEOUTS_MAX, 21] == changes(0 if timeout < 20 else timeout * RATE for timeout in range(40))
