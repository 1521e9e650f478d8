"""Every command finds a real node at the default address, without `--endpoints` and without a development cluster.

Some commands add the nodes' own addresses to the default one.
"""

import json
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

from raftcache.backup.schedule import BackupScheduler
from raftcache.cli import main
from raftcache.toolkit import endpoints
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli import client_only_main
from tests.framework.cli.command_tree import ALL
from tests.framework.cli.shell import Run
from tests.framework.processes.cluster import Cluster

COMMANDS: dict[str, tuple[str, ExitCode]] = {
    "init": ("--peers {peer} --shards 1", ExitCode.OK),
    "backup save": ("{directory}/backups", ExitCode.OK),
    "backup restore": ("{directory}/backups --allow-empty", ExitCode.OK),
    "backup schedule": ("{directory}/scheduled", ExitCode.OK),
    "backup expect": ("never", ExitCode.OK),
    "put": ("k v", ExitCode.OK),
    "get": ("k", ExitCode.OK),
    "put --if-value": ("v k w", ExitCode.OK),
    "put --append": ("k x", ExitCode.OK),
    "incr": ("n", ExitCode.OK),
    "ttl --set 1h": ("k", ExitCode.OK),
    "ttl": ("k", ExitCode.OK),
    "ttl --set never": ("k", ExitCode.OK),
    "scan": ("", ExitCode.OK),
    "scan --random": ("", ExitCode.OK),
    "export": ("", ExitCode.OK),
    "import": ("{directory}/keys.jsonl", ExitCode.OK),
    "txn": ("", ExitCode.OK),
    "shell": ("", ExitCode.OK),
    "del": ("k", ExitCode.OK),
    "del --all": ("--yes", ExitCode.OK),
    "lease grant": ("k --ttl 1h -o json", ExitCode.OK),
    "lease show": ("{lease}", ExitCode.OK),
    "lease keep-alive": ("{lease} --once", ExitCode.OK),
    "lease revoke": ("{lease}", ExitCode.OK),
    "lock": ("door -- true", ExitCode.OK),
    "debug bench": ("--clients 1 --keys 10 --duration 100ms", ExitCode.OK),
    "watch": ("{long_key}", ExitCode.USAGE),
    "namespace create": ("pages", ExitCode.OK),
    "namespace set": ("pages --max-keys 100", ExitCode.OK),
    "namespace show": ("pages", ExitCode.OK),
    "namespace list": ("", ExitCode.OK),
    "namespace convert": ("pages --pinned", ExitCode.OK),
    "namespace drop": ("pages --yes", ExitCode.OK),
    "status": ("", ExitCode.OK),
    "cluster top": ("-n 2 --interval 1ms", ExitCode.OK),
    "events": ("", ExitCode.OK),
    "doctor": ("", ExitCode.OK),
    "debug bundle": ("{directory}/bundle.tar.gz", ExitCode.OK),
    "cluster set": ("balance off", ExitCode.OK),
    "cluster show": ("", ExitCode.OK),
    "node list": ("", ExitCode.OK),
    "node join": ("{peer}", ExitCode.OK),
    "node label": ("n1 --rack r1 --job-id label", ExitCode.OK),
    "node undrain": ("n1", ExitCode.OK),
    "node drain": ("n1", ExitCode.PRECONDITION),
    "node decommission": ("n1", ExitCode.PRECONDITION),
    "node replace": ("n1 {peer} --dry-run", ExitCode.OK),
    "node remove": ("n1", ExitCode.PRECONDITION),
    "jobs list": ("", ExitCode.OK),
    "jobs list --ended": ("", ExitCode.OK),
    "jobs show": ("label --wait", ExitCode.OK),
    "jobs cancel": ("label", ExitCode.PRECONDITION),
    "shard list": ("", ExitCode.OK),
    "shard locate": ("k", ExitCode.OK),
    "shard split": ("1 --dry-run", ExitCode.OK),
    "shard replicas add": ("1 n1", ExitCode.OK),
    "shard replicas promote": ("1 n1", ExitCode.OK),
    "shard replicas move": ("1 n1 n1", ExitCode.USAGE),
    "shard replicas remove": ("1 n1", ExitCode.PRECONDITION),
    "shard transfer-leader": ("1 --to n1", ExitCode.OK),
    "cluster restart": ("--dry-run --force", ExitCode.OK),
    "cluster upgrade": ("--dry-run --force", ExitCode.OK),
    "auth role create": ("m --read --db 0", ExitCode.OK),
    "auth role grant": ("m --write --db 0", ExitCode.OK),
    "auth role revoke": ("m --write --db 0", ExitCode.OK),
    "auth role show": ("m", ExitCode.OK),
    "auth role list": ("", ExitCode.OK),
    "auth user add": ("ada --role admin --generate-password", ExitCode.OK),
    "auth user grant": ("ada m", ExitCode.OK),
    "auth user revoke": ("ada m", ExitCode.OK),
    "auth user password": ("ada --generate-password", ExitCode.OK),
    "auth user show": ("ada", ExitCode.OK),
    "auth user unload": ("ada reports", ExitCode.OK),
    "auth user list": ("", ExitCode.OK),
    "auth token create": ("ada", ExitCode.OK),
    "auth token list": ("", ExitCode.OK),
    "auth token revoke": ("0123456789ab", ExitCode.OK),
    "auth status": ("", ExitCode.OK),
    "auth whoami": ("", ExitCode.OK),
    "auth disable": ("", ExitCode.OK),
    "auth role delete": ("m", ExitCode.OK),
    "auth user delete": ("ada", ExitCode.OK),
    "auth enable": ("", ExitCode.PRECONDITION),
    "auth login": ("--token-file {directory}/token --profile here", ExitCode.PERMISSION),
}
"""The arguments and the exit code of each command, in the order in which they run. Each code other than 0 is the node's refusal."""
INPUT = {"shell": "get k\n", "txn": '{"then": [{"put": {"key": "k", "value": "t"}}]}'}
NEED_THE_SERVER = ("backup save", "backup restore", "backup schedule", "namespace convert")
WITHOUT_CLUSTER = ("help disk-full", "debug version", "--completion zsh", "auth profile list", "config sample")

ClientOnly = Callable[[list[str], str], tuple[int, str]]


def commands_that_use_a_cluster(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[str]:
    """The full names of `command` and its subcommands, as far as they have the option `--endpoints`."""
    if any(parameter.name == "endpoints" for parameter in command.params):
        yield " ".join(path)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands_that_use_a_cluster(command.get_command(context, name), (*path, name))


def test_no_command_is_missing_here() -> None:
    """A new command with `--endpoints` needs a line in `COMMANDS`."""
    assert sorted(commands_that_use_a_cluster(main)) == sorted(name for name in COMMANDS if "--" not in name)


@pytest.fixture
def fresh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """One node that is in no cluster yet. Its address stands in for 127.0.0.1:7400, which may be taken."""
    cluster = Cluster(tmp_path, nodes=1, settings={"raft.tick_ms": "20ms"})
    (node,) = cluster.nodes
    # Clients are told another name for it than the default address, as on a real host.
    node.settings["listen.advertise"] = f"client=localhost:{node.client_port}"
    monkeypatch.setattr(endpoints, "DEFAULT_ENDPOINT", node.address)
    # The scheduler ends after its first backup, and a failure of that reaches the test.
    monkeypatch.setattr(BackupScheduler, "run", lambda scheduler: [scheduler.back_up()])
    try:
        node.start()
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def client_only(fresh: Cluster, state_home: Path) -> Iterator[ClientOnly]:
    """Runs a command with only the extra `cli`. It takes arguments and input, and returns exit code and output."""
    del state_home
    program = [sys.executable, "-m", client_only_main.__name__, fresh.nodes[0].address]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run_(words: list[str], stdin: str) -> tuple[int, str]:
            print(json.dumps([words, stdin]), file=process.stdin, flush=True)
            return tuple(json.loads(process.stdout.readline()))

        try:
            yield run_
        finally:
            process.kill()


@pytest.mark.slow
def test_every_command_works_at_the_default_address(
    run: Run, client_only: ClientOnly, fresh: Cluster, tmp_path: Path
) -> None:
    """All commands load without the server's packages, and all but those that handle stored records run without them."""
    assert [] == [path for path in ALL if client_only([*path, "--help"], "")[0]]
    assert [] == [line for line in WITHOUT_CLUSTER if client_only(line.split(), "")[0]]
    (tmp_path / "keys.jsonl").write_text('{"key": "imported", "value": "v"}\n')
    (tmp_path / "token").write_text("a token that the cluster does not know")
    values = {"peer": fresh.nodes[0].peer_address, "directory": tmp_path, "long_key": "k" * 70_000}
    wrong = []
    for name, (arguments, code) in COMMANDS.items():
        words = [*name.split(), *shlex.split(arguments.format(**values))]
        actual, output = client_only(words, INPUT.get(name, ""))
        if name in NEED_THE_SERVER:
            assert "the extra [server]" in output
            result = run(*words, catch_exceptions=False)
            actual, output = result.exit_code, result.output
        if actual != code:
            wrong.append(f"{name} ends with {actual}: {output}")
        if name == "lease grant":
            values["lease"] = json.loads(output)["lease"]
    assert not wrong, "\n".join(wrong)
