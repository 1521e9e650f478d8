"""Leader leases, and the vote embargo that makes them safe (thesis §6.4.1).

The vote embargo is the time after contact with a leader during which a voter grants no vote.
"""

import pytest

from raftcache.model.ids import Index, Term
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.messages import Heartbeat, HeartbeatReply, RequestVote, TimeoutNow, VoteReply
from raftcache.raft.ready import RaftRole, ReadState
from tests.framework.raft.cluster import ELECTION_TICKS, TICK_NS, Cluster, Shell, beat, ids, only
from tests.framework.settings import raft_config

ONE, TWO, THREE = ids(1, 2, 3)
TIMEOUT_NS = ELECTION_TICKS * TICK_NS
LEASE_NS = 450_000_000
"""The lease is 10 % shorter than the vote embargo, because a voter's clock may run faster than the leader's."""


def heartbeat_round(shell: Shell, *peers: int) -> int:
    """Sends a round of heartbeats, lets `peers` respond, and returns when the round was sent."""
    shell.tick()
    left_ns = shell.now_ns
    heartbeats = only(shell.run(), Heartbeat)
    shell.now_ns += TICK_NS // 2
    for heartbeat in heartbeats:
        if heartbeat.to in peers:
            shell.deliver(HeartbeatReply(shell.id, heartbeat.to, heartbeat.term, heartbeat.read_position))
    return left_ns


# --- Leaders ----------------------------------------------------------------------------------------------------------


def test_lease_begins_when_the_acknowledged_heartbeats_were_sent() -> None:
    """A lease counts from when the heartbeats were sent, not from when the responses arrived."""
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    assert shell.raft.lease_ends_ns() == 0
    left_ns = heartbeat_round(shell, 2)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS
    heartbeat_round(shell)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS, "nobody answered the second round"


def test_no_lease_outlasts_the_vote_embargo() -> None:
    """For all accepted timeouts, the lease ends before the vote embargo, even if a voter's clock runs 10 % fast."""
    configs = [
        raft_config(ONE, election_timeout_ticks=ticks, tick_ms=tick_ms)
        for ticks in (5, 10, 100)
        for tick_ms in (5, 100, 1_000)
    ]
    assert max(config.lease_ns for config in configs) * 1.1 < min(config.vote_embargo_ns for config in configs)


def test_lease_needs_a_majority_of_the_voters() -> None:
    """A lease needs heartbeat responses from a majority of the voters, and learners do not count."""
    shell = Shell(1, voters=(1, 2, 3, 4, 5), learners=(6, 7)).become_leader(acknowledged_by=(2, 3))
    heartbeat_round(shell, 2, 6, 7)
    assert shell.raft.lease_ends_ns() == 0
    left_ns = heartbeat_round(shell, 3, 4)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS


def test_lease_needs_both_halves_of_a_joint_configuration() -> None:
    """In a joint configuration, a lease needs a majority of both the incoming and the outgoing voters."""
    shell = Shell(1, learners=(4, 5)).become_leader(acknowledged_by=(2, 3))
    shell.call("propose_configuration", ConfigurationChange(add_voters=ids(4, 5), remove=ids(2, 3)))
    shell.run()
    heartbeat_round(shell, 4, 5)
    assert shell.raft.lease_ends_ns() == 0
    left_ns = heartbeat_round(shell, 2, 4)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS


def test_new_leader_has_no_lease_before_its_first_commit() -> None:
    """A new leader has no lease before its first commit, because its commit index may be behind until then."""
    shell = Shell(1).become_leader()
    left_ns = heartbeat_round(shell, 2, 3)
    assert shell.raft.lease_ends_ns() == 0
    shell.acknowledge(2)
    assert shell.raft.lease_ends_ns() == left_ns + LEASE_NS


def test_leader_transfer_ends_the_lease_for_the_term() -> None:
    """After sending `TimeoutNow`, a leader has no lease for the rest of its term, because the message may arrive at any
    time.
    """
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    heartbeat_round(shell, 2, 3)
    shell.call("transfer_leadership", TWO)
    assert only(shell.run(), TimeoutNow)
    assert shell.raft.lease_ends_ns() == 0
    shell.call("transfer_leadership", ONE)
    heartbeat_round(shell, 2, 3)
    assert shell.raft.lease_ends_ns() == 0


def test_deposed_leader_has_no_lease() -> None:
    """A leader that sees a newer term loses its lease at once."""
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    heartbeat_round(shell, 2, 3)
    shell.deliver(beat(2, 1, 9))
    assert shell.raft.lease_ends_ns() == 0


def test_leader_that_checks_no_quorum_has_no_lease() -> None:
    """With `check_quorum` off, a leader never has a lease."""
    shell = Shell(1, check_quorum=False).become_leader(acknowledged_by=(2, 3))
    heartbeat_round(shell, 2, 3)
    assert shell.raft.lease_ends_ns() == 0


def test_read_by_lease_waits_for_all_that_is_committed() -> None:
    """A lease read uses the commit index, not the applied index, because a follower may already have served those
    entries.
    """
    shell = Shell(1).become_leader(acknowledged_by=(2, 3))
    heartbeat_round(shell, 2, 3)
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
def test_vote_embargo_is_measured_by_the_clock_and_not_by_ticks(pre: bool) -> None:
    """A burst of ticks after a stall does not shorten the vote embargo."""
    shell = Shell(1)
    shell.deliver(beat(2, 1, 2))
    shell.raft.randomized_timeout_ticks = 3 * ELECTION_TICKS
    for _ in range(2 * ELECTION_TICKS):
        shell.call("tick")
    shell.now_ns += TIMEOUT_NS - 1
    assert not granted(shell, 3, pre=pre)
    shell.now_ns += 1
    assert granted(shell, 3, pre=pre)


def test_short_timeouts_are_spread_after_the_vote_embargo() -> None:
    """Election timeouts shorter than the vote embargo are spread out after its end, so that followers do not all
    campaign at once.
    """
    drawn = {Shell(1, seed=seed, tick_ms=10).raft.randomized_timeout_ticks for seed in range(200)}
    assert set(range(50, 50 + ELECTION_TICKS)) == drawn


def test_restarted_voter_observes_the_vote_embargo() -> None:
    """A restarted voter refuses votes for one election timeout, because it may have heard from a leader just before it
    stopped.
    """
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.crash(2)
    cluster[2].restart(promised=True)
    assert not granted(cluster[2], 3)
    cluster[2].now_ns += TIMEOUT_NS
    assert granted(cluster[2], 3)


def test_new_term_does_not_end_the_vote_embargo() -> None:
    """The vote embargo outlasts a change of term, because the old leader may still serve reads under its lease."""
    shell = Shell(1)
    shell.deliver(beat(2, 1, 2))
    shell.deliver(VoteReply(ONE, TWO, Term(5), granted=False))
    assert shell.raft.term == 5
    assert not granted(shell, 5)
    assert not granted(shell, 6)
    shell.now_ns += TIMEOUT_NS
    assert granted(shell, 6)


def test_voter_does_not_campaign_during_the_vote_embargo() -> None:
    """A follower does not campaign during its vote embargo, because its own vote would break it."""
    shell = Shell(1)
    shell.deliver(beat(2, 1, 2))
    for _ in range(3 * ELECTION_TICKS):
        shell.call("tick")
    assert shell.raft.role is RaftRole.FOLLOWER
    shell.now_ns += TIMEOUT_NS
    shell.call("tick")
    assert shell.raft.role is RaftRole.PRE_CANDIDATE
