"""The commands of a pipeline share commits, keep their order, and take bounded memory."""

import pytest

from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.errors import Overloaded
from raftcache.gateway.redis.dispatch.pipeline_limits import CHEAP_BYTES_MAX
from raftcache.gateway.redis.dispatch.slot_queues import IN_FLIGHT_MAX
from raftcache.gateway.redis.rpcs import LEADER_CALL, PUBLISH
from raftcache.gateway.redis.state.pubsub.subscriber_nodes import (
    MESSAGES_PER_NODE_MAX,
    PIPELINED_BYTES_MAX,
    PIPELINED_MAX,
)
from tests.framework.gateway.redis_servers import BOTH_KINDS, COUNT, LONG_DEADLINE, RedisServers, Wire, Words, script
from tests.simulation.zoo import broken

SETS = [f"SET k{number} v" for number in range(1000)]


def entries_of(wire: Wire, commands: list[Words]) -> tuple[int, list[object]]:
    """Runs a pipeline twice, and returns the number of log entries and the replies of the second time."""
    raft = wire.servers.nodes.lead().replica().raft
    wire.pipeline(*commands)
    before, replies = raft.last_index, wire.pipeline(*commands)
    return raft.last_index - before, replies


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "last"),
    [
        (["MULTI", "INCR n", "EXEC"], [80]),
        (["MULTI", "INCR n", "PUBLISH c m", "EXEC"], [80, 0]),
        (["PUBLISH c m", "INCR n"], 80),
    ],
)
def test_transactions_and_publishes_share_a_commit(unit: list[Words], last: object) -> None:
    """Forty of them take one log entry."""
    entries, replies = entries_of(RedisServers(kind="pinned").connect(), unit * 40)
    assert (1, last) == (entries, replies[-1])


@pytest.mark.slow
@BOTH_KINDS
def test_a_thousand_sets_are_in_flight_together_and_hold_up_no_other_client(kind: str) -> None:
    """They do not take the sequence numbers of the others."""
    servers = RedisServers(kind=kind)
    leader = servers.nodes.lead()
    bulk, *others = [servers.connect(leader) for _ in range(51)]
    bulk.pipeline(*SETS)
    bulk.call("SET k v")
    for wire, commands in [(bulk, SETS), *[(each, ["SET k v"]) for each in others]]:
        wire.send(*commands)
        leader.run_alone()
    assert 1050 == sum(request.operation.operation_count() for request in leader.engine.pending._sinks)
    assert [b"OK"] * 1000 == bulk.replies(1000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "command", "most"),
    [
        ("pinned", [b"SET", b"k", bytes(1000)], CHEAP_BYTES_MAX // 1000),
        ("pinned", script(COUNT, "n"), IN_FLIGHT_MAX),
        ("sharded", "GET k", IN_FLIGHT_MAX),
        ("sharded", "SET k v GET", IN_FLIGHT_MAX),
    ],
)
def test_a_pipeline_is_limited_by_bytes_and_by_its_costly_commands(kind: str, command: Words, most: int) -> None:
    """The rest waits in the socket."""
    servers = RedisServers(kind=kind)
    leader = servers.nodes.lead()
    servers.connect(leader).send(*[command] * 1000)
    leader.run_alone()
    assert most // 2 < servers.by_node[leader].env.limiter.resources.calls.total <= most


@pytest.mark.slow
def test_a_deep_pipeline_of_reads_pauses_while_its_client_does_not_read() -> None:
    """Its replies would take 60 MB."""
    servers = RedisServers(1, kind="pinned")
    node, value = servers.nodes[1], bytes(100_000)
    wire = servers.connect(node)
    wire.call([b"SET", b"k", value])
    wire.send("STRLEN none", *["GET k"] * 600)  # The first command keeps the others off the direct path.
    while not wire._replies:
        node.scheduler.step()
    wire.connection.pause_writing()
    servers.tick()
    assert servers.by_node[node].env.stats.hits <= IN_FLIGHT_MAX
    wire.connection.resume_writing()
    assert [0, *[value] * 600] == wire.replies(601)


@pytest.mark.slow
def test_a_deep_pipeline_that_is_too_large_for_one_commit_runs_in_groups() -> None:
    """It does not fall back to one commit for each command."""
    wire = RedisServers(kind="pinned", limits=LimitsSection(transaction_bytes_max=30_000)).connect()
    entries, replies = entries_of(wire, [f"INCR k{number}" for number in range(1000)])
    assert (11, [2] * 1000) == (entries, replies)


@pytest.mark.slow
@pytest.mark.parametrize("turn_us", [0, 10_000])
def test_messages_follow_the_earlier_writes_and_keep_their_order(turn_us: int) -> None:
    """They come from PUBLISH, from transactions and from scripts."""
    servers = RedisServers(kind="pinned", settings=RedisSection(turn_us=turn_us))
    nodes, wire, subscriber = servers.nodes, servers.connect(), servers.connect(servers.nodes.lead())
    subscriber.call("SUBSCRIBE c")
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    transaction = ["MULTI", "PUBLISH c 2", "RPUSH l b", "PUBLISH c 3", "EXEC"]
    publishing = [script(f"redis.call('publish', 'c', {number})", "l") for number in (4, 6)]
    commands = ["RPUSH l a", "PUBLISH c 1", *transaction, publishing[0], "PUBLISH c 5", publishing[1], "LRANGE l 0 9"]
    wire.send(*commands)
    servers.until(lambda: bool(nodes.held))
    assert [] == subscriber._replies
    nodes.hold_calls = lambda call: False
    nodes.let_go(nodes.held.pop())
    assert [[1, 2, 1], None, 1, None, [b"a", b"b"]] == wire.replies(len(commands))[-5:]
    assert b"123456" == b"".join(message[2] for message in subscriber.replies(6))


@pytest.mark.slow
@pytest.mark.parametrize("turn_us", [0, 10_000])
def test_a_refused_transaction_leaves_its_neighbours_alone(turn_us: int) -> None:
    """It has no effect, and the others keep their order."""
    wire = RedisServers(kind="pinned", settings=RedisSection(turn_us=turn_us)).connect()
    refused = ["MULTI", "APPEND k x", [b"RENAME", b"k", bytes(70_000)], "EXEC"]
    replies = wire.pipeline("MULTI", "APPEND k a", "APPEND k b", "EXEC", *refused, "APPEND k c", "GET k")
    assert ([1, 2], "ERR", b"abc") == (replies[3], replies[7][:3], replies[-1])


def with_held_messages(settings: RedisSection = LONG_DEADLINE) -> tuple[RedisServers, Wire]:
    """Returns a cluster in which messages do not reach the leader's node, and a subscriber there."""
    servers = RedisServers(kind="pinned", settings=settings)
    leader = servers.nodes.lead()
    subscriber = servers.connect(leader)
    subscriber.call("SUBSCRIBE c")
    servers.connect().call("SET k v")
    servers.connect().pipeline(*["PUBLISH other m"] * PIPELINED_MAX)  # Opens the window.
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number and call.target == leader.node
    return servers, subscriber


@pytest.mark.slow
def test_pipelined_messages_do_not_fill_a_link_between_nodes() -> None:
    """Beyond a limit for the link, they wait. A message that a full link refuses is an error."""
    servers, subscriber = with_held_messages()
    nodes, wires = servers.nodes, [servers.connect() for _ in range(3)]
    for wire in wires:
        wire.send(*["PUBLISH c m"] * 100)
    nodes.run()
    assert MESSAGES_PER_NODE_MAX == len(nodes.held)
    nodes.hold_calls = lambda call: False
    nodes.held[0].answer(Overloaded("the link is full"))
    for call in nodes.held[1:]:
        nodes.let_go(call)
    refused, *counts = [reply for wire in wires for reply in wire.replies(100)]
    assert ("UNCERTAIN", [1] * 299, 299) == (refused[:9], counts, len(subscriber.replies(299)))


def test_a_client_has_one_large_message_in_flight() -> None:
    """A few of them would fill the link."""
    servers, _ = with_held_messages()
    servers.connect().send(*[[b"PUBLISH", b"c", bytes(PIPELINED_BYTES_MAX)]] * 3)
    servers.nodes.run()
    assert 1 == len(servers.nodes.held)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "queued"), [("PING", "RPUSH b x"), ("WATCH b", "PUBLISH c m")])
def test_a_transaction_in_a_sharded_database_waits_for_earlier_commands(before: str, queued: str) -> None:
    """The queue of the slot that it writes or watches would not keep it behind a command on another slot."""
    servers = RedisServers(kind="sharded")
    wire = servers.connect()
    wire.call(before)
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    wire.send("RPUSH a x", "MULTI", queued, "EXEC")
    servers.nodes.run()
    assert 1 == len(servers.nodes.held)


@pytest.mark.slow
def test_finished_commands_behind_a_slow_one_count_for_the_limit() -> None:
    """Their arguments are kept for the slow log until their replies are written."""
    servers, _ = with_held_messages()
    wire = servers.connect()
    wire.send("PUBLISH c m", *[[b"SISMEMBER", b"s", bytes(3000)]] * 400)
    servers.nodes.run()
    assert IN_FLIGHT_MAX < len(wire.connection.client.replies.pending) <= CHEAP_BYTES_MAX // 3000


@pytest.mark.slow
def test_a_scripts_message_follows_those_of_all_earlier_transactions() -> None:
    """The last of them is aborted, and so ends first."""
    servers = RedisServers(kind="pinned")
    wire, subscriber = servers.connect(), servers.connect()
    subscriber.call("SUBSCRIBE c")
    aborted = ["MULTI", "PUBLISH c x", "UNKNOWN", "EXEC"]
    wire.pipeline("MULTI", "SET k v", "PUBLISH c 1", "EXEC", *aborted, script("redis.call('publish', 'c', 2)"))
    assert [b"1", b"2"] == [message[2] for message in subscriber.replies(2)]


@pytest.mark.slow
def test_sets_that_cross_a_quota_get_their_replies_from_one_commit() -> None:
    """Fetching each result by itself would hold up the other clients of their session."""
    servers = RedisServers(kind="pinned")
    wire, raft = servers.connect(), servers.nodes.lead().replica().raft
    wire.pipeline("CONFIG SET maxmemory 100000b", *SETS[:200])
    servers.nodes.tick(10)
    before, replies = raft.last_index, wire.pipeline(*[each + "v" * 100 for each in SETS])
    assert (1, {b"OK", "OOM"}) == (raft.last_index - before, {reply[:3] for reply in replies})
    assert [reply == b"OK" for reply in replies] == wire.pipeline(*[f"EXISTS k{number}" for number in range(1000)])


@pytest.mark.slow
def test_a_read_is_not_starved_by_a_stream_of_sets_on_other_slots() -> None:
    """They keep more requests in flight than a read may join."""
    servers = RedisServers(kind="sharded")
    wire = servers.connect()
    wire.pipeline(*SETS[:300])
    wire.send(*SETS[:300], "GET k")
    for step in range(20):
        wire.send(*[f"SET {step}.{number} v" for number in range(60)])
        for node in servers.nodes:
            node.run_alone()
        servers.nodes.deliver_mail()
    assert [None] == wire._replies[300:301]


@pytest.mark.slow
def test_a_tracking_client_has_no_deep_pipeline() -> None:
    """Its reads would be held back while it reads no replies, and with them the invalidations that it has redirected."""
    servers = RedisServers(kind="pinned")
    leader = servers.nodes.lead()
    wire = servers.connect(leader)
    wire.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET k")
    wire.send(*["GET k"] * 200)
    leader.run_alone()
    assert IN_FLIGHT_MAX == servers.by_node[leader].env.limiter.resources.calls.total


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_build_without_backpressure_is_caught() -> None:
    """It serves a whole pipeline to a client that does not read."""
    with broken("pipeline_ignores_backpressure"), pytest.raises(AssertionError, match="hits"):
        test_a_deep_pipeline_of_reads_pauses_while_its_client_does_not_read()


@pytest.mark.interpreted
def test_a_build_that_publishes_early_is_caught() -> None:
    """Its subscriber gets a message before the write that the message announces."""
    with broken("publish_overtakes_writes"), pytest.raises(AssertionError, match="message"):
        test_messages_follow_the_earlier_writes_and_keep_their_order(10_000)


@pytest.mark.interpreted
def test_a_build_whose_exec_is_overtaken_is_caught() -> None:
    """The simulator needs several long seeds for it."""
    with broken("pipelined_exec_overtaken"), pytest.raises(AssertionError, match="abc"):
        test_a_refused_transaction_leaves_its_neighbours_alone(0)


def test_no_message_follows_the_confirmation_of_a_pipelined_unsubscribe() -> None:
    """Client libraries drop such a message, or take it for a reply."""
    wire = RedisServers().connect()
    wire.pipeline("HELLO 3", "SUBSCRIBE c")
    wire.send("PUBLISH c 1", "PUBLISH c 2", "UNSUBSCRIBE c")
    assert [b"unsubscribe", b"c", 0] == list(wire.replies(5)[-1])


@pytest.mark.slow
def test_pipelined_messages_do_not_time_out_at_a_node_with_many_subscribers() -> None:
    """That node delivers two messages in a tick."""
    servers, _ = with_held_messages()
    nodes, wire = servers.nodes, servers.connect()
    servers.tick()
    wire.send(*["PUBLISH c m"] * 200)
    for _ in range(110):
        servers.tick()
        delivered, nodes.held = nodes.held[:2], nodes.held[2:]
        for call in delivered:
            nodes.let_go(call)
    assert [1] * 200 == wire.replies(200)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["SELECT 0", "SELECT 99", "FUNCTION LIST", "FUNCTION DUMP"])
def test_a_command_that_changes_nothing_does_not_divide_a_transaction(command: str) -> None:
    """The transaction is one log entry, and may follow a WATCH."""
    wire = RedisServers(kind="pinned").connect()
    entries, replies = entries_of(wire, ["WATCH n", "MULTI", "INCR n", command, "INCR n", "EXEC"])
    assert (1, [3, wire.call(command), 4]) == (entries, replies[-1])
    there_and_back = ["SELECT 1", "SELECT 1", "SELECT 0", "INCR n"]
    assert [b"OK", b"OK", b"OK", 5] == wire.pipeline("MULTI", *there_and_back, "EXEC")[-1]


@pytest.mark.slow
@pytest.mark.parametrize(("strict", "expected"), [(False, b"new"), (True, b"v")])
def test_strict_order_keeps_a_write_behind_a_publish(strict: bool, expected: bytes) -> None:
    """The message is still on its way to the subscriber's node."""
    servers, _ = with_held_messages(RedisSection(strict_order=strict))
    servers.connect().send("PUBLISH c m", "SET k new")
    servers.tick()
    assert (1, expected) == (len(servers.nodes.held), servers.connect().call("GET k"))
