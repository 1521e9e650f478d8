"""Leases: what a leader may rely on without asking, and the promise of the voters that makes it so (thesis §6.4.1)."""

import pytest

from raftcache.ids import Index, Term
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.core import RaftConfig
from raftcache.raft.messages import Heartbeat, HeartbeatReply, ReadState, RequestVote, Role, TimeoutNow, VoteReply
from tests.framework.raft.cluster import ELECTION_TICKS, TICK_NS, Cluster, Shell, beat, ids, only

ONE, TWO, THREE = ids(1, 2, 3)
TIMEOUT_NS = ELECTION_TICKS * TICK_NS
LEASE_NS = 450_000_000
"""A tenth less than every voter promises: their clocks may be faster than the leader's."""


def answer(shell: Shell, *peers: int) -> int:
    """A round of heartbeats leaves, and these members answer it; when it left."""
    shell.tick()
    left_ns = shell.now_ns
    heartbeats = only(shell.run(), Heartbeat)
    shell.now_ns += TICK_NS // 2
    for heartbeat in heartbeats:
        if heartbeat.to in peers:
            shell.deliver(HeartbeatReply(shell.id, heartbeat.to, heartbeat.term, heartbeat.read_position))
    return left_ns


# --- Leaders ----------------------------------------------------------------------------------------------------------


def test_lease_begins_when_the_answered_round_left() -> None:
    """Not when the answers came: the voters may have answered right after that moment."""
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    assert shell.raft.lease_ends_ns() == 0
    left_ns = answer(shell, 2)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS
    answer(shell)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS, "nobody answered the second round"


def test_no_lease_outlasts_a_promise_whatever_the_settings() -> None:
    """Of the shortest to the longest timeouts that a node accepts, and with a voter's clock that is a tenth faster."""
    configs = [
        RaftConfig(ONE, election_timeout_ticks=ticks, tick_ns=tick_ms * 1_000_000)
        for ticks in (5, 10, 100)
        for tick_ms in (5, 100, 1_000)
    ]
    assert max(config.lease_ns for config in configs) * 1.1 < min(config.vote_embargo_ns for config in configs)


def test_lease_needs_a_majority_of_the_voters() -> None:
    """Learners have no vote to promise."""
    shell = Shell(1, voters=(1, 2, 3, 4, 5), learners=(6, 7)).become_leader(acknowledged_by=(2, 3))
    answer(shell, 2, 6, 7)
    assert shell.raft.lease_ends_ns() == 0
    left_ns = answer(shell, 3, 4)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS


def test_lease_needs_both_halves_of_a_joint_configuration() -> None:
    """Either half could elect a leader as soon as it has a majority of the other."""
    shell = Shell(1, learners=(4, 5)).become_leader(acknowledged_by=(2, 3))
    shell.call("propose_configuration", ConfigurationChange(add_voters=ids(4, 5), remove=ids(2, 3)))
    shell.run()
    answer(shell, 4, 5)
    assert shell.raft.lease_ends_ns() == 0
    left_ns = answer(shell, 2, 4)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS


def test_new_leader_has_no_lease_before_its_first_commit() -> None:
    """Until then its commit index may not cover what was acknowledged."""
    shell = Shell(1).become_leader()
    left_ns = answer(shell, 2, 3)
    assert shell.raft.lease_ends_ns() == 0
    shell.acknowledge(2)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS


def test_leader_transfer_ends_the_lease_for_the_term() -> None:
    """The TimeoutNow may arrive at any time, also when the leader transfer was given up long ago."""
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    answer(shell, 2, 3)
    shell.call("transfer_leadership", TWO)
    assert only(shell.run(), TimeoutNow)
    assert shell.raft.lease_ends_ns() == 0
    shell.call("transfer_leadership", ONE)
    answer(shell, 2, 3)
    assert shell.raft.lease_ends_ns() == 0


def test_deposed_leader_has_no_lease() -> None:
    """However recently a majority answered it."""
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    answer(shell, 2, 3)
    shell.deliver(beat(2, 1, 9))
    assert shell.raft.lease_ends_ns() == 0


def test_leader_that_checks_no_quorum_has_no_lease() -> None:
    """Its voters promise nothing."""
    shell = Shell(1, check_quorum=False).become_leader(acknowledged_by=(2, 3))
    answer(shell, 2, 3)
    assert shell.raft.lease_ends_ns() == 0


def test_read_by_lease_waits_for_all_that_is_committed() -> None:
    """A follower may have shown a client an entry that the leader has yet to apply."""
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    answer(shell, 2, 3)
    shell.apply_stalled = True
    committed = shell.propose()
    shell.acknowledge(2)
    assert shell.raft.applied < committed
    shell.raft.read_index(7, lease_at_ns=shell.now_ns)
    assert [ReadState(7, committed)] == shell.raft.ready().read_states


# --- Voters -----------------------------------------------------------------------------------------------------------


def granted(shell: Shell, term: int, *, pre: bool = False) -> bool:
    """Whether the replica votes for replica 3, whose log is longer."""
    replies = only(shell.deliver(RequestVote(shell.id, THREE, Term(term), Index(9), Term(9), pre=pre)), VoteReply)
    return any(reply.granted for reply in replies)


@pytest.mark.parametrize("pre", [False, True], ids=["vote", "pre-vote"])
def test_promise_lasts_by_the_clock_and_not_by_ticks(pre: bool) -> None:
    """After a stall ticks come close together, and count for less than their time."""
    shell = Shell(1)
    shell.deliver(beat(2, 1, 2))
    shell.raft.randomized_timeout_ticks = 3 * ELECTION_TICKS
    for _ in range(2 * ELECTION_TICKS):
        shell.call("tick")
    shell.now_ns += TIMEOUT_NS - 1
    assert not granted(shell, 3, pre=pre)
    shell.now_ns += 1
    assert granted(shell, 3, pre=pre)


def test_short_timeouts_are_spread_after_the_promise() -> None:
    """Otherwise all followers campaign when it ends, and a quarter of the elections are split."""
    drawn = {Shell(1, seed=seed, tick_ns=10_000_000).raft.randomized_timeout_ticks for seed in range(200)}
    assert set(range(50, 50 + ELECTION_TICKS)) == drawn


def test_restarted_voter_keeps_what_it_may_have_promised() -> None:
    """It does not remember when it last heard a leader: perhaps just before it ended."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.crash(2)
    cluster[2].restart(promised=True)
    assert not granted(cluster[2], 3)
    cluster[2].now_ns += TIMEOUT_NS
    assert granted(cluster[2], 3)


def test_new_term_does_not_end_the_promise() -> None:
    """Some late message brings a newer term; the leader of the old one may still read by its lease."""
    shell = Shell(1)
    shell.deliver(beat(2, 1, 2))
    shell.deliver(VoteReply(ONE, TWO, Term(5), granted=False))
    assert shell.raft.term == 5
    assert not granted(shell, 5)
    assert not granted(shell, 6)
    shell.now_ns += TIMEOUT_NS
    assert granted(shell, 6)


def test_voter_keeps_its_promise_to_itself() -> None:
    """Its own vote would be one of a majority like any other."""
    shell = Shell(1)
    shell.deliver(beat(2, 1, 2))
    for _ in range(3 * ELECTION_TICKS):
        shell.call("tick")
    assert shell.raft.role is Role.FOLLOWER
    shell.now_ns += TIMEOUT_NS
    shell.call("tick")
    assert shell.raft.role is Role.PRE_CANDIDATE
