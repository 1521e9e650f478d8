"""What the Python client and the commands make of a namespace that a running migration has sealed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcache import Client, ReadOnly, ops
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import Target
from tests.framework.cli.shell import Shell

pytestmark = pytest.mark.slow


@pytest.fixture
def client(cluster: Shell) -> Iterator[Client]:
    """A client of the namespace `sealed`, which has the key `k`."""
    cluster("namespace", "create", "sealed")
    endpoints = [node["client"] for node in cluster.nodes("default").values()]
    with (
        AdminClient(Target(tuple(endpoints), "the test", 30)) as admin,
        Client(endpoints, namespace="sealed") as client,
    ):
        client.put("k", b"1")
        run = NamespaceCommands(admin, "").run_with_retries
        assert [1] == run([[b"MIGRATION", b"SEAL", b"id", b"sealed"]])
        yield client
        run([[b"MIGRATION", b"RELEASE", b"id"]])
    cluster("namespace", "drop", "sealed", "--yes")


def test_the_client_raises_its_own_error_without_a_retry(client: Client) -> None:
    """A transaction that only reads is served."""
    for write in (
        lambda: client.put("k", b"2"),
        lambda: client.touch("k", 1),
        lambda: client.txn(then=[ops.delete("k")]),
        lambda: client.delete_range(prefix="k"),
        lambda: client.grant_lease("k", 10),
    ):
        with pytest.raises(ReadOnly) as refusal:
            write()
        assert 1 == refusal.value.attempts
    with client.pipeline() as pipeline, pytest.raises(ReadOnly):
        pipeline.put("k", b"2").result()
    results = client.batch([ops.put("k", b"2"), ops.put("l", b"2")], return_exceptions=True)
    assert [ReadOnly, ReadOnly] == list(map(type, results))
    assert client.txn(then=[ops.get("k")]).succeeded
    assert b"1" == client.get("k").value


def test_the_commands_say_what_to_stop(cluster: Shell, client: Client, tmp_path: Path) -> None:
    """A backup can be saved, and restored under another name, which is not sealed."""
    cluster("backup", "save", str(tmp_path))
    restore = ("backup", "restore", str(tmp_path), "--namespace", "sealed", "--yes")
    for command in (
        ("put", "k", "2", "--namespace", "sealed"),
        ("namespace", "drop", "sealed", "--yes"),
        ("namespace", "convert", "sealed", "--pinned"),
        restore,
    ):
        result = cluster.run(*command)
        assert (ExitCode.PRECONDITION, True) == (result.exit_code, "stop that command" in result.output), result.output
    cluster(*restore, "--into", "unsealed")
    cluster("put", "k", "2", "--namespace", "unsealed")
    cluster("namespace", "drop", "unsealed", "--yes")
    assert b"1" == client.get("k").value
    assert b"sealed." not in cluster("namespace", "list")
