"""Reads at followers under the simulator's faults, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.faults.plan import reading_at_followers
from tests.simulation.run import run
from tests.simulation.zoo import broken


@pytest.mark.slow
def test_followers_serve_reads_and_none_is_stale() -> None:
    """Followers serve many reads and redirect some while leaders and members change, and no invariant is violated."""
    verdict = run(1, reading_at_followers(1))
    assert [] == verdict.problems
    assert 100 < verdict.tally["reads served by followers"]
    assert 0 < verdict.tally["reads redirected to the leader"]


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("learner_is_half_a_quorum", "read without a quorum"),
        pytest.param("read_ignores_outgoing_voters", "read without a quorum", marks=pytest.mark.long),
        ("read_before_its_index_is_applied", "stale read"),
        ("read_joins_request_in_flight", "stale read"),
        ("follower_answered_before_first_commit", "read index too low"),
        pytest.param("read_index_commits_any_entry", "committed entries", marks=pytest.mark.long),
        pytest.param("follower_reads_without_asking", "stale read", marks=pytest.mark.long),
        ("follower_reads_by_log_time", "due key read"),
    ],
)
def test_a_broken_follower_read_is_caught(bug: str, invariant: str) -> None:
    """Each deliberate bug in reads at followers violates the expected invariant."""
    with broken(bug):
        found = next((each for seed in range(1, 40) for each in run(seed, reading_at_followers(seed)).problems), None)
    assert found is not None, f"{bug} survived"
    assert invariant == found.kind
