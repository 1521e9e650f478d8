"""Records what happens to a cluster and its clients in each phase of a run.

A run fails if a client reads a wrong value or a server is killed for running out of memory. Unless the current phase
kills a node on purpose, a run also fails on a client error, a failed health probe, or an election other than a leader
transfer. A probe fails if it exceeds the Helm chart's timeout of 5 s, or if a previously ready node is not ready twice
in a row.
"""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from benchmarks.cold.clients import Failures
from benchmarks.cold.servers import LimitedCluster
from tests.framework.processes.cluster import Node

PROBE_TIMEOUT_SECONDS = 5.0
"""The timeout of the Helm chart's probes."""
PROBE_PAUSE_SECONDS = 0.5
SAMPLE_PAUSE_SECONDS = 0.25


@dataclass(kw_only=True)
class Phase(Failures):
    """The record of one phase. A peak is that of the node with the highest."""

    name: str
    has_outage: bool = False
    """Whether a node is killed in it, which excuses elections, failed probes and errors."""
    seconds: float = 0.0
    elections: int = 0
    """Elections that no leader has asked for."""
    leader_transfers: int = 0
    failed_probes: list[str] = field(default_factory=list)
    slowest_probe_seconds: float = 0.0
    oom_kills: int = 0
    peak_memory_bytes: int = 0
    """The memory of a node and its children, without the page cache."""
    peak_disk_bytes: int = 0
    disk_growth_bytes: Counter[str] = field(default_factory=Counter)
    """For each node, the largest rise of its used disk space."""

    def problems(self) -> list[str]:
        found = {"wrong or lost values": len(self.wrong_keys), "OOM kills": self.oom_kills}
        if not self.has_outage:
            found |= {
                "elections": self.elections,
                "failed probes": len(self.failed_probes),
                "errors": dict(self.errors.most_common(3)),
            }
        return [f"{self.name}: {what}: {count}" for what, count in found.items() if count]

    def row(self) -> dict[str, str]:
        return {
            "phase": self.name,
            "seconds": f"{self.seconds:.0f}",
            "elections": str(self.elections),
            "failed probes": str(len(self.failed_probes)),
            "slowest probe, s": f"{self.slowest_probe_seconds:.2f}",
            "errors": f"{self.errors.total():,}",
            "wrong or lost": f"{len(self.wrong_keys):,}",
            "OOM kills": str(self.oom_kills),
            "memory, MiB": f"{self.peak_memory_bytes >> 20:,}",
            "disk, MiB": f"{self.peak_disk_bytes >> 20:,}",
        }


@contextlib.contextmanager
def observed(cluster: LimitedCluster, phase: Phase) -> Iterator[None]:
    """Fills `phase` with what happens to the nodes during the block."""
    before, began, ended = _counts(cluster), time.monotonic(), threading.Event()
    with ThreadPoolExecutor(1 + len(cluster.nodes)) as threads:
        observers = [threads.submit(_probe, cluster, node, phase, ended) for node in cluster.nodes]
        observers.append(threads.submit(_sample, cluster, phase, ended))
        try:
            yield
        finally:
            ended.set()
            phase.seconds = time.monotonic() - began
            for observer in observers:
                observer.result()
            phase.elections, phase.leader_transfers, phase.oom_kills = (
                now - then for now, then in zip(_counts(cluster), before, strict=True)
            )


def _counts(cluster: LimitedCluster) -> tuple[int, int, int]:
    """Returns the elections, leader transfers and OOM kills so far."""
    reasons = [event["reason"] for node in cluster.nodes for event in node.events("leader_elected")]
    transfers = sum("transferred" in reason for reason in reasons)
    # A node that is alone elects itself at each start.
    elections = len(reasons) - transfers if len(cluster.nodes) > 1 else 0
    return elections, transfers, sum(each.memory.oom_kills() for each in cluster.containers.values())


def _probe(cluster: LimitedCluster, node: Node, phase: Phase, ended: threading.Event) -> None:
    """Records each probe that is late or gets no response. "Not ready" counts from the second time in a row, because a
    node knows no leader for a moment of each leader transfer.
    """
    statuses: dict[str, int] = {}
    while not ended.wait(PROBE_PAUSE_SECONDS):
        for path, expected in (("/livez", cluster.live), ("/readyz", cluster.ready)):
            if node.name not in expected:
                continue
            began = time.monotonic()
            try:
                status, text = node.http(path, token="")
            except OSError as error:
                status, text = 0, str(error)
            seconds = time.monotonic() - began
            if node.name in expected:  # It may have been taken down meanwhile.
                phase.slowest_probe_seconds = max(phase.slowest_probe_seconds, seconds)
                is_excused = path == "/readyz" and status and statuses.get(path, 200) == 200
                statuses[path] = status
                if (status != 200 and not is_excused) or seconds > PROBE_TIMEOUT_SECONDS:
                    phase.failed_probes.append(f"{node.name}{path} after {seconds:.1f} s: {text.strip()}")


def _sample(cluster: LimitedCluster, phase: Phase, ended: threading.Event) -> None:
    lowest: dict[str, int] = {}
    while not ended.is_set():
        for name, container in cluster.containers.items():
            phase.peak_memory_bytes = max(phase.peak_memory_bytes, container.memory.used_bytes())
            with contextlib.suppress(FileNotFoundError):
                used = container.disk_bytes()
                lowest[name] = min(used, lowest.get(name, used))
                phase.peak_disk_bytes = max(phase.peak_disk_bytes, used)
                phase.disk_growth_bytes[name] = max(phase.disk_growth_bytes[name], used - lowest[name])
        ended.wait(SAMPLE_PAUSE_SECONDS)
