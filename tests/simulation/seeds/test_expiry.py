"""Keys with a TTL under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.faults.plan import reading_at_followers
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import plan_with


@pytest.mark.slow
def test_nothing_expires_early_and_nothing_comes_back() -> None:
    """Expiry keeps its invariants while clocks jump and drift, and leaders crash and pause."""
    assert_passes_with({"expired keys missed": 21}, lambda seed: plan_with(seed, "ttl"), seeds_min=4)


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
    assert_caught(bug, lambda seed: plan_with(seed, "ttl"), by=invariant, first_seed=13)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_renewal_that_is_not_logged_is_caught() -> None:
    """A build whose reads do not log the renewal of a sliding TTL lets a key expire early."""
    assert_caught("renewal_not_logged", reading_at_followers, by="expired early")
