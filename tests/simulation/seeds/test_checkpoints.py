"""Worlds with many checkpoints, crashes and damaged states; and the broken builds that they must catch."""

import random
from dataclasses import replace
from functools import partial

import pytest

from tests.simulation.faults.plan import Fault, Plan, checkpointing, filling_disks, targeted
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.zoo import BUGS


@pytest.mark.slow
def test_checkpoints_survive_crashes_and_damaged_states_are_replaced() -> None:
    """These worlds keep every invariant, and between them take each rare step of a state's life."""
    steps = {"manifests checked", "state_verified", "damage_found", "states refused", "snapshot_installed"}
    assert_passes_with({*steps, "state_compacted"}, checkpointing, first_seed=8, seeds_min=2)


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant", "first_seed"),
    [
        ("checkpoint_not_synced", "checkpoint", 1),
        ("old_checkpoint_released_early", "retained pages", 3),
        ("opened_without_retaining", "retained pages", 1),
        ("root_read_after_the_sync", "checkpoint", 1),
        ("log_compacted_before_the_manifest", "log compaction", 1),
        ("directory_not_synced_at_start", "retained pages", 9),
        ("refusal_not_stored", "refused state", 2),
        ("snapshot_never_releases", "retained bytes", 2),
        ("log_not_offered", "liveness", 33),
    ],
)
def test_a_broken_checkpoint_is_caught(bug: str, invariant: str, first_seed: int) -> None:
    """Each deliberate bug in checkpoints violates the expected invariant within a few seeds."""
    assert_caught(bug, checkpointing, by=invariant, first_seed=first_seed)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_database_that_was_damaged_all_over_is_not_opened() -> None:
    """A node comes back to 200 flipped bits. Only a build that skips the verification opens the file."""

    def draw(seed: int) -> Plan:
        plan, bits = checkpointing(seed), random.Random(seed)
        crash = Fault(2_000, "crash", plan.flips_node, for_ms=500, how="kill")
        flips = [Fault(2_100, "flip", plan.flips_node, how="database", number=bits.getrandbits(30)) for _ in range(200)]
        return replace(plan, faults=(crash, *flips))

    plan = assert_caught("served_before_verification", draw, by="unverified state")
    assert_passes_with({"snapshot_installed"}, draw, first_seed=plan.seed)


@pytest.mark.slow
@pytest.mark.interpreted
def test_stream_outlasts_the_checkpoints_of_its_sender() -> None:
    """A world in which a stream without its own reference loses its pages passes with that reference."""
    draw = partial(targeted, name="busy senders")
    plan = assert_caught("stream_retains_nothing", draw, by="streamed pages", first_seed=2)
    assert_passes_with({"snapshot_installed"}, draw, first_seed=plan.seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "events"),
    [
        ("no room", {"intact states discarded", "fault at split step: receiving", "fault: crash at write"}),
        ("no room for repairs", {"damaged states discarded"}),
    ],
)
def test_states_are_discarded_and_nothing_is_lost(plan: str, events: set[str]) -> None:
    """Every invariant holds, although the sender dies midway and the receiver crashes."""
    assert_passes_with(events, partial(targeted, name=plan))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant", "first_seed"),
    [
        ("acknowledges_after_discard", "state on a quorum", 1),
        ("discard_not_stored", "discarded state", 1),
        ("discard_trusts_the_sender", "last copies", 3),
        ("never_discards", "convergence", 3),
    ],
)
def test_a_broken_discard_is_caught(bug: str, invariant: str, first_seed: int) -> None:
    """Each deliberate bug violates the expected invariant within a few seeds."""
    assert_caught(bug, partial(targeted, name=BUGS[bug].habitat), by=invariant, first_seed=first_seed)


@pytest.mark.slow
def test_a_refusal_counts_if_it_outlives_its_failed_sync() -> None:
    """The refused state is later discarded by the rules for damaged states, and not by those for intact ones."""

    def draw(seed: int) -> Plan:
        plan = targeted(seed, "no room for repairs")
        refusal = plan.faults[0]
        return replace(plan, faults=(Fault(refusal.at_ms - 1, "failed manifest sync", refusal.node), refusal))

    assert "states refused" not in assert_passes_with({"damaged states discarded"}, draw)


@pytest.mark.slow
def test_replicas_continue_from_checkpoints_inside_an_entry() -> None:
    """Replicas stay equal when they restart from such a checkpoint, or receive it as a snapshot."""
    events = {"restarts inside an entry", "snapshots inside an entry"}
    assert_passes_with(events, partial(targeted, name="interrupted entries"), first_seed=3)


@pytest.mark.slow
@pytest.mark.interpreted
def test_repeating_a_part_of_an_entry_is_caught() -> None:
    """A replica that ignores the stored progress of an entry ends up with another state."""
    assert_caught(
        "entry_progress_ignored", partial(targeted, name="interrupted entries"), by="state hashes", first_seed=3
    )


@pytest.mark.slow
def test_full_disks_recover_from_a_large_delete() -> None:
    """A large scattered delete always leaves space for a checkpoint, and writes resume once all keys are deleted."""
    events = {"small disks: OOM", "small disks: large deletes", "small disks: recoveries"}
    assert_passes_with(events, partial(filling_disks, workload="large calls"))


@pytest.mark.long
@pytest.mark.interpreted
def test_applying_without_space_for_a_checkpoint_is_caught() -> None:
    """A replica that never pauses fills its disk with copied pages."""
    assert_caught(
        "never_pauses_for_a_checkpoint", partial(filling_disks, workload="large calls"), by="checkpoint space"
    )
