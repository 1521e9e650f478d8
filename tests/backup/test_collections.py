"""A restore brings back each collection whole or not at all, and leaves no page without an owner."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftcache.auth.table import AuthTable
from raftcache.backup import loader
from raftcache.config.settings import LimitsSection
from raftcache.model.ids import ShardId
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES
from raftcache.storage.backup.archive import BackupArchive
from tests.framework.cli.in_process_admin import serve_admin_calls
from tests.framework.cli.shell import Run
from tests.framework.gateway.redis_servers import BOTH_KINDS, LONG_DEADLINE, RedisServers
from tests.framework.statemachine.collections import check_pages

SMALL = LimitsSection(collection_page_bytes=128, value_bytes_max=2000)
FIELDS = {b"field%d" % number: b"value%d" % number for number in range(60)} | {b"f" * 2000: b"v" * 2000}
"""Enough for several levels of pages, of which one exceeds the limit on values."""
PAIRS = [word for pair in FIELDS.items() for word in pair]


def machines(servers: RedisServers, shards: int) -> list[StateMachine]:
    return [servers.nodes[1].replica(ShardId(shard + 1)).machine for shard in range(shards)]


def save(location: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Saves two hashes that stay, two that expire, a deleted one and a flushed one whose pages are all still stored."""
    old = RedisServers(1, shards=2, kind=kind, limits=SMALL)
    wire = old.connect(old.nodes[1])
    names = b"kept", b"long" * 200, b"brief", b"short", b"deleted"
    wire.pipeline(*([b"HSET", name, *PAIRS] for name in names), "HSET small a 1", "EXPIRE kept 9000")
    wire.pipeline("EXPIRE brief 5", "EXPIRE short 100", "SELECT 1", [b"HSET", b"flushed", *PAIRS])
    with monkeypatch.context() as patch:
        patch.setattr(old.nodes[1].engine.caching.page_gc, "_remove_some", lambda _: None)
        patch.setattr(old.nodes[1].engine.caching.namespace_gc, "_remove_some", lambda _: None)
        wire.pipeline("FLUSHDB", "SELECT 0", "DEL deleted")
    states = machines(old, 2)
    assert sum(machine.keys_in(GARBAGE) for machine in states)
    for machine in states:
        machine.flush()
    records = [machine.table.records.stored for machine in states]
    BackupArchive(str(location), "one").save_states(records, cluster=1, settings={}, auth=AuthTable(), now_ms=0)


@pytest.mark.slow
@pytest.mark.interpreted
@BOTH_KINDS
def test_collections_survive_an_interrupted_restore(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """One collection has expired before the restore, and one expires between two attempts. Until the end, clients see
    nothing. Afterwards only the two collections that stay have pages, and only keys are counted.
    """
    save(tmp_path, kind, monkeypatch)
    assert "5 keys" in run("backup", "verify", str(tmp_path)).stdout
    new = RedisServers(1, shards=3, limits=SMALL, settings=replace(LONG_DEADLINE, deadline_ms=200))
    clock, wire = new.nodes[1].clock, new.connect(new.nodes[1])
    clock.advance_ns(30 * 10**9)

    def interrupt(request: Any) -> None:
        if request.DESCRIPTOR.name == "FinishRestoreRequest":
            raise KeyboardInterrupt

    monkeypatch.setattr(loader, "THREADS", 1)
    serve_admin_calls(new, monkeypatch, interrupt)
    assert run("backup", "restore", str(tmp_path)).exit_code
    states = machines(new, 3)
    assert new.connect(new.nodes[1]).times_out("HLEN kept")
    clock.advance_ns(100 * 10**9)
    serve_admin_calls(new, monkeypatch)
    result = run("backup", "restore", str(tmp_path))
    assert 0 == result.exit_code, result.output
    new.until(lambda: sum(machine.key_count + machine.keys_in(GARBAGE) for machine in states) == 3)
    assert [3, 1, 0] == wire.pipeline("DBSIZE", "HLEN small", "EXISTS brief short deleted")
    assert 8000 < wire.call("TTL kept") <= 9000
    for name in (b"kept", b"long" * 200):
        reply = wire.call([b"HGETALL", name])
        assert FIELDS == dict(zip(reply[::2], reply[1::2], strict=True))
    assert 1 == wire.call("HSET kept new 1")
    assert sum(map(check_pages, states)) > 10
    assert 3 == sum(machine.key_count for machine in states)
    wire.call([b"DEL", b"kept", b"long" * 200])
    new.until(lambda: not any(machine.keys_in(PAGES) for machine in states))


@pytest.mark.slow
@pytest.mark.interpreted
def test_fields_expire_at_their_time_of_day_after_a_restore(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both shards' clocks are hours ahead of the time of day, and 30 s pass until the restore."""
    old = RedisServers(1, limits=SMALL)
    wire, (machine,) = old.connect(old.nodes[1]), machines(old, 1)
    old.nodes[1].replica().clock._base_ms += 3_600_000
    wire.pipeline([b"HSETEX", b"h", b"EX", b"40", b"FIELDS", b"61", *PAIRS], "HSET h kept 1")
    wire.pipeline("HEXPIRE h 5 FIELDS 1 field1", [b"HSETEX", b"gone", b"EX", b"5", b"FIELDS", b"61", *PAIRS])
    machine.flush()
    archive = BackupArchive(str(tmp_path), "one")
    archive.save_states([machine.table.records.stored], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    new = RedisServers(1, limits=SMALL)
    new.nodes[1].replica().clock._base_ms += 7_200_000
    new.nodes[1].clock.advance_ns(30 * 10**9)
    serve_admin_calls(new, monkeypatch)
    result = run("backup", "restore", str(tmp_path))
    assert 0 == result.exit_code, result.output
    wire, (machine,) = new.connect(new.nodes[1]), machines(new, 1)
    assert [[-2, pytest.approx(9, abs=2), -1], 0] == wire.pipeline("HTTL h FIELDS 3 field1 field2 kept", "EXISTS gone")
    new.until(lambda: not machine.has_ttls and not machine.keys_in(PAGES))
    assert [b"kept"] == wire.call("HKEYS h")


@pytest.mark.interpreted
def test_a_value_beyond_the_limit_stops_a_restore_until_the_limit_is_raised(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the size of the value, and the setting that admits it."""
    old = RedisServers(1, shards=1)
    old.connect(old.nodes[1]).pipeline("SET a 1", [b"SET", b"m", bytes(3000)], [b"SET", b"z", bytes(5000)])
    (machine,) = machines(old, 1)
    machine.flush()
    archive = BackupArchive(str(tmp_path), "one")
    archive.save_states([machine.table.records.stored], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    new = RedisServers(1, shards=1)
    node = new.nodes[1].administration.backups._node
    serve_admin_calls(new, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(node, "env", replace(node.env, settings=replace(node.env.settings, limits=SMALL)))
        said = run("backup", "restore", str(tmp_path)).stderr
    assert ("a value of 5000 bytes" in said, "limits.value_bytes_max" in said) == (True, True), said
    assert 0 == run("backup", "restore", str(tmp_path)).exit_code
    assert [3, 5000] == new.connect(new.nodes[1]).pipeline("DBSIZE", "STRLEN z")


@pytest.mark.slow
@pytest.mark.interpreted
def test_function_libraries_are_saved_and_restored(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are no keys, and travel in the manifest."""
    old, new = RedisServers(1), RedisServers(1)
    library = b"#!lua name=lib\nredis.register_function('f', function() return '\xff' end)"
    old.connect(old.nodes[1]).call([b"FUNCTION", b"LOAD", library])
    monkeypatch.setattr(loader, "THREADS", 1)
    serve_admin_calls(old, monkeypatch, lambda _: None)
    assert 0 == run("backup", "save", str(tmp_path)).exit_code
    serve_admin_calls(new, monkeypatch, lambda _: None)
    assert 0 == run("backup", "restore", str(tmp_path), "--allow-empty").exit_code
    assert b"\xff" == new.connect(new.nodes[1]).call("FCALL f 0")


@pytest.mark.parametrize("commands", [[f"SETBIT bits {2**27} 1"], [f"SETBIT bits {2**27} 1", "FLUSHDB", "SET k v"]])
def test_a_backup_with_a_large_bitmap_is_restored(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, commands: list[str]
) -> None:
    """The bitmap may have been flushed, and not removed yet."""
    old = RedisServers(1)
    monkeypatch.setattr(old.nodes[1].engine.caching.namespace_gc, "_remove_some", lambda _: None)
    old.connect(old.nodes[1]).pipeline(*commands)
    (machine,) = machines(old, 1)
    machine.flush()
    archive = BackupArchive(str(tmp_path), "one")
    archive.save_states([machine.table.records.stored], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    assert 6 == json.loads((tmp_path / "one/manifest.json").read_bytes())["format"]
    new = RedisServers(1)
    monkeypatch.setattr(loader, "THREADS", 1)
    serve_admin_calls(new, monkeypatch)
    result = run("backup", "restore", str(tmp_path))
    assert 0 == result.exit_code, result.output


@pytest.mark.parametrize("level", [2, 3])
def test_a_backup_keeps_exact_expiries(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    """Such a backup has a format that release 0.6 rejects, and is restored only at feature level 3."""
    old, times = RedisServers(1), [1_800_000_000_499, (1 << 63) - 1]
    old.connect(old.nodes[1]).pipeline(*[f"SET {at_ms} v PXAT {at_ms}" for at_ms in times])
    (machine,) = machines(old, 1)
    machine.flush()
    archive = BackupArchive(str(tmp_path), "one")
    archive.save_states([machine.table.records.stored], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    assert 7 == json.loads((tmp_path / "one/manifest.json").read_bytes())["format"]
    new = RedisServers(1, feature_level=level)
    monkeypatch.setattr(loader, "THREADS", 1)
    serve_admin_calls(new, monkeypatch)
    result = run("backup", "restore", str(tmp_path))
    assert (level == 2) == ("needs feature level 3" in result.output)
    found = new.connect(new.nodes[1]).pipeline(*[f"PEXPIRETIME {at_ms}" for at_ms in times])
    assert ([-2, -2] if level == 2 else times) == found
