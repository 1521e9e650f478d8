"""Splits under the faults of the simulator, and the broken builds that their invariants must catch."""

import pytest

from tests.simulation.checkers.history import Event, History, violations
from tests.simulation.faults.plan import FIRST_FRESH_SEED, Plan, draw_plan
from tests.simulation.run import run
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import splitting_with
from tests.simulation.zoo import BUGS
from tests.simulation.zoo_run import SPECIAL_PLANS

CAUGHT_BY = {
    "close_anywhere": (1, "split: copy differs"),
    "lost_change_not_compared": (0, "split: copy differs"),
    "import_not_numbered": (0, "split: copy differs"),
    "cancel_without_abort": (0, "split: shard dropped"),
    "split_recorded_early": (0, "split: early switch"),
    "child_time_by_wall_clock": (0, "expired early"),
    "import_keeps_revision": (0, "checkpoint"),
    "open_before_close": (0, "split: two owners"),
    "opened_again": (0, "checkpoint"),
    "revision_of_newest_record": (0, "split: going back"),
    "whole_share_inherited": (0, "lent twice"),
    "session_write_routed_by_slot": (0, "split: unknown outcome"),
    "closed_shard_refuses_retries": (0, "exactly once"),
    "retry_refused_by_map": (0, "exactly once"),
    "gone_is_wrong_shard": (0, "exactly once"),
    "closed_shard_scanned": (0, "split: scan"),
    "filling_shard_scanned": (0, "split: scan"),
    "parent_history_skipped": (1, "a watcher missed nothing"),
    "parent_history_not_cut": (1, "a watcher missed nothing"),
    "parent_history_not_asked": (0, "split: compacted"),
    "count_skips_a_child": (2, "split: count"),
    "range_delete_skips_a_child": (2, "split: range delete"),
    "flush_skips_shards": (2, "split: flush"),
    "split_shard_not_saved": (0, "split: backup slots"),
    "children_saved_beside_parent": (0, "split: backup slots"),
    "saved_without_read_barrier": (0, "split: backup keys"),
}
"""For each broken split, the first seed that is known to catch it, and the invariant that it violates."""
CAUGHT_IN_CI = ("lost_change_not_compared", "open_before_close", "session_write_routed_by_slot", "closed_shard_scanned")


@pytest.mark.parametrize(
    ("seed", "features"),
    [
        pytest.param(0, ("watch", "ttl"), marks=pytest.mark.slow),
        pytest.param(3, ("quota", "evict"), marks=pytest.mark.slow),
        pytest.param(4, ("lease", "lock"), marks=pytest.mark.long),
        pytest.param(1, ("queue",), marks=pytest.mark.long),
        pytest.param(7, ("hash",), marks=pytest.mark.long),
    ],
)
def test_splits_keep_the_invariants_of_each_feature(seed: int, features: tuple[str, ...]) -> None:
    """Shards are split under faults that are aimed at the steps of a split, and no invariant is violated.

    This checks the guarantee that changes of the cluster lose no writes.
    """
    assert_passes_with({"split step: closed"}, lambda each: splitting_with(each, *features), first_seed=seed)


@pytest.mark.long
def test_the_cluster_splits_by_itself_under_faults() -> None:
    """Seeds without an operator's splits have too few shards for their nodes, so the balancer splits one."""

    def draw(seed: int) -> Plan:
        plan = draw_plan(FIRST_FRESH_SEED + 2 * seed, planner=True, splits=True, safety_ms=2_000)
        assert plan.auto_split
        return plan

    assert_passes_with({"split job: done"}, draw)


@pytest.mark.long
def test_calls_on_all_shards_end_and_replay() -> None:
    """Backups, flushes, counts and range deletes complete beside splits. The backup's thread leaves the trace the same."""

    def draw(seed: int) -> Plan:
        return splitting_with(seed, "backup", "flush", "range")

    assert_passes_with({"backups", "flushes", "counts", "range deletes", "split step: closed"}, draw, first_seed=2)
    assert run(2, draw(2)).trace_hash == run(2, draw(2)).trace_hash


@pytest.mark.interpreted
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.slow if name in CAUGHT_IN_CI else pytest.mark.long) for name in CAUGHT_BY],
)
def test_a_broken_split_is_caught(name: str) -> None:
    """Each deliberate bug in splits violates its invariant within a few seeds."""
    first, kind = CAUGHT_BY[name]
    assert_caught(name, SPECIAL_PLANS[BUGS[name].habitat], by=kind, first_seed=first)


@pytest.mark.slow
def test_only_fresh_seeds_split_shards() -> None:
    """A good share of the fresh seeds splits shards, and no seed that other tests name does."""
    assert 10 <= sum(draw_plan(FIRST_FRESH_SEED + each).split_every_ms > 0 for each in range(40)) <= 30
    assert not any(draw_plan(FIRST_FRESH_SEED - each).split_every_ms for each in range(1, 40))


def test_a_write_that_a_split_has_lost_is_named() -> None:
    """The history checker holds a child's reads against its parent's writes."""
    put = Event(1, "put", b"k", b"a", 0, 1, "ok", shard=1, revision=1)
    miss = Event(2, "get", b"k", None, 2, 3, "ok", shard=2, revision=1)
    assert any("stale or lost" in each for each in violations(History([put, miss], parents={2: 1})))
