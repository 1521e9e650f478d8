"""Groups that quiesce, under all faults of the simulator."""

import pytest

from tests.simulation.faults.plan import with_quiescing
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import plan_with


@pytest.mark.slow
def test_quiescing_breaks_no_promise() -> None:
    """Seeds in which both leaders and followers quiesce violate no invariant."""
    ticks = {"quiesced ticks of leaders": 51, "quiesced ticks of followers": 51}
    assert_passes_with(ticks, lambda seed: with_quiescing(plan_with(seed)), seeds_min=2)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.long
def test_staying_quiesced_through_a_partition_is_caught() -> None:
    """The checker catches a build whose replicas stay quiesced while they are cut off."""
    assert_caught("quiesced_through_silence", lambda seed: with_quiescing(plan_with(seed)), by="quiesced too long")
