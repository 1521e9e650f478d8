"""A plain Node.js stub works: a client made from the .proto files alone, by another gRPC library."""

import asyncio
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from raftcache.auth.login import Login
from raftcache.errors import Overloaded
from tests.framework.auth import AuthBench, password_of, prefix_role
from tests.framework.gateway.grpc_server import ServerHarness, serving
from tests.framework.processes.nodejs import NODE, needs_node, nodejs_project

pytestmark = needs_node


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Node.js programs with their packages."""
    return nodejs_project(tmp_path_factory.mktemp("nodejs"))


async def run(project: Path, bench: ServerHarness, *arguments: str, **environ: str) -> tuple[int, list[Any], list[Any]]:
    """Runs the client against the gRPC server; its exit code, and the JSON lines it wrote to both outputs."""
    assert NODE
    address = f"127.0.0.1:{bench.port}"
    process = await asyncio.create_subprocess_exec(
        NODE,
        "plain.mjs",
        address,
        *arguments,
        cwd=project,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=dict(os.environ) | {"NODE_NO_WARNINGS": "1"} | environ,
    )
    try:
        async with asyncio.timeout(60):
            out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode is not None
    return process.returncode, lines_of(out), lines_of(err)


def lines_of(data: bytes) -> list[Any]:
    return [json.loads(line) for line in data.splitlines()]


@pytest.mark.parametrize("kind", [pytest.param("grpcio", marks=pytest.mark.slow), "http2"])
async def test_a_value_is_written_and_read(project: Path, bench: ServerHarness) -> None:
    """The stub writes and reads a key, and reads a key that does not exist."""
    code, (written,), _ = await run(project, bench, "put", "grüße", "wörld")
    assert (0, True) == (code, written["succeeded"])
    _, (read,), _ = await run(project, bench, "get", "grüße")
    assert ("wörld", "1") == (read["value"], read["version"])
    _, (absent,), _ = await run(project, bench, "get", "nothing")
    assert absent["value"] is None


@pytest.mark.slow
async def test_error_details_are_decoded(project: Path, bench: ServerHarness) -> None:
    """A refused call ends with exit code 1 and the facts of google.rpc.Status."""
    bench.node.fail = lambda _: Overloaded("too much", metadata={"setting": "limits.x"})
    code, out, (facts,) = await run(project, bench, "put", "k", "v")
    assert (1, []) == (code, out)
    assert {
        "reason": "OVERLOADED",
        "definite": True,
        "retryable": True,
        "retryAfterMs": 100,
        "metadata": {"setting": "limits.x", "shard": facts["metadata"]["shard"]},
        "code": 8,
        "message": "too much",
    } == facts


@pytest.mark.slow
async def test_a_pipeline_keeps_its_order(project: Path, bench: ServerHarness) -> None:
    """Each get on the stream sees the put that was sent before it."""
    code, responses, _ = await run(project, bench, "pipeline", "100")
    assert 0 == code
    assert [(str(number), str(number)) for number in range(1, 101)] == [(a["request_id"], a["got"]) for a in responses]


@pytest.mark.slow
async def test_calls_and_streams_sign_in(project: Path) -> None:
    """A password and a token from the environment work as plain metadata, and the user's rights apply."""
    auth = AuthBench()
    auth.add_user("ada", prefix_role(b"example/"))
    auth.authorizer.when_ready(Login("127.0.0.1:1", user="ada", secret=password_of("ada")), lambda: None)
    auth.scheduler.run()
    bench = await serving(auth=auth)
    try:
        _, (response,), _ = await run(project, bench, "pipeline", "1", RAFTCACHE_TOKEN=auth.tokens["ada"].decode())
        password = {"RAFTCACHE_USER": "ada", "RAFTCACHE_PASSWORD": password_of("ada").decode()}
        code, _, (refusal,) = await run(project, bench, "get", "other", **password)
    finally:
        await bench.stop()
    assert ("1", 1, "PERMISSION_DENIED") == (response["got"], code, refusal["reason"])
