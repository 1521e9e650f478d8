"""Valkey as a system to compare with: one server, or a primary with replicas. Every server syncs each write."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import redis

from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_ports

START_SECONDS = 60.0
OPTIONS = (
    *("--bind", "127.0.0.1", "--appendonly", "yes", "--appendfsync", "always", "--save", ""),
    # By default a primary waits five seconds for further replicas before it sends its data to the first.
    *("--repl-diskless-sync-delay", "0"),
)
"""The options of every server. All others have their defaults."""


@dataclass(frozen=True)
class RedisEndpoint:
    """A running system that speaks Redis' protocol, be it Valkey or raftcache."""

    port: int
    """The port on 127.0.0.1 to which clients connect."""
    processes: dict[str, int]
    """The ids of all the system's processes, by name."""
    replicas: int = 0
    """The number of asynchronous replicas. If there are any, a client must send WAIT to make a write survive the primary."""

    def client(self) -> redis.Redis:
        """Returns a new redis-py client of the system."""
        return redis.Redis("127.0.0.1", self.port)

    def has_its_replicas(self) -> bool:
        """Returns whether all asynchronous replicas are connected and have loaded the primary's data."""
        if not self.replicas:
            return True
        with self.client() as client:
            info = client.info("replication")
        return all(info.get(f"slave{number}", {}).get("state") == "online" for number in range(self.replicas))


@contextlib.contextmanager
def valkey_servers(directory: Path, *, replicas: int) -> Iterator[RedisEndpoint]:
    """Runs a fresh primary with this many replicas, and deletes their data afterwards. Raises: `TimeoutError`."""
    ports = free_ports(1 + replicas)
    processes: dict[str, int] = {}
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        for number, port in enumerate(ports):
            name = f"replica{number}" if number else "primary"
            (directory / name).mkdir(parents=True)
            command = ["valkey-server", "--port", str(port), *OPTIONS]
            command += ["--replicaof", "127.0.0.1", str(ports[0])] if number else []
            server = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.DEVNULL, cwd=directory / name, start_new_session=True)
            )
            stack.callback(server.kill)
            processes[name] = server.pid
        endpoint = RedisEndpoint(ports[0], processes, replicas)
        wait_until(lambda: _is_ready(endpoint), "Valkey to start", START_SECONDS)
        yield endpoint


def _is_ready(endpoint: RedisEndpoint) -> bool:
    """Returns whether the primary takes a write, and all replicas acknowledge it."""
    try:
        with endpoint.client() as client:
            client.set("ready", "yes")
            return endpoint.replicas == client.wait(endpoint.replicas, 100) and endpoint.has_its_replicas()
    except redis.ConnectionError:
        return False
