"""Records the spans that a test produces."""

from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftcache.telemetry.tracing import _OtelTracer, _provider


def recorded(ratio: float = 1.0) -> tuple[_OtelTracer, InMemorySpanExporter]:
    """Returns a tracer that samples `ratio` of the traces, and the exporter that collects its spans."""
    exporter = InMemorySpanExporter()
    return _OtelTracer(_provider(SimpleSpanProcessor(exporter), {"node": "1"}), ratio), exporter
