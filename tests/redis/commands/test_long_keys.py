"""Keys of up to 64 KiB on the Redis port, and keys that cannot exist."""

from random import Random

import pytest

from raftcache.redis.protocol.patterns import SHORT_NAME_BYTES_MAX, GlobPattern
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers

HEAD = b"{t}".ljust(65_535, b"x")
ONE, TWO, TOO_LONG = HEAD + b"1", HEAD + b"2", HEAD + b"12"


@pytest.mark.slow
def test_long_keys_work_in_all_kinds_of_commands() -> None:
    """Fast paths, transactions, listings and keyspace events all have the whole key."""
    servers = RedisServers(shards=2)
    wire, listener = servers.connect(), servers.connect()
    wire.call("CONFIG SET notify-keyspace-events AK")
    channel = b"__keyspace@0__:" + TWO
    listener.call([b"SUBSCRIBE", channel])
    assert b"OK" == wire.call([b"SET", ONE, b"1"])
    assert [2, b"OK"] == wire.pipeline("MULTI", [b"INCR", ONE], [b"RENAME", ONE, TWO], "EXEC")[-1]
    assert [[b"message", channel, b"rename_to"]] == listener.replies(1)
    assert [None, b"2"] * 10 == wire.call([b"MGET", *[ONE, TWO] * 10])
    assert [[TWO], [], TWO] == wire.pipeline([b"KEYS", HEAD + b"*"], [b"KEYS", ONE], "RANDOMKEY")
    assert [b"0", [TWO]] == wire.call("SCAN 0 COUNT 100 MATCH *" + "x" * 500 + "?")
    assert 1 == wire.call([b"PEXPIRE", TWO, b"1"])
    assert [[b"message", channel, b"expire"], [b"message", channel, b"expired"]] == listener.replies(2)

    many = [b"%d" % number + HEAD[3:30_000] for number in range(30)] + [HEAD + b"%c" % end for end in range(10)]
    assert b"OK" == wire.call([b"MSET", *[word for key in many for word in (key, b"v")]])
    assert sorted(many) == sorted(wire.call("KEYS *"))


def test_a_long_key_holds_a_collection() -> None:
    """It keeps its pages through a change of TTL and of name, and a key that is too long gets no collection."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    fields = [word for number in range(40) for word in (b"%d" % number, bytes(500))]
    replies = wire.pipeline([b"HSET", ONE, *fields], [b"EXPIRE", ONE, b"99"], [b"RENAME", ONE, TWO], [b"TYPE", TWO])
    assert [40, 1, b"OK", b"hash"] == replies
    assert "allows 65536" in wire.call([b"RENAME", TWO, TOO_LONG])
    assert [bytes(500), None] == wire.pipeline([b"HGET", TWO, b"39"], [b"HGET", TOO_LONG, b"39"])
    assert [[TWO], 1, 0] == wire.pipeline("KEYS *", [b"DEL", TWO], "DBSIZE")


@pytest.mark.slow
def test_a_user_with_a_prefix_scans_each_of_its_long_keys_once() -> None:
    """They are too large for one reply, so the cursor must lead from one to the next within their slot."""
    servers = SecuredServers()
    own, wire = [HEAD + b"%d" % number for number in range(5)], servers.signed_in("ada", prefix_role(b"{t}x"))
    servers.signed_in("root").pipeline(*[[b"SET", key, b"v"] for key in [*own, b"{t}y" + HEAD[4:]]])
    cursor, found = b"0", []
    for _ in range(100):
        cursor, keys = wire.call([b"SCAN", cursor, b"COUNT", b"1"])
        found += keys
        if cursor == b"0":
            break
    assert own == sorted(found)


def test_a_key_that_cannot_exist_is_absent() -> None:
    """Reads and deletes miss it, alone and among others. A write of it is refused without any effect."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    wire.call("SET {t}k v")
    for key in (b"", TOO_LONG):
        asked = [[name, key] for name in (b"GET", b"EXISTS", b"TTL", b"DEL", b"GETDEL", b"STRLEN", b"PERSIST")]
        assert [None, 0, -2, 0, None, 0, 0] == wire.pipeline(*asked)
        assert [b"v", None] == wire.call([b"MGET", b"{t}k", key])
        assert "key" in wire.call([b"MSET", b"{t}k", b"other", key, b"v"])
    assert "allows 65536" in wire.call([b"RENAME", b"{t}k", TOO_LONG])
    assert [b"v", 1] == wire.pipeline("GET {t}k", "DBSIZE")


@pytest.mark.slow
def test_long_names_are_matched_like_short_ones() -> None:
    """The algorithm for long names agrees with the regular expression."""
    random, agreed = Random(3), set()
    for _ in range(150):
        glob = "".join(random.choices(["a", "b", "*", "*", "?", "[^a]", "\\a"], k=random.randrange(6))).encode()
        pattern = GlobPattern(glob + b"*" + b"c" * 40 + random.choice([b"", b"*"]) + glob)
        ends = bytes(random.choices(b"ab", k=random.randrange(4)))
        long, short = ends + b"c" * (2 * SHORT_NAME_BYTES_MAX) + ends, ends + b"c" * 60 + ends
        assert pattern.matches(short) == pattern.matches(long), pattern.glob
        agreed.add(pattern.matches(long))
    assert {True, False} == agreed


def test_a_costly_pattern_matches_a_long_element_in_steps() -> None:
    """Matching pauses within a long name, and finds a part of the pattern that spans two steps."""
    part = b"x" * 40
    name = b"p" + b"a" * 8170 + part + b"a" * 30_000
    assert len(list(GlobPattern(b"p*%b*" % part).matches_in_steps(name))) >= 9
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    wire.call([b"SADD", b"s", name])
    for glob, found in [(b"p*%b*", [name]), (b"p*%bx*", []), (b"p*%b", []), (b"q*%b*", [])]:
        assert [b"0", found] == wire.call([b"SSCAN", b"s", b"0", b"MATCH", glob % part])
