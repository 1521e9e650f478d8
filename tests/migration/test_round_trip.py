"""Data of every type goes from Redis or Valkey into a real node, and back."""

import errno
import gzip
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftcache.cli import main
from raftcache.migration import report
from raftcache.migration.keys import collection_commands, collection_writer
from raftcache.migration.rdb_export import export_rdb
from raftcache.rdb.encoding import FOOTER_BYTES, encode_length, encode_string, encode_time
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.target import Target
from tests.framework.gateway.redis_data import PROGRAMS, connect, content, fill, real_server
from tests.framework.processes.cluster import running, wait_until
from tests.framework.processes.ports import free_port

LIBRARY = b"#!lua name=greetings\nredis.register_function('hello', function() return 'hello' end)"


@dataclass
class Node:
    endpoints: str
    port: int
    sentinel_port: int

    def run(self, *words: object, code: ExitCode = ExitCode.OK, stdin: bytes = b"") -> str:
        result = CliRunner().invoke(main, [*map(str, words), "--endpoints", self.endpoints, "--timeout", "120s"], stdin)
        assert code == result.exit_code, (result.output, result.exception)
        return result.output

    def export_rdb(self, path: Path, namespace: str = "", *, for_valkey: bool = False) -> None:
        target = Target((self.endpoints,), "the test", 120, namespace=namespace)
        export_rdb(str(path), None, target, for_valkey=for_valkey)


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    port, sentinel_port = free_port(), free_port()
    settings = {"listen.redis": f"127.0.0.1:{port}", "redis.deadline_ms": 120_000}
    settings["listen.redis_sentinel"] = f"127.0.0.1:{sentinel_port}"
    with running(tmp_path_factory.mktemp("moving"), nodes=1, shards=2, settings=settings) as cluster:
        yield Node(cluster.endpoints, port, sentinel_port)


@pytest.fixture
def node(shared_node: Node) -> Node:
    call(shared_node.port, 0, "FLUSHALL")
    call(shared_node.port, 0, "FUNCTION", "FLUSH")
    return shared_node


def call(port: int, database: int, *words: object) -> object:
    with connect(port, database) as client:
        return client.execute_command(*words)


def held(port: int, database: int) -> dict[bytes, object]:
    with connect(port, database) as client:
        return content(client.execute_command)


def filled(port: int, database: int, size: int) -> dict[bytes, object]:
    with connect(port, database) as client:
        fill(client, f"{size}:", size)
    return held(port, database)


@pytest.mark.parametrize("size", [pytest.param(5, marks=pytest.mark.slow), pytest.param(1100, marks=pytest.mark.long)])
@pytest.mark.parametrize("source", ["server", "file"])
@pytest.mark.parametrize("program", PROGRAMS)
def test_all_databases_go_there_and_back(node: Node, tmp_path: Path, program: str, source: str, size: int) -> None:
    """That includes the TTLs of keys and fields, consumer groups with all their times, and function libraries."""
    with real_server(program, tmp_path) as port:
        url, expected = f"redis://127.0.0.1:{port}", {0: filled(port, 0, 6), 15: filled(port, 15, size)}
        call(port, 0, "FUNCTION", "LOAD", LIBRARY)
        digest, libraries = call(port, 0, "DEBUG", "DIGEST"), call(port, 0, "FUNCTION", "LIST", "WITHCODE")
        call(port, 0, "SAVE")
        said = node.run("import", url if source == "server" else tmp_path / "dump.rdb")
        assert "and 1 function library into namespaces redis-0, redis-15" in said
        assert expected == {number: held(node.port, number) for number in expected}
        assert b"hello" == call(node.port, 0, "FCALL", "hello", 0)
        call(port, 0, "FLUSHALL")
        call(port, 0, "FUNCTION", "FLUSH")
        node.run("export", url)
        assert expected == {number: held(port, number) for number in expected}
        assert (digest, libraries) == (call(port, 0, "DEBUG", "DIGEST"), call(port, 0, "FUNCTION", "LIST", "WITHCODE"))


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_migrate_sends_keys_to_raftcache(node: Node, tmp_path: Path, program: str) -> None:
    """The real server speaks to the Redis port itself."""
    with real_server(program, tmp_path) as port:
        expected = filled(port, 0, 5)
        call(port, 0, "MIGRATE", "127.0.0.1", node.port, "", 3, 120_000, "KEYS", *expected)
    assert expected == held(node.port, 3)


def rdb_file(node: Node, expected: dict[bytes, object], *databases: int) -> bytes:
    """Returns a file without a checksum, in which each of `databases` has the keys of database 0 and an expired one."""
    keys = b"\xfc" + encode_time(5) + b"\x02\x04gone\x01\x01a"
    for key in expected:
        payload, at_ms = call(node.port, 0, "DUMP", key), call(node.port, 0, "PEXPIRETIME", key)
        assert isinstance(payload, bytes)
        assert isinstance(at_ms, int)
        keys += (
            (b"\xfc" + encode_time(at_ms)) * (at_ms > 0) + payload[:1] + encode_string(key) + payload[1:-FOOTER_BYTES]
        )
    return b"REDIS0012" + b"".join(bytes([0xFE, number]) + keys for number in databases) + b"\xff" + bytes(8)


@pytest.mark.slow
def test_a_malformed_key_of_a_file_is_named_and_stops_no_others(node: Node) -> None:
    """A score in the middle of several parts is not a number. The key keeps its old value."""
    call(node.port, 0, "SET", "bad", "kept")
    members = b"".join(encode_string(b"%d" % at) + (b"\xfd" if at == 1200 else b"\x011") for at in range(2000))
    data = b"REDIS0004\0\1a\1v\3\3bad" + encode_length(2000) + members + b"\1\1z\1\1v\xff"
    said = node.run("import", stdin=data, code=ExitCode.FAILURE)
    assert re.search(r"(?s)the key bad: .* not a number.*imported 2 keys.*1 item could not", said), said
    assert (b"kept", 3) == (call(node.port, 0, "GET", "bad"), call(node.port, 0, "DBSIZE"))


def test_a_file_is_imported_from_a_pipe_and_losses_are_named(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Database 16 has no namespace, so it must be imported alone. A file that is cut off fails."""
    expected = filled(node.port, 0, 5)
    data = rdb_file(node, expected, 1, 16)
    monkeypatch.setattr(report, "PROGRESS_EVERY_NS", 0)
    said = node.run("import", stdin=data, code=ExitCode.FAILURE)
    assert re.search(r"(?s)read 1 key.*left out: database 16 with 13 keys.*imported 12 keys.* 1 expired key", said), (
        said
    )
    node.run("import", "--database", 16, "--namespace", "redis-2", stdin=data)
    assert expected == held(node.port, 1) == held(node.port, 2)
    incomplete = r"(?s)is truncated.*the file is incomplete: copy it again"
    assert re.search(incomplete, node.run("import", stdin=data[:40], code=ExitCode.FAILURE))
    cut_list = b"REDIS0012\x01\x01k" + encode_length(3000) + b"\x01a" * 2999
    assert re.search(incomplete, node.run("import", stdin=cut_list, code=ExitCode.FAILURE))
    assert len(expected) == call(node.port, 0, "DBSIZE"), "no part of the list is left"


@pytest.mark.slow
@pytest.mark.parametrize("way", ["file", "pipe"])
def test_a_damaged_file_changes_no_key(node: Node, tmp_path: Path, way: str) -> None:
    """One file has a wrong checksum, and the other is cut off behind its keys."""
    call(node.port, 0, "SET", "balance", "EUR 1000")
    node.export_rdb(path := tmp_path / "dump.rdb")
    wrong = path.read_bytes().replace(b"EUR 1000", b"EUR 9000")
    for data, error in ((wrong, "the checksum is wrong"), (wrong[:-9], "the data is truncated")):
        path.write_bytes(data)
        if way == "file":
            said = node.run("import", path, code=ExitCode.FAILURE)
        else:
            with subprocess.Popen(["cat", path], stdout=subprocess.PIPE) as cat:
                said = node.run("import", f"/dev/fd/{cat.stdout.fileno()}", code=ExitCode.FAILURE)
        assert (True, b"EUR 1000") == (f"{error}; nothing was imported" in said, call(node.port, 0, "GET", "balance"))


@pytest.mark.slow
def test_a_pipe_does_not_fill_the_disk(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says where else to put the temporary copy."""
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (1 << 40, 0, 1 << 20))
    with subprocess.Popen(["echo", "REDIS0012"], stdout=subprocess.PIPE) as echo:
        said = node.run("import", f"/dev/fd/{echo.stdout.fileno()}", code=ExitCode.FAILURE)
    assert "nothing was imported; set TMPDIR" in said


@pytest.mark.slow
def test_what_a_newer_file_loses_is_named(node: Node) -> None:
    """A protected key arrives without its protection, and an array does not. Other databases do not count."""
    data = b"REDIS0017\xf1\0\1p\1v\x1c\1a\0\0\xfe\1\0\1k\1v\xff" + bytes(8)
    said = node.run("import", stdin=data, code=ExitCode.FAILURE)
    assert re.search(r"(?s)the key p: .*BLESS.*the key a: its type is array.*imported 2 keys.*2 items could", said), (
        said
    )
    assert "imported 1 key" in node.run("import", "--database", 1, stdin=data)


@pytest.mark.slow
def test_what_belongs_to_no_key_is_a_loss_only_if_the_whole_file_is_imported(node: Node) -> None:
    """This file of Valkey has an unfinished import of slots, which is named in both cases."""
    data, named = b"VALKEY081\xf3\1j\0\0\1k\1v\xff" + bytes(8), "left out: an unfinished import of slots"
    assert named in node.run("import", stdin=data, code=ExitCode.FAILURE)
    assert named in node.run("import", "--database", 0, stdin=data)


@pytest.mark.parametrize("size", [pytest.param(5, marks=pytest.mark.slow), pytest.param(1100, marks=pytest.mark.long)])
@pytest.mark.parametrize("program", PROGRAMS)
def test_an_exported_file_is_loaded_by_a_real_server(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str], program: str, size: int
) -> None:
    """The server's own checker accepts it too. A note says that the TTLs of fields tie it to one kind of server."""
    expected = {0: filled(node.port, 0, 6), 15: filled(node.port, 15, size)}
    call(node.port, 0, "FUNCTION", "LOAD", "REPLACE", LIBRARY)
    call(node.port, 1, "SETBIT", "bits", 100_000_001, 1)
    with real_server(program, tmp_path) as port:
        node.export_rdb(path := tmp_path / "dump.rdb", for_valkey=program == "valkey-server")
        checker = shutil.which(program.replace("server", "check-rdb"))
        assert checker is None or b"RDB looks OK" in subprocess.check_output([checker, path])
        call(port, 0, "DEBUG", "RELOAD", "NOSAVE")
        assert expected == {number: held(port, number) for number in expected}
        assert (100_000_001, b"hello") == (call(port, 1, "BITPOS", "bits", 1), call(port, 0, "FCALL", "hello", 0))
    said = capsys.readouterr().err
    assert (True, size > 5, 0o600) == ("--for-valkey" in said, "16,378" in said, path.stat().st_mode & 0o777)


@pytest.mark.slow
@pytest.mark.parametrize(("namespace", "database"), [("redis-3", 3), ("default", 0)])
def test_one_namespace_is_exported_to_a_file(node: Node, tmp_path: Path, namespace: str, database: int) -> None:
    """A database keeps its number. The file has no libraries, and so the oldest version."""
    call(node.port, 2, "SET", "other", 1)
    call(node.port, 3, "SET", "k", "created")
    node.run("put", "k", "v", "--namespace", namespace)
    node.export_rdb(path := tmp_path / "dump.rdb", namespace)
    node.run("del", "k", "--namespace", namespace)
    assert b"REDIS0006\xfe%c\0\1k\1v\xff" % database == path.read_bytes()[:-8]


@pytest.mark.slow
def test_a_failed_export_keeps_the_earlier_file(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It leaves no other file, and says that the disk is full. A directory is not replaced."""

    def fail(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    (path := tmp_path / "dump.rdb").write_bytes(b"earlier")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(CliError, match=r"dump\.rdb cannot be written: No space left"):
        node.export_rdb(path)
    with pytest.raises(CliError, match="not a regular file"):
        node.export_rdb(tmp_path)
    assert [b"earlier"] == [each.read_bytes() for each in tmp_path.iterdir()]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["lines", "url"])
def test_an_export_carries_groups_and_field_ttls(node: Node, way: str) -> None:
    """The URL leads to another database of the same node."""
    expected = filled(node.port, 0, 300)
    if way == "url":
        node.run("export", f"redis://127.0.0.1:{node.port}/1", "--namespace", "redis-0")
    else:
        *lines, _ = node.run("export", "--namespace", "redis-0").splitlines()
        node.run("import", "--namespace", "redis-1", stdin="\n".join(lines).encode())
    assert expected == held(node.port, 1)


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["XDEL {} {}", "XTRIM {} MAXLEN 2", "XTRIM {} MAXLEN 0"])
def test_pending_entries_beyond_one_payload_are_claimed(
    node: Node, monkeypatch: pytest.MonkeyPatch, removal: str
) -> None:
    """They keep their consumers, times and counts, also if their entries are deleted or trimmed."""
    monkeypatch.setattr(collection_commands, "RESTORED_PENDING_MAX", 4)
    filled(node.port, 0, 9)
    entries = call(node.port, 0, "XRANGE", "9:stream", "-", "+")
    assert isinstance(entries, list)
    assert call(node.port, 0, *removal.format("9:stream", entries[-3][0].decode()).split())
    node.run("export", f"redis://127.0.0.1:{node.port}/1", "--namespace", "redis-0", "--prefix", "9:stream")
    infos = [str(call(node.port, number, "XINFO", "STREAM", "9:stream", "FULL")) for number in (0, 1)]
    assert 1 == len({re.sub(r"-time', \d+", "", info) for info in infos})


@pytest.mark.slow
def test_an_export_names_what_redis_refuses(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A denied command costs only the keys that need it, and leaves no temporary key. A full Redis ends the export."""
    expected = filled(node.port, 0, 5)
    with real_server("redis-server", tmp_path) as port:
        call(port, 0, "ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-hpexpireat", "-xsetid", "-restore")
        monkeypatch.setenv("REDISCLI_AUTH", "secret")
        said = node.run("export", f"redis://app@127.0.0.1:{port}/0", code=ExitCode.FAILURE)
        refused = {key.encode() for key in re.findall(r"rejected the key (.*?): ", said)}
        assert {b"5:timed", b"5:stream", b"5:log", b"5:empty", b"5:unused"} == refused
        assert {key: value for key, value in expected.items() if key not in refused} == held(port, 0)
        call(port, 0, "CONFIG", "SET", "maxmemory", 1)
        assert "maxmemory" in node.run("export", f"redis://app@127.0.0.1:{port}/0", code=ExitCode.FAILURE)


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_no_part_of_an_append_only_file_is_imported(node: Node, tmp_path: Path, program: str) -> None:
    """Its first part is a valid RDB file, but lacks the newest writes."""
    with real_server(program, tmp_path) as port:
        call(port, 0, "SET", "old", 1)
        call(port, 0, "CONFIG", "SET", "appendonly", "yes")
        wait_until(lambda: any(tmp_path.glob("appendonlydir/app*.manifest")), "the first rewrite")
        call(port, 0, "SET", "new", 1)
        said = [node.run("import", part, code=ExitCode.FAILURE) for part in tmp_path.glob("appendonlydir/*")]
    assert ([True] * 3, {}) == (["append-only file" in each for each in said], held(node.port, 0))


@pytest.mark.slow
def test_mistakes_are_named(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are compressed or empty input, an export into a Redis that has keys, and a needless password."""
    assert "zcat" in node.run("import", stdin=gzip.compress(b"REDIS0012"), code=ExitCode.FAILURE)
    assert "the input is empty" in node.run("import")
    with real_server("redis-server", tmp_path) as port:
        call(node.port, 0, "SET", "new", 1)
        call(port, 0, "SET", "old", 1)
        assert "already has 1 key in database 0" in node.run("export", f"redis://127.0.0.1:{port}")
        monkeypatch.setenv("REDISCLI_AUTH", "needless")
        assert "unset REDISCLI_AUTH" in node.run("import", f"redis://127.0.0.1:{port}", code=ExitCode.PERMISSION)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import", "export"])
def test_a_sentinel_is_refused(node: Node, command: str) -> None:
    """An import would find no keys there, and report success."""
    assert "a sentinel" in node.run(command, f"redis://127.0.0.1:{node.sentinel_port}", code=ExitCode.USAGE)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["lines", "import", "export"])
def test_an_interrupt_leaves_no_temporary_key(node: Node, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    """Ctrl-C comes between the two parts of a set that is copied from database 0 to database 1."""
    call(node.port, 0, "SADD", "set", *range(600))
    url, write = f"redis://127.0.0.1:{node.port}", collection_writer.CollectionWriter._extend
    words = {
        "lines": ["import", "--namespace", "redis-1"],
        "import": ["import", f"{url}/0", "--namespace", "redis-1"],
        "export": ["export", f"{url}/1", "--namespace", "redis-0"],
    }
    *lines, _ = node.run("export", "--namespace", "redis-0").splitlines()

    def write_and_interrupt(*arguments: Any) -> None:
        write(*arguments)
        (temporary,) = held(node.port, 1)
        assert temporary.isascii()
        raise KeyboardInterrupt

    monkeypatch.setattr(collection_writer.CollectionWriter, "_extend", write_and_interrupt)
    node.run(*words[way], stdin="\n".join(lines).encode(), code=ExitCode.INTERRUPTED)
    assert {} == held(node.port, 1)


@pytest.mark.slow
def test_an_export_fails_if_redis_evicts(node: Node, tmp_path: Path) -> None:
    """Redis accepts every write, and loses other keys for them."""
    call(node.port, 0, "SET", "large", bytes(500_000))
    with real_server("redis-server", tmp_path) as port:
        for number in range(8):
            call(port, 0, "SET", number, bytes(500_000))
        used = re.findall(r"used_memory:(\d+)", str(call(port, 0, "INFO", "memory")))[0]
        call(port, 0, "CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", int(used) + 300_000)
        assert "has evicted keys" in node.run("export", f"redis://127.0.0.1:{port}/0", code=ExitCode.FAILURE)
