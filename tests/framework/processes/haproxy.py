"""A real HAProxy in front of a cluster, with the configuration in `deploy/`."""

import contextlib
import csv
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.framework.deploy_tools import DEPLOY
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port
from tests.framework.processes.programs import program


@dataclass(frozen=True)
class Haproxy:
    """A running HAProxy. Clients connect to `port` on 127.0.0.1, and `stats_port` serves its statistics."""

    port: int
    stats_port: int

    def servers(self) -> dict[str, dict[str, str]]:
        """Returns HAProxy's statistics of each node by its name, or nothing while HAProxy does not listen."""
        with socket.socket() as connection:
            if connection.connect_ex(("127.0.0.1", self.stats_port)):
                return {}
            connection.sendall(b"show stat -1 4 -1\n")
            with connection.makefile() as lines:
                return {row["svname"]: row for row in csv.DictReader(lines)}

    def wait_until_all_are_up(self) -> None:
        """Waits until every node is marked up, and has passed its last check."""

        def all_are_up() -> bool:
            return {("UP", "200")} == {(row["status"], row["check_code"]) for row in self.servers().values()}

        wait_until(all_are_up, "HAProxy to find all nodes ready", poll_seconds=0.1)


@contextlib.contextmanager
def haproxy(cluster: Cluster, authority: Path | None = None) -> Iterator[Haproxy]:
    """Runs HAProxy in front of three nodes, with `deploy/haproxy.cfg` and their ports. A warning of HAProxy is an error.
    With `authority`, the file of a certificate, the checks use TLS.
    """
    proxy = Haproxy(free_port(), free_port())
    changes = {"127.0.0.1:6379": f"127.0.0.1:{proxy.port}"}
    for digit, node in enumerate(cluster.nodes):
        changes[f"127.0.0.1:74{digit}3 port 74{digit}2"] = f"{node.settings['listen.redis']} port {node.admin_port}"
    if authority:
        changes |= {"#default-server": "default-server", "/etc/raftcache/ca.pem": str(authority)}
    text = (DEPLOY / "haproxy.cfg").read_text()
    for old, new in changes.items():
        assert old in text, f"the configuration lacks {old}"
        text = text.replace(old, new)
    path = cluster.root / "haproxy.cfg"
    path.write_text(f"{text}global\n    stats socket ipv4@127.0.0.1:{proxy.stats_port}\n")
    with subprocess.Popen([program("haproxy"), "-dW", "-db", "-f", path]) as process:
        try:
            wait_until(lambda: process.poll() is not None or bool(proxy.servers()), "HAProxy to listen")
            assert process.poll() is None, "HAProxy has ended"
            proxy.wait_until_all_are_up()
            yield proxy
        finally:
            process.kill()
