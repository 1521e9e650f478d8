"""Reads at followers, cold pages and pipelines under the simulator's faults, and the broken builds that it must catch."""

from dataclasses import replace

import pytest

from tests.simulation.faults.plan import Plan, reading_at_followers, reading_cold_pages
from tests.simulation.search import assert_caught, assert_passes_with


@pytest.mark.slow
def test_followers_serve_reads_and_none_is_stale() -> None:
    """Followers serve many reads and redirect some while leaders and members change, and no invariant is violated."""
    assert_passes_with({"reads served by followers": 101, "reads redirected to the leader": 1}, reading_at_followers)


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
    assert_caught(bug, reading_at_followers, by=invariant)


@pytest.mark.slow
def test_waiting_for_pages_keeps_order_and_linearizability() -> None:
    """Reads, entries and flushes wait for pages while leaders and members change, and no invariant is violated."""
    assert_passes_with(
        {"pages prefetched": 200, "pipelined reads compared": 20, "pipelined reads repeated": 1}, reading_cold_pages
    )


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [("pipelined_read_passes_parked_one", "pipelined reads"), ("read_passes_parked_entry", "stale read")],
)
def test_broken_parking_is_caught(bug: str, invariant: str) -> None:
    """Each deliberate bug in the waiting for pages violates the expected invariant."""
    assert_caught(bug, reading_cold_pages, by=invariant)


def pipelining(seed: int) -> Plan:
    """Returns a plan with two pipelines, in which leaders and members change."""
    return replace(reading_at_followers(seed, 4_000), clients=0, pipelines=2, pipeline_window=8)


@pytest.mark.slow
def test_pipelined_writes_keep_their_order() -> None:
    """The shard holds back writes in a session, the gateway repeats those without one, and no invariant is violated."""
    assert_passes_with(["writes refused before their predecessor", "pipelined writes repeated"], pipelining)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_shard_that_ignores_predecessors_is_caught() -> None:
    """Its writes get revisions out of order."""
    assert_caught("predecessor_ignored", pipelining, by="pipelined writes")
