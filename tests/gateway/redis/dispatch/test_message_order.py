"""Scripts do not wait for an earlier PUBLISH, and subscribers still get a connection's messages in its order."""

import pytest

from raftcache.config.settings import RedisSection
from raftcache.errors import OutcomeUnknown
from raftcache.gateway.redis.rpcs import LEADER_CALL, PUBLISH
from raftcache.redis.runtime.leader_codec import decode_leader_call
from tests.framework.gateway.redis_servers import (
    BOTH_KINDS,
    COUNT,
    RedisServers,
    Wire,
    Words,
    assert_nothing_is_held,
    script,
)
from tests.framework.nodes.cluster import RecordedRpc

pytestmark = pytest.mark.slow


def publishing(*texts: int, keys: str = "k") -> Words:
    """Returns a script that publishes `texts` and returns the last count. Its source does not name the command."""
    calls = [f"n = redis.call('pub' .. 'lish', 'c', {text})" for text in texts]
    return script(f"local n {' '.join(calls)} return n", *keys.split())


def subscribed(servers: RedisServers) -> Wire:
    subscriber = servers.connect(servers.nodes.lead())
    subscriber.call("SUBSCRIBE c")
    return subscriber


def texts_at(subscriber: Wire, count: int) -> list[int]:
    return [int(message[2]) for message in subscriber.replies(count)]


def recorded_calls(servers: RedisServers, kind: int) -> list[RecordedRpc]:
    """Returns a list to which each later RPC of this kind is added."""
    calls: list[RecordedRpc] = []

    def record(call: RecordedRpc) -> bool:
        calls.extend([call] if call.kind == kind else [])
        return False

    servers.nodes.hold_calls = record
    return calls


def test_scripts_between_publishes_share_a_leader_call() -> None:
    """None waits for the PUBLISH before it, which waits for the script before that."""
    servers = RedisServers(kind="pinned")
    wire, calls = servers.connect(), recorded_calls(servers, LEADER_CALL.number)
    assert [40, 0] == wire.pipeline(*[script(COUNT, "n"), "PUBLISH c m"] * 40)[-2:]
    assert 1 == len(calls)


@BOTH_KINDS
@pytest.mark.parametrize("turn_us", [0, 10_000])
def test_the_messages_of_merged_scripts_keep_their_places(kind: str, turn_us: int) -> None:
    """The scripts have no, one or two keys, publish up to two messages, and may be part of a transaction."""
    servers = RedisServers(kind=kind, settings=RedisSection(turn_us=turn_us))
    subscriber = subscribed(servers)
    replies = servers.connect().pipeline(
        *[script(COUNT, "k"), "PUBLISH c 0", publishing(1, 2), "PUBLISH c 3", script(COUNT, "k"), publishing(4)],
        *["PUBLISH c 5", "MULTI", "INCR k", publishing(6), "PUBLISH c 7", "EXEC", publishing(8, keys="")],
        *["PUBLISH c 9", publishing(10, keys="k {k}2"), "PUBLISH c 11", publishing(12)],
    )
    assert list(range(13)) == texts_at(subscriber, 13)
    assert [[3, 1, 1], 1, 1, 1, 1, 1] == replies[-6:]
    subscriber.close()
    servers.tick()
    assert_nothing_is_held(servers)


@BOTH_KINDS
def test_a_publish_before_a_script_in_a_transaction_counts_remote_receivers(kind: str) -> None:
    """It runs at the leader, whose slot continues once the other nodes have responded."""
    servers = RedisServers(kind=kind)
    subscriber = servers.connect(next(node for node in servers.nodes if node is not servers.nodes.lead()))
    subscriber.call("SUBSCRIBE c")
    assert [1, 1] == servers.connect().pipeline("MULTI", "PUBLISH c 0", script(COUNT, "k"), "EXEC")[-1]
    assert [0] == texts_at(subscriber, 1)


def test_a_merged_call_asks_for_positions() -> None:
    """Two scripts of one pipeline share it."""
    servers = RedisServers(kind="pinned")
    calls = recorded_calls(servers, LEADER_CALL.number)
    servers.connect().pipeline(publishing(1), publishing(2))
    assert [True] == [decode_leader_call(call.payload, 0).caller.wants_positions for call in calls]


def test_consecutive_scripts_share_a_request_for_their_messages() -> None:
    """One request for each script would make a pipeline of publishing scripts slower."""
    servers = RedisServers(kind="pinned")
    subscriber, calls = subscribed(servers), recorded_calls(servers, PUBLISH.number)
    servers.connect().pipeline(*[publishing(number) for number in range(20)])
    assert list(range(20)) == texts_at(subscriber, 20)
    assert 1 == len([call for call in calls if call.target == servers.nodes.lead().node])


def test_the_messages_of_a_retried_call_keep_their_places() -> None:
    """The first response is lost, so the positions come from the result that the session has stored."""
    servers = RedisServers(kind="pinned")
    subscriber, wire, nodes = subscribed(servers), servers.connect(), servers.nodes
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    wire.send("INCR n", publishing(0), "PUBLISH c 1", publishing(2))
    servers.until(lambda: bool(nodes.held))
    nodes.hold_calls, call = lambda call: False, nodes.held.pop()
    call.answer(OutcomeUnknown("the connection has ended"))
    nodes.let_go(call)
    nodes.run()
    assert (b"1", []) == (servers.connect().call("GET n"), subscriber.unread)
    assert ([1, 1, 1, 1], [0, 1, 2]) == (wire.replies(4), texts_at(subscriber, 3))


@pytest.mark.parametrize("hangs_up", [False, True])
def test_a_scripts_message_waits_for_an_earlier_write_and_counts_as_memory(hangs_up: bool) -> None:
    """The script has committed in another slot, so its message is published even if its client goes away meanwhile."""
    servers = RedisServers(kind="sharded")
    subscriber, wire, nodes = subscribed(servers), servers.connect(), servers.nodes
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and b"HSET" in call.payload
    wire.send("HSET h f v", "PUBLISH c 0", script("redis.call('publish', 'c', string.rep(' ', 50000) .. 1)", "k"))
    servers.until(lambda: wire.connection.client.replies.finished_bytes > 0)
    assert ([], True) == (subscriber.unread, wire.connection.client.held_bytes > 50_000)
    if hangs_up:
        wire.close()
    nodes.hold_calls = lambda call: False
    nodes.let_go(nodes.held.pop())
    assert [0, 1] == texts_at(subscriber, 2)
    subscriber.close()
    servers.tick()
    assert_nothing_is_held(servers)


def test_a_script_in_another_database_waits_for_a_client_that_does_not_read() -> None:
    """The earlier reads are held back, and the script must not overtake them."""
    servers = RedisServers(kind="pinned")
    subscriber, wire = subscribed(servers), servers.connect()
    wire.pipeline([b"SET", b"large", bytes(100_000)], "SELECT 1", "GET k", "SELECT 0")
    write = wire.write
    wire.write = lambda data: (write(data), wire.connection.pause_writing())
    wire.send(*["GET large"] * 300, "SELECT 1", publishing(0), "PUBLISH c 1")
    servers.tick()
    assert [] == subscriber.unread
    wire.write = write
    wire.connection.resume_writing()
    assert [0, 1] == texts_at(subscriber, 2)
