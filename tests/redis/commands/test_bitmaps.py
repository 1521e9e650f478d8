"""The commands on bits, compared with Redis and at their limits."""

import random
import socket
from dataclasses import replace

import pytest

from raftcache.model.ids import ShardId
from raftcache.redis.commands import bitmaps
from raftcache.statemachine import scan
from raftcache.statemachine.collections.bitmap import CHUNK_BYTES_MAX
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import Get, Scan
from tests.framework.gateway.redis_comparison import Comparison, check_pages_of
from tests.framework.gateway.redis_servers import LIMITS, RedisServers, script

# K: a key; V: a value; O: an offset; B: a bit; P: a position; U: a unit; T, F, N and W: the parts of a BITFIELD.
FORMS = (
    "SET K V,SET K V EX 9000,DEL K,GET K,GET K,PERSIST K,SETBIT K O B,SETBIT K O B,GETBIT K O,BITCOUNT K,BITCOUNT K P,"
    "BITCOUNT K P P,BITCOUNT K P P U,BITCOUNT K P P U,BITCOUNT K P P U U,BITPOS K B,BITPOS K B P,BITPOS K B P P,"
    "BITPOS K B P P U,BITPOS K B P P U,BITPOS K B P P U U,BITOP X K K,BITOP X K K K,BITOP X K K K K,BITFIELD K,"
    "BITFIELD K GET T F,BITFIELD K SET T F N GET T F,BITFIELD K incrby T F N,BITFIELD K OVERFLOW W SET T F N,"
    "BITFIELD K OVERFLOW W INCRBY T F N OVERFLOW W INCRBY T F N,BITFIELD K SET T F,BITFIELD K OVERFLOW,BITFIELD K U,"
    "BITFIELD_RO K GET T F OVERFLOW W,BITFIELD_RO K SET T F N,BITFIELD_RO K GET T 4294967295,GETBIT K 4294967295"
)
CHOICES = {
    "K": ["{t}1", "{t}2", "{t}3"],
    "V": ["", "\0\0", "\xff\xff\xff", "\xff\xf0\0\1", "some longer text"],
    "O": [*map(str, range(0, 40, 3)), "200", "-1", "#1", "4294967296"],
    "B": ["0", "1"] * 8 + ["2", "x"],
    "P": [*map(str, range(-5, 6)), "-20", "13", "22", "-900", "900", "x"],
    "U": ["BIT", "bit", "bit", "BYTE", "x"],
    "X": ["AND", "or", "XOR", "NOT", "x"],
    "T": ["u1", "u4", "u8", "u13", "u63", "i1", "i5", "i8", "i33", "i64"] * 3 + ["u64", "i0", "i08", "I8", "x"],
    "F": ["0", "3", "8", "21", "100", "#0", "#2"] * 3 + ["-1", "#-1", "#", "#4294967296"],
    "N": [*map(str, [0, 1, -1, 7, -16, 127, 128, -129, 255, 2**32, 2**62, -(2**62), 2**63 - 1]), "x"],
    "W": ["WRAP", "SAT", "sat", "FAIL", "fail", "x"],
}
CHUNKED_FORMS = (
    "SETBIT K O B,SETBIT K O B,SETRANGE K A V,SETRANGE K A V,APPEND K V,BITFIELD K INCRBY i64 O P GET u13 O,GETBIT K O,"
    "STRLEN K,GETRANGE K P P,BITCOUNT K,BITCOUNT K P P U,BITPOS K B,BITPOS K B P P U,BITOP X K K K,BITOP X K K K K,"
    "BITOP NOT K K,GET K,GET K,MGET K K,SET K V,SET K V GET,SET K V KEEPTTL,SETNX K V,GETSET K V,GETDEL K,GETEX K EX 9000,"
    "PERSIST K,INCR K,PFCOUNT K,TYPE K,EXISTS K,RENAME K K,COPY K K REPLACE,RPUSH K 1,SORT K BY nosort GET k*"
)
CHUNKED_CHOICES = {
    "K": ["k1", "k2", "k3"],
    "V": ["", "x", "\0" * 40, "0123456789" * 2, "abcdefghi" * 20],
    "O": [*map(str, [0, 7, 100, 140, 143, 144, 287, 288, 1000, 5000])],
    "A": [*map(str, [0, 1, 17, 18, 35, 36, 100, 700])],
    "P": [*map(str, [0, 1, 17, 18, 36, 145, 900, -1, -18, -19, -200])],
    "B": ["0", "1", "1"],
    "U": ["BIT", "BYTE"],
    "X": ["AND", "OR", "XOR"],
}


@pytest.mark.parametrize("groups", [80, pytest.param(3_000, marks=pytest.mark.long)])
def test_replies_are_those_of_redis(redis: socket.socket, groups: int) -> None:
    """Random commands get the same replies, leave the same values and TTLs, and count the same hits and misses."""
    draw, both = random.Random(groups), Comparison(redis)
    for _ in range(groups):
        forms = draw.choices(FORMS.split(","), k=25)
        commands = [
            [draw.choice(CHOICES.get(word, [word])).encode("latin-1") for word in form.split()] for form in forms
        ]
        both.check("MULTI", *commands, "MGET {t}1 {t}2 {t}3", "EXEC")
    expected, actual = (
        [line for line in info.split() if line.startswith(b"keyspace_")] for info in both.replies("INFO stats")
    )
    assert expected == actual


@pytest.mark.parametrize(("seed", "groups"), [(0, 40), pytest.param(1, 1_500, marks=pytest.mark.long)])
def test_a_string_in_tiny_chunks_is_a_string_to_every_command(
    redis: socket.socket, monkeypatch: pytest.MonkeyPatch, seed: int, groups: int
) -> None:
    """Random commands get the replies of Redis, which stores plain bytes, and no page is lost or leaked."""
    monkeypatch.setattr(bitmaps, "PIECE_BYTES", 50)
    both = Comparison(redis, RedisServers(1, kind="pinned", limits=replace(LIMITS, collection_page_bytes=1)))
    both.check_random(CHUNKED_FORMS.split(","), CHUNKED_CHOICES, seed=seed, groups=groups)
    both.check("SETRANGE long 99 x", "SCAN 0 MATCH long COUNT 1000 TYPE string", "OBJECT ENCODING long")
    both.check(script("redis.call('setbit', 'long', 9, 1) return {redis.call('get', 'long')}", "long"))
    assert check_pages_of(both.wire.servers)


def test_large_bitmaps_are_read_in_pieces(redis: socket.socket) -> None:
    """Counts and positions are right across the borders of the pieces, up to the last bit that the server allows."""
    both, last = Comparison(redis), (8 << 20) - 1
    both.check(*[f"SETBIT k {offset} 1" for offset in (last, 2**19 - 1, 2**19, 2**19 + 3)], "BITOP NOT {k}2 k")
    for key, bit in ("k", 1), ("{k}2", 0):
        both.check(f"BITCOUNT {key}", f"BITCOUNT {key} 3 -2 BIT", f"BITPOS {key} {bit}", f"BITPOS {key} {bit} 70000")


def test_a_bitmap_may_be_as_long_as_in_redis() -> None:
    """Its gaps cost neither work nor space. A command that needs it in one piece is rejected without effect."""
    limits, last = replace(LIMITS, redis_call_work_max=1000), 2**32 - 1
    servers = RedisServers(1, kind="pinned", limits=limits)
    wire = servers.connect(servers.nodes[1])
    assert [0, [0], 1] == wire.pipeline(f"SETBIT k {last} 1", f"BITFIELD k SET u2 {2**31} 3", "COPY k copy")
    assert [3, 2**31, 0, b"\0\1"] == wire.pipeline("BITCOUNT copy", "BITPOS k 1", "BITPOS k 0", "GETRANGE k -2 -1")
    assert [0, 512 << 20, 4] == wire.pipeline(f"SETBIT a {2**30} 1", "BITOP OR a a k", "BITCOUNT a")
    for command in ("GET k", "MGET k a", "GETDEL k", "SET k 1 GET", "DUMP k", "GETRANGE k 0 16777216", "LCS k a"):
        assert "in parts of up to 16 MiB with GETRANGE" in wire.call(command), command
    for command in ("APPEND k x", f"SETRANGE k {512 << 20} x", f"BITFIELD k SET u2 {last} 0"):
        assert "exceeds maximum allowed size" in wire.call(command), command
    assert (1, True) == (wire.call(f"GETBIT k {last}"), wire.call("MEMORY USAGE k") < 4 * CHUNK_BYTES_MAX)


@pytest.mark.slow
def test_bitop_combines_any_number_of_long_bitmaps() -> None:
    """A key that is named many times is read once."""
    wire, keys = RedisServers().connect(), [f"{{k}}{each}" for each in range(20)]
    wire.pipeline(*[f"SETBIT {key} {(8 << 20) - 1 - at} 1" for at, key in enumerate(keys)])
    assert [1 << 20, 20] == wire.pipeline(f"BITOP OR k {' '.join(keys)}", "BITCOUNT k")
    assert [1 << 20, 1] == wire.pipeline("BITOP XOR k" + " {k}0" * 5001, "BITCOUNT k")


def test_parts_of_a_long_string_cost_no_more_than_a_few_chunks() -> None:
    """Only the first change of a plain value reads and writes all of it."""
    servers = RedisServers(1)
    wire, table = servers.connect(servers.nodes[1]), servers.nodes[1].replica(ShardId(1)).machine.table
    wire.pipeline([b"SET", b"k", b"x" * 1_000_000], "SETBIT k 0 1")
    read = ["GETBIT k 5000000", "STRLEN k", "GETRANGE k 500000 500009", "BITCOUNT k -9 -1", "BITPOS k 1 500000 500009"]
    for command in [*read, "SETBIT k 5000000 1", "BITFIELD k INCRBY u8 #700000 1", "SETRANGE k 9 y", "APPEND k y"]:
        before = table.work_bytes
        assert not isinstance(wire.call(command), str)
        assert 0 < table.work_bytes - before < 10 * CHUNK_BYTES_MAX, command


def test_the_only_bit_of_a_chunk_can_be_cleared() -> None:
    """The chunk then equals an absent one."""
    servers = RedisServers(1)
    assert [0, 1, 0] == servers.connect(servers.nodes[1]).pipeline(
        "SETBIT k 999999 1", "SETBIT k 999999 0", "BITCOUNT k"
    )


@pytest.mark.slow
def test_a_call_pays_once_for_a_chunk_that_it_changes_often() -> None:
    """Otherwise these changes would count as 16 MB."""
    wire = RedisServers().connect()
    wire.call("SETBIT k 1000000 1")
    assert 1001 == wire.pipeline("MULTI", *[f"SETBIT k {at} 1" for at in range(1000)], "BITCOUNT k", "EXEC")[-1][-1]


@pytest.mark.slow
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_bitmap_that_is_too_long_for_one_step_is_read_by_get(
    monkeypatch: pytest.MonkeyPatch, is_forwarded: bool
) -> None:
    """The fast path falls back to the general implementation, which pauses."""
    monkeypatch.setattr(scan, "ASSEMBLED_BYTES_MAX", 0)
    servers, value = RedisServers(), b"x" * 500_000
    if is_forwarded:
        servers.forward_all_reads()
    wire = servers.connect()
    wire.call([b"SETRANGE", b"k", b"0", value])
    assert [True] * 3 == [value == wire.call("GET k"), [value] == wire.call("MGET k"), 1 == wire.call("TOUCH k")]


def test_other_clients_read_a_bitmap_as_a_plain_value() -> None:
    """That holds for a `Get` and a `Scan`, whose pages end by the length of the string."""
    servers = RedisServers(1, kind="sharded")
    servers.connect(servers.nodes[1]).pipeline("SETRANGE a 50000 x", "SETRANGE b 50000 x")
    machine, value = servers.nodes[1].replica(ShardId(1)).machine, bytes(50_000) + b"x"
    namespace = servers.by_node[servers.nodes[1]].env.gateway.routes.namespace("redis-0")
    entry = machine.read(Get(b"a", namespace), slot_of(b"a")).entry
    assert (ValueType.STRING, value) == (entry.value_type, entry.value)
    assert [entry] == machine.read(Scan(b"", None, 10, 60_000, namespace=namespace), SHARD_WIDE).entries
    listed = machine.read(Scan(b"", None, 10, 60_000, keys_only=True, namespace=namespace), SHARD_WIDE).entries
    assert [(ValueType.STRING, b"")] * 2 == [(each.value_type, each.value) for each in listed]


def test_bitop_not_fills_a_gap_that_follows_set_bits() -> None:
    """A piece of zeros in its result does not mean that the source's gap may be skipped."""
    servers, size = RedisServers(1, kind="pinned"), 3 * bitmaps.PIECE_BYTES
    wire = servers.connect(servers.nodes[1])
    wire.pipeline(f"SETBIT k {8 * size - 1} 1", [b"SETRANGE", b"k", b"0", b"\xff" * bitmaps.PIECE_BYTES])
    assert [size, 16 * bitmaps.PIECE_BYTES - 1] == wire.pipeline("BITOP NOT inverse k", "BITCOUNT inverse")
