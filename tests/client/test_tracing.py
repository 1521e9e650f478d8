"""Both clients record spans by OpenTelemetry's conventions for databases, and send their context to the node."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftcache import ops
from raftcache.client import AsyncClient, Client, ConditionFailed
from raftcache.client.flows.tracing import ClientTracer, current_traceparent
from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError
from tests.framework.gateway.grpc_server import serving
from tests.framework.gateway.memory_node import MemoryNode


@pytest.fixture
def exporter(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """Collects the spans of a tracer provider that is the global one during the test."""
    found, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(found))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return found


@pytest.fixture
def node() -> MemoryNode:
    return MemoryNode(clock=SystemClock(), shards=1)


@pytest.fixture
async def options(node: MemoryNode) -> AsyncIterator[dict[str, Any]]:
    """The arguments of a client of `node`, which is served during the test."""
    bench = await serving("http2", node=node, gateway=replace(node.gateway(), tracing=True))
    endpoint = f"127.0.0.1:{bench.port}"
    yield {"endpoints": endpoint, "timeout": 60, "sessions": False, "routing": "gateway"}
    await bench.stop()


def call_blocking(options: dict[str, Any]) -> None:
    with Client(**options) as rc:
        rc.put("a", b"1")
        rc.get_many(["a", "b"])
        rc.batch([ops.get("a"), ops.delete("b")])
        with rc.pipeline() as pipeline:
            pipeline.get("a")
            pipeline.get("b")
        rc.txn([], [ops.put("a", b"2")])


async def call_async(options: dict[str, Any]) -> None:
    async with AsyncClient(**options) as rc:
        await rc.put("a", b"1")
        await rc.get_many(["a", "b"])
        await rc.batch([ops.get("a"), ops.delete("b")])
        async with rc.pipeline() as pipeline:
            await pipeline.get("a")
            await pipeline.get("b")
        await rc.txn([], [ops.put("a", b"2")])


@pytest.mark.parametrize("blocking", [True, False])
async def test_each_call_has_a_span_that_its_requests_name(
    exporter: InMemorySpanExporter, node: MemoryNode, options: dict[str, Any], blocking: bool
) -> None:
    """The spans are children of the application's span, and have exactly the conventional attributes."""
    with trace.get_tracer("application").start_as_current_span("request") as request:
        await (asyncio.to_thread(call_blocking, options) if blocking else call_async(options))
    spans = [span for span in exporter.get_finished_spans() if span.parent == request.get_span_context()]
    sizes = {"Put": 1, "BATCH Get": 2, "BATCH": 2, "PIPELINE": 2, "Transaction": 1}
    parents = []
    for (operation, size), span in zip(sizes.items(), spans, strict=True):
        assert (f"{operation} default", trace.SpanKind.CLIENT) == (span.name, span.kind)
        assert {
            "db.system.name": "raftcache",
            "db.namespace": "default",
            "db.operation.name": operation,
            "server.address": "127.0.0.1",
            "server.port": int(options["endpoints"].partition(":")[2]),
            **({"db.operation.batch.size": size} if size > 1 else {}),
        } == dict(span.attributes or {})
        parents += [f"{span.context.span_id:016x}"] * size
    assert parents == [request.traceparent.split("-")[2] for request in node.requests]


async def test_an_error_is_recorded_by_its_reason_alone(
    exporter: InMemorySpanExporter, options: dict[str, Any]
) -> None:
    """That holds in batches and pipelines too. A condition that does not hold is no error."""
    async with AsyncClient(**options) as rc:
        await rc.put("secret", b"secret")
        with pytest.raises(RaftCacheError) as raised:
            await rc.incr("secret")
        await rc.batch([ops.get("a"), ops.incr("secret")], return_exceptions=True)
        async with rc.pipeline() as pipeline:
            future = await pipeline.incr("secret")
            with pytest.raises(RaftCacheError):
                await future
        assert isinstance(
            (await rc.batch([ops.put("secret", b"", if_absent=True)], return_exceptions=True))[0], ConditionFailed
        )
    spans = exporter.get_finished_spans()
    failed = {span.name: (span.attributes or {})["error.type"] for span in spans if not span.status.is_ok}
    assert dict.fromkeys(["Increment default", "BATCH default", "PIPELINE default"], raised.value.reason) == failed
    assert not any("secret" in span.to_json() or span.events for span in spans)


async def test_a_cancelled_call_ends_its_span(exporter: InMemorySpanExporter, options: dict[str, Any]) -> None:
    """The span is no error, and does not stay the current one of its task."""
    async with AsyncClient(**options) as rc:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await rc.get("a")
    assert [("Get default", True)] == [(span.name, span.status.is_ok) for span in exporter.get_finished_spans()]
    assert trace.INVALID_SPAN is trace.get_current_span()


def test_an_unsampled_trace_stays_unsampled() -> None:
    """The flags of the context tell the node that the application does not record this trace."""
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 2, is_remote=False))):
        assert f"00-{1:032}-{2:016}-00" == current_traceparent()


def test_spans_begin_when_a_provider_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client may be older than the provider, and the standard variable switches its spans off."""
    tracer = ClientTracer("")
    assert not tracer.is_active()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: TracerProvider(shutdown_on_exit=False))
    assert tracer.is_active()
    monkeypatch.setenv("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "redis, raftcache")
    assert not ClientTracer("").is_active()
