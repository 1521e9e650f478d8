"""`Fanout` drives the rounds of a call that asks several shards."""

from unittest.mock import Mock

from raftcache.auth.login import Login
from raftcache.gateway.fanout import Fanout, Rounds
from raftcache.statemachine.operations import CountKeys
from tests.framework.gateway.memory_node import MemoryNode


def test_replies_have_the_order_of_their_round_however_they_arrive() -> None:
    """Calls pair replies with shards by position, so a range delete would take another shard's revision or keys."""
    node = MemoryNode(shards=3)
    node.hold = True
    policy = Mock(next_deadline_ns=lambda: 1 << 60, on_round_done=lambda proceed: proceed())
    policy.on_result.return_value = None

    def ask_all() -> Rounds[object]:
        replies = yield [(shard, CountKeys(0)) for shard in node.owners]
        return [reply.shard for reply in replies]

    Fanout(node.gateway(), Login(""), ask_all, policy).attempt()
    node.held.reverse()
    while node.held:
        node.release(1)
    policy.on_result.assert_called_once_with([1, 2, 3])
