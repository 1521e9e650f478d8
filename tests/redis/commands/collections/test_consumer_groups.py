"""Consumer groups give the replies of a real Redis, and keep working when space runs out."""

import re
import socket
from dataclasses import replace

import pytest

from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_servers import LIMITS, RedisServers, Wire

# K: a key; G: a group; W: a consumer; I: an id; B: a bound; C: a count; M: a least idle time; O: options of XCLAIM.
FORMS = [
    *["XADD K 1-* f v"] * 10,
    *["XREADGROUP GROUP G W COUNT C STREAMS K >"] * 8,
    *["XGROUP CREATE K G I", "XGROUP CREATE K G I MKSTREAM", "XGROUP CREATE K G 0 E", "XGROUP SETID K G I"],
    *["XGROUP SETID K G B E", "XGROUP CREATECONSUMER K G W", "XGROUP DELCONSUMER K G W", "XGROUP DESTROY b G"],
    *["XREADGROUP GROUP G W NOACK COUNT 2 STREAMS K >", "XREADGROUP GROUP G W COUNT C STREAMS K I"],
    *["XREADGROUP GROUP G W STREAMS K K 0 >", "XREADGROUP GROUP G W STREAMS K K >", "XREADGROUP COUNT 1 NOACK STREAMS K B"],
    *["XREADGROUP GROUP G W STREAMS K B", "XACK K G I", "XACK K G I I I", "XPENDING K G", "XPENDING K G x"],
    *["XPENDING K G IDLE 999999999 B B C W", "XPENDING K G IDLE C B B", "XPENDING K G B B 0 W W"],
    *["XCLAIM K G W M I", "XCLAIM K G W M I I I O", "XCLAIM K G W 0 I I O O", "XCLAIM K G W M O"],
    *["XAUTOCLAIM K G W M B", "XAUTOCLAIM K G W M 0 COUNT C", "XAUTOCLAIM K G W M B JUSTID COUNT C", "XAUTOCLAIM K G W 0 0 O"],
    *["XINFO GROUPS K", "XINFO GROUPS a", "XINFO CONSUMERS K none", "XDEL K I", "XTRIM K MAXLEN 12", "XTRIM b MAXLEN 0"],
    *["COPY K b REPLACE", "SET s v"],
]  # fmt: skip
IDS = ["0", "$", "x", "2", *(f"1-{number}" for number in range(24))]
CHOICES = {
    "K": [*["a"] * 10, "b", "b", "s", "none"],
    "G": ["g", "g", "g", "g", "h", ""],
    "W": ["ada", "bob", "eve", ""],
    "I": IDS,
    "B": [*IDS, *["-", "+"] * 5, "(1-2", "(0-0", "("],
    "C": ["0", "1", "1", "2", "3", "50", "-1", "x", str(2**62)],
    "M": ["0", "0", "500000", "-1", "x"],
    "E": ["ENTRIESREAD 0", "ENTRIESREAD 3", "ENTRIESREAD -1", "ENTRIESREAD -2", "ENTRIESREAD", "ENTRIESREAD 1 ENTRIESREAD 2"],
    "O": [
        *["FORCE", "FORCE", "justid", "IDLE 1000000", "IDLE 1000000", "IDLE -5", "IDLE x", "TIME 5", "TIME -1"],
        *["RETRYCOUNT 7", "RETRYCOUNT -1", "RETRYCOUNT", "LASTID 1-9", "LASTID x"],
    ],
}  # fmt: skip


def without_times(reply: bytes) -> bytes:
    """Removes the sizes of the radix tree, and the digits by which the times of two servers differ."""
    reply = re.sub(rb"(radix-tree-\w+\r\n):\d+", rb"\1", reply)
    reply = re.sub(rb":\d{13}\r\n", b"recent", reply)
    reply = re.sub(rb"((?:idle|inactive)\r\n):\d+", rb"\1", reply)
    return re.sub(rb"(\*4\r\n\$\d+\r\n\d+-\d+\r\n\$\d+\r\n\w*\r\n):(\d*?)\d{1,5}\r\n", rb"\1\2", reply)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Groups whose pages split and merge behave as in Redis, and end with the same consumers and pending entries."""
    comparison = Comparison(redis, RedisServers(1, limits=TINY_PAGES, kind="pinned"))
    for part in range(2 if seed < 2 else 15):
        comparison.check("DEL a b", "XGROUP CREATE a g 0 MKSTREAM")
        comparison.check_random(FORMS, CHOICES, seed=seed + 100 * part, groups=25)
        expected, actual = comparison.replies(
            *["XINFO STREAM a FULL COUNT 0", "XINFO STREAM b FULL COUNT 2", "XINFO STREAM a", "XINFO CONSUMERS a g"],
            *["XPENDING a g - + 99", "XPENDING a g (1-3 1-15 4 ada", "XPENDING a g IDLE 500000 - + 3"],
        )
        assert without_times(expected) == without_times(actual)


def stream_of(servers: RedisServers, count: int) -> Wire:
    """Returns a client that has filled the stream `s` with the ids 1 to `count`, and has created its group `g`."""
    wire = servers.connect(servers.nodes[1])
    wire.pipeline("XGROUP CREATE s g 0 MKSTREAM", *[f"XADD s {number + 1} f {'v' * 100}" for number in range(count)])
    return wire


def test_an_entry_is_pending_until_it_is_acknowledged() -> None:
    """It is delivered to one consumer of each group, and can be claimed once it has been idle for long enough."""
    servers = RedisServers(1, kind="pinned")
    wire, entry = stream_of(servers, 1), [b"1-0", [b"f", b"v" * 100]]
    wire.call("XGROUP CREATE s other 0")
    reads = [f"XREADGROUP GROUP {who} STREAMS s >" for who in ("g ada", "g bob", "other bob")]
    assert [[[b"s", [entry]]], None, [[b"s", [entry]]]] == wire.pipeline(*reads)
    assert [[], [b"0-0", [], []]] == wire.pipeline("XCLAIM s g bob 500 1", "XAUTOCLAIM s g bob 500 0")
    servers.nodes.tick(6)
    wire.call("XREADGROUP GROUP g bob STREAMS s >")
    ada, bob = (dict(zip(each[::2], each[1::2], strict=True)) for each in wire.call("XINFO CONSUMERS s g"))
    assert (True, True, 0, -1) == (ada[b"idle"] >= 500, ada[b"inactive"] >= 500, bob[b"idle"], bob[b"inactive"])
    assert [b"0-0", [entry], []] == wire.call("XAUTOCLAIM s g bob 500 0")
    assert [[b"1-0", b"bob", 0, 2]] == wire.call("XPENDING s g - + 9")
    assert [1, 0, 0, 1] == [
        *wire.pipeline("XACK s g 1", "XACK s g 1"),
        *(wire.call(f"XPENDING s {each}")[0] for each in ("g", "other")),
    ]


def test_a_command_changes_exactly_the_pending_entries_that_it_names() -> None:
    """Each is a call of its own, so a change that is not stored shows in the next reply."""
    servers = RedisServers(1, kind="pinned")
    wire = stream_of(servers, 20)
    wire.pipeline(*[f"XREADGROUP GROUP g {name} COUNT 1 STREAMS s >" for name in ("ada", "bob", "ada", "bob", "bob")])
    servers.nodes[1].clock.advance_ns(500 * 10**6)
    for command, expected in [
        ("XGROUP DELCONSUMER s g ada", 2),
        ("XACK s g 5 99", 1),
        ("XREADGROUP GROUP g bob COUNT 1 STREAMS s 0", [[b"s", [[b"2-0", [b"f", b"v" * 100]]]]]),
        ("XPENDING s g - + 9", [[b"2-0", b"bob", 0, 2], [b"4-0", b"bob", 500, 1]]),
        ("XCLAIM s g eve 501 2 4 JUSTID", []),
        ("XCLAIM s g eve 500 2 4 JUSTID", [b"4-0"]),
        ("XPENDING s g", [2, b"2-0", b"4-0", [[b"bob", b"1"], [b"eve", b"1"]]]),
        ("XCLAIM s g eve 0 99 LASTID 8", []),
    ]:
        assert expected == wire.call(command), command
    assert b"9-0" == wire.call("XREADGROUP GROUP g eve STREAMS s >")[0][1][0][0]
    assert [b"17-0", [], []] == wire.call("XAUTOCLAIM s g bob 9000 0 COUNT 1"), "it looks at ten entries"


def test_polling_an_empty_stream_rarely_writes() -> None:
    """A consumer that was just seen causes no log entry."""
    servers = RedisServers(1, kind="pinned")
    wire = stream_of(servers, 0)
    wire.call("XREADGROUP GROUP g ada STREAMS s >")
    before = servers.nodes[1].replica().machine.applied_index
    assert wire.call("XREADGROUP GROUP g ada STREAMS s >") is None
    assert before == servers.nodes[1].replica().machine.applied_index


@pytest.mark.slow
@pytest.mark.parametrize("full", ["quota", "disk"])
def test_consumers_drain_a_stream_that_has_used_up_its_space(full: str) -> None:
    """A new consumer can read, claim, acknowledge and delete, although the pending entries would take more space than
    the entries do. It names no COUNT, and also reads an empty stream.
    """
    servers = RedisServers(1, kind="pinned")
    wire, node = stream_of(servers, 0), servers.nodes[1]
    wire.pipeline("XGROUP CREATE empty g 0 MKSTREAM", *[f"XADD s {number + 1} f v" for number in range(100)])
    if full == "disk":
        node.disk_free = node.settings.storage.disk_free_bytes_min - 1
    else:
        wire.call(f"CONFIG SET maxmemory {sum(wire.pipeline('MEMORY USAGE s', 'MEMORY USAGE empty'))}b")
    servers.until(lambda: full == "disk" or bool(node.replica().machine.namespaces.limited))
    servers.nodes.tick(3)
    assert wire.call("XADD s * f v").startswith("OOM")
    assert [[b"empty", []]] == wire.call("XREADGROUP GROUP g ada STREAMS empty 0")
    done = 0
    while done < 100:
        ((_, entries),) = wire.call("XREADGROUP GROUP g ada STREAMS s empty > >")
        assert entries == wire.call("XAUTOCLAIM s g bob 0 0")[1]
        done += wire.call([b"XACK", b"s", b"g", *[entry_id for entry_id, _ in entries]])
    assert 2 == wire.call("XDEL s 1 2")


@pytest.mark.slow
def test_groups_cannot_evade_the_quota() -> None:
    """Groups that take more than the stream's entries are counted, and removing them frees their quota and pages."""
    servers = RedisServers(1, kind="pinned")
    wire = stream_of(servers, 50)
    before, pages = wire.call("MEMORY USAGE s"), check_pages_of(servers)
    for number in range(8):
        wire.pipeline(f"XGROUP CREATE s {number} 0", f"XREADGROUP GROUP {number} ada STREAMS s >")
    assert wire.call("MEMORY USAGE s") > 4 * before
    wire.pipeline(*[f"XGROUP DESTROY s {name}" for name in [*range(8), "g"]])
    assert (before, pages) == (wire.call("MEMORY USAGE s"), check_pages_of(servers))


def test_a_name_has_a_limit() -> None:
    """The refusal has no effect."""
    wire = stream_of(RedisServers(1, kind="pinned"), 1)
    assert "may have 65536 bytes" in wire.call(f"XREADGROUP GROUP g {'c' * 65537} STREAMS s >")
    assert "may have 65536 bytes" in wire.call(f"XGROUP CREATE t {'g' * 65537} 0 MKSTREAM")
    assert [[], 0] == wire.pipeline("XINFO CONSUMERS s g", "EXISTS t")


def test_a_backlog_beyond_the_reply_limit_comes_in_several_replies() -> None:
    """New, pending and claimed entries all do, so no consumer is refused for good. A large entry comes alone."""
    servers = RedisServers(1, kind="pinned", limits=replace(LIMITS, batch_reply_bytes_max=10_000))
    wire = servers.connect(servers.nodes[1])
    wire.call("XGROUP CREATE s g 0 MKSTREAM")
    for size in [2000, 2000, 2000, 8000, 2000]:
        wire.call([b"XADD", b"s", b"1-*", b"f", bytes(size)])
    new = [wire.call("XREADGROUP GROUP g c STREAMS s >")[0][1] for _ in range(4)]
    assert [[b"1-0", b"1-1"], [b"1-2"], [b"1-3"], [b"1-4"]] == [[entry[0] for entry in each] for each in new]
    assert new[0] == wire.call("XREADGROUP GROUP g c COUNT 5 STREAMS s 0")[0][1]
    assert new[0] == wire.call("XREAD BLOCK 0 STREAMS s 0")[0][1]
    assert [b"1-2", new[0], []] == wire.call("XAUTOCLAIM s g d 0 0")
    assert [[b"c", b"3"], [b"d", b"2"]] == wire.call("XPENDING s g")[3]
