"""Eviction under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.run import run
from tests.simulation.workloads.features import plan_with
from tests.simulation.zoo import broken


@pytest.mark.slow
def test_replicas_evict_alike_and_only_what_they_must() -> None:
    """Eviction keeps its invariants while leaders crash, states are replaced, and the policy and the limit change."""
    verdicts = [run(seed, plan_with(seed, "evict")) for seed in (4, 5)]
    assert [] == [problem for verdict in verdicts for problem in verdict.problems]
    assert 20 < sum(verdict.tally.get("evictions applied", 0) for verdict in verdicts)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [("rewritten_victim_evicted", "rewritten victim"), ("victims_chosen_at_apply", "state hashes")],
)
def test_broken_eviction_is_caught(bug: str, invariant: str) -> None:
    """Each deliberate bug in eviction violates the expected invariant."""
    with broken(bug):
        found = next((each for seed in range(3, 30) for each in run(seed, plan_with(seed, "evict")).problems), None)
    assert found is not None, f"{bug} survived"
    assert invariant == found.kind
