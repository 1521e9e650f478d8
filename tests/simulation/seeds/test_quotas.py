"""Namespaces under all faults of the simulator, and the broken build that their invariants must catch."""

import pytest

from tests.simulation.faults.plan import targeted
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "events"),
    [
        ("conversions", ["namespaces converted", "fault: isolate"]),
        ("conversions and backups", ["namespaces converted", "namespaces restored", "revoked tokens tried"]),
        ("broken link", ["namespaces flushed"]),
    ],
)
def test_a_database_keeps_its_keys_when_its_name_moves(plan: str, events: list[str]) -> None:
    """Conversions, restores and flushes meet nodes that do not hear of them."""
    assert_passes_with(events, lambda seed: targeted(seed, plan))


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "plan", "invariant", "first_seed"),
    [
        ("renamed_namespace_served", "conversions", "namespace: lost", 1),
        ("converted_despite_writes", "conversions", "namespace: lost", 1),
        ("backup_spans_conversion", "conversions and backups", "namespace: lost", 25),
        ("namespaces_need_one_link", "broken link", "namespace: outage", 6),
    ],
)
def test_an_outdated_mapping_is_caught(bug: str, plan: str, invariant: str, first_seed: int) -> None:
    """Each of these builds misses a change of a namespace, or a write during its conversion."""
    assert_caught(bug, lambda seed: targeted(seed, plan), by=invariant, first_seed=first_seed)
