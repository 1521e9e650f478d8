"""A transaction that uses a pinned database is atomic, or is rejected before it has any effect."""

from unittest.mock import patch

import pytest

from raftcache.auth.roles import Access, KeyGrant, Privilege, Role
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.config.settings import LimitsSection
from raftcache.formats.feature_level import REFILLS
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.gateway.redis.tracking.feed import DatabaseFeed
from raftcache.model.ids import ShardId
from raftcache.node.topology.namespace_sync import REFILL_NS_MAX
from raftcache.redis.execution.scheduler import BatchScheduler
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import (
    RedisServers,
    SecuredServers,
    Wire,
    Words,
    assert_nothing_is_held,
    script,
)
from tests.framework.gateway.tracking import CachingWire

BIG = bytes(550_000)
SIZES = pytest.mark.parametrize("keys", [3, pytest.param(3000, marks=pytest.mark.slow)])
"""The larger database exceeds what a commit of these tests may delete."""


def filled(keys: int = 3, nodes: int = 1, **options: object) -> tuple[RedisServers, Wire]:
    """Returns a cluster whose database 0 has this many keys, beginning with `k0`, and a client."""
    limits = LimitsSection(step_records=64, redis_call_bytes_max=640 << 10)
    servers = RedisServers(nodes, kind="pinned", limits=limits, **options)
    wire = servers.connect(servers.nodes[1])
    fill(wire, keys)
    return servers, wire


def fill(wire: Wire, keys: int) -> None:
    for start in range(0, keys, 100):
        wire.call("MSET " + " ".join(f"k{number} old" for number in range(start, min(keys, start + 100))))


def run(wire: Wire, *commands: Words) -> object:
    """Returns the reply of EXEC."""
    return wire.pipeline("MULTI", *commands, "EXEC")[-1]


def namespaces(servers: RedisServers) -> list[str]:
    return sorted(servers.by_node[servers.nodes[1]].services.databases.catalog.cached().by_name)


def hold_trial(servers: RedisServers) -> None:
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and b"DISCARD" in call.payload


@SIZES
def test_commands_around_a_flush_see_the_old_and_the_new_keys(keys: int) -> None:
    """The writes before the flush have their replies, and leave nothing behind."""
    servers, wire = filled(keys)
    commands = ["GET k0", "RPUSH l a", "DBSIZE", "FLUSHDB", "GET k0", "SET x 1", "FLUSHDB ASYNC", "INCR n", "DBSIZE"]
    assert [b"old", 1, keys + 1, b"OK", None, b"OK", b"OK", 1, 1] == run(wire, *commands)
    assert ([b"n"], ["default", "redis-0"]) == (wire.call("KEYS *"), namespaces(servers))
    assert_nothing_is_held(servers)


@SIZES
def test_no_reader_sees_the_database_between_flush_and_refill(keys: int) -> None:
    """The write after the flush is held up on its way to the leader."""
    servers, _ = filled(keys, nodes=3)
    wire, reader = servers.connect(), servers.connect()
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and b"SETRANGE" in call.payload
    wire.send("MULTI", "FLUSHDB", "SETRANGE k0 0 new", "EXEC")
    servers.until(lambda: bool(servers.nodes.held))
    assert b"old" == reader.call("GET k0")
    servers.nodes.hold_calls = lambda call: False
    servers.nodes.let_go(*servers.nodes.held)
    assert ([b"OK", 3], b"new") == (wire.replies(4)[-1], reader.call("GET k0"))


@SIZES
@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL"])
def test_a_rejected_refill_changes_nothing(keys: int, flush: str) -> None:
    """That includes the SELECT, the write before the flush and the messages."""
    servers, wire = filled(keys)
    subscriber = servers.connect(servers.nodes[1])
    subscriber.call("SUBSCRIBE c")
    wire.call("CONFIG SET maxmemory 500kb")
    publish = script("redis.call('publish', 'c', 'm')")
    reply = run(wire, "SET k0 new", publish, flush, publish, [b"SET", b"big", BIG], "PUBLISH c m", "SELECT 1")
    assert str(reply).startswith("OOM")
    assert "refill" not in str(reply)
    servers.until(lambda: namespaces(servers) == ["default", "redis-0"])
    assert ([b"old", keys], []) == (wire.pipeline("GET k0", "DBSIZE"), subscriber.unread)


@SIZES
@pytest.mark.parametrize("key", ["k0", "absent"])
@pytest.mark.parametrize("is_changed", [False, True])
def test_watch_guards_a_flush(keys: int, key: str, is_changed: bool) -> None:
    """A write to another key does not abort it."""
    servers, wire = filled(keys)
    wire.call(f"WATCH {key}")
    servers.connect(servers.nodes[1]).call(f"SET {key if is_changed else 'k1'} other")
    assert (None if is_changed else [b"OK", b"OK"]) == run(wire, "FLUSHDB", "SET new 1")
    assert (keys + (key == "absent") if is_changed else 1) == wire.call("DBSIZE")
    servers.until(lambda: namespaces(servers) == ["default", "redis-0"])


@SIZES
def test_messages_of_a_transaction_keep_their_order(keys: int) -> None:
    """A script's message does not overtake an earlier PUBLISH."""
    servers, wire = filled(keys)
    subscriber = servers.connect(servers.nodes[1])
    subscriber.call("SUBSCRIBE c")
    scripts = [script(f"redis.call('publish', 'c', {number})") for number in (1, 3)]
    assert [1, None, b"OK", 1, None, 1] == run(
        wire, "PUBLISH c 0", scripts[0], "FLUSHDB", "PUBLISH c 2", scripts[1], "PUBLISH c 4"
    )
    assert b"01234" == b"".join(message[2] for message in subscriber.replies(5))


def test_flushall_and_a_refill_are_one_step() -> None:
    """The refilled database keeps its settings."""
    _, wire = filled()
    wire.pipeline("SELECT 1", "SET a 1", "CONFIG SET maxmemory 5mb", "SELECT 0")
    assert [b"OK", b"1", b"OK", b"OK"] == run(wire, "SELECT 1", "GET a", "FLUSHALL", "SET b 2")
    replies = wire.pipeline("KEYS *", "CONFIG GET maxmemory", "SELECT 0", "DBSIZE")
    assert [[b"b"], [b"maxmemory", b"5242880"], b"OK", 0] == replies


def test_the_keys_of_a_refill_get_the_default_ttl() -> None:
    """They are written before the refill replaces the database."""
    servers, wire = filled()
    databases, change = wire.connection.client.services.databases, NamespaceChange(default_ttl_ms=500_000)
    databases.catalog.update(lambda listed: databases.with_settings("redis-0", change, listed), lambda _: None)
    servers.tick()
    assert [b"OK", b"OK"] == run(wire, "FLUSHALL", "SET a 1")
    assert pytest.approx(500, abs=5) == wire.call("TTL a")


@pytest.mark.interpreted
def test_a_flush_empties_the_cache_of_its_client_with_the_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not depend on the watch, which may lag."""
    _, wire = filled()
    client = CachingWire(wire)
    client.fetch(b"k0")
    client.take()
    monkeypatch.setattr(DatabaseFeed, "changed", lambda *_: None)
    assert [b"OK", b"OK"] == client.call("MULTI", "FLUSHDB", "SET a 1", "EXEC")
    assert ([None], {}) == (client.take(0)[:1], client.copies)


@pytest.mark.slow
def test_flushall_takes_effect_in_all_shards_at_once() -> None:
    """Whenever one shard serves the flushed database, the other must no longer serve the old one."""
    servers = RedisServers(1, shards=2, kind="pinned")
    node = servers.nodes[1]
    wire = servers.connect(node)
    wire.pipeline("SET k old", "SELECT 1", "SET k old")
    old = [each.number for each in wire.connection.client.services.databases.existing().values()]
    tables = [node.replica(ShardId(shard)).machine.namespaces for shard in (1, 2)]
    epoch = tables[0].allocation.epoch
    wire.send("FLUSHALL")
    while not any(table.is_dropped(old[0]) for table in tables):
        node.scheduler.step()
    # Each shard has adopted an earlier list, in which the databases are suspended.
    assert all(table.refusal(number) for table in tables for number in old)
    assert epoch + 2 == max(table.allocation.epoch for table in tables)
    assert [b"OK", None] == [*wire.replies(1), wire.call("GET k")]


@pytest.mark.slow
def test_refills_of_a_busy_database_succeed_and_wake_a_blocked_client() -> None:
    """No increment is lost: each is either seen by the transaction, or follows it."""
    servers, wire = filled(0, nodes=3)
    busy, blocked = servers.connect(), servers.connect()
    for _ in range(4):
        fill(wire, 100)
        blocked.send("BLPOP q 0")
        wire.call("WATCH k0")
        wire.send("MULTI", "HINCRBY busy n 0", "FLUSHDB", "RPUSH q job", "EXEC")
        count = 0
        while count < 50 and len(wire.unread) < 5:
            count += 1
            assert isinstance(busy.call("HINCRBY busy n 1"), int)
        assert count < 50
        seen = wire.replies(5)[-1][0]
        assert (count, [[b"q", b"job"]]) == (seen + busy.call("HINCRBY busy n 0"), blocked.replies(1))
        busy.call("DEL busy")


@pytest.mark.slow
def test_a_refill_whose_node_has_died_leaves_the_database_and_is_dropped() -> None:
    """The node stops while the database is suspended."""
    servers, _ = filled(100, nodes=3)
    leader = servers.nodes.lead()
    node = next(each for each in servers.nodes if each is not leader)
    doomed = servers.connect(node)
    hold_trial(servers)
    doomed.send("MULTI", "GET k0", "FLUSHDB", "SET k0 new", "EXEC")
    servers.until(lambda: bool(servers.nodes.held))
    servers.drop_timers(node)
    assert b"old" == servers.connect(leader).call("GET k0")
    assert 3 == len(namespaces(servers))
    since = leader.engine.topology.namespace_sync._refills_since_ns
    since |= {name: at_ns - REFILL_NS_MAX for name, at_ns in since.items()}
    servers.until(lambda: namespaces(servers) == ["default", "redis-0"])


@pytest.mark.slow
def test_a_trial_run_is_repeated_if_its_suspension_has_ended() -> None:
    """Another client has flushed the database and set the watched key in the meantime."""
    servers, _ = filled(100, nodes=3)
    wire, other = servers.connect(), servers.connect(servers.nodes.lead())
    wire.call("WATCH k0")
    hold_trial(servers)
    wire.send("MULTI", "FLUSHDB", "SET k0 new", "EXEC")
    servers.until(lambda: bool(servers.nodes.held))
    (trial,), servers.nodes.hold_calls = servers.nodes.held, lambda call: False
    other.pipeline("FLUSHDB", "SET k0 other")
    servers.nodes.let_go(trial)
    assert (None, b"other") == (wire.replies(4)[-1], other.call("GET k0"))


@pytest.mark.interpreted
@pytest.mark.parametrize("trial_is_first", [True, False])
def test_a_write_that_arrives_with_a_trial_run_is_not_lost(trial_is_first: bool) -> None:
    """If they shared a batch, the write would enter the suspended database, where the transaction has not seen it."""
    servers, _ = filled(nodes=3)
    nodes, wire, other = servers.nodes, servers.connect(), servers.connect()
    other.call("RPUSH l old")
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and b"RPUSH" in call.payload
    other.send("RPUSH l late")
    servers.until(lambda: len(nodes.held) == 1)
    wire.send("MULTI", "RPUSH l trial", "FLUSHALL", "EXEC")
    servers.until(lambda: len(nodes.held) == 2)
    nodes.hold_calls = lambda call: False
    with patch.object(BatchScheduler, "maybe_start_batch", autospec=True) as start:
        for call in reversed(nodes.held) if trial_is_first else nodes.held:
            nodes.let_go(call)
        servers.until(lambda: start.call_count == 2)
    BatchScheduler.maybe_start_batch(*start.call_args.args)
    assert ([2, b"OK"], [1], [b"late"]) == (wire.replies(4)[-1], other.replies(1), other.call("LRANGE l 0 -1"))


@pytest.mark.slow
def test_a_refill_needs_only_the_rights_in_its_database() -> None:
    """Its scripts get them too."""
    servers = SecuredServers(1, kind="pinned")
    grants = tuple(KeyGrant(access, "redis-0", b"") for access in (Access.READ, Access.WRITE, Access.FLUSH))
    wire = servers.signed_in("ada", Role(keys=grants, privileges=(Privilege.SCRIPTS,)))
    wire.pipeline([b"SET", b"a", BIG], [b"SET", b"b", BIG])
    assert [2, b"OK", 1] == run(wire, "DBSIZE", "FLUSHDB", script("return redis.call('incr', 'n')"))


@pytest.mark.slow
def test_an_auth_between_writes_applies_to_the_later_ones() -> None:
    """All of them are one commit."""
    servers = SecuredServers(1, kind="pinned")
    servers.signed_in("bob", prefix_role(b"b:"))
    wire = servers.signed_in("ada", prefix_role(b""))
    wire.call("INCR b:")
    raft = servers.nodes[1].replica().raft
    before = raft.last_index
    replies = run(wire, "INCR a:", [b"AUTH", servers.auth.tokens["bob"]], "INCR a:", "INCR b:")
    assert [1, b"OK", "NOPERM", 2] == [*replies[:2], replies[2].split()[0], replies[3]]
    assert raft.last_index - before <= 2  # The new user needs a session.
    assert "Send AUTH before MULTI" in run(wire, "KEYS *", [b"AUTH", servers.auth.tokens["ada"]], "INCR b:")


@pytest.mark.parametrize("cause", ["upgrade", "events"])
def test_without_refills_a_flush_is_one_commit_or_rejected(cause: str) -> None:
    """The error says when it would work."""
    _, wire = filled(100, **({"feature_level": REFILLS - 1} if cause == "upgrade" else {}))
    if cause == "events":
        wire.call("CONFIG SET notify-keyspace-events KA")
    assert [b"OK", b"OK"] == run(wire, "FLUSHDB", "SET a 1")
    fill(wire, 3000)
    assert cause in run(wire, "FLUSHDB", "SET a 2")
    assert cause in run(wire, "FLUSHALL", "SET a 2")
    assert [b"1", 3001] == wire.pipeline("GET a", "DBSIZE")
    assert [b"OK"] == run(wire, "FLUSHALL")


def test_a_flush_in_a_commit_causes_no_keyspace_events() -> None:
    """Redis reports only the later write."""
    servers, wire = filled()
    subscriber = servers.connect(servers.nodes[1])
    wire.call("CONFIG SET notify-keyspace-events EA")
    subscriber.call("PSUBSCRIBE __keyevent*")
    run(wire, "FLUSHDB", "SET a 1")
    assert [b"__keyevent@0__:set", b"a"] == subscriber.replies(1)[0][2:]


@pytest.mark.parametrize(
    "commands",
    [
        ["DEL k0", "SELECT 1", "SET k0 v"],
        ["GET k0", "SELECT 1", "GET k0"],
        ["FLUSHDB", "SELECT 1", "FLUSHDB"],
        ["DEL k0", "SWAPDB 0 1"],
        ["SWAPDB 0 1", "SWAPDB 1 2"],
        ["CONFIG SET maxmemory 1mb", "DEL k0"],
        ["DEL k0", "FUNCTION FLUSH"],
        ["DEL k0", "HELLO 3", "GET k1"],
        ["DEL k0", "INFO keyspace", "DEL k1"],
        ["DEL k0", "PUBLISH c m", "SUBSCRIBE c"],
    ],
)
def test_what_cannot_be_atomic_is_rejected_without_effect(commands: list[str]) -> None:
    """The client stays in its database, and keeps its protocol."""
    _, wire = filled()
    assert str(run(wire, *commands)).startswith("EXECABORT Transaction discarded because it cannot be atomic: ")
    assert [3, [b"maxmemory", b"0"]] == wire.pipeline("DBSIZE", "CONFIG GET maxmemory")


def test_watch_with_a_change_of_the_cluster_is_rejected() -> None:
    """The watched key could change between its check and the swap."""
    _, wire = filled()
    wire.call("WATCH k0")
    assert "Send SWAPDB outside MULTI" in str(run(wire, "SWAPDB 0 1"))
    assert 3 == wire.call("DBSIZE")


def test_selects_around_the_commands_on_keys_work_with_watch() -> None:
    """An aborted transaction selects nothing."""
    _, wire = filled()
    commands = ["SELECT 0", "SET k0 new", "SELECT 0", "DEL k1", "SELECT 2"]
    wire.pipeline("WATCH k0", "SET k0 changed", "SELECT 1", "SET in 1")
    assert (None, b"1") == (run(wire, *commands), wire.call("GET in"))
    wire.pipeline("SELECT 0", "WATCH k0", "SELECT 1")
    assert [b"OK", b"OK", b"OK", 1, b"OK"] == run(wire, *commands)
    assert [0, b"OK", [b"k0", b"k2"]] == wire.pipeline("DBSIZE", "SELECT 0", "KEYS *")
    wire.call("WATCH k0")
    assert "the watched keys are in another database" in run(wire, "SELECT 1", "SET in 2")


def test_info_counts_the_keys_at_its_place() -> None:
    """One precedes the writes, and the other follows them."""
    _, wire = filled()
    before, _, after = run(wire, "INFO keyspace", "SET a 1", "INFO keyspace")
    assert (True, True) == (b"keys=3," in before, b"keys=4," in after)


def test_a_subscription_begins_before_the_commit() -> None:
    """Otherwise a client that reads a key and subscribes to its changes could miss one."""
    servers, _ = filled(nodes=3)
    wire = servers.connect()
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    wire.send("MULTI", "RPUSH requests r", "SUBSCRIBE replies", "EXEC")
    servers.until(lambda: bool(servers.nodes.held))
    assert [b"replies", 1] == servers.connect().call("PUBSUB NUMSUB replies")


def test_a_rejected_commit_reports_the_early_commands_that_have_run() -> None:
    """The later PUBLISH and SELECT do not run."""
    _, wire = filled()
    wire.call("CONFIG SET maxmemory 500kb")
    replies = run(wire, "CLIENT TRACKING OFF", [b"SET", b"big", BIG], "PUBLISH c m", "SELECT 1")
    assert (["b'OK'", "OOM", "OOM", "OOM"], 3) == ([str(each).split()[0] for each in replies], wire.call("DBSIZE"))


def test_evalsha_sees_the_script_commands_before_it() -> None:
    """A discarded SCRIPT LOAD caches nothing."""
    _, wire = filled()
    sha = wire.call([b"SCRIPT", b"LOAD", b"return 1"])
    load, evalsha = [b"SCRIPT", b"LOAD", b"return 1"], [b"EVALSHA", sha, b"0"]
    first, _, second, _, third = run(wire, evalsha, "SCRIPT FLUSH", evalsha, load, evalsha)
    assert (1, "NOSCRIPT", 1) == (first, second.split()[0], third)
    assert [0] == wire.pipeline("SCRIPT FLUSH", "MULTI", load, "DISCARD", [b"SCRIPT", b"EXISTS", sha])[-1]
