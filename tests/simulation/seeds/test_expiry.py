"""Keys with a TTL under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.faults.plan import reading_at_followers
from tests.simulation.run import run
from tests.simulation.workloads.features import plan_with
from tests.simulation.zoo import broken


@pytest.mark.slow
def test_nothing_expires_early_and_nothing_comes_back() -> None:
    """Expiry keeps its invariants while clocks jump and drift, and leaders crash and pause."""
    verdicts = [run(seed, plan_with(seed, "ttl")) for seed in range(1, 5)]
    assert [] == [problem for verdict in verdicts for problem in verdict.problems]
    assert 20 < sum(verdict.tally.get("expired keys missed", 0) for verdict in verdicts)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("time_by_wall_clock", "expired early"),
        ("expired_by_estimate", "expired by the log"),
    ],
)
def test_broken_expiry_is_caught(bug: str, invariant: str) -> None:
    """Each deliberate bug in expiry violates the expected invariant."""
    with broken(bug):
        found = next((each for seed in range(13, 50) for each in run(seed, plan_with(seed, "ttl")).problems), None)
    assert found is not None, f"{bug} survived"
    assert invariant == found.kind


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_renewal_that_is_not_logged_is_caught() -> None:
    """A build whose reads do not log the renewal of a sliding TTL lets a key expire early."""
    with broken("renewal_not_logged"):
        found = next((each for seed in range(1, 40) for each in run(seed, reading_at_followers(seed)).problems), None)
    assert found is not None, "the bug survived"
    assert "expired early" == found.kind
