"""Tracing does nothing when it is off, and records the right tree of spans when it is on."""

import builtins
import io
import subprocess
import sys
import threading

import pytest

from raftcache.config.load import load
from raftcache.errors import ConfigError
from raftcache.telemetry import names, tracing
from raftcache.telemetry.tracing import NO_SPAN, NO_TRACER, make_tracer
from tests.framework.spans import recorded


class Unread(io.StringIO):
    """A stream that takes nothing before it is read."""

    def __init__(self, reading: threading.Event) -> None:
        super().__init__()
        self._reading = reading

    def write(self, text: str) -> int:
        self._reading.wait()
        return len(text)


def test_off_is_one_object_that_does_nothing() -> None:
    """With tracing off, every span is one shared object without state or trace context."""
    tracer = make_tracer("off", sample_ratio=1.0)
    assert tracer is NO_TRACER
    assert not tracer.active
    span = tracer.start(names.SPAN_GATEWAY)
    span.set("shard", 1)
    assert span is NO_SPAN
    assert not span.recording
    assert "" == span.traceparent()
    span.end()
    tracer.close()


def test_off_imports_nothing_of_opentelemetry() -> None:
    """With tracing off, OpenTelemetry is not imported."""
    program = (
        "import sys, raftcache.telemetry.tracing as t; t.make_tracer('off', sample_ratio=1.0).start('apply'); "
        "print([name for name in sys.modules if name.startswith('opentelemetry')])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "[]" == done.stdout.strip()


def test_spans_have_parents_kinds_attributes_and_errors() -> None:
    """A request's span is the parent of its proposal, and only the former is a server span."""
    tracer, exporter = recorded()
    request = tracer.start(names.SPAN_GATEWAY)
    assert request.recording
    propose = tracer.start(names.SPAN_PROPOSE, parent=request)
    propose.set("shard", 3)
    fsync = tracer.start(names.SPAN_FSYNC, parent=propose)
    fsync.end()
    propose.end("NOT_LEADER")
    propose.end()
    request.end()

    spans = {span.name: span for span in exporter.get_finished_spans()}
    assert {names.SPAN_GATEWAY, names.SPAN_PROPOSE, names.SPAN_FSYNC} == set(spans)
    gateway = spans[names.SPAN_GATEWAY]
    parent = spans[names.SPAN_PROPOSE].parent
    assert parent is not None
    assert gateway.context.span_id == parent.span_id
    assert {"raftcache.shard": 3, "error.type": "NOT_LEADER"} == dict(spans[names.SPAN_PROPOSE].attributes or {})
    assert "NOT_LEADER" == spans[names.SPAN_PROPOSE].status.description
    assert ["INTERNAL", "INTERNAL", "SERVER"] == [span.kind.name for span in spans.values()]
    tracer.close()


def test_a_trace_goes_on_in_the_next_node() -> None:
    """`traceparent` continues a trace on the next node, and an unreadable one starts a new trace."""
    tracer, exporter = recorded()
    here = tracer.start(names.SPAN_GATEWAY)
    there = tracer.start(names.SPAN_PROPOSE, traceparent=here.traceparent())
    stranger = tracer.start(names.SPAN_PROPOSE, traceparent="garbage")
    for span in (stranger, there, here):
        span.end()
    lost, continued, root = exporter.get_finished_spans()
    assert root.context.trace_id == continued.context.trace_id
    assert root.context.trace_id != lost.context.trace_id
    tracer.close()


def test_the_callers_decision_wins_over_the_ratio() -> None:
    """With a ratio of 0 nothing is recorded but what the caller records."""
    tracer, exporter = recorded(ratio=0.0)
    own = tracer.start(names.SPAN_GATEWAY)
    assert not own.recording
    tracer.start(names.SPAN_PROPOSE, parent=own).end()
    tracer.start(names.SPAN_GATEWAY, traceparent="00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01").end()
    assert 1 == len(exporter.get_finished_spans())
    tracer.close()


def test_standard_variables_override_the_resource_and_the_sampler(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's own attributes stay where no variable replaces them."""
    monkeypatch.setenv("OTEL_SERVICE_NAME", "sessions")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "host.name=h1")
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "always_on")
    tracer, exporter = recorded(ratio=0.0)
    tracer.start(names.SPAN_GATEWAY).end()
    (span,) = exporter.get_finished_spans()
    assert ["sessions", "h1", "1"] == [span.resource.attributes[name] for name in ("service.name", "host.name", "node")]


def test_standard_variables_switch_tracing_on_and_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's setting overrides OTEL_TRACES_EXPORTER, and OTEL_SDK_DISABLED overrides both."""
    assert "otlp" == load(environ={"OTEL_TRACES_EXPORTER": "otlp"}).telemetry.tracing
    assert "off" == load(environ={"OTEL_TRACES_EXPORTER": "none"}).telemetry.tracing
    assert "off" == load(environ={"OTEL_TRACES_EXPORTER": "otlp"}, flags={"telemetry.tracing": "off"}).telemetry.tracing
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")
    assert NO_TRACER is make_tracer("otlp", sample_ratio=1.0)


def test_an_unknown_export_protocol_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the protocols that exist."""
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json")
    with pytest.raises(ConfigError, match="grpc or http/protobuf"):
        make_tracer("otlp", sample_ratio=1.0)


def test_a_failed_span_has_its_reason_as_status() -> None:
    """The reason with which a span ends is the description of its status."""
    tracer, exporter = recorded()
    tracer.start(names.SPAN_APPLY).end("ValueError")
    (span,) = exporter.get_finished_spans()
    assert "ValueError" == span.status.description
    tracer.close()


def test_a_span_that_is_not_in_the_table_is_a_bug() -> None:
    """Dashboards look for the table's names."""
    tracer, _ = recorded()
    with pytest.raises(AssertionError):
        tracer.start("other")
    tracer.close()


def test_the_console_prints_to_standard_error(capsys: pytest.CaptureFixture[str]) -> None:
    """Standard output is reserved for a command's results."""
    tracer = make_tracer("console", sample_ratio=1.0)
    tracer.start(names.SPAN_APPLY).end()
    tracer.close()
    printed = capsys.readouterr()
    assert "" == printed.out
    assert '"name": "apply"' in printed.err


def test_a_console_that_nobody_reads_holds_up_neither_spans_nor_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """A console exporter whose output nobody reads blocks neither spans nor the shutdown."""
    reading = threading.Event()
    monkeypatch.setattr(tracing, "CLOSE_SECONDS", 0.01)
    monkeypatch.setattr("sys.stderr", Unread(reading))
    tracer = make_tracer("console", sample_ratio=1.0)
    for _ in range(3):
        tracer.start(names.SPAN_APPLY).end()
    tracer.close()
    reading.set()


def test_a_missing_extra_is_named_with_the_command_that_installs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """A missing extra is reported with its install command and not as an ImportError."""
    real = builtins.__import__

    def refuse(name: str, *arguments: object, **more: object) -> object:
        if name.startswith("opentelemetry.exporter"):
            raise ImportError(f"No module named {name!r}")
        return real(name, *arguments, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(builtins, "__import__", refuse)
    monkeypatch.setattr("importlib.import_module", refuse)
    with pytest.raises(ConfigError, match=r"with the extras \[server,otlp\]"):
        make_tracer("otlp", sample_ratio=1.0, otlp_endpoint="http://127.0.0.1:4317")
