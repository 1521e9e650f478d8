"""`Watch`: one stream, many watchers.

Rules of this file:
- while `UNTAKEN_BYTES_MAX` wait for the transport, the stream is not read and its watchers get no events;
- a watcher that is refused or ended gets its error as a response, and the stream lives on;
- events are encoded once for all watchers that share them: two protobuf messages, one behind the other, are one message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from raftcache.edge.handlers import Call, StreamSink, stopping
from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.gateway.errors import fill_detail, refusal_of
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.parsing import parse
from raftcache.gateway.translation import SERVICE, fill_entry
from raftcache.kv.changes import ChangeKind
from raftcache.kv.operations import Scan
from raftcache.node.watcher import Events, Selection, Watcher
from raftcache.node.watches import Watches
from raftcache.v1 import watch_pb2

WATCH: Final = f"/{SERVICE}/Watch"

UNTAKEN_BYTES_MAX: Final = 256 << 10
"""Two pages of history: one is written while the next is made."""
FRAGMENT_BYTES: Final = 1 << 20
"""With one more event of two values of 1 MiB, a response still fits gRPC's default limit of 4 MiB."""

_EVENT_KINDS: Final = {
    ChangeKind.PUT: watch_pb2.EVENT_KIND_PUT,
    ChangeKind.DELETED: watch_pb2.EVENT_KIND_DELETE,
    ChangeKind.EXPIRED: watch_pb2.EVENT_KIND_EXPIRED,
    ChangeKind.EVICTED: watch_pb2.EVENT_KIND_EVICTED,
}


class WatchService:
    """A `StreamService`."""

    def __init__(self, gateway: Gateway, watches: Callable[[], Watches]) -> None:
        """`watches` raises `Unavailable` while the node belongs to no cluster."""
        self._gateway = gateway
        self._watches = watches

    def open(self, call: Call, sink: StreamSink) -> WatchStream:
        """Begins a stream."""
        return WatchStream(self._gateway, self._watches, call, sink)


class WatchStream:
    """One open stream; a `StreamHandler` to its front."""

    def __init__(self, gateway: Gateway, watches: Callable[[], Watches], call: Call, sink: StreamSink) -> None:
        self._gateway = gateway
        self._watches = watches
        self._peer = call.peer
        self._sink = sink
        self._open: dict[int, Watcher] = {}
        self._cursors: dict[int, int] = {}
        """How many cursors each open watcher has, by its id."""
        self._cursors_total = 0
        self._untaken: deque[int] = deque()
        """Bytes of each response that the transport has not taken, in order."""
        self._untaken_bytes = 0
        self._full = False
        """From `UNTAKEN_BYTES_MAX` until half of it is taken."""
        self._half_closed = False
        self._over = False

    @property
    def reading(self) -> bool:
        """Whether there is room for responses."""
        return not self._full

    @property
    def has_room(self) -> bool:
        """Returns whether the stream accepts more events, which it does unless its send buffer is full or it has
        ended.
        """
        return not (self._full or self._over)

    def receive(self, messages: list[bytes]) -> None:
        """Takes requests."""
        try:
            for data in messages:
                if not self._over:
                    self._take(parse(watch_pb2.WatchRequest.FromString, data))
        except InvalidRequest as error:
            self._finish(error)

    def half_close(self) -> None:
        """The stream ends with its last watcher."""
        self._half_closed = True
        if not self._open:
            self._finish(None)

    def sent(self, count: int) -> None:
        """The transport has taken responses."""
        for _ in range(count):
            self._untaken_bytes -= self._untaken.popleft()
        if self._full and self._untaken_bytes <= UNTAKEN_BYTES_MAX // 2 and not self._over:
            self._full = False
            if paused := [watcher for watcher in self._open.values() if watcher.paused]:
                self._watches().for_each(paused, self._watches().resume)
            self._sink.resume()

    def drain(self) -> None:
        """The server is stopping. Each watcher gets its newest position."""
        self._half_closed = False
        for watcher in list(self._open.values()):
            self._watches().end(watcher, stopping())
        self._finish(stopping())

    def cancel(self) -> None:
        """The client is gone."""
        self._over = True
        watchers, self._open = list(self._open.values()), {}
        if watchers:
            self._watches().for_each(watchers, self._watches().end)

    def send(self, response: watch_pb2.WatchResponse, events: bytes = b"") -> None:
        """Queues one response."""
        if not self._over:
            data = response.SerializeToString() + events
            self._untaken.append(len(data))
            self._untaken_bytes += len(data)
            self._full = self._full or self._untaken_bytes >= UNTAKEN_BYTES_MAX
            self._sink.send([data])

    def forget(self, watch_id: int) -> None:
        """The watcher has had its last response."""
        self._open.pop(watch_id, None)
        self._cursors_total -= self._cursors.pop(watch_id, 0)
        if self._half_closed and not self._open:
            self._finish(None)

    def _take(self, request: watch_pb2.WatchRequest) -> None:
        """Raises: `InvalidRequest` where no watcher can be answered."""
        if request.HasField("create"):
            if request.watch_id in self._open:
                raise InvalidRequest(f"watch_id {request.watch_id} is in use", metadata={"field": "watch_id"})
            self._create(request.watch_id, request.create)
        elif not (request.cancel or request.progress):
            raise InvalidRequest("set one of create, cancel and progress", metadata={"field": "action"})
        elif request.watch_id in self._open:
            watcher = self._open[request.watch_id]
            if request.cancel:
                self._watches().end(watcher)
            elif not watcher.unconfirmed:
                watcher.sink.progressed(watcher.position())

    def _create(self, watch_id: int, create: watch_pb2.WatchCreate) -> None:
        gateway, sink = self._gateway, _Responses(self, watch_id, create.previous)
        try:
            gateway.check_cluster(self._peer.cluster)
            selection = _selection_of(create, gateway.routes.namespace(create.namespace))
            # A watcher reads what a scan of its range would.
            scan = Scan(selection.lo, selection.hi, limit=1, bytes_max=1, namespace=selection.namespace)
            scan.check(gateway.kv_limits)
            gateway.authorize(self._peer, WATCH, scan)
            watcher = self._open[watch_id] = self._watches().open(
                selection, sink, position=create.position, progress_ms=create.progress_ms, held=self._cursors_total
            )
            self._cursors[watch_id] = len(watcher.cursors)
            self._cursors_total += len(watcher.cursors)
        except RaftCacheError as error:
            sink.ended(error, "")

    def _finish(self, error: RaftCacheError | None) -> None:
        if not self._over:
            self.cancel()
            self._sink.finish(None if error is None else refusal_of(error))


class _Responses:
    """The `WatchSink` of one watcher."""

    def __init__(self, stream: WatchStream, watch_id: int, previous: bool) -> None:
        self._stream = stream
        self._id = watch_id
        self._previous = previous

    def has_room(self) -> bool:
        return self._stream.has_room

    def created(self, position: str) -> None:
        self._stream.send(watch_pb2.WatchResponse(watch_id=self._id, position=position, created=True))

    def changed(self, events: Events, position: str) -> None:
        if events.encoded is None:
            events.encoded = _fragments_of(events, self._previous)
        for fragment in events.encoded[:-1]:
            self._stream.send(watch_pb2.WatchResponse(watch_id=self._id, fragment=True), fragment)
        self._stream.send(watch_pb2.WatchResponse(watch_id=self._id, position=position), events.encoded[-1])

    def progressed(self, position: str) -> None:
        self._stream.send(watch_pb2.WatchResponse(watch_id=self._id, position=position))

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        response = watch_pb2.WatchResponse(watch_id=self._id, position=position, ended=True)
        if error is not None:
            fill_detail(response.error, error)
        self._stream.send(response)
        self._stream.forget(self._id)


def _selection_of(create: watch_pb2.WatchCreate, namespace: int) -> Selection:
    """Raises: `InvalidRequest`."""
    lo, hi = create.lo, create.hi
    if len([given for given in (create.key, create.prefix, lo or hi) if given]) > 1:
        raise InvalidRequest("give one of key, prefix and range", metadata={"field": "key"})
    if create.key:
        lo, hi = create.key, create.key + b"\0"
    elif create.prefix:
        stem = create.prefix.rstrip(b"\xff")
        lo, hi = create.prefix, stem[:-1] + bytes([stem[-1] + 1]) if stem else b""
    elif hi and hi <= lo:
        raise InvalidRequest("the range is empty: its end must lie after its first key", metadata={"field": "hi"})
    kinds = tuple([kind for kind, number in _EVENT_KINDS.items() if number in create.kinds])
    if len(kinds) != len(set(create.kinds)):
        raise InvalidRequest("the kinds of events are put, delete, expired and evicted", metadata={"field": "kinds"})
    return Selection(lo, hi or None, namespace=namespace, kinds=kinds, previous=create.previous)


def _fragments_of(events: Events, previous: bool) -> list[bytes]:
    """What the responses to all their watchers have in common."""
    responses, size = [watch_pb2.WatchResponse(shard=events.shard)], 0
    for change in events.changes:
        if size >= FRAGMENT_BYTES:
            responses.append(watch_pb2.WatchResponse(shard=events.shard))
            size = 0
        event = responses[-1].events.add(kind=_EVENT_KINDS[change.kind], key=change.key, revision=change.revision)
        after, before = change.after(), change.before() if previous else None
        if after is not None:
            fill_entry(event.entry, after)
        if before is not None:
            fill_entry(event.previous, before)
        size += event.ByteSize()
    return [response.SerializeToString() for response in responses]
