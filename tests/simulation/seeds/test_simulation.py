"""Seeds of the simulator, its determinism, and proof that it can fail: broken builds of the zoo must be caught."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.simulation.checkers.history import Event, History, violations
from tests.simulation.faults.plan import (
    FIRST_FRESH_SEED,
    SAFETY_MS,
    TARGETED_PLANS,
    Plan,
    draw_plan,
    leased,
    targeted,
)
from tests.simulation.run import run
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.shrink import shrink
from tests.simulation.world.timeline import Timeline
from tests.simulation.zoo import BUGS, Patches, broken
from tests.simulation.zoo_run import SPECIAL_PLANS, caught_by

SEEDS = range(1000, 1060)
"""The seeds that the tests run. Each takes a few seconds."""
QUICK_SEED = 1002
"""The seed that `make test` runs, because it is a short one."""


@pytest.mark.parametrize(
    "seed",
    [
        QUICK_SEED,
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in SEEDS[:6] if seed != QUICK_SEED),
        *(pytest.param(seed, marks=pytest.mark.long) for seed in SEEDS[6:]),
    ],
)
def test_no_schedule_of_faults_breaks_a_promise(seed: int) -> None:
    """Crashes, failing disks, cuts, loss, pauses, jumping clocks, replicas and leaders moved about: no invariant is ever
    violated, a healed majority commits within its bound, and all converge.

    This checks the guarantees of linearizable reads and of availability.
    """
    verdict = run(seed)
    assert [] == [str(problem) for problem in verdict.problems], f"replay with: make sim SEED={seed}"
    assert verdict.commands > 0, verdict


def test_these_seeds_are_worth_running() -> None:
    """The tested seeds cover at least twenty kinds of faults and each unusual setting."""
    plans = [draw_plan(seed) for seed in SEEDS]
    kinds = {fault.kind for plan in plans for fault in plan.faults}
    assert len(kinds) >= 20, sorted(kinds)
    assert 10 <= sum(plan.operate_every_ms > 0 for plan in plans)
    assert 10 <= sum(plan.settings.storage.sync_inline_below_us < 0 for plan in plans)
    assert 3 <= sum(plan.flips_node > 0 for plan in plans)
    assert {"down", "cut", "none"} == {plan.left_out for plan in plans}


@pytest.mark.slow
def test_one_seed_is_one_history() -> None:
    """The same seed gives the same trace hash twice in one process, and another seed another one."""
    assert run(3).trace_hash == run(3).trace_hash
    assert run(3).trace_hash != run(4).trace_hash


@pytest.mark.slow
def test_one_seed_is_one_history_whatever_the_hash_seed() -> None:
    """The same seed gives the same trace hash in interpreters with different hash seeds."""
    printed = set()
    for hash_seed in ("1", "2"):
        completed = subprocess.run(
            [sys.executable, "-m", "tests.simulation", "42", "--lanes"],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        printed.add(completed.stdout)
    assert 1 == len(printed), printed
    assert "trace" in printed.pop()


@pytest.mark.long
@pytest.mark.parametrize("name", TARGETED_PLANS)
def test_a_targeted_plan_passes_without_a_bug(name: str) -> None:
    """The unbroken build passes each targeted plan, so what the zoo catches there is the bug."""
    assert [] == [(seed, str(each)) for seed in range(3) for each in run(seed, targeted(seed, name)).problems]


@pytest.mark.slow
def test_fresh_seeds_draw_targeted_plans_that_can_be_replayed() -> None:
    """Ordinary seeds reach each targeted plan, and the options that a failure prints select the same plan again."""
    plans = [draw_plan(seed) for seed in range(FIRST_FRESH_SEED, FIRST_FRESH_SEED + 1_000)]
    short = [plan for plan in plans if plan.safety_ms < SAFETY_MS]
    for name in TARGETED_PLANS:
        plan = next(plan for plan in short if plan == targeted(plan.seed, name))
        options = {"planner": plan.planner, "splits": bool(plan.split_every_ms), "caches": bool(plan.caching_clients)}
        assert plan == draw_plan(plan.seed, budget=plan.budget or None, **options)


# --- Canaries: a checker that cannot fail proves nothing. `make zoo` tries all bugs ---


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    "name",
    [
        "no_fsync",
        "vote_not_persisted",
        "promise_before_fsync",
        "ack_above_durable",
        "leader_counts_itself_early",
        "truncate_always",
        "stale_leader_reads",
        "no_dedup",
        "writes_untold",
        "checkpoint_of_a_mixture",
        "sessions_left_out",
        "joint_configuration_skipped",
    ],
)
def test_a_broken_build_is_caught(name: str) -> None:
    """Random schedules find each of these deliberate bugs within a few seeds."""
    with broken(name):
        for seed in range(1, 41):
            if (problems := run(seed).problems) and caught_by(problems):
                return
    pytest.fail(f"{name} survived")


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize("name", ["lease_by_an_old_clock", "promise_ignored", "direct_read_by_expired_lease"])
def test_a_broken_read_lease_is_caught(name: str) -> None:
    """Each deliberate bug in read leases causes a stale read, in a world that passes without the bug."""
    plan = assert_caught(name, leased, by="stale read", first_seed=12)
    assert [] == run(plan.seed, plan).problems


@pytest.mark.long
@pytest.mark.interpreted
def test_a_copy_that_is_taken_for_the_node_is_caught() -> None:
    """Seeds that copy data directories catch a build that admits a process on such a copy."""
    with broken("copy_let_in"):
        seeds = [seed for seed in range(1, 41) if draw_plan(seed).clones]
        assert any("copy let in" in str(problem) for seed in seeds for problem in run(seed).problems)


def test_a_patch_whose_target_is_gone_is_no_patch() -> None:
    """Patching an attribute that does not exist raises, so a bug of the zoo cannot silently do nothing."""
    with pytest.raises(AttributeError):
        Patches().set(run, "there_is_no_such_name", None)


@pytest.mark.interpreted
@pytest.mark.long
def test_a_bug_ends_with_its_block() -> None:
    """After every bug of the zoo was applied and undone, a seed gives the same trace hash as before."""
    assert len(BUGS) >= 12
    before = run(12)
    for name in BUGS:
        with broken(name):
            pass
    assert before.trace_hash == run(12).trace_hash
    assert [] == before.problems


# --- Idempotency keys ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "event"), [("keyed splits", "repeats after a split"), ("keyed failovers", "refused by a full table")]
)
def test_a_write_with_a_key_is_applied_once(plan: str, event: str) -> None:
    """Repeated writes get their first result while shards are split, leaders change, and tables are full."""
    assert_passes_with({f"idempotency: {event}": 5, "idempotency: repeats": 5}, SPECIAL_PLANS[plan])


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    "bug", ["idempotency_key_not_looked_up", "full_table_forgets_keys", "idempotency_keys_not_copied"]
)
def test_broken_idempotency_keys_are_caught(bug: str) -> None:
    """Each deliberate bug in idempotency keys applies a write twice."""
    assert_caught(bug, SPECIAL_PLANS[BUGS[bug].habitat], by="idempotency: applied twice")


# --- What a failure prints -----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.long
def test_a_failing_script_is_shrunk_to_what_matters() -> None:
    """The shrinker returns fewer faults, which still fail with the bug and pass without it."""

    def draw(seed: int) -> Plan:
        plan = draw_plan(seed)
        return replace(plan, safety_ms=3_000, faults=tuple(each for each in plan.faults if each.at_ms < 3_000)[:8])

    with broken("no_fsync"):
        plan = next(each for each in map(draw, range(1, 100)) if len(each.faults) > 5 and run(each.seed, each).problems)
        seed = plan.seed
        [problem, *_] = run(seed, plan).problems
        small, kept = shrink(plan, problem, budget_s=float("inf"))
        assert len(kept) < len(plan.faults)
        assert problem.kind in {found.kind for found in run(seed, small).problems}
    assert [] == run(seed, small).problems, "it is the bug that fails, not the script"


def test_lanes_show_who_did_what_and_when() -> None:
    """The timeline has one column per node, and notes of one moment share a row."""
    lanes = Timeline(2)
    lanes.add(1_000_000, 1, "start")
    lanes.add(1_000_000, 1, "leader_changed")
    lanes.add(7_000_000, 2, "END (torn)")
    lanes.add(9_000_000, 0, "healed")
    rows = lanes.draw().splitlines()
    assert "       1  start; leader_changed" == rows[1]
    assert rows[2].startswith("       7  ")
    assert rows[2].endswith("END (torn)")
    assert "       9  ---- healed" == rows[3]


# --- The history checker on histories made by hand -----------------------------------------------------------------


def _put(value: bytes, start: int, end: int, revision: int) -> Event:
    return Event(1, "put", b"k", value, start, end, "ok", 1, revision)


def _get(value: bytes | None, start: int, end: int, revision: int, mod_revision: int = 0) -> Event:
    return Event(2, "get", b"k", value, start, end, "ok", 1, revision, mod_revision)


def test_a_history_in_order_passes() -> None:
    """A linearizable history of two writes and two reads has no violation."""
    events = [_put(b"a", 0, 1, 1), _get(b"a", 2, 3, 1, 1), _put(b"b", 4, 5, 2), _get(b"b", 6, 7, 2, 2)]
    assert [] == violations(History(events))


@pytest.mark.parametrize(
    ("events", "word"),
    [
        ([_put(b"a", 0, 1, 1), _put(b"b", 2, 3, 2), _get(b"a", 4, 5, 1, 1)], "real time"),
        ([_put(b"a", 0, 1, 1), _get(None, 2, 3, 1)], "stale or lost"),
        ([_put(b"a", 0, 1, 2), _put(b"b", 2, 3, 1)], "real time"),
        ([_put(b"a", 0, 1, 1), _put(b"b", 0, 1, 1)], "two writes"),
        ([_get(b"x", 0, 1, 1, 1)], "never written"),
    ],
)
def test_a_broken_history_is_named(events: list[Event], word: str) -> None:
    """Stale reads, lost writes, two writes at one revision, values from nowhere: each is found and named."""
    assert any(word in violation for violation in violations(History(events)))


@pytest.mark.interpreted
@pytest.mark.parametrize("name", BUGS)
def test_every_deliberate_bug_still_fits_the_code(name: str) -> None:
    """Every bug of the zoo can still be applied: its target exists, and takes the same parameters."""
    with broken(name):
        pass
