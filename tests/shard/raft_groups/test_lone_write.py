"""The thread hops and turns that a write needs while no other request waits."""

from collections.abc import Callable
from functools import partial

import pytest

from raftcache.errors import Overloaded
from raftcache.raft.messages import AppendEntriesReply
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.operations import Get, Operation, Put
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.simulation.zoo import broken


@pytest.mark.slow
@pytest.mark.parametrize(
    ("waiting", "in_thread"), [([Put(b"a", b"")], False), ([Put(b"a", b"")] * 2, True), ([Get(b"a")], True)]
)
def test_follower_syncs_inline_beside_one_forwarded_write(waiting: list[Operation], in_thread: bool) -> None:
    """A read or a second write still keeps the sync off the event loop."""
    nodes = InProcessCluster(3)
    leader, follower = nodes.make_leader(nodes[1]), nodes[2]
    follower.forward_all_reads()
    nodes.lose_answers = lambda call: call.kind == FORWARD.number
    for operation in waiting:
        nodes.ask(follower, operation)
    follower.scheduler.hold = True
    nodes.put(leader, b"k")
    assert in_thread == follower.engine.log.syncing


def test_only_the_acknowledgement_that_commits_takes_a_turn() -> None:
    """The leader records the second follower's progress without a turn."""
    nodes = InProcessCluster(3)
    leader = nodes.make_leader(nodes[1])
    nodes.isolate(leader)
    write, raft, turns = nodes.put(leader, b"k"), leader.replica().raft, []
    for follower in (nodes[2], nodes[3]):
        reply = AppendEntriesReply(raft.id, follower.replica().replica_id, raft.term, raft.last_index)
        leader.engine.on_messages(follower.node, [(SHARD, reply)])
        turns.append(len(leader.scheduler.soon))
        nodes.run()
    assert [1, 0] == turns
    assert {write.reply.index} == {progress.match for progress in raft.progress.values()}


@pytest.mark.slow
def test_follower_whose_disk_has_hung_syncs_in_a_thread() -> None:
    """A second hang on the event loop would stop the node's heartbeats."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    follower, latency = nodes[2], nodes[2].engine.log.latency
    latency.on_started(follower.clock.monotonic_ns())
    follower.clock.advance_ns(nodes.settings.raft.election_timeout_ns)
    latency.on_finished(synced=True)
    follower.scheduler.hold = True
    nodes.put(follower, b"k")
    assert follower.engine.log.syncing


def test_forwarding_takes_no_turn_and_a_refusal_needs_no_tick() -> None:
    """The second write exceeds the node's limit, and nothing else would deliver its reply."""
    nodes = InProcessCluster(3, in_flight_requests_max=1)
    nodes.make_leader(nodes[1])
    nodes.put(nodes[2], b"k", run=False)
    assert not nodes[2].scheduler.soon
    refused = nodes.put(nodes[2], b"k", run=False)
    nodes[2].run_alone()
    assert [Overloaded] == [type(reply.result) for reply in refused.replies]


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "test", "failure"),
    [
        ("response_takes_no_turn", test_only_the_acknowledgement_that_commits_takes_a_turn, r"== \[0, 0\]"),
        ("refusal_takes_no_turn", test_forwarding_takes_no_turn_and_a_refusal_needs_no_tick, "Overloaded"),
        (
            "inline_sync_beside_a_read",
            partial(test_follower_syncs_inline_beside_one_forwarded_write, [Get(b"a")], in_thread=True),
            "syncing",
        ),
        ("inline_sync_after_a_hang", test_follower_whose_disk_has_hung_syncs_in_a_thread, "syncing"),
    ],
)
def test_build_that_saves_too_much_is_caught(bug: str, test: Callable[[], None], failure: str) -> None:
    """Each test above fails for a build that skips a needed turn or thread."""
    with broken(bug), pytest.raises(AssertionError, match=failure):
        test()
