"""The commands and options of Redis 8 and Valkey 9 that a follower must be able to replay."""

import socket
from collections.abc import Iterator
from random import Random

import pytest

from raftcache.formats.feature_level import REDIS_8_WRITES
from tests.framework.gateway.redis_comparison import TINY_PAGES, Comparison
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.migration.sources import running_source

STREAM_FORMS = [
    *["XADD K 1-* f v"] * 10,
    *["XADD K P T 1-* f v", "XADD K T P 1-* f v", "XADD K P 1-* f v", "XTRIM K T P", "XTRIM K P T", "XTRIM K P"],
    *["XDELEX K P IDS L", "XDELEX K IDS L P", "XDELEX K IDS L", "XDELEX K IDS L IDS L", "XDELEX K P P P", "XDEL K I"],
    *["XACKDEL K G P IDS L", "XACKDEL K G IDS L P", "XACKDEL K G IDS L", "XACKDEL K G P IDS"] * 2,
    *["XGROUP CREATE K G 0", "XREADGROUP GROUP G c COUNT 4 STREAMS K >", "XACK K G I I I"] * 3,
    *["XREADGROUP GROUP G d COUNT 3 NOACK STREAMS K >", "XPENDING K G", "XRANGE K - +", "SET s v"] * 2,
]
STREAM_CHOICES = {
    "K": [*["a"] * 12, "s", "none"],
    "G": ["g", "h"],
    "P": [*["KEEPREF", "DELREF", "ACKED", "acked"] * 4, "DELREF ACKED", "x"],
    "T": ["MAXLEN 4", "MAXLEN = 12", "MAXLEN 30", "MINID 1-5", "MINID 1-14"],
    "I": [f"1-{number}" for number in range(25)],
    "L": [*(f"3 1-{n} 1-{n * 7 % 25} 1-{n // 2}" for n in range(25)), "0 1-1", "2 1-1", "1 1-1 1-2", "x 1", "2 1-3 x"],
}
OTHER_FORMS = [
    *["SETBIT B N 1", "SETRANGE B N text", "BITOP O B B B", "BITOP O B B B B B", "BITOP O B B", "GET B"] * 2,
    *["DEL B", "ZADD Z N M N M", "SADD set M", "ZRANGE Z 0 -1 WITHSCORES", "ZUNIONSTORE Z 0 Z AGGREGATE COUNT"],
    *["ZUNION 3 Z Z set A WITHSCORES", "ZINTER 2 Z Z A WITHSCORES", "ZUNIONSTORE Z 2 Z set WEIGHTS N -2 A"],
    *["ZINTERSTORE Z 2 Z Z A WEIGHTS 2 inf", "ZDIFF 1 Z A"],
]
OTHER_CHOICES = {
    "B": [*"abcd" * 5, "y"],
    "O": ["DIFF", "diff1", "ANDOR", "ONE", "AND", "XOR"],
    "N": ["0", "3", "9", "70", "1500", "9000", "70000"],
    "Z": ["y", "z"],
    "M": [*"mno"],
    "A": ["AGGREGATE COUNT", "aggregate count", "AGGREGATE COUNT AGGREGATE MAX", "AGGREGATE MIN AGGREGATE COUNT"],
}


@pytest.fixture
def redis_8() -> Iterator[Comparison]:
    with running_source(name="redis-8") as source, socket.create_connection(("127.0.0.1", source.port)) as connection:
        yield Comparison(connection, RedisServers(1, limits=TINY_PAGES, kind="pinned"))


def check_replies(*steps: tuple[str, object]) -> None:
    servers = RedisServers(1, limits=TINY_PAGES, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    for commands, expected in steps:
        assert expected == wire.pipeline(*commands.split("; "))[-1], commands


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_random_deletions_of_entries_get_the_replies_of_redis_8(redis_8: Comparison, seed: int) -> None:
    """The streams fit one node of Redis, because the end of a node may stop its ACKED early."""
    for part in range(25):
        redis_8.check("DEL a none")
        redis_8.check_random(STREAM_FORMS, STREAM_CHOICES, seed=seed + 100 * part, groups=15)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_random_bit_operations_and_counts_get_the_replies_of_redis_8(redis_8: Comparison, seed: int) -> None:
    """The sources of BITOP have different lengths, gaps and repetitions."""
    redis_8.check_random(OTHER_FORMS, OTHER_CHOICES, seed=seed, groups=150)


@pytest.mark.long
def test_random_polygons_have_the_members_that_valkey_finds(valkey: socket.socket) -> None:
    """The distances are from the same centre."""
    both, draw = Comparison(valkey), Random(0)

    def positions(count: int, scale: float) -> list[str]:
        return [f"{draw.uniform(0, 20) * scale} {50 - draw.uniform(0, 20) * scale}" for _ in range(count)]

    for scale in (0.001, 0.1, 1):
        both.check("DEL k", "GEOADD k " + " ".join(f"{each} m{at}" for at, each in enumerate(positions(600, scale))))
        for count in [3, 4, 5, 9] * 5:
            polygon = f"BYPOLYGON {count} {' '.join(positions(count, scale))}"
            both.check(f"GEOSEARCH k {polygon} ASC WITHDIST", f"GEOSEARCH k {polygon} COUNT 3")
            both.check(f"GEOSEARCHSTORE d k {polygon}", "ZRANGE d 0 -1 WITHSCORES")
    for wrong in ("2 0 0 1 1", "x 0 0 1 1", "4 0 0 1 1 1 0", "3 0 0 1 1 1 99", "3 0 0 1 1 1 0 FROMMEMBER m1"):
        both.check(f"GEOSEARCH k BYPOLYGON {wrong}", f"GEOSEARCH k BYRADIUS 1 m BYPOLYGON {wrong}")


def test_an_entry_is_deleted_with_regard_to_its_references() -> None:
    """ACKED spares what is pending or not delivered, also in a long stretch, and DELREF clears the pending lists."""
    fill = "; ".join(f"XADD s {number} f v" for number in range(1, 41))
    check_replies(
        (f"{fill}; XGROUP CREATE s g 0; XGROUP CREATE s h 30; XREADGROUP GROUP g c COUNT 9 STREAMS s >; XLEN s", 40),
        ("XGROUP SETID s g 35; XACKDEL s g ACKED IDS 4 5 5 7 20", [1, -1, 1, -1]),
        ("XDELEX s ACKED IDS 4 1 10 10 31", [2, 1, -1, 2]),
        ("XTRIM s MAXLEN 35 ACKED", 2),
        ("XTRIM s MINID 20 ACKED", 7),
        ("XADD s ACKED MAXLEN 0 41 f v; XLEN s", 18),
        ("XDELEX s IDS 1 1; XDELEX s DELREF IDS 1 2; XTRIM s MAXLEN ~ 0 LIMIT 2 DELREF", 2),
        ("XPENDING s g", [4, b"1-0", b"9-0", [[b"c", b"4"]]]),
    )


def test_bit_operations_counts_and_polygons_need_no_other_server() -> None:
    """The first source of BITOP may be the shortest, and a repeated one counts twice for ONE."""
    check_replies(
        ("SET a \x03; SET b \x06\x01; SET c \x10; BITOP DIFF d a b c; GET d", b"\x01\x00"),
        ("BITOP DIFF1 d a b c; GET d", b"\x14\x01"),
        ("BITOP ANDOR d a b c; GET d", b"\x02\x00"),
        ("BITOP ONE d a b c c; GET d", b"\x05\x01"),
        ("ZADD y 5 m 6 n; ZADD z 7 n; ZUNION 2 y z WEIGHTS 1 2 AGGREGATE COUNT WITHSCORES", [b"m", b"1", b"n", b"3"]),
        ("GEOADD g 1 1 in 3 3 out; GEOSEARCH g BYPOLYGON 3 0 0 4 0 0 4", [b"in"]),
    )


@pytest.mark.parametrize(
    ("options", "moved"),
    [
        ("LEFT LEFT COUNT 2 OBO", "ba"),
        ("LEFT RIGHT COUNT 2 OBO", "ab"),
        ("RIGHT LEFT COUNT 2 OBO", "bc"),
        ("RIGHT RIGHT COUNT 2 OBO", "cb"),
        ("LEFT LEFT EXACTLY 2 BULK", "ab"),
        ("LEFT RIGHT COUNT 9 BULK", "abc"),
        ("RIGHT LEFT COUNT 2 BULK", "bc"),
        ("RIGHT RIGHT COUNT 2 BULK", "bc"),
        ("RIGHT LEFT", "c"),
        ("LEFT LEFT EXACTLY 4 BULK", ""),
    ],
)
@pytest.mark.slow
def test_lmovem_moves_elements_in_the_order_of_its_reply(options: str, moved: str) -> None:
    """Within one list, all elements are removed before the first is added."""
    block, rest = [each.encode() for each in moved], [each.encode() for each in "abc" if each not in moved]
    to_left = options.split()[1] == "LEFT"
    check_replies(
        (f"RPUSH k a b c; RPUSH same a b c; RPUSH d x; LMOVEM k d {options}", block or None),
        ("LRANGE k 0 -1", rest),
        ("LRANGE d 0 -1", [*block, b"x"] if to_left else [b"x", *block]),
        (f"LMOVEM same same {options}; LRANGE same 0 -1", block + rest if to_left else rest + block),
    )


def test_members_move_between_sorted_sets() -> None:
    """A member whose condition fails stays, and nothing moves within one key."""
    check_replies(
        ("ZADD k 1 a 2 b 3 c 4 d 5 e 6 f 7 g; ZADD d 9 a 9 e; ZMOVE k d MIN", [[b"a", b"1"]]),
        ("ZMOVE k d MAX COUNT 2", [[b"g", b"7"], [b"f", b"6"]]),
        ("ZMOVE k k MIN", None),
        ("ZMOVE k d BYSCORE (2 4 COUNT 1", [[b"c", b"3"]]),
        ("ZMOVEMEMBER k d MEMBERS 4 e d d x NX", [[b"d", b"4"]]),
        ("ZMOVEMEMBER k d XX MEMBERS 2 b e", [[b"e", b"5"]]),
        ("SET s v; ZMOVE absent s MIN", None),
        ("ZMOVE k s MIN", "WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("ZMOVE k d BYSCORE -inf inf; EXISTS k", 0),
        ("ZRANGE d 0 -1", [b"a", b"b", b"c", b"d", b"e", b"f", b"g"]),
    )


def test_nothing_new_is_queued_until_the_upgrade_is_finished() -> None:
    """A leader of the previous release would fail the command, and commit the rest of the transaction."""
    servers = RedisServers(1, kind="pinned", feature_level=REDIS_8_WRITES - 1)
    wire = servers.connect(servers.nodes[1])
    new = (
        "XDELEX k IDS 1 1; XACKDEL k g IDS 1 1; XADD k KEEPREF * f v; XTRIM k MAXLEN 1 ACKED; BITOP one k k;"
        "LMOVEM k l LEFT LEFT; ZMOVE k l MIN; ZMOVEMEMBER k l MEMBERS 1 m; ZINTER 1 k AGGREGATE COUNT;"
        "ZUNIONSTORE l 1 k AGGREGATE COUNT; GEOSEARCH k BYPOLYGON 3 0 0 1 1 0 1; GEOSEARCHSTORE l k BYPOLYGON 3 0 0 1 1 0 1"
    )
    for command in new.split(";"):
        _, refused, ended = wire.pipeline("MULTI", command.strip(), "EXEC")
        assert "`raftcache cluster upgrade`" in refused, command
        assert ended.startswith("EXECABORT")
    old = ["XADD k * ACKED v", "XTRIM k MAXLEN x", "BITOP OR l l", "ZUNION 1 COUNT", "ZUNIONSTORE l 0 k"]
    old.append("GEOSEARCH g FROMMEMBER BYPOLYGON BYRADIUS 1 m")
    assert [b"QUEUED"] * len(old) == wire.pipeline("MULTI", *old, "EXEC")[1:-1]
