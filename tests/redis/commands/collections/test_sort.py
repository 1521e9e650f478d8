"""SORT gives the replies of a real Redis, and follows its patterns only to keys that the client may reach."""

import socket

import pytest

from raftcache.auth.roles import Access, Privilege, Role
from raftcache.config.settings import LimitsSection
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_comparison import TINY_PAGES, Comparison
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers

# K: a key to sort; Q: one that has an order; E: an element; N: a number; O: an option; P: a pattern.
FORMS = [
    *["RPUSH list E E E E", "SADD set E E E", "ZADD zset N E N E", "SET W V", "HSET H f V", "DEL K"],
    *["RPUSH list 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20"],
    *[
        "SORT K",
        "SORT K O",
        "SORT K O O O",
        "sort_ro K O O",
        "SORT K ALPHA O O",
        "SORT K BY P O",
        "SORT K GET P GET P O",
    ],
    *["SORT Q BY nosort O O", "SORT set BY nosort STORE out", "SORT K O O STORE out", "SORT Q STORE list"],
    *["SORT K LIMIT N N O", "LRANGE out 0 -1", "LRANGE out 0 -1", "TYPE out", "SORT K X", "SORT_RO K STORE out"],
]
CHOICES = {
    "K": ["list", "list", "set", "zset", "none", "w1", "h1"],
    "Q": ["list", "zset"],
    "E": [*"123456", "10", "-2.5", "1e1", "", "0x3", "inf", "\t7", *["1", "2", "3"] * 9, "text"],
    "W": ["w1", "w2", "w3", "w10"],
    "H": ["h1", "h2", "h4"],
    "V": ["1", "5", "-3", "2.5", "", "9", "8", "x"],
    "N": ["0", "1", "3", "-1", "100"],
    "O": ["ASC", "desc", "DESC", "LIMIT 1 4", "LIMIT -3 2", "LIMIT 2 -1", "GET #", "GET w*", "GET h*->f"],
    "P": ["w*", "w*", "h*->f", "h*->f", "h*", "w*->f", "h*->", "*", "none*"],
    "X": ["LIMIT 1", "LIMIT x 1", "BY", "GET", "STORE", "other", "GET plain"],
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))])
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Lists, sets and sorted sets are sorted, cut, looked up and stored as in Redis."""
    comparison = Comparison(redis, RedisServers(1, kind="pinned", limits=TINY_PAGES))
    comparison.check_random(FORMS, CHOICES, seed=seed, groups=500 if seed else 60)


def test_weights_as_text_and_sets_in_scripts_are_sorted_as_in_redis(redis: socket.socket) -> None:
    """A missing weight comes before an empty one, a script gets a set sorted in spite of BY, and STORE drops the TTL."""
    comparison = Comparison(redis, RedisServers(1, kind="pinned"))
    comparison.check("SADD s d b c a", [b"MSET", b"wa", b"z", b"wb", b"", b"wd", b"y"], "SORT s BY w* ALPHA")
    comparison.check([b"EVAL", b"return redis.call('sort', 's', 'by', 'nosort')", b"0"])
    comparison.check("SET out 1 EX 100", "SORT s ALPHA STORE out", "TTL out", "COMMAND GETKEYS SORT s STORE a STORE b")


def test_a_number_that_overflows_is_refused_as_in_redis(redis: socket.socket) -> None:
    """The random commands leave such numbers out. After one, Redis 7.0 refuses valid numbers too, until something else
    changes `errno`.
    """
    Comparison(redis, RedisServers(1, kind="pinned")).check("RPUSH list 1 1e999", "SORT list")


def test_a_sharded_database_refuses_patterns() -> None:
    """Their keys could lie in any slot. Options that name no other key work."""
    servers = RedisServers(1, kind="sharded")
    wire = servers.connect(servers.nodes[1])
    assert [2, [b"2", b"1"]] == wire.pipeline("RPUSH l 2 1", "SORT l BY nosort GET #")
    assert all("--pinned" in wire.call(f"SORT l {each}") for each in ("BY w*", "GET w*", "STORE other"))


def test_patterns_need_the_right_to_read_every_key() -> None:
    """As in Redis, also inside a script. STORE needs the right to write its key."""
    servers = SecuredServers(kind="pinned")
    owner = servers.signed_in("owner", prefix_role(b"m:"), Role(privileges=(Privilege.SCRIPTS,)))
    reader = servers.signed_in("reader", prefix_role(b"", Access.READ))
    assert [1, 1] == owner.pipeline("RPUSH m:l 1", "SORT m:l GET # STORE m:out")
    refused = owner.pipeline("SORT m:l BY m:*", "SORT_RO m:l GET m:*", "SORT m:l STORE m:a STORE other")
    assert ["NOPERM"] * 3 == [reply.split()[0] for reply in refused]
    assert "may not read all keys" in owner.call([b"EVAL", b"return redis.call('sort', 'm:l', 'get', '*')", b"0"])
    assert [None] == reader.call("SORT m:l GET m:*")


def test_a_key_beyond_the_memory_is_not_sorted() -> None:
    """The refusal names the limit and stores nothing. Memory that an earlier SORT has used is free again."""
    servers = RedisServers(1, kind="pinned", limits=LimitsSection(redis_call_bytes_max=50_000))
    wire = servers.connect(servers.nodes[1])
    wire.call("RPUSH l" + " 2 1" * 100)
    assert [[b"1"]] * 3 == wire.pipeline("MULTI", *["SORT l LIMIT 0 1"] * 3, "EXEC")[-1]
    wire.call("RPUSH l" + " 2 1" * 100)
    assert "limits.redis_call_bytes_max" in wire.call("SORT l STORE out")
    assert [0, [b"2"]] == wire.pipeline("EXISTS out", "SORT l BY nosort LIMIT 0 1")
