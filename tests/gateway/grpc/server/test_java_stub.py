"""A plain grpc-java stub works. That library has its own HTTP/2 implementation, Netty."""

import asyncio
import subprocess

import pytest

from raftcache.errors import Overloaded
from tests.framework.gateway.grpc_server import ServerHarness
from tests.framework.grpc_java import build_java_program
from tests.framework.sources import TOP

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def command(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The command that runs the compiled Java program."""
    return build_java_program(TOP / "tests" / "framework" / "java" / "PlainStub.java", tmp_path_factory.mktemp("java"))


async def run(command: list[str], bench: ServerHarness, scenario: str) -> list[str]:
    """Runs a scenario against the gRPC server, and returns the lines that it printed."""
    arguments = [*command, f"127.0.0.1:{bench.port}", scenario]
    return (await asyncio.to_thread(subprocess.check_output, arguments, text=True, timeout=120)).splitlines()


async def test_large_values_are_written_and_read(command: list[str], bench: ServerHarness) -> None:
    """A value of several frames comes back unchanged, whether or not its request was compressed."""
    assert ["identity true", "gzip true"] == await run(command, bench, "values")


async def test_a_pipeline_keeps_its_order(command: list[str], bench: ServerHarness) -> None:
    """Each get on the stream sees the put that was sent before it."""
    assert [f"{number} {number}" for number in range(1, 101)] == await run(command, bench, "pipeline")


async def test_an_error_has_its_status_and_trailers(command: list[str], bench: ServerHarness) -> None:
    """The stub receives the trailers that tell a program whether it may retry."""
    bench.node.fail = lambda _: Overloaded("too much")
    assert ["RESOURCE_EXHAUSTED: too much", "OVERLOADED", "true"] == await run(command, bench, "error")
