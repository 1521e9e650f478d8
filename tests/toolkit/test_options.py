"""Durations, keys and addresses, as they are typed."""

import os
from dataclasses import fields
from pathlib import Path

import click
import pytest

from raftcache.config.settings import LimitsSection
from raftcache.toolkit import dev_state
from raftcache.toolkit.dev_state import DevCluster, DevNode
from raftcache.toolkit.endpoints import find_default_endpoints
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import FILE_BYTES_MAX, base64_bytes, duration, take_key
from raftcache.toolkit.pids import identity_of
from tests.framework.cli.shell import Run


@pytest.mark.parametrize(
    ("text", "seconds"), [("500ms", 0.5), ("10s", 10.0), ("2m", 120.0), ("1.5s", 1.5), ("1h", 3600.0)]
)
def test_a_duration_has_a_unit(text: str, seconds: float) -> None:
    """A duration is a number with a unit, as in `--timeout 500ms`."""
    assert seconds == duration(text)


@pytest.mark.parametrize("text", ["0", "", "-1s", "1h30", "25h", "2d", "nan", "1e3"])
def test_an_invalid_duration_is_refused(text: str) -> None:
    """An invalid duration is refused with the accepted forms."""
    with pytest.raises(click.BadParameter, match="write 500ms"):
        duration(text)


def test_the_timeout_comes_from_the_environment(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout comes from the same variable as for the Python client, and an option overrides it."""
    monkeypatch.setenv("RAFTCACHE_TIMEOUT", "20ms")
    assert "within 0.02 s" in run("get", "a", "--endpoints", "127.0.0.1:1").stderr
    assert "within 0.03 s" in run("get", "a", "--endpoints", "127.0.0.1:1", "--timeout", "30ms").stderr


def test_a_key_is_text_or_base64() -> None:
    """A key is given as text or as base64, never both."""
    words = ["ä", "value"]
    assert "ä".encode() == take_key(words, None)
    assert ["value"] == words
    assert b"\x00\xff" == take_key(words, base64_bytes("AP8="))
    assert ["value"] == words
    with pytest.raises(click.BadParameter):
        base64_bytes("no base64!")


def test_a_file_without_end_is_refused(run: Run) -> None:
    """An endless input file is refused before it fills the memory."""
    result = run("put", "a", "--file", "/dev/zero", "--endpoints", "127.0.0.1:1")
    assert (ExitCode.USAGE, True) == (result.exit_code, "/dev/zero is larger than 32 MiB" in result.stderr)
    (limit,) = (each for each in fields(LimitsSection) if each.name == "batch_bytes_max")
    assert FILE_BYTES_MAX == limit.metadata["setting"].hi


def a_cluster(tag: str, tmp_path: Path, address: str) -> DevCluster:
    """One whose node is this very process."""
    node = DevNode("n1", address, "127.0.0.1:2", "127.0.0.1:3", identity_of(os.getpid()))
    return DevCluster(tag, tmp_path / tag, ephemeral=False, shards=1, nodes=[node])


def test_a_running_development_cluster_is_found(state_home: Path, tmp_path: Path) -> None:
    """Commands use the only development cluster, or the untagged one; otherwise the user must choose."""
    assert (("127.0.0.1:7400",), "the default address") == find_default_endpoints()
    dev_state.save(a_cluster("mine", tmp_path, "127.0.0.1:11"))
    assert (("127.0.0.1:11",), "the development cluster 'mine'") == find_default_endpoints()
    dev_state.save(a_cluster("yours", tmp_path, "127.0.0.1:12"))
    with pytest.raises(click.UsageError, match="mine, yours"):
        find_default_endpoints()
    dev_state.save(a_cluster("default", tmp_path, "127.0.0.1:13"))
    assert ("127.0.0.1:13",) == find_default_endpoints()[0]
    assert state_home.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("get",),
        ("get", ""),
        ("get", "a", ""),
        ("get", "a", "--timeout", "soon"),
        ("get", "a", "--endpoints", "a:b:c"),
        ("get", "a", "--tls-cert", "x"),
        ("get", "a", "--tls-cert", "x", "--tls-key", "y"),
        ("put", "a", "b", "c"),
        ("put", "a", "b", "--file", "c"),
        ("put", "a", "--file", "/does/not/exist"),
        ("put", "a", "b", "--if-absent", "--if-exists"),
        ("put", "a", "b", "--if-value", "c", "--if-absent"),
        ("put", "a", "b", "--if-value", "", "--if-version", "0"),
        ("put", "a", "b", "--if-value", "c", "--if-value-file", "/dev/null"),
        ("put", "a", "b", "--append", "--if-exists"),
        ("put", "a", "b", "--append", "--lease", "1"),
        ("put", "a", "b", "--append", "--keep-ttl"),
        ("del",),
        ("del", "--yes"),
        ("del", "a", "--yes"),
        ("del", "a", "--all", "--yes"),
        ("del", "a", "--prefix", "--yes"),
        ("del", "--key-b64", "YQ==", "--all", "--yes"),
        ("del", "--prefix", "", "--yes"),
        ("del", "--from", "a", "--to", "", "--yes"),
        ("del", "--prefix", "a", "--all", "--yes"),
        ("del", "--prefix", "a", "--if-version", "0", "--yes"),
        ("del", "--all", "--ignore-missing"),
        ("ttl", "a", "1h"),
        ("ttl", "a", "--sliding"),
        ("scan", "a", "--random"),
        ("scan", "--random", "--limit", "5"),
        ("incr", "a", "many"),
        ("incr", "a", "9223372036854775808"),
        ("scan", "a", "--prefix", "b"),
        ("scan", "a", "--from", "b"),
        ("scan", "--limit", "-1"),
        ("init",),
        ("init", "--peers", "a:1,a:1"),
        ("init", "--peers", "a"),
        ("node", "join", "a:0"),
        ("shard", "replicas", "move", "1", "n1"),
        ("shard", "transfer-leader", "one"),
        ("dev", "--ephemeral", "--data-dir", "x"),
        ("dev", "--random-ports", "--base-port", "7400"),
        ("dev", "--tag", "../x"),
        ("dev", "--set", "tls.insecure=true"),
        ("debug", "bench", "--duration", "2h"),
    ],
    ids=" ".join,
)
def test_a_wrong_command_line_exits_with_two_and_a_message(arguments: tuple[str, ...], run: Run) -> None:
    """A wrong command line sends no request and leaves standard output empty."""
    result = run(*arguments)
    assert (ExitCode.USAGE, "") == (result.exit_code, result.stdout)
    assert result.stderr


def test_a_value_that_begins_with_a_dash_is_explained(run: Run) -> None:
    """A value that begins with a dash is refused with a hint at how to pass it."""
    assert "write -- before it" in run("put", "offset", "-x").stderr


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("lease grant 60", "KEY --ttl 60s"),
        ("lease grant 1h30m", "KEY --ttl 1h30m"),
        ("del a --prefix", "requires an argument"),
        ("get a --prefix", "scan PREFIX"),
        ("lock a ls -d", "-- before the program"),
        ("elect a b", "mean `raftcache lock`?"),
    ],
)
def test_a_habit_from_etcdctl_gets_a_hint(line: str, hint: str, run: Run) -> None:
    """An etcdctl command line is refused with the equivalent raftcache command."""
    result = run(*line.split())
    assert ExitCode.USAGE == result.exit_code
    assert hint in result.stderr
