"""Real nodes whose disks are 80 % full are repaired and saved while clients write."""

import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

from raftcache import Client, ops
from raftcache.cli import main
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.resources import small_disk

DISK_BYTES = 300 << 20
VALUE_BYTES = 60_000
RATE = "10MiB"
"""The rate of snapshots and backups. They take so long that the writes would fill the disks meanwhile."""
SETTINGS: dict[str, object] = {
    "storage.disk_free_bytes_min": "16MiB",
    "storage.segment_bytes": "8MiB",
    "storage.log_bytes_per_checkpoint": "2MiB",
    "storage.log_bytes_max": "32MiB",
    "storage.trailing_log_bytes": "0B",
    "storage.memtable_bytes": "1MiB",
    "raft.snapshot_bytes_per_second": RATE,
}


def used_share(node: Node) -> float:
    usage = shutil.disk_usage(node.data)
    return 1 - usage.free / usage.total


@contextmanager
def overwriting(client: Client, values: dict[bytes, bytes]) -> Iterator[None]:
    """Overwrites random keys during the block, and notes each write in `values`. None may fail."""
    stopped, draw, keys = threading.Event(), Random(1), list(values)

    def write() -> None:
        while not stopped.wait(0.02):
            batch = {key: draw.randbytes(VALUE_BYTES) for key in draw.sample(keys, 4)}
            client.batch([ops.put(*each) for each in batch.items()])
            values.update(batch)

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield
        finally:
            stopped.set()
            writer.result()


def start_and_await_snapshot(node: Node) -> None:
    def installed() -> int:
        return sum(event["shard"] == 1 for event in node.events("snapshot_installed"))

    before = installed()
    node.start()
    wait_until(lambda: installed() > before, "the snapshot", 240, poll_seconds=1)


@pytest.mark.long
def test_nearly_full_cluster_is_saved_and_repaired_under_load(tmp_path: Path) -> None:
    """A backup is saved, a follower catches up and a lost disk is rebuilt. No write fails, and no sender's disk fills."""
    cluster, values = Cluster(tmp_path, shards=1, settings=SETTINGS), {}
    with ExitStack() as stack:
        for node in cluster.nodes:
            node.directory.mkdir()
            stack.enter_context(small_disk(node.data, DISK_BYTES))
        stack.enter_context(closing(cluster)).start()
        client = stack.enter_context(Client(cluster.endpoints, timeout=60))
        while min(map(used_share, cluster.nodes)) < 0.8:
            batch = {b"%d" % (len(values) + number): bytes(VALUE_BYTES) for number in range(16)}
            client.batch([ops.put(*each) for each in batch.items()])
            values |= batch
        leader = cluster.leader_of(1)
        victim = next(node for node in reversed(cluster.nodes) if node is not leader)

        with overwriting(client, values):
            words = ["backup", "save", str(tmp_path / "backups"), "--rate", RATE, "--endpoints", cluster.endpoints]
            saved = CliRunner().invoke(main, words)
            assert 0 == saved.exit_code, saved.output
            assert not any(node.events("backup_copy_failed") or node.events("disk_low") for node in cluster.nodes)

            victim.kill()
            wait_until(lambda: not all(node.alive for node in cluster.info().nodes), "the node to be missed")
            before = dict(values)
            wait_until(
                lambda: sum(values[key] is not before[key] for key in before) > 300,
                "many checkpoints",
                120,
                poll_seconds=1,
            )
            start_and_await_snapshot(victim)

            victim.kill()
            subprocess.run(["find", victim.data, "-mindepth", "1", "-delete"], check=True)
            start_and_await_snapshot(victim)

        wait_until(cluster.caught_up, "all replicas to catch up")
        assert not any(node.events("snapshot_unreadable") for node in cluster.nodes)
        assert not any(node.events("disk_low") for node in cluster.nodes if node is not victim)
        assert all(values[key] == client.get(key).value for key in values if any(values[key][:16]))
