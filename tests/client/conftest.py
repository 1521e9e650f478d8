"""The fixtures of the client's tests: one real cluster for all of them, and one interface for both clients."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from raftcache.client import AsyncClient, Client
from tests.framework.client.shared_cluster import SHARDS, TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, running


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three node processes with four shards. A test that kills a node starts it again."""
    with running(tmp_path_factory.mktemp("cluster"), shards=SHARDS) as found:
        yield found


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """A client of the shared cluster, with a long timeout."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found


class Awaited:
    """A `Client` that looks like an `AsyncClient`, so that one test is for both. Blocks the loop, which nobody else uses."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._client, name)

        async def call(*args: Any, **options: Any) -> Any:
            return method(*args, **options)

        return call

    async def scan(self, **options: Any) -> AsyncIterator[Any]:
        for entry in self._client.scan(**options):
            yield entry


@pytest.fixture(params=["threads", "asyncio"])
async def rc(request: pytest.FixtureRequest, cluster: Cluster) -> AsyncIterator[Any]:
    """Runs the test once with `AsyncClient`, and once with `Client` behind the same interface."""
    if request.param == "threads":
        with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client:
            yield Awaited(client)
    else:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client_of_loop:
            yield client_of_loop
