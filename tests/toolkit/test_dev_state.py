"""What `raftcache dev` remembers, and what it deletes."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftcache.cli.dev import lock
from raftcache.cli.dev.cluster import add_redis_ports, new_node, ports_from, random_ports
from raftcache.toolkit import dev_state
from raftcache.toolkit.dev_state import DevCluster, DevNode
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.pids import ProcessIdentity, identity_of
from tests.framework.cli.shell import Run

GONE = ProcessIdentity(os.getpid(), "before this process had its number")


def cluster(tag: str, directory: Path, *, ephemeral: bool, process: ProcessIdentity | None = GONE) -> DevCluster:
    """One node, whose process is `process`."""
    node = DevNode("n1", "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", process)
    return DevCluster(tag, directory, ephemeral, shards=2, settings=["log.level=debug"], nodes=[node])


def test_a_record_comes_back_as_it_was(state_home: Path, tmp_path: Path) -> None:
    """A saved record is read back with its processes, and the shape file beside the data lists none."""
    written = cluster("a", tmp_path, ephemeral=False)
    dev_state.save(written)
    dev_state.save_layout(written)
    assert written == dev_state.load("a")
    shape = dev_state.load_layout(tmp_path)
    assert shape is not None
    assert shape.nodes[0].process is None
    assert (["a"], None) == (dev_state.all_tags(), dev_state.load("b"))
    assert state_home in (dev_state.state_directory().parents)


def test_dead_processes_are_told_from_live_ones(state_home: Path, tmp_path: Path) -> None:
    """A process is identified by its start time as well as its pid."""
    dev_state.save(cluster("dead", tmp_path, ephemeral=False))
    dev_state.save(cluster("alive", tmp_path, ephemeral=False, process=identity_of(os.getpid())))
    assert ["alive"] == [found.tag for found in dev_state.running_clusters()]
    assert state_home.exists()


def test_ephemeral_data_goes_with_the_record_and_other_data_stays(state_home: Path, tmp_path: Path) -> None:
    """Ephemeral data is deleted with its record, but never a directory that lacks our marker."""
    for tag, ephemeral in (("ours", True), ("theirs", False), ("forged", True)):
        found = cluster(tag, tmp_path / tag, ephemeral=ephemeral)
        found.directory.mkdir()
        (found.directory / "data").write_text("x")
        if tag != "forged":
            dev_state.save_layout(found)
        dev_state.save(found)
        dev_state.forget(found)
    left = {path.name for path in tmp_path.iterdir() if (path / "data").exists()}
    assert {"theirs", "forged"} == left
    assert [] == dev_state.all_tags()
    assert state_home.exists()


def test_a_record_of_dead_processes_is_cleared_by_the_next_start(run: Run, tmp_path: Path) -> None:
    """The next start clears a record of dead processes, even if it then fails on a port in use."""
    stale = cluster("default", tmp_path / "stale", ephemeral=True)
    stale.directory.mkdir()
    dev_state.save_layout(stale)
    dev_state.save(stale)
    assert '"state": "dead"' in run("dev", "ps", "-o", "json").stdout
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        result = run("dev", "--base-port", str(port), "--detach")
    assert (ExitCode.FAILURE, True) == (result.exit_code, f"port {port} (n1, for clients) is in use" in result.stderr)
    assert "whose processes are gone" in result.stderr
    assert not stale.directory.exists()
    assert '"clusters": []' in run("dev", "ps", "-o", "json").stdout


def test_an_unreadable_record_is_not_guessed_at(run: Run, state_home: Path) -> None:
    """The state file may be the only record of running processes, so a person must check it."""
    (state_home / "raftcache" / "dev").mkdir(parents=True)
    (state_home / "raftcache" / "dev" / "default.json").write_text('{"schema": "raftcache.dev-state/v9"}')
    for arguments in (("dev",), ("dev", "stop"), ("dev", "ps"), ("dev", "kill", "1")):
        result = run(*arguments)
        assert ExitCode.FAILURE == result.exit_code, arguments
        assert "raftcache.dev-state/v9" in result.stderr


@pytest.mark.parametrize("command", ["stop", "logs", "start", "kill 1", "pause 1", "resume 1", "restart 1"])
def test_without_a_cluster_commands_say_how_to_get_one(command: str, run: Run) -> None:
    """Without a development cluster, commands exit with code 3 and say how to start one."""
    result = run("dev", *command.split())
    assert (ExitCode.NOT_FOUND, True) == (result.exit_code, "`raftcache dev` starts one" in result.stderr)


def test_a_cluster_that_cannot_be_announced_is_ended(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """A cluster whose start cannot be announced is stopped, so that no nodes run unnoticed."""
    monkeypatch.setattr("raftcache.cli.dev.cluster.start", lambda cluster: 7)
    result = run("dev", "--detach", "--random-ports", "--ready-file", "/does/not/exist/ready")
    assert ExitCode.OK != result.exit_code
    assert [] == dev_state.all_tags()


def test_a_stop_too_many_leaves_other_clusters_alone(run: Run, tmp_path: Path) -> None:
    """A repeated stop does not stop the one cluster that remains; a tagged cluster is stopped by its tag."""
    dev_state.save(cluster("two", tmp_path / "two", ephemeral=True))
    result = run("dev", "stop")
    assert (ExitCode.NOT_FOUND, True) == (result.exit_code, "with --tag: two" in result.stderr)
    assert ["two"] == dev_state.all_tags()
    assert ExitCode.OK == run("dev", "stop", "--tag", "two").exit_code


@pytest.mark.slow
def test_a_cluster_is_changed_by_one_command_at_a_time(
    state_home: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The second command waits and says so; after its timeout it says what to look for."""
    monkeypatch.setattr(lock, "LOCK_SECONDS", 0.1)
    script = "from raftcache.cli.dev.lock import locked\nwith locked('t'):\n    print('held', flush=True)\n    input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        assert b"held\n" == other.stdout.readline()
        with pytest.raises(CliError, match="another `raftcache dev`"), lock.locked("t"):
            pass
        other.communicate(b"\n")
    with lock.locked("t"):
        pass
    assert "waiting for another" in capsys.readouterr().err
    assert state_home.exists()


def test_ports_are_spaced_to_be_remembered_or_random_and_distinct() -> None:
    """Ports are either evenly spaced or random and distinct, and never exceed the valid range."""
    assert [(7400, 7401, 7402), (7410, 7411, 7412)] == ports_from(7400, 2)
    with pytest.raises(CliError):
        ports_from(65_534, 1)
    ports = [port for triple in random_ports(3) for port in triple]
    assert 9 == len(set(ports))


def test_a_file_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    """An unwritable state file is named in the error, so it is not mistaken for a failure of standard output."""
    with pytest.raises(CliError, match=r"missing/t\.json cannot be written: No such file"):
        dev_state.write_file(tmp_path / "missing" / "t.json", "{}")


def test_redis_ports_follow_the_others_and_are_kept() -> None:
    """A cluster that starts from its data again has the addresses that programs know."""
    nodes = [new_node(number, ports) for number, ports in enumerate(ports_from(7400, 2), 1)]
    add_redis_ports(nodes, random=False)
    add_redis_ports(nodes, random=True)
    assert {"redis": "127.0.0.1:7413", "redis_cluster": "127.0.0.1:7414", "redis_sentinel": "127.0.0.1:7415"} == nodes[
        1
    ].redis
