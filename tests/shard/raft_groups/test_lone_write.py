"""The thread hops and turns that a write needs while no other request waits."""

import pytest

from raftcache.raft.messages import AppendEntriesReply
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.operations import Get, Operation, Put
from tests.framework.nodes.cluster import SHARD, InProcessCluster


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
