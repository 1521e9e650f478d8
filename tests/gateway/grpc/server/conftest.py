"""A gRPC server on a free loopback port, over a node in memory, and a channel to it."""

from collections.abc import AsyncIterator

import pytest

from tests.framework.gateway.grpc_server import ServerHarness, serving


@pytest.fixture(params=["grpcio", "http2"])
def kind(request: pytest.FixtureRequest) -> str:
    """Each gRPC server in turn."""
    found: str = request.param
    return found


@pytest.fixture
async def bench(kind: str) -> AsyncIterator[ServerHarness]:
    """A gRPC server that serves."""
    bench = await serving(kind)
    yield bench
    await bench.stop()
