"""The commands on streams give the replies of a real Redis."""

import re
import socket

import pytest

from raftcache.config.settings import LimitsSection
from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_servers import RedisServers

TOP = 2**64 - 1
# K: a key; N: the id of a new entry; I: any id; B: a bound; C: a count; F: fields and values; T: a way to trim.
FORMS = [
    *["XADD K N F"] * 12,
    "xadd K T N F",
    "XADD K NOMKSTREAM N F",
    "XADD K I F",
    "XADD K N f v f",
    "XADD K NOMKSTREAM MAXLEN 5",
    "XTRIM K T",
    "XDEL K I",
    "XDEL K I I I",
    "XSETID K I",
    "XSETID K I ENTRIESADDED C MAXDELETEDID I",
    "XSETID K I ENTRIESADDED",
    "XLEN K",
    "XRANGE K - +",
    "XRANGE K B B",
    "XRANGE K B + COUNT C",
    "XRANGE K B B COUNT",
    "XREVRANGE K B B",
    "XREVRANGE K + B COUNT C",
    "XREAD STREAMS K I",
    "XREAD COUNT C STREAMS K K I I",
    "XREAD STREAMS K K $ 0",
    "XREAD STREAMS K >",
    "XREAD COUNT C STREAMS K +",
    "XREAD STREAMS K K 0",
    "XREAD COUNT 1 NOACK",
    "XREAD COUNT 1 COUNT 1",
    "XREAD GROUP g c STREAMS K 0",
    "XREAD BLOCK -1 STREAMS K 0",
    "XREAD BLOCK x STREAMS K 0",
    "XINFO GROUPS K",
    "XINFO STREAM K FULL x",
    "TYPE K",
    "COPY K b REPLACE",
    "RENAME b K",
    "DEL b",
    "SET s v",
]
IDS = ["0", "1", "1-1", "1-2", "1-3", "1-7", "1-20", "01-+4", "2-1", "3", f"{TOP + 1}", "1-", "x", "-"]
CHOICES = {
    "K": ["a", "a", "a", "a", "b", "b", "s", "none"],
    "N": [*["1-*"] * 30, "0-*", "0-0", "1-1-*", "-*"],
    "I": IDS,
    "B": [*IDS, f"1-{TOP}", "+", "(1-2", "(1-9", "(1", "(0-0", f"({TOP}-{TOP}", "(-", "("],
    "C": ["0", "1", "3", "50", "-1", "x"],
    "F": ["f v", "f v", " ", "a 1 a 2", "long " + "v" * 200],
    "T": [
        *["MAXLEN 9", "MAXLEN = 20", "MAXLEN 0", "MINID 1-5", "minid = 1-12", "MAXLEN ~ 999 LIMIT 5", "MAXLEN -1"],
        *["MAXLEN 1 MINID 1", "MAXLEN 1 LIMIT 1", "LIMIT 1", "LIMIT 0", "MAXLEN ~ 1 LIMIT -1", "MINID x", "MAXLEN ~"],
    ],
}


def check_info(comparison: Comparison, *commands: str) -> None:
    replies = [re.sub(rb"(radix-tree-\w+\r\n):\d+", rb"\1", each) for each in comparison.replies(*commands)]
    assert replies[0] == replies[1]


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Streams whose pages split and merge behave as in Redis, and XINFO shows the same state."""
    comparison = Comparison(redis, RedisServers(1, limits=TINY_PAGES, kind="pinned"))
    for part in range(2 if seed < 2 else 15):
        comparison.check("DEL a b")
        comparison.check_random(FORMS, CHOICES, seed=seed + 100 * part, groups=30)
        check_info(comparison, "XINFO STREAM a", "XINFO STREAM b FULL", "XINFO STREAM a FULL COUNT 0")


def test_ids_at_their_limits_and_empty_streams(redis: socket.socket) -> None:
    """A sequence number carries into the time, the last id ends a stream, and an empty stream keeps its key and ids."""
    comparison = Comparison(redis)
    comparison.check(f"XADD s {TOP - 1}-{TOP} f v", "XADD s * f v", "XADD s * f v")
    comparison.check(f"XADD s {TOP}-{TOP} f v", "XADD s * f v", f"XREAD STREAMS s {TOP}-{TOP}", f"XDEL s {TOP}-1")
    comparison.check("XTRIM s MAXLEN ~ 1", "XTRIM s MAXLEN ~ 0", "COPY s t", "XADD t 5 f v", "XSETID t 5", "EXISTS s t")
    comparison.check(
        "XADD e MAXLEN 0 7 f v", "XSETID e 3", "XADD e 3-* f v", "MULTI", "XREAD BLOCK 0 STREAMS e $", "EXEC"
    )
    comparison.check([b"EVAL", b"return {redis.call('xread', 'streams', 'e', 0), redis.call('xlen', 's')}", b"0"])
    check_info(comparison, "XINFO STREAM s", "XINFO STREAM t FULL", "XINFO STREAM e")


def test_generated_ids_follow_the_clock_and_ascend() -> None:
    """`*` gives the time of day, and a sequence number within one millisecond."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    ids = [tuple(map(int, each.split(b"-"))) for each in wire.pipeline("MULTI", *["XADD s * f v"] * 3, "EXEC")[-1]]
    assert [(ids[0][0], sequence) for sequence in range(3)] == ids
    assert abs(int(wire.call("TIME")[0]) - ids[0][0] // 1000) <= 2
    assert "equal or smaller" in wire.pipeline(f"XADD full 1-{TOP} f v", "XADD full 1-* f v")[1]


@pytest.mark.slow
def test_approximate_trimming_keeps_a_bounded_surplus() -> None:
    """`~` never removes too much, obeys LIMIT, and keeps fewer than 100 small entries, or no large one, too many."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    wire.pipeline("MULTI", *["XADD s * f v"] * 350, "EXEC")
    assert [100, 100, 150] == wire.pipeline("XTRIM s MAXLEN ~ 60 LIMIT 199", "XTRIM s MAXLEN ~ 60", "XLEN s")
    for _ in range(5):
        wire.call([b"XADD", b"large", b"MAXLEN", b"~", b"2", b"*", b"f", bytes(20_000)])
    assert 2 == wire.call("XLEN large")
    check_pages_of(servers)


def test_an_entry_is_bounded_as_a_whole() -> None:
    """The fields and values of one entry together may be as large as a value, and no larger."""
    servers = RedisServers(1, limits=LimitsSection(value_bytes_max=1000), kind="pinned")
    wire = servers.connect(servers.nodes[1])
    assert b"1-0" == wire.call([b"XADD", b"s", b"1", b"a", bytes(499), b"b", bytes(499)])
    assert "1001 bytes together; limits.value_bytes_max" in wire.call(
        [b"XADD", b"s", b"2", b"a", bytes(499), b"b", bytes(500)]
    )
    assert 1 == wire.call("XLEN s")


def test_the_count_of_added_entries_stays_a_64_bit_integer() -> None:
    """Clients cannot parse a larger integer, and XSETID would refuse it when the stream is copied elsewhere."""
    servers = RedisServers(1, kind="pinned")
    wire, largest = servers.connect(servers.nodes[1]), 2**63 - 1
    info = wire.pipeline("XADD s 1 f v", f"XSETID s 1 ENTRIESADDED {largest}", "XADD s 2 f v", "XINFO STREAM s")[-1]
    assert largest == info[info.index(b"entries-added") + 1]


def test_xread_takes_thousands_of_streams() -> None:
    """It finds the entry of the last one, and COMMAND GETKEYS finds its keys."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    assert [b"a", b"b"] == wire.call("COMMAND GETKEYS XREAD COUNT 1 STREAMS a b 0 0")
    wire.call("XADD b 1 f v")
    assert [[b"b", [[b"1-0", [b"f", b"v"]]]]] == wire.call("XREAD STREAMS" + " a" * 1500 + " b" + " 0" * 1501)


def test_keyspace_events_are_those_of_redis() -> None:
    """XADD also publishes `xtrim` if it has trimmed, and a command that changes nothing publishes nothing."""
    servers = RedisServers(1, kind="pinned")
    listener, wire = servers.connect(servers.nodes[1]), servers.connect(servers.nodes[1])
    wire.call("CONFIG SET notify-keyspace-events Kt")
    listener.call("SUBSCRIBE __keyspace@0__:s")
    for command in ["XADD s MAXLEN 1 1 f v", "XADD s MAXLEN 1 2 f v", "XDEL s 1", "XTRIM s MAXLEN 1", "XSETID s 3"]:
        wire.call(command)
    assert [b"xadd", b"xadd", b"xtrim", b"xsetid"] == [message[2] for message in listener.replies(4)]
