"""A pytest plugin that provides the `raftcache_cluster` fixture, a real local cluster for testing your application.

pytest loads this plugin wherever raftcache is installed, so the client is imported only when a test uses the fixture.
The cluster is run by `raftcache dev` with its own state directory, so it does not interfere with a development cluster
that you have started yourself.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftcache

TIMEOUT_SECONDS = 60.0
"""The timeout of the fixture's client. It is generous because test machines are often heavily loaded."""
_DEV = (sys.executable, "-m", "raftcache.cli", "dev")
_READY = b'{"schema": "raftcache.dev-ready/'


class LocalCluster:
    """The cluster that the `raftcache_cluster` fixture provides. Its nodes are local processes that listen on free
    ports.

    Use `client` directly, or pass `endpoints` to your application. To test a failure, call `kill` and `restart`.
    """

    def __init__(self, endpoints: str, environment: dict[str, str], password: str | None = None) -> None:
        self.endpoints = endpoints
        """The comma-separated addresses of the nodes, for `Client`, `AsyncClient` or `RAFTCACHE_ENDPOINTS`."""
        self.user = "admin" if password else None
        """The administrator's user name if the `raftcache_auth` pytest setting is true, and None otherwise."""
        self.password = password
        """The administrator's password if the `raftcache_auth` pytest setting is true, and None otherwise."""
        # The empty token keeps out the credentials in the environment, which are meant for another cluster.
        self.client = raftcache.Client(endpoints, timeout=TIMEOUT_SECONDS, user=self.user, password=password, token="")
        """A `Client` with full permissions and a timeout of 60 seconds. It is closed when the test ends."""
        self._environment = environment
        self._killed: set[int] = set()

    def kill(self, node: int) -> None:
        """Kills a node with SIGKILL to simulate a crash. Nodes are numbered from 1."""
        subprocess.run([*_DEV, "kill", str(node)], env=self._environment, check=True)
        self._killed.add(node)

    def restart(self) -> None:
        """Restarts all nodes that `kill` has stopped. The nodes keep their data."""
        if self._killed:
            subprocess.run([*_DEV, "start", *map(str, sorted(self._killed))], env=self._environment, check=True)
            self._killed.clear()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Registers the pytest settings for the number of nodes and shards of the test cluster, and its access control."""
    parser.addini("raftcache_nodes", "Number of nodes in the raftcache_cluster fixture.", default="1")
    parser.addini("raftcache_shards", "Number of shards in the raftcache_cluster fixture.", default="2")
    parser.addini("raftcache_auth", "Enable access control in the raftcache_cluster fixture.", "bool", False)


@pytest.fixture
def raftcache_cluster(_raftcache_nodes: tuple[str, dict[str, str], str | None]) -> Iterator[LocalCluster]:
    """Provides a running raftcache cluster as a `LocalCluster`.

    The cluster starts once per test session. Before each test, all keys in the default namespace are deleted, but other
    namespaces, leases and locks remain. After each test, killed nodes are restarted.

    You can configure the cluster with three pytest settings: `raftcache_nodes` (default 1), `raftcache_shards` (default
    2) and `raftcache_auth` (default false), which enables access control.
    """
    cluster = LocalCluster(*_raftcache_nodes)
    with cluster.client:
        cluster.client.delete_range(start=b"\0")
        yield cluster
        cluster.restart()


@pytest.fixture(scope="session")
def _raftcache_nodes(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, dict[str, str], str | None]]:
    """Runs `raftcache dev` for the whole test session. Yields the cluster's endpoints, the environment variables with
    which further `raftcache dev` commands find it, and the administrator's password if access control is on.
    """
    directory = tmp_path_factory.mktemp("raftcache")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTCACHE_", "OTEL_"))}
    environment |= {"XDG_STATE_HOME": str(directory), "TMPDIR": str(directory)}
    shape = [f"--{name}={pytestconfig.getini(f'raftcache_{name}')}" for name in ("nodes", "shards")]
    shape += ["--auth"] if pytestconfig.getini("raftcache_auth") else []
    log = directory / "dev.log"
    with (
        log.open("w") as errors,
        subprocess.Popen(
            [*_DEV, "--random-ports", *shape], env=environment, stdout=subprocess.PIPE, stderr=errors
        ) as dev,
    ):
        try:
            assert dev.stdout is not None
            # A Python hook, such as that of a monitoring tool, may print too.
            ready = next((line[line.index(_READY) :] for line in dev.stdout if _READY in line), None)
            if not ready:
                pytest.fail(f"the raftcache cluster did not start:\n{log.read_text()}", pytrace=False)
            started = json.loads(ready)
            password = Path(started["password_file"]).read_text().strip() if started["password_file"] else None
            yield ",".join(started["endpoints"]), environment, password
        finally:
            dev.terminate()
