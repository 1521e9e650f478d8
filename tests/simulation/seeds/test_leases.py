"""Leases and locks under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.run import run
from tests.simulation.workloads.features import plan_with
from tests.simulation.zoo import broken


@pytest.mark.slow
def test_no_lease_ends_early_and_a_lock_has_one_holder() -> None:
    """Leases and locks keep their invariants while clocks jump by minutes, leaders crash, and holders stop renewing."""
    verdicts = [run(seed, plan_with(seed, "lease", "lock")) for seed in range(1, 3)]
    assert [] == [problem for verdict in verdicts for problem in verdict.problems]
    for event in ("expired leases missed", "locks held"):
        assert any(event in verdict.tally for verdict in verdicts), event


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "feature", "invariant"),
    [
        ("keep_alive_not_stored", "lease", "lease ended early"),
        ("newest_claim_holds", "lock", "two holders"),
        ("fence_not_raised", "lock", "fence passed"),
    ],
)
def test_broken_leases_are_caught(bug: str, feature: str, invariant: str) -> None:
    """Each deliberate bug in leases or locks violates the expected invariant."""
    with broken(bug):
        found = next((each for seed in range(1, 30) for each in run(seed, plan_with(seed, feature)).problems), None)
    assert found is not None, f"{bug} survived"
    assert invariant == found.kind
