"""`raftcache import redis://`, from a real Redis into a real node."""

import math
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner
from redis import Redis, ResponseError

from raftcache.cli import main
from raftcache.migration import redis_import, report
from raftcache.migration.keys.collection_writer import CollectionWriter
from raftcache.toolkit.exits import CliError, ExitCode
from tests.framework.processes.cluster import running, wait_until
from tests.framework.processes.ports import free_port


@dataclass
class Both:
    """Database 2 on either side."""

    url: str
    endpoint: str
    old: Redis
    new: Redis

    def run(self, *words: str, code: ExitCode = ExitCode.OK, password: str = "p@ss") -> str:
        result = CliRunner().invoke(
            main, [*words, "--endpoints", self.endpoint, "--timeout", "120s"], env={"REDISCLI_AUTH": password}
        )
        assert code == result.exit_code, (result.output, result.exception)
        return result.output


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Both]:
    if not shutil.which("redis-server"):
        pytest.skip("NOT IMPORTED FROM REDIS: redis-server is not installed")
    theirs, ours = free_port(), free_port()
    settings = {"listen.redis": f"127.0.0.1:{ours}", "redis.deadline_ms": 120_000, "limits.value_bytes_max": "1MiB"}
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(theirs), "--save", "", "--requirepass", "p@ss"]
    url = f"redis://127.0.0.1:{theirs}/2"
    with (
        running(tmp_path_factory.mktemp("import"), nodes=1, shards=2, settings=settings) as cluster,
        subprocess.Popen(command, stdout=subprocess.DEVNULL) as server,
        socket.socket() as probe,
        Redis.from_url(url, password="p@ss", socket_timeout=None) as old,
        Redis("127.0.0.1", ours, 2, socket_timeout=None) as new,
    ):
        try:
            wait_until(lambda: probe.connect_ex(("127.0.0.1", theirs)) == 0, "Redis to listen")
            yield Both(url, cluster.endpoints, old, new)
        finally:
            server.kill()


@pytest.fixture
def both(servers: Both) -> Both:
    servers.old.flushall()
    servers.new.flushall()
    return servers


def test_strings_arrive_with_their_ttls_and_the_rest_is_named(both: Both) -> None:
    """Keys beyond our limits fail the command, and stop no others."""
    both.old.mset({b"\xff\r\n": b"\0\r\n", "": 1, "k" * 65_537: 1, "large": bytes(2 << 20), "huge": bytes(9 << 20)})
    both.old.set("mortal", "", ex=9000)
    both.old.rpush("list", 1, bytes(2 << 20))
    both.old.sadd("set", 1)
    both.new.set("list", "kept")
    said = both.run("import", both.url, code=ExitCode.FAILURE)
    assert "imported 3 keys into namespace redis-2; skipped 0 keys of other types" in said
    assert "5 items could not be copied" in said
    assert (b"kept", 4) == (both.new.get("list"), both.new.dbsize())
    assert [b"\0\r\n", b""] == both.new.mget(b"\xff\r\n", "mortal")
    assert (-1, 9000) == (both.new.ttl(b"\xff\r\n"), round(both.new.ttl("mortal"), -3))


def test_a_resumed_import_repeats_the_batch_that_was_on_its_way(both: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its failure shows only while the next page is copied."""

    def fail(*_: object) -> None:
        raise CliError("the cluster is down")

    both.old.mset(dict.fromkeys(range(900), 1))
    both.old.eval("for i = 1, 100 do redis.call('sadd', 'set:' .. i, 1) end", 0)
    with monkeypatch.context() as patch:
        patch.setattr(CollectionWriter, "_write_batch", fail)
        said = both.run("import", both.url, code=ExitCode.FAILURE)
    both.run("import", both.url, "--resume", said.rpartition("--resume ")[2].split()[0])
    assert 1000 == both.new.dbsize()


def fill(redis: Redis, size: int) -> None:
    """Writes a small and a large collection of each type, of which the large ones have a TTL, and an empty stream."""
    for name, count in (("small", 3), ("large{x", size)):
        words = [b"\xff%d" % number for number in range(count)]
        with redis.pipeline(transaction=False) as commands:
            commands.hset(f"{name}:hash", mapping=dict(zip(words, reversed(words), strict=True)))
            commands.sadd(f"{name}:set", *words, "")
            commands.rpush(f"{name}:list", *words, *words)
            commands.zadd(f"{name}:zset", {word: at / 3 for at, word in enumerate(words)} | {"top": math.inf})
            for at, word in enumerate(words):
                commands.xadd(f"{name}:stream", {word: "", "f": at}, id=f"{at + 1}-{(1 << 64) - 1}")
            commands.xdel(f"{name}:stream", f"{count}-{(1 << 64) - 1}")
            commands.execute()
    for key in redis.keys("large*"):
        redis.expire(key, 9000)
    redis.xadd("empty", {"a": 1}, id="7-7", maxlen=0)


def content(redis: Redis) -> dict[bytes, object]:
    """Returns the elements and the rounded TTL of each key, all of which must be collections."""

    def stream(key: bytes) -> object:
        info = redis.xinfo_stream(key)
        return redis.xrange(key), [
            info[name] for name in ("last-generated-id", "entries-added", "max-deleted-entry-id")
        ]

    read = {
        b"hash": redis.hgetall,
        b"set": redis.smembers,
        b"list": lambda key: redis.lrange(key, 0, -1),
        b"zset": lambda key: redis.zrange(key, 0, -1, withscores=True),
        b"stream": stream,
    }
    return {key: (read[redis.type(key)](key), redis.ttl(key) // 5000) for key in redis.keys("*")}


@pytest.mark.slow
def test_collections_arrive_whole_however_often_they_are_copied(both: Both, tmp_path: Path) -> None:
    """From Redis, and again through an export. No list is doubled, and no temporary key stays."""
    fill(both.old, 300)
    both.new.set("small:list", "another type")
    assert "imported 11 keys" in both.run("import", both.url)
    assert content(both.old) == content(both.new)
    *lines, _ = both.run("export", "--namespace", "redis-2").splitlines()
    (tmp_path / "keys").write_text("\n".join(lines))
    both.new.rpush("large{x:list", "surplus")
    assert "imported 11 keys" in both.run("import", str(tmp_path / "keys"), "--namespace", "redis-2")
    assert content(both.old) == content(both.new)


@pytest.mark.long
def test_elements_of_the_largest_size_are_copied(both: Both, tmp_path: Path) -> None:
    """The list exceeds every limit on one request or reply."""
    large = [bytes([65 + number]) * (1 << 20) for number in range(40)]
    both.old.rpush("list", *[b"small"] * 40, *large)
    both.old.hset("hash", mapping={large[0]: large[1], large[2]: large[3]})
    both.old.zadd("zset", {each: at for at, each in enumerate(large[:5])})
    both.old.sadd("set", *large[:5])
    both.old.xadd("stream", {"": large[1]})
    both.run("import", both.url)
    (tmp_path / "keys").write_text("\n".join(both.run("export", "--namespace", "redis-2").splitlines()[:-1]))
    both.new.flushdb()
    both.run("import", str(tmp_path / "keys"), "--namespace", "redis-2")
    assert [b"small", *large] == [both.new.lindex("list", at) for at in range(39, 80)]
    assert (80, 1, 1) == (both.new.llen("list"), both.new.delete("list"), both.old.delete("list"))
    assert content(both.old) == content(both.new)


@pytest.mark.slow
def test_a_collection_that_changes_in_redis_is_named(both: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading a list in parts could skip or repeat elements then."""
    both.old.rpush("list", *range(2000))
    write = CollectionWriter.write
    monkeypatch.setattr(CollectionWriter, "write", lambda *given: (both.old.lpop("list"), write(*given)))
    assert "the list list changed while it was read" in both.run("import", both.url, code=ExitCode.FAILURE)


@pytest.mark.slow
def test_an_import_goes_on_where_its_connection_broke(both: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    """An interrupted import resumes from its token, and another import refuses that token."""
    both.old.mset({f"k{number}": number for number in range(600)})
    notes: list[str] = []

    def note(line: str) -> None:
        notes.append(line)
        if re.match(r"read .*--resume \w+-2-[1-9]", line):
            both.old.client_kill_filter(_type="normal", skipme=True)

    with monkeypatch.context() as patch:
        patch.setattr(report, "PROGRESS_EVERY_NS", 0)
        patch.setattr(redis_import, "note", note)
        patch.setattr(report, "note", note)
        both.run("import", both.url, code=ExitCode.UNAVAILABLE)
    token = notes[-1].split()[-1]
    both.run("import", both.url, "--resume", token, "--namespace", "default", code=ExitCode.PRECONDITION)
    assert int(re.findall(r"imported (\d+)", both.run("import", both.url, "--resume", token))[0]) < 600
    assert set(both.old.keys()) == set(both.new.scan_iter(count=100))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["redis", "file"])
def test_a_namespace_that_is_too_small_fails_the_import(both: Both, tmp_path: Path, source: str) -> None:
    """Eviction would otherwise lose keys unnoticed."""
    both.old.mset({f"k{number}": number for number in range(600)})
    (tmp_path / "keys").write_text("".join(f'{{"key": "k{number}", "value": ""}}\n' for number in range(600)))
    both.run("namespace", "create", source, "--max-keys", "100", "--evict", "lru")
    origin = both.url if source == "redis" else str(tmp_path / "keys")
    assert "the namespace is full" in both.run("import", origin, "--namespace", source, code=ExitCode.FAILURE)


@pytest.mark.slow
def test_a_resumed_import_remembers_its_losses(both: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run that ends the import fails, although it has refused no key itself."""
    both.old.mset({f"k{number}": number for number in range(600)})
    monkeypatch.setattr(report, "PROGRESS_EVERY_NS", 0)
    said = both.run("import", url_of_user(both, "~app:*", "+@all"), code=ExitCode.FAILURE)
    token = re.findall(r"--resume (\S+)\)", said)[-1]
    assert "could not be copied" in both.run("import", both.url, "--resume", token, code=ExitCode.FAILURE)


@pytest.mark.long
def test_a_connected_client_follows_a_conversion(both: Both) -> None:
    """The database never vanishes, so the client cannot create it anew with the default kind."""
    fill(both.new, 40)
    before = content(both.new)
    for kind in ("sharded", "pinned"):
        both.run("namespace", "convert", "redis-2", f"--{kind}")
        assert before == content(both.new)
        both.run("namespace", "drop", "redis-2.old", "--yes")
        with nullcontext() if kind == "pinned" else pytest.raises(ResponseError, match="slot"):
            both.new.sinter("small:set", "large{x:set")


def url_of_user(both: Both, *rules: str) -> str:
    """Returns the URL of a new user of the source, with these ACL rules."""
    both.old.execute_command("ACL", "SETUSER", "app", "reset", "on", ">p@ss", *rules)
    return both.url.replace("//", "//app@")


@pytest.mark.slow
@pytest.mark.parametrize("rules", ["+@all", "+@all -@dangerous", "+@read +select", "+scan +mget +pttl +select"])
def test_a_user_who_can_only_read_imports_and_is_told_what_stays(both: Both, rules: str) -> None:
    """INFO, MULTI, DBSIZE and TYPE are not needed. Without them the import says what it could not find out."""
    both.old.set("greeting", "hello", ex=9000)
    both.old.rpush("list", 1)
    with Redis.from_url(both.url.removesuffix("2") + "13", password="p@ss", socket_timeout=None) as other:
        other.mset({"a": 1, "b": 2, "c": 3})
    said = both.run(
        "import", url_of_user(both, "~*", *rules.split()), code=ExitCode.OK if "@" in rules else ExitCode.FAILURE
    )
    assert (b"hello", 9000) == (both.new.get("greeting"), round(both.new.ttl("greeting"), -3))
    if "@" in rules:
        assert [b"1"] == both.new.lrange("list", 0, -1)
    else:
        assert "left out the key list: its type is unknown" in said
    assert "left out: database 13 with 3 keys;" in said


def test_a_user_who_cannot_search_other_databases_is_told_so(both: Both) -> None:
    """Neither INFO nor SELECT is allowed."""
    url = url_of_user(both, "~*", "+@read", "+function").removesuffix("/2")
    assert "other databases may have keys" in both.run("import", url, code=ExitCode.FAILURE)


def test_keys_that_the_user_may_not_read_are_named(both: Both) -> None:
    """SCAN lists them all the same. They fail the command, and stop no others."""
    both.old.mset({"app:1": 1, "secret": 2})
    said = both.run("import", url_of_user(both, "~app:*", "+@read", "+select"), code=ExitCode.FAILURE)
    assert ("rejected the key secret: Redis says: NOPERM" in said, [b"app:1"]) == (True, both.new.keys())


@pytest.mark.slow
def test_a_user_with_a_prefix_imports_its_keys(both: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys that it may not write fail the command and stop no others. For a missing namespace it is told what to do."""
    both.old.mset({f"{prefix}:{number}": 1 for prefix in ("app", "other") for number in range(15)})
    both.new.set("app:0", 0)
    for prefix in ("app", "other"):
        both.old.rpush(f"{prefix}:large", *range(40))
        both.old.sadd(f"{prefix}:small", 1)
    both.run("auth", "role", "create", "app", "--read", "--write", "--namespace", "redis-*", "--prefix", "app:")
    both.run("auth", "user", "add", "app", "--role", "app", "--no-password")
    both.run("auth", "user", "add", "ada", "--role", "admin", "--generate-password")
    app, ada = (re.findall(r"rct_\w+", both.run("auth", "token", "create", user))[0] for user in ("app", "ada"))
    monkeypatch.setenv("RAFTCACHE_TOKEN", ada)
    both.run("auth", "enable")
    try:
        with monkeypatch.context() as patch:
            patch.setenv("RAFTCACHE_TOKEN", app)
            said = both.run("import", both.url, code=ExitCode.FAILURE)
            assert "may not read" in both.run("export", "--namespace", "redis-2", code=ExitCode.FAILURE)
            assert "exported 17 keys" in both.run("export", "--namespace", "redis-2", "--prefix", "app:")
            assert "may not read" in both.run("export", both.url.removesuffix("/2"), code=ExitCode.FAILURE)
            missing = both.run("import", both.url.removesuffix("2") + "9", code=ExitCode.PERMISSION)
    finally:
        both.run("auth", "disable")
    assert ("17 items could not be copied" in said, 17) == (True, len(both.new.keys("app:*")))
    assert "raftcache namespace create redis-9" in missing


@pytest.mark.parametrize("way", ["server", "rdb", "json"])
def test_a_far_expiry_arrives_as_it_was_set(both: Both, tmp_path: Path, way: str) -> None:
    """The times that programs write for "never" survive an import and an export."""
    times = {"9999": 253_402_300_799_000, "double": 1 << 53, "long": (1 << 63) - 1}
    source, file = both.new if way == "json" else both.old, tmp_path / f"dump.{way}"
    for name, at_ms in times.items():
        source.set(name, 1, pxat=at_ms)
        source.rpush(f"list:{name}", 1)
        source.pexpireat(f"list:{name}", at_ms)
    if way == "server":
        both.run("import", both.url)
    elif way == "rdb":
        both.old.config_set("repl-diskless-sync-delay", 0)
        port = str(both.old.get_connection_kwargs()["port"])
        subprocess.run(["redis-cli", "-p", port, "-a", "p@ss", "--rdb", file], check=True, capture_output=True)
        both.run("import", str(file))
    else:
        both.new.execute_command("HSETEX", "hash", "PXAT", times["9999"], "FIELDS", 1, "f", "v")
        lines = both.run("export", "--namespace", "redis-2").splitlines(keepends=True)
        file.write_text("".join(line for line in lines if line.startswith("{")))
        both.new.flushall()
        both.run("import", str(file), "--namespace", "redis-2")
        assert [times["9999"]] == both.new.hpexpiretime("hash", "f")
    for prefix in ("", "list:"):
        assert times == {name: both.new.pexpiretime(prefix + name) for name in times}


def test_errors_do_not_show_the_password(both: Both) -> None:
    """Each failure has its exit code, and no message contains the password."""
    said = both.run("import", both.url, code=ExitCode.PERMISSION, password="secret")
    said += both.run("import", both.url.replace("//", "//:secret@") + "x", code=ExitCode.USAGE)
    assert "secret" not in said


def test_a_missing_password_is_answered_with_where_to_put_it(both: Both) -> None:
    """Redis itself says only NOAUTH."""
    assert "REDISCLI_AUTH" in both.run("import", both.url, code=ExitCode.PERMISSION, password="")
