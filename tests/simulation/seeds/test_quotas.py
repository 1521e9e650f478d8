"""Namespaces under all faults of the simulator, and the broken build that their invariants must catch."""

import pytest

from tests.simulation.run import run
from tests.simulation.workloads.features import plan_with
from tests.simulation.zoo import broken


@pytest.mark.slow
def test_quotas_hold_and_dropped_namespaces_stay_dropped() -> None:
    """Quotas keep their invariants while shares move, and the leaders of shards and catalog crash and pause."""
    verdicts = [run(seed, plan_with(seed, "quota")) for seed in (2, 5)]
    assert [] == [problem for verdict in verdicts for problem in verdict.problems]
    assert {"puts beyond a quota", "puts to dropped namespaces"} <= {name for each in verdicts for name in each.tally}


@pytest.mark.slow
@pytest.mark.interpreted
def test_quota_that_is_lent_twice_is_caught() -> None:
    """A build that raises one shard's share before lowering another's is caught within a few seeds."""
    with broken("share_lent_twice"):
        found = next((each for seed in range(2, 30) for each in run(seed, plan_with(seed, "quota")).problems), None)
    assert found is not None, "the bug survived"
    assert "lent twice" == found.kind
