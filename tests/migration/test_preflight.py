"""The check before an import, between a real Redis and a real node."""

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from redis import Redis
from redis.exceptions import AuthenticationError, NoPermissionError

from raftcache.cli import main
from raftcache.errors import InvalidRequest
from raftcache.migration import remote
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.toolkit import target
from raftcache.toolkit.exits import ExitCode
from tests.framework.migration.nodes import DestinationCluster, running_destination
from tests.framework.migration.sources import Source, running_source
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"
CLEAN = {"schema": "raftcache.import-check/v1", "findings": [], "not_checked": []}


@pytest.fixture
def own_node(tmp_path: Path) -> Iterator[DestinationCluster]:
    """A node whose access control or configuration the test may change."""
    with running_destination(tmp_path) as destination:
        yield destination


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Types `PASSWORD` at every prompt, and returns the prompts."""
    prompts: list[str] = []
    monkeypatch.setattr(target, "has_terminal", lambda: True)
    monkeypatch.setattr(remote, "has_terminal", lambda: True)
    monkeypatch.setattr(click, "prompt", lambda text, **_: prompts.append(text) or PASSWORD)
    return prompts


def check(node: DestinationCluster, url: str, *options: str) -> dict[str, Any]:
    return json.loads(node.run("import", url, "--dry-run", "-o", "json", *options))


def about(result: dict[str, Any], topic: str) -> str:
    """Returns all text of the findings on a topic."""
    found = [each for each in result["findings"] if topic == each["topic"]]
    return "\n".join(line for each in found for line in (each["text"], *each["notes"], *each["commands"]))


def run_commands(result: dict[str, Any]) -> None:
    """Runs the printed commands exactly as they are."""
    for line in (line for each in result["findings"] for line in each["commands"]):
        done = CliRunner().invoke(main, shlex.split(line)[1:], env={"RAFTCACHE_TIMEOUT": "120s"})
        assert 0 == done.exit_code, (line, done.output)


def test_a_fresh_redis_takes_one_line_and_a_dry_run_changes_nothing(node: DestinationCluster, source: Source) -> None:
    """The line is the result of a dry run, and a note before a real import."""
    source.call("SET", "k", "v")
    printed = node.run("import", source.url, "--dry-run")
    assert "compared the setup of Redis and raftcache: found no differences\n" == printed
    assert CLEAN == check(node, source.url, "--follow")
    assert (0, "1") == (node.call("DBSIZE"), source.info("rdb_changes_since_last_save"))
    done = CliRunner().invoke(main, ["import", source.url, "--endpoints", node.endpoints, "--timeout", "120s"])
    assert (True, False) == (done.stderr.startswith(printed), "the setup" in done.stdout)
    assert "the setup" not in node.run("import", source.url, "--verify")


def test_a_dry_run_fails_if_it_cannot_check_or_the_import_cannot_start(
    node: DestinationCluster, source: Source
) -> None:
    """That is so for a file, a comparison, a cluster that is down, and either side of a follower."""
    assert "--dry-run is for an import from a URL" in node.run("import", "dump.rdb", "--dry-run", code=ExitCode.USAGE)
    assert "cannot be combined" in node.run("import", source.url, "--dry-run", "--verify", code=ExitCode.USAGE)
    down = CliRunner().invoke(main, ["import", source.url, "--dry-run", "--endpoints", f"127.0.0.1:{free_port()}"])
    assert ExitCode.UNAVAILABLE == down.exit_code
    node.run("namespace", "create", "redis-9", "--sharded")
    assert "is sharded" in node.run("import", source.url, "--dry-run", "--follow", code=ExitCode.PRECONDITION)
    node.run("namespace", "drop", "redis-9", "--yes")
    source.call("REPLICAOF", "127.0.0.1", free_port())
    assert "is a replica" in node.run("import", source.url, "--dry-run", "--follow", code=ExitCode.PRECONDITION)


def test_the_printed_commands_set_up_limits_and_events(node: DestinationCluster, source: Source) -> None:
    """A policy counts only with `maxmemory`, and a follower may get it only after the switch."""
    source.call("SELECT", 7)
    source.call("SET", "k", "v")
    source.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
    assert CLEAN == check(node, source.url)
    source.call("CONFIG", "SET", "maxmemory", "100000001", "notify-keyspace-events", "E$")
    assert "only after the switch" in about(check(node, source.url, "--follow"), "maxmemory")
    run_commands(check(node, source.url))
    assert CLEAN == check(node, source.url)
    with Redis(port=node.port, db=7) as client, client.pubsub() as events:
        assert {"maxmemory": "100000001", "maxmemory-policy": "allkeys-lfu"} == client.config_get("maxmemory*")
        events.subscribe("__keyevent@7__:set")
        wait_until(
            lambda: client.set("k", 1) and (events.get_message(timeout=0.1) or {}).get("data") == b"k", "an event"
        )
    node.call("CONFIG", "SET", "notify-keyspace-events", "")
    source.call("CONFIG", "SET", "notify-keyspace-events", "")
    said = node.run("import", source.url, "--dry-run", "--follow", code=ExitCode.PRECONDITION)
    assert "before you start it, run\n    raftcache namespace set redis-7 --evict none" in said
    source.call("CONFIG", "SET", "maxmemory", "0")
    run_commands(result := check(node, source.url))
    assert "allkeys-lfu has no effect in Redis" in about(result, "maxmemory")
    assert CLEAN == check(node, source.url)


def test_lacking_commands_and_databases_are_named(node: DestinationCluster) -> None:
    """The commands of operators are left out."""
    with running_source("--databases", 20) as source:
        for command in ("SET k v", "MOVE k 17", "CLIENT PAUSE 0", "SAVE", "ACL LOG", "MEMORY DOCTOR", "SLOWLOG LEN"):
            source.call(*command.split())
        result = check(node, source.url)
        assert "Redis has run these, which are not supported (calls): MOVE (1)" == about(result, "commands")
        assert "also uses 17" in about(result, "databases")
        assert "" == about(check(node, f"{source.url}/17", "--namespace", "redis-1"), "databases")


def test_the_printed_commands_set_up_users(own_node: DestinationCluster, source: Source, terminal: list[str]) -> None:
    """The users get the rights that they have in Redis, no secret is shown, and odd names stay text."""
    rules = {
        "web": [b"~shop:*", b"%R~$(it's)*", b"~\x1b[2J*", b"~\x1b\xff*", b"~a?b", b"&news.*", b"+@all", b"-keys"],
        "report": [b"~*", b"+@read", b"+function|list", b"(~report:* +@write)"],
        "\x1b]0;x": [b"~*", b"+@all"],
        "retired": [b"off"],
    }
    for name, each in rules.items():
        source.call("ACL", "SETUSER", name, "on", f">{PASSWORD}", *each)
    source.call("CONFIG", "SET", "requirepass", PASSWORD)
    url = source.url.replace("//", "//default@")
    printed = own_node.run("import", url)
    assert ["Password for Redis"] == terminal
    hashed = source.call("ACL", "GETUSER", "web")[3][0].decode()
    assert [] == [each for each in (PASSWORD, hashed[:8], "\x1b", "retired") if each in printed]
    for expected in ("so it allows KEYS\n", "left out the key pattern a?b", r"\x1b]0;x cannot be set up", "selectors"):
        assert expected in printed
    assert "create redis-report --read --db 0 --endpoints" in printed
    source.call("ACL", "DELUSER", "\x1b]0;x")
    run_commands(check(own_node, url))
    assert CLEAN == check(own_node, url, "--user", "cluster-admin")

    with Redis(port=own_node.port, username="web", password=PASSWORD) as web:
        assert [True, True, None, 0] == [
            web.set("shop:1", 1), web.set(b"\x1b\xff", 1), web.get("$(it's)"), web.publish("news.1", "")
        ]  # fmt: skip
        for denied in (["SET", "$(it's)", 1], ["GET", "ab"], ["PUBLISH", "other", ""], ["FLUSHDB"]):
            with pytest.raises(NoPermissionError):
                web.execute_command(*denied)
    with (
        Redis(port=own_node.port, db=1, username="report", password=PASSWORD) as report,
        pytest.raises(NoPermissionError),
    ):
        report.get("k")
    with Redis(port=own_node.port) as anonymous, pytest.raises(AuthenticationError):
        anonymous.get("k")

    source.call("ACL", "SETUSER", "web", "~cart:*")
    run_commands(result := check(own_node, url, "--user", "cluster-admin"))
    assert "user grant web redis-web-2" in about(result, "users")
    assert CLEAN == check(own_node, url, "--user", "cluster-admin")
    source.call("ACL", "SETUSER", "report", "clearselectors")
    assert "report has more rights" in about(check(own_node, url, "--user", "cluster-admin"), "users")
    limited = check(own_node, url, "--user", "default")
    assert ["port", "users"] == [each["topic"] for each in limited["not_checked"]]


@pytest.mark.long
def test_the_printed_settings_open_the_ports(own_node: DestinationCluster, source: Source) -> None:
    """Sentinel's master name is learned from Redis alone, and the import can go on after listening for it."""
    (process,) = own_node.cluster.nodes
    del process.settings["listen.redis"]
    process.stop()
    own_node.cluster.restart(process)
    source.call("SET", "k", "v")
    with running_source("--sentinel", config=f"sentinel monitor orders 127.0.0.1 {source.port} 1\n"):
        wait_until(lambda: source.call("PUBSUB", "NUMSUB", "__sentinel__:hello")[1], "the sentinel to subscribe")
        printed = own_node.run("import", source.url)
        assert "imported 1 key" in printed
        settings = dict(line.strip().split(" = ") for line in printed.splitlines() if " = " in line)
        assert ["listen.redis", "listen.redis_sentinel", "redis.sentinel_masters"] == list(settings)
        for name, value in settings.items():
            process.settings[name] = f"127.0.0.1:{free_port()}" if name.startswith("listen") else json.loads(value)
        process.stop()
        own_node.cluster.restart(process)
        assert CLEAN == check(own_node, source.url)


def test_what_a_side_does_not_reveal_is_not_checked(node: DestinationCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The import goes on if Redis hides commands, and if the cluster is too old to list its own."""
    hidden = [word for name in ("ACL", "CONFIG", "PUBSUB", "CLIENT", "INFO") for word in ("--rename-command", name, "")]
    with running_source(*hidden) as source:
        source.call("SET", "k", "v")
        lines = node.run("import", source.url).splitlines()
    assert lines[1].startswith("not checked: commands, modules")
    assert "users (Redis refuses ACL LIST)" in lines[1]
    assert b"v" == node.call("GET", "k")

    def refuse(*_: object) -> None:
        raise InvalidRequest("'command|list' is available only on a Redis port")

    monkeypatch.setattr(NamespaceCommands, "read", refuse)
    with running_source() as source:
        expected = [{"topic": "commands", "reason": "the cluster runs an older release"}]
        assert expected == check(node, source.url)["not_checked"]


def test_a_connection_that_the_check_breaks_does_not_stop_the_import(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some proxies close the connection on a command that they do not forward."""
    try_call = remote.RemoteRedis.try_call

    def close_on_acl(self: remote.RemoteRedis, *words: bytes) -> object:
        if words[0] == b"ACL":
            try_call(self, b"QUIT")
        return try_call(self, *words)

    monkeypatch.setattr(remote.RemoteRedis, "try_call", close_on_acl)
    source.call("SET", "k", "v")
    assert "not checked: users (Redis does not answer ACL LIST)" in node.run("import", source.url)
    assert b"v" == node.call("GET", "k")


def test_requirepass_counts_without_an_acl(node: DestinationCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Older servers and Kvrocks have only that password."""
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    with running_source("--rename-command", "ACL", "", "--requirepass", PASSWORD) as source:
        printed = node.run("import", source.url, "--dry-run")
    assert [True, True, False] == [each in printed for each in ("user add default", "auth enable", PASSWORD)]


def test_the_check_needs_no_package_of_the_server() -> None:
    """It works with only the extras `cli` and `redis`."""
    code = "import sys; sys.modules.update(msgspec=None, lmdb=None, structlog=None, crc32c=None, xxhash=None); "
    done = subprocess.run([sys.executable, "-c", code + "import raftcache.migration.preflight.check"], check=False)
    assert 0 == done.returncode


@pytest.mark.long
def test_a_module_is_stressed_once_it_is_used(node: DestinationCluster) -> None:
    """Redis 8 always has the module of vector sets."""
    with running_source(name="redis-8") as source:
        assert "not supported, but no use was seen: vectorset" == about(check(node, source.url), "modules")
        source.call("VADD", "k", "VALUES", 1, 1, "a")
        assert "vectorset is in use (VADD)" in about(check(node, source.url), "modules")


@pytest.mark.long
def test_the_databases_of_a_valkey_user_are_kept(node: DestinationCluster) -> None:
    """Valkey's module for Lua is no difference."""
    with running_source(name="valkey-9") as source:
        assert CLEAN == check(node, source.url)
        source.call("ACL", "SETUSER", "web", "on", ">secret", "~*", "db=1,2", "+@read", "+select")
        assert "create redis-web --read --db 1 --db 2 --endpoints" in about(check(node, source.url), "users")
