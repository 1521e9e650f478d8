"""PFADD, PFCOUNT and PFMERGE, compared with Redis and at their limits."""

import random
import socket

from redis import Redis

from tests.framework.gateway.redis_comparison import Comparison
from tests.framework.gateway.redis_servers import RedisServers

SPARSE_HEADER = b"HYLL\1" + bytes(10) + b"\x80"


def test_counts_and_registers_are_those_of_redis(redis: socket.socket) -> None:
    """The estimates are equal and not merely close, from no element to more elements than registers."""
    draw, both = random.Random(0), Comparison(redis)
    both.check(
        "PFCOUNT {t}a", "PFADD {t}a", "PFADD {t}a", "PFCOUNT {t}a", "PFMERGE {t}c", "TYPE {t}c", "EXPIRE {t}a 900"
    )
    for count in (1, 2, 30, 500, 9000, 9000):
        for key in (b"{t}a", b"{t}b"):
            elements = [draw.randbytes(draw.randrange(20)) for _ in range(count)]
            both.check([b"PFADD", key, *elements], [b"PFADD", key, elements[0]], [b"PFCOUNT", key])
        both.check("PFCOUNT {t}a {t}b {t}none {t}a", "PFMERGE {t}c {t}a {t}b", "PFCOUNT {t}c")
    both.check(*[f"GETRANGE {{t}}{key} 16 -1" for key in "abc"], "PFMERGE {t}a {t}b", "PERSIST {t}a")


def test_values_can_be_copied_from_and_to_redis(redis: socket.socket) -> None:
    """Redis' sparse encoding is read, and Redis reads what raftcache has made of it."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    with Redis(*redis.getpeername(), socket_timeout=None) as real:
        real.pfadd("k", *range(1200))
        assert real.get("k").startswith(b"HYLL\1")
        assert [b"OK", real.pfcount("k")] == wire.pipeline([b"SET", b"k", real.get("k")], "PFCOUNT k")
        assert 1 == real.pfadd("k", *"abcdef") == wire.call("PFADD k a b c d e f")
        real.set("copy", wire.call("GET k"))
        assert real.pfcount("k") == real.pfcount("copy")


def test_other_strings_get_the_errors_of_redis(redis: socket.socket) -> None:
    """A string that is no HyperLogLog, or a damaged one, stays as it is."""
    both = Comparison(redis)
    for value in (b"", b"text", b"HYLL" + bytes(99), b"HYLL\2" + bytes(12_299)):
        both.check([b"SET", b"k", value], "PFADD k a", "PFCOUNT k", "PFMERGE {k}2 k", "PFMERGE k", "MGET k {k}2")
    for codes in (b"", b"\x7f\xfe", b"\x7f\xff\x80", b"\x7f\xfd\x83"):
        both.check([b"SET", b"k", SPARSE_HEADER + codes], "PFCOUNT k", "PFMERGE {k}2 k", "MGET k {k}2")


def test_long_elements_and_many_keys_are_counted_as_in_redis(redis: socket.socket) -> None:
    """An element is hashed in parts, and a sparse encoding that is too long is damaged."""
    both = Comparison(redis)
    elements = [bytes(range(256)) * 32 + b"x" * extra for extra in (0, 7, 8)] + [bytes(600_000)]
    both.check([b"PFADD", b"k", *elements], "PFADD {k}2 a", "PFCOUNT {k}2" + " k" * 500)
    both.check([b"SET", b"{k}3", SPARSE_HEADER + bytes(200_000)], "PFCOUNT {k}3")


def test_a_forged_value_with_the_highest_registers_has_a_count() -> None:
    """The estimate would be infinite."""
    wire = RedisServers().connect()
    assert 2**63 - 1 == wire.pipeline([b"SET", b"k", b"HYLL" + bytes(12) + b"\xff" * 12_288], "PFCOUNT k")[1]
