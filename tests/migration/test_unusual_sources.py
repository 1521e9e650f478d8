"""Plain imports and exports with servers that differ from a healthy Redis, and keys that change while they are read."""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from redis import ResponseError

from raftcache.migration import redis_import
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.member_ttls import MemberTtlCheck
from raftcache.migration.remote import RemoteRedis
from raftcache.migration.report import MigrationReport
from raftcache.rdb.parts import CollectionPart
from raftcache.toolkit.exits import CliError, ExitCode
from tests.framework.gateway.redis_data import connect
from tests.framework.migration.nodes import DestinationCluster
from tests.framework.migration.sources import Source
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port


@pytest.fixture
def kvrocks(tmp_path: Path) -> Iterator[Source]:
    if not shutil.which("kvrocks"):
        pytest.skip("NOT IMPORTED FROM KVROCKS: kvrocks is not installed")
    port = free_port()
    command = ["kvrocks", "--bind", "127.0.0.1", "--port", str(port), "--dir", tmp_path, "--log-dir", tmp_path]
    with subprocess.Popen(command) as process, socket.socket() as probe, connect(port) as client:
        try:
            wait_until(lambda: probe.connect_ex(("127.0.0.1", port)) == 0, "Kvrocks to listen")
            yield Source(port, process, client)
        finally:
            process.kill()


@pytest.mark.long
@pytest.mark.parametrize("has_numeric_cursors", ["yes", "no"])
def test_kvrocks_is_imported_or_named(node: DestinationCluster, kvrocks: Source, has_numeric_cursors: str) -> None:
    """It counts no keys, ignores SELECT, has types of its own, and shows no groups in XINFO STREAM."""
    kvrocks.call("CONFIG", "SET", "redis-cursor-compatible", has_numeric_cursors)
    kvrocks.call("FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    for number in range(300):
        kvrocks.call("SET", number, number)
        for command in ("HSET hash {0} v", "SADD set {0}", "RPUSH list {0}", "ZADD zset {0}.5 {0}", "XADD x {0}-1 f v"):
            kvrocks.call(*command.format(number).split())
    for command in (
        "XGROUP CREATE x g 0",
        "XREADGROUP GROUP g c COUNT 290 STREAMS x >",
        "SETBIT bits 99 1",
        "PFADD p 1",
    ):
        kvrocks.call(*command.split())
    said = node.run("import", kvrocks.url, code=ExitCode.FAILURE)
    assert "left out the key p: its type is hyperloglog" in said
    assert "imported 306 keys and 1 function library into namespace redis-0;" in said
    for command in ("HLEN hash", "SCARD set", "LRANGE list 0 -1", "ZSCORE zset 7", "XRANGE x - +", "GET bits"):
        assert kvrocks.call(*command.split()) == node.call(*command.split())
    assert [290, b"0-1", b"289-1", [[b"c", b"290"]]] == node.call("XPENDING", "x", "g")
    node.call("SET", "k", 1, database=1)
    for options in ([], ["--follow", "--yes"]):
        assert "only one database" in node.run("export", kvrocks.url, *options, code=ExitCode.PRECONDITION)


@pytest.mark.slow
def test_a_count_of_zero_is_not_believed(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database with a key is found by SCAN, and the empty ones get no namespace."""
    with connect(source.port, 7) as client:
        client.set("k", 1)
    source.call("FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    source.call("ACL", "SETUSER", "default", "-dbsize")
    monkeypatch.setattr(RemoteRedis, "info", lambda _: {"db7": "keys=0", "number_of_libraries": "0"})
    assert "imported 1 key and 1 function library into namespace redis-7;" in node.run("import", source.url)


def test_a_scan_that_starts_over_ends_the_import() -> None:
    """It would never end."""
    page = [b"%d" % number for number in range(redis_import.PAGE_KEYS)]
    with pytest.raises(CliError, match="forgotten the position"):
        list(redis_import._scan(Mock(call=Mock(side_effect=[[b"7", page]] * 3)), "0"))


@pytest.mark.parametrize("command", [b"SPEXPIRETIME", b"FIELDTTL", b"PTTL", b"none"])
def test_a_set_whose_members_expire_is_named(command: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    """Redis, Dragonfly and KeyDB each have their command. A server is asked only once for one that it lacks."""
    lacking: list[bytes] = []

    def reply(words: Command) -> object:
        if words[0] != command:
            lacking.append(words[0])
            return ResponseError("wrong number of arguments" if words[0] == b"PTTL" else "unknown command")
        if command == b"SPEXPIRETIME":
            return [9000 if name == b"timed" else -1 for name in words[4:]]
        return 9000 if words[2] == b"timed" else -1

    report = MigrationReport()
    check = MemberTtlCheck(Mock(read=lambda commands: list(map(reply, commands))), report)
    for key, member in ((b"plain", b"b"), (b"mixed", b"timed"), (b"mixed", b"timed")):
        check.check([CollectionPart(key, "set", [[b"a"], [member]])])
    assert (command != b"none", len(set(lacking))) == (report.losses, len(lacking))
    assert (command != b"none") == ("the set mixed has members with a TTL" in capsys.readouterr().err)


@pytest.mark.slow
@pytest.mark.parametrize(("step", "replacement"), [("types", "SET k 1"), ("read_small", "RPUSH k 1")])
def test_a_key_whose_type_changes_is_read_again(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch, step: str, replacement: str
) -> None:
    """A set is replaced before the import asks for its type, or for its members."""
    source.call("SADD", "k", 1)
    owner = RemoteRedis if step == "types" else redis_import
    original = getattr(owner, step)

    def replace_first(*given: Any) -> Any:
        source.call("DEL", "k")
        source.call(*replacement.split())
        return original(*given)

    monkeypatch.setattr(owner, step, replace_first)
    node.run("import", source.url)
    assert source.call("TYPE", "k") == node.call("TYPE", "k")


def test_a_replica_without_its_master_is_refused(node: DestinationCluster, source: Source) -> None:
    """It answers every read, from whatever data it has."""
    source.call("REPLICAOF", "127.0.0.1", free_port())
    assert "not in sync" in node.run("import", source.url, code=ExitCode.PRECONDITION)


@pytest.mark.slow
def test_evictions_in_redis_fail_the_import(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An evicted key looks like an expired one."""
    source.call("SADD", "k", 1)
    read = redis_import.read_small

    def evict_first(*given: Any) -> Any:
        source.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
        wait_until(lambda: not source.call("DBSIZE"), "the eviction")
        return read(*given)

    monkeypatch.setattr(redis_import, "read_small", evict_first)
    assert "has evicted 1 key" in node.run("import", source.url, code=ExitCode.FAILURE)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import", "export"])
def test_a_database_is_not_copied_onto_itself(node: DestinationCluster, command: str) -> None:
    """That would undo concurrent writes, and report a copy that does not exist."""
    node.call("SET", "k", 1)
    assert "onto itself" in node.run(command, f"redis://127.0.0.1:{node.port}", code=ExitCode.USAGE)
    assert 1 == node.call("DBSIZE")


@pytest.mark.slow
@pytest.mark.parametrize("write", ["SET {} 1", "SADD {} 1", "XADD {} 1 f v"])
def test_a_sealed_destination_ends_the_import(node: DestinationCluster, source: Source, write: str) -> None:
    """The error names the follower once, instead of each key."""
    node.call("SET", "old", 1)
    for key in "ab":
        source.call(*write.format(key).split())
    node.call("MIGRATION", "SEAL", "test")
    try:
        said = node.run("import", source.url, code=ExitCode.PRECONDITION)
    finally:
        node.call("MIGRATION", "RELEASE", "test")
    assert (1, False) == (said.count("stop that command first"), "rejected" in said)
