"""Groups that quiesce, under all faults of the simulator."""

import pytest

from tests.simulation.faults.plan import with_quiescing
from tests.simulation.run import run
from tests.simulation.workloads.features import plan_with
from tests.simulation.zoo import broken


@pytest.mark.slow
def test_quiescing_breaks_no_promise() -> None:
    """Seeds in which both leaders and followers quiesce violate no invariant."""
    verdicts = [run(seed, with_quiescing(plan_with(seed))) for seed in (1, 3)]
    assert [] == [problem for verdict in verdicts for problem in verdict.problems]
    for role in ("leaders", "followers"):
        assert 50 < sum(verdict.tally.get(f"quiesced ticks of {role}", 0) for verdict in verdicts)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.long
def test_staying_quiesced_through_a_partition_is_caught() -> None:
    """The checker catches a build whose replicas stay quiesced while they are cut off."""
    with broken("quiesced_through_silence"):
        problems = (each for seed in range(1, 40) for each in run(seed, with_quiescing(plan_with(seed))).problems)
        assert "quiesced too long" == next(problems).kind
