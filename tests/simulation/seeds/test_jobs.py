"""The planner and operators' jobs under the simulator's faults, and the broken builds that their invariants must catch."""

from functools import partial

import pytest

from tests.simulation.faults.plan import changing_replica_count, draw_plan, targeted
from tests.simulation.search import assert_caught, assert_passes_with


@pytest.mark.slow
def test_a_cluster_heals_and_balances_under_faults() -> None:
    """Short seeds with the balancer pass, and among them a healing job and a balancing job complete."""
    assert_passes_with(
        {"job: heal done", "job: balance done"}, partial(draw_plan, planner=True, safety_ms=2_000), first_seed=2
    )


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("empty_learner_promoted", "live voters"),
        ("hosts_ignored", "hosts"),
        ("catalog_not_healed", "healing"),
        ("balance_without_margin", "convergence"),
    ],
)
def test_each_invariant_catches_a_broken_build(name: str, invariant: str) -> None:
    """Each deliberate bug in healing or balancing violates the expected invariant within a few seeds."""
    assert_caught(name, partial(draw_plan, planner=True), by=invariant)


@pytest.mark.slow
@pytest.mark.long
def test_the_replica_count_goes_up_and_down_under_faults() -> None:
    """Seeds that change the replica count pass, and among them shards grow and shrink, and a change is reversed."""
    events = {"voters: 3 to 5", "voters: 5 to 3", "job: replica-count done", "job: replica-count cancelled"}
    assert_passes_with(events, partial(changing_replica_count, safety_ms=4_000))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.long
@pytest.mark.parametrize("name", ["voters_added_one_by_one", "shrinking_ignores_zones"])
def test_a_loss_of_failure_tolerance_is_caught(name: str) -> None:
    """Each deliberate bug in a change of the replica count violates the invariant within a few seeds."""
    assert_caught(name, changing_replica_count, by="failure tolerance")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["one sender", "failing sender"])
def test_a_leader_moves_to_its_sender(name: str) -> None:
    """The node that sends a shard's requests becomes its preferred leader, and no invariant is violated."""
    assert_passes_with({"sender preferred"}, partial(targeted, name=name))


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_flapping_leader_is_caught() -> None:
    """A balancer that ignores the senders takes the leadership back."""
    assert_caught("sender_not_kept", partial(targeted, name="one sender"), by="leader flaps")
