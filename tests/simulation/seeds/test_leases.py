"""Leases and locks under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import plan_with


@pytest.mark.slow
def test_no_lease_ends_early_and_a_lock_has_one_holder() -> None:
    """Leases and locks keep their invariants while clocks jump by minutes, leaders crash, and holders stop renewing."""
    assert_passes_with(
        {"expired leases missed", "locks held"}, lambda seed: plan_with(seed, "lease", "lock"), seeds_min=2
    )


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "feature", "invariant", "first_seed"),
    [
        ("keep_alive_not_stored", "lease", "lease ended early", 1),
        ("newest_claim_holds", "lock", "two holders", 1),
        ("fence_not_raised", "lock", "fence passed", 9),
    ],
)
def test_broken_leases_are_caught(bug: str, feature: str, invariant: str, first_seed: int) -> None:
    """Each deliberate bug in leases or locks violates the expected invariant."""
    assert_caught(bug, lambda seed: plan_with(seed, feature), by=invariant, first_seed=first_seed)
