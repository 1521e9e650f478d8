"""Real nodes read pages that are not cached, also when those are damaged or the disk hangs."""

import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftcache.client import Client
from raftcache.storage.lmdb.pages import CommitReader
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.resources import NotTested, disk_read_bytes, drop_pages, loop_faults, slow_disk

SETTINGS = {"storage.memtable_bytes": "256KiB", "storage.scrub_bytes_per_second": "0B"}
KEYS = [f"{number:05}" for number in range(4000)]


def value_of(key: str) -> bytes:
    return f"<{key}>".encode().ljust(100_000 if key.endswith("00") else 1500)


def write(client: Client, keys: list[str]) -> None:
    with client.pipeline() as pipeline:
        for key in keys:
            pipeline.put(key, value_of(key))


def read(cluster: Cluster, node: Node, key: str) -> bytes:
    return cluster.kv(node).Get(kv_pb2.GetRequest(key=key.encode()), timeout=60).entry.value


def make_cold(cluster: Cluster, node: Node) -> None:
    """Drops the node's pages, and reads until it has noticed."""
    drop_pages(node.process.pid)
    before = disk_read_bytes(node.process.pid)
    for key in KEYS[:400:2]:
        assert value_of(key) == read(cluster, node, key)
    if disk_read_bytes(node.process.pid) == before:
        raise NotTested("the pages stay in memory")


@pytest.mark.slow
def test_the_event_loop_waits_for_few_cold_pages(tmp_path: Path) -> None:
    """That holds for gets of small and large values, and for puts and their flush. The metrics count the reads."""
    with closing(Cluster(tmp_path, nodes=1, shards=1, settings=SETTINGS)) as cluster:
        cluster.start()
        node, keys = cluster.nodes[0], Random(1).sample(KEYS, 1000)
        with Client(node.address, timeout=60) as client:
            write(client, KEYS)
            make_cold(cluster, node)
            faults = loop_faults(node.process.pid)
            assert [value_of(key) for key in keys[:400]] == [read(cluster, node, key) for key in keys[:400]]
            write(client, keys[400:])
        assert loop_faults(node.process.pid) - faults < 50
        assert node.metric("raftcache_disk_reads_total") > 500
        assert node.metric("raftcache_disk_read_wait_seconds_total") > 0
        assert node.metric("raftcache_eventloop_major_faults_total") >= faults


@pytest.mark.long
def test_a_damaged_cold_page_is_found_and_repaired(tmp_path: Path) -> None:
    """The client gets the right value, and the leader's process goes on."""
    with closing(Cluster(tmp_path, nodes=3, shards=1, settings=SETTINGS)) as cluster:
        cluster.start()
        cluster.wait_preferred_leaders()
        node = cluster.leader_of(1)
        with Client(node.address, timeout=60) as client:
            write(client, KEYS)
            path = max(node.data.rglob("data.mdb"), key=lambda each: each.stat().st_size)
            with path.open("r+b", buffering=0) as file:
                while (offset := path.read_bytes().find(b"<02001>")) >= 0:
                    os.pwrite(file.fileno(), b"!", offset)
            make_cold(cluster, node)
            assert value_of("02001") == read(cluster, node, "02001")
        wait_until(lambda: bool(node.events("record_repaired")), "the repair")
        wait_until(cluster.caught_up, "the replicas to agree")
        assert node.running


@pytest.mark.long
def test_a_leader_whose_disk_hangs_in_a_read_responds_and_hands_over(tmp_path: Path) -> None:
    """Reads and writes go on at the other nodes, and it catches up afterwards."""
    cluster = Cluster(tmp_path, nodes=3, shards=3, settings=SETTINGS)
    node = cluster.nodes[0]
    with slow_disk(node.data, 2 << 30) as disk, closing(cluster):
        cluster.start()
        cluster.wait_preferred_leaders()
        with Client(node.address, timeout=60) as client:
            write(client, KEYS)
            make_cold(cluster, node)
            for path in node.data.rglob("data.mdb"):
                # The meta pages and the free list are not probed, because a node uses them all the time.
                with closing(CommitReader(str(path), None)) as reader:
                    reader.free_pages()
            keys = KEYS[1001:2000:50]
            with disk.hanging():
                assert [value_of(key) for key in keys] == [read(cluster, node, key) for key in keys]
                assert disk.hanging_reads
                assert 200 == node.http("/livez")[0]
                client.put("02001", b"new")
                assert node.events("disk_slow")
            wait_until(cluster.caught_up, "the node to catch up")
            assert b"new" == read(cluster, node, "02001")
