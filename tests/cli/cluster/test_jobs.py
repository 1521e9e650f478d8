"""`raftcache jobs` and the `node` commands that submit jobs, against nodes in this process."""

import json
import sys
from typing import Any

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.authorizer import standalone_authorizer
from raftcache.auth.login import Login
from raftcache.auth.table import AuthTable
from raftcache.backup.loader import RecordLoader
from raftcache.catalog.restore import RestoreSpec, RestoreStage
from raftcache.cli.cluster import job_view
from raftcache.client.flows.failure import CallFailure
from raftcache.errors import DeadlineExpired
from raftcache.gateway.grpc.admin.service import SERVICE, admin_methods
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.progress import TransferProgress
from tests.framework.cli.shell import Run
from tests.framework.gateway.memory_node import MemoryNode
from tests.framework.nodes.cluster import InProcessCluster, administer
from tests.framework.nodes.job_cluster import ASKED, cluster


@pytest.fixture
def nodes(run: Run, monkeypatch: pytest.MonkeyPatch) -> InProcessCluster:
    """Commands reach the fifth node's admin service. A tick passes with each call."""
    nodes = cluster()
    methods = admin_methods(nodes[ASKED].administration, MemoryNode().gateway())

    caller = AdminCaller(standalone_authorizer(), Login("nowhere"), "test")

    def ask(_: AdminClient, endpoint: str, request: Any, *rest: Any) -> Any:
        name = type(request).__name__.removesuffix("Request")
        nodes.tick()
        method = methods[f"/{SERVICE}/{name}"]
        return administer(nodes, method._run(request, *[caller] * method._takes_caller))

    monkeypatch.setattr(AdminClient, "_call", ask)
    monkeypatch.setattr(job_view, "POLL_SECONDS", 0)
    monkeypatch.setenv("RAFTCACHE_ENDPOINTS", "127.0.0.1:1")
    return nodes


@pytest.mark.slow
def test_a_host_is_decommissioned_through_one_of_its_own_nodes(run: Run, nodes: InProcessCluster) -> None:
    """A decommissioned node reports the end of its own job although it has left the cluster."""
    assert "replicas to move: 2 (dry run" in run("node", "decommission", "h", "--dry-run", "--wait").stdout
    result = run("node", "decommission", "h", "--wait")
    assert (ExitCode.OK, "job 2: decommission n2, n5; replicas to move: 2\ndone\n") == (result.exit_code, result.stdout)
    assert "job 2: 0/2 waits for the replicas of shards 0-1 to move\n" in result.stderr
    assert {1, 3, 4} == nodes[1].engine.metadata.nodes.keys()


@pytest.mark.slow
def test_a_command_with_a_job_id_succeeds_again_when_its_node_is_gone(run: Run, nodes: InProcessCluster) -> None:
    """With a job id, a repeated command succeeds after its node has left; without one, the unknown name is an error."""
    for _ in range(2):
        result = run("node", "decommission", "n4", "--job-id", "t-7", "--reason", "old", "--wait", "-o", "json")
        assert ["2"] == json.loads(result.stdout)["jobs"]
    assert ExitCode.NOT_FOUND == run("node", "decommission", "n4").exit_code
    last = json.loads(run("jobs", "list", "--ended", "-o", "json").stdout)["jobs"][-1]
    assert ("decommission n4", "done", "old") == (last["what"], last["state"], last["reason"])


@pytest.mark.slow
def test_a_stuck_job_is_shown_and_cancelled(run: Run, nodes: InProcessCluster) -> None:
    """A command that waits for the job then reports that it is not done."""
    nodes.hold_snapshots = True
    result = run("shard", "replicas", "move", "1", "n3", "n4", "--wait", "--timeout", "50ms")
    assert (ExitCode.UNAVAILABLE, True) == (result.exit_code, "raftcache jobs cancel 2" in result.stderr)
    nodes.until(lambda: bool(nodes.held_snapshots), "the learner")
    assert "can be cancelled" in run("jobs", "cancel", "2", "--dry-run").stdout
    assert "move shard 1 from n3 to n4" in run("jobs", "list").stdout
    assert "to receive its first snapshot" in run("jobs", "show", "2").stdout
    assert "is cancelled" in run("jobs", "cancel", "2", "--wait").stdout
    assert ExitCode.FAILURE == run("jobs", "show", "2", "--wait").exit_code
    assert ExitCode.NOT_FOUND == run("jobs", "cancel", "9").exit_code


@pytest.mark.slow
@pytest.mark.parametrize(("host", "names"), [("g", ["a"]), ("g", ["a", "b"]), ("h", ["a", "n4", "n2"])])
def test_a_host_is_replaced_by_any_host_and_the_command_may_be_repeated(
    run: Run, nodes: InProcessCluster, host: str, names: list[str]
) -> None:
    """A replacement can be repeated after its empty node has left, when its label may also match the fresh nodes."""
    fresh = [nodes.add() for _ in names]
    for each, name in zip(fresh, names, strict=True):
        each.crash()
        each.name, each.labels = name, {"host": host}
        each.start()
    fresh[0].server.siblings = {each.name: each.address for each in fresh[1:]}
    run("node", "label", "n5", "--host", "")
    run("node", "label", "n4", "--host", "h")
    run("cluster", "set", "jobs.moves-max", "0")
    command = ("node", "replace", "h", fresh[0].address, "--force", "--job-id", "t")
    assert 2 == run(*command).stdout.count("replicas to move")
    nodes.until(lambda: 4 not in nodes[ASKED].engine.metadata.nodes, "the empty node to leave")
    assert "(running already)" in run(*command).stdout
    run("cluster", "set", "jobs.moves-max", "8")
    assert ExitCode.OK == run(*command[:-2], "--wait").exit_code
    assert {1, 3, 5, *(each.node for each in fresh)} == fresh[-1].engine.metadata.nodes.keys()


@pytest.mark.slow
def test_a_terminal_gets_a_bar(run: Run, nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a terminal, a job's progress is a bar on one line."""
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda stream: stream is sys.stderr)
    run("cluster", "set", "jobs.moves-max", "1")
    told = run("node", "replace", "n3", nodes[4].address, "--force", "--wait").stderr
    assert (True, False) == ("\rjob 2 [##########----------] 1/2 " in told, "\n" in told)


@pytest.mark.slow
def test_labels_and_states_are_listed(run: Run, nodes: InProcessCluster) -> None:
    """A name that is a node's and another node's host is refused."""
    run("node", "drain", "h", "--wait")
    run("node", "label", "n5", "--zone", "z", "--host", "n1")
    row = run("node", "list").stdout.splitlines()[-1].split()
    assert ("up,drained", "zone=z,host=n1") == (row[2], row[-1])
    assert ExitCode.USAGE == run("node", "drain", "n1").exit_code


def test_a_change_waits_for_the_catalog_as_long_as_the_timeout_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says that --timeout allows more time."""
    expired = CallFailure(DeadlineExpired("no leader"), definite=True, retryable=True)
    responses = [expired, expired, admin_pb2.DropNamespaceResponse(description="dropped")]
    monkeypatch.setattr(AdminClient, "_call", lambda *_: responses.pop(0))
    with AdminClient(Target(("a:1",), "--endpoint", 1)) as hurried, pytest.raises(DeadlineExpired):
        hurried.send(admin_pb2.DropNamespaceRequest(name="pages"))
    with AdminClient(Target(("a:1",), "--endpoint", 600)) as patient:
        assert "dropped" == patient.send(admin_pb2.DropNamespaceRequest(name="pages")).description


@pytest.mark.slow
def test_wait_for_a_replica_count_fails_if_hosts_are_too_few(nodes: InProcessCluster, run: Run) -> None:
    """`--wait` reports no success while the shards have fewer replicas than were asked for."""
    result = run("cluster", "set", "replicas", "7", "--wait")
    assert (ExitCode.PRECONDITION, True) == (result.exit_code, "fewer than 7 replicas" in result.stderr)
    assert 0 == run("cluster", "set", "replicas", "3", "--wait").exit_code


@pytest.mark.slow
def test_a_replacement_in_another_zone_needs_yes(run: Run, nodes: InProcessCluster) -> None:
    """The first labels, a replacement within the zone and a repeated command cost nothing."""
    for name, zone in {"n1": "a", "n2": "b", "n3": "c", "n4": "a"}.items():
        assert ExitCode.OK == run("node", "label", name, "--zone", zone).exit_code
    nodes.hold_snapshots = True
    assert "survive" not in run("node", "replace", "n1", nodes[4].address, "--force", "--dry-run").stderr
    command = ("node", "replace", "n3", nodes[4].address, "--force")
    refused = run(*command)
    assert (ExitCode.PRECONDITION, True) == (refused.exit_code, "failure of zone a" in refused.stderr)
    assert "replicas to move" in run(*command, "--yes").stdout
    assert "already" in run(*command).stdout


def test_the_job_of_a_restore_follows_its_transfer(run: Run, nodes: InProcessCluster) -> None:
    """Each new percentage of the transfer is reported once, and `jobs show` prints the last."""
    admin = nodes[ASKED].administration
    administer(nodes, admin.jobs.submit(RestoreSpec(7, 1, RestoreStage.LOADING)))
    administer(nodes, admin.backups.begin_restore(7, revision=1, saved_ms=1, auth=AuthTable()))
    progress, epoch = TransferProgress("restoring", 1000), nodes[ASKED].engine.metadata.epoch
    target = Target(("127.0.0.1:1",), "a test", timeout=60)
    progress.on_percent = RecordLoader(target=target, cluster=1, backup=7, numbers={}).report_progress
    for records in (200, 1, 219):
        progress.advance(records=records)
    assert epoch + 2 == nodes[ASKED].engine.metadata.epoch
    assert "progress   42%" in run("jobs", "show", "2").stdout
