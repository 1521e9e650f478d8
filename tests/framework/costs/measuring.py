"""Measures what a load costs a real node: the costliest iteration of its event loop, and its peak memory."""

import contextlib
import json
import signal
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import Cluster, Node, wait_until

MEMORY_BYTES = 512 << 20
"""The node's `limits.memory_bytes_max`."""
VALUE_BYTES = 1 << 20
"""The node's `limits.value_bytes_max`. The loads need many values of the largest size."""
SHARDS = 2
SAMPLE_SECONDS = 0.005
BUG_EVENTS = ("request_failed", "replies_lost", "replica_stopped")


@dataclass(frozen=True)
class Cost:
    """The cost of one load. `cpu_ns`, `calls` and `record_bytes` are the largest values of any one event-loop
    iteration.
    """

    cpu_ns: int
    calls: int
    """Function calls; 0 unless the node counts them."""
    record_bytes: int
    """Bytes of records that were read and written."""
    memory_bytes: int
    """The most anonymous memory that the process was seen to have."""


@contextlib.contextmanager
def metered_cluster(root: Path, *, counts_calls: bool, settings: dict[str, object] | None = None) -> Iterator[Cluster]:
    """Runs a cluster of one metered node, limited to `MEMORY_BYTES`, for use with `cost_of`."""
    cluster = Cluster(
        root,
        nodes=1,
        shards=SHARDS,
        settings={"limits.memory_bytes_max": f"{MEMORY_BYTES}B", "limits.value_bytes_max": f"{VALUE_BYTES}B"}
        | (settings or {}),
    )
    cluster.nodes[0].module = (
        "tests.framework.costs.counted_node" if counts_calls else "tests.framework.costs.metered_node"
    )
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()


def cost_of(cluster: Cluster, act: Callable[[], object]) -> Cost:
    """Runs `act`, waits until the node has finished all resulting work, and returns the cost. `act` may restart the
    node.
    """
    (node,) = cluster.nodes
    read_meter(node)
    samples, done = [anonymous_bytes(node)], threading.Event()

    def sample() -> None:
        while not done.wait(SAMPLE_SECONDS):
            samples.append(anonymous_bytes(node))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        act()
        # A linearizable read of all shards waits for everything that is committed.
        cluster.kv(node).Scan(kv_pb2.ScanRequest(hi=b"\0"), timeout=120, wait_for_ready=True)
    finally:
        done.set()
        sampler.join()
    return Cost(**read_meter(node), memory_bytes=max(samples))


def bugs_of(node: Node) -> list[dict[str, object]]:
    """Returns the lines of the node's log that report a bug."""
    return [line for line in node.history() if line.get("event") in BUG_EVENTS]


def read_meter(node: Node) -> dict[str, int]:
    """Returns the costs of a metered node's costliest turns since the last call."""
    report = node.directory / "meter.json"
    report.unlink(missing_ok=True)
    node.send(signal.SIGUSR1)
    wait_until(lambda: report.exists() or not node.running, "the node's meter", poll_seconds=SAMPLE_SECONDS)
    assert node.running, node.tail()
    largest: dict[str, int] = json.loads(report.read_text())
    return largest


def anonymous_bytes(node: Node) -> int:
    """Returns the node's memory without mapped files, or 0 while it does not run."""
    assert node.process is not None
    with contextlib.suppress(OSError, IndexError):  # It is being restarted.
        return int(Path(f"/proc/{node.process.pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10
    return 0
