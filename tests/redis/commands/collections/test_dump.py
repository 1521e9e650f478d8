"""DUMP and RESTORE, alone and together with Redis and Valkey."""

import socket
from pathlib import Path
from typing import Any

import lzf
import pytest

from raftcache.config.settings import LimitsSection
from raftcache.model.ids import ShardId
from raftcache.rdb import packed
from raftcache.rdb.encoding import encode_length, encode_string, seal_payload
from raftcache.rdb.parts import CollectionPart, ConsumerState, GroupState, StreamMetadata
from raftcache.rdb.values import dump_collection, dump_string
from tests.framework.gateway.payloads import list_of_empty_elements, roaring_bitmap, stream_of_one_entry
from tests.framework.gateway.redis_comparison import TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_data import FAR_MS, PROGRAMS, connect, content, every_type, fill, real_server
from tests.framework.gateway.redis_servers import RedisServers, Wire, assert_nothing_is_held


def caller(wire: Wire) -> Any:
    return lambda *words: wire.call(list(words))


def single_node() -> Wire:
    servers = RedisServers(1, kind="pinned")
    return servers.connect(servers.nodes[1])


def copy_keys(source: Any, destination: Any) -> None:
    """Copies all keys as a migration tool does."""
    for key in source(b"KEYS", b"*"):
        at_ms = b"%d" % max(0, source(b"PEXPIRETIME", key))
        assert b"OK" == destination(b"RESTORE", key, at_ms, source(b"DUMP", key), b"ABSTTL", b"REPLACE"), key


@pytest.mark.slow
def test_every_type_survives_dump_and_restore() -> None:
    """The restored keys are equal, also for a new leader, and no page is lost."""
    servers = RedisServers(3, kind="pinned", limits=TINY_PAGES)
    source, destination = servers.connect(), servers.connect()
    source.pipeline(*every_type("", 8))
    destination.pipeline("SELECT 1", "SET hash replaced", "RPUSH string a b c")
    copy_keys(caller(source), caller(destination))
    servers.nodes.lead(ShardId(1))
    assert content(caller(source)) == content(caller(destination))
    check_pages_of(servers)


def test_a_payload_has_the_oldest_version_that_can_hold_it() -> None:
    """So old servers accept it, and Valkey too."""
    wire = single_node()
    wire.pipeline(*every_type("", 5))
    expected = dict.fromkeys(("string", "list", "set", "zset", "hash"), 6)
    expected |= {"log": 9, "empty": 10, "unused": 10, "stream": 11, "timed": 12}
    assert expected == {key: caller(wire)("DUMP", key)[-10] for key in expected}
    assert None is wire.call("DUMP absent")


@pytest.mark.parametrize("size", [pytest.param(5, marks=pytest.mark.slow), pytest.param(600, marks=pytest.mark.long)])
@pytest.mark.parametrize("program", PROGRAMS)
def test_payloads_pass_from_and_to_a_real_server(program: str, size: int, tmp_path: Path) -> None:
    """Small and large collections have different encodings there. Valkey refuses Redis' encoding of field TTLs,
    and of one entry in `log`.
    """
    ours = caller(single_node())
    with real_server(program, tmp_path) as port, connect(port) as first, connect(port, 1) as second:
        fill(first, "", size)
        copy_keys(first.execute_command, ours)
        assert content(first.execute_command) == content(ours)
        if program == "valkey-server":
            assert ours(b"DEL", b"timed", b"log") == first.delete("timed", "log")
        copy_keys(ours, second.execute_command)
        assert content(first.execute_command) == content(second.execute_command)


def test_options_and_errors_are_those_of_redis(redis: socket.socket) -> None:
    """They are also checked in the same order."""
    comparison, good = Comparison(redis), dump_string(b"v")
    payloads = [good, good[:-1] + b"x", b"", seal_payload(b"\x01\x00", 9), seal_payload(b"\x63\x00", 9)]
    options = [
        "",
        "REPLACE",
        "replace ABSTTL",
        "IDLETIME 5 IDLETIME -1",
        "FREQ 255 REPLACE",
        "FREQ 256",
        "FREQ 1 IDLETIME 1",
    ]
    for words in (*options, "IDLETIME", "IDLETIME x", "x"):
        commands = [
            [b"RESTORE", b"k", ttl, payload, *words.encode().split()]
            for payload in payloads
            for ttl in (b"0", b"-1", b"x", b"900000")
        ]
        comparison.check("DEL k", *(each for command in commands for each in (command, "GET k", "PERSIST k")))


def test_restore_sets_the_ttl_and_keeps_an_existing_key() -> None:
    """A time that has passed deletes the key. RESTORE-ASKING is the same command."""
    call, payload = caller(single_node()), dump_string(b"v")
    assert (b"OK", 900) == (call("RESTORE-ASKING", "k", "900000", payload, "IDLETIME", "9"), call("TTL", "k"))
    assert call("RESTORE", "k", "0", payload).startswith("BUSYKEY")
    assert (b"OK", -1) == (call("RESTORE", "k", "0", payload, "REPLACE", "FREQ", "9"), call("TTL", "k"))
    assert (b"OK", 0) == (call("RESTORE", "k", "1", payload, "REPLACE", "ABSTTL"), call("EXISTS", "k"))


def test_a_restored_field_expires_at_its_time() -> None:
    """Its Unix time is only shown, so the time that it has left must be right too."""
    wire = single_node()
    call = caller(wire)
    wire.pipeline("HSETEX h EX 900 FIELDS 1 f v", "HSET h kept 1")
    assert (b"OK", [900, -1]) == (call("RESTORE", "k", "0", call("DUMP", "h")), wire.call("HTTL k FIELDS 2 f kept"))


def test_a_dump_has_the_limit_of_any_call() -> None:
    """A collection may be far larger than the memory that one call may take."""
    servers = RedisServers(1, limits=LimitsSection(value_bytes_max=4096, redis_call_bytes_max=64 << 10))
    wire = servers.connect(servers.nodes[1])
    for _ in range(8):
        wire.call([b"RPUSH", b"k", *[bytes(4000)] * 4])
    assert "limits.redis_call_bytes_max" in str(wire.call("DUMP k"))
    assert_nothing_is_held(servers)


def test_restore_has_the_keyspace_events_of_redis() -> None:
    """The TTL has no event of its own, and one that has passed only deletes the key."""
    wire = single_node()
    listener, call = wire.servers.connect(wire.servers.nodes[1]), caller(wire)
    listener.pipeline("CONFIG SET notify-keyspace-events KA", "SUBSCRIBE __keyspace@0__:k")
    call("RESTORE", "k", "900000", dump_string(b"v"))
    call("RESTORE", "k", "0", seal_payload(b"\x02\x01\x01a", 6), "REPLACE")
    call("RESTORE", "k", "1", dump_string(b"v"), "REPLACE", "ABSTTL")
    assert [[b"message", b"__keyspace@0__:k", each] for each in (b"restore", b"restore", b"del")] == listener.replies(3)


def test_expired_fields_are_neither_restored_nor_dumped() -> None:
    """A hash that has only such fields deletes the key that it replaces."""
    servers = RedisServers(1)
    call = caller(servers.connect(servers.nodes[1]))

    def restore(*times_ms: int) -> object:
        fields = b"".join(
            b"\x01%d\x00" % at + each.to_bytes(8, "little", signed=True) for at, each in enumerate(times_ms)
        )
        return call("RESTORE", "h", "0", seal_payload(bytes([22, len(times_ms)]) + fields, 80), "REPLACE")

    assert (b"OK", [b"0", b"2"]) == (restore(-1, 5, FAR_MS), call("HKEYS", "h"))
    assert [1] == call("HPEXPIRE", "h", "1", "FIELDS", "1", "2")
    servers.nodes[1].clock.advance_ns(10**6)
    assert seal_payload(b"\x04\x01\x010\x00", 6) == call("DUMP", "h")
    assert (b"OK", 0) == (restore(5), call("EXISTS", "h"))


def compressed(data: bytes) -> bytes:
    packed = lzf.compress(data)
    return b"\xc3" + encode_length(len(packed)) + encode_length(len(data)) + packed  # type: ignore[no-any-return]


HOSTILE = {
    "a repeated member": (b"\x02\x02\x01a\x01a", "Bad data"),
    "a repeated field": (b"\x04\x02\x01a\x011\x01a\x012", "Bad data"),
    "a member with two scores": (b"\x03\x02\x01a\x011\x01a\x012", "Bad data"),
    "a huge count": (b"\x01\x81" + b"\x7f" * 8 + b"\x01a", "Bad data"),
    "a module's value": (b"\x07\x01\x00", "Bad data"),
    "a huge string": (b"\x00\x80\x30\x00\x00\x00", "limits.value_bytes_max"),
    "a large element": (b"\x01\x01" + encode_string(bytes(5000)), "limits.value_bytes_max"),
    "a large field": (b"\x04\x01\x01f" + encode_string(bytes(5000)), "limits.value_bytes_max"),
    "a compressed string": (b"\x00" + compressed(bytes(1 << 20)), "limits.redis_call_bytes_max"),
    "compressed elements": (
        b"\x12\x01\x02" + compressed(bytes(6) + b"\x01\x01" * 9000 + b"\xff"),
        "redis_call_bytes_max",
    ),
}


def test_a_hostile_payload_changes_nothing() -> None:
    """It is refused, and within the limits of any call."""
    servers = RedisServers(1, limits=LimitsSection(value_bytes_max=4096, redis_call_bytes_max=64 << 10))
    call = caller(servers.connect(servers.nodes[1]))
    call("SET", "k", "old")
    for name, (data, error) in HOSTILE.items():
        assert error in call("RESTORE", "k", "0", seal_payload(data, 11), "REPLACE"), name
    assert b"old" == call("GET", "k")
    assert_nothing_is_held(servers)


def test_restore_takes_newer_payloads_and_names_what_it_lacks() -> None:
    """A compressed bitmap becomes a string, within the limits of one."""
    wire = single_node()

    def restore(data: bytes, version: int) -> object:
        return wire.call([b"RESTORE", b"k", b"0", seal_payload(data, version), b"REPLACE"])

    assert [b"OK", b"v"] == [restore(b"\x00\x01v", 99), wire.call("GET k")]
    assert [b"OK", b"\x40\0"] == [restore(b"\x21" + roaring_bitmap(2, {0: [1]}), 17), wire.call("GET k")]
    assert "limits.value_bytes_max" in restore(b"\x21" + roaring_bitmap(500 << 20, {}), 17)
    assert "TTLs of set members" in restore(b"\x23" + bytes(8) + b"\x01\x01\x01a", 17)
    assert "does not support arrays" in restore(b"\x1c\x00\x00", 14)
    assert "type 24 of Valkey's RDB version 82" in restore(b"\x18", 82)


def test_a_restored_stream_has_a_state_that_commands_can_report_and_set() -> None:
    """An idle time beyond 63 bits would break a client's parser, and XSETID, which import needs, refuses such ids."""
    wire, group = single_node(), GroupState(b"g", b"0-0", -1, [ConsumerState(b"c", -(2**63), -(2**63))], [])

    def restore(deleted_id: bytes) -> object:
        part = CollectionPart(b"s", "stream", stream=StreamMetadata(b"5-0", 1, deleted_id, [group]))
        return wire.call([b"RESTORE", b"s", b"0", dump_collection("stream", [part])])

    assert ["ERR Bad data format", b"OK"] == [restore(b"6-0"), restore(b"5-0")]
    assert [b"inactive", -1] == wire.call("XINFO CONSUMERS s g")[0][-2:]


def test_a_payload_that_expands_too_far_is_rejected_without_decoding(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that nearly reaches the limit is accepted, so its items are not counted twice."""
    servers = RedisServers(1, kind="pinned", limits=LimitsSection(redis_call_bytes_max=128 << 10))
    call = caller(servers.connect(servers.nodes[1]))
    assert b"OK" == call(b"RESTORE", b"fits", b"0", stream_of_one_entry(1200))
    monkeypatch.setattr(packed, "_listpack_item", lambda *_: pytest.fail("an item was decoded"))
    for payload in (stream_of_one_entry(1400), list_of_empty_elements(nodes=30, per_node=100)):
        assert "limits.redis_call_bytes_max" in call(b"RESTORE", b"k", b"0", payload)
    assert_nothing_is_held(servers)
