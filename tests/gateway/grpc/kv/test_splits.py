"""What gRPC clients see of a shard split, also at a node whose shard map has not caught up with it."""

from typing import Any

import pytest

from raftcache.gateway.gateway import GatewaySettings
from raftcache.ids import ShardId
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, types_pb2
from tests.framework.gateway.caller import Caller, get_item, put_item
from tests.framework.gateway.memory_node import MemoryNode
from tests.framework.gateway.pipeline_client import Client

PARENT, LOWER, UPPER = ShardId(1), ShardId(2), ShardId(3)
MIDDLE = 8192
LOW_KEY, HIGH_KEY = b"bar", b"foo"
assert slot_of(LOW_KEY) < MIDDLE <= slot_of(HIGH_KEY)
BOTH_MAPS = pytest.mark.parametrize("map_lags", [False, True])


def increment(key: bytes = LOW_KEY, **fields: Any) -> kv_pb2.Operation:
    return kv_pb2.Operation(increment=kv_pb2.IncrementRequest(key=key, delta=1, **fields))


def stamp(session: int, sequence: int) -> types_pb2.SessionStamp:
    return types_pb2.SessionStamp(session=session, sequence=sequence, first_unacked=1)


def open_session(caller: Caller) -> Any:
    return caller.reply("OpenSession", kv_pb2.OpenSessionRequest(key=LOW_KEY))


def counted(client: Client) -> list[int]:
    """Returns the results of a pipeline's increments in the order of sending. A failed one gives 0."""
    responses = sorted(client.received, key=lambda response: response.request_id)
    return [result.increment.value for response in responses for result in response.results]


@BOTH_MAPS
@pytest.mark.parametrize("applied", [0, 2])
def test_pipelined_writes_keep_their_order_through_a_split(map_lags: bool, applied: int) -> None:
    """Writes that the closed shard refuses are applied by its child, once, and before those that were sent later."""
    node = MemoryNode(shards=1)
    client = Client(node, gateway=node.gateway(GatewaySettings()))
    node.hold = True
    client.request(1, *[increment()] * 4)
    node.release(applied)
    node.split(PARENT, MIDDLE, map_lags=map_lags)
    client.request(2, increment(), increment())
    node.held.reverse()
    node.release(1)
    client.request(3, increment())
    while node.held:
        node.release()
    assert [1, 2, 3, 4, 5, 6, 7] == counted(client)


def test_write_in_a_childs_session_waits_for_earlier_writes() -> None:
    """A write in a session of the child does not overtake writes that still wait at the parent."""
    node = MemoryNode(shards=1)
    client = Client(node)
    node.hold = True
    client.request(1, increment(), increment())
    waiting, node.held, node.hold = node.held, [], False
    node.split(PARENT, MIDDLE)
    client.request(2, increment(stamp=stamp(open_session(Caller(node)).session, 1)))
    node.held = waiting
    node.release()
    assert [1, 2, 3] == counted(client)


@pytest.mark.parametrize("removed", [False, True])
def test_batch_of_puts_follows_two_splits(removed: bool) -> None:
    """A batch of puts that is sent by a map two splits old succeeds, and the last put of each key wins."""
    caller = Caller(node := MemoryNode(shards=1))
    node.split(PARENT, MIDDLE, map_lags=True)
    node.split(LOWER, 100, map_lags=True)
    if removed:
        del node.machines[PARENT]
    results = caller.batch(*[put_item(key, b"%d" % number) for number in range(3) for key in (LOW_KEY, HIGH_KEY)])
    assert [(5, 1), (3, 1), (5, 2), (3, 2), (5, 3), (3, 3)] == [
        (result.put.header.shard, result.put.header.revision) for result in results
    ]
    assert [b"2", b"2"] == [result.get.entry.value for result in caller.batch(get_item(LOW_KEY), get_item(HIGH_KEY))]


@BOTH_MAPS
def test_repeated_puts_of_a_session_go_to_the_closed_shard(map_lags: bool) -> None:
    """Puts that the parent has applied get their first responses, and the others get a definite WRONG_SHARD."""
    caller = Caller(node := MemoryNode(shards=1))
    session = open_session(caller).session
    puts = [put_item(LOW_KEY, b"v") for _ in range(4)]
    for sequence, put in enumerate(puts, 1):
        put.put.stamp.CopyFrom(stamp(session, sequence))
    caller.batch(*puts[:2])
    node.split(PARENT, MIDDLE, map_lags=map_lags)
    results = caller.batch(*puts)
    assert [1, 2] == [result.put.header.revision for result in results[:2]]
    refused = [*results[2:], *caller.batch(*puts[2:])]
    assert {("WRONG_SHARD", True)} == {(result.error.reason, result.error.definite) for result in refused}
    assert 2 == caller.get(LOW_KEY).entry.version


@BOTH_MAPS
def test_session_by_key_opens_in_the_child(map_lags: bool) -> None:
    """OpenSession with a key follows a split. With the id of the closed shard it gets WRONG_SHARD."""
    caller = Caller(node := MemoryNode(shards=1))
    node.split(PARENT, MIDDLE, map_lags=map_lags)
    assert "WRONG_SHARD" == caller.refused("OpenSession", kv_pb2.OpenSessionRequest(shard=PARENT))
    assert LOWER == open_session(caller).header.shard
