"""Real nodes repair records and pages in their LMDB files."""

import mmap
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftcache.client import Client
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import Cluster, Node, wait_until

pytestmark = pytest.mark.slow

KEYS = [f"{number:05}" for number in range(3000)]


def value_of(key: str, version: int = 0) -> bytes:
    return f"<{key} version {version}>".encode().ljust(200)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes with one shard, which has all `KEYS`. No scrub runs."""
    with closing(Cluster(tmp_path, nodes=3, shards=1, settings={"storage.scrub_bytes_per_second": "0B"})) as cluster:
        cluster.start()
        with Client(cluster.endpoints, timeout=60) as client, client.pipeline() as pipeline:
            for key in KEYS:
                pipeline.put(key, value_of(key))
        yield cluster


def read(cluster: Cluster, node: Node, key: str) -> bytes:
    return cluster.kv(node).Get(kv_pb2.GetRequest(key=key.encode()), timeout=60).entry.value


def restart_with_checkpoint(cluster: Cluster, node: Node, key: str, version: int) -> None:
    """Restarts the node once it has applied that version of `key`. A clean stop takes a checkpoint."""
    wait_until(lambda: value_of(key, version) == read(cluster, node, key), "the node to apply the write")
    node.stop()
    node.start()
    cluster.wait_leaders()


def overwrite(node: Node, value: bytes, *, whole_page: bool = False) -> None:
    """Overwrites `value` in the node's database with zeros, or the whole page that holds it."""
    path = max(node.data.rglob("data.mdb"), key=lambda each: each.stat().st_size)
    assert value in path.read_bytes(), "the value is stored"
    with path.open("r+b", buffering=0) as file:
        while (offset := path.read_bytes().find(value)) >= 0:
            size = mmap.PAGESIZE if whole_page else len(value)
            os.pwrite(file.fileno(), bytes(size), offset - offset % size if whole_page else offset)


def test_destroyed_page_of_a_running_node_costs_no_snapshot(cluster: Cluster) -> None:
    """LMDB is the first to meet it. The page is rebuilt from the other replicas' records."""
    node, key = cluster.nodes[0], KEYS[1500]
    restart_with_checkpoint(cluster, node, KEYS[-1], 0)
    wait_until(lambda: bool(node.events("state_verified")), "the verification after the start")
    overwrite(node, value_of(key), whole_page=True)
    assert value_of(key) == read(cluster, node, key)
    wait_until(lambda: bool(node.events("record_repaired")), "the repair")
    wait_until(cluster.caught_up, "the replicas to agree")
    assert (True, []) == (node.running, node.events("snapshot_installed"))


@pytest.mark.parametrize("whole_page", [False, True], ids=["value", "page"])
def test_damage_to_the_only_stored_version_on_each_node_needs_no_operator(cluster: Cluster, whole_page: bool) -> None:
    """Each node has its checkpoint at another index, and all three keys are overwritten between any two of them."""
    hot_keys = KEYS[500::1000]
    with Client(cluster.endpoints, timeout=60) as client:
        for version, node in enumerate([*cluster.nodes, None], 1):
            for key in hot_keys:
                client.put(key, value_of(key, version))
            if node is not None:
                restart_with_checkpoint(cluster, node, hot_keys[-1], version)
        for node in cluster.nodes:
            node.kill()
        for version, (node, key) in enumerate(zip(cluster.nodes, hot_keys, strict=True), 1):
            overwrite(node, value_of(key, version), whole_page=whole_page)
        for node in cluster.nodes:
            node.start(wait=False)
        assert [value_of(key, 4) for key in hot_keys] == [client.get(key).value for key in hot_keys]
    wait_until(cluster.caught_up, "the replicas to agree")
    assert any(node.events("records_recomputed") for node in cluster.nodes)
