"""Watchers under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import plan_with


@pytest.mark.slow
def test_a_watcher_misses_nothing() -> None:
    """Watchers get exactly their changes while their nodes crash, pause and install snapshots."""
    assert_passes_with({"watch responses": 101}, lambda seed: plan_with(seed, "watch"), seeds_min=3)


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("slow_watcher_skipped", "a watcher missed nothing"),
        ("watch_resumes_from_now", "a watcher missed nothing"),
        ("now_of_a_follower", "from now"),
    ],
)
def test_a_broken_watch_is_caught(bug: str, invariant: str) -> None:
    """Each deliberate bug in watches violates the expected invariant."""
    assert_caught(bug, lambda seed: plan_with(seed, "watch"), by=invariant)
