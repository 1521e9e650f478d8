"""The commands on hashes give the replies of a real Redis."""

import socket

import pytest

from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison
from tests.framework.gateway.redis_servers import RedisServers

# K: a key; F: a field; V: a value; M: many pairs; D: many fields.
FORMS = [
    "HSET K F V",
    "hset K F V F V",
    "HSET K M",
    "HSET K M",
    "HMSET K F V",
    "HSET K F",
    "HSET K F V F",
    "HSETNX K F V",
    "HDEL K F",
    "HDEL K F F F",
    "HDEL K D",
    "HGET K F",
    "HMGET K F F",
    "HMGET K D",
    "HEXISTS K F",
    "HSTRLEN K F",
    "HLEN K",
    "HGETALL K",
    "HKEYS K",
    "HVALS K",
    "HINCRBY K F V",
    "HINCRBY K F 2",
    "HINCRBYFLOAT K float N",
    "HINCRBYFLOAT K F inf",
    "HINCRBYFLOAT K F x",
    "HRANDFIELD none",
    "HRANDFIELD K 0",
    "HRANDFIELD none -3 WITHVALUES",
    "HRANDFIELD K x",
    "HRANDFIELD K 1 x",
    "HSCAN K x",
    "HSCAN none 0 x",
    "HSCAN K 0 COUNT 0",
    "HSCAN K 0 MATCH",
    "HSCAN K 0 MATCH no COUNT 999",
    "DEL K",
    "TYPE K",
    "EXISTS K K",
    "TOUCH K",
    "RENAME K K",
    "RENAMENX K K",
    "COPY K K",
    "COPY K K REPLACE",
    "EXPIRE K 90000",
    "PERSIST K",
    "EXPIRE K 9000 NX",
    "GET K",
    "MGET K",
    "MGET K K",
    "SET K V NX",
    "SET K V GET",
    "SET s V",
    "GETSET K V",
    "GETDEL K",
    "GETEX K",
    "INCR K",
    "APPEND K V",
    "STRLEN K",
    "SETRANGE K 0 V",
    "GETRANGE K 0 1",
    "INCRBYFLOAT K x",
    "SETNX K V",
    "MSETNX K V",
    "GETBIT K 0",
    "SETBIT K 0 1",
    "PFCOUNT K",
]
CHOICES = {
    "K": ["a", "a", "a", "b", "b", "s"],
    "F": ["", "f", "1", "2", "3", "17", "long" * 50],
    "V": ["", "1", "-7", "text", str(2**63 - 1), "v" * 200],
    "N": ["1", "0.25", "-1.5", "1e2"],
    "M": [" ".join(f"{number} value{number}" for number in range(first, 90, 3)) for first in range(3)],
    "D": [" ".join(map(str, range(first, 90, 2))) for first in range(2)],
}


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Hashes whose pages split and merge behave as in Redis, also under the commands on keys and on strings."""
    comparison = Comparison(redis, RedisServers(1, limits=TINY_PAGES, kind="pinned"))
    comparison.check_random(FORMS, CHOICES, seed=seed, groups=80 if seed < 2 else 500)


def test_a_small_hash_has_the_order_of_redis(redis: socket.socket) -> None:
    """Fields come in the order of their insertion, in every form of reply and in scripts of both protocols."""
    comparison = Comparison(redis)
    script = b"redis.setresp(ARGV[1] + 0) local r = redis.call('hgetall', 'h') return r.map and r.map.z or r"
    for protocol in (2, 3):
        comparison.replies(f"HELLO {protocol}")
        comparison.check("HSET h z 1 a 2 m 3", "HDEL h a", "HSET h a 4 z 5", "HGETALL h", "HSCAN h 7 MATCH [za]")
        comparison.check("HRANDFIELD h 9 WITHVALUES", "HSET one f v", "HRANDFIELD one -2 WITHVALUES", "HRANDFIELD one")
        comparison.check([b"EVAL", script, b"0", b"2"], [b"EVAL", script, b"0", b"3"])
        comparison.check("HRANDFIELD h -9223372036854775808", "HRANDFIELD h -9223372036854775807 WITHVALUES")


@pytest.mark.slow
def test_a_large_hash_is_scanned_and_sampled() -> None:
    """HSCAN returns each field once, and HRANDFIELD distinct fields or, with a negative count, any."""
    servers = RedisServers(1, limits=TINY_PAGES, kind="pinned")
    wire, names = servers.connect(servers.nodes[1]), [b"%d" % number for number in range(513)]
    wire.call([b"HSET", b"h", *(part for name in names for part in (name, name))])
    cursor, found = b"0", []
    while cursor != b"0" or not found:
        cursor, pairs = wire.call([b"HSCAN", b"h", cursor])
        assert len(pairs) <= 20
        found += pairs[::2]
    distinct, repeated = wire.pipeline("HRANDFIELD h 150", "HRANDFIELD h -300")
    assert (sorted(names), 150, 300) == (sorted(found), len(set(distinct) & set(names)), len(repeated))
    assert 100 < len(set(repeated) & set(names)) < 300
