"""Commands that are given several endpoints, of which the first is far away, or is partitioned from the other nodes."""

from collections.abc import Iterator

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.client.transport import reconnect
from raftcache.errors import DeadlineExpired, RaftCacheError, Unavailable
from raftcache.toolkit import admin_client as admin_module
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import Target
from tests.framework.cli.fake_admin import FakeAdmin, small_cluster
from tests.framework.cli.shell import Run

NO_MAJORITY = DeadlineExpired("the catalog (shard 0) did not respond in time")


def view_of_a_minority(*alive: str) -> admin_pb2.GetClusterResponse:
    """The cluster as a node sees it that reaches only the named nodes, and no majority of some shard."""
    cluster = small_cluster()
    cluster.healthy, cluster.failure_tolerance = False, -1
    for node in cluster.nodes:
        node.alive = node.name in alive
    return cluster


@pytest.fixture
def cut_off() -> Iterator[FakeAdmin]:
    """A node that reaches no other, and can change nothing."""
    with FakeAdmin() as server:
        server.clusters, server.error = [view_of_a_minority("n1")], NO_MAJORITY
        yield server


def test_status_shows_the_view_of_the_majority(run: Run, cut_off: FakeAdmin, admin: FakeAdmin) -> None:
    """The view of the node that is cut off would send the operator to `raftcache debug recover`."""
    result = run("status", "--endpoints", f"{cut_off.address},{admin.address}")
    assert (ExitCode.OK, False) == (result.exit_code, "a shard is unavailable" in result.stdout)


def test_status_shows_the_widest_view_if_a_majority_is_lost(run: Run, cut_off: FakeAdmin, admin: FakeAdmin) -> None:
    """An endpoint that is down does not hide the responses of the others."""
    admin.clusters = [view_of_a_minority("n2", "n3")]
    result = run("status", "--endpoints", f"{cut_off.address},{admin.address},127.0.0.1:9")
    assert ExitCode.UNHEALTHY == result.exit_code
    assert ["n1"] == [line.split()[0] for line in result.stdout.splitlines() if " DOWN " in line]


def test_status_names_the_nodes_that_it_has_not_asked(run: Run, cut_off: FakeAdmin) -> None:
    """With one endpoint, a lost majority and a partition look the same."""
    assert "--endpoints 127.0.0.1:7410,127.0.0.1:7420" in run("status", "--endpoints", cut_off.address).stderr


@pytest.mark.parametrize("command", ["cluster set balance off", "shard transfer-leader 1", "node remove n3"])
def test_a_change_goes_to_the_majority(run: Run, cut_off: FakeAdmin, admin: FakeAdmin, command: str) -> None:
    """No time is spent on waiting for the node that is cut off."""
    result = run(*command.split(), "--endpoints", f"{cut_off.address},{admin.address}")
    assert (ExitCode.OK, [], True) == (result.exit_code, cut_off.changes, bool(admin.changes))


def test_a_node_that_is_cut_off_is_not_asked_for_its_old_copy(run: Run, cut_off: FakeAdmin, admin: FakeAdmin) -> None:
    """It would respond at once, from its own copy of the cluster metadata."""
    cut_off.error = None
    result = run("shard", "locate", "k", "--endpoints", f"{cut_off.address},{admin.address}")
    assert (ExitCode.OK, []) == (result.exit_code, cut_off.changes)


@pytest.mark.parametrize("refusal", [NO_MAJORITY, Unavailable("the node is shutting down")])
def test_a_change_avoids_a_node_that_is_cut_off_after_the_status(
    run: Run, cut_off: FakeAdmin, admin: FakeAdmin, refusal: RaftCacheError
) -> None:
    """Its refusal is definite, so the next endpoint may be asked."""
    cut_off.clusters, cut_off.error = [small_cluster()], refusal
    result = run("cluster", "set", "balance", "off", "--endpoints", f"{cut_off.address},{admin.address}")
    assert (ExitCode.OK, 1, 1) == (result.exit_code, len(cut_off.changes), len(admin.changes))


def test_a_wait_leaves_a_node_that_is_cut_off_meanwhile(
    run: Run, cut_off: FakeAdmin, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In that node's copy of the cluster metadata the job would never end."""
    monkeypatch.setattr(admin_module, "ENDPOINT_CHOICE_SECONDS", 0.0, raising=False)
    cut_off.clusters, cut_off.error = [small_cluster(), small_cluster(), view_of_a_minority("n1")], None
    cut_off.job, admin.job = admin_pb2.Job(id=7, state="running"), admin_pb2.Job(id=7, state="done")
    result = run("jobs", "show", "7", "--wait", "--timeout", "5s", "--endpoints", f"{cut_off.address},{admin.address}")
    assert ExitCode.OK == result.exit_code, result.output


def test_a_distant_node_is_waited_for_if_the_others_are_down(admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    """Connecting to it takes longer than a call waits while it has other endpoints to try."""
    monkeypatch.setattr(reconnect, "FAILOVER_DELAY_SECONDS", -1.0)
    target = Target((admin.address, "127.0.0.1:9"), "--endpoints", 60)
    with admin_module.AdminClient(target) as client:
        assert client.cluster().healthy
    with admin_module.AdminClient(target) as client:
        client.send(admin_pb2.ChangeSettingRequest(name="balance", value="off"))
    assert 1 == len(admin.changes)
