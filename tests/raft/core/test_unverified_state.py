"""A replica whose stored state is still being checked: it votes and acknowledges, but does nothing that needs a state."""

import pytest

from raftcache.catalog.changes.membership import learner_lag
from raftcache.errors import Unavailable
from raftcache.model.ids import NO_REPLICA, ReplicaId
from raftcache.raft.messages import AppendEntriesReply, Message, TimeoutNow, VoteReply
from raftcache.raft.progress import FollowerHealth
from raftcache.raft.ready import RaftRole
from tests.framework.raft.cluster import Cluster
from tests.framework.raft.memory_storage import entry
from tests.framework.raft.single_replica import TIMEOUT, Solo, append, ask_vote, heartbeat, of

VERIFYING = ReplicaId(3)


def with_verifying_follower() -> Cluster:
    """Returns a group led by replica 1, in which replica 3 has just restarted and has not responded since."""
    cluster = Cluster(3)
    cluster[1].call("campaign")
    cluster.settle()
    cluster[VERIFYING].crash()
    cluster[VERIFYING].restart(verifying=True)
    return cluster


def test_it_votes_and_acknowledges_but_neither_applies_nor_reads() -> None:
    """An unverified replica takes part in elections and commits, and hands out nothing for its state machine."""
    solo = Solo(applied=0, state_unverified=True)
    solo.step(ask_vote(2, (1, 1)))
    assert [True] == [reply.granted for reply in of(VoteReply, solo.turn())]
    solo.step(append(2, (1, 1), [entry(2, 2)], commit=2))
    assert [(2, False)] == [(reply.index, reply.rejected) for reply in of(AppendEntriesReply, solo.turn())]
    assert (2, 0) == (solo.raft.commit, solo.raft.applied)
    with pytest.raises(Unavailable):
        solo.raft.read_index(1)


def test_it_neither_campaigns_nor_asks_for_a_snapshot() -> None:
    """An unverified replica asks for no snapshot, and forgets a silent leader without campaigning."""
    solo, sent = Solo(applied=0, state_unverified=True), list[Message]()
    solo.step(heartbeat(2))
    solo.turn()
    for _ in range(3 * TIMEOUT):
        solo.tick()
        sent += solo.turn()
    assert ([], RaftRole.FOLLOWER, NO_REPLICA) == (sent, solo.raft.role, solo.raft.leader)


def test_transfer_to_it_ends_without_a_tick() -> None:
    """A leader transfer to an unverified replica ends after one round trip, so writes do not wait for a timeout."""
    cluster, sent = with_verifying_follower(), list[Message]()
    cluster.watchers.append(sent.append)
    cluster[1].call("transfer_leadership", VERIFYING)
    cluster.settle()
    assert 1 == len(of(TimeoutNow, sent))
    assert (RaftRole.LEADER, NO_REPLICA) == (cluster[1].raft.role, cluster[1].raft.lead_transferee)
    cluster.propose(1, b"write")
    assert [b"write"] == cluster[1].data()


def test_leader_passes_it_over_until_it_is_verified() -> None:
    """An unverified follower is no target for a transfer and keeps its group awake, until its first heartbeat after."""
    cluster = with_verifying_follower()
    leader = cluster[1].raft
    cluster.tick()
    assert (False, False, FollowerHealth.VERIFYING) == (
        leader.is_transfer_candidate(VERIFYING),
        leader.may_quiesce(0),
        leader.health_of(VERIFYING),
    )
    cluster[VERIFYING].crash()
    cluster[VERIFYING].restart()
    cluster.tick()
    assert (True, True) == (leader.is_transfer_candidate(VERIFYING), leader.may_quiesce(0))


def test_learner_is_not_promoted_while_it_is_verifying() -> None:
    """A learner that has the whole log still waits for its promotion until it can use its state."""
    cluster = Cluster(2, learners=[VERIFYING])
    cluster[1].call("campaign")
    cluster.settle()
    assert "" == learner_lag(cluster[1].raft, VERIFYING, 0)
    cluster[VERIFYING].crash()
    cluster[VERIFYING].restart(verifying=True)
    cluster.tick()
    assert "learner 3 to verify its state" == learner_lag(cluster[1].raft, VERIFYING, 0)
