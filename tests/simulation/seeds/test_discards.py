"""Worlds in which no node has room for two states; and the broken builds that they must catch."""

from functools import partial

import pytest

from tests.simulation.faults.plan import targeted
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.zoo import BUGS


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
