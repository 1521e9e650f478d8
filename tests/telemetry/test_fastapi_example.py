"""The FastAPI example and three real nodes export one connected trace for each HTTP request."""

import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import grpc
import pytest

from tests.framework.client.fastapi_app import NEEDS_FASTAPI, application
from tests.framework.processes.cluster import running, wait_until

pytestmark = [pytest.mark.long, NEEDS_FASTAPI]

DIRECT = """\
POST /visits/{page}, SERVER, visits
 Increment default, CLIENT, visits
  gateway, SERVER, entry node
   propose, INTERNAL, entry node
    apply, INTERNAL, entry node
    fsync, INTERNAL, entry node
    replicate, INTERNAL, entry node
"""
FORWARDED = """\
POST /visits/{page}, SERVER, visits
 Increment default, CLIENT, visits
  gateway, SERVER, entry node
   forward, CLIENT, entry node
    forwarded, SERVER, raftcache
     propose, INTERNAL, raftcache
      apply, INTERNAL, raftcache
      fsync, INTERNAL, raftcache
      replicate, INTERNAL, raftcache
"""


class OtlpCollector:
    """Keeps the spans that processes export, each with the attributes of its resource."""

    def __init__(self) -> None:
        self.urls: dict[str, str] = {}
        """The URL for each OTLP protocol."""
        self._spans: list[tuple[Any, dict[str, str]]] = []

    def export(self, request: bytes, _: object = None) -> bytes:
        from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

        for group in ExportTraceServiceRequest.FromString(request).resource_spans:
            resource = {each.key: each.value.string_value for each in group.resource.attributes}
            self._spans += [(span, resource) for scope in group.scope_spans for span in scope.spans]
        return b""

    def trees(self, entry_node: int, parent: Any = None, depth: int = 0) -> Iterator[str]:
        """Yields each root span, or each child of `parent`, with its descendants as indented lines."""
        for span, resource in list(self._spans):
            if span.parent_span_id == (parent.span_id if parent else b""):
                assert parent is None or parent.trace_id == span.trace_id
                kind = span.SpanKind.Name(span.kind).removeprefix("SPAN_KIND_")
                is_entry = resource.get("service.instance.id") == str(entry_node)
                line = f"{' ' * depth}{span.name}, {kind}, {'entry node' if is_entry else resource['service.name']}\n"
                yield line + "".join(sorted(self.trees(entry_node, span, depth + 1)))


@pytest.fixture
def collector() -> Iterator[OtlpCollector]:
    """A collector that listens on loopback, for gRPC and for HTTP."""
    found = OtlpCollector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            found.export(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    methods = {"Export": grpc.unary_unary_rpc_method_handler(found.export)}
    service = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", methods)
    with ThreadPoolExecutor(4) as threads, ThreadingHTTPServer(("127.0.0.1", 0), Handler) as http:
        server = grpc.server(threads, [service])
        found.urls["grpc"] = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        found.urls["http/protobuf"] = f"http://127.0.0.1:{http.server_port}"
        server.start()
        threads.submit(http.serve_forever)
        yield found
        http.shutdown()
        server.stop(None).wait()


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_one_trace_leads_from_the_http_request_to_the_commit(
    protocol: str, collector: OtlpCollector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That holds with and without forwarding, on nodes that are configured only by the standard variables."""
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "otlp")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.urls[protocol])
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "100")
    with running(tmp_path, shards=3) as cluster:
        cluster.wait_preferred_leaders()
        entry = cluster.leader_of(1)
        entry_id = cluster.node_id(entry)
        with application(
            "app", RAFTCACHE_ENDPOINTS=entry.address, OTEL_EXPORTER_OTLP_ENDPOINT=collector.urls["grpc"]
        ) as url:
            for page in range(30):
                with urllib.request.urlopen(f"{url}/visits/{page}", b"", timeout=120) as response:
                    assert b'{"visits":1}' == response.read()
            try:
                wait_until(lambda: {DIRECT, FORWARDED} <= set(collector.trees(entry_id)), "both kinds of trace")
            finally:
                print(*set(collector.trees(entry_id)), sep="\n")
