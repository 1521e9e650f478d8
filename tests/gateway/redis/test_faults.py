"""Lost messages, full disks, overload and hostile clients, in simulated time."""

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from raftcache.config.settings import RedisSection
from raftcache.errors import Corruption, Overloaded
from raftcache.model.ids import REDIS_SERVER
from raftcache.shard.request import CallbackSink, Request
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import CloseSession, Put, Requester
from tests.framework.gateway.redis_servers import (
    LONG_DEADLINE,
    RedisServers,
    Wire,
    Words,
    assert_nothing_is_held,
    packed,
)
from tests.framework.nodes.cluster import SHARD
from tests.fuzz.on_redis import parsed


def send_held(wire: Wire, *commands: Words) -> None:
    """Sends commands, and holds back their requests to the leader in `nodes.held`. Reads go to the leader too."""
    nodes = wire.servers.nodes
    for node in nodes:
        node.forward_all_reads()
    nodes.hold_calls = lambda call: True
    wire.send(*commands)
    nodes.run()
    nodes.hold_calls = lambda call: False
    assert nodes.held


# --- Order, and exactly once ------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_read_sees_no_less_than_the_one_before_it() -> None:
    """The first read is delayed on its way to the leader."""
    servers = RedisServers()
    wire = servers.connect()
    send_held(wire, "GET k")
    wire.send("GET k")
    servers.nodes.run()
    servers.connect().call("SET k new")
    assert [b"new", b"new"] == wire.replies(2)


@pytest.mark.slow
@pytest.mark.parametrize(("strict", "seen"), [(False, b"1"), (True, None)])
def test_strict_order_holds_between_slots(strict: bool, seen: object) -> None:
    """Strict order holds across slots; without it, a client may see a flag before its data."""
    servers = RedisServers(settings=replace(LONG_DEADLINE, strict_order=strict), kind="sharded")
    wire = servers.connect()
    wire.call("SET session opened")
    send_held(wire, "SET data 1")
    wire.send("SET flag 1")
    servers.nodes.run()
    assert [None, seen] == servers.connect().call("MGET data flag")
    assert [b"OK", b"OK"] == wire.replies(2)


@pytest.mark.slow
def test_a_lost_write_gets_past_replies_that_fill_the_session() -> None:
    """It takes a new number, and its first attempt is refused when it arrives after all."""
    servers = RedisServers()
    wire, other = servers.connect(), servers.connect()
    other.call([b"GETSET", b"large", bytes(1 << 20)])
    send_held(wire, "INCRBYFLOAT n 1")
    other.call("GETDEL large")
    assert [b"1"] == wire.replies(1)
    servers.nodes.let_go(servers.nodes.held[0])
    servers.nodes.run()
    assert b"1" == wire.call("GET n")


def test_no_command_overtakes_a_write_that_stays_in_doubt() -> None:
    """The write ends as UNCERTAIN, and arrives later. The one behind it is refused, and the connection is closed."""
    servers = RedisServers()
    wire = servers.connect()
    wire.call("RPUSH list 0")
    send_held(wire, "RPUSH list 1")
    wire.send("RPUSH list 2")
    servers.nodes.run()
    servers.nodes.held[0].answer(Corruption("the response is damaged"))
    assert ["UNCERTAIN", "TRYAGAIN"] == [str(reply).split()[0] for reply in wire.replies(2)]
    servers.nodes.let_go(servers.nodes.held[0])
    servers.nodes.run()
    assert (True, [b"0", b"1"]) == (wire.closed, servers.connect().call("LRANGE list 0 -1"))


@pytest.mark.slow
def test_a_write_in_doubt_is_not_repeated_in_a_new_session() -> None:
    """The write ends as UNCERTAIN, and the next write opens a new session."""
    servers = RedisServers()
    wire = servers.connect()
    wire.call("SET n 0")
    servers.nodes.lose_answers = lambda call: True
    wire.send("INCR n")
    servers.nodes.run()
    servers.nodes.lose_answers = lambda call: False
    server = servers.by_node[next(each for each in servers.nodes if not each.leads())]
    close = CloseSession(
        server.dispatcher._write_queues[SHARD, "small", "redis-0", 0].session.id, Requester(REDIS_SERVER)
    )
    deadline_ns = server.env.gateway.clock.monotonic_ns() + 10**9
    server.env.gateway.node.submit([Request(None, close, SHARD_WIDE, deadline_ns, SHARD)], CallbackSink(lambda _: None))
    assert wire.replies(1)[0].startswith("UNCERTAIN")
    assert 2 == wire.call("INCR n")


@pytest.mark.slow
def test_puts_that_travel_together_keep_their_own_ttls_and_databases() -> None:
    """Only puts with the same TTL and database are merged into one operation."""
    wire = RedisServers().connect()
    wire.pipeline("SET a 1", "SET b 1 EX 900", "SET c 1 PX 500000", "SET d 1")
    assert [-1, 900, 500, -1] == wire.pipeline("TTL a", "TTL b", "TTL c", "TTL d")
    other = wire.servers.connect()
    other.pipeline("SELECT 1", "SET a 1")
    wire.send("SET a zero")
    other.call("SET a one")
    assert (b"OK", b"zero", b"one") == (*wire.replies(1), wire.call("GET a"), other.call("GET a"))


@pytest.mark.slow
def test_a_full_session_ends_the_doubt_only_of_its_oldest_write() -> None:
    """The first attempt of a later write may still find space in the session."""
    servers = RedisServers()
    nodes, (first, second, wire) = servers.nodes, [servers.connect() for _ in range(3)]
    first.call([b"GETSET", b"large", bytes(1 << 20)])
    send_held(first, "INCRBYFLOAT slow1 1")
    send_held(servers.connect(), "GETDEL large")
    send_held(second, "INCRBYFLOAT slow2 1")
    send_held(wire, "INCRBYFLOAT n 1")
    late = nodes.held[-1]
    nodes.let_go(nodes.held[1])
    nodes.hold_calls = lambda call: b"slow" in call.payload
    for _ in range(15):
        servers.tick()
    nodes.hold_calls = lambda call: b"slow2" in call.payload
    assert [b"1"] == wire.replies(1)
    nodes.let_go(late)
    nodes.run()
    assert b"1" == wire.call("GET n")


@pytest.mark.slow
def test_merged_writes_in_doubt_are_not_repeated_one_by_one() -> None:
    """Merged writes with an unknown outcome are not retried singly."""
    servers = RedisServers(settings=RedisSection(deadline_ms=300), kind="sharded")
    wire = servers.connect()
    servers.nodes.lose_answers = lambda call: b"INCR" in call.payload
    wire.times_out("SET n 0", "INCR n", "GET n")
    assert (b"+OK\r\n", b"1") == (wire.received, servers.connect().call("GET n"))


def test_reads_of_a_slot_in_several_turns_see_one_snapshot() -> None:
    """An MSET falls between the two reads of an MGET."""
    servers = RedisServers(1, settings=replace(LONG_DEADLINE, turn_us=0))
    node = servers.nodes.lead()
    wire, executor = servers.connect(node), servers.by_node[node]._executor
    wire.send("MGET {t}0 {t}1")
    while not any(batch.view for batch in executor._scheduler.due):
        assert node.scheduler.step()
    paused = executor._scheduler.due.pop()
    assert 1 == len(paused.unfinished[0].replies)
    servers.connect(node).call("MSET {t}0 new {t}1 new")
    executor._scheduler.make_due(paused)
    assert [[b"new", b"new"]] == wire.replies(1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30)]])
def test_appends_count_once_and_in_order_whatever_is_lost(seed: int) -> None:
    """Each APPEND replies with the true length although requests are delayed, responses lost and leaders partitioned."""
    servers, rng = RedisServers(shards=2), random.Random(seed)
    nodes, wires = servers.nodes, [servers.connect(node) for node in servers.nodes]
    sent: dict[Wire, list[tuple[str, bytes, int]]] = {wire: [] for wire in wires}
    nodes.hold_calls = nodes.lose_answers = lambda call: rng.random() < 0.15
    for number in range(200):
        wire, key, element = rng.choice(wires), rng.choice("abc"), b"<%d>" % number
        append = [b"APPEND", key.encode(), element]
        commands = ["MULTI", append, f"TTL {key}", "EXEC"] if rng.random() < 0.15 else [append]
        wire.send(*commands)
        sent[wire].append((key, element, len(commands)))
        if nodes.held and rng.random() < 0.1:
            nodes.let_go(nodes.held.pop(rng.randrange(len(nodes.held))))
        if number % 50 == 20:
            nodes.heal()
            nodes.isolate(rng.choice(list(nodes)))
        if rng.random() < 0.7:
            servers.tick()
    nodes.hold_calls = nodes.lose_answers = lambda call: False
    nodes.heal()
    replies = {element: wire.replies(count)[-1] for wire in wires for _, element, count in sent[wire]}
    for call in nodes.held:
        nodes.let_go(call)
    nodes.run()
    values = dict(zip("abc", wires[0].call("MGET a b c"), strict=True))
    for wire in wires:
        lengths = Counter[str]()
        for key, element, count in sent[wire]:
            reply, times = replies[element], values[key].count(element)
            if isinstance(reply, str):
                assert times <= {"UNCERTAIN": 1, "TRYAGAIN": 0}[reply.split()[0]]
                continue
            length = reply if count == 1 else reply[0]
            assert (1, True, True) == (times, values[key][:length].endswith(element), length > lengths[key])
            lengths[key] = length
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_a_command_on_many_slots_has_one_deadline() -> None:
    """The slots that have not been sent yet do not wait anew."""
    servers = RedisServers(settings=RedisSection(deadline_ms=500), kind="sharded")
    wire = servers.connect(servers.nodes[1])
    servers.nodes.isolate(servers.nodes[1])
    began_ns = servers.nodes[1].clock.monotonic_ns()
    assert wire.times_out("DEL " + " ".join(map(str, range(600))))
    servers.until(wire.connection.client.is_idle)
    assert servers.nodes[1].clock.monotonic_ns() - began_ns < 2 * 10**9


# --- WATCH ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_watch_notices_a_lock_that_was_taken_and_released() -> None:
    """WATCH ignores other keys and earlier changes, but aborts if the history is too short to tell."""
    servers = RedisServers()
    wire, other = servers.connect(), servers.connect()
    for key, reply in (("lock", None), ("{lock}other", [0])):
        wire.call("WATCH lock")
        assert [b"OK", 1] == [other.call(f"SET {key} 1"), other.call(f"DEL {key}")]
        assert reply == wire.pipeline("WATCH lock", "MULTI", "DEL lock", "EXEC")[-1]
    wire.pipeline("WATCH lock", "SET lock 1")
    wire.call("DEL lock")
    servers.nodes.lead().engine.core.watches.histories.of(SHARD).drop_oldest()
    assert wire.pipeline("MULTI", "DEL lock", "EXEC")[-1] is None


@pytest.mark.slow
def test_watch_goes_by_expiry_and_not_by_removal() -> None:
    """A key that expires aborts (Redis #9068); one that had expired before does not."""
    servers = RedisServers()
    wire = servers.connect()
    for before, after, reply in (("WATCH k", "PING", None), ("PING", "WATCH k", [1])):
        wire.pipeline("SET k 5 PX 150", before)
        servers.nodes.tick(2)
        wire.call(after)
        servers.nodes.tick(5)
        assert reply == wire.pipeline("MULTI", "INCR k", "EXEC")[-1]


@pytest.mark.interpreted
def test_exec_aborts_after_a_watch_that_failed() -> None:
    """Some clients do not wait for the reply to WATCH."""
    servers = RedisServers()
    wire, executor = servers.connect(), servers.by_node[servers.nodes.lead()]._executor
    servers.forward_all_reads()
    with patch.object(executor, "start", lambda call, done, fetch: done(Overloaded("too much"))):
        assert wire.call("WATCH k").startswith("TRYAGAIN")
    assert wire.pipeline("MULTI", "SET k 1", "EXEC")[-1] is None


@pytest.mark.slow
def test_a_transaction_is_repeated_if_a_fast_path_write_gets_in_between() -> None:
    """The write is proposed when the transaction has read."""
    servers = RedisServers()
    leader = servers.nodes.lead()
    wire, executor = servers.connect(), servers.by_node[leader]._executor
    wire.call("SET n 1")
    intruders = [Put(b"n", b"10", namespace=servers.by_node[leader].env.gateway.routes.namespace("redis-0"))]

    def submit(requests: list[Request], sink: object) -> None:
        if intruders and requests[0].operation.writes():
            intruder = Request(None, intruders.pop(), requests[0].slot, requests[0].deadline_ns)
            leader.server.submit([intruder], CallbackSink(lambda _: None))
        leader.server.submit(requests, sink)

    executor._env.submitter = SimpleNamespace(submit=submit)
    assert [11, 12] == wire.pipeline("MULTI", "INCR n", "INCR n", "EXEC")[-1]


def test_an_old_connection_ends_only_between_transactions() -> None:
    """A new connection would know nothing of the WATCH."""
    wire = RedisServers().connect()
    wire.call("WATCH k")
    wire.connection.close_gracefully(1)
    assert [None, b"OK", b"QUEUED", [1]] == [wire.call(each) for each in ("GET k", "MULTI", "INCR k", "EXEC")]
    assert wire.closed


# --- Shortage ---------------------------------------------------------------------------------------------------------


def test_a_full_shard_takes_transactions_that_add_nothing() -> None:
    """Clients need such transactions to free space."""
    servers = RedisServers()
    wire = servers.connect()
    wire.call("MSET {t}a 1 {t}b 1")
    servers.nodes.lead().replica().space.local_refusal = "the state is full"
    assert "OOM the state is full" == wire.call("MSET {t}a 2 {t}b 2")
    assert [b"1"] == wire.pipeline("MULTI", "GET {t}a", "EXEC")[-1]
    assert 2 == wire.call("DEL {t}a {t}b")


@pytest.mark.slow
def test_many_pipelines_are_slowed_and_not_refused() -> None:
    """Together they have more commands than may be in flight. The metrics count each."""
    servers = RedisServers()
    clients, counted = servers.by_node[servers.nodes[1]].env.limiter, Counter[tuple[str, str]]()
    clients.limits = replace(clients.limits, in_flight_requests_max=20)
    clients.on_ended = lambda method, code, took_ns, count=1: counted.update({(method, code): count})
    wires = [servers.connect(servers.nodes[1]) for _ in range(10)]
    for wire in wires:
        wire.send("GET", *[f"GET {number}" for number in range(20)], "TTL k")
    assert [[*[None] * 20, -2]] * 10 == [wire.replies(22)[1:] for wire in wires]
    assert {("redis.get", "OK"): 200, ("redis.ttl", "OK"): 10, ("redis.unknown", "INVALID_ARGUMENT"): 10} == counted


@pytest.mark.slow
def test_what_a_client_leaves_behind_is_counted_until_it_ends() -> None:
    """Its whole commands take effect; half a command and an open MULTI do not."""
    servers = RedisServers()
    wire, half, queued = servers.connect(), servers.connect(), servers.connect()
    unfinished = wire.connection.client.env.gateway.in_flight
    half.connection.data_received(packed("SET half 1")[:-1])
    queued.send("MULTI", "SET queued 1")
    send_held(wire, [b"MSET", b"a", bytes(50_000), b"b", b""])
    for each in (wire, half, queued):
        each.close()
    servers.nodes.run()
    assert unfinished.total > 50_000
    servers.until(lambda: not unfinished.total)
    assert [2, 0] == servers.connect().pipeline("EXISTS a b", "EXISTS half queued")
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_commands_that_arrived_before_a_close_are_run() -> None:
    """They include those behind a command that runs alone, those beyond one turn, and a transaction after WATCH."""
    servers = RedisServers()
    wire, other = servers.connect(), servers.connect()
    wire.send("PUBLISH c 1", *["INCR n"] * 300, "WATCH n", "MULTI", "INCR n", "EXEC", "SUBSCRIBE c", "PING")
    wire.close()
    servers.until(lambda: wire.connection.lost)
    assert [b"301", 0] == other.pipeline("GET n", "PUBLISH c 2")
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_the_commands_of_a_client_that_has_gone_stay_under_the_memory_limit() -> None:
    """They are counted while they wait, and an eviction drops them."""
    servers = RedisServers()
    wire = servers.connect()
    send_held(wire, "DBSIZE", [b"SET", b"k", bytes(50_000)])
    wire.close()
    servers.nodes.run()
    assert wire.connection.client.env.limiter.resources.buffers.total > 50_000
    wire.connection.evict()
    servers.until(wire.connection.client.is_idle)
    assert 0 == servers.connect().call("EXISTS k")
    assert_nothing_is_held(servers)


def test_a_flood_of_empty_lines_takes_turns_with_others() -> None:
    """Empty lines get no reply, so no limit on replies stops them; other clients are served all the same."""
    wire = RedisServers().connect()
    wire.connection.data_received(b"\n*0\r\n" * 1000 + b"PING\r\n")
    wire.connection.turn(1)
    assert not wire.received
    assert [b"PONG"] == wire.replies(1)


@pytest.mark.slow
def test_large_replies_are_made_a_few_in_a_turn() -> None:
    """Each MGET makes 5 MB of one small value, so the node's limit on reads does not see it."""
    servers = RedisServers(1)
    node = servers.nodes[1]
    wires = [servers.connect(node) for _ in range(3)]
    wires[0].call([b"SET", b"k", bytes(50_000)])
    for wire in wires:
        wire.send("MGET" + " k" * 100)
    while node.scheduler.step():
        assert sum(wire.connection.client.held_bytes for wire in wires) < 6e6
    assert all(wire.received for wire in wires)


# --- Hostile clients --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"*9000000\r\n", b"invalid multibulk length (beyond limits.redis_call_bytes_max)"),
        (b"*1\r\n$8000000000\r\n", b"invalid bulk length (beyond limits.value_bytes_max)"),
        (b"*1\r\n$-1\r\n", b"invalid bulk length"),
        (b"*1\r\n$1\r\nab\r\n", b"does not have its announced length"),
        (b"*1\r\n" * 2000, b"expected '$', got '*'"),
        (b"*" + b"9" * 70_000, b"too big inline request"),
        (b'GET "a"b\r\n', b"unbalanced quotes"),
        (b"POST / HTTP/1.1\r\n\r\nFLUSHALL\r\n", b"Redis port; gRPC is at listen.client"),
        (b"\x16\x03\x01", b"no TLS"),
    ],
    ids=lambda data: data[:20].decode(),
)
def test_the_parser_says_what_is_wrong(data: bytes, said: bytes) -> None:
    """The parser reports the error without waiting for the announced bytes."""
    (error,) = parsed(data, 4096)
    assert said in error


def test_inline_commands_have_the_quotes_of_redis() -> None:
    """Escapes count between double quotes."""
    assert [[b"SET", b"A\n b", b"it's\\n", b"", b"a\\b"]] == parsed(
        rb""" SET "\x41\n b" 'it\'s\n' "" a\b """ b"\r\n", 3
    )


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [2, pytest.param(60, marks=pytest.mark.long)])
def test_any_arguments_to_any_command_get_a_reply(rounds: int) -> None:
    """The harness raises every exception that the server reports as a bug."""
    servers, rng = RedisServers(), random.Random(rounds)
    words = b"k k {k}2 0 0 1 1 2 -1 1e9999 nan 4294967296 9223372036854775807 -9223372036854775808 * [ \\ \xff".split()
    words += [b"", b"a\r\nb", b"9" * 5000, *b"EX PXAT NX GET GT COUNT MATCH TYPE DB AUTH SETNAME ID".split()]
    for command in servers.by_node[servers.nodes[1]].commands * rounds:
        name = command.name.encode().split(b"|")
        count = abs(command.parser.arity) - len(name) + (rng.randrange(4) if command.parser.arity < 0 else 0)
        arguments, wire = name + rng.choices(words, k=count), servers.connect()
        # Outside a transaction, a blocking command might wait for ever.
        in_multi = command.waits is not None or (b"quit" not in name and rng.randrange(3) == 0)
        wire.pipeline(*(["MULTI", arguments, "EXEC"] if in_multi else [arguments]))
        wire.close()
    servers.nodes.run()
    assert_nothing_is_held(servers)
