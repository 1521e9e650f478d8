"""Hosts that run several nodes each. A `Node` of `cluster` stands for a whole host here, and its process is the supervisor."""

import os
import signal
from pathlib import Path

from raftcache.server.system.process_count import node_directories
from tests.framework.processes.cluster import Cluster, Node
from tests.framework.processes.ports import free_ports

PORT_STEP = 5


class Hosts(Cluster):
    """A cluster whose hosts each run `processes` nodes under a supervisor. Each host reserves ports for more processes
    than it starts with.
    """

    def __init__(
        self, root: Path, *, processes: int, hosts: int = 3, shards: int = 4, settings: dict[str, object] | None = None
    ) -> None:
        self._processes = processes
        settings = {"node.processes": processes, "listen.port_step": PORT_STEP} | (settings or {})
        super().__init__(root, nodes=hosts, shards=shards, settings=settings)

    def add_node(self) -> Node:
        host = super().add_node()
        row = free_ports(PORT_STEP * (self._processes + 2))
        host.client_port, host.peer_port, host.admin_port, redis, redis_cluster = row[:PORT_STEP]
        host.settings |= {"listen.redis": f"127.0.0.1:{redis}", "listen.redis_cluster": f"127.0.0.1:{redis_cluster}"}
        return host

    def close(self) -> None:
        for host in self.nodes:
            if host.process is not None and host.running:
                os.killpg(host.process.pid, signal.SIGKILL)
        super().close()


def pids_of(host: Node) -> list[int]:
    """Returns the id of the latest process of each node on the host, in the order of the nodes."""
    return [int(Path(path, "lock").read_text()) for path in node_directories(str(host.data)).values()]
