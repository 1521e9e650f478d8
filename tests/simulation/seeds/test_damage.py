"""Disks that damage their files, within each budget; and the broken repairs that such worlds must catch."""

from dataclasses import replace
from functools import partial
from random import Random

import pytest

from tests.framework.fakes.disk import SimulatedDisk
from tests.simulation.faults.damage import DAMAGE, DamageSite
from tests.simulation.faults.plan import BUDGETS, Fault, draw_plan, targeted
from tests.simulation.run import Verdict, run
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.zoo import broken


def damaged(seed: int, budget: str | None) -> Verdict:
    return run(seed, draw_plan(seed, budget=budget))


def violates(invariant: str, budget: str | None, first_seed: int) -> bool:
    """Returns whether one of 100 seeds violates the invariant. `first_seed` does, unless the product has changed since
    it was chosen.
    """
    seeds = range(first_seed, first_seed + 100)
    return any(problem.kind == invariant for seed in seeds for problem in damaged(seed, budget).problems)


@pytest.mark.slow
@pytest.mark.parametrize(("budget", "first_seed"), [("minority", 29), ("scattered", 76)])
def test_damage_within_the_budget_loses_nothing_and_heals(budget: str, first_seed: int) -> None:
    """Logs that are damaged within the budget are repaired without an operator."""
    assert_passes_with(
        {"log_refilled", "log_repaired"}, partial(draw_plan, budget=budget), first_seed=first_seed, seeds_min=2
    )


@pytest.mark.slow
def test_damage_beyond_the_budget_stops_shards_and_no_answer_is_wrong() -> None:
    """Damage beyond the budget may stop a shard, but no client gets a wrong reply."""
    assert_passes_with({"worlds with a stopped shard"}, partial(draw_plan, budget="beyond"), first_seed=90, seeds_min=2)


@pytest.mark.long
@pytest.mark.parametrize("budget", BUDGETS)
def test_each_budget_allows_every_kind_of_damage(budget: str) -> None:
    """Every kind of damage occurs under every budget; a budget that refused everything would prove nothing."""
    kinds = {"damage while it runs", "damage while it is down", *(f"damage: {kind}" for kind in DAMAGE)}
    assert_passes_with(kinds, partial(draw_plan, budget=budget), first_seed=100, seeds_min=60)


@pytest.mark.slow
def test_damage_without_a_witness_is_not_survived() -> None:
    """The end of a log that vanishes without a trace looks like a torn tail, and the node forgets what it acknowledged."""
    assert violates("forgotten", "unwitnessed", 29)


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "budget", "invariant", "first_seed"),
    [
        ("damage_cut_silently", "minority", "forgotten", 27),
        ("floor_not_persisted", "minority", "forgotten", 35),
        ("gap_hides_nothing", "minority", "forgotten", 34),
        ("one_hard_state_copy", "minority", "forgotten", 44),
        ("checksum_without_segment", "minority", "forgotten", 72),
        ("open_floor_stays", "minority", "convergence", 33),
        ("segment_not_vacated", "minority", "convergence", 27),
        ("no_log_refill", "scattered", "liveness", 64),
        ("remnants_dropped", "scattered", "liveness", 64),
    ],
)
def test_a_broken_repair_is_caught(bug: str, budget: str, invariant: str, first_seed: int) -> None:
    """Each deliberate bug in log repair violates the expected invariant."""
    with broken(bug):
        assert violates(invariant, budget, first_seed)


@pytest.mark.interpreted
@pytest.mark.slow
def test_a_lost_write_under_a_collection_is_survived_only_if_outdated_records_are_refused() -> None:
    """The first world whose replicas diverge if they trust every intact record passes with the real state machine."""
    plan = assert_caught(
        "outdated_record_trusted", lambda seed: targeted(seed, "outdated pages"), by="state hashes", first_seed=0
    )
    verdict = run(plan.seed, plan)
    assert [] == [str(each) for each in verdict.problems]
    assert "state_lost" in verdict.tally


@pytest.mark.slow
def test_records_that_are_damaged_on_all_replicas_are_repaired() -> None:
    """The replicas are at different log positions, so some find their version at a peer, and others need a snapshot."""
    events = {"record_repaired": 10, "snapshot_installed": 1, "flipped records at leaders": 1}
    assert_passes_with(events, lambda seed: targeted(seed, "flipped records"), seeds_min=3)


@pytest.mark.interpreted
@pytest.mark.long
def test_a_repair_that_takes_another_version_of_its_record_is_caught() -> None:
    """The first world whose replicas diverge with such a repair passes with the real one."""
    plan = assert_caught(
        "any_version_repairs", lambda seed: targeted(seed, "flipped records"), by="state hashes", first_seed=11
    )
    assert [] == [str(each) for each in run(plan.seed, plan).problems]


def flips_after_kills(seed: int) -> Verdict:
    """Runs a short world in which one node is killed three times under load, and each time a bit of its log flips."""
    faults: list[Fault] = []
    for at_ms in range(3_000, 6_000, 1_000):
        faults += [
            Fault(at_ms - 1, "crash", 1, for_ms=50, how="kill"),
            Fault(at_ms, "damage log", 1, how="flipped bit", number=seed + at_ms),
        ]
    return run(seed, replace(draw_plan(seed, budget="minority"), faults=tuple(faults), safety_ms=6_000))


@pytest.mark.interpreted
@pytest.mark.slow
def test_a_flipped_bit_in_the_newest_batch_is_survived_only_if_it_is_told_from_a_torn_tail() -> None:
    """The first world in which a recovery that cuts the batch off forgets a promise passes with the real one."""
    with broken("last_batch_taken_for_torn"):
        seed = next(
            seed for seed in range(27, 127) if "forgotten" in {each.kind for each in flips_after_kills(seed).problems}
        )
    verdict = flips_after_kills(seed)
    assert [] == [str(each) for each in verdict.problems]
    assert "log_refilled" in verdict.tally


@pytest.mark.parametrize("kind", DAMAGE)
def test_damage_reaches_durable_storage(kind: str) -> None:
    """Each kind of damage changes the file, and a power cut does not undo it."""
    draw = Random(kind)
    disk = SimulatedDisk(draw)
    disk.journals = True
    for path in ("/a", "/b"):
        file = disk.open(path, create=True)
        for offset in range(0, 9_000, 900):
            file.pwrite(draw.randbytes(900), offset)
            file.fdatasync()
    disk.fsync_directory("/")
    sound = disk.content("/a")
    content = DAMAGE[kind](DamageSite(disk, "/a", "/b", draw))["/a"]
    disk.damage("/a", content)
    disk.crash(draw, power_cut=True)
    assert sound != content
    assert content == (disk.content("/a") if disk.exists("/a") else None)
