"""How long a node that lost its disk takes to catch up, compared with copying the bytes: `python -m benchmarks.operations.refill`.

    refill   from `node replace` by an empty, running node until it votes in every shard and has applied all that is committed
    copy     a survivor's states through one TCP connection into a file, and one fsync; nothing is checked

Both begin with a cold page cache, and no client writes meanwhile. They are measured twice: at the pace of a network, which here is
a limit that both senders keep to, and at the pace of this machine's loopback and disk.

Caveat: the cluster has rested, so little log follows its checkpoints. Applying log is slower than receiving a snapshot.
"""

import argparse
import os
import random
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.measure.systems import CALL_SECONDS, Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED, fill, keys_of
from raftcache.admin.v1 import admin_pb2
from tests.framework.processes.cluster import Cluster, running, wait_until

MB = 1_000_000
BLOCK_BYTES = 1 << 20
STATE_FILES = "replicas/*/state-*/data.mdb"
"""The pattern of the replicas' database files within a data directory."""
QUIET_SECONDS = 2.0
POLL_SECONDS = 0.05
"""The polling interval. A shorter one would take CPU time from the nodes."""


def copy_seconds(files: list[Path], target: Path, bytes_per_second: int) -> float:
    """Returns how long it takes to copy the files over TCP and sync them, as a baseline. 0 bytes per second means no
    limit.
    """

    def send(address: tuple[str, int]) -> None:
        sent = 0
        with socket.create_connection(address) as connection:
            for path in files:
                with path.open("rb") as file:
                    while size := connection.sendfile(file, file.tell(), BLOCK_BYTES):
                        sent += size
                        if bytes_per_second:
                            time.sleep(max(0.0, began + sent / bytes_per_second - time.monotonic()))

    began, block = time.monotonic(), memoryview(bytearray(BLOCK_BYTES))
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread:
        sending = thread.submit(send, server.getsockname())
        with server.accept()[0] as connection, target.open("wb") as file:
            while size := connection.recv_into(block):
                file.write(block[:size])
            file.flush()
            os.fsync(file.fileno())
        sending.result()
    seconds = time.monotonic() - began
    target.unlink()
    return seconds


def refill_seconds(cluster: Cluster) -> float:
    """Replaces the last node as docs/operating/membership.md#a-node-is-lost says, and returns the seconds until the new one has caught
    up.
    """
    lost, admin = cluster.node_id(cluster.nodes[-1]), cluster.admin(cluster.nodes[0])
    cluster.nodes[-1].stop()
    shutil.rmtree(cluster.nodes[-1].data)
    new = cluster.add_node()
    cluster.restart(new)
    _drop_page_cache(cluster)
    began = time.monotonic()
    admin.ReplaceNode(admin_pb2.ReplaceNodeRequest(nodes=[lost], peer_address=new.peer_address), CALL_SECONDS)
    joined = cluster.node_id(new)

    def caught_up() -> bool:
        time.sleep(POLL_SECONDS)
        shards = cluster.info().shards
        votes = [each.membership for shard in shards for each in shard.replicas if each.node == joined].count("voter")
        committed = sum(shard.commit_index for shard in shards)
        return votes == len(shards) and new.metric("raftcache_raft_applied_index") >= committed

    wait_until(caught_up, "the new node to catch up")
    seconds = time.monotonic() - began
    wait_until(lambda: all(each.node != lost for each in cluster.info().nodes), "the lost node to be removed")
    return seconds


def _drop_page_cache(cluster: Cluster) -> None:
    """Waits until no node has written to its states for `QUIET_SECONDS`, and drops their files from the page cache."""

    def is_quiet() -> bool:
        written = max(path.stat().st_mtime for path in cluster.root.glob(f"*/data/{STATE_FILES}"))
        return time.time() - written >= QUIET_SECONDS

    wait_until(is_quiet, "the nodes to stop writing their states", poll_seconds=POLL_SECONDS)
    for path in cluster.root.glob(f"*/data/{STATE_FILES}"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _limit_snapshots(cluster: Cluster, bytes_per_second: int) -> None:
    """Restarts the nodes with this limit on all that a node receives: two snapshots at once, if there are several shards."""
    nodes = [node for node in cluster.nodes if node.running]
    for node in nodes:
        node.settings["raft.snapshot_bytes_per_second"] = f"{bytes_per_second // min(2, cluster.shards)}B"
        node.stop()
    cluster.restart(*nodes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1000, help="total size of the values (default 1,000)")
    parser.add_argument("--value-bytes", type=int, default=4000, help="size of a value (default 4,000)")
    parser.add_argument("--shards", type=int, default=1, help="number of shards (default 1)")
    parser.add_argument("--link", type=int, default=125, help="MB/s of the network (default 125: 1 Gbit/s)")
    options = parser.parse_args()
    with scratch_directory(TOP / "build") as scratch, running(scratch, shards=options.shards) as cluster:
        system = Raftcache(cluster)
        system.settle()
        keys = keys_of(options.megabytes * MB // options.value_bytes)
        fill(system, keys, value=random.Random(SEED).randbytes(options.value_bytes))
        for pace, bytes_per_second in ((f"{options.link} MB/s", options.link * MB), ("no limit", 0)):
            _limit_snapshots(cluster, bytes_per_second)
            _drop_page_cache(cluster)
            files = list(cluster.nodes[0].data.glob(STATE_FILES))
            copy, refill = copy_seconds(files, scratch / "copy", bytes_per_second), refill_seconds(cluster)
            size = sum(path.stat().st_size for path in files)
            say(f"{size / MB:.0f} MB, {pace}: copy {copy:.2f} s, refill {refill:.2f} s, ratio {refill / copy:.2f}")


if __name__ == "__main__":
    main()
