"""Namespaces under all faults of the simulator, and the broken build that their invariants must catch."""

import pytest

from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import plan_with


@pytest.mark.slow
def test_quotas_hold_and_dropped_namespaces_stay_dropped() -> None:
    """Quotas keep their invariants while shares move, and the leaders of shards and catalog crash and pause."""
    assert_passes_with(
        {"puts beyond a quota", "puts to dropped namespaces"},
        lambda seed: plan_with(seed, "quota"),
        first_seed=2,
        seeds_min=2,
    )


@pytest.mark.slow
@pytest.mark.interpreted
def test_quota_that_is_lent_twice_is_caught() -> None:
    """A build that raises one shard's share before lowering another's is caught within a few seeds."""
    assert_caught("share_lent_twice", lambda seed: plan_with(seed, "quota"), by="lent twice", first_seed=2)
