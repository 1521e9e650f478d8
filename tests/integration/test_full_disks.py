"""Real nodes on small disks: repair and replacement need no room for a second copy of the data."""

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import grpc
import pytest
import redis

from raftcache.config.quantities import MIB
from raftcache.v1 import kv_pb2
from tests.framework.processes.checked_writers import Writers, lost
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.operator import operate
from tests.framework.processes.ports import free_port
from tests.framework.processes.redis_ports import port_of
from tests.framework.resources import small_disk

pytestmark = pytest.mark.long

DISK_BYTES = 200 * MIB
FREE_BYTES_MIN = 16 * MIB
VALUE_BYTES = 250_000
LOG_KEPT_SECONDS = 3
"""A leader keeps its log for a follower that has died until it counts as silent, which takes two election timeouts."""
SETTINGS: dict[str, object] = {
    "storage.disk_free_bytes_min": f"{FREE_BYTES_MIN // MIB}MiB",
    "storage.segment_bytes": "8MiB",
    "storage.log_bytes_per_checkpoint": "2MiB",
    "storage.trailing_log_bytes": "1MiB",
    "storage.memtable_bytes": "4MiB",
}


def mount(disks: ExitStack, node: Node, size_bytes: int) -> None:
    node.data.mkdir(parents=True)
    disks.enter_context(small_disk(node.data, size_bytes))


@contextmanager
def on_small_disks(root: Path) -> Iterator[tuple[Cluster, ExitStack]]:
    """Yields three running nodes with two shards, and the stack that unmounts their disks."""
    cluster = Cluster(root, shards=2, settings=SETTINGS)
    with ExitStack() as disks:
        try:
            for node in cluster.nodes:
                mount(disks, node, DISK_BYTES)
            cluster.start()
            yield cluster, disks
        finally:
            cluster.close()


def put(cluster: Cluster, written: dict[bytes, bytes], number: int) -> bool:
    """Writes a large value and notes it in `written`. Returns False if the write fails."""
    key, value = b"large %d" % number, os.urandom(VALUE_BYTES)
    written.pop(key, None)
    with suppress(grpc.RpcError):
        cluster.kv(next(each for each in cluster.nodes if each.running)).Put(
            kv_pb2.PutRequest(key=key, value=value), timeout=20
        )
        written[key] = value
    return key in written


def fill(cluster: Cluster, share: float) -> dict[bytes, bytes]:
    """Writes until the states take this share of the first disk, and returns what was written."""
    written: dict[bytes, bytes] = {}
    wanted = share * shutil.disk_usage(cluster.nodes[0].data).total / VALUE_BYTES
    wait_until(lambda: put(cluster, written, len(written)) and len(written) >= wanted, "the data")
    return written


def leave_free(node: Node, free_bytes: int) -> None:
    """Takes the rest of the node's disk, as another program would."""
    with (node.data / "ballast").open("ab", buffering=0) as file, suppress(OSError):
        while (excess := shutil.disk_usage(node.data).free - free_bytes) > 0:
            os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), max(4096, excess // 2))


def has_space(node: Node) -> bool:
    """Returns whether the node's disk has enough free space for writes, and the node has noticed that."""
    has_noticed = len(node.events("disk_low")) == len(node.events("disk_recovered"))
    return has_noticed and shutil.disk_usage(node.data).free > FREE_BYTES_MIN


def accepts_small_writes(cluster: Cluster) -> bool:
    """Returns whether writes succeed for enough keys to reach every shard."""
    try:
        for number in range(16):
            cluster.kv(cluster.nodes[0]).Put(kv_pb2.PutRequest(key=b"small %d" % number, value=b"v"), timeout=20)
    except grpc.RpcError:
        return False
    return True


def codes(cluster: Cluster) -> list[str]:
    return [finding.code for finding in cluster.info().findings]


def assert_kept(cluster: Cluster, written: dict[bytes, bytes]) -> None:
    assert [] == [key for key, value in written.items() if lost(cluster, {key: value})]


def test_follower_catches_up_under_load_on_disks_that_are_four_fifths_full(tmp_path: Path) -> None:
    """Neither of its two shards fits twice. The status and the alert's metric warn of the low space."""
    with on_small_disks(tmp_path) as (cluster, _):
        first, second, follower = cluster.nodes
        assert "disk_short" not in codes(cluster)
        written = fill(cluster, 0.62)
        wait_until(cluster.caught_up, "all replicas")
        follower.kill()
        number, silent_at = 0, time.monotonic() + LOG_KEPT_SECONDS
        while number < 100:
            wait_until(lambda number=number: put(cluster, written, number), "a write")
            number += time.monotonic() > silent_at
        for node in cluster.nodes:
            leave_free(node, shutil.disk_usage(node.data).total // 5)
        # The large writes above may have filled a disk until its next checkpoint.
        wait_until(lambda: has_space(first) and has_space(second), "the space of the old log")
        wait_until(lambda: accepts_small_writes(cluster), "the leaders to hear that there is space")
        with Writers(cluster, threads=2, value_bytes=1000, pace_seconds=0.02) as writers:
            follower.start()
            # A new leader counts the follower as healthy until it has heard how far behind it is.
            wait_until(lambda: bool(follower.events("state_discarded")), "the follower to make room")
            wait_until(lambda: cluster.info().healthy, "the follower", poll_seconds=0.5)
        assert not [error for error in writers.errors if "RESOURCE_EXHAUSTED" in error]
        assert "disk_short" in codes(cluster)
        assert first.metric("raftcache_node_disk_lacking_bytes") > 0
        first.kill()
        wait_until(lambda: put(cluster, written, 0), "a write that needs the follower")
        assert_kept(cluster, written | writers.acknowledged)


@pytest.mark.parametrize("to_the_last_byte", [False, True])
def test_full_cluster_moves_to_larger_disks(tmp_path: Path, to_the_last_byte: bool) -> None:
    """`node replace` works while all nodes refuse writes, even if another program has taken their reserves."""
    with on_small_disks(tmp_path) as (cluster, disks):
        old, written = list(cluster.nodes), fill(cluster, 0.1 if to_the_last_byte else 0.6)
        for node in old if to_the_last_byte else ():
            leave_free(node, 0)
        wait_until(lambda: not put(cluster, written, len(written)), "a refused write")
        for node in old:
            leave_free(node, 0 if to_the_last_byte else 6 * MIB)
        wait_until(lambda: codes(cluster).count("disk_full") == 3, "all disks to be full")
        for node in old:
            for each in old:
                leave_free(each, 0 if to_the_last_byte else 6 * MIB)
            mount(disks, new := cluster.add_node(), 3 * DISK_BYTES // 2)
            new.start()
            operate(cluster, "node", "replace", node.name, new.peer_address, "--force", "--wait")
            node.kill()
        wait_until(lambda: put(cluster, written, len(written)), "a write")
        wait_until(lambda: cluster.info().healthy, "a healthy cluster")
        assert_kept(cluster, written)


def test_cluster_without_a_free_byte_is_saved(tmp_path: Path) -> None:
    """Another program fills all disks while the last writes are only in the logs and the memtables."""
    with on_small_disks(tmp_path) as (cluster, _):
        written = fill(cluster, 0.05)
        for node in cluster.nodes:
            leave_free(node, 0)
        wait_until(lambda: codes(cluster).count("disk_full") == 3, "all disks to be full")
        assert f"{len(written):,} keys" in operate(cluster, "backup", "save", str(tmp_path / "saved"))


@contextmanager
def one_redis_node(root: Path, disk_bytes: int) -> Iterator[tuple[Cluster, redis.Redis]]:
    """Yields a single node with default settings on a small disk, and its client."""
    cluster = Cluster(root, nodes=1, shards=1, settings={"listen.redis": f"127.0.0.1:{free_port()}"})
    with ExitStack() as stack:
        mount(stack, cluster.nodes[0], disk_bytes)
        stack.callback(cluster.close)
        cluster.start()
        yield cluster, stack.enter_context(redis.Redis(port=port_of(cluster), retry=None, socket_timeout=300))


def add_keys(client: redis.Redis, numbers: range) -> bool:
    """Writes a value of 900 bytes for each number, and returns False as soon as the disk is full."""
    with suppress(redis.OutOfMemoryError):
        batches = (numbers[at : at + 1000] for at in range(0, len(numbers), 1000))
        return all(client.mset({f"{number:08}": bytes(900) for number in batch}) for batch in batches)
    return False


def test_one_large_delete_of_scattered_keys_makes_room_on_a_full_disk(tmp_path: Path) -> None:
    """It copies more pages than the disk has free, and empties none of them. An MSET that would not fit is rejected."""
    with one_redis_node(tmp_path, 1024 * MIB) as (cluster, client):
        assert add_keys(client, range(300_000))
        assert 0 == cluster.nodes[0].stop()
        cluster.restart(cluster.nodes[0])
        client.connection_pool.disconnect()
        leave_free(cluster.nodes[0], 200 * MIB)
        scattered = [f"{number:08}" for number in range(0, 300_000, 2)]
        assert len(scattered) == client.delete(*scattered)
        wait_until(lambda: cluster.nodes[0].events("state_repacked"), "the repacking", 120)
        wait_until(lambda: add_keys(client, range(300_000, 320_000)), "writes")
        with pytest.raises(redis.OutOfMemoryError, match="smaller commands"):
            client.mset({f"large {number}": bytes(100_000) for number in range(1000)})
        assert (True, 170_001) == (client.set("probe", 1), client.dbsize())


def test_a_node_starts_on_a_disk_that_its_own_pages_have_filled(tmp_path: Path) -> None:
    """Release 0.5.0 wrote pages beyond its checkpoint until the disk was full."""
    with one_redis_node(tmp_path, 400 * MIB) as (cluster, client):
        node = cluster.nodes[0]
        client.set("key", "value")
        assert 0 == node.stop()
        with max(node.data.rglob("data.mdb")).open("ab") as file:
            os.posix_fallocate(file.fileno(), file.tell(), 50 * MIB)
        leave_free(node, 0)
        cluster.restart(node)
        client.connection_pool.disconnect()
        assert b"value" == client.get("key")
