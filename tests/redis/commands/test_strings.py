"""LCS, WAITAOF, and the commands on strings that come from Valkey: MSETEX, DELIFEQ and SET with IFEQ."""

import random
import socket
from dataclasses import replace

import pytest

from raftcache.gateway.redis.rpcs import LEADER_CALL
from tests.framework.gateway.redis_comparison import SEEDS, Comparison
from tests.framework.gateway.redis_servers import BOTH_KINDS, LIMITS, RedisServers


@pytest.mark.parametrize("seed", SEEDS)
def test_lcs_gets_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Of several longest subsequences it picks the same one, whichever string is longer."""
    draw = random.Random(seed)
    forms = ["MSET a text b text", "LCS key key", "LCS a b option option", "LCS b a IDX option", "SADD s 1"]
    choices = {
        "text": ["".join(draw.choices("abc", k=draw.choice([0, 1, 7, 8, 9, 70]))) for _ in range(50)],
        "key": ["a", "b", "absent", "s"],
        "option": ["LEN", "idx", "WITHMATCHLEN", "MINMATCHLEN 2", "MINMATCHLEN -1", "MINMATCHLEN", "x"],
    }
    Comparison(redis).check_random(forms, choices, seed=seed, groups=60 if seed else 15)


def test_lcs_is_limited_by_its_table_and_by_its_work() -> None:
    """The first limit is that of Redis. The second undoes the transaction, like every refusal."""
    servers = RedisServers(1, limits=replace(LIMITS, redis_call_work_max=1000), kind="pinned")
    wire = servers.connect(servers.nodes[1])
    wire.call(f"MSET a stopwatch b spotlight long {'x' * 12_000}")
    assert [b"spth", 4] == wire.pipeline("LCS a b", "LCS a b LEN")
    assert "exceeds proto-max-bulk-len" in wire.call("LCS long long")
    assert "redis_call_work_max" in wire.pipeline("MULTI", "DEL b", "LCS a long", "EXEC")[-1]
    assert 1 == wire.call("EXISTS b")


SYNTAX, WRONGTYPE = "ERR syntax error", "WRONGTYPE Operation against a key holding the wrong kind of value"
VALKEY_REPLIES = [
    ("SET k 1 IFEQ 1", None),
    ([b"SET", b"k", b"1", b"IFEQ", b""], None),
    ([b"DELIFEQ", b"k", b""], 0),
    ("MSETEX 2 k 1 {k}2 2 XX", 0),
    ("MSETEX 2 k 1 {k}2 2 NX EX 900000", 1),
    ("MSETEX 2 {k}3 3 k 9 NX", 0),
    ("MSETEX 2 k 9 k 3 XX KEEPTTL", 1),
    ("SET k 4 IFEQ 9", None),
    ("SET k 4 IFEQ 33 GET", b"3"),
    ("SET k 4 KEEPTTL ifeq 3 GET", b"3"),
    ("PERSIST k", 1),
    ("SET k 5 IFEQ 4", b"OK"),
    ("MGET k {k}2 {k}3", [b"5", b"2", None]),
    ("DELIFEQ k 4", 0),
    ("DELIFEQ k 5", 1),
    ("MSETEX 1 {k}2 1 PXAT 1", 1),
    ("EXISTS k {k}2", 0),
    ("LPUSH k a", 1),
    ("DELIFEQ k a", WRONGTYPE),
    ("SET k 1 IFEQ a", WRONGTYPE),
    *[(f"SET k 1 {each}", SYNTAX) for each in ("IFEQ", "IFEQ 1 IFEQ 1", "IFEQ 1 NX", "XX IFEQ 1")],
    *[(f"MSETEX 1 k 1 {each}", SYNTAX) for each in ("GET", "NX XX", "EX 1 KEEPTTL", "IFEQ 1", "EX")],
    *[(f"MSETEX {each} k 1", "ERR invalid numkeys value or out of range") for each in (0, "x", 1 << 31)],
    ("MSETEX 2 k 1", SYNTAX),
    ("MSETEX 1 k 1 EX 0", "ERR invalid expire time in 'msetex' command"),
    ("COMMAND GETKEYS MSETEX 2 a 1 b 2 NX", [b"a", b"b"]),
]
"""Commands in order, each with the reply that Valkey 9.1 gives."""


@pytest.mark.slow
@BOTH_KINDS
def test_conditional_writes_get_the_replies_of_valkey(kind: str) -> None:
    """An absent key equals no value, and MSETEX sets all its keys or none."""
    wire = RedisServers(kind=kind).connect()
    assert VALKEY_REPLIES == [(command, wire.call(command)) for command, _ in VALKEY_REPLIES]
    assert (kind == "sharded") == str(wire.call("MSETEX 2 a 1 b 2")).startswith("CROSSSLOT")


@pytest.mark.slow
def test_a_comparison_that_is_sent_again_keeps_its_first_reply() -> None:
    """The first attempt has released the lock, and its reply was lost with the leader."""
    servers = RedisServers()
    wire, leader = servers.connect(), servers.nodes.lead()
    wire.call("SET lock mine")
    servers.nodes.lose_answers = lambda call: call.kind == LEADER_CALL.number and call.target == leader.node
    wire.send("DELIFEQ lock mine")
    servers.until(lambda: servers.connect(leader).call("GET lock") is None)
    leader.crash()
    assert [1] == wire.replies(1)


def test_wait_and_waitaof_count_a_majority_without_the_leader() -> None:
    """They reply at once, even if the client asks for more."""
    replies = RedisServers().connect().pipeline("WAIT 2 0", "WAITAOF 1 2 0", "WAITAOF 2 0 0", "WAITAOF 0 -1 0")
    assert [1, [1, 1]] == replies[:2]
    assert ["value must between 0 and 1", "must be positive"] == [each.split(", ")[1] for each in replies[2:]]
