"""A planned restart is shown as maintenance, a fault never is, and neither looks safe for stopping another node."""

import errno
from collections.abc import Callable

import pytest

from raftcache.catalog.jobs import DrainSpec
from raftcache.clock import NS_PER_MS
from raftcache.model.ids import NodeId
from raftcache.node.admin.model import ClusterInfo
from raftcache.node.outages import DOWN_SECONDS, OutageReporter
from raftcache.node.topology.restarts import RESTART_MS_MAX, RETURN_TICKS
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessCluster, InProcessNode, administer
from tests.framework.nodes.metadata import cluster_info


def status(nodes: InProcessCluster) -> ClusterInfo:
    return cluster_info(nodes[1].engine.metadata, {node.node: node.server.status() for node in nodes if node.server})


def verdict(nodes: InProcessCluster) -> tuple[str, int, list[str]]:
    """Returns how the cluster is shown, its failure tolerance, and each node's phase of maintenance."""
    info = status(nodes)
    shown = "healthy" if info.healthy else "maintenance" if info.maintenance else "unhealthy"
    return shown, info.failure_tolerance, [node.maintenance for node in info.nodes]


def settled_cluster() -> InProcessCluster:
    nodes = InProcessCluster(3)
    for shard in (CATALOG, SHARD):
        nodes.make_leader(nodes[1], shard)
    nodes.until(lambda: not any(node.engine.topology.restarts.is_starting for node in nodes), "the nodes to settle")
    return nodes


def announce(nodes: InProcessCluster, node: InProcessNode) -> None:
    done: list[None] = []
    node.engine.topology.restarts.announce_shutdown(done.append)
    nodes.run()
    assert [None] == done


def shut_down(nodes: InProcessCluster, node: InProcessNode) -> None:
    announce(nodes, node)
    node.stop()
    nodes.tick()


def return_in_need_of_a_snapshot(nodes: InProcessCluster) -> None:
    """Starts the stopped third node after the log was compacted. Its snapshot is held back."""
    nodes.tick(25)
    nodes.put(nodes[1], b"k")
    nodes[1].engine.storage.checkpointer.begin(nodes[1].replica())
    nodes.until(lambda: nodes[1].replica().log.start_index >= nodes[1].replica().raft.commit, "the compaction")
    nodes.hold_snapshots = True
    nodes[3].start()
    nodes.until(lambda: bool(nodes.held_snapshots), "the snapshot")
    nodes.tick(RETURN_TICKS)


def send_held_snapshots(nodes: InProcessCluster) -> None:
    nodes.hold_snapshots = False
    while nodes.held_snapshots:
        nodes.held_snapshots.pop()()


def let_time_pass(nodes: InProcessCluster, ms: int) -> None:
    for node in nodes:
        node.clock.advance_ns(ms * NS_PER_MS)


def test_each_phase_of_a_restart_is_maintenance_without_tolerance() -> None:
    """From SIGTERM until the node has caught up, the cluster is neither unhealthy nor healthy."""
    nodes = settled_cluster()
    announce(nodes, nodes[3])
    assert ("maintenance", 0, ["", "", "stopping"]) == verdict(nodes)
    nodes[3].stop()
    assert ("maintenance", 0, ["", "", "stopped"]) == verdict(nodes)
    (finding,) = status(nodes).findings
    assert ("node_down", "problem", True) == (finding.code, finding.severity, finding.planned)
    assert "node n3 (3) was shut down for maintenance, and is expected back within 10m" == finding.text
    assert finding.advice.startswith("do not stop any other node")
    return_in_need_of_a_snapshot(nodes)
    assert ("maintenance", 0, ["", "", "starting"]) == verdict(nodes)
    send_held_snapshots(nodes)
    nodes.until(lambda: verdict(nodes)[0] != "maintenance", "the node to catch up")
    assert ("healthy", 1, ["", "", ""]) == verdict(nodes)


def test_crash_is_a_fault_even_of_a_drained_node() -> None:
    """Only the node's own announcement makes its absence planned."""
    nodes = settled_cluster()
    administer(nodes, nodes[1].administration.jobs.submit(DrainSpec((NodeId(3),))))
    nodes[3].kill()
    assert ("unhealthy", 0, ["", "", ""]) == verdict(nodes)


@pytest.mark.parametrize("end", [lambda nodes: nodes[3].kill(), lambda nodes: shut_down(nodes, nodes[3])])
def test_node_that_goes_away_again_before_it_has_caught_up_has_failed(end: Callable[[InProcessCluster], None]) -> None:
    """Neither a new release that crashes nor a loop of restarts is covered by the first announcement."""
    nodes = settled_cluster()
    shut_down(nodes, nodes[3])
    return_in_need_of_a_snapshot(nodes)
    end(nodes)
    nodes.tick()
    assert ("unhealthy", 0, ["", "", ""]) == verdict(nodes)


def test_node_that_crashes_after_its_return_is_logged_as_down() -> None:
    """Its announcement is still recent, but no longer suppresses the event."""
    nodes = settled_cluster()
    reporter = OutageReporter(nodes[1].server)
    shut_down(nodes, nodes[3])
    nodes[3].start()
    nodes.tick(RETURN_TICKS)
    nodes[3].kill()
    nodes.tick()
    for _ in range(2 * DOWN_SECONDS):
        reporter.tick()
    assert 1 == len(nodes[1].observer.of("node_down"))


def test_second_restart_is_planned_and_a_later_crash_is_not() -> None:
    """An announcement covers exactly one absence."""
    nodes = settled_cluster()
    for _ in range(2):
        shut_down(nodes, nodes[3])
        assert "maintenance" == verdict(nodes)[0]
        nodes[3].start()
        nodes.until(lambda: not nodes[3].engine.topology.restarts.is_starting, "the node to catch up")
    nodes[3].kill()
    nodes.tick()
    assert "unhealthy" == verdict(nodes)[0]


@pytest.mark.parametrize(
    ("heal_after", "drained", "limit_ms"),
    [("1m", False, 60_000), ("1h", False, RESTART_MS_MAX), ("1h", True, 3_600_000)],
)
def test_absence_that_lasts_too_long_is_a_fault(heal_after: str, drained: bool, limit_ms: int) -> None:
    """Only a drained node may stay away for more than ten minutes, and none for more than `heal.after`."""
    nodes = settled_cluster()
    administer(nodes, nodes[1].administration.change_setting("heal.after", heal_after))
    if drained:
        administer(nodes, nodes[1].administration.jobs.submit(DrainSpec((NodeId(3),))))
    reporter = OutageReporter(nodes[1].server)
    shut_down(nodes, nodes[3])
    let_time_pass(nodes, limit_ms - 1000)
    for _ in range(2 * DOWN_SECONDS):
        reporter.tick()
    assert ("maintenance", []) == (verdict(nodes)[0], nodes[1].observer.of("node_down"))
    let_time_pass(nodes, 1000)
    reporter.tick()
    assert ("unhealthy", 1) == (verdict(nodes)[0], len(nodes[1].observer.of("node_down")))
    assert "does not respond; it was shut down more than" in status(nodes).problems[0]
    assert status(nodes).findings[0].advice.startswith("start the node")


@pytest.mark.parametrize("second", [lambda nodes: nodes[2].kill(), lambda nodes: shut_down(nodes, nodes[2])])
def test_nothing_is_planned_without_a_quorum(second: Callable[[InProcessCluster], None]) -> None:
    """The advice is then to start the nodes, even if both were stopped on purpose."""
    nodes = settled_cluster()
    shut_down(nodes, nodes[3])
    second(nodes)
    assert ("unhealthy", -1, ["", "", ""]) == verdict(nodes)
    assert not any(finding.planned for finding in status(nodes).findings)


def test_another_problem_during_maintenance_is_a_fault() -> None:
    """The restart is still marked as planned, but the cluster is unhealthy."""
    nodes = settled_cluster()
    shut_down(nodes, nodes[3])
    nodes[2].disk_free = 0
    nodes.until(lambda: "disk_full" in [each.code for each in status(nodes).findings], "the full disk")
    assert ("unhealthy", 0, ["", "", "stopped"]) == verdict(nodes)


def test_returning_node_that_cannot_get_its_snapshot_is_a_fault() -> None:
    """Waiting would not help it."""
    nodes = settled_cluster()
    shut_down(nodes, nodes[3])
    return_in_need_of_a_snapshot(nodes)
    nodes[3].disk.inject("create", errno.ENOSPC, path_part="/snapshot-", times=1 << 30)
    send_held_snapshots(nodes)
    nodes.tick()
    assert "unhealthy" == verdict(nodes)[0]


def test_full_disk_of_the_restarting_node_is_a_fault() -> None:
    """The announcement covers only the normal effects of a restart."""
    nodes = settled_cluster()
    announce(nodes, nodes[3])
    nodes[3].disk_free = 0
    nodes.until(lambda: "disk_full" in [each.code for each in status(nodes).findings], "the full disk")
    assert [False] == [each.planned for each in status(nodes).findings if each.code == "disk_full"]


def test_node_that_returns_without_its_data_is_a_fault() -> None:
    """Its peers find another node at its address, so waiting would not bring it back."""
    nodes = settled_cluster()
    shut_down(nodes, nodes[3])
    statuses = {node.node: node.server.status() for node in nodes if node.server}
    statuses[NodeId(1)].displaced_peers.append(NodeId(3))
    assert not cluster_info(nodes[1].engine.metadata, statuses).maintenance


@pytest.mark.parametrize(("peers", "planned"), [([3], True), ([2, 3], False)])
def test_missing_link_is_planned_only_if_it_leads_to_the_restarting_node(peers: list[int], planned: bool) -> None:
    """A broken link between two other nodes is not hidden by it."""
    nodes = settled_cluster()
    announce(nodes, nodes[3])
    statuses = {node.node: node.server.status() for node in nodes}
    statuses[NodeId(1)].unreachable_peers = [NodeId(peer) for peer in peers]
    findings = cluster_info(nodes[1].engine.metadata, statuses).findings
    assert [planned] == [each.planned for each in findings if each.code == "link_down"]


def test_shard_without_a_leader_is_a_fault_once_the_node_has_stopped() -> None:
    """Only the transfer of a leadership during the shutdown is planned."""
    nodes = settled_cluster()
    shut_down(nodes, nodes[1])
    statuses = {node.node: node.server.status() for node in nodes if node.server}
    findings = cluster_info(nodes[2].engine.metadata, statuses).findings
    assert {("node_down", True), ("no_leader", False)} == {(each.code, each.planned) for each in findings}
