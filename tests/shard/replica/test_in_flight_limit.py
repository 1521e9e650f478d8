"""More log entries and read-index rounds are in flight when the round trip is long, and only then."""

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.raft.messages import Heartbeat, ReadIndexRequest
from raftcache.shard.replica.in_flight_limit import BATCHES_MAX, PERIOD_NS, InFlightLimit
from raftcache.statemachine.operations import Get, GetResult, Operation, Put
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest, paused
from tests.simulation.zoo import broken


def begin(node: InProcessNode, operation: Operation) -> PendingRequest:
    """Submits a request and runs the node, but delivers no message."""
    asked = node.nodes.ask(node, operation, run=False)
    while node.scheduler.step():
        continue
    return asked


def after_round_trips(number: int, operation: Operation, round_trip_ms: float) -> InProcessNode:
    """Returns a node whose requests have taken `round_trip_ms` for two periods. Node 1 leads."""
    nodes = InProcessCluster(3, entry_bytes_max=4096)
    nodes.make_leader(nodes[1])
    for _ in range(12):
        nodes.tick()
        begin(nodes[number], operation)
        for node in nodes:
            node.clock.advance_ns(int(round_trip_ms * NS_PER_MS))
        nodes.run()
    nodes[number].network.sent.clear()
    return nodes[number]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("round_trip_ms", "value_bytes", "entries"), [(0, 1, 2), (3, 1, 6), (50, 1, BATCHES_MAX), (50, 4096, 2)]
)
def test_small_entries_in_flight_grow_with_the_round_trip(round_trip_ms: float, value_bytes: int, entries: int) -> None:
    """Writes that arrive one by one get their own entries up to the limit, which full entries do not raise."""
    leader = after_round_trips(1, Put(b"k", b"v"), round_trip_ms)
    writes = [begin(leader, Put(b"k", bytes(value_bytes))) for _ in range(40)]
    assert entries == leader.replica().raft.last_index - leader.replica().raft.commit
    leader.nodes.run()
    assert all(write.replies for write in writes)


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 3], ids=["leader", "follower"])
@pytest.mark.parametrize(("round_trip_ms", "rounds"), [(0, 1), (0.9, 1), (1, 4), (50, BATCHES_MAX)])
def test_rounds_in_flight_grow_with_the_round_trip(number: int, round_trip_ms: float, rounds: int) -> None:
    """Reads that arrive one by one get their own rounds up to the limit."""
    node = after_round_trips(number, Get(b"k"), round_trip_ms)
    reads = [begin(node, Get(b"k")) for _ in range(40)]
    sent = [type(message) for to, shard, message in node.network.sent if shard == SHARD and to != 3]
    assert [Heartbeat if number == 1 else ReadIndexRequest] * rounds == sent
    node.nodes.run()
    assert {GetResult} == {type(read.result) for read in reads}


def test_queueing_does_not_raise_the_limit() -> None:
    """One short round trip in each period keeps the limit low, however long the others take."""
    limit = InFlightLimit(batches_min=2, batches_per_ms=2)
    for number in range(100):
        now_ns = number * PERIOD_NS // 10
        limit.on_round_trip(began_ns=now_ns - (1 if number % 10 == 5 else 20) * NS_PER_MS, now_ns=now_ns)
        assert 2 == limit.batches


@pytest.mark.interpreted
def test_build_that_follows_queueing_is_caught() -> None:
    """The previous test fails for a limit that grows with the load."""
    with broken("queueing_raises_the_limit"), pytest.raises(AssertionError, match="batches"):
        test_queueing_does_not_raise_the_limit()


def test_later_round_sees_a_write_that_an_earlier_one_misses() -> None:
    """With two rounds in flight, the response to the first does not serve the second."""
    follower = after_round_trips(3, Get(b"k"), 50)
    nodes = follower.nodes
    first = begin(follower, Get(b"k"))
    nodes.deliver_mail()
    nodes[1].engine.turn()
    _, _, respond = nodes.mail.pop()
    assert nodes.put(nodes[1], b"k").replies
    second = begin(follower, Get(b"k"))
    respond(follower)
    nodes.run()
    assert first.reply.index + 1 == second.reply.index


@pytest.mark.interpreted
def test_build_that_confuses_rounds_is_caught() -> None:
    """The previous test fails for a follower that serves all rounds by the first response."""
    with broken("response_serves_later_rounds"), pytest.raises(AssertionError):
        test_later_round_sees_a_write_that_an_earlier_one_misses()


def test_one_short_round_trip_lowers_the_limit_at_once() -> None:
    """Only a rise waits for the end of a period."""
    limit, found = InFlightLimit(batches_min=2, batches_per_ms=2), []
    for now_ns, round_trip_ms in [(PERIOD_NS, 5), (2 * PERIOD_NS, 5), (2 * PERIOD_NS + 1, 1)]:
        limit.on_round_trip(began_ns=now_ns - round_trip_ms * NS_PER_MS, now_ns=now_ns)
        found.append(limit.batches)
    assert [2, 10, 2] == found


def test_leader_that_lags_in_applying_keeps_the_low_limit() -> None:
    """Committed entries no longer count as uncommitted bytes, so nothing else would bound them."""
    leader = after_round_trips(1, Put(b"k", b"v"), 50)
    nodes, writes = leader.nodes, leader.replica().writes
    for _ in range(3):
        begin(leader, Put(b"k", b"v"))
    nodes.put(leader, b"k", run=False)
    assert writes.can_propose()
    with paused(leader, lambda: True):
        nodes.run()
    assert not writes.can_propose()
