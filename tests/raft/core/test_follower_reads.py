"""Reads at followers: when a leader responds to a request for a read index at once, and what the follower commits."""

from dataclasses import replace

import pytest

from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.messages import (
    AppendEntries,
    Configuration,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    LogEntry,
    ReadIndexReply,
    ReadIndexRequest,
)
from raftcache.raft.ready import RaftRole, ReadState
from tests.framework.raft.cluster import Shell, beat, ids, only

ONE, TWO = ids(1, 2)
TERM = Term(2)


def ask(follower: Shell, context: int) -> int:
    """Starts a read at the follower, and returns the context of the request that it sends for it."""
    follower.read(context)
    (request,) = only(follower.run(), ReadIndexRequest)
    return request.context


@pytest.mark.parametrize("voters", [(1, 2), (1, 2, 3)])
def test_leader_responds_at_once_if_the_two_are_a_quorum(voters: tuple[int, ...]) -> None:
    """A leader that forms a majority with the follower sends it the commit index, and no heartbeat."""
    leader = Shell(1, voters=voters).become_leader(acknowledged_by=voters[1:])
    sent = leader.deliver(ReadIndexRequest(ONE, TWO, TERM, 7))
    assert [ReadIndexReply(TWO, ONE, TERM, 7, Index(2))] == sent


@pytest.mark.parametrize(
    ("voters", "outgoing", "asker"),
    [
        ((1, 2, 3), (), 6),
        ((1, 2, 3), (), 9),
        ((1, 2, 3, 4), (), 2),
        ((1, 2, 3, 4, 5), (), 2),
        ((1, 2, 3), (1, 4, 5), 2),
        ((1, 2, 3), (1, 4, 5), 4),
    ],
    ids=["learner", "no member", "four voters", "five voters", "new half", "old half"],
)
def test_leader_runs_a_round_unless_the_two_are_a_quorum(
    voters: tuple[int, ...], outgoing: tuple[int, ...], asker: int
) -> None:
    """A leader that forms no majority with the follower responds only after a round of heartbeats."""
    leader = Shell(1, voters=outgoing or voters, learners=(6,)).become_leader(acknowledged_by=(outgoing or voters)[1:])
    if outgoing:
        leader.call("propose_configuration", ConfigurationChange(add_voters=ids(2, 3), remove=ids(4, 5)))
        leader.run()
    assert Configuration(ids(*voters), ids(*outgoing)) == replace(leader.raft.configuration, learners=())
    sent = leader.deliver(ReadIndexRequest(ONE, ReplicaId(asker), TERM, 7))
    assert [] == only(sent, ReadIndexReply)
    for heartbeat in only(sent, Heartbeat):
        leader.step(HeartbeatReply(ONE, heartbeat.to, TERM, heartbeat.read_position))
    assert [ReadIndexReply(ReplicaId(asker), ONE, TERM, 7, Index(2))] == only(leader.run(), ReadIndexReply)


def test_leader_that_is_being_removed_does_not_count_itself() -> None:
    """A leader that its newest configuration leaves out forms no majority with one of two voters."""
    leader = Shell(1).become_leader(acknowledged_by=(2, 3))
    leader.call("propose_configuration", ConfigurationChange(remove=ids(1)))
    leader.run()
    assert [] == only(leader.deliver(ReadIndexRequest(ONE, TWO, TERM, 7)), ReadIndexReply)


def test_new_leader_responds_only_after_its_first_commit() -> None:
    """A follower's request waits until the leader has committed in its term, and then gets that index."""
    leader = Shell(1, log=(1, 1), term=1).become_leader()
    assert [] == only(leader.deliver(ReadIndexRequest(ONE, TWO, TERM, 7)), ReadIndexReply)
    position = only(leader.acknowledge(2), Heartbeat)[0].read_position
    sent = leader.deliver(HeartbeatReply(ONE, TWO, TERM, position))
    assert [ReadIndexReply(TWO, ONE, TERM, 7, Index(4))] == only(sent, ReadIndexReply)


@pytest.mark.parametrize(("term", "role"), [(1, RaftRole.LEADER), (3, RaftRole.FOLLOWER)])
def test_request_of_another_term_gets_no_read_index(term: int, role: RaftRole) -> None:
    """A leader ignores a request of an earlier term, and steps down at one of a later term."""
    leader = Shell(1).become_leader(acknowledged_by=(2, 3))
    sent = leader.deliver(ReadIndexRequest(ONE, TWO, Term(term), 7))
    assert ([], role) == (only(sent, ReadIndexReply), leader.raft.role)


def test_request_confirms_no_other_read_and_extends_no_lease() -> None:
    """A follower's request, which may be old, does not count as a response to the leader's own round."""
    leader = Shell(1).become_leader(acknowledged_by=(2, 3))
    leader.read(1)
    leader.run()
    lease_ns = leader.raft.lease_ends_ns()
    assert only(leader.deliver(ReadIndexRequest(ONE, TWO, TERM, 1 << 61)), ReadIndexReply)
    assert ([], lease_ns) == (leader.read_states, leader.raft.lease_ends_ns())


def test_later_read_does_not_join_a_request_in_flight() -> None:
    """A read that arrives after a request has left gets the read index and the time of a request of its own."""
    follower = Shell(1)
    follower.deliver(beat(2, 1, 2))
    first, second = ask(follower, 10), ask(follower, 11)
    follower.deliver(ReadIndexReply(ONE, TWO, TERM, first, Index(1), 500))
    assert [ReadState(10, Index(1), 500)] == follower.read_states
    follower.deliver(ReadIndexReply(ONE, TWO, TERM, second, Index(2), 600))
    assert [ReadState(11, Index(2), 600)] == follower.read_states[1:]


def test_read_index_commits_an_entry_of_the_leaders_term() -> None:
    """A follower that has the leader's entry at the read index commits it without waiting for a heartbeat."""
    follower = Shell(1, log=(1, 2, 2), term=2, checked=False)
    follower.deliver(beat(2, 1, 2))
    follower.deliver(ReadIndexReply(ONE, TWO, TERM, ask(follower, 10), Index(3)))
    assert 3 == follower.raft.commit


def test_read_index_does_not_commit_an_entry_of_another_term() -> None:
    """A follower with another leader's entry at the read index commits nothing until an append replaces that entry."""
    follower = Shell(1, log=(1, 1, 1), term=2, checked=False)
    follower.deliver(beat(2, 1, 2))
    follower.deliver(ReadIndexReply(ONE, TWO, TERM, ask(follower, 10), Index(3)))
    assert 1 == follower.raft.commit
    entries = [LogEntry(TERM, Index(index), EntryKind.EMPTY, b"") for index in (3, 4)]
    follower.deliver(AppendEntries(ONE, TWO, TERM, Index(2), Term(1), Index(1), entries))
    assert (3, [1, 2, 2]) == (follower.raft.commit, follower.terms())
