"""The commands on sorted sets give the replies of a real Redis, and their costs are bounded."""

import socket
from dataclasses import replace

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.redis.commands.collections.sorted_sets import algebra
from raftcache.redis.runtime import limits
from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, Wire

# K: a key; M: a member; S: a score; B: a bound of scores; L: a bound of members; I: an index; O: options of ZADD;
# W: options of a range; A: options of a combination; E: an end; P: many pairs. All scores of `lex` are equal.
FORMS = [
    *["ZADD K P"] * 5,
    *["ZADD K S M", "ZADD K O S M", "zadd K O O S M", "ZADD K O S M S M", "ZADD K O P", "ZADD K O O", "ZADD K S M S"],
    *["ZINCRBY K S M", "ZADD K INCR O S M", "ZREM K M", "ZREM K M M 4 5 6 7 8 9 10 11 12", "ZCARD K", "ZSCORE K M"],
    *["ZMSCORE K M M M", "ZRANK K M", "ZREVRANK K M", "ZCOUNT K B B", "ZRANGE K 0 -1 WITHSCORES"],
    *["ZRANGE K I I", "ZRANGE K I I W", "ZRANGE K I I REV W", "ZREVRANGE K I I", "ZREVRANGE K I I W"],
    *["ZRANGE K B B BYSCORE W", "ZRANGE K B B W byscore REV", "ZRANGEBYSCORE K B B W W", "ZREVRANGEBYSCORE K B B W"],
    *["ZRANGEBYSCORE K -inf B LIMIT I I", "ZREVRANGEBYSCORE K +inf B LIMIT I I WITHSCORES"],
    *["ZADD lex 2 M 2 M 2 M 2 M", "ZADD lex 2 a 2 aa 2 ab 2 b 2 c 2 d 2 e", "ZLEXCOUNT lex L L", "ZLEXCOUNT set L L"],
    *["ZRANGEBYLEX lex L L", "ZREVRANGEBYLEX lex L L W", "ZRANGE lex L L BYLEX W", "ZRANGE lex + L BYLEX REV W"],
    *["ZRANGESTORE K K I I", "ZRANGESTORE K K B B BYSCORE W", "ZRANGESTORE K lex L L BYLEX REV"],
    *["ZREMRANGEBYRANK K I I", "ZREMRANGEBYRANK K 2 -3", "ZREMRANGEBYSCORE K B B", "ZREMRANGEBYLEX lex L L"],
    *["ZPOPMIN K", "ZPOPMAX K", "ZPOPMIN K I", "zpopmax K I", "ZPOPMIN K 1 1"],
    *["ZMPOP 2 none K E", "ZMPOP 2 K K E COUNT I", "ZMPOP I K E", "ZMPOP 1 none E"],
    *["ZRANDMEMBER none", "ZRANDMEMBER K 0", "ZRANDMEMBER K x", "ZRANDMEMBER K 1 x", "ZSCAN K 0 MATCH 1*", "ZSCAN K x"],
    *["ZUNION 2 K K A WITHSCORES", "ZINTER 2 K K A A WITHSCORES", "ZINTER 3 K lex K", "ZDIFF 2 K K WITHSCORES"],
    *["ZUNIONSTORE K 2 K K A", "ZINTERSTORE K 2 K K A", "ZDIFFSTORE K 3 K none K", "ZDIFF 2 lex K A", "ZUNION I K K"],
    *["ZINTERCARD 2 K K", "ZINTERCARD 2 K K LIMIT I", "ZINTERCARD 2 lex K A", "ZUNIONSTORE K I K"],
    *["SADD set M M 5 6", "ZUNION 2 set K A WITHSCORES", "ZINTERSTORE K 2 K set A", "ZDIFF 2 set K WITHSCORES"],
    *["SET s 1", "DEL K", "TYPE K", "COPY K K REPLACE", "RENAME K K", "EXPIRE K 90000 NX", "PERSIST K"],
]
CHOICES = {
    "K": ["a", "a", "a", "a", "b", "b", "b", "s"],
    "M": ["", "a", "a\0", "b", "1", "2", "3", "17", "long" * 15],
    "S": ["0", "1", "2", "-1", "0.1", "-2.5e-3", "7", "inf", "-inf", "1e308", "x"],
    "B": ["-inf", "-inf", "+inf", "+inf", "(inf", "(-inf", "0", "(0", "-0", "1", "(1", "3", "(3", "-2", "0.1", "x"],
    "L": ["-", "-", "+", "+", "[", "(", "[a", "(a", "[aa", "(b", "[b", "[long", "(2", "a"],
    "I": ["0", "0", "1", "2", "3", "9", "25", "99", "-1", "-1", "-2", "-9", "-99", "x"],
    "O": ["NX", "XX", "GT", "LT", "CH", "ch", "INCR"],
    "W": ["WITHSCORES", "withscores", "LIMIT 1 3", "LIMIT 2 -1", "LIMIT -1 2", "LIMIT 0 0", "LIMIT 1", "REV", "BYLEX"],
    "A": [
        *["WEIGHTS 2 0.5", "WEIGHTS 0 -1", "WEIGHTS inf 1", "WEIGHTS 1 x", "WEIGHTS 1", "WITHSCORES"],
        *["AGGREGATE MIN", "AGGREGATE max", "AGGREGATE SUM", "AGGREGATE x"],
    ],
    "E": ["MIN", "MAX", "max", "LEFT"],
    "P": [" ".join(f"{number * step % 11 - 4} {number}" for number in range(0, 90, step)) for step in (1, 2, 3)],
}
NAN_OPTIONS = ["AGGREGATE SUM", "WEIGHTS 1 0", "WEIGHTS 1 0 AGGREGATE MIN", "WEIGHTS 0 1 AGGREGATE MAX"]


def fill(wire: Wire, key: bytes, count: int, first: int = 0) -> object:
    return wire.call([b"ZADD", key, *(b"%d" % number for number in range(first, first + count) for _ in range(2))])


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Sorted sets whose pages split and merge behave as in Redis, in both protocols."""
    comparison = Comparison(redis, RedisServers(1, limits=TINY_PAGES, kind="pinned"))
    comparison.check_random(FORMS, CHOICES, seed=seed, groups=60 if seed < 2 else 500)


def test_scores_are_parsed_and_printed_as_by_redis(redis: socket.socket) -> None:
    """Scores, bounds and weights take exactly the forms that Redis takes."""
    comparison = Comparison(redis)
    texts = (
        "|(| | 1|1 |( 1|1_0|+1|--1|1.|.5|.|1e|1e+2|1E400|-1e400|1e-400|0e999|-0|5e-324|0x1p3|-0X.8|0x|0x1p9999|0x1p-9999|"
        "0x0p0|Infinity|-INF|infinit|nan|-nan|9007199254740993|12345678901234567890123|1e17|0.30000000000000004|\u0661"
    )
    for text in map(str.encode, texts.split("|")):
        comparison.check(
            *["DEL z", [b"ZADD", b"z", text, b"m"], "ZSCORE z m", [b"ZINCRBY", b"z", text, b"new"], "ZADD z 1 one"],
            *[[b"ZCOUNT", b"z", text, b"inf"], [b"ZUNION", b"1", b"z", b"WEIGHTS", text, b"WITHSCORES"]],
        )


DOUBLES = (
    "0.1 -2.5 3 1000000000000000000 5e+18 123456789012345690000000 0.000001 1e-7 1.2345e-5 0.00123456789 "
    "1.23456789e-4 12345.678901 1.2345671234567e+6 -1234.5678901234 0.30000000000000004 5e-324 1.7976931348623157e+308 -inf"
)


@pytest.mark.slow
def test_scores_are_printed_with_the_fewest_digits() -> None:
    """Each of these texts of Redis comes back as it was sent: as a score, and as a script's argument or result."""
    wire = RedisServers().connect()
    script = b"redis.call('SET', KEYS[1], ARGV[1] + 0) return {redis.call('GET', KEYS[1]), {double = ARGV[1] + 0}}"
    for text in DOUBLES.encode().split():
        replies = wire.pipeline([b"ZADD", b"z", text, b"m"], "ZSCORE z m", [b"EVAL", script, b"1", b"k", text])
        assert [text, [text, text]] == replies[1:]


@pytest.mark.slow
def test_replies_have_the_shapes_of_redis_in_scripts_and_transactions(redis: socket.socket) -> None:
    """A script sees doubles and pairs by its own protocol, and a blocking pop in a transaction replies at once."""
    comparison = Comparison(redis)
    script = b"redis.setresp(ARGV[1] + 0) return {redis.call(unpack(ARGV, 2))}"
    calls = ["ZSCORE z a", "ZSCORE z c", "ZMSCORE z a x", "ZRANGE z 0 -1 WITHSCORES", "ZSCAN z 0", "ZINCRBY z 1 b"]
    calls += ["ZPOPMIN z", "ZPOPMAX z 2", "ZMPOP 1 z MIN", "ZMPOP 1 none MIN", "ZRANDMEMBER one -2 WITHSCORES"]
    for protocol in (2, 3):
        comparison.replies(f"HELLO {protocol}", "ZADD one 0.5 m", "SET s 1")
        for version in (b"2", b"3"):
            for call in calls:
                comparison.check("ZADD z -inf a 1.5 b inf c", [b"EVAL", script, b"0", version, *call.encode().split()])
        comparison.check(
            *["MULTI", "BZPOPMIN none z 0", "BZPOPMAX z s 0.5", "BZMPOP 0 2 none z MAX COUNT 5", "BZPOPMIN z 0"],
            *["BZMPOP 0 1 z MIN", "BZPOPMAX z s 0", "BZPOPMIN z -1", "BZMPOP x 1 z MIN", "ZUNION 0 z", "EXEC"],
        )
        comparison.check("ZRANDMEMBER one", "ZRANDMEMBER one 5 WITHSCORES")


def test_equal_and_infinite_scores_are_treated_as_by_redis(redis: socket.socket) -> None:
    """GT and LT refuse an equal score. A sum that is no number is an error in ZINCRBY, and 0 in a combination."""
    Comparison(redis).check(
        *["ZADD a inf m 1 n", "ZADD b -inf m inf n", "ZADD a GT INCR 0 n", "ZADD a LT INCR 0 n", "ZINCRBY a -inf m"],
        *[f"{name} 2 a b {options} WITHSCORES" for name in ("ZUNION", "ZINTER") for options in NAN_OPTIONS],
    )


def test_a_lexicographical_range_may_span_ascending_scores(redis: socket.socket) -> None:
    """Members whose scores differ are found by name, as long as both have the same order."""
    Comparison(redis).check("ZADD z 1 a 2 b 2 c 3 d 4 e", "ZRANGEBYLEX z (a [d", "ZLEXCOUNT z [c +")


@pytest.mark.slow
def test_a_large_sorted_set_is_scanned_sampled_and_combined() -> None:
    """ZSCAN returns each member once, and results that are sorted in several runs or counted in several blocks are right."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    assert [1500, 900] == [fill(wire, b"a", 1500), fill(wire, b"b", 900, 1000)]
    cursor, found = b"0", []
    while cursor != b"0" or not found:
        cursor, pairs = wire.call([b"ZSCAN", b"b", cursor, b"COUNT", b"200"])
        assert len(pairs) < 500
        assert pairs[::2] == pairs[1::2]
        found += map(int, pairs[::2])
    assert list(range(1000, 1900)) == sorted(found)
    assert 50 == len(set(wire.call("ZRANDMEMBER a 50")))
    assert [b"%d" % number for number in range(1900)] == wire.call("ZUNION 2 a b AGGREGATE MAX")
    assert [500, 400, 500] == wire.pipeline(*(f"ZINTERCARD 2 a b LIMIT {limit}" for limit in (0, 400, 501)))


@pytest.mark.slow
def test_a_huge_range_is_removed_on_a_full_disk() -> None:
    """The few members that remain are copied, which does not count as adding data."""
    servers = RedisServers(1, limits=TINY_PAGES, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    fill(wire, b"z", 400)
    wire.pipeline("COPY z all", "COPY z popped", "EXPIRE z 1000")
    servers.nodes[1].disk_free = servers.nodes[1].settings.storage.disk_free_bytes_min - 1
    servers.nodes.tick(3)
    assert wire.call("ZADD z 1 new").startswith("OOM")
    assert 394 == wire.call("ZREMRANGEBYSCORE z (2 396")
    assert [b"0", b"1", b"2", b"397", b"398", b"399"] == wire.call("ZRANGE z 0 -1")
    assert 900 < wire.call("TTL z") <= 1000
    assert [400, 0] == wire.pipeline("ZREMRANGEBYSCORE all -inf inf", "EXISTS all")
    assert (2 * 398, [b"0", b"1"]) == (len(wire.call("ZPOPMAX popped 398")), wire.call("ZRANGE popped 0 -1"))
    check_pages_of(servers)


@pytest.mark.slow
def test_a_combination_beyond_a_limit_is_refused_without_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    """Too much memory and too much work each get a final error that says which it is."""
    kv_limits = LimitsSection(value_bytes_max=10_000, transaction_bytes_max=20_000)
    servers = RedisServers(1, limits=replace(kv_limits, redis_call_bytes_max=200_000), kind="pinned")
    wire = servers.connect(servers.nodes[1])
    for at, key in enumerate([b"a", b"b", b"c", b"d"]):
        assert 300 == fill(wire, key, 300, 300 * at)
    assert "limits.redis_call_bytes_max" in wire.call("ZUNION 4 a b c d")
    assert [300] * 5 == wire.pipeline("MULTI", *["ZINTERCARD 2 a a"] * 5, "EXEC")[-1], "memory is released"
    monkeypatch.setattr(algebra, "READ_COST_BYTES", kv_limits.redis_call_work_max * limits.WORK_UNIT_BYTES // 500)
    assert "limits.redis_call_work_max" in wire.call("ZUNIONSTORE a 2 a b")
    assert 300 == wire.call("ZCARD a")


@pytest.mark.slow
def test_members_of_a_megabyte_with_a_common_prefix_keep_their_order() -> None:
    """Members that differ only in their last byte, with equal scores, are ranked, ranged, rescored and removed."""
    servers = RedisServers(1, settings=LONG_DEADLINE, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    members = [bytes((1 << 20) - 1) + bytes([last]) for last in range(6)]
    assert [1] * 6 == [wire.call([b"ZADD", b"z", b"1", members[at]]) for at in (3, 0, 5, 1, 4, 2)]
    assert "limits.value_bytes_max" in wire.call([b"ZADD", b"z", b"1", members[0] + b"x"])
    assert list(range(6)) == [wire.call([b"ZRANK", b"z", member]) for member in members]
    assert members[2:5] == wire.call([b"ZRANGEBYLEX", b"z", b"(" + members[1], b"[" + members[4]])
    assert b"3" == wire.call([b"ZINCRBY", b"z", b"2", members[2]])
    assert [[members[2], b"3"], 2] == wire.pipeline("ZPOPMAX z", "ZREMRANGEBYRANK z 1 2")
    assert [members[0], members[4], members[5]] == wire.call("ZRANGE z 0 -1")
    assert 2 == wire.call("ZREMRANGEBYRANK z 0 1")
    check_pages_of(servers)


def test_keyspace_events_and_watches_see_only_real_changes() -> None:
    """Each write publishes Redis' event, and a ZADD or a removal that changes nothing does not abort a transaction."""
    servers = RedisServers(1, kind="pinned")
    listener, wire, watcher = (servers.connect(servers.nodes[1]) for _ in range(3))
    wire.call("CONFIG SET notify-keyspace-events Kz")
    listener.call("SUBSCRIBE __keyspace@0__:z")
    fill(wire, b"z", 9)
    watcher.call("WATCH z")
    wire.pipeline("ZADD z 1 1", "ZADD z GT 0 1", "ZINCRBY z 0 1", "ZREM z x", "ZREMRANGEBYSCORE z 20 30", "ZPOPMIN z 0")
    assert [9] == watcher.pipeline("MULTI", "ZCARD z", "EXEC")[-1]
    writes = ["ZINCRBY z 1 1", "ZREM z 1", "ZMPOP 1 z MAX", "ZREMRANGEBYRANK z 0 0", "ZRANGESTORE z z 0 3"]
    for command in [*writes, "ZDIFFSTORE z 1 z"]:
        wire.call(command)
    expected = b"zadd zincr zrem zpopmax zremrangebyrank zrangestore zdiffstore".split()
    assert expected == [message[2] for message in listener.replies(7)]
