"""Which blocked client is woken, by what and when, in simulated time."""

import socket

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.gateway.listener import ClientListener
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.waiters.messages import UPDATE_WAITERS
from raftcache.redis.waiters.registry import WaiterRegistry
from tests.framework.gateway.blocked_clients import assert_nothing_waits, at_once, block, is_pop, pass_ticks
from tests.framework.gateway.redis_comparison import Comparison
from tests.framework.gateway.redis_servers import RedisServers, Wire, Words, script

WAKE_UPS: list[tuple[str, list[Words], object]] = [
    ("BLPOP {t}x {t}q 0", ["RPUSH {t}q a b"], [b"{t}q", b"a"]),
    ("BRPOP {t}q {t}q 100", ["RPUSH {t}q a b"], [b"{t}q", b"b"]),
    ("BLMPOP 0 2 {t}x {t}q RIGHT COUNT 5", ["RPUSH {t}q a b"], [b"{t}q", [b"b", b"a"]]),
    ("BLMOVE {t}q {t}x LEFT LEFT 0", ["RPUSH {t}x a", "RPUSH {t}q b"], b"b"),
    ("BRPOPLPUSH {t}q {t}x 0", ["RPUSH {t}x a", "RPOPLPUSH {t}x {t}q"], b"a"),
    ("BLPOP {t}q 0", ["RPUSH {t}x a", "RENAME {t}x {t}q"], [b"{t}q", b"a"]),
    ("BLPOP {t}q 0", ["RPUSH {t}x a", "COPY {t}x {t}q"], [b"{t}q", b"a"]),
    ("BLPOP {t}q 0", ["MULTI", "RPUSH {t}q a b", "LPOP {t}q", "EXEC"], [b"{t}q", b"b"]),
    ("BLPOP {t}q 0", ["SET {t}q a", "ZADD {t}x 1 a", "RENAME {t}x {t}q", "DEL {t}q", "LPUSH {t}q b"], [b"{t}q", b"b"]),
    ("BLPOP {t}q 0", ["RPUSH {t}x 2 1", "SORT {t}x STORE {t}q"], [b"{t}q", b"1"]),
    ("BZPOPMIN {t}q 0", ["ZADD {t}q 1 a 2 b"], [b"{t}q", b"a", b"1"]),
    ("BZPOPMAX {t}q 0", ["ZADD {t}x 1 a 2 b", "ZUNIONSTORE {t}q 1 {t}x"], [b"{t}q", b"b", b"2"]),
    ("BZMPOP 0 1 {t}q MIN COUNT 2", ["ZADD {t}q 1 a"], [b"{t}q", [[b"a", b"1"]]]),
    ("XREAD BLOCK 0 STREAMS {t}x {t}q $ $", ["XADD {t}q 5 f v"], [[b"{t}q", [[b"5-0", [b"f", b"v"]]]]]),
    ("XREAD BLOCK 0 STREAMS {t}q 5", ["XADD {t}q 5 f v", "XADD {t}q 6 f w"], [[b"{t}q", [[b"6-0", [b"f", b"w"]]]]]),
    ("XREAD BLOCK 0 STREAMS {t}q +", ["XADD {t}q 5 f v"], [[b"{t}q", [[b"5-0", [b"f", b"v"]]]]]),
]
"""A blocking command, the commands of which the last wakes it, and its reply."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pinned", pytest.param("sharded", marks=pytest.mark.slow)])
def test_a_write_wakes_a_client_without_any_time_passing(kind: str) -> None:
    """Each blocking command is woken by every way of filling its key, at the leader's node and at another."""
    servers = RedisServers(kind=kind, shards=2)
    writer, wires = servers.connect(), [servers.connect(node) for node in servers.nodes]
    for at, (command, writes, expected) in enumerate(WAKE_UPS):
        writer.call("DEL {t}q {t}x")
        waiter = block(wires[at % 3], command)
        for write in writes:
            assert not waiter.received, command
            writer.call(write)
        assert expected == at_once(waiter), command
    assert_nothing_waits(servers)


def test_a_write_that_nobody_reports_wakes_a_client_soon() -> None:
    """A commit that is applied after its deadline is such a write."""
    servers = RedisServers(1)
    servers.by_node[servers.nodes[1]]._executor._handoffs.waiters = WaiterRegistry(
        servers.by_node[servers.nodes[1]].env
    )
    waiter = block(servers.connect(servers.nodes[1]), "BLPOP q 0")
    servers.connect(servers.nodes[1]).call("RPUSH q a")
    assert not waiter.received
    assert [[b"q", b"a"]] == waiter.replies(1)


@pytest.mark.slow
def test_a_script_wakes_a_client() -> None:
    """The script pushes to a key that it has not declared."""
    servers = RedisServers(1, kind="pinned")
    waiter = block(servers.connect(servers.nodes[1]), "BLPOP q 0")
    servers.connect(servers.nodes[1]).call(script("return redis.call('rpush', 'q', 'a')"))
    assert [b"q", b"a"] == at_once(waiter)


@pytest.mark.slow
def test_waiters_are_served_in_order_and_only_as_many_as_there_are_elements() -> None:
    """The order holds across nodes and across a change of the leader, and each element costs one attempt."""
    servers = RedisServers()
    nodes, writer, waiters = servers.nodes, servers.connect(), []
    followers = [node for node in nodes if not node.leads()]
    for at in range(8):
        waiters.append(block(servers.connect(followers[at // 3 % 2]), "BLPOP q 0"))
        servers.tick()
    nodes.calls.clear()
    writer.call("RPUSH q 0 1")
    writer.call("RPUSH q 2")
    assert [[b"q", b"%d" % at] for at in range(3)] == [at_once(each) for each in waiters[:3]]
    assert 3 == sum(map(is_pop, nodes.calls))
    nodes.make_leader(followers[0])
    pass_ticks(servers, 3)
    for waiter in waiters[3:]:
        writer.call("RPUSH q x")
        assert [b"q", b"x"] == at_once(waiter)
    assert_nothing_waits(servers)


@pytest.mark.slow
def test_a_woken_client_that_takes_nothing_keeps_its_place_or_passes_its_turn_on() -> None:
    """Another client takes the first element. Later the oldest waiter fails, and the next pops from another key."""
    servers = RedisServers()
    nodes, writer = servers.nodes, servers.connect(servers.nodes.lead())
    first, failing, second, third = (
        block(servers.connect(), command)
        for command in ("BLPOP {t}q 0", "BLMOVE {t}q {t}s LEFT LEFT 0", "BLPOP {t}x {t}q 0", "BLPOP {t}q 0")
    )
    nodes.hold_calls = is_pop
    writer.call("RPUSH {t}q stolen")
    assert b"stolen" == writer.call("LPOP {t}q")
    nodes.hold_calls = lambda call: False
    nodes.let_go(nodes.held.pop())
    writer.call("RPUSH {t}q a")
    assert [b"{t}q", b"a"] == at_once(first)
    writer.pipeline("MULTI", "SET {t}s 1", "RPUSH {t}q b", "RPUSH {t}x c", "EXEC")
    assert "WRONGTYPE" in str(at_once(failing))
    assert ([b"{t}x", b"c"], [b"{t}q", b"b"]) == (at_once(second), at_once(third))


@pytest.mark.slow
def test_a_write_before_the_leader_knows_the_waiter_is_not_missed() -> None:
    """All readers of a stream get the entry, because `$` means the last id at the first attempt. A pop takes one element."""
    servers = RedisServers()
    nodes, writer = servers.nodes, servers.connect(servers.nodes.lead())
    writer.call("XADD s 1 f old")
    nodes.hold_calls = lambda call: call.kind == UPDATE_WAITERS.number
    readers = [block(servers.connect(), "XREAD BLOCK 0 STREAMS s $") for _ in range(3)]
    popper = block(servers.connect(), "BLPOP q 0")
    writer.pipeline("XADD s 2 f new", "RPUSH q a")
    nodes.hold_calls = lambda call: False
    nodes.let_go(nodes.held.pop())
    assert [[[b"s", [[b"2-0", [b"f", b"new"]]]]]] * 3 == [at_once(each) for each in readers]
    assert [b"q", b"a"] == at_once(popper)


@pytest.mark.parametrize(
    "count", [pytest.param(150, marks=pytest.mark.slow), pytest.param(10_000, marks=pytest.mark.long)]
)
def test_idle_waiters_hold_nothing_and_send_next_to_nothing(count: int) -> None:
    """They cost a few requests a second together, no log entry, no turn, and no sequence number of a session."""
    servers = RedisServers()
    pass_ticks(servers, 5)  # The quota allocator confirms the new database by a log entry.
    waiters = [block(servers.connect(), "BLPOP q 0") for _ in range(count)]
    node = next(each for each in servers.nodes if not each.leads())
    server, requests = servers.by_node[node], []
    index, servers.nodes.hold_calls = node.replica().raft.last_index, lambda call: bool(requests.append(call))
    pass_ticks(servers, 20)
    assert 0 < sum(call.kind in (UPDATE_WAITERS.number, LEADER_CALL.number) for call in requests) <= 6
    assert (index, 0, count) == (
        node.replica().raft.last_index,
        server.env.limiter.resources.calls.total,
        server.env.limiter.blocked,
    )
    sessions = [queue.session for queue in server.dispatcher._write_queues.values() if queue.session]
    assert [each.next_sequence for each in sessions] == [each.first_unacked for each in sessions]
    waiters[0].connection.check_timeouts(node.clock.monotonic_ns() + 10**15)
    assert ([], False) == (server._connections.ready, waiters[0].closed)
    servers.connect().call([b"RPUSH", b"q", *(b"%d" % at for at in range(count))])
    assert [[b"q", b"%d" % at] for at in range(count)] == [at_once(each) for each in waiters]
    assert_nothing_waits(servers)


def test_a_timeout_gives_nil_and_is_no_latency() -> None:
    """Later commands wait for it, messages do not, and neither the metrics nor the slow log count the time."""
    servers = RedisServers(1)
    node = servers.nodes[1]
    wire, other, took = servers.connect(node), servers.connect(node), list[int]()
    servers.by_node[node].env.limiter.on_ended = lambda _method, _code, took_ns, _count=1: took.append(took_ns)
    wire.pipeline("RPUSH ready a", "BLPOP ready 0.0001")
    other.call("SLOWLOG RESET")
    took.clear()
    for command, ms in (
        ("BLPOP q 0.25", 250),
        ("BLMOVE q q LEFT LEFT 1.5", 1500),
        ("XREAD BLOCK 720 STREAMS s $", 720),
    ):
        begun_ns = node.clock.monotonic_ns()
        assert [None, b"PONG"] == block(wire, command, "PING").replies(2)
        assert ms <= (node.clock.monotonic_ns() - begun_ns) // NS_PER_MS <= ms + 100
        assert b"*-1\r\n+PONG\r\n" == wire.received
    assert ({0}, 0) == (set(took), other.call("SLOWLOG LEN"))
    wire.pipeline("HELLO 3", "SUBSCRIBE c")
    block(wire, "BLPOP q 0")
    other.call("PUBLISH c m")
    assert [b"message", b"c", b"m"] == at_once(wire)


def test_invalid_arguments_get_the_errors_of_redis(redis: socket.socket) -> None:
    """Outside a transaction the client's node parses them."""
    comparison = Comparison(redis)
    comparison.check("SET s 1", "BLPOP s 0", "BLPOP q -1", "BRPOP q x", "BLMOVE q q UP LEFT x", "BRPOPLPUSH q q inf")
    comparison.check("BLMPOP x 0 q LEFT", "BLMPOP x 1 q LEFT", "BZMPOP 0 2 q MIN", "BZPOPMIN s 0", "BZPOPMAX q 1e100")
    comparison.check("XREAD BLOCK -1 STREAMS q $", "XREAD BLOCK 0 STREAMS s $", "XREAD BLOCK 0 STREAMS q x")
    comparison.check("CLIENT UNBLOCK x", "CLIENT UNBLOCK 0 x", "CLIENT UNBLOCK 0", "CLIENT UNBLOCK 0 ERROR x")
    comparison.check("BLPOP q 0.01", "BRPOPLPUSH q q 0.01", "BZMPOP 0.01 1 q MAX", "XREAD BLOCK 1 STREAMS q $")


def test_operators_see_and_unblock_a_blocked_client() -> None:
    """INFO counts it, CLIENT LIST flags it, and CLIENT UNBLOCK gives it nil or an error."""
    servers = RedisServers(1)
    waiter, admin = servers.connect(servers.nodes[1]), servers.connect(servers.nodes[1])
    number = waiter.call("CLIENT ID")
    for reason, expected in (("", None), ("timeout", None), ("ERROR", "UNBLOCKED client unblocked via CLIENT UNBLOCK")):
        block(waiter, "BLPOP q 0")
        assert b"blocked_clients:1\r" in admin.call("INFO clients")
        assert b" flags=b " in admin.call(f"CLIENT LIST ID {number}")
        assert [1, 0] == admin.pipeline(*[f"CLIENT UNBLOCK {number} {reason}"] * 2)
        assert expected == at_once(waiter)
    assert b"blocked_clients:0\r" in admin.call("INFO clients")
    assert_nothing_waits(servers)


def test_a_sharded_database_needs_one_slot_and_the_cluster_port_blocks_too() -> None:
    """Keys of several slots get CROSSSLOT on both ports."""
    servers = RedisServers(1, kind="sharded")
    server, plain = servers.by_node[servers.nodes[1]], servers.connect(servers.nodes[1])
    server.services.topology.advertise("127.0.0.1:7404")
    wire = Wire(servers, server.connect_cluster(ClientListener(server.env.limiter, server.connect_cluster)))
    for each in (plain, wire):
        replies = each.pipeline("BLPOP a b 0", "BLMOVE a b LEFT LEFT 0", "XREAD BLOCK 0 STREAMS a b $ $")
        assert ["CROSSSLOT"] * 3 == [reply.split()[0] for reply in replies]
    block(wire, "BLPOP {t}a {t}b 0")
    plain.call("RPUSH {t}b x")
    assert [b"{t}b", b"x"] == at_once(wire)
