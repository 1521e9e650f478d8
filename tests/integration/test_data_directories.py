"""Data directories of a cluster that come back: at other addresses, and from a copy."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

import raftcache
from raftcache.admin.v1 import admin_pb2
from tests.framework.processes.cluster import Cluster, Node, running, wait_until
from tests.framework.processes.ports import free_ports


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with one key."""
    cluster = Cluster(tmp_path_factory.mktemp("directories"), shards=1)
    try:
        cluster.start()
        with raftcache.Client(cluster.nodes[0].address, timeout=60) as client:
            client.put("k", b"v")
        yield cluster
    finally:
        cluster.close()


def healthy(cluster: Cluster) -> bool:
    try:
        return cluster.info().healthy
    except grpc.RpcError:
        return False


@pytest.mark.slow
def test_nodes_that_all_moved_at_once_are_told_their_new_addresses(cluster: Cluster) -> None:
    """After all nodes have moved, running `node join` on one of them for each of the others reunites the cluster."""
    first, *others = cluster.nodes
    for node in cluster.nodes:
        node.stop()
        node.client_port, node.peer_port, node.admin_port = free_ports(3)
    for node in cluster.nodes:
        node.start(wait=False)
    for node in cluster.nodes:
        node.wait_ready()
    for node in others:
        cluster.admin(first).JoinNode(admin_pb2.JoinNodeRequest(peer_address=node.peer_address), timeout=60)
    addresses = {node.peer_address for node in cluster.nodes}
    wait_until(
        lambda: healthy(cluster) and addresses == {node.peer_address for node in cluster.info().nodes},
        "the cluster to be healthy, and to know its addresses",
    )
    with raftcache.Client(first.address, timeout=60) as client:
        found = client.get("k")
        assert found is not None
        assert b"v" == found.value


def until_replaced(cluster: Cluster, node: Node, old: int) -> None:
    """Until the node is a full member under a new id, has the key, and has deleted its quarantined files."""

    def replaced() -> bool:
        return healthy(cluster) and old not in {each.node for each in cluster.info().nodes}

    wait_until(replaced, "the node to be replaced")
    assert {"n1": 2, "n2": 2, "n3": 2} == {
        each.name: each.replicas + each.catalog_voter for each in cluster.info().nodes
    }
    with raftcache.Client(node.address, timeout=60) as client:
        assert client.get("k") is not None
    wait_until(lambda: not list(node.data.glob("quarantine/*")), "the old data to be deleted")


@pytest.mark.slow
def test_node_that_is_put_back_from_a_copy_is_replaced(cluster: Cluster, tmp_path: Path) -> None:
    """A node restored from a copy exits, `status` says why, and its next start makes it a new node that the others fill."""
    node = cluster.nodes[1]
    old = cluster.node_id(node)
    node.stop()
    shutil.copytree(node.data, tmp_path / "copy")
    cluster.restart(node)
    wait_until(lambda: healthy(cluster), "the cluster to know the node's newest boot id")
    node.kill()
    shutil.rmtree(node.data)
    shutil.copytree(tmp_path / "copy", node.data)
    node.start(wait=False)
    wait_until(lambda: not node.running, "the restored node to end")
    assert "an old copy" in str(node.events("node_fatal")[-1]["reason"])
    wait_until(
        lambda: any("old copy" in problem for problem in cluster.info().problems), "status to say that it is refused"
    )
    node.start()
    until_replaced(cluster, node, old)
    assert "an old copy" in str(node.events("data_quarantined")[-1]["reason"])


@pytest.mark.slow
def test_young_copy_is_refused_by_peers_that_were_killed_too(cluster: Cluster, tmp_path: Path) -> None:
    """The copy lacks only the last writes of the same boot, and all nodes are killed right after those."""
    node = cluster.nodes[1]
    wait_until(lambda: healthy(cluster), "the cluster to be healthy")
    old = cluster.node_id(node)
    node.pause()
    shutil.copytree(node.data, tmp_path / "copy")
    node.resume()
    with raftcache.Client(cluster.nodes[0].address, timeout=60) as client:
        for _ in range(75):
            client.put("k", b"v")
    wait_until(cluster.caught_up, "the node to have acknowledged the writes")
    for each in cluster.nodes:
        each.kill()
    shutil.rmtree(node.data)
    shutil.copytree(tmp_path / "copy", node.data)
    cluster.restart(cluster.nodes[0], cluster.nodes[2])
    node.start(wait=False)
    wait_until(lambda: not node.running, "the restored node to end")
    assert "an old copy" in str(node.events("node_fatal")[-1]["reason"])
    node.start()
    until_replaced(cluster, node, old)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lost", ["log/hard_state.*", pytest.param("log", marks=pytest.mark.long), pytest.param("*", marks=pytest.mark.long)]
)
def test_node_that_lost_its_votes_is_replaced(cluster: Cluster, lost: str) -> None:
    """A node that lost both copies of its hard state, its log or its disk is replaced after one start."""
    node = cluster.nodes[2]
    old = cluster.node_id(node)
    node.kill()
    for path in list(node.data.glob(lost)):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    node.start()
    until_replaced(cluster, node, old)


@pytest.mark.long
def test_clone_does_no_harm_to_its_original(cluster: Cluster) -> None:
    """A clone exits, restarts outside the cluster and keeps its data, while the original stays a member."""
    original, clone = cluster.nodes[1], cluster.add_node()
    members = {each.node: each.peer_address for each in cluster.info().nodes}
    original.stop()
    shutil.copytree(original.data, clone.data)
    cluster.restart(original)
    wait_until(lambda: healthy(cluster), "the original to be back")
    clone.name = original.name
    clone.start(wait=False)
    wait_until(lambda: not clone.running, "the clone to end")
    clone.start()
    wait_until(lambda: healthy(cluster), "the cluster to be healthy")
    assert members == {each.node: each.peer_address for each in cluster.info().nodes}
    assert "raftcache node replace" in clone.http("/readyz")[1]
    assert (clone.data / "quarantine/1/log").exists()


@pytest.mark.slow
def test_single_node_waits_for_its_log(tmp_path: Path) -> None:
    """A single node without its log does not start afresh, since no peer could refill it and the volume may be unmounted."""
    with running(tmp_path, nodes=1, shards=1) as single:
        [node] = single.nodes
        old = single.node_id(node)
        node.kill()
        away = (node.data / "log").rename(tmp_path / "away")
        node.start(wait=False)
        wait_until(lambda: not node.running or (node.data / "quarantine").exists(), "the node to decide")
        assert not node.running
        away.rename(node.data / "log")
        single.restart(node)
        assert old == single.node_id(node)
