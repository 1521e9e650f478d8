"""Real processes killed, paused, wiped and restarted: nothing that was acknowledged is lost, and nobody serves what is not so.

The tests share a cluster of three nodes, and one of a single node; each leaves them as it found them. Kills under load are
in `test_clients.py`, starts that are refused in `test_refused_starts.py`.
"""

import json
import shutil
import time
from collections.abc import Iterator

import grpc
import pytest

from raftcache.v1 import kv_pb2, types_pb2
from tests.framework.processes.checked_writers import Writers, lost
from tests.framework.processes.cluster import Cluster, Node, running, wait_until

SMALL_LOG = {
    "storage.log_bytes_per_checkpoint": "128KiB",
    "storage.trailing_log_bytes": "32KiB",
    "log.level": "debug",
}
"""Checkpoints every few hundred writes, so that snapshots are what lagging followers need."""


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes, two shards."""
    with running(tmp_path_factory.mktemp("three"), shards=2, settings=SMALL_LOG) as cluster:
        yield cluster


@pytest.fixture
def cluster(three: Cluster) -> Iterator[Cluster]:
    """The three nodes, all of them up before and after the test."""
    yield three
    for node in three.nodes:
        node.resume()
    three.restart(*(node for node in three.nodes if not node.running))


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node, one shard."""
    with running(tmp_path_factory.mktemp("one"), nodes=1, shards=1, settings=SMALL_LOG) as cluster:
        yield cluster


@pytest.mark.slow
def test_paused_minority_stops_nobody_and_catches_up(cluster: Cluster) -> None:
    """Pausing a node with SIGSTOP beyond the election timeout only gives its shards new leaders."""
    with Writers(cluster) as writers:
        writers.progress(50)
        paused = cluster.leader_of(1)
        paused.pause()
        other = next(node for node in cluster.nodes if node is not paused)
        wait_until(lambda: _leads_elsewhere(cluster, other, paused, shard=1), "a leader among the others")
        writers.progress(50)
        paused.resume()
        writers.progress(50)
    wait_until(cluster.caught_up, "all replicas to be level")
    assert [] == lost(cluster, writers.acknowledged)


def _leads_elsewhere(cluster: Cluster, asked: Node, paused: Node, *, shard: int) -> bool:
    """Whether a node other than `paused` leads the shard. One node is asked, by its metrics: it waits for nobody."""
    return (
        asked.metric("raftcache_raft_has_leader", shard=str(shard)) == 1
        and sum(
            node.metric("raftcache_raft_is_leader", shard=str(shard)) for node in cluster.nodes if node is not paused
        )
        == 1
    )


@pytest.mark.slow
def test_follower_that_was_down_for_long_catches_up_by_snapshot(cluster: Cluster) -> None:
    """A follower whose entries were compacted gets a snapshot, catches up, and can restart from that snapshot."""
    leader = cluster.leader_of(1)
    follower, third = (node for node in cluster.nodes if node is not leader)
    acknowledged: dict[bytes, bytes] = {}
    down_seconds = 2
    while not follower.events("snapshot_installed"):
        # The leader keeps the log for a silent follower for up to two election timeouts, however much is written in that time.
        assert down_seconds <= 16, "the follower never needs a snapshot"
        follower.kill()
        until = time.monotonic() + down_seconds
        down_seconds *= 2
        while time.monotonic() < until:
            acknowledged |= fill(cluster, leader, count=100, value_bytes=4096)
        taken = checkpoints_taken(leader)
        acknowledged |= fill(cluster, leader, count=500, value_bytes=4096)
        wait_until(lambda taken=taken: checkpoints_taken(leader) > taken, "a checkpoint")  # type: ignore[misc]
        follower.start()
        wait_until(cluster.caught_up, "the follower to be level")
    # Whatever it has now it must have on disk: alone with one other, it is needed for every write.
    for node in cluster.nodes:
        node.kill()
    cluster.restart(follower, third)
    assert [] == lost(cluster, acknowledged)


def checkpoints_taken(node: Node) -> float:
    """Returns how many checkpoints the node's process has taken. Its log cannot tell, because it limits repeats."""
    return node.metric("raftcache_checkpoints_total", outcome="ok")


def fill(cluster: Cluster, node: Node, *, count: int, value_bytes: int) -> dict[bytes, bytes]:
    """Writes so many keys through `node`, some in each call; all are acknowledged."""
    written = {b"key-%d" % number: b"%d." % number + b"x" * value_bytes for number in range(count)}
    items = [kv_pb2.Operation(put=kv_pb2.PutRequest(key=key, value=value)) for key, value in written.items()]
    for start in range(0, count, 20):
        response = cluster.kv(node).Batch(kv_pb2.BatchRequest(operations=items[start : start + 20]), timeout=60)
        assert all(result.put.succeeded for result in response.results), response
    return written


@pytest.mark.slow
def test_stale_read_says_how_old_it_is(cluster: Cluster) -> None:
    """Any replica serves a stale read from its own state, with its applied index and its age."""
    leader = cluster.leader_of(1)
    index = cluster.kv(leader).Put(kv_pb2.PutRequest(key=b"k", value=b"v"), timeout=60).header.index
    follower = next(node for node in cluster.nodes if node is not leader)
    request = kv_pb2.GetRequest(key=b"k", consistency=types_pb2.CONSISTENCY_STALE)
    # A node that is still verifying its replica after a start would forward the read, so a response proves nothing.
    wait_until(
        lambda: follower.metric("raftcache_raft_applied_index", shard="1") >= index, "the follower to apply the write"
    )
    response = cluster.kv(follower).Get(request, timeout=60, wait_for_ready=True)
    assert b"v" == response.entry.value
    assert response.header.index > 0
    assert response.header.age_ms < 5_000
    # Without the others its response only grows older.
    for node in cluster.nodes:
        if node is not follower:
            node.kill()
    wait_until(
        lambda: cluster.kv(follower).Get(request, timeout=60).header.age_ms > 1_000, "the stale response to grow old"
    )


@pytest.mark.slow
def test_wiped_node_does_not_come_back_under_its_old_name(three: Cluster) -> None:
    """A node on an empty directory has a new id, and the cluster does not take it for the old one.

    This must be the last test on the three shared nodes, because it replaces one of them.
    """
    node = three.nodes[2]
    before = three.node_id(node)
    node.kill()
    shutil.rmtree(node.data)
    node.name = "another"  # under the same name it would be filled as a new member
    node.start()
    identity = json.loads((node.data / "identity.json").read_text())
    assert before != identity["node"]
    assert 0 == identity["cluster"]
    wait_until(
        lambda: any("belongs to node" in str(event["error"]) for event in three.nodes[0].events("peer_displaced")),
        "another node to see that the address is somebody else's",
    )
    with pytest.raises(grpc.RpcError) as refused:
        three.kv(node).Get(kv_pb2.GetRequest(key=b"k"), timeout=5, wait_for_ready=True)
    assert "does not belong to a cluster" in (refused.value.details() or "")


@pytest.mark.slow
def test_restart_from_checkpoint_needs_only_the_log_after_it(alone: Cluster) -> None:
    """After checkpoints the log is compacted, and a killed node opens at the checkpoint and replays the rest."""
    [node] = alone.nodes
    acknowledged = fill(alone, node, count=200, value_bytes=2048)
    wait_until(lambda: any(event["shard"] == 1 for event in node.events("checkpoint_taken")), "a checkpoint")
    alone.kv(node).Put(kv_pb2.PutRequest(key=b"after", value=b"the checkpoint"), timeout=60)
    acknowledged[b"after"] = b"the checkpoint"
    node.kill()
    alone.restart(node)
    opened = [event for event in node.events("replica_opened") if event["shard"] == 1][-1]
    assert int(str(opened["applied"])) > 1, opened
    assert int(str(opened["applied"])) < int(str(opened["last_index"])), opened
    assert [] == lost(alone, acknowledged)


@pytest.mark.slow
def test_clean_shutdown_leaves_nothing_to_replay(alone: Cluster) -> None:
    """SIGTERM makes the node take a last checkpoint, so it opens at its last applied index."""
    [node] = alone.nodes
    alone.kv(node).Put(kv_pb2.PutRequest(key=b"k", value=b"v"), timeout=60, wait_for_ready=True)
    assert 0 == node.stop()
    alone.restart(node)
    opened = [event for event in node.events("replica_opened") if event["shard"] == 1][-1]
    assert opened["applied"] == opened["last_index"]
    response = alone.kv(node).Get(kv_pb2.GetRequest(key=b"k"), timeout=60, wait_for_ready=True)
    assert b"v" == response.entry.value
