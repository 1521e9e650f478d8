"""A pytest plugin. Its fixture `raftcache_cluster` gives a real cluster to the tests of programs that use raftcache.

pytest loads this module wherever raftcache is installed, so it imports the client only when a test uses the fixture.
`raftcache dev` runs the cluster, with a separate state directory so that the user's own commands never find it.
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
"""The timeout of the fixture's client. It is long, because machines that run tests are busy."""
_DEV = (sys.executable, "-m", "raftcache.cli", "dev")
_READY = b'{"schema": "raftcache.dev-ready/'


class LocalCluster:
    """A test cluster whose nodes are processes on free ports of this machine. Nodes are numbered from 1."""

    def __init__(self, endpoints: str, environment: dict[str, str], password: str | None = None) -> None:
        self.endpoints = endpoints
        """The nodes' client addresses, separated by commas, as `Client`, `AsyncClient` and RAFTCACHE_ENDPOINTS take
        them.
        """
        self.user = "admin" if password else None
        """The name of the cluster's administrator if the pytest setting `raftcache_auth` is true, and otherwise None."""
        self.password = password
        """That administrator's password, or None."""
        self.client = raftcache.Client(endpoints, timeout=TIMEOUT_SECONDS, user=self.user, password=password)
        """A client of the test cluster, which may do everything and stays open until the test ends."""
        self._environment = environment
        self._killed: set[int] = set()

    def kill(self, node: int) -> None:
        """Ends a node as `kill -9` does."""
        subprocess.run([*_DEV, "kill", str(node)], env=self._environment, check=True)
        self._killed.add(node)

    def restart(self) -> None:
        """Starts the killed nodes again, with their data."""
        if self._killed:
            subprocess.run([*_DEV, "start", *map(str, sorted(self._killed))], env=self._environment, check=True)
            self._killed.clear()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Registers the pytest settings for the number of nodes and shards of the test cluster, and its access control."""
    parser.addini("raftcache_nodes", "Nodes of the raftcache_cluster fixture.", default="1")
    parser.addini("raftcache_shards", "Shards of the raftcache_cluster fixture.", default="2")
    parser.addini("raftcache_auth", "Whether the raftcache_cluster fixture has access control on.", "bool", False)


@pytest.fixture
def raftcache_cluster(_raftcache_nodes: tuple[str, dict[str, str], str | None]) -> Iterator[LocalCluster]:
    """A running raftcache cluster whose default namespace is empty. Its processes are shared by the tests of a session."""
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
