"""The simulator's tolerance phase: a node is killed whenever the status says that one may fail."""

import pytest

from tests.simulation.faults.plan import FIRST_FRESH_SEED, LASTING_FAULTS, draw_plan, impaired
from tests.simulation.run import run
from tests.simulation.search import assert_caught
from tests.simulation.zoo import BUGS


@pytest.mark.slow
@pytest.mark.parametrize("fault", LASTING_FAULTS)
def test_status_claims_a_tolerance_only_without_a_fault(fault: str) -> None:
    """Each lasting fault costs three nodes their tolerance, and without one they survive the kill.

    This checks the guarantee that the cluster survives the failures that its status says it tolerates.
    """
    verdict = run(1, impaired(1, fault))
    assert [] == verdict.problems
    assert f"{'tolerance tested' if fault == 'none' else 'no tolerance claimed'}: {fault}" in verdict.tally


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("name", ["stuck_follower_counted", "broken_link_ignored"])
def test_a_false_tolerance_is_caught(name: str) -> None:
    """The kill stops a shard of a build that counts voters on which it cannot rely."""
    assert_caught(name, lambda seed: impaired(seed, BUGS[name].habitat), by="failure tolerance", first_seed=0)


def test_fresh_seeds_draw_every_lasting_fault() -> None:
    """Ordinary random runs include the tolerance phase."""
    assert {"", *LASTING_FAULTS} == {draw_plan(FIRST_FRESH_SEED + each).lasting_fault for each in range(100)}


@pytest.mark.slow
def test_no_sync_escapes_a_hanging_disk() -> None:
    """The simulator cannot hold up a sync that runs on the event loop."""
    plans = [draw_plan(FIRST_FRESH_SEED + each) for each in range(1_000)]
    hanging = [plan for plan in plans if "hanging disk" in (plan.lasting_fault, plan.degraded)]
    assert {-1} == {plan.settings.storage.sync_inline_below_us for plan in hanging}
