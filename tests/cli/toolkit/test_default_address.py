"""Every command finds a real node at the default address, without `--endpoints` and without a development cluster."""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from raftcache.cli import main
from raftcache.cli.toolkit import endpoints
from raftcache.cli.toolkit.exits import Exit
from tests.cli.conftest import Run
from tests.framework.processes.cluster import Cluster

COMMANDS: dict[str, tuple[str, Exit]] = {
    "init": ("--peers {peer} --shards 1", Exit.OK),
    "backup save": ("{directory}/backups", Exit.OK),
    "backup restore": ("{directory}/backups", Exit.OK),
    "put": ("k v", Exit.OK),
    "get": ("k", Exit.OK),
    "cas": ("k v w", Exit.OK),
    "append": ("k x", Exit.OK),
    "incr": ("n", Exit.OK),
    "touch": ("k 1h", Exit.OK),
    "ttl": ("k", Exit.OK),
    "persist": ("k", Exit.OK),
    "scan": ("", Exit.OK),
    "random-key": ("", Exit.OK),
    "export": ("", Exit.OK),
    "import": ("{directory}/keys.jsonl", Exit.OK),
    "txn": ("", Exit.OK),
    "shell": ("", Exit.OK),
    "del": ("k", Exit.OK),
    "del-range": ("--all", Exit.OK),
    "lease grant": ("k --ttl 1h -o json", Exit.OK),
    "lease show": ("{lease}", Exit.OK),
    "lease keep-alive": ("{lease} --once", Exit.OK),
    "lease revoke": ("{lease}", Exit.OK),
    "lock": ("door -- true", Exit.OK),
    "bench": ("--clients 1 --keys 10 --duration 100ms", Exit.OK),
    "watch": ("{long_key}", Exit.USAGE),
    "namespace create": ("pages", Exit.OK),
    "namespace set": ("pages --max-keys 100", Exit.OK),
    "namespace show": ("pages", Exit.OK),
    "namespace list": ("", Exit.OK),
    "namespace drop": ("pages --yes", Exit.OK),
    "status": ("", Exit.OK),
    "events": ("", Exit.OK),
    "doctor": ("", Exit.OK),
    "support bundle": ("{directory}/bundle.tar.gz", Exit.OK),
    "cluster set": ("balance off", Exit.OK),
    "node list": ("", Exit.OK),
    "node join": ("{peer}", Exit.OK),
    "node label": ("n1 --rack r1 --op-id label", Exit.OK),
    "node undrain": ("n1", Exit.OK),
    "node drain": ("n1", Exit.PRECONDITION),
    "node decommission": ("n1", Exit.PRECONDITION),
    "node replace": ("n1 {peer} --dry-run", Exit.OK),
    "node remove": ("n1", Exit.PRECONDITION),
    "ops list": ("", Exit.OK),
    "ops history": ("", Exit.OK),
    "ops show": ("label --wait", Exit.OK),
    "ops cancel": ("label", Exit.PRECONDITION),
    "shard list": ("", Exit.OK),
    "shard locate": ("k", Exit.OK),
    "shard replicas add": ("1 n1", Exit.OK),
    "shard replicas promote": ("1 n1", Exit.OK),
    "shard replicas move": ("1 n1 n1", Exit.USAGE),
    "shard replicas remove": ("1 n1", Exit.PRECONDITION),
    "leader transfer": ("1 --to n1", Exit.OK),
    "restart": ("--dry-run --force", Exit.OK),
    "upgrade": ("--dry-run --force", Exit.OK),
}
"""The arguments and the exit code of each command, in the order in which they run. Each code other than 0 is the node's refusal."""
INPUT = {"shell": "get k\n", "txn": '{"then": [{"put": {"key": "k", "value": "t"}}]}'}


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
    assert sorted(commands_that_use_a_cluster(main)) == sorted(COMMANDS)


@pytest.fixture
def fresh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """One node that is in no cluster yet. Its address stands in for 127.0.0.1:7400, which may be taken."""
    cluster = Cluster(tmp_path, nodes=1, settings={"raft.tick_ms": "20ms"})
    (node,) = cluster.nodes
    # Clients are told another name for it than the default address, as on a real host.
    node.settings["listen.advertise_client"] = f"localhost:{node.client_port}"
    monkeypatch.setattr(endpoints, "DEFAULT_ENDPOINT", node.address)
    try:
        node.start()
        yield cluster
    finally:
        cluster.close()


@pytest.mark.slow
def test_every_command_works_at_the_default_address(run: Run, fresh: Cluster, tmp_path: Path) -> None:
    """Some commands add the nodes' own addresses to the default one."""
    (tmp_path / "keys.jsonl").write_text('{"key": "imported", "value": "v"}\n')
    values = {"peer": fresh.nodes[0].peer_address, "directory": tmp_path, "long_key": "k" * 1000}
    wrong = []
    for name, (arguments, code) in COMMANDS.items():
        result = run(*name.split(), *shlex.split(arguments.format(**values)), input=INPUT.get(name, ""))
        if result.exit_code != code:
            wrong.append(f"{name} ends with {result.exit_code}: {result.output} {result.exception!r}")
        if name == "lease grant":
            values["lease"] = json.loads(result.stdout)["lease"]
    assert not wrong, "\n".join(wrong)
