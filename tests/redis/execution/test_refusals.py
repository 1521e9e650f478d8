"""A refusal that Redis does not have leaves nothing behind: not in a script, not in MULTI, and not after WATCH."""

import gc
from collections.abc import Callable

import pytest

from raftcache.errors import OutcomeUnknown
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.runtime.slot_view import SlotView
from tests.framework.gateway.redis_servers import RedisServers, Wire, Words, script

LARGE, HALF = bytes((1 << 20) + 1), bytes(600_000)


@pytest.fixture(scope="module")
def servers() -> RedisServers:
    return RedisServers(shards=2, kind="sharded")


@pytest.fixture
def wire(servers: RedisServers) -> Wire:
    """A new connection to an empty database."""
    wire = servers.connect()
    wire.call("FLUSHALL")
    return wire


@pytest.mark.slow
@pytest.mark.parametrize("form", ["{}", "pcall(function() {} end) return 1"])
@pytest.mark.parametrize(
    ("source", "said"),
    [
        ("redis.pcall('incr', 'k:fence')", "CROSSSLOT The script uses 'k:fence'"),
        ("redis.pcall('migrate', 'k')", "raftcache has no 'migrate'"),
        ("redis.pcall('object', 'freq', 'k')", "'object freq'"),
        ("redis.pcall('keys', '*')", "does not allow 'keys'"),
        ("redis.pcall('select', 1)", "cannot select another database"),
        ("redis.pcall('flushall')", "does not allow 'flushall'"),
        ("redis.pcall('info', 'keyspace')", "does not allow 'info'"),
        ("redis.pcall('incr', '{k}' .. ('x'):rep(65536))", "allows 65536"),
        ("redis.pcall('incr', '')", "the key is empty"),
        ("redis.pcall('append', 'k', ('x'):rep(2^20))", "limits.value_bytes_max"),
        ("redis.pcall('setrange', 'k', 2^29, 'x')", "maximum allowed size"),
        ("redis.pcall('copy', 'k', '{k}2', 'db', 1)", "another database"),
        ("redis.pcall('publish', ('c'):rep(1025), 'x')", "1024 bytes"),
    ],
)
def test_a_refused_script_has_no_effect(wire: Wire, form: str, source: str, said: str) -> None:
    """The script cannot catch the refusal and commit what it wrote before."""
    assert said in wire.call(script("redis.call('set', 'k', 1) " + form.format(source), "k"))
    assert 0 == wire.call("EXISTS k")


@pytest.mark.slow
@pytest.mark.parametrize("first", ["SET {k}first 1", "SET elsewhere 1"])
@pytest.mark.parametrize(
    "command",
    [
        *([name, b"k", LARGE] for name in (b"SET", b"SETNX", b"GETSET", b"APPEND", b"MSET", b"MSETNX", b"PUBLISH")),
        *([name, b"k", b"9", LARGE] for name in (b"SETEX", b"PSETEX", b"SETRANGE")),
        "SETRANGE k 600000000 x",
        "COPY k {k}2 DB 1",
        "CONFIG SET appendonly no",
        f"INCR {'x' * 65_537}",
        *(f"{words} *{'x' * 1024}" for words in ("KEYS", "SCAN 0 MATCH", "PUBSUB NUMSUB", "CLIENT SETNAME")),
    ],
    ids=lambda command: command[:14] if isinstance(command, str) else command[0].decode(),
)
def test_arguments_beyond_a_limit_discard_the_transaction(wire: Wire, first: str, command: Words) -> None:
    """The command is refused when it is queued, so no slot is written."""
    *_, refused, executed = wire.pipeline("MULTI", first, command, "EXEC")
    assert ("ERR", "EXECABORT", 0) == (refused.split()[0], executed.split()[0], wire.call("DBSIZE"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [
        ["MULTI", "SET elsewhere 1", *[[b"SET", b"{k}%d" % number, HALF] for number in range(8)], "EXEC"],
        ["MULTI", "SET k 1", "SELECT 1", "SELECT 0", *[[b"SET", b"k", HALF]] * 8, "EXEC"],
        [[b"MSET", b"elsewhere", b"1", *[word for number in range(8) for word in (b"{k}%d" % number, HALF)]]],
    ],
    ids=["slots", "phases", "large values"],
)
def test_a_slot_may_get_more_than_one_log_entry_holds(wire: Wire, commands: list[Words]) -> None:
    """No slot refuses its share after another has committed."""
    reply = wire.pipeline(*commands)[-1]
    assert {b"OK"} == set(reply if isinstance(reply, list) else [reply])


@pytest.mark.slow
def test_a_refusal_that_depends_on_stored_data_undoes_its_slot(wire: Wire) -> None:
    """Over several slots each command of that slot reports it; in a pipeline only the refused command does."""
    append = [b"APPEND", b"k", HALF]
    wire.call(append)
    assert "limits.value_bytes_max" in wire.pipeline("MULTI", "INCR {k}n", append, "EXEC")[-1]
    undone, elsewhere, refused = wire.pipeline("MULTI", "INCR {k}n", "INCR elsewhere", append, "EXEC")[-1]
    assert (refused, 1, True) == (undone, elsewhere, "limits.value_bytes_max" in refused)
    assert [1, 2, refused, 3] == wire.pipeline("INCR {k}n", "INCR {k}n", append, "INCR {k}n")


@pytest.mark.slow
@pytest.mark.parametrize(("stored", "reply"), [(b"", [600_000]), (HALF, "ERR")], ids=["committed", "refused"])
def test_a_retry_that_is_refused_tells_what_became_of_the_first_attempt(stored: bytes, reply: object) -> None:
    """The first response is lost, and the second APPEND is too large in either case."""
    servers = RedisServers()
    wire, leader = servers.connect(), servers.nodes.lead()
    wire.call([b"SET", b"k", stored])
    servers.nodes.lose_answers = lambda call: call.target == leader.node
    wire.send("MULTI", [b"APPEND", b"k", HALF], "PING", "STRLEN k", "EXEC")
    servers.nodes.run()
    leader.crash()
    executed = wire.replies(5)[-1]
    assert reply == (executed[:1] if isinstance(executed, list) else executed.split()[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "watches",
    [
        ["WATCH a b"],
        ["WATCH a", "WATCH b"],
        ["WATCH " + "k" * (2 << 20)],
        ["WATCH a", "SELECT 1", "WATCH a", "SELECT 0"],
    ],
    ids=["slots", "second slot", "long key", "second database"],
)
def test_exec_is_refused_after_a_refused_watch(wire: Wire, watches: list[str]) -> None:
    """EXEC replies with an error, since a client would retry a nil for ever; the next transaction is not affected."""
    transaction = ["MULTI", "INCR a", "EXEC"]
    assert wire.pipeline(*watches, *transaction)[-1].startswith(
        "EXECABORT Transaction discarded because of: a rejected"
    )
    assert [1] == wire.pipeline(*transaction)[-1]
    assert [2] == wire.pipeline(*watches, "UNWATCH", *transaction)[-1]


def test_an_old_connection_stays_after_a_refused_watch(wire: Wire) -> None:
    """On a new connection the EXEC would commit without a guard."""
    wire.call("WATCH a b")
    wire.connection.close_gracefully(1)
    wire.call("GET a")
    assert not wire.closed


@pytest.mark.parametrize(
    "expire",
    [
        lambda key: f"EXPIRE {key} 600",
        lambda key: f"GETEX {key} EX 600",
        lambda key: script("return redis.call('expire', KEYS[1], 600)", key),
    ],
    ids=["command", "read", "script"],
)
def test_a_first_ttl_is_rejected_once_half_of_the_reserve_is_used(expire: Callable[[str], Words]) -> None:
    """It lengthens the record, so a TTL for every key could fill the disk. Renewals and deletes continue."""
    servers = RedisServers(1, kind="pinned")
    node, wire = servers.nodes[1], servers.connect(servers.nodes[1])
    wire.call("MSET early 1 late 1 deleted 1")

    def is_rejected(command: Words, *, free_eighths: int) -> bool:
        node.disk_free = node.settings.storage.disk_free_bytes_min * free_eighths // 8
        servers.nodes.tick(20)
        return str(wire.call(command)).startswith("OOM")

    assert is_rejected("SET new 1", free_eighths=5)
    assert not is_rejected(expire("early"), free_eighths=5)
    assert is_rejected(expire("late"), free_eighths=3)
    assert not is_rejected(expire("early"), free_eighths=3)
    assert [1, -1, 1] == wire.pipeline(expire("late"), "DEL deleted", "TTL late", "PERSIST early")[1:]
    assert not is_rejected(expire("late"), free_eighths=9)


@pytest.mark.slow
def test_a_refused_retry_leaves_no_view_to_the_garbage_collector() -> None:
    """Its error outlives the run, because the refusal goes through the log. The view holds the values that were read."""
    servers = RedisServers(kind="pinned")
    nodes, wire = servers.nodes, servers.connect()
    wire.call([b"SET", b"k", HALF])
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    wire.send("MULTI", [b"APPEND", b"k", HALF], "EXEC")
    nodes.run()
    (lost,), nodes.held, nodes.hold_calls = nodes.held, [], lambda call: False
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        lost.answer(OutcomeUnknown("the connection broke"))
        assert "limits.value_bytes_max" in wire.replies(3)[-1]
        gc.collect()
        assert [] == [each for each in gc.garbage if isinstance(each, SlotView)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
