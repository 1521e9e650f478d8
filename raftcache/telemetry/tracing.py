"""Traces the requests on a node with OpenTelemetry. With tracing off it costs nothing.

Rules of this file:
- Traced code knows only two small protocols, `Tracer` and `Span`. With tracing off both are stateless objects whose
  methods return at once, and OpenTelemetry is not imported.
- A request's span starts where the request arrives, and is passed along. Code checks `span.recording` before it gathers
  attributes.
- Spans carry shards, terms, indexes and counts, never keys or values.
- Sampling is decided once, at a request's root span, by a ratio, unless the caller has already decided (W3C
  `traceparent`).
- The SDK reads the standard `OTEL_*` variables, so this file passes no argument that would hide one of them.
"""

import importlib
import os
import random
import socket
import sys
import threading
from collections.abc import Mapping
from types import ModuleType
from typing import TYPE_CHECKING, Protocol

from raftcache.errors import ConfigError
from raftcache.telemetry.names import SPANS
from raftcache.version import VERSION

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
    from opentelemetry.sdk.trace.export import SpanExporter
    from opentelemetry.trace import Span as OtelSpan

CLOSE_SECONDS = 5.0
"""How long a stopping node waits for its last spans to be exported."""

Attribute = str | int | float | bool


class Span(Protocol):
    """A timed step of a trace."""

    @property
    def recording(self) -> bool:
        """Whether the span is sampled. If not, attributes need not be gathered."""
        ...

    def set(self, name: str, value: Attribute) -> None:
        """Sets an attribute of the span."""

    def end(self, error: str = "") -> None:
        """Ends the span, as failed if `error` gives a reason. A second call does nothing."""
        ...

    def traceparent(self) -> str:
        """Returns the W3C `traceparent` with which another node continues this trace, or "" if there is no trace."""
        ...


class Tracer(Protocol):
    """Creates the spans of a node's traces."""

    @property
    def active(self) -> bool:
        """Whether tracing is on. If not, every span is `NO_SPAN`."""
        ...

    def start(self, name: str, *, parent: Span | None = None, traceparent: str = "") -> Span:
        """Starts one of `names.SPANS` below `parent`, or below the span of another process in `traceparent`."""
        ...

    def close(self) -> None:
        """Exports the remaining spans, which may take a few seconds."""
        ...


# --- Off ----------------------------------------------------------------------------------------------------------


class _NoSpan:
    """The span that is used when tracing is off. It records nothing."""

    __slots__ = ()
    recording = False

    def set(self, name: str, value: Attribute) -> None:
        del name, value

    def end(self, error: str = "") -> None:
        del error

    def traceparent(self) -> str:
        return ""


class _NoTracer:
    """The tracer that is used when tracing is off. It always returns `NO_SPAN`."""

    __slots__ = ()
    active = False

    def start(self, name: str, *, parent: Span | None = None, traceparent: str = "") -> Span:
        del name, parent, traceparent
        return NO_SPAN

    def close(self) -> None:
        return


NO_SPAN: Span = _NoSpan()
NO_TRACER: Tracer = _NoTracer()


# --- On -----------------------------------------------------------------------------------------------------------


def make_tracer(
    kind: str, *, sample_ratio: float, otlp_endpoint: str = "", attributes: Mapping[str, str] | None = None
) -> Tracer:
    """Returns the tracer for the setting `telemetry.tracing`: `off`, `otlp`, or `console` for standard error.
    `attributes` describe the node, and are added to the resource of all its spans.

    Raises: `ConfigError` with the install command, if the packages for it are missing.
    """
    if kind == "off" or os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true":
        return NO_TRACER
    assert kind in ("otlp", "console"), kind
    exporter = _console_exporter() if kind == "console" else _otlp_exporter(otlp_endpoint)
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    # A thread of the library exports the spans, so the node waits neither for a collector nor for a blocked console.
    # The console's delay is short because a person is watching.
    processor = BatchSpanProcessor(exporter, schedule_delay_millis=100 if kind == "console" else None)
    return _OtelTracer(_provider(processor, attributes or {}), sample_ratio)


def _console_exporter() -> "SpanExporter":
    """Returns an exporter that prints spans to standard error. Raises: `ConfigError` if the SDK is not installed."""
    _require("opentelemetry.sdk.trace.export", kind="console", extra="server")
    from opentelemetry.sdk.trace.export import ConsoleSpanExporter

    return ConsoleSpanExporter(out=sys.stderr)


def _otlp_exporter(endpoint: str) -> "SpanExporter":
    """Returns an OpenTelemetry exporter that sends spans to the collector at the URL `endpoint`. The variables
    `OTEL_EXPORTER_OTLP_*` choose the protocol, and the collector if `endpoint` is empty.

    Raises: `ConfigError` if the protocol is not supported, or its package is not installed.
    """
    protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    package = {"grpc": "grpc", "http/protobuf": "http"}.get(protocol or "grpc")
    if package is None:
        raise ConfigError(
            f"OTEL_EXPORTER_OTLP_PROTOCOL and OTEL_EXPORTER_OTLP_TRACES_PROTOCOL take grpc or http/protobuf, not {protocol!r}",
            metadata={"path": "telemetry.tracing"},
        )
    module = _require(f"opentelemetry.exporter.otlp.proto.{package}.trace_exporter", kind="otlp", extra="server,otlp")
    exporter: SpanExporter = module.OTLPSpanExporter(endpoint=endpoint or None)
    return exporter


def _require(module: str, *, kind: str, extra: str) -> ModuleType:
    """Imports and returns an optional tracing module. Raises: `ConfigError` that names the `extra` to install."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise ConfigError(
            f"OTEL_TRACES_EXPORTER={kind} needs packages that are not installed ({error}): "
            f"install the same wheel or source again with the extras [{extra}]; see `raftcache help install`",
            metadata={"path": "telemetry.tracing"},
        ) from error


def _provider(processor: "SpanProcessor", attributes: Mapping[str, str]) -> "TracerProvider":
    """Returns a tracer provider for `processor`. `OTEL_*` variables choose its sampler, and override `attributes`."""
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider

    own = {"service.name": "raftcache", "service.version": VERSION, "host.name": socket.gethostname(), **attributes}
    provider = TracerProvider(
        resource=Resource.create({**own, "process.pid": os.getpid()}).merge(OTELResourceDetector().detect()),
        shutdown_on_exit=False,
    )
    provider.add_span_processor(processor)
    return provider


class _OtelTracer:
    """Implements `Tracer` with OpenTelemetry. It uses its own provider, and leaves the global one untouched."""

    active = True

    def __init__(self, provider: "TracerProvider", sample_ratio: float) -> None:
        """Creates a tracer that records `sample_ratio` of new traces, unless OTEL_TRACES_SAMPLER names a sampler."""
        from opentelemetry import trace
        from opentelemetry.context import Context
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        self._api = trace
        self._empty_context = Context()
        self._random = random.Random()
        self._sample_ratio = 1.0 if os.environ.get("OTEL_TRACES_SAMPLER") else sample_ratio
        self._propagator = TraceContextTextMapPropagator()
        self._provider = provider
        self._tracer = provider.get_tracer("raftcache.node", VERSION)

    def start(self, name: str, *, parent: Span | None = None, traceparent: str = "") -> Span:
        """Starts a span, or returns `NO_SPAN` for a new trace that is not sampled."""
        assert name in SPANS, f"{name} is not in names.SPANS"
        # An empty context, never the current one: a span's parent is what the caller says, not what happens to be open.
        context = self._empty_context
        if isinstance(parent, _OtelSpan):
            context = self._api.set_span_in_context(parent.inner, context)
        elif traceparent:
            # What cannot be read counts as absent.
            context = self._propagator.extract({"traceparent": traceparent}, context)
        # The SDK could sample too, but it takes as long to drop a span as the node takes to serve a read.
        if parent is NO_SPAN or (not context and self._random.random() >= self._sample_ratio):
            return NO_SPAN
        return _OtelSpan(self._tracer.start_span(name, context=context, kind=self._api.SpanKind[SPANS[name]]))

    def close(self) -> None:
        """Exports the remaining spans and shuts OpenTelemetry down, waiting at most `CLOSE_SECONDS`."""
        # The exporter keeps retrying an unreachable collector, and the node's shutdown must not wait for that.
        last = threading.Thread(target=self._provider.shutdown, name="raftcache-last-spans", daemon=True)
        last.start()
        last.join(CLOSE_SECONDS)


class _OtelSpan:
    """Implements `Span` by wrapping an OpenTelemetry span."""

    __slots__ = ("inner",)

    def __init__(self, inner: "OtelSpan") -> None:
        self.inner = inner

    @property
    def recording(self) -> bool:
        """Whether the OpenTelemetry span is sampled and has not ended."""
        return self.inner.is_recording()

    def set(self, name: str, value: Attribute) -> None:
        # The prefix keeps our names apart from OpenTelemetry's own.
        self.inner.set_attribute(f"raftcache.{name}", value)

    def end(self, error: str = "") -> None:
        if not self.inner.is_recording():
            return
        if error:
            from opentelemetry.trace import Status, StatusCode

            self.inner.set_attribute("error.type", error)
            self.inner.set_status(Status(StatusCode.ERROR, error))
        self.inner.end()

    def traceparent(self) -> str:
        context = self.inner.get_span_context()
        if not context.is_valid:
            return ""
        return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
