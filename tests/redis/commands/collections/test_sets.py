"""The commands on sets give the replies of a real Redis, and combine large sets in bounded memory."""

import socket

import pytest

from raftcache.config.settings import LimitsSection
from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_servers import RedisServers, Wire

# K: a key; M: a member; D: many members; N: a number, or not.
FORMS = [
    *["SADD K M", "sadd K M M M", "SADD K D", "SADD K D", "SADD K D", "SREM K M", "SREM K M M", "SREM K D"],
    *["SCARD K", "SISMEMBER K M", "SMISMEMBER K M M", "SMISMEMBER K D", "SMEMBERS K", "SMOVE K K M", "SMOVE K K 3"],
    *[f"{name} {keys}" for name in ("SINTER", "SUNION", "sdiff") for keys in ("K", "K K", "K K K")],
    *[f"{name} K {keys}" for name in ("SINTERSTORE", "sunionstore", "SDIFFSTORE") for keys in ("K", "K K K")],
    *["SINTERCARD 1 K", "SINTERCARD 2 K K LIMIT N", "SINTERCARD N K K", "SINTERCARD 1 K LIMIT", "SINTERCARD 1 K x 1"],
    *["SPOP none", "SPOP none N", "SPOP K 0", "SPOP K -1", "SPOP K 1 2"],
    *["SRANDMEMBER none", "SRANDMEMBER none N", "SRANDMEMBER K 0", "SRANDMEMBER K x", "SRANDMEMBER K 1 2"],
    *["SSCAN K x", "SSCAN none 0", "SSCAN K 0 COUNT 0", "SSCAN K 0 MATCH no COUNT 999"],
    *["DEL K", "TYPE K", "RENAME K K", "COPY K K REPLACE", "EXPIRE K 90000", "PERSIST K", "SET {t}s M", "HLEN K"],
]
CHOICES = {
    "K": ["{t}a", "{t}a", "{t}b", "{t}b", "{t}c", "{t}c", "{t}s"],
    "M": ["", "m", "1", "2", "3", "-17", "007", "long" * 50],
    "D": [" ".join(map(str, range(first, 120, step))) for first, step in [(0, 2), (1, 2), (0, 3), (0, 50), (0, 1)]],
    "N": ["0", "1", "2", "7", "-1", "x"],
}


def add(wire: Wire, key: bytes, numbers: range) -> set[bytes]:
    members = {b"m%d" % number for number in numbers}
    assert len(members) == wire.call([b"SADD", key, *members])
    return members


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Sets whose pages split and merge behave as in Redis."""
    comparison = Comparison(redis, RedisServers(1, limits=TINY_PAGES))
    comparison.check_random(FORMS, CHOICES, seed=seed, groups=60 if seed < 2 else 500)


def test_a_small_set_of_integers_is_sorted(redis: socket.socket) -> None:
    """Up to 512 integers come in ascending order from every command that returns them all, in both protocols."""
    comparison = Comparison(redis)
    numbers = " ".join(str(number * 7919 % 512 - 100) for number in range(512))
    for protocol in (2, 3):
        comparison.replies(f"HELLO {protocol}")
        comparison.check(f"SADD {{t}}a {numbers}", "SADD {t}b 30 -2 4", "SMEMBERS {t}a", "SRANDMEMBER {t}a 512")
        comparison.check("SINTER {t}a {t}b", "SUNION {t}b {t}a", "SDIFF {t}a {t}b", "SSCAN {t}a 0 MATCH *1 COUNT 1")
        comparison.check("SPOP {t}a 512", "EXISTS {t}a", "SADD one x", "SRANDMEMBER one -3", "SPOP one", "EXISTS one")


def test_a_large_set_is_scanned_sampled_and_popped() -> None:
    """SSCAN returns each member once, SRANDMEMBER removes none, and SPOP removes exactly those that it returns."""
    servers = RedisServers(1, limits=TINY_PAGES)
    wire = servers.connect(servers.nodes[1])
    members, cursor, found = add(wire, b"s", range(200)), b"0", []
    while cursor != b"0" or not found:
        cursor, more = wire.call([b"SSCAN", b"s", cursor])
        found += more
    assert (sorted(members), 150) == (sorted(found), len(members & set(wire.call("SRANDMEMBER s 150"))))
    one, some, rest, exists = wire.pipeline("SPOP s", "SPOP s 150", "SPOP s 50", "EXISTS s")
    assert (sorted(members), 150, 0) == (sorted([one, *some, *rest]), len(some), exists)
    assert 0 == check_pages_of(servers)


@pytest.mark.slow
def test_sets_beyond_the_memory_are_combined_in_blocks_or_refused() -> None:
    """Intersections and differences need no room for their inputs. A union or a result that is too large changes nothing."""
    servers = RedisServers(1, limits=LimitsSection(redis_call_bytes_max=180_000))
    wire = servers.connect(servers.nodes[1])
    a = add(wire, b"{t}a", range(1200)) | add(wire, b"{t}a", range(1200, 2400))
    b, tiny = add(wire, b"{t}b", range(0, 3600, 3)), add(wire, b"{t}tiny", range(2390, 2410))
    commands = ["SINTER {t}a {t}b", "SDIFF {t}a {t}b {t}tiny", "SDIFF {t}tiny {t}a", "SUNION {t}tiny {t}a"]
    for command, expected in zip(commands, [a & b, a - b - tiny, tiny - a, a | tiny], strict=True):
        assert sorted(expected) == sorted(wire.call(command))
    counts = wire.pipeline("MULTI", *["SINTERCARD 2 {t}a {t}b LIMIT 150"] * 9, "SINTERCARD 2 {t}a {t}b", "EXEC")[-1]
    assert [150] * 9 + [800] == counts
    wire.call("COPY {t}a {t}c")
    assert "limits.redis_call_bytes_max" in wire.call("SUNION {t}a {t}c")
    assert "limits.redis_call_bytes_max" in wire.call("SUNIONSTORE {t}tiny {t}a {t}c")
    assert 20 == wire.call("SCARD {t}tiny")
    check_pages_of(servers)
