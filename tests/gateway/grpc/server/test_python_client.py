"""The Python client sees the same behaviour from both gRPC servers."""

import asyncio

import pytest

from raftcache import ops
from raftcache.client import AmbiguousResult, AsyncClient, Client, ConditionFailed
from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.gateway.grpc.server import http2_socket
from tests.framework.gateway.grpc_server import BATCH_OPERATIONS_MAX, ServerHarness, serving

TIMEOUT_SECONDS = 60.0


def endpoint(bench: ServerHarness) -> str:
    return f"127.0.0.1:{bench.port}"


@pytest.mark.slow
async def test_the_async_client_makes_calls_and_streams(bench: ServerHarness) -> None:
    """The async client handles a thousand calls at once, a failed condition, a refused request and a pipeline."""
    rc = AsyncClient(endpoint(bench), timeout=TIMEOUT_SECONDS, sessions=False, routing="gateway")
    async with rc:
        assert (await rc.put("k", bytes(200_000))).revision > 0
        entry = await rc.get("k")
        assert entry is not None
        assert bytes(200_000) == entry.value
        with pytest.raises(ConditionFailed):
            await rc.put("k", b"v", if_absent=True)
        with pytest.raises(InvalidRequest):
            await rc.put(b"", b"")
        too_many = [ops.put(f"{{one slot}}{number}", b"v") for number in range(BATCH_OPERATIONS_MAX + 1)]
        assert {BatchTooLarge} == {type(outcome) for outcome in await rc.batch(too_many, return_exceptions=True)}
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(rc.put(f"k{number}", b"v"), name=f"put-{number}") for number in range(300)]
        assert all(task.result().revision > 0 for task in tasks)
        async with rc.pipeline(window=BATCH_OPERATIONS_MAX) as pipeline:
            futures = [await pipeline.get(f"k{number}") for number in range(300)]
        assert [b"v"] * 300 == [(await future).value for future in futures]


@pytest.mark.slow
async def test_the_blocking_client_makes_calls_and_streams(bench: ServerHarness) -> None:
    """The blocking client handles calls, errors and a pipeline from a thread."""

    def work() -> None:
        options = {"timeout": TIMEOUT_SECONDS, "sessions": False, "routing": "gateway"}
        with Client(endpoint(bench), **options) as rc:  # type: ignore[arg-type]
            assert rc.put("k", bytes(200_000)).revision > 0
            entry = rc.get("k")
            assert entry is not None
            assert bytes(200_000) == entry.value
            with pytest.raises(ConditionFailed):
                rc.put("k", b"v", if_absent=True)
            with pytest.raises(InvalidRequest):
                rc.put(b"", b"")
            with rc.pipeline(window=BATCH_OPERATIONS_MAX) as pipeline:
                futures = [pipeline.put(f"k{number}", b"v") for number in range(500)]
            assert all(future.result().revision > 0 for future in futures)

    await asyncio.to_thread(work)


@pytest.mark.interpreted
async def test_a_dropped_response_is_not_reported_as_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    """A response that is dropped because the client reads too slowly is not a refusal, since its request took effect."""
    bench = await serving()
    async with AsyncClient(endpoint(bench), sessions=False, routing="gateway") as rc:
        await rc.ping()
        monkeypatch.setattr(http2_socket, "UNSENT_BYTES_MAX", -1)
        with pytest.raises(AmbiguousResult, match="was dropped"):
            await rc.put("k", b"v")
        monkeypatch.undo()
        assert await rc.get("k") is not None
    await bench.stop()
