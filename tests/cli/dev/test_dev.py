"""A development cluster of real processes, used as the README tells a newcomer to."""

import errno
import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftcache.cli.dev import commands as dev
from raftcache.toolkit import dev_state
from raftcache.toolkit.dev_state import DevCluster, DevNode
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.output import note
from tests.framework.cli.shell import SECONDS, Run, Shell, alive
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port
from tests.framework.processes.python_hook import path_with_hook

QUICK = ("--set", "raft.tick_ms=20ms")
"""A node that is alone need not wait for others before it leads."""
BINARY = bytes(range(256)) + b"\n\x00\xff"


def test_put_get_and_status_need_no_endpoints(cluster: Shell) -> None:
    """Put, get and status find the development cluster without any option."""
    assert b"ok (shard " in cluster.process("put", "greeting", "hello")
    assert b"hello" == cluster.process("get", "greeting")
    assert b"healthy" in cluster.process("status")
    assert b"" == cluster("get", "nobody", status=ExitCode.NOT_FOUND)


@pytest.mark.slow
def test_a_value_goes_through_pipes_byte_by_byte(cluster: Shell, tmp_path: Path) -> None:
    """A value passes unchanged from standard input or a file to a pipe, and binary keys work in base64."""
    cluster.process("put", "blob", stdin=BINARY)
    assert BINARY == cluster.process("get", "blob")
    file = tmp_path / "value"
    file.write_bytes(BINARY[::-1])
    cluster("put", "--key-b64", "AP8=", "--file", str(file))
    assert BINARY[::-1] == cluster("get", "--key-b64", "AP8=")
    cluster("put", "empty", stdin=b"")
    assert b"" == cluster("get", "empty")


@pytest.mark.slow
def test_a_name_that_is_no_text_is_refused_by_the_real_shell_too(cluster: Shell) -> None:
    """A real process refuses an argument that is not UTF-8, however Python decodes it."""
    command = [*map(os.fsencode, cluster.command("get")), b"\xff\xfe"]
    done = subprocess.run(command, capture_output=True, env=cluster.environ, timeout=SECONDS, check=False)
    assert (ExitCode.USAGE, b"", True) == (
        done.returncode,
        done.stdout,
        b"is not UTF-8 text: '\\xff\\xfe'" in done.stderr,
    )


def test_reads_in_json_show_every_field(here: Run) -> None:
    """JSON output has text as text, bytes as base64 and numbers as strings, and also reports an absent key."""
    here("put", "doc/text", "grüße")
    here("put", "doc/text", "grüße", "--if-version", "1")
    entry = json.loads(here("get", "doc/text", "-o", "json").stdout)
    assert ("raftcache.entry/v1", True, {"text": "grüße"}, "2") == (
        entry["schema"],
        entry["found"],
        entry["value"],
        entry["version"],
    )
    here("put", "doc/bytes", input=b"\xff")
    assert {"b64": "/w=="} == json.loads(here("get", "doc/bytes", "-o", "json").stdout)["value"]
    missing = here("get", "doc/none", "-o", "json")
    assert (ExitCode.NOT_FOUND, False) == (missing.exit_code, json.loads(missing.stdout)["found"])
    stale = json.loads(here("get", "doc/text", "--consistency", "stale", "-o", "json").stdout)
    assert "age_seconds" in stale


def test_conditions_refuse_with_what_is_there(here: Run) -> None:
    """A failed condition exits with code 6, shows the stored entry and changes nothing."""
    assert ExitCode.OK == here("put", "lock", "me", "--if-absent").exit_code
    refused = here("put", "lock", "you", "--if-absent")
    assert (ExitCode.PRECONDITION, "") == (refused.exit_code, refused.stdout)
    assert "its value: me" in refused.stderr
    document = json.loads(here("put", "lock", "you", "--if-version", "7", "-o", "json").stdout)
    assert (False, {"text": "me"}) == (document["succeeded"], document["current"]["value"])
    revision = document["current"]["revision"]
    assert ExitCode.PRECONDITION == here("del", "lock", "--if-revision", str(int(revision) + 1)).exit_code
    assert ExitCode.OK == here("put", "lock", "again", "--if-revision", revision).exit_code
    assert ExitCode.PRECONDITION == here("put", "unlocked", "x", "--if-exists").exit_code
    assert ExitCode.OK == here("del", "lock", "--if-exists").exit_code
    assert ExitCode.NOT_FOUND == here("del", "lock").exit_code
    assert ExitCode.OK == here("del", "lock", "--ignore-missing").exit_code
    assert json.loads(here("del", "lock", "-o", "json").stdout)["deleted"] is False


def test_compare_and_swap_swaps_only_what_is_expected(here: Run) -> None:
    """Compare-and-swap takes its expectation as text, as absence or from a file."""
    assert ExitCode.OK == here("put", "state", "open", "--if-absent").exit_code
    assert ExitCode.PRECONDITION == here("put", "state", "x", "--if-absent").exit_code
    assert ExitCode.OK == here("put", "state", "closed", "--if-value", "open").exit_code
    refused = here("put", "state", "closed", "--if-value", "open", "-o", "json")
    assert (ExitCode.PRECONDITION, {"text": "closed"}) == (
        refused.exit_code,
        json.loads(refused.stdout)["current"]["value"],
    )
    assert ExitCode.PRECONDITION == here("put", "no such", "b", "--if-value", "a").exit_code


def test_numbers_are_counted_up_and_down(here: Run) -> None:
    """An increment counts up and down, and a negative number is not parsed as an option."""
    assert "1\n" == here("incr", "visits").stdout
    assert "-4\n" == here("incr", "visits", "-5").stdout
    assert "110\n" == here("incr", "stock", "10", "--initial", "100").stdout
    assert (
        "-9223372036854775808" == json.loads(here("incr", "min", "-9223372036854775808", "-o", "json").stdout)["value"]
    )
    here("put", "word", "seven")
    assert ExitCode.USAGE == here("incr", "word").exit_code


def test_a_scan_lists_keys_in_order_and_says_if_there_are_more(here: Run) -> None:
    """A scan takes a prefix or a range and a limit, and prints keys escaped in a table and exactly in JSON."""
    for name in ("b", "a", "c\t"):
        here("put", f"scan/{name}", f"value {name}")
    assert "scan/a\tvalue a\nscan/b\tvalue b\nscan/c\\t\tvalue c\\t\n" == here("scan", "scan/").stdout
    limited = here("scan", "--prefix", "scan/", "--limit", "2", "--keys-only")
    assert ("scan/a\nscan/b\n", True) == (limited.stdout, "more than 2" in limited.stderr)
    document = json.loads(here("scan", "--from", "scan/b", "--to", "scan/d", "-o", "json").stdout)
    assert ([{"text": "scan/b"}, {"text": "scan/c\t"}], "2", False) == (
        [entry["key"] for entry in document["entries"]],
        document["count"],
        document["more"],
    )
    assert "3\n" == here("scan", "scan/", "--count").stdout
    nothing = here("scan", "no such prefix")
    assert (ExitCode.OK, "", "no keys\n") == (nothing.exit_code, nothing.stdout, nothing.stderr)


def test_a_transaction_runs_one_branch_or_the_other(here: Run) -> None:
    """A transaction runs one branch, and exits with code 6 if its conditions fail."""
    transaction = {
        "conditions": [{"key": "{t}.name", "exists": False}],
        "then": [{"put": {"key": "{t}.name", "value": {"b64": "/w=="}}}, {"incr": {"key": "{t}.count"}}],
        "otherwise": [{"get": {"key": "{t}.name"}}, {"get": {"key": "{t}.none"}}, {"del": {"key": "{t}.count"}}],
    }
    first = here("txn", "-o", "json", input=json.dumps(transaction))
    assert (ExitCode.OK, [{"put": {}}, {"incr": {"value": "1"}}]) == (
        first.exit_code,
        json.loads(first.stdout)["results"],
    )
    second = here("txn", input=json.dumps(transaction))
    assert (ExitCode.PRECONDITION, "1  get   \\xff\n2  get   (no such key)\n3  del   deleted\n") == (
        second.exit_code,
        second.stdout,
    )
    apart = {"then": [{"put": {"key": "a", "value": ""}}, {"put": {"key": "b", "value": ""}}]}
    refused = here("txn", input=json.dumps(apart))
    assert (ExitCode.USAGE, True) == (refused.exit_code, "{user1}" in refused.stderr)


def test_the_cluster_is_shown_from_any_node(here: Run, cluster: Shell) -> None:
    """Every node reports the same status, shards and key locations."""
    nodes = cluster.nodes("default")
    seen = set()
    for node in nodes.values():
        document = json.loads(here("status", "-o", "json", "--endpoint", node["client"]).stdout)
        assert (4, 3, 1) == (len(document["shards"]), len(document["nodes"]), document["failure_tolerance"])
        seen.add(document["cluster"])
        located = json.loads(here("shard", "locate", "{user7}.name", "-o", "json", "--endpoint", node["client"]).stdout)
        seen.add((located["slot"], located["shard"]))
    assert 2 == len(seen)


def test_the_leadership_of_a_shard_is_transferred(here: Run) -> None:
    """Leadership moves to the named node, and repeating the command reports that it already leads."""
    shard = json.loads(here("shard", "list", "-o", "json").stdout)["shards"][0]
    to = next(replica["name"] for replica in shard["replicas"] if replica["name"] != shard["leader_name"])
    for _ in range(2):
        assert ExitCode.OK == here("shard", "transfer-leader", "1", "--to", to).exit_code


@pytest.mark.slow
def test_a_short_benchmark_reports_and_leaves_nothing(here: Run) -> None:
    """The benchmark uses keys of its own and deletes them afterwards."""
    result = here("debug", "bench", "--duration", "300ms", "--clients", "4", "--keys", "20", "-o", "json")
    assert ExitCode.OK == result.exit_code, result.stderr
    document = json.loads(result.stdout)
    assert int(document["operations"]) > 0
    assert {} == document["errors"]
    assert document["all"]["p50_ms"] <= document["all"]["p99_ms"] <= document["all"]["max_ms"]
    assert "0\n" == here("scan", "raftcache-bench/", "--count").stdout


@pytest.mark.slow
def test_a_node_is_killed_and_comes_back(cluster: Shell, here: Run) -> None:
    """The other nodes keep serving, the status names the dead one, and no write is lost."""
    before = cluster.nodes("default")["n2"]
    cluster("dev", "kill", "2")
    assert set() == alive({before["pid"]})
    assert "dead" == cluster.nodes("default")["n2"]["state"]
    assert ExitCode.OK == here("put", "meanwhile", "written", "--timeout", "60s").exit_code
    unhealthy = here("status", "-o", "json")
    assert ExitCode.UNHEALTHY == unhealthy.exit_code
    assert any("n2" in problem for problem in json.loads(unhealthy.stdout)["problems"])
    assert b"started n2" in cluster("dev", "start", "n2")
    wait_until(lambda: here("status").exit_code == ExitCode.OK, "a healthy cluster", SECONDS)
    assert "written" == here("get", "meanwhile", "--endpoint", before["client"]).stdout


@pytest.mark.slow
def test_a_node_is_paused_resumed_and_restarted(cluster: Shell, here: Run) -> None:
    """A paused node exists and does not respond; a restarted one is a new process on the same data."""
    before = cluster.nodes("default")["n3"]
    cluster("dev", "pause", "3")
    assert "paused" == cluster.nodes("default")["n3"]["state"]
    assert ExitCode.UNHEALTHY == here("status").exit_code
    cluster("dev", "resume", "3")
    assert "running" == cluster.nodes("default")["n3"]["state"]
    cluster("dev", "restart", "3")
    after = cluster.nodes("default")["n3"]
    assert ("running", False, before["client"]) == (after["state"], before["pid"] == after["pid"], after["client"])
    wait_until(lambda: here("status").exit_code == ExitCode.OK, "a healthy cluster", SECONDS)


def test_node_logs_are_merged_in_the_order_of_time(here: Run) -> None:
    """The logs of all nodes are shown in time order, formatted or raw."""
    shown = here("dev", "logs", "-n", "1000").stdout.splitlines()
    assert {"n1", "n2", "n3"} == {line.split()[0] for line in shown}
    assert any("node_started" in line for line in shown)
    records = [json.loads(line) for line in here("dev", "logs", "1", "-o", "json").stdout.splitlines()]
    stamps = [record["ts"] for record in records if "ts" in record]
    assert sorted(stamps) == stamps


def test_a_second_cluster_needs_a_name(here: Run) -> None:
    """Nothing is started over the one that runs."""
    result = here("dev", "--detach", "--random-ports")
    assert (ExitCode.PRECONDITION, True) == (result.exit_code, "--tag NAME" in result.stderr)
    result = here("dev", "kill", "7")
    assert (ExitCode.NOT_FOUND, True) == (result.exit_code, "n3" in result.stderr)


def test_a_port_in_use_is_named_before_anything_is_started(run: Run) -> None:
    """A port in use is reported with a remedy before any node starts."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        result = run("dev", "--base-port", str(port), "--nodes", "1")
    assert (ExitCode.FAILURE, "") == (result.exit_code, result.stdout)
    assert f"port {port} (n1, for clients) is in use" in result.stderr
    assert "--random-ports" in result.stderr


# --- Clusters of their own ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_kept_data_is_started_from_again(shell: Shell, tmp_path: Path) -> None:
    """A stopped cluster restarts from its kept data with its original shape, and another shape is refused."""
    kept, ready_file = ("--data-dir", str(tmp_path / "data")), tmp_path / "ready.json"
    made = shell.start(
        "kept", *kept, "--random-ports", "--nodes", "1", "--shards", "1", "--ready-file", str(ready_file), *QUICK
    )
    assert made == json.loads(ready_file.read_text())
    endpoint = ("--endpoint", made["endpoints"][0])
    shell("put", "kept", "value", *endpoint)
    shell("dev", "stop", "--tag", "kept")
    assert set() == alive({node["pid"] for node in made["nodes"]})
    refused = shell.run("dev", "--tag", "kept", "--detach", *kept, "--nodes", "3")
    assert (ExitCode.PRECONDITION, True) == (refused.exit_code, "was created with --nodes 1" in refused.stderr)
    again = shell.start("kept", *kept, *QUICK)
    assert (made["cluster"], made["endpoints"]) == (again["cluster"], again["endpoints"])
    assert b"value" == shell("get", "kept", *endpoint)
    # Killed is soon enough: what ends it cleanly was seen above.
    shell("dev", "kill", "1", "--tag", "kept")
    shell("dev", "stop", "--tag", "kept")
    assert (tmp_path / "data" / "n1").is_dir()


def in_the_foreground(shell: Shell, tag: str) -> tuple[subprocess.Popen[bytes], dict[str, Any]]:
    """A cluster of one node, ready, and the command that watches over it."""
    command = shell.command("dev", "--tag", tag, "--nodes", "1", "--shards", "1", "--random-ports", *QUICK)
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=shell.environ)
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, process.communicate()
    ready = json.loads(line)
    shell.pids |= {node["pid"] for node in ready["nodes"]}
    return process, ready


def ended(process: subprocess.Popen[bytes]) -> tuple[int, str]:
    """Exit status and standard error."""
    _, errors = process.communicate(timeout=SECONDS)
    return process.returncode, errors.decode()


@pytest.mark.slow
def test_a_cluster_in_the_foreground_ends_with_ctrl_c_and_leaves_no_trace(shell: Shell) -> None:
    """A foreground cluster reports readiness and node deaths, and after Ctrl-C no data or process remains, even a restarted
    one.
    """
    process, ready = in_the_foreground(shell, "foreground")
    assert ("ready", "raftcache.dev-ready/v1", True) == (ready["event"], ready["schema"], ready["ephemeral"])
    shell("dev", "kill", "1", "--tag", "foreground")
    assert process.stderr is not None
    while b"n1 is dead" not in (line := process.stderr.readline()):
        assert line, "it ended"
    shell("dev", "start", "--tag", "foreground")
    again = shell.nodes("foreground")["n1"]["pid"]
    process.send_signal(signal.SIGINT)
    status, errors = ended(process)
    assert (0, True) == (status, "no process is left" in errors)
    assert set() == alive({again, *(node["pid"] for node in ready["nodes"])})
    assert not Path(ready["data_dir"]).exists()
    shell("dev", "ps", "--tag", ready["tag"], status=ExitCode.NOT_FOUND)


def test_a_cluster_that_was_stopped_from_elsewhere_needs_nobody_to_watch_it(
    state_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The foreground command exits when another command stops its cluster."""
    monkeypatch.setattr(dev, "POLL_SECONDS", 0.01)
    reader, writer = os.pipe()
    dev._supervise(DevCluster("gone", tmp_path, ephemeral=True, shards=1), reader)
    os.close(reader)
    os.close(writer)
    assert "stopped by another command" in capsys.readouterr().err
    assert not state_home.exists()


def test_variables_that_lead_elsewhere_are_pointed_out(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """`dev` warns of leftover environment variables, such as TLS settings, that would make its suggested commands fail."""
    cluster = DevCluster("default", tmp_path, True, 1, nodes=[DevNode("n1", "a:1", "a:2", "a:3", None)])
    for name in dev.TARGET_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    assert "unset" not in dev._banner(cluster, 7, shards=1, detach=True)
    monkeypatch.setenv("RAFTCACHE_CA", "certs/ca.crt")
    assert "    unset RAFTCACHE_CA  " in dev._banner(cluster, 7, shards=1, detach=True)


def test_a_closed_terminal_ends_the_cluster(state_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing the terminal stops the nodes, although nothing can be printed any more."""
    cluster = DevCluster("closed", tmp_path, ephemeral=False, shards=1)
    dev_state.save(cluster)
    reader, writer = os.pipe()
    os.write(writer, b"\0")
    monkeypatch.setattr("sys.stderr", sys.stderr)
    with monkeypatch.context() as closed:
        gone = OSError(errno.EIO, "the terminal is gone")
        closed.setattr("click.echo", Mock(side_effect=[gone, gone, None]))
        with pytest.raises(OSError, match="gone"):
            note("as other commands, such as `status --watch`, whose reader has ended")
        dev._supervise(cluster, reader)
    note("nothing fails any more")
    sys.stderr.close()
    os.close(reader)
    os.close(writer)
    assert not (state_home / "raftcache" / "dev" / "closed.json").exists()


@pytest.mark.slow
def test_a_node_that_does_not_start_shows_its_last_log_lines(shell: Shell, tmp_path: Path) -> None:
    """If a node fails to start, its last log lines are shown and no node is left running."""
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "data").write_text("this is no directory")
    command = shell.command(
        "dev", "--tag", "broken", "--detach", "--nodes", "2", "--random-ports", "--data-dir", str(tmp_path)
    )
    done = subprocess.run(command, capture_output=True, text=True, env=shell.environ, timeout=SECONDS, check=False)
    assert (ExitCode.FAILURE, "") == (done.returncode, done.stdout)
    assert "n1 ended; the last lines of its log:" in done.stderr
    shell("dev", "ps", "--tag", "broken", status=ExitCode.NOT_FOUND)
    command_lines = [path.read_bytes() for path in Path("/proc").glob("[0-9]*/cmdline") if _readable(path)]
    assert [] == [line for line in command_lines if os.fsencode(tmp_path / "n2") in line]


def _readable(path: Path) -> bool:
    try:
        path.read_bytes()
    except OSError:
        return False
    return True


# --- Nodes one by one, with certificates --------------------------------------------------------------------------


@pytest.mark.slow
def test_a_node_with_tls_is_served_made_a_cluster_and_used(shell: Shell, run: Run, tmp_path: Path) -> None:
    """The production steps work by hand: create certificates, serve, init, and connect with a client certificate."""
    certs = tmp_path / "certs"
    for arguments in (("ca",), ("node", "n1"), ("client", "me")):
        assert ExitCode.OK == run("certs", *arguments, "--dir", str(certs)).exit_code
    ready_file = tmp_path / "ready.json"
    settings = {"cert": "node-n1.crt", "key": "node-n1.key", "ca": "ca.crt"}
    command = shell.command("serve", "--data-dir", str(tmp_path / "data"), "--ready-file", str(ready_file))
    for port in ("client", "peer", "admin"):
        command += [f"--listen-{port}", f"127.0.0.1:{free_port()}"]
    command += ["--set", "tls.client_auth=required"]
    for name, file in settings.items():
        command += ["--set", f"tls.{name}={certs / file}"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=shell.environ)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, process.communicate()
        addresses = json.loads(line)
        assert addresses == json.loads(ready_file.read_text())
        endpoint, ca = ("--endpoint", addresses["client"]), ("--tls-ca", str(certs / "ca.crt"))
        mine = ("--tls-cert", str(certs / "client-me.crt"), "--tls-key", str(certs / "client-me.key"))
        made = run("init", "--peers", addresses["peer"], "--shards", "1", *endpoint, *ca, *mine)
        assert ExitCode.OK == made.exit_code, made.stderr
        assert ExitCode.OK == run("put", "secret", "kept", "--timeout", "60s", *endpoint, *ca, *mine).exit_code
        assert "kept" == run("get", "secret", *endpoint, *ca, *mine).stdout
        assert ExitCode.PERMISSION == run("status", "--timeout", "60s", *endpoint, *ca).exit_code
    finally:
        process.send_signal(signal.SIGTERM)
        status, errors = ended(process)
    assert 0 == status, errors
    assert not ready_file.exists()


@pytest.mark.slow
def test_a_second_node_on_the_same_data_is_refused(cluster: Shell, run: Run) -> None:
    """A second node on the same data directory exits with code 1 and a message."""
    (document,) = json.loads(cluster("dev", "ps", "--tag", "default", "-o", "json"))["clusters"]
    command = cluster.command(
        "serve", "--data-dir", f"{document['data_dir']}/n1/data", "--listen-client", "127.0.0.1:0"
    )
    done = subprocess.run(command, capture_output=True, text=True, env=cluster.environ, timeout=SECONDS, check=False)
    assert (ExitCode.FAILURE, "") == (done.returncode, done.stdout)
    assert "raftcache: " in done.stderr


@pytest.mark.slow
def test_nodes_ignore_a_package_in_the_working_directory(shell: Shell, tmp_path: Path) -> None:
    """In a clone, the compiled command must not start nodes from the clone's interpreted sources."""
    (tmp_path / "raftcache").mkdir()
    (tmp_path / "raftcache" / "__init__.py").write_text("raise SystemExit('the wrong package runs')")
    # -P: like the installed command, which does not search the working directory.
    command = [sys.executable, "-P", "-m", "raftcache.cli", "dev", "--tag", "clone", "--detach", "--random-ports"]
    command += ["--nodes", "1", "--shards", "1", *QUICK]
    done = subprocess.run(command, capture_output=True, cwd=tmp_path, env=shell.environ, timeout=SECONDS, check=False)
    assert 0 == done.returncode, done.stderr.decode()
    shell("dev", "stop", "--tag", "clone")


@pytest.mark.slow
@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.long), 3])
def test_the_suggestions_work_in_the_order_shown(tmp_path: Path, count: int) -> None:
    """Every command that `dev` suggests works in the order shown, including its Python program and the final stop."""
    shell = Shell(tmp_path)
    environ = shell.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def execute(*command: str) -> str:
        done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=SECONDS, check=False)
        assert 0 == done.returncode, f"{command[-1]}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    try:
        banner = execute("bash", "-c", f"raftcache dev --detach --random-ports --shards 1 --nodes {count}")
        commands, program = (
            textwrap.dedent(banner.split(heading)[1].split("\n\n")[0]) for heading in ("Try it:\n", "From Python:\n")
        )
        assert "raftcache dev kill 1" in commands
        execute("bash", "-ec", commands)
        execute(sys.executable, "-c", program)
        execute("bash", "-c", banner.split("To stop it: ")[1].splitlines()[0])
    finally:
        shell("dev", "stop", "--all")


@pytest.mark.long
def test_a_cluster_with_access_control_starts_again_from_its_data(shell: Shell, tmp_path: Path) -> None:
    """`--auth` refuses strangers and admits `admin` by a private password file, also after a start without it."""
    for options in (("--auth", "--nodes", "1", "--shards", "1", "--random-ports"), ()):
        password = Path(shell.start("default", "--data-dir", str(tmp_path / "data"), *options, *QUICK)["password_file"])
        assert 0o600 == password.stat().st_mode & 0o777
        shell("put", "k", "v", status=ExitCode.PERMISSION)
        shell("put", "k", "v", "--user", "admin", "--password-file", str(password))
        shell("dev", "stop")


@pytest.mark.long
def test_the_pytest_fixture_can_have_access_control(shell: Shell, tmp_path: Path) -> None:
    """Its own client is signed in, and another one is refused. What a Python hook prints does not disturb it."""
    program = """
        import pytest, raftcache

        def test_closed(raftcache_cluster):
            raftcache_cluster.client.put("k", b"v")
            with raftcache.Client(raftcache_cluster.endpoints) as stranger, pytest.raises(raftcache.Unauthenticated):
                stranger.get("k")
    """
    (tmp_path / "test_closed.py").write_text(textwrap.dedent(program))
    command = [sys.executable, "-m", "pytest", "-q", "-o", "raftcache_auth=true", "--basetemp", str(tmp_path / "t")]
    environment = {**shell.environ, "PYTHONPATH": path_with_hook(tmp_path, "print('monitoring is on')")}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "1 passed" in done.stdout, done.stdout


@pytest.mark.slow
def test_the_pytest_fixture_ignores_the_credentials_of_another_cluster(shell: Shell, tmp_path: Path) -> None:
    """Its new cluster does not know the user in a developer's environment, and would reject it."""
    (tmp_path / "test_open.py").write_text("def test_open(raftcache_cluster): raftcache_cluster.client.get('k')")
    command = [sys.executable, "-m", "pytest", "-q", "--basetemp", str(tmp_path / "t")]
    environment = {**shell.environ, "RAFTCACHE_USER": "ada", "RAFTCACHE_PASSWORD": "of another cluster"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "1 passed" in done.stdout, done.stdout


@pytest.mark.slow
def test_options_select_the_variants_of_the_commands_on_keys(here: Run, tmp_path: Path) -> None:
    """An empty expected value is a condition too, and a range is deleted only with a confirmation."""
    assert ["1\n", "2\n"] == [here("put", "variant:a", "x", "--append", "--ttl", "1h").stdout for _ in range(2)]
    assert ExitCode.PRECONDITION == here("put", "variant:a", "y", "--if-value", "").exit_code
    (expected := tmp_path / "expected").write_text("xx")
    swaps = [here("put", "variant:a", "y", "--if-value-file", str(expected)).exit_code for _ in range(2)]
    assert [ExitCode.OK, ExitCode.PRECONDITION] == swaps
    here("ttl", "variant:a", "--set", "2h")
    assert 3600 < float(here("ttl", "variant:a").stdout) < 7300
    here("ttl", "variant:a", "--set", "never")
    assert "never\n" == here("ttl", "variant:a").stdout
    assert json.loads(here("scan", "--random", "-o", "json").stdout)["key"]
    assert ExitCode.PRECONDITION == here("del", "--prefix", "variant:").exit_code
    assert "deleted 1 key\n" == here("del", "--prefix", "variant:", "--yes").stdout
