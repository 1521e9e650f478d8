"""Keyspace events, and the other side effects of commands: invalidations and expiry times."""

import socket
from contextlib import closing
from dataclasses import replace

import pytest

from raftcache.gateway.redis.rpcs import ADOPT_EVENT_FLAGS
from raftcache.model.ids import ShardId
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_comparison import SEEDS, Comparison, SideEffects
from tests.framework.gateway.redis_servers import LIMITS, RedisServers, SecuredServers, Wire, packed, script

FORMS = [
    "SET K V",
    "SET K V O",
    "SET K V U",
    "SET K V U O",
    "SET K V KEEPTTL",
    "SETNX K V",
    "SETEX K 90000 V",
    "GETSET K V",
    "GETDEL K",
    "GETEX K U",
    "GETEX K PERSIST",
    "GETEX K EXAT 1",
    "MSET K V K V",
    "MSETNX K V K V",
    "INCR K",
    "DECRBY K 0",
    "INCRBYFLOAT {t}f 0.5",
    "APPEND K V",
    "SETRANGE K 1 V",
    "SETBIT K 3 B",
    "BITFIELD K SET u4 0 B",
    "BITOP OR K K K",
    "PFADD P V",
    "PFADD P",
    "PFMERGE P P",
    "DEL P",
    "DEL K",
    "UNLINK K K",
    "EXPIRE K S",
    "EXPIRE K S NX",
    "PEXPIREAT K T",
    "PEXPIREAT K T F",
    "PERSIST K",
    "RENAME K K",
    "RENAMENX K K",
    "COPY K K",
    "COPY K K REPLACE",
    "RPUSH K V",
    "LPOP K",
    "LMOVE K K LEFT RIGHT",
    "LTRIM K 0 B",
    "LTRIM K 1 0",
    "HSET K f V",
    "HDEL K f",
    "SADD K V",
    "SMOVE K K V",
    "SUNIONSTORE K K",
    "ZADD K 1 V",
    "ZPOPMIN K",
    "SORT K ALPHA STORE K",
    "EVAL L 2 K K",
]
CHOICES = {
    "K": ["{t}1", "{t}2", "{t}3"],
    "P": ["{t}p", "{t}q"],
    "V": ["", "1", "text"],
    "B": ["0", "1"],
    "O": ["NX", "XX", "GET"],
    "F": ["NX", "XX"],
    "S": ["90000", "90000", "0"],
    "T": ["4000000000123", "4000000000999", "1"],
    "U": ["EX 90000", "PX 80000000", "PXAT 4000000000001", "EXAT 4000000001"],
    "L": [
        "redis.call('set',KEYS[1],1)redis.call('del',KEYS[1],KEYS[2])",
        "redis.call('del',KEYS[1])redis.call('incr',KEYS[1])redis.call('expire',KEYS[2],70000)",
    ],
}


@pytest.mark.parametrize("kind", ["pinned", pytest.param("sharded", marks=pytest.mark.slow)])
@pytest.mark.parametrize("seed", SEEDS)
def test_side_effects_are_those_of_redis(redis: socket.socket, seed: int, kind: str) -> None:
    """Keys change their type and TTL by fast paths, pipelines, transactions and scripts."""
    comparison = Comparison(redis, RedisServers(1, kind=kind))
    comparison.check_random(FORMS, CHOICES, seed=seed, groups=60 if seed < 2 else 500)


@pytest.mark.slow
@pytest.mark.parametrize("wrong", ["SET a 1 PXAT 4000000000001", "SET a 1 EX 900", "SET b 1 PXAT 4000000000000"])
def test_other_side_effects_are_caught(redis: socket.socket, wrong: str) -> None:
    """The comparison notices another expiry time, and another event."""
    comparison = Comparison(redis)
    with closing(SideEffects(comparison, redis.getpeername())) as effects:
        redis.sendall(packed("SET a 1 PXAT 4000000000000"))
        assert b"+OK\r\n" == redis.recv(5)
        comparison.wire.send(wrong)
        with pytest.raises(AssertionError):
            effects.check(wrong)


def subscribed(servers: RedisServers, flags: str = "KA") -> Wire:
    """Returns a subscriber of all channels at the first node."""
    subscriber = servers.connect(servers.nodes[1])
    subscriber.pipeline(f"CONFIG SET notify-keyspace-events {flags}", "PSUBSCRIBE *")
    return subscriber


def events_of(subscriber: Wire) -> str:
    """Returns the events that have arrived after a tick, such as `set a, del a`."""
    subscriber.servers.tick()
    messages = subscriber.replies(len(subscriber.unread))
    return ", ".join(f"{text.decode()} {channel.decode().partition(':')[2]}" for _, _, channel, text in messages)


@pytest.mark.slow
@pytest.mark.parametrize("in_multi", [False, True])
def test_fast_paths_and_transactions_have_the_same_events(in_multi: bool) -> None:
    """Each command has the events that Redis gives it, also if a later one undoes its change."""
    servers = RedisServers(1, kind="pinned")
    subscriber, wire = subscribed(servers, "KAn"), servers.connect(servers.nodes[1])
    expected = {
        "SET a 1 EX 900": "new a, set a, expire a",
        "SET a 2 KEEPTTL": "set a",
        "INCR a": "incrby a",
        "APPEND a 1": "append a",
        "PERSIST a": "persist a",
        "GETEX a PERSIST": "",
        "EXPIRE a 900": "expire a",
        "RENAME a b": "new b, rename_from a, rename_to b",
        "DEL a b": "del b",
        "RPUSH a 1": "new a, rpush a",
        "LPOP a": "lpop a, del a",
        "SET a 1 EXAT 1": "new a, set a, expire a, expired a",
    }
    for commands in [["MULTI", *expected, "EXEC"]] if in_multi else [[each] for each in expected]:
        wire.pipeline(*commands)
    assert ", ".join(filter(None, expected.values())) == events_of(subscriber)


def test_calls_that_commit_together_keep_the_order_of_their_events() -> None:
    """The subscriber's node has no other way to learn them than the log, and a refused call has none."""
    servers = RedisServers(kind="pinned")
    subscriber = subscribed(servers)
    refused = script("redis.call('rpush', 'a', 1) redis.call('publish', ('c'):rep(1025), 1)", "a")
    servers.together(["RPUSH a 1"], ["HSET b f 1"], [refused], ["RPUSH a 2"], ["LTRIM a 1 0"], ["HDEL b f"])
    assert "rpush a, hset b, rpush a, ltrim a, del a, hdel b, del b" == events_of(subscriber)


def test_a_commit_in_parts_has_all_its_events() -> None:
    """They keep their order for each key."""
    servers = RedisServers(1, kind="pinned", limits=replace(LIMITS, step_records=1))
    subscriber = subscribed(servers)
    servers.connect(servers.nodes[1]).pipeline("MULTI", "INCR a", "SADD b 1", "APPEND a 1", "SPOP b", "EXEC")
    assert "incrby a, append a, sadd b, spop b, del b" == events_of(subscriber)


@pytest.mark.slow
def test_events_are_off_until_they_are_configured_and_then_stay_on() -> None:
    """The setting reaches the existing subscribers of another node before its reply, and outlives a restart."""
    servers = RedisServers(kind="pinned")
    node = servers.nodes[1]
    subscriber, wire = servers.connect(node), servers.connect(servers.nodes[2])
    subscriber.call("PSUBSCRIBE *")
    wire.call("SET a 1")
    assert ("", 0) == (events_of(subscriber), len(node.engine.core.watches.watchers))
    wire.pipeline("CONFIG SET notify-keyspace-events K$$", "SET b 1", "DEL b")
    assert "set b" == events_of(subscriber)
    node.crash()
    servers.drop_timers(node)
    node.start()
    servers.attach(node)
    subscriber = servers.connect(node)
    assert [b"notify-keyspace-events", b"$K"] == subscriber.call("CONFIG GET notify-keyspace-events")
    subscriber.call("PSUBSCRIBE *")
    wire.call("SET c 1")
    assert [b"__keyspace@0__:c", b"set"] == subscriber.replies(1)[0][2:]
    wire.call([b"CONFIG", b"SET", b"notify-keyspace-events", b""])
    servers.until(lambda: not node.engine.core.watches.watchers)


def test_the_flags_choose_the_events_of_both_kinds_of_channels() -> None:
    """The events of other classes reach neither."""
    servers = RedisServers(1, kind="pinned")
    subscriber = subscribed(servers, "KEl")
    servers.connect(servers.nodes[1]).pipeline("SET a 1", "RPUSH b 1", "DEL b")
    assert "rpush b, b rpush" == events_of(subscriber)


def test_a_delayed_message_does_not_bring_back_older_flags() -> None:
    """A node learns the flags from the metadata and from the node that has set them, in any order."""
    servers = RedisServers(1, kind="pinned")
    subscriber = subscribed(servers)
    env = servers.by_node[servers.nodes[1]].env
    env.rpc.call_all(env.node.require_engine().metadata.nodes, ADOPT_EVENT_FLAGS, (0, 0), lambda _: None)
    servers.connect(servers.nodes[1]).call("SET a 1")
    assert "set a" == events_of(subscriber)


def test_the_pattern_star_gets_only_the_events_of_readable_keys() -> None:
    """The right to all channels reveals no key."""
    servers = SecuredServers(kind="pinned")
    root = servers.signed_in("root")
    subscriber = servers.signed_in(
        "bob", prefix_role(b"", namespace="redis-1"), prefix_role(b"m:", namespace="redis-0")
    )
    root.call("CONFIG SET notify-keyspace-events KA")
    assert [b"psubscribe", b"*", 1] == subscriber.call("PSUBSCRIBE *")
    root.pipeline("SET o:a 1", "SET m:a 1")
    assert "set m:a" == events_of(subscriber)


@pytest.mark.slow
def test_watch_and_tracking_notice_a_key_that_one_commit_creates_and_deletes() -> None:
    """The key is absent before and after, but Redis reports it as changed."""
    servers = RedisServers(kind="pinned")
    watcher, reader = servers.connect(), servers.connect()
    watcher.call("WATCH a")
    reader.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET a")
    servers.connect().call(script("redis.call('set', 'a', 1) redis.call('del', 'a')", "other"))
    assert [[b"invalidate", [b"a"]]] == reader.replies(1)
    assert None is watcher.pipeline("MULTI", "SET b 1", "EXEC")[-1]


def test_an_expiry_time_is_read_back_exactly() -> None:
    """Neither the fractions of a millisecond that pass nor a RENAME shift it."""
    servers = RedisServers(1, kind="pinned")
    node = servers.nodes[1]
    wire, clock = servers.connect(node), node.engine.local(ShardId(1)).clock
    clock.reset(clock.now_ms(node.clock.monotonic_ns()), node.clock.monotonic_ns() - 500_000)
    for _ in range(4):
        wire.call("SET a 1 PXAT 4000000000123")
        for command in ("RENAME a b", "GET b"):
            node.clock.advance_ns(300_000)
            assert 4000000000123 == wire.pipeline(command, "PEXPIRETIME b")[1]


@pytest.mark.parametrize("write", ["SET a 1", "RPUSH a 1"])
def test_a_copy_has_the_expiry_time_of_its_source(write: str) -> None:
    """If the source has none, it loses that of the key which it replaces."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    assert 4000000000123 == wire.pipeline(write, "PEXPIREAT a 4000000000123", "COPY a b", "PEXPIRETIME b")[-1]
    assert -1 == wire.pipeline("PERSIST a", "COPY a b REPLACE", "PEXPIRETIME b")[-1]
