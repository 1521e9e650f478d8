"""The client's OpenTelemetry spans, and the trace context that its requests take to the nodes.

Rules of this file:
- The client never imports OpenTelemetry. It uses the API that the application has imported, and the global tracer provider.
- Spans follow the stable semantic conventions for database clients. One span covers a call with all its retries.
- Spans hold no keys and no values. They hold no error messages either, because those may quote a key.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from raftcache.client.model.errors import ConditionFailed
from raftcache.client.model.ops import UnaryMethod
from raftcache.errors import RaftCacheError
from raftcache.version import VERSION

SCHEMA_URL = "https://opentelemetry.io/schemas/1.33.0"
"""The release of OpenTelemetry's semantic conventions that the spans follow. It is the first with stable database
conventions.
"""


class ClientTracer:
    """Starts the OpenTelemetry spans of one client's calls, if the application has configured a tracer provider."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace or "default"
        disabled = os.environ.get("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").split(",")
        self._is_disabled = any(name.strip() in ("raftcache", "*") for name in disabled)
        self._tracer: Any = None
        """The OpenTelemetry tracer, or None until the application has set its provider, which it can do only once."""

    def is_active(self) -> bool:
        """Returns whether calls get spans. That may begin at any time, when the application sets its tracer provider."""
        if self._tracer is None and not self._is_disabled and (api := _imported_api()) is not None:
            provider = api.get_tracer_provider()
            if type(provider) not in (api.ProxyTracerProvider, api.NoOpTracerProvider):
                self._tracer = provider.get_tracer("raftcache.client", VERSION, SCHEMA_URL)
        return self._tracer is not None

    def start(self, operation: str) -> "ClientSpan":
        """Starts a span below the application's current one. `is_active` must have returned True."""
        api = _imported_api()
        assert api is not None
        attributes = {"db.system.name": "raftcache", "db.namespace": self._namespace, "db.operation.name": operation}
        name = f"{operation} {self._namespace}"
        return ClientSpan(api, self._tracer.start_span(name, kind=api.SpanKind.CLIENT, attributes=attributes))


class ClientSpan:
    """The OpenTelemetry span of one client call, batch or pipeline."""

    def __init__(self, api: ModuleType, span: Any) -> None:
        self._api = api
        self._span = span
        self._has_failed = False

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Makes this span the parent of the requests in a `with` block. An exception marks it as failed."""
        with self._api.use_span(self._span, record_exception=False, set_status_on_exception=False):
            try:
                yield
            except BaseException as error:
                self.record_outcome(error)
                raise

    def record_outcome(self, outcome: object) -> None:
        """Marks the span as failed at the first error other than `ConditionFailed` or a cancellation."""
        if self._has_failed or not isinstance(outcome, Exception) or isinstance(outcome, ConditionFailed):
            return
        self._has_failed = True
        self._span.set_status(self._api.StatusCode.ERROR)
        if isinstance(outcome, RaftCacheError):
            self._span.set_attributes({"error.type": outcome.reason, "db.response.status_code": outcome.reason})
        else:
            self._span.set_attribute("error.type", type(outcome).__qualname__)

    def end(self, endpoint: str, *, attempts: int = 1, operations: int = 1) -> None:
        """Ends the span. `endpoint` is the `host:port` of the last node that the call has used, or empty."""
        span = self._span
        if span.is_recording():
            host, _, port = endpoint.rpartition(":")
            if port.isdecimal():
                span.set_attributes({"server.address": host.strip("[]"), "server.port": int(port)})
            if operations != 1:
                span.set_attribute("db.operation.batch.size", operations)
            if attempts > 1:
                span.set_attribute("raftcache.attempts", attempts)
        span.end()


def operation_name(methods: Sequence[UnaryMethod]) -> str:
    """Returns the `db.operation.name` of a call with these methods: `Put`, `BATCH Put`, or `BATCH` if they differ."""
    if len({method.path for method in methods}) != 1:
        return "BATCH"
    name = methods[0].path.rpartition("/")[2]
    return name if len(methods) == 1 else f"BATCH {name}"


def current_traceparent() -> str:
    """Returns the W3C `traceparent` of the current OpenTelemetry span of this thread or task, or "" if there is none."""
    api = _imported_api()
    if api is None:
        return ""
    context = api.get_current_span().get_span_context()
    if not context.is_valid:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


def _imported_api() -> ModuleType | None:
    """Returns the module `opentelemetry.trace` if the application has imported it, and otherwise None."""
    api = sys.modules.get("opentelemetry.trace")
    # Another thread may be in the middle of importing the module. `use_span` is the last function that it defines.
    return api if api is not None and hasattr(api, "use_span") else None
