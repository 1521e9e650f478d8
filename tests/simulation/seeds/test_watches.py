"""Watchers under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.run import run
from tests.simulation.workloads.features import plan_with
from tests.simulation.zoo import broken


@pytest.mark.slow
def test_a_watcher_misses_nothing() -> None:
    """Watchers get exactly their changes while their nodes crash, pause and install snapshots."""
    verdicts = [run(seed, plan_with(seed, "watch")) for seed in range(1, 4)]
    assert [] == [problem for verdict in verdicts for problem in verdict.problems]
    assert 100 < sum(verdict.tally.get("watch responses", 0) for verdict in verdicts)


@pytest.mark.slow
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
    with broken(bug):
        found = next((each for seed in range(1, 30) for each in run(seed, plan_with(seed, "watch")).problems), None)
    assert found is not None, f"{bug} survived"
    assert invariant == found.kind
