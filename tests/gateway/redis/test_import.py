"""`raftcache import redis://`, from a real Redis into a real node."""

import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from click.testing import CliRunner
from redis import Redis

from raftcache.cli import main
from raftcache.cli.data import redis_import
from raftcache.cli.toolkit.exits import ExitCode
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
    settings = {"listen.redis": f"127.0.0.1:{ours}", "redis.deadline_ms": 120_000}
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
    both.old.rpush("list", 1)
    said = both.run("import", both.url, code=ExitCode.FAILURE)
    assert "imported 2 keys into namespace redis-2; skipped 1 non-string key" in said
    assert "4 keys could not be imported" in said
    assert [b"\0\r\n", b""] == both.new.mget(b"\xff\r\n", "mortal")
    assert (-1, 9000) == (both.new.ttl(b"\xff\r\n"), round(both.new.ttl("mortal"), -3))


def test_an_import_goes_on_where_its_connection_broke(both: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    """An interrupted import resumes from its token, and another import refuses that token."""
    both.old.mset({f"k{number}": number for number in range(600)})
    notes: list[str] = []

    def note(line: str) -> None:
        notes.append(line)
        if line.startswith("read"):
            both.old.client_kill_filter(_type="normal", skipme=True)

    with monkeypatch.context() as patch:
        patch.setattr(redis_import, "PROGRESS_EVERY_NS", 0)
        patch.setattr(redis_import, "note", note)
        both.run("import", both.url, code=ExitCode.UNAVAILABLE)
    token = notes[-1].split()[-1]
    both.run("import", both.url, "--resume", token, "--namespace", "default", code=ExitCode.PRECONDITION)
    assert int(re.findall(r"imported (\d+)", both.run("import", both.url, "--resume", token))[0]) < 600
    assert set(both.old.keys()) == set(both.new.scan_iter(count=100))


@pytest.mark.slow
def test_a_namespace_that_is_too_small_fails_the_import(both: Both) -> None:
    """Eviction would otherwise lose keys unnoticed."""
    both.old.mset({f"k{number}": number for number in range(600)})
    both.run("namespace", "create", "small", "--max-keys", "100", "--evict", "lru")
    assert "the namespace is full" in both.run("import", both.url, "--namespace", "small", code=ExitCode.FAILURE)


def url_of_user(both: Both, *rules: str) -> str:
    """Returns the URL of a new user of the source, with these ACL rules."""
    both.old.execute_command("ACL", "SETUSER", "app", "reset", "on", ">p@ss", *rules)
    return both.url.replace("//", "//app@")


@pytest.mark.parametrize("rules", ["+@all", "+@all -@dangerous", "+@read +select", "+scan +mget +pttl +select"])
def test_a_user_who_can_only_read_imports_and_is_told_what_stays(both: Both, rules: str) -> None:
    """INFO, MULTI, DBSIZE and TYPE are not needed. Without them the import says what it could not find out."""
    both.old.set("greeting", "hello", ex=9000)
    both.old.rpush("list", 1)
    with Redis.from_url(both.url.removesuffix("2") + "13", password="p@ss", socket_timeout=None) as other:
        other.mset({"a": 1, "b": 2, "c": 3})
    said = both.run("import", url_of_user(both, "~*", *rules.split()))
    assert (b"hello", 9000) == (both.new.get("greeting"), round(both.new.ttl("greeting"), -3))
    if "@" in rules:
        assert "left out by type: 1 list" in said
        assert "left out: database 13 with 3 keys;" in said
    else:
        assert "left out by type: 1 unknown" in said
        assert "other databases may have keys" in said


def test_keys_that_the_user_may_not_read_are_named(both: Both) -> None:
    """SCAN lists them all the same. They fail the command, and stop no others."""
    both.old.mset({"app:1": 1, "secret": 2})
    said = both.run("import", url_of_user(both, "~app:*", "+@read", "+select"), code=ExitCode.FAILURE)
    assert ("refused b'secret': Redis says: NOPERM" in said, [b"app:1"]) == (True, both.new.keys())


def test_a_user_with_a_prefix_imports_its_keys(both: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys that it may not write fail the command and stop no others. For a missing namespace it is told what to do."""
    both.old.mset({f"{prefix}:{number}": 1 for prefix in ("app", "other") for number in range(15)})
    both.new.set("app:0", 0)
    both.run("role", "create", "app", "--write", "--namespace", "redis-*", "--prefix", "app:")
    both.run("user", "add", "app", "--role", "app", "--no-password")
    both.run("user", "add", "ada", "--role", "admin", "--generate-password")
    app, ada = (re.findall(r"rct_\w+", both.run("token", "create", user))[0] for user in ("app", "ada"))
    monkeypatch.setenv("RAFTCACHE_TOKEN", ada)
    both.run("auth", "enable")
    try:
        with monkeypatch.context() as patch:
            patch.setenv("RAFTCACHE_TOKEN", app)
            said = both.run("import", both.url, code=ExitCode.FAILURE)
            missing = both.run("import", both.url.removesuffix("2") + "9", code=ExitCode.PERMISSION)
    finally:
        both.run("auth", "disable")
    assert ("15 keys could not be imported" in said, 15) == (True, len(both.new.keys("app:*")))
    assert "raftcache namespace create redis-9" in missing


def test_a_far_expiry_is_cut_like_a_long_ttl_at_the_redis_port(both: Both) -> None:
    """An expiry such as 9999999999, which programs write for "never", is shortened as at the Redis port."""
    both.old.set("far", 1, exat=9_999_999_999)
    both.new.set("direct", 1, ex=9_999_999_999)
    assert "shortened 1 TTL to 100 years" in both.run("import", both.url)
    assert round(both.new.ttl("direct"), -4) == round(both.new.ttl("far"), -4)


def test_errors_do_not_show_the_password(both: Both) -> None:
    """Each failure has its exit code, and no message contains the password."""
    said = both.run("import", both.url, code=ExitCode.PERMISSION, password="secret")
    said += both.run("import", both.url.replace("//", "//:secret@") + "x", code=ExitCode.USAGE)
    assert "secret" not in said


def test_a_missing_password_is_answered_with_where_to_put_it(both: Both) -> None:
    """Redis itself says only NOAUTH."""
    assert "REDISCLI_AUTH" in both.run("import", both.url, code=ExitCode.PERMISSION, password="")
