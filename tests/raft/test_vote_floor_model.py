"""The model check of vote floors and log repair, and the broken builds that it must refute."""

import pytest

from tests.framework.raft.vote_floor_model import Violation, explore, repair_all
from tests.simulation.zoo import broken


@pytest.mark.parametrize(
    ("replicas", "entries_by_term"),
    [
        (3, (1, 1)),
        pytest.param(3, (2, 2), marks=pytest.mark.long),
        pytest.param(3, (1, 1, 1), marks=pytest.mark.long),
        pytest.param(5, (1, 1), marks=pytest.mark.long),
    ],
)
def test_no_damage_makes_a_leader_lack_what_is_committed(replicas: int, entries_by_term: tuple[int, ...]) -> None:
    """Nor does a replica commit anything else."""
    groups, steps = explore(replicas=replicas, entries_by_term=entries_by_term)
    assert groups > 400
    assert steps > 1_000


@pytest.mark.slow
@pytest.mark.parametrize("entries_by_term", [(1, 1, 1), pytest.param((2, 1, 1), marks=pytest.mark.long)])
def test_damage_at_different_places_ends_in_an_election(entries_by_term: tuple[int, ...]) -> None:
    """Damage at the same place does not."""
    elected, stopped = repair_all(entries_by_term=entries_by_term)
    assert elected > stopped > 0


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("incomplete_log_votes_freely", "leader completeness"),
        ("incomplete_log_campaigns", "leader completeness"),
        ("incomplete_log_trusts_heartbeat", "state machine safety"),
        ("sound_log_refilled", "state machine safety"),
        ("log_adopted_in_the_same_term", "state machine safety"),
        ("floor_lowered_by_anybody", "leader completeness"),
        ("floor_forgotten_early", "state machine safety"),
    ],
)
def test_each_part_of_the_rule_is_needed(bug: str, invariant: str) -> None:
    """Without it the search finds a way to a violation."""
    with broken(bug), pytest.raises(Violation, match=invariant):
        explore(replicas=3, entries_by_term=(1, 1, 1))


@pytest.mark.slow
@pytest.mark.interpreted
def test_vote_floors_without_repair_deadlock() -> None:
    """Every entry is sound somewhere, and nobody is elected."""
    with broken("no_log_refill"), pytest.raises(Violation, match="recovery"):
        repair_all(entries_by_term=(1, 1))
