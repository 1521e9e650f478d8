"""The application's current span reaches the node: from both Python clients, through both gRPC servers."""

import asyncio
import subprocess
import sys
from dataclasses import replace

import pytest
from opentelemetry import trace

from raftcache import ops
from raftcache.client import AsyncClient, Client
from raftcache.clock import SystemClock
from tests.framework.gateway.grpc_server import serving
from tests.framework.gateway.memory_node import MemoryNode

CONTEXT = trace.SpanContext(0xABC, 0xDEF, is_remote=False, trace_flags=trace.TraceFlags(trace.TraceFlags.SAMPLED))
TRACEPARENT = "00-00000000000000000000000000000abc-0000000000000def-01"


async def test_calls_carry_the_current_span(kind: str) -> None:
    """Single calls and batches carry the current span, and a later call outside a span carries none."""
    node = MemoryNode(clock=SystemClock(), shards=1)
    bench = await serving(kind, node=node, gateway=replace(node.gateway(), tracing=True))
    endpoint, span = f"127.0.0.1:{bench.port}", trace.NonRecordingSpan(CONTEXT)

    def blocking() -> None:
        with Client(endpoint, timeout=60, sessions=False, routing="gateway") as client:
            with trace.use_span(span):
                client.put("k", b"v")
                client.batch([ops.get("k")])
            client.get("k")

    try:
        await asyncio.to_thread(blocking)
        async with AsyncClient(endpoint, timeout=60, sessions=False, routing="gateway") as client:
            with trace.use_span(span):
                await client.put("k", b"v")
                await client.batch([ops.get("k")])
            await client.get("k")
    finally:
        await bench.stop()
    assert [TRACEPARENT, TRACEPARENT, ""] * 2 == [request.traceparent for request in node.requests]


@pytest.mark.slow
def test_the_client_does_not_import_opentelemetry() -> None:
    """An application that does not trace needs no such package."""
    program = (
        "import sys; from raftcache.client.flows.tracing import current_traceparent; "
        "print([current_traceparent(), 'opentelemetry' in sys.modules])"
    )
    assert "['', False]\n" == subprocess.check_output([sys.executable, "-c", program], text=True)
