"""Three metered nodes with one shard, and what a load costs them.

Each measurement starts three new nodes with one shard and a memory limit of 2 GiB (512 MiB for `concurrent-reads`). The
clients connect to a follower unless the load targets the leader. The nodes time every iteration of their event loop,
which slows them down slightly. A run fails if an election occurs, or if a node exceeds its memory limit, exits or logs
a bug. Figures that depend on the speed of the machine never fail a run.
"""

import contextlib
import shutil
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.measure.systems import SHARD, Raftcache
from tests.framework.costs.measuring import SAMPLE_SECONDS, anonymous_bytes, bugs_of, read_meter
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port

TURN_MS_MAX = 100


@dataclass
class NodeCosts:
    """The worst that any node showed during a load."""

    turn_ms: int = 0
    """The CPU time of the longest turn of an event loop."""
    elections: int = 0
    memory_mib: int = 0
    """The peak of anonymous memory."""
    faults: list[str] = field(default_factory=list)
    """The nodes that have ended, and the bugs that nodes have logged."""

    def problems(self, memory_mib_max: int) -> list[str]:
        """Returns what is wrong on any machine. A long turn is not, because it depends on the machine's speed."""
        found = [f"{self.elections} elections"] if self.elections else []
        if self.memory_mib > memory_mib_max:
            found.append(f"a node took more than its {memory_mib_max} MiB")
        return found + self.faults


@contextlib.contextmanager
def metered_nodes(directory: Path, *, memory_mib: int, tree: Path) -> Iterator[Raftcache]:
    """Runs three fresh nodes of `tree` with this memory limit, and deletes their data afterwards.

    They have default settings, but leaders do not follow their clients.
    """
    settings: dict[str, object] = {"limits.memory_bytes_max": f"{memory_mib}MiB"}
    try:
        with contextlib.closing(Cluster(directory, nodes=3, shards=1, settings=settings)) as cluster:
            for node in cluster.nodes:
                node.release, node.module = tree, "tests.framework.costs.metered_node"
                node.settings["listen.redis"] = f"127.0.0.1:{free_port()}"
            cluster.start()
            system = Raftcache(cluster)
            system.set("balance.leaders", "off")
            system.settle()
            yield system
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@contextlib.contextmanager
def observed(cluster: Cluster) -> Iterator[NodeCosts]:
    """Yields costs that are complete after the block, once all nodes have applied its writes. It may restart nodes."""
    costs, done = NodeCosts(), threading.Event()

    def sample_memory() -> None:
        while not done.wait(SAMPLE_SECONDS):
            costs.memory_mib = max(costs.memory_mib, *(anonymous_bytes(node) >> 20 for node in cluster.nodes))

    _wait_applied(cluster.nodes)
    elections = _elections(cluster)
    for node in cluster.nodes:
        read_meter(node)
    sampler = threading.Thread(target=sample_memory)
    sampler.start()
    try:
        yield costs
        running = [node for node in cluster.nodes if node.running]
        _wait_applied(running)
    finally:
        done.set()
        sampler.join()
    costs.turn_ms = max((read_meter(node)["cpu_ns"] // 10**6 for node in running), default=0)
    costs.elections = _elections(cluster) - elections
    costs.faults += [f"{node.name} has ended:\n{node.tail()}" for node in cluster.nodes if not node.running]
    costs.faults += [f"{node.name} has logged {bug}" for node in cluster.nodes for bug in bugs_of(node)]


def _wait_applied(nodes: list[Node]) -> None:
    """Waits until the nodes have applied all that any of them has committed by now."""
    committed = max((node.metric("raftcache_raft_commit_index", shard=str(SHARD)) for node in nodes), default=0)
    wait_until(
        lambda: all(node.metric("raftcache_raft_applied_index", shard=str(SHARD)) >= committed for node in nodes),
        "all nodes to apply their logs",
        poll_seconds=0.2,
    )


def _elections(cluster: Cluster) -> int:
    """Returns how many leaders have been elected so far, without those to which another transferred its leadership."""
    reasons = [str(event["reason"]) for node in cluster.nodes for event in node.events("leader_elected")]
    return sum("transferred" not in reason for reason in reasons)
