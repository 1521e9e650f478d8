"""Caching clients under the faults of the simulator, and the broken builds that their invariants must catch."""

from dataclasses import replace

import pytest

from tests.simulation.checkers.client_cache import ClientCacheChecker
from tests.simulation.faults.plan import FIRST_FRESH_SEED, Plan, caching, draw_plan
from tests.simulation.run import run
from tests.simulation.search import SEEDS_MAX, assert_caught, assert_passes_with
from tests.simulation.zoo import BUGS, broken
from tests.simulation.zoo_run import SPECIAL_PLANS

CAUGHT_BY = {
    "grant_counted_from_arrival": (0, "cache: stale hit"),
    "grant_counted_from_last_request": (0, "cache: stale hit"),
    "grant_without_drift_margin": (3, "cache: stale hit"),
    "grant_without_quorum": (1, "cache: stale hit"),
    "grant_despite_recall": (0, "cache: long wait"),
    "lapsed_delegation_extended": (2, "cache: stale hit"),
    "lapsed_copies_revived": (2, "cache: stale hit"),
    "recall_not_awaited": (0, "cache: stale hit"),
    "recall_overtakes_copy": (0, "cache: stale hit"),
    "copy_without_barrier": (2, "cache: stale hit"),
    "copy_while_write_waits": (2, "cache: long wait"),
    "disconnect_frees_copies": (0, "cache: stale hit"),
    "copies_outlive_their_stream": (0, "cache: stale hit"),
    "previous_token_ignored": (0, "cache: previous stream"),
    "no_grace_period": (0, "cache: stale hit"),
    "cached_slots_not_logged": (0, "cache: stale hit"),
    "inherited_slots_cleared_early": (3, "cache: stale hit"),
    "transfer_clears_all_slots": (0, "cache: stale hit"),
    "split_without_recall": (1, "cache: stale hit"),
    "namespace_dropped_without_recall": (0, "cache: stale hit"),
    "namespace_dropped_in_grace_period": (2, "cache: namespace"),
    "eviction_without_recall": (0, "cache: stale hit"),
    "touch_without_recall": (1, "cache: stale hit"),
    "leased_key_copied": (1, "cache: stale hit"),
    "unlogged_expiry_copied": (0, "cache: early absence"),
    "copy_without_ttl_margin": (2, "cache: expired hit"),
    "copy_ignores_sliding_ttl": (1, "cache: sliding TTL"),
    "cache_totals_leak": (0, "convergence"),
    "else_branch_without_recall": (0, "cache: stale hit"),
    "ttl_margin_from_the_read": (0, "cache: expired hit"),
    "outage_jump_without_grace": (1, "cache: expired hit"),
}
"""For each broken client cache, the first seed that is known to catch it, and the invariant that it violates."""
CAUGHT_IN_CI = ("grant_counted_from_arrival", "grant_despite_recall", "no_grace_period")


@pytest.mark.slow
def test_caching_clients_read_nothing_stale_and_replay() -> None:
    """A seed has hits, recalls and retried writes, violates no invariant, and gives the same trace again."""

    def draw(seed: int) -> Plan:
        return replace(caching(seed, "silence"), safety_ms=5_000)

    assert_passes_with({"cache hits", "cache recalls", "cache: writes retried"}, draw, first_seed=0)
    assert run(0, draw(0)).trace_hash == run(0, draw(0)).trace_hash


@pytest.mark.long
@pytest.mark.parametrize(
    ("feature", "workload"), [("ttl", "ExpiryWorkload"), ("evict", "EvictionWorkload"), ("lease", "LeaseWorkload")]
)
def test_hits_count_in_the_checks_of_other_features(feature: str, workload: str) -> None:
    """Caches answer some reads of the workloads for TTLs, eviction and leases, whose invariants still hold."""
    assert_passes_with(
        {f"cache hits of {workload}"},
        lambda seed: replace(caching(seed, "eviction"), features=(feature,), caching_clients=5),
        first_seed=0,
    )


@pytest.mark.interpreted
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.slow if name in CAUGHT_IN_CI else pytest.mark.long) for name in CAUGHT_BY],
)
def test_a_broken_client_cache_is_caught(name: str) -> None:
    """Each deliberate bug in the client cache violates its invariant, in a seed that passes without the bug."""
    first, kind = CAUGHT_BY[name]
    plan = assert_caught(name, SPECIAL_PLANS[BUGS[name].habitat], by=kind, first_seed=first)
    assert [] == run(plan.seed, plan).problems


@pytest.mark.long
@pytest.mark.interpreted
def test_a_stale_hit_fails_the_linearizability_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """The check of the history finds stale hits by itself, when the check of each hit is silenced."""
    on_hit = ClientCacheChecker.on_hit

    def silenced(self: ClientCacheChecker, *hit: object) -> object:
        result = on_hit(self, *hit)
        self._world.problems.clear()
        return result

    monkeypatch.setattr(ClientCacheChecker, "on_hit", silenced)
    with broken("recall_not_awaited"):
        problems = (each for seed in range(SEEDS_MAX) for each in run(seed, caching(seed, "lag")).problems)
        assert "linearizability" == next(problems).kind


def test_only_fresh_seeds_have_caching_clients() -> None:
    """A good share of the fresh seeds has caching clients, and no seed that other tests name has."""
    assert 5 <= sum(draw_plan(FIRST_FRESH_SEED + each).caching_clients > 0 for each in range(40)) <= 20
    assert not any(draw_plan(FIRST_FRESH_SEED - each).caching_clients for each in range(1, 40))
