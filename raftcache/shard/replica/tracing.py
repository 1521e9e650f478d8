"""The OpenTelemetry spans of requests, and of the log entries that carry them. They exist only while tracing is on.

    gateway ──────────────────────────────────────────► reply        (one per request, `TracingSubmitter`)
       └─ propose ──────────────────────────────► applied            (child, one per write)
                  replicate: append ──► commit    apply: ──►          (per entry, linked to its sampled requests)
                  fsync: write + fdatasync                            (per batch of the node, linked likewise)

The gateway span is a child of the caller's span, if the call names one. A sampled request that is forwarded gets a span
`forwarded` on the other node, between gateway and propose. The spans of entries and batches serve many traces, so they
have links and no parent.
"""

from collections.abc import Iterable, Sequence

from raftcache.errors import RaftCacheError
from raftcache.ids import Index, ShardId
from raftcache.raft.messages import LogEntry
from raftcache.shard.request import Reply, ReplySink, Request, Submitter
from raftcache.telemetry.names import SPAN_APPLY, SPAN_FORWARDED, SPAN_GATEWAY, SPAN_PROPOSE, SPAN_REPLICATE
from raftcache.telemetry.tracing import Span, Tracer


class EntryTraces:
    """The open tracing spans of the log entries that one replica has proposed, by log index."""

    def __init__(self, tracer: Tracer, shard: ShardId) -> None:
        self._tracer = tracer
        self._shard = shard
        self._open: dict[Index, tuple[Span, list[Span]]] = {}
        """For each log index, the entry's `replicate` span and the `propose` span of each sampled request in it."""

    def on_proposed(self, index: Index, requests: Iterable[Request]) -> None:
        """Starts the spans for `requests`, which were appended as the entry at `index`. It does nothing if none of them
        is sampled.
        """
        proposes = []
        for request in requests:
            if request.span is not None and request.span.recording:
                span = self._tracer.start(SPAN_PROPOSE, parent=request.span)
                span.set("shard", self._shard)
                span.set("index", index)
                proposes.append(span)
        if proposes:
            replicate = self._tracer.start(SPAN_REPLICATE, links=proposes)
            replicate.set("shard", self._shard)
            replicate.set("index", index)
            self._open[index] = (replicate, proposes)

    def propose_spans(self, entries: Sequence[LogEntry]) -> list[Span]:
        """Returns the `propose` spans of the sampled requests in `entries`."""
        return [span for entry in entries if entry.index in self._open for span in self._open[entry.index][1]]

    def start_apply(self, index: Index) -> Span | None:
        """Ends the `replicate` span of the committed entry at `index`, and returns a new `apply` span. Returns None if
        no request in the entry is sampled.
        """
        found = self._open.get(index)
        if found is None:
            return None
        replicate, proposes = found
        replicate.end()
        apply = self._tracer.start(SPAN_APPLY, links=proposes)
        apply.set("shard", self._shard)
        apply.set("index", index)
        return apply

    def finish(self, index: Index) -> None:
        """Ends all spans of the entry at `index`, whose requests now have their replies."""
        found = self._open.pop(index, None)
        if found is not None:
            for span in (found[0], *found[1]):
                span.end()


class TracingSubmitter:
    """A `Submitter` that wraps each request in a tracing span, as a child of its `traceparent`. It is used only while
    tracing is on.
    """

    def __init__(self, node: Submitter, tracer: Tracer, *, forwarded: bool = False) -> None:
        """Wraps `node`, so that each request submitted to it gets a tracing span. With `forwarded`, the requests come
        from another node, and only those that carry a trace context get one.
        """
        self._forwarded = forwarded
        self._node = node
        self._tracer = tracer

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        """Starts a span for each request and submits them to the node. A span ends when its reply is delivered to
        `sink`.
        """
        spans: dict[int, Span] = {}
        for request in requests:
            if self._forwarded and not request.traceparent:
                continue
            name = SPAN_FORWARDED if self._forwarded else SPAN_GATEWAY
            request.span = self._tracer.start(name, traceparent=request.traceparent)
            request.span.set("operation", type(request.operation).__name__)
            spans[id(request.token)] = request.span
        self._node.submit(requests, _TracedSink(sink, spans))


class _TracedSink:
    """A `ReplySink` that ends each request's span before it passes the replies on to `sink`."""

    def __init__(self, sink: ReplySink, spans: dict[int, Span]) -> None:
        self._sink = sink
        self._spans = spans

    def deliver(self, replies: list[Reply]) -> None:
        """Ends the tracing span of each reply's request, with its shard, log index and any error, and then passes the
        replies on to the wrapped sink.
        """
        for reply in replies:
            span = self._spans.pop(id(reply.token), None)
            if span is not None:
                span.set("shard", reply.shard)
                span.set("index", reply.index)
                span.end(reply.result.reason if isinstance(reply.result, RaftCacheError) else "")
        self._sink.deliver(replies)
