"""MIGRATION EXPECT, which gives a transaction a precondition, and MIGRATION READ, which returns a key for a copy."""

from itertools import count

import pytest

from raftcache.auth.login import Login
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.commands import migration
from raftcache.redis.protocol.packing import pack
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import GrantLease, Put
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.gateway.redis_servers import RedisServers, Wire, Words
from tests.framework.nodes.cluster import administer


@pytest.fixture
def wire() -> Wire:
    """A client of a single node, whose database is pinned."""
    servers = RedisServers(1, kind="pinned")
    return servers.connect(servers.nodes[1])


def transaction(wire: Wire, *commands: Words) -> object:
    return wire.pipeline("MULTI", *commands, "EXEC")[-1]


def run_detached(wire: Wire, *commands: str | bytes) -> list[bytes]:
    """Runs the commands as the admin call does. A command of `bytes` is packed."""
    servers, listed = wire.servers, [each.encode().split() if isinstance(each, str) else each for each in commands]
    return administer(servers.nodes, servers.by_node[servers.nodes[1]].run_commands(Login(""), "redis-0", listed))


# --- EXPECT -----------------------------------------------------------------------------------------------------------


def test_a_false_precondition_rejects_the_transaction(wire: Wire) -> None:
    """The commands before it have no effect either. A key of another type has no value that could be expected."""
    wire.pipeline("SET m 1", "RPUSH list 1")
    for expected in ("m 2", "m", "absent 1", "list 1", "list"):
        assert "expected value" in transaction(wire, "INCR n", f"MIGRATION EXPECT {expected}", "INCR n"), expected
    with pytest.raises(PreconditionFailed):
        run_detached(wire, "MIGRATION EXPECT m 2", "INCR n")
    assert [b"OK", b"OK", 1] == transaction(wire, "MIGRATION EXPECT m 1", "MIGRATION EXPECT absent", "INCR n")


@pytest.mark.slow
def test_an_error_of_a_later_command_rejects_the_transaction(wire: Wire) -> None:
    """That includes a long command and a script. The errors of earlier commands are ordinary replies."""
    wire.call("SET text x")
    long = [b"ZADD", b"z", *[b"1", b"m"] * 3000, b"no score", b"m"]
    scripts = [[b"EVAL", source, b"0"] for source in (b"return {err='ERR bad'}", b"return redis.call('incr', 'text')")]
    for failing in ("INCR text", "LPUSH text a", long, *scripts):
        assert isinstance(transaction(wire, "MIGRATION EXPECT m", "SET m 1", failing), str), failing[:2]
        assert wire.call("GET m") is None
    with pytest.raises(InvalidRequest, match="not an integer"):
        run_detached(wire, "MIGRATION EXPECT m", "SET m 1", "INCR text")
    assert [b"OK", b"OK"] == transaction(wire, "INCR text", "MIGRATION EXPECT m", "SET m 1")[1:]


def test_a_precondition_ends_with_its_transaction(wire: Wire) -> None:
    """The other commands of a merged pipeline are unaffected. So outside MULTI it only tests the key."""
    guarded = ("MULTI", "MIGRATION EXPECT m", "INCR n", "EXEC")
    replies = wire.pipeline("SET t x", *guarded, "MIGRATION EXPECT m", "INCR t", "MIGRATION EXPECT t y", "INCR n")
    assert [[b"OK", 1], b"OK", 2] == [reply for reply in replies[4:] if not isinstance(reply, str)]


def test_a_precondition_cannot_guard_other_slots() -> None:
    """In a sharded database each slot would commit by itself."""
    servers = RedisServers(1, kind="sharded")
    wire = servers.connect(servers.nodes[1])
    assert all(reply.startswith(b"-CROSSSLOT") for reply in run_detached(wire, "MIGRATION EXPECT m", "SET k 1"))
    assert ["CROSSSLOT"] * 2 == [reply.split()[0] for reply in transaction(wire, "MIGRATION EXPECT m", "SET k 1")]
    assert wire.call("GET k") is None
    assert [b"OK", b"OK"] == transaction(wire, "MIGRATION EXPECT {k}m", "SET k 1")


@pytest.mark.slow
@pytest.mark.parametrize(("expected", "reply"), [("m", "[b'OK', 1]"), ("m 5", "expected value")])
def test_a_retry_in_doubt_gets_the_outcome_of_its_first_attempt(expected: str, reply: str) -> None:
    """The precondition is not tested again after the transaction has changed its key."""
    servers = RedisServers(kind="pinned")
    wire, calls = servers.connect(), count()
    servers.nodes.lose_answers = lambda call: call.kind == LEADER_CALL.number and not next(calls)
    assert reply in str(transaction(wire, f"MIGRATION EXPECT {expected}", "INCR m"))
    assert next(calls) > 1
    assert not wire.closed


# --- READ -------------------------------------------------------------------------------------------------------------


def test_read_returns_a_key_of_every_type(wire: Wire) -> None:
    """A collection comes as its payload, and a bitmap as a string."""
    wire.pipeline("HSET hash f 1", "SADD set a", "RPUSH list a", "ZADD zset 1 a", "XADD stream 1 f 1")
    wire.pipeline("SET text v PXAT 4000000000000", "SETBIT bits 100000 1", [b"SET", b"empty", b""])
    for key in ("hash", "set", "list", "zset", "stream"):
        assert [key.encode(), 0, b"", wire.call(f"DUMP {key}")] == wire.call(f"MIGRATION READ {key}")[1:]
    assert [b"string", 4000000000000, b"", b"v"] == wire.call("MIGRATION READ text")[1:]
    assert [b"string", 0, b"", wire.call("GET bits")] == wire.call("MIGRATION READ bits")[1:]
    assert [b"string", 0, b"", b""] == wire.call("MIGRATION READ empty")[1:]
    assert [b"none", 0, b"", None] == wire.call("MIGRATION READ absent")[1:]


def test_read_names_what_redis_cannot_hold(wire: Wire) -> None:
    """These are a lease and a sliding TTL."""
    nodes = wire.servers.nodes
    number = nodes[1].engine.metadata.namespaces.named("redis-0").number
    lease = nodes.ask(nodes[1], GrantLease(b"leased", 9000, number)).result.lease
    nodes.ask(nodes[1], Put(b"leased", b"v", lease=lease, namespace=number))
    nodes.ask(nodes[1], Put(b"sliding", b"v", ttl_ms=9000, ttl_kind=TtlKind.SLIDING, namespace=number))
    assert [b"lease", b"sliding"] == [wire.call(f"MIGRATION READ {key}")[3] for key in ("leased", "sliding")]


@pytest.mark.slow
@pytest.mark.parametrize("write", ["SET %s v", "SET %s v EX 3600", "HSET %s f v"])
def test_read_does_not_protect_a_key_from_eviction(wire: Wire, write: str) -> None:
    """The oldest key is evicted first although it was copied, and the copy is no hit."""
    servers = wire.servers
    settings = NamespaceChange(keys_max=3, eviction=Eviction.LRU)
    administer(servers.nodes, servers.nodes[1].administration.namespaces.change("redis-0", settings))
    servers.nodes.tick(30)
    for key in "abc":
        wire.call(write % key)
    wire.call("MIGRATION READ a")
    assert b"keyspace_hits:0" in wire.call("INFO stats")
    wire.call(write % "d")
    servers.until(lambda: 3 == wire.call("DBSIZE"))
    assert [b"b", b"c", b"d"] == sorted(wire.call("KEYS *"))


@pytest.mark.slow
def test_read_leaves_out_what_is_too_large(wire: Wire) -> None:
    """A large collection comes without its content, and the keys behind a few large values are postponed."""
    wire.call([b"RPUSH", b"list", *[b""] * migration.WHOLE_ELEMENTS_MAX])
    assert wire.call("MIGRATION READ list")[4] is not None
    wire.pipeline("RPUSH list a", f"SETBIT bits {8 * migration.WHOLE_BYTES_MAX} 1")
    assert [b"list", 0, b"", None] == wire.call("MIGRATION READ list")[1:]
    assert [b"bitmap", 0, b"", None] == wire.call("MIGRATION READ bits")[1:]
    wire.pipeline(*[[b"SET", b"%d" % key, bytes(migration.CALL_BYTES // 2)] for key in range(3)])
    replies = run_detached(wire, *[f"MIGRATION READ {key}" for key in range(3)])
    assert [b"*5", b"*5", b"$-"] == [reply[:2] for reply in replies]


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_key_is_as_it_was_at_its_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds even if other clients write while a long call pauses."""
    servers = RedisServers(1, kind="pinned")
    node = servers.nodes[1]
    reader, writer = servers.connect(node), servers.connect(node)
    writer.call("SET k old")
    before = reader.call("MIGRATION READ k")[0]
    monkeypatch.setattr(TimeBudget, "spent", lambda _: True)
    first_read, get = [], migration.SlotView.get

    def write_once(view: migration.SlotView, key: bytes) -> object:
        if not first_read:
            first_read.append(key)
            writer.send("SET k new")
        return get(view, key)

    monkeypatch.setattr(migration.SlotView, "get", write_once)
    revision, *_, value = transaction(reader, *["MIGRATION READ other"] * 50, "MIGRATION READ k")[-1]
    assert (before + 1, b"new") == (revision, value)


# --- In an admin call -------------------------------------------------------------------------------------------------


def test_an_admin_call_runs_packed_and_keyless_commands(wire: Wire) -> None:
    """A command without keys must be alone, and one of those that a migration needs."""
    packed = pack([b"RPUSH", b"q", b"", b"a"])
    assert [b":2\r\n", b":2\r\n"] == run_detached(wire, packed, "LLEN q")
    for command in ("INFO server", "COMMAND COUNT", "CONFIG GET maxmemory", "FUNCTION LIST"):
        assert not run_detached(wire, command)[0].startswith(b"-")
    malformed = [[packed[:-1]], [packed + b"x"], [packed[:6]], [b"\xff\xff\xff\x7f"]]
    for refused in [*malformed, ["CONFIG SET maxmemory 1"], ["FLUSHDB"], ["LLEN q", "INFO"], ["INFO", "LLEN q"]]:
        with pytest.raises(InvalidRequest):
            run_detached(wire, *refused)
