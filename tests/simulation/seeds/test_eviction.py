"""Eviction under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.faults.plan import evicting_by_samples, filling_disks
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import plan_with


@pytest.mark.slow
def test_replicas_evict_alike_and_only_what_they_must() -> None:
    """Eviction keeps its invariants while leaders crash, states are replaced, and the policy and the limit change."""
    events = {"evictions applied": 21, "evictions without an order": 10}
    assert_passes_with(events, lambda seed: plan_with(seed, "evict"), first_seed=4, seeds_min=2)


@pytest.mark.long
@pytest.mark.parametrize(("workload", "event"), [("backlog", "OOM"), ("large values", "evictions")])
def test_a_cache_on_small_disks_keeps_what_fits(workload: str, event: str) -> None:
    """Permanent keys that are much larger or much smaller than the cached ones cause no needless eviction."""
    assert_passes_with({f"small disks: {event}"}, lambda seed: filling_disks(seed, workload))


@pytest.mark.long
@pytest.mark.interpreted
def test_runaway_eviction_is_caught() -> None:
    """A cache that evicts until its nodes report free space loses keys that fit."""
    assert_caught(
        "eviction_until_space_is_free", lambda seed: filling_disks(seed, "large values"), by="evicted without need"
    )


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("rewritten_victim_evicted", "rewritten victim"),
        ("victims_chosen_at_apply", "state hashes"),
        ("evictable_bytes_by_average", "space counts"),
    ],
)
def test_broken_eviction_is_caught(bug: str, invariant: str) -> None:
    """Each deliberate bug in eviction violates the expected invariant."""
    assert_caught(bug, lambda seed: plan_with(seed, "evict"), by=invariant, first_seed=3)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_stale_victim_is_caught() -> None:
    """The plans in which `make zoo` looks for a bug in sampling do evict by samples."""
    assert_caught("sampled_victim_kept", evicting_by_samples, by="stale victim")
