"""What gRPC clients see of a shard split, also at a node whose shard map has not caught up with it."""

from typing import Any

import pytest

from raftcache.gateway.gateway import GatewaySettings
from raftcache.model.ids import ShardId
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, types_pb2
from tests.framework.gateway.caller import Caller, get_item, keys_in, pages_of, put_item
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


def test_session_of_a_closed_shard_can_be_closed() -> None:
    """CloseSession gets no error because its shard was split."""
    caller = Caller(node := MemoryNode(shards=1))
    session = open_session(caller).session
    node.split(PARENT, MIDDLE)
    caller.reply("CloseSession", kv_pb2.CloseSessionRequest(shard=PARENT, session=session))
    assert 0 == node.machines[PARENT].session_count


# --- Calls on ranges of keys ------------------------------------------------------------------------------------------

KEYS = [b"k%02d" % number for number in range(60)]


def loaded() -> Caller:
    """Returns a caller of a node with the shards 1 and 2, which hold `KEYS`."""
    caller = Caller(MemoryNode(shards=2))
    caller.batch(*[put_item(key, b"v") for key in KEYS])
    return caller


def split_twice(node: MemoryNode, *, map_lags: bool) -> None:
    """Splits shard 1 of two, and then its lower child. Shard 1 is removed unless the node's map still lists it."""
    node.split(PARENT, 4096, map_lags=map_lags)
    node.split(ShardId(3), 2048, map_lags=map_lags)
    if not map_lags:
        del node.machines[PARENT]


def scan(caller: Caller, **fields: Any) -> Any:
    return caller.reply("Scan", kv_pb2.ScanRequest(limit=3, **fields))


def delete_step(caller: Caller, token: bytes) -> Any:
    return caller.reply("DeleteRange", kv_pb2.DeleteRangeRequest(lo=b"k", limit=4, token=token))


@pytest.mark.slow
@BOTH_MAPS
@pytest.mark.parametrize("count_only", [False, True])
@pytest.mark.parametrize("shard", [None, PARENT])
def test_page_token_survives_two_splits(map_lags: bool, count_only: bool, shard: int | None) -> None:
    """A listing or count of all shards, or of the one that is split, finds each key once."""
    caller = loaded()
    pages = [scan(caller, count_only=count_only, shard=shard)]
    split_twice(caller.node, map_lags=map_lags)
    while token := pages[-1].next_page_token:
        pages.append(scan(caller, count_only=count_only, shard=shard, page_token=token))
    expected = [key for key in KEYS if shard is None or slot_of(key) < MIDDLE]
    assert len(expected) == sum(page.count for page in pages)
    assert ([] if count_only else expected) == keys_in(pages)


@pytest.mark.slow
@BOTH_MAPS
def test_scan_of_a_closed_shard_reads_its_children(map_lags: bool) -> None:
    """A client whose map still lists the closed shard gets the keys of its slots."""
    caller = loaded()
    caller.node.split(PARENT, 4096, map_lags=map_lags)
    assert [key for key in KEYS if slot_of(key) < MIDDLE] == keys_in(pages_of(caller, shard=PARENT, limit=7))


def test_token_from_a_node_with_a_newer_map_counts_no_key_twice() -> None:
    """A token that names the children makes a node wait for the split, also for a stale count."""
    caller = loaded()
    old_map = caller.node.owners
    caller.node.split(PARENT, 4096)
    pages = [scan(caller, count_only=True)]
    while token := pages[-1].next_page_token:
        caller.node.owners = old_map
        pages.append(scan(caller, count_only=True, page_token=token, consistency=types_pb2.CONSISTENCY_STALE))
    assert len(KEYS) == sum(page.count for page in pages)


def test_token_with_a_part_of_an_open_shard_is_refused() -> None:
    """Tokens of a cluster with other shards are invalid, and are not taken for news of a split."""
    counting, deleting = scan(loaded(), count_only=True).next_page_token, delete_step(loaded(), b"").next_token
    other = Caller(MemoryNode(shards=1))
    assert "INVALID_REQUEST" == other.refused("Scan", kv_pb2.ScanRequest(count_only=True, page_token=counting))
    assert "INVALID_REQUEST" == other.refused("DeleteRange", kv_pb2.DeleteRangeRequest(lo=b"k", token=deleting))


@pytest.mark.slow
@BOTH_MAPS
@pytest.mark.parametrize("steps_before", [0, 1, 3])
def test_range_delete_survives_two_splits(map_lags: bool, steps_before: int) -> None:
    """All keys from before the first call are deleted and counted, and those created in the children stay."""
    caller = loaded()
    steps = [kv_pb2.DeleteRangeResponse()]
    for _ in range(steps_before):
        steps.append(delete_step(caller, steps[-1].next_token))
    split_twice(caller.node, map_lags=map_lags)
    steps.append(delete_step(caller, steps[-1].next_token))
    later = [key + b"+" for key in KEYS]
    caller.batch(*[put_item(key, b"v") for key in later])
    while token := steps[-1].next_token:
        steps.append(delete_step(caller, token))
    assert (len(KEYS), later) == (sum(step.deleted for step in steps), keys_in(pages_of(caller)))


def test_split_between_the_listing_and_the_delete_of_a_step_misses_no_key() -> None:
    """A step whose delete the closed shard refuses begins again at the children."""
    caller = loaded()
    node, token = caller.node, delete_step(caller, b"").next_token

    def split_before_delete(request: Any) -> None:
        if request.operation.writes() and node.machines[PARENT].is_open:
            node.split(PARENT, 4096, map_lags=True)

    node.fail = split_before_delete
    while token := delete_step(caller, token).next_token:
        pass
    assert [] == keys_in(pages_of(caller))


def test_random_key_follows_a_split() -> None:
    """The only key is found at a node whose map lists the closed shard."""
    caller = Caller(node := MemoryNode(shards=1))
    caller.put(HIGH_KEY, b"v")
    node.split(PARENT, MIDDLE, map_lags=True)
    assert kv_pb2.RandomKeyResponse(key=HIGH_KEY) == caller.reply("RandomKey", kv_pb2.RandomKeyRequest())
