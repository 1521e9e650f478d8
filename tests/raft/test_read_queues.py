"""The queues behind ReadIndex, and the messages that they make."""

import pytest

from raftcache.errors import Overloaded
from raftcache.model.ids import NO_REPLICA, Index, ReplicaId
from raftcache.raft.messages import ReadIndexReply, ReadIndexRequest
from raftcache.raft.reads import ForwardedReads, ReadQueue
from tests.framework.raft.single_replica import TIMEOUT, Solo, heartbeat, of
from tests.framework.settings import raft_config


def test_reads_of_one_turn_share_a_round() -> None:
    """One position confirms all reads that waited when it was opened, and no later one."""
    queue = ReadQueue()
    queue.add(NO_REPLICA, 1)
    queue.add(ReplicaId(2), 7)
    first = queue.open_round(index=Index(10), now_ns=0)
    queue.add(NO_REPLICA, 2)
    second = queue.open_round(index=Index(11), now_ns=0)
    rounds = queue.confirm(first)
    assert [(Index(10), [1, 7])] == [(r.index, [read.context for read in r.reads]) for r in rounds]
    assert (second, True) == (queue.position, queue.pending)
    assert 1 == len(queue)


def test_later_position_confirms_all_earlier_rounds() -> None:
    """Confirming a round of reads confirms all earlier rounds too."""
    queue = ReadQueue()
    for context in range(3):
        queue.add(NO_REPLICA, context)
        queue.open_round(index=Index(context), now_ns=0)
    assert [0, 1, 2] == [r.index for r in queue.confirm(3)]
    assert (0, False) == (len(queue), queue.pending)


def test_position_is_never_used_twice() -> None:
    """Dropping the queue, as with every change of role, does not bring positions back."""
    queue = ReadQueue()
    queue.add(NO_REPLICA, 1)
    before = queue.open_round(index=Index(1), now_ns=0)
    queue.drop()
    queue.add(NO_REPLICA, 1)
    assert before < queue.open_round(index=Index(1), now_ns=0)


def test_dropping_names_the_own_reads_in_order() -> None:
    """`drop` returns the contexts of the local reads in order, and leaves out those of followers."""
    queue = ReadQueue()
    queue.add(NO_REPLICA, 1)
    queue.add(ReplicaId(3), 99)
    queue.open_round(index=Index(1), now_ns=0)
    queue.add(NO_REPLICA, 2)
    assert [1, 2] == queue.drop()
    assert (0, False) == (len(queue), queue.waiting)


def test_forwarded_reads_are_answered_by_position() -> None:
    """A response completes the forwarded reads of its position once, and one with an unknown position completes
    none.
    """
    reads = ForwardedReads(first_position=1_000)
    reads.add(1)
    reads.add(2)
    first = reads.open_batch(tick=0)
    reads.add(3)
    second = reads.open_batch(tick=0)
    assert [] == reads.on_reply(1)
    assert [3] == reads.on_reply(second)
    assert [1, 2] == reads.on_reply(first)
    assert [] == reads.on_reply(first)
    assert 0 == len(reads)


def test_forwarded_reads_expire() -> None:
    """A request that is not answered in time is given up; younger ones wait on."""
    reads = ForwardedReads(first_position=0)
    reads.add(1)
    reads.open_batch(tick=5)
    reads.add(2)
    reads.open_batch(tick=6)
    assert [] == reads.expire(sent_before=5)
    assert [1] == reads.expire(sent_before=6)
    assert [2] == reads.drop()


def test_followers_reads_share_one_request_and_expire_unanswered() -> None:
    """A follower's reads of one `Ready` share one request, and are dropped if no response comes."""
    solo = Solo()
    solo.step(heartbeat(1))
    solo.raft.read_index(1)
    solo.raft.read_index(2)
    request = of(ReadIndexRequest, solo.take().messages)
    assert 1 == len(request)
    assert request[0].context > 2, "a position, not what the user passed in"
    reply = ReadIndexReply(ReplicaId(1), ReplicaId(2), solo.raft.term, request[0].context, Index(5))
    solo.step(reply)
    solo.step(reply)
    assert [(1, 5), (2, 5)] == [(read.context, read.index) for read in solo.take().read_states]
    solo.raft.read_index(3)
    solo.take()
    dropped: list[int] = []
    for _ in range(TIMEOUT + 1):
        solo.step(heartbeat(1))
        solo.tick()
        dropped += solo.take().reads_dropped
    assert [3] == dropped


def test_pending_reads_are_bounded() -> None:
    """At the limit a read is refused, definitely."""
    solo = Solo(settings=raft_config(ReplicaId(1), reads_pending_max=2))
    solo.lead()
    solo.raft.read_index(1)
    solo.raft.read_index(2)
    with pytest.raises(Overloaded):
        solo.raft.read_index(3)
