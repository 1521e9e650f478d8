"""The spans of a request belong to its caller's trace, at the gateway and at the node that it is forwarded to."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from raftcache.flow_control.token_bucket import TokenBucket
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.model.ids import Index, ShardId, Term
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.shard.replica.tracing import REQUESTS_PER_PARENT_MAX, EntryTraces, TracingSubmitter
from raftcache.shard.request import Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Put, WriteResult
from raftcache.v1 import kv_pb2, lease_pb2
from tests.framework.fakes.clock import ManualClock
from tests.framework.gateway.caller import Caller, get_item, put_item
from tests.framework.gateway.memory_node import MemoryNode, NobodyPeer
from tests.framework.nodes.cluster import TIMEOUT_NS, InProcessCluster, PendingRequest
from tests.framework.spans import recorded

TRACE, CALLER_SPAN = 0x1234567890ABCDEF1234567890ABCDEF, 0x1234567890ABCDEF
SAMPLED = f"00-{TRACE:032x}-{CALLER_SPAN:016x}-01"

CALLS: list[tuple[str, Message]] = [
    ("Get", kv_pb2.GetRequest(key=b"k")),
    ("Put", kv_pb2.PutRequest(key=b"k")),
    ("Batch", kv_pb2.BatchRequest(operations=[put_item(b"a", b"1"), put_item(b"b", b"2")])),
    ("Batch", kv_pb2.BatchRequest(operations=[put_item(b"a", b"1"), get_item(b"b")])),
    ("Scan", kv_pb2.ScanRequest()),
    ("DeleteRange", kv_pb2.DeleteRangeRequest(lo=b"a", hi=b"b")),
    ("OpenSession", kv_pb2.OpenSessionRequest(key=b"k")),
    ("GrantLease", lease_pb2.GrantLeaseRequest(key=b"k", ttl_ms=10_000)),
]


@pytest.mark.parametrize(("method", "message"), CALLS)
def test_every_request_of_a_call_is_a_child_of_the_callers_span(
    method: str, message: Message, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller has decided that the call is sampled, so the node's ratio of 0 does not count."""
    monkeypatch.setattr(NobodyPeer, "metadata", {"traceparent": SAMPLED})
    node, (tracer, exporter) = MemoryNode(), recorded(0.0)
    caller = Caller(node, replace(node.gateway(), node=TracingSubmitter(node, tracer, ManualClock()), tracing=True))
    assert not isinstance(caller.answer(method, message), ErrorStatus)
    parents = [(span.context.trace_id, span.parent.span_id) for span in exporter.get_finished_spans() if span.parent]
    assert [(TRACE, CALLER_SPAN)] * len(node.requests) == parents != []


def test_a_large_batch_adds_a_bounded_number_of_spans(monkeypatch: pytest.MonkeyPatch) -> None:
    """The operations beyond the limit are served without a span."""
    monkeypatch.setattr(NobodyPeer, "metadata", {"traceparent": SAMPLED})
    node, (tracer, exporter) = MemoryNode(), recorded()
    caller = Caller(node, replace(node.gateway(), node=TracingSubmitter(node, tracer, ManualClock()), tracing=True))
    caller.answer("Batch", kv_pb2.BatchRequest(operations=[get_item(b"%d" % number) for number in range(200)]))
    assert (200, REQUESTS_PER_PARENT_MAX) == (len(node.requests), len(exporter.get_finished_spans()))


def test_callers_cannot_force_more_spans_than_the_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """All requests are served. Those that are not sampled do not count, and time brings the allowance back."""
    node, clock, (tracer, exporter) = MemoryNode(), ManualClock(), recorded()
    submitter = TracingSubmitter(node, tracer, clock, limit=TokenBucket(burst=3, per_second=3))
    caller = Caller(node, replace(node.gateway(), node=submitter, tracing=True))
    totals = []
    for number, (pause_ms, flags) in enumerate([(0, "02"), (0, "03"), (0, "01"), (333, "01"), (667, "01")], 1):
        clock.advance_ms(pause_ms)
        monkeypatch.setattr(NobodyPeer, "metadata", {"traceparent": f"00-{TRACE:032x}-{number:016x}-{flags}"})
        caller.answer("Batch", kv_pb2.BatchRequest(operations=[get_item(b"a"), get_item(b"b")]))
        totals.append(len(exporter.get_finished_spans()))
    assert (10, [0, 2, 3, 3, 5]) == (len(node.requests), totals)


@pytest.mark.parametrize(("traceparent", "calls"), [("", 0), ("garbage", 0), (SAMPLED.removesuffix("01") + "00", 1)])
def test_a_batch_that_is_not_sampled_calls_the_sdk_at_most_once(
    traceparent: str, calls: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dropped span for each operation would double the CPU time of the batch."""
    monkeypatch.setattr(NobodyPeer, "metadata", {"traceparent": traceparent})
    node, (tracer, _) = MemoryNode(), recorded(0.0)
    monkeypatch.setattr(tracer, "_tracer", sdk := Mock(wraps=tracer._tracer))
    caller = Caller(node, replace(node.gateway(), node=TracingSubmitter(node, tracer, ManualClock()), tracing=True))
    caller.answer("Batch", kv_pb2.BatchRequest(operations=[get_item(b"a"), get_item(b"b")]))
    assert calls == sdk.start_span.call_count


def test_a_replaced_entry_is_not_shown_as_committed() -> None:
    """Its spans fail when the entry of a later leader is applied at its index."""
    tracer, exporter = recorded()
    traces = EntryTraces(tracer, ShardId(1))
    traces.on_proposed(Index(5), Term(1), [Request(0, Put(b"k", b""), slot_of(b"k"), 0, span=tracer.start("gateway"))])
    assert [] == traces.start_apply(LogEntry(index=Index(5), term=Term(2), kind=EntryKind.COMMANDS, data=b""))
    ended = {span.name: span.status.description for span in exporter.get_finished_spans()}
    assert {"replicate": "NOT_LEADER", "propose": "NOT_LEADER"} == ended


def spans_of_a_forwarded_put(traceparent: str, *, ratio: float) -> list[tuple[str, str]]:
    """The name of each span in the caller's trace, and the name of its parent."""
    tracer, exporter = recorded(ratio)
    nodes = InProcessCluster(3, tracer=tracer)
    leader = nodes.lead()
    follower = next(node for node in nodes if node is not leader)
    assert follower.server is not None
    deadline_ns = follower.clock.monotonic_ns() + TIMEOUT_NS
    asked = PendingRequest(Request(0, Put(b"k", b"v"), slot_of(b"k"), deadline_ns, traceparent=traceparent))
    TracingSubmitter(follower.server, tracer, ManualClock()).submit([asked.request], asked)
    nodes.until(lambda: bool(asked.replies), "the response to the put")
    assert isinstance(asked.result, WriteResult)
    spans = exporter.get_finished_spans()
    assert bool(spans) == any(span.context.trace_id == TRACE for span in spans), "there are only other traces"
    names = {CALLER_SPAN: "caller"} | {span.context.span_id: span.name for span in spans}
    return sorted((span.name, names[span.parent.span_id]) for span in spans if span.parent)


def test_a_forwarded_request_stays_in_the_callers_trace() -> None:
    """The leader's spans descend from the gateway's, though neither node would have sampled the request."""
    expected = [
        ("apply", "propose"),
        ("forward", "gateway"),
        ("forwarded", "forward"),
        ("fsync", "propose"),
        ("gateway", "caller"),
        ("propose", "forwarded"),
        ("replicate", "propose"),
    ]
    assert expected == spans_of_a_forwarded_put(SAMPLED, ratio=0.0)


def test_a_request_that_its_caller_did_not_sample_is_recorded_nowhere() -> None:
    """The leader does not decide again by its own ratio."""
    assert [] == spans_of_a_forwarded_put(SAMPLED.removesuffix("01") + "00", ratio=1.0)
