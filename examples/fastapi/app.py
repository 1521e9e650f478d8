"""A FastAPI application that counts visits in raftcache. Each HTTP request makes one trace, down to the commit."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

import raftcache

# This is the usual setup of OpenTelemetry. The raftcache client finds the provider by itself.
provider = TracerProvider(resource=Resource.create({"service.name": "visits"}))
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)

# With routing="gateway" the first node forwards requests to the shards' leaders, which shows in the traces.
rc = raftcache.AsyncClient(os.environ.get("RAFTCACHE_ENDPOINTS", "127.0.0.1:7400"), routing="gateway")


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Closes the client and exports the last spans when the application stops."""
    async with rc:
        yield
    provider.shutdown()


app = FastAPI(lifespan=lifespan)
FastAPIInstrumentor.instrument_app(app, exclude_spans=["receive", "send"])


@app.post("/visits/{page}")
async def visit(page: str) -> dict[str, int]:
    """Counts a visit of `page`, and returns the number of its visits."""
    return {"visits": await rc.incr(f"visits:{page}")}
