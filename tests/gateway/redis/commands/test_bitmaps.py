"""The commands on bits, compared with Redis and at their limits."""

import random
import socket

import pytest

from raftcache.gateway.redis.commands.bitmaps import OPERAND_BYTES_MAX
from tests.framework.gateway.redis_comparison import Comparison
from tests.framework.gateway.redis_servers import RedisServers, script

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


def test_large_bitmaps_are_read_in_pieces(redis: socket.socket) -> None:
    """Counts and positions are right across the borders of the pieces, up to the last bit that the server allows."""
    both, last = Comparison(redis), (8 << 20) - 1
    both.check(*[f"SETBIT k {offset} 1" for offset in (last, 2**19 - 1, 2**19, 2**19 + 3)], "BITOP NOT {k}2 k")
    for key, bit in ("k", 1), ("{k}2", 0):
        both.check(f"BITCOUNT {key}", f"BITCOUNT {key} 3 -2 BIT", f"BITPOS {key} {bit}", f"BITPOS {key} {bit} 70000")


def test_a_bitmap_is_bounded_like_any_value() -> None:
    """The error names the setting, comes before anything of a transaction or script is written, and spares reads."""
    wire, beyond = RedisServers().connect(), 8 << 20
    for command in (f"SETBIT k {beyond} 0", f"BITFIELD k SET u8 0 1 SET u8 {beyond - 7} 1"):
        assert f"limits.value_bytes_max allows offsets below {beyond}" in wire.call(command)
        assert wire.pipeline("MULTI", "SET k 1", command, "EXEC")[-1].startswith("EXECABORT")
    assert "offsets below" in wire.call(
        script(f"redis.call('set', 'k', 1) redis.pcall('setbit', 'k', {beyond}, 1)", "k")
    )
    assert [0, 0, [0]] == wire.pipeline("EXISTS k", f"GETBIT k {beyond}", f"BITFIELD k GET u8 {beyond}")


@pytest.mark.slow
def test_bitop_is_bounded_by_its_distinct_operands() -> None:
    """A key that is named many times counts once."""
    servers = RedisServers(1)
    wire, keys = servers.connect(servers.nodes[1]), [f"{{k}}{each}" for each in range(1 + (OPERAND_BYTES_MAX >> 20))]
    for key in keys:
        wire.call(f"SETBIT {key} {(8 << 20) - 1} 1")
    assert "BITOP may combine at most" in wire.call(f"BITOP OR k {' '.join(keys)}")
    assert [1 << 20, 1] == wire.pipeline("BITOP XOR k" + " {k}0" * 5001, "BITCOUNT k")
