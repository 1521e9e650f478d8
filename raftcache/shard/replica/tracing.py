"""The OpenTelemetry spans of requests on a node. They exist only while tracing is on.

    gateway                        until the reply; a child of the caller's span, if the call names one
      └─ forward                   until the leader's node responds, if that is another node
           └─ forwarded            the same request on that node
                └─ propose         from the append of a write until it is applied
                     ├─ fsync      the leader's own fdatasync
                     ├─ replicate  until the commit
                     └─ apply

One sync or log entry serves many writes. Each sampled write gets its own spans for them, so that its trace is complete.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from raftcache.clock import Clock
from raftcache.errors import NotLeader, RaftCacheError
from raftcache.flow_control.token_bucket import TokenBucket
from raftcache.model.ids import Index, ShardId, Term
from raftcache.raft.messages import LogEntry
from raftcache.shard.request import Reply, ReplySink, Request, Submitter
from raftcache.telemetry.names import (
    SPAN_APPLY,
    SPAN_FORWARD,
    SPAN_FORWARDED,
    SPAN_FSYNC,
    SPAN_GATEWAY,
    SPAN_PROPOSE,
    SPAN_REPLICATE,
)
from raftcache.telemetry.tracing import Span, Tracer

REQUESTS_PER_PARENT_MAX = 128
"""The most requests that a node traces below one span of a caller. Without it, a sampled pipeline would put millions
of spans into one trace. It equals OpenTelemetry's default limit on the events and links of a span.
"""
PARENTS_MAX = 1024
"""The most parent spans for which a node counts the traced requests. At this limit, all counts are cleared."""
TRACEPARENT_LENGTH = 55
"""The characters of a W3C `traceparent` that identify a span. Later versions of the format may append more."""


@dataclass(slots=True)
class _TracedEntry:
    """The term of a proposed log entry, and the `propose` and `replicate` span of each sampled write in it."""

    term: Term
    proposes: list[Span]
    replicates: list[Span]


class EntryTraces:
    """The open tracing spans of the log entries that one replica has proposed, by log index."""

    def __init__(self, tracer: Tracer, shard: ShardId) -> None:
        self._tracer = tracer
        self._shard = shard
        self._open: dict[Index, _TracedEntry] = {}

    def on_proposed(self, index: Index, term: Term, requests: Iterable[Request]) -> None:
        """Starts the spans for the sampled ones of `requests`, which were appended at `index` in `term`."""
        sampled = [request.span for request in requests if request.span is not None and request.span.recording]
        if sampled:
            self.finish(index, NotLeader.reason)
            proposes = self._start_below(sampled, SPAN_PROPOSE, index)
            self._open[index] = _TracedEntry(term, proposes, self._start_below(proposes, SPAN_REPLICATE, index))

    def start_fsync(self, entries: Sequence[LogEntry]) -> list[Span]:
        """Starts and returns an `fsync` span for each sampled write in `entries`."""
        spans: list[Span] = []
        for entry in entries:
            traced = self._open.get(entry.index)
            if traced is not None and traced.term == entry.term:
                spans += self._start_below(traced.proposes, SPAN_FSYNC, entry.index)
        return spans

    def start_apply(self, entry: LogEntry) -> list[Span]:
        """Ends the `replicate` spans of the committed `entry`, and returns a new `apply` span for each of its sampled
        writes. If another leader's entry has replaced the proposed entry, the open spans end as failed instead.
        """
        traced = self._open.get(entry.index)
        if traced is None or traced.term != entry.term:
            self.finish(entry.index, NotLeader.reason)
            return []
        for span in traced.replicates:
            span.end()
        return self._start_below(traced.proposes, SPAN_APPLY, entry.index)

    def finish(self, index: Index, error: str = "") -> None:
        """Ends the open spans of the log entry at `index`, if it has any, as failed if `error` gives a reason."""
        traced = self._open.pop(index, None)
        if traced is not None:
            for span in traced.replicates + traced.proposes:
                span.end(error)

    def _start_below(self, parents: list[Span], name: str, index: Index) -> list[Span]:
        """Starts and returns one span called `name` below each of `parents`, for the log entry at `index`."""
        spans = [self._tracer.start(name, parent=parent) for parent in parents]
        for span in spans:
            span.set("shard", self._shard)
            span.set("index", index)
        return spans


def start_forward_spans(tracer: Tracer, requests: list[Request]) -> dict[Request, Span]:
    """Starts and returns a `forward` span for each sampled one of `requests`, which are about to go to another node."""
    return {
        request: tracer.start(SPAN_FORWARD, parent=request.span)
        for request in requests
        if request.span is not None and request.span.recording
    }


class TracingSubmitter:
    """A `Submitter` that wraps each request in a tracing span, as a child of its `traceparent`."""

    def __init__(
        self,
        node: Submitter,
        tracer: Tracer,
        clock: Clock,
        *,
        forwarded: bool = False,
        limit: TokenBucket | None = None,
    ) -> None:
        """`limit` bounds the rate of spans. Clients could otherwise have every request sampled, and a span costs
        several times as much as its request. With `forwarded`, the requests come from another node, and get a span only
        if they have a trace context.
        """
        self._clock = clock
        self._forwarded = forwarded
        self._limit = limit
        self._node = node
        self._tracer = tracer
        self._traced: dict[str, int] = {}
        """The number of traced requests under each parent span, by its `traceparent`. If a request is not sampled, its
        parent's count jumps to `REQUESTS_PER_PARENT_MAX`, so that the rest of the batch is not traced either.
        """

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        """Submits `requests`. Each sampled request gets a span, which ends when its reply is delivered."""
        spans: dict[int, Span] = {}
        name, limit = SPAN_FORWARDED if self._forwarded else SPAN_GATEWAY, self._limit
        if limit is not None:
            limit.refill(self._clock.monotonic_ns())
        for request in requests:
            if limit is not None and limit.tokens < 1:
                break
            parent = request.traceparent[:TRACEPARENT_LENGTH]
            if not self._admit(parent):
                continue
            span = self._tracer.start(name, traceparent=request.traceparent)
            if span.recording:
                span.set("operation", type(request.operation).__name__)
                request.span = span
                spans[id(request.token)] = span
                if limit is not None:
                    limit.tokens -= 1
            elif parent:
                self._traced[parent] = REQUESTS_PER_PARENT_MAX
        self._node.submit(requests, _TracedSink(sink, spans) if spans else sink)

    def _admit(self, traceparent: str) -> bool:
        """Returns whether a request whose caller's span is `traceparent` gets a span, and counts it if so."""
        if not traceparent:
            return not self._forwarded
        count = self._traced.get(traceparent, 0)
        if count == REQUESTS_PER_PARENT_MAX:
            return False
        if len(self._traced) == PARENTS_MAX:
            self._traced.clear()
        self._traced[traceparent] = count + 1
        return True


class _TracedSink:
    """A `ReplySink` that ends each request's span before it passes the replies on to `sink`."""

    def __init__(self, sink: ReplySink, spans: dict[int, Span]) -> None:
        self._sink = sink
        self._spans = spans

    def deliver(self, replies: list[Reply]) -> None:
        for reply in replies:
            span = self._spans.pop(id(reply.token), None)
            if span is not None:
                span.set("shard", reply.shard)
                span.set("index", reply.index)
                span.end(reply.result.reason if isinstance(reply.result, RaftCacheError) else "")
        self._sink.deliver(replies)
