"""The commands on lists give the replies of a real Redis."""

import socket

import pytest

from raftcache.config.settings import LimitsSection
from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_servers import RedisServers

# K: a key; V: an element; M: many elements; I: an index or count; E: an end; O: an option of LPOS; T: a timeout.
FORMS = [
    *["LPUSH K V", "rpush K V", "lpush K M", "RPUSH K M", "RPUSH K M M", "LPUSHX K V V", "RPUSHX K V"],
    *["LPOP K", "rpop K", "lpop K I", "RPOP K I", "RPOP K 1 1", "LMOVE K K E E", "RPOPLPUSH K K"],
    *["LMPOP 2 K K E", "LMPOP 1 K E COUNT I", "LMPOP I K E", "LMPOP 1 K E COUNT 1 COUNT 1", "LMPOP 1 K E COUNT"],
    *["LLEN K", "LINDEX K I", "LRANGE K I I", "LRANGE K 0 -1", "LSET K J V", "LTRIM K I I", "LTRIM K 2 -3"],
    *["LREM K I V", "LREM K 0 V", "LINSERT K BEFORE V V", "LINSERT K after V V", "LINSERT K V V V"],
    *["LPOS K V", "LPOS K V O I", "LPOS K V O I O I", "LPOS K V COUNT I RANK I MAXLEN I", "LPOS K V O"],
    *["RENAME K K", "COPY K K REPLACE", "TYPE K", "SET s V", "GET K", "HLEN K", "EXPIRE K 9000 NX", "PERSIST K"],
]
BLOCKING_FORMS = ["BLPOP K K T", "brpop K T", "BLMOVE K K E E T", "BRPOPLPUSH K K T", "BLMPOP T 2 K K E COUNT I"]
CHOICES = {
    "K": ["a", "a", "a", "a", "b", "b", "s"],
    "V": ["", "0", "1", "1", "2", "long" * 50],
    "M": [" ".join(str(number // run % 3) for number in range(60)) for run in (1, 4, 25)],
    "I": ["0", "1", "2", "3", "17", "70", "-1", "-2", "-17", "-70", str(2**63 - 1), str(1 - 2**63), "x"],
    "J": ["0", "1", "17", "70", "-1", "-17", "-70", "x"],  # LSET in Redis cuts its index to 32 bits.
    "E": ["LEFT", "left", "RIGHT", "right", "LEFT", "RIGHT", "up"],
    "O": ["RANK", "rank", "COUNT", "count", "MAXLEN", "x"],
    "T": ["0", "0", "1", "0.5", "1e2", "-1", "x", "inf", "1e100", ""],
}


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Lists whose pages split and merge behave as in Redis."""
    comparison = Comparison(redis, RedisServers(1, limits=TINY_PAGES, kind="pinned"))
    comparison.check_random(FORMS, CHOICES, seed=seed, groups=60 if seed < 2 else 500)


def test_blocking_commands_do_not_wait_in_a_transaction_or_script(redis: socket.socket) -> None:
    """They pop what is there, and otherwise return Redis' nil or its error for the timeout."""
    comparison = Comparison(redis)
    for protocol in (2, 3):
        comparison.replies(f"HELLO {protocol}", "SET s 1")
        for form in BLOCKING_FORMS:
            words = form.replace(" E", " LEFT").replace(" I", " 2").split()
            commands = [
                [{"K": key, "T": timeout}.get(word, word).encode() for word in words]
                for key in ("a", "none", "s")
                for timeout in CHOICES["T"]
            ]
            comparison.check("MULTI", "RPUSH a 1 2 3", *commands, "LRANGE a 0 -1", "EXEC")
        comparison.check("MULTI", "RPUSH a 1", "BLPOP none a s 0", "BRPOPLPUSH a s 0", "LPOS a 1 RANK 0", "EXEC")
        comparison.check([b"EVAL", b"return redis.call('blmpop', 0, 1, 'none', 'left')", b"0"])
    assert None is comparison.wire.servers.connect(comparison.wire.servers.nodes[1]).call(
        [b"EVAL", b"return redis.call('blpop', 'none', 0)", b"0"]
    )


@pytest.mark.slow
def test_long_removals_write_little() -> None:
    """LTRIM and LREM remove more pages than one log entry could hold, and the key keeps its TTL."""
    limits = LimitsSection(collection_page_bytes=64, value_bytes_max=1000, transaction_bytes_max=60_000)
    servers = RedisServers(1, limits=limits, kind="pinned")
    wire, element = servers.connect(servers.nodes[1]), b"e" * 70
    for _ in range(45):
        wire.call([b"RPUSH", b"q", *[element] * 200])
    wire.pipeline("RPUSH q a b", "EXPIRE q 1000")
    assert [b"OK", 6002] == wire.pipeline("LTRIM q 3000 -1", "LLEN q")
    assert 1500 == wire.call([b"LREM", b"q", b"1500", element])
    assert [4501, 4503] == wire.pipeline("LPOS q b", "LINSERT q BEFORE b c")
    assert [b"OK", [b"a", b"c", b"b"]] == [wire.call("LTRIM q -3 -1"), wire.call("LRANGE q 0 -1")]
    assert 0 < wire.call("TTL q") <= 1000
    assert 0 == check_pages_of(servers)
