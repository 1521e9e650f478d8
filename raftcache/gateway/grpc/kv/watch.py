"""The `Watch` method: one bidirectional stream that carries many watchers.

Rules of this file:
- While `UNSENT_BYTES_MAX` bytes wait for the transport, the stream is not read and its watchers get no events.
- A watcher that is refused or ended gets its error as a response, and the stream continues.
- A watcher gets the changes of those keys of its range that its user could read when it was created. It ends as soon
  as the user may not read one of them any more, so it never misses an event silently.
- A revision with many large values is encoded and sent in fragments, within the gateway's time budget. Later responses
  wait behind it.
- Events are encoded once for all watchers that share them. That works because concatenated protobuf messages parse as
  one.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.flow_control.shares import NO_OWNER, Share
from raftcache.gateway.gateway import Gateway, share_of
from raftcache.gateway.grpc.kv.convert import SERVICE, fill_entry
from raftcache.gateway.grpc.server.handlers import GrpcCall, StreamSink, stopping_error
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.sign_in import RightsSubscription
from raftcache.gateway.grpc.server.status import error_status_of, fill_detail
from raftcache.model.key_range import prefix_end
from raftcache.shard.watch.hub import WatchHub
from raftcache.shard.watch.watcher import Watcher, WatchEvents, WatchFilter
from raftcache.statemachine.operations import Scan
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.v1 import watch_pb2

WATCH: Final = f"/{SERVICE}/Watch"

UNSENT_BYTES_MAX: Final = 256 << 10
"""A watch stream pauses at this many bytes of unsent responses. There is room for two `HistoryPage`s, so that one is
sent while the next is built.
"""
FRAGMENT_BYTES: Final = 1 << 20
"""The response size at which the remaining events of a revision go into another response. If its last event
carries an old and a new value of up to 1 MiB each, a response fits gRPC's default limit of 4 MiB.
"""

_EVENT_KINDS: Final = {
    ChangeKind.PUT: watch_pb2.EVENT_KIND_PUT,
    ChangeKind.DELETED: watch_pb2.EVENT_KIND_DELETE,
    ChangeKind.EXPIRED: watch_pb2.EVENT_KIND_EXPIRED,
    ChangeKind.EVICTED: watch_pb2.EVENT_KIND_EVICTED,
}


class WatchService:
    """Opens a `WatchStream` for each call of `Watch`."""

    def __init__(self, gateway: Gateway, watches: Callable[[], WatchHub]) -> None:
        """`watches` returns the node's `WatchHub`, or raises `Unavailable` while the node has no cluster."""
        self._gateway = gateway
        self._watches = watches

    def open(self, call: GrpcCall, sink: StreamSink) -> WatchStream:
        return WatchStream(self._gateway, self._watches, call, sink)


class WatchStream:
    """The `StreamHandler` of one `Watch` stream. It creates and cancels watchers, and sends their events."""

    def __init__(self, gateway: Gateway, watches: Callable[[], WatchHub], call: GrpcCall, sink: StreamSink) -> None:
        self._gateway = gateway
        self._watches = watches
        self._peer = call.peer
        self._sink = sink
        self._watchers: dict[int, Watcher] = {}
        self._share: Share | None = None
        self._unsent_sizes: deque[int] = deque()
        """The size of each response that the transport has not taken yet, in order."""
        self._unsent_bytes = 0
        self._deferred: deque[Iterator[bytes]] = deque()
        """The responses that wait for a later event-loop iteration, in order. They are encoded on demand."""
        self._finish_when_sent: Callable[[], None] | None = None
        """The callback, if any, that ends the stream once the responses in `_deferred` are sent."""
        self._full = False
        """Whether the stream is paused. It pauses at `UNSENT_BYTES_MAX` unsent bytes, and resumes at half of that."""
        self._rejected: set[int] = set()
        """The ids of the watchers that could not be opened, and whose error is not sent yet."""
        self._half_closed = False
        self._finished = False
        self._refusal: RaftCacheError | None = None
        """The error with which the stream is ending because its client has lost all rights at this node, or None."""
        self._subscription = RightsSubscription(gateway.authorizer, call.peer.login, self._check_rights)

    @property
    def reading(self) -> bool:
        return not self._full

    @property
    def accepts_events(self) -> bool:
        """False while the stream is paused or ending, or its client's rights are being checked."""
        return not (self._full or self._finished or self._refusal is not None or self._subscription.is_waiting())

    def receive(self, messages: list[bytes]) -> None:
        """Handles the client's requests. An invalid one ends the stream."""
        try:
            for data in messages:
                if not (self._finished or self._finish_when_sent or self._refusal is not None):
                    self._on_request(parse(watch_pb2.WatchRequest.FromString, data))
        except InvalidRequest as error:
            self._finish(error)

    def half_close(self) -> None:
        """Notes that the client sends no more requests. The stream ends when its last watcher does."""
        self._half_closed = True
        if not (self._watchers or self._rejected):
            self._finish(None)

    def sent(self, count: int) -> None:
        """Counts `count` responses as sent. A paused stream resumes at half of `UNSENT_BYTES_MAX`."""
        for _ in range(count):
            self._unsent_bytes -= self._unsent_sizes.popleft()
        if self._full and self._unsent_bytes <= UNSENT_BYTES_MAX // 2 and not (self._finished or self._deferred):
            self._full = False
            self._resume_watchers()
            self._sink.resume()

    def _resume_watchers(self) -> None:
        """Continues the watchers that were paused while the stream accepted no events."""
        if paused := [watcher for watcher in self._watchers.values() if watcher.paused]:
            self._watches().for_each(paused, self._watches().resume)

    def _check_rights(self) -> None:
        """Ends the watchers whose keys the client may no longer read. It ends the whole stream if the client is no
        longer signed in, or this node's auth table is missing or may be stale.
        """
        try:
            self._gateway.authorizer.permissions(self._peer.login, WATCH)
        except RaftCacheError as error:
            self._refuse(error)
            return
        if self._watchers:
            self._watches().for_each(list(self._watchers.values()), self._check_watcher)
        if self.accepts_events:
            self._resume_watchers()

    def _refuse(self, error: RaftCacheError) -> None:
        """Ends all watchers with `error`, in batches that do not block the event loop, and then the stream."""
        self._refusal = error
        self._subscription.close()
        if self._watchers:
            self._watches().for_each(list(self._watchers.values()), partial(self._watches().end, error=error))
        else:
            self._finish(error)

    def _check_watcher(self, watcher: Watcher) -> None:
        """Ends the watcher unless the client may still read all keys that it covers."""
        if watcher.ended:
            return
        gateway, selection = self._gateway, watcher.selection
        name, within = gateway.routes.namespace_name(selection.namespace), selection.within
        try:
            for lo, hi in (
                [(selection.lo, selection.hi)] if within is None else within.intersect(selection.lo, selection.hi)
            ):
                gateway.authorizer.require_range(self._peer.login, WATCH, name, lo, hi, reads=True, writes=False)
        except RaftCacheError as error:
            self._watches().end(watcher, error)

    def drain(self) -> None:
        """Ends all watchers and the stream. Each watcher's last response has the position from which to resume."""
        self._half_closed = False
        for watcher in list(self._watchers.values()):
            self._watches().end(watcher, stopping_error())
        self._finish(stopping_error())

    def cancel(self) -> None:
        self._finished = True
        self._subscription.close()
        self._deferred.clear()
        watchers, self._watchers = list(self._watchers.values()), {}
        if watchers:
            self._watches().for_each(watchers, self._watches().end)

    def send(self, response: watch_pb2.WatchResponse) -> None:
        """Sends one response, after any that are still queued."""
        self.send_all(iter([response.SerializeToString()]))

    def send_all(self, responses: Iterator[bytes]) -> None:
        """Sends serialised responses within the time budget, after any that are still queued."""
        if not self._finished:
            self._deferred.append(responses)
            if len(self._deferred) == 1:
                self._send_deferred()

    def _send_deferred(self) -> None:
        """Encodes and sends the queued responses, until none is left or the time budget is spent."""
        budget = self._gateway.budget
        while self._deferred:
            data = next(self._deferred[0], None)
            if data is None:
                self._deferred.popleft()
                continue
            self._unsent_sizes.append(len(data))
            self._unsent_bytes += len(data)
            self._full = self._full or self._unsent_bytes >= UNSENT_BYTES_MAX
            self._sink.send([data])
            if len(data) >= UNSENT_BYTES_MAX and budget.spent():
                budget.defer(self._send_deferred)
                return
        if self._finish_when_sent is not None:
            self._finish_when_sent()
        self.sent(0)  # Space that the transport freed while responses were deferred has not resumed the stream yet.

    def forget(self, watch_id: int) -> None:
        """Removes a watcher that has ended. If it was the last, the stream ends too, provided that the client has
        stopped sending or has lost access.
        """
        self._watchers.pop(watch_id, None)
        self._rejected.discard(watch_id)
        if not (self._watchers or self._rejected) and (self._half_closed or self._refusal is not None):
            self._finish(self._refusal)

    def _on_request(self, request: watch_pb2.WatchRequest) -> None:
        """Handles one request. Raises: `InvalidRequest` if it has no action, or reuses a watch id."""
        if request.HasField("create"):
            if request.watch_id in self._watchers or request.watch_id in self._rejected:
                raise InvalidRequest(f"watch_id {request.watch_id} is in use", metadata={"field": "watch_id"})
            self._create(request.watch_id, request.create)
        elif not (request.cancel or request.progress):
            raise InvalidRequest("set one of create, cancel and progress", metadata={"field": "action"})
        elif request.watch_id in self._watchers:
            watcher = self._watchers[request.watch_id]
            if request.cancel:
                self._watches().end(watcher)
            elif not watcher.unconfirmed:
                watcher.sink.progressed(watcher.position())

    def _create(self, watch_id: int, create: watch_pb2.WatchCreate) -> None:
        """Checks, authorizes and opens a watcher. If that fails, the error is its only response."""
        gateway, sink = self._gateway, _ResponseSink(self, watch_id, create.previous)
        try:
            gateway.authorizer.permissions(self._peer.login, WATCH)
            gateway.check_cluster(self._peer.cluster)
            selection = _selection_of(create, gateway.namespace_for(self._peer, WATCH, create.namespace))
            # A watcher reads what a scan of its range would.
            scan = Scan(selection.lo, selection.hi, limit=1, bytes_max=1, namespace=selection.namespace)
            scan.check(gateway.limits)
            selection = self._limit_to_readable(selection)
            self._watchers[watch_id] = self._watches().open(
                selection, sink, position=create.position, progress_ms=create.progress_ms, share=self._cursor_share()
            )
        except RaftCacheError as error:
            self._rejected.add(watch_id)
            gateway.namespace_refresher.confirm(error, lambda checked: sink.ended(checked, ""))

    def _cursor_share(self) -> Share:
        """Returns the user's share of the node's cursors. A stream without a user has a share of its own."""
        cursors = self._watches().cursors
        share = share_of(cursors, self._peer.login)
        self._share = share if share.owner != NO_OWNER else self._share or Share(cursors, id(self))
        return self._share

    def _limit_to_readable(self, selection: WatchFilter) -> WatchFilter:
        """Narrows `selection` to the keys that the client may read. Raises: `PermissionDenied` if there are none."""
        readable = self._gateway.readable_keys(self._peer, WATCH, selection.namespace, selection.lo, selection.hi)
        if readable.everything:
            return selection
        parts = readable.intersect(selection.lo, selection.hi)
        return replace(selection, lo=parts[0][0], hi=parts[-1][1], within=readable if len(parts) > 1 else None)

    def _finish(self, error: RaftCacheError | None) -> None:
        """Ends the stream with `error`, or with OK for None, once the queued responses are sent."""
        if self._deferred:
            self._finish_when_sent = self._finish_when_sent or partial(self._finish, error)
        elif not self._finished:
            self.cancel()
            self._sink.finish(None if error is None else error_status_of(error))


class _ResponseSink:
    """The `WatchSink` of one watcher, which sends `WatchResponse` messages on its stream."""

    def __init__(self, stream: WatchStream, watch_id: int, previous: bool) -> None:
        self._stream = stream
        self._id = watch_id
        self._previous = previous

    def accepts_events(self) -> bool:
        return self._stream.accepts_events

    def created(self, position: str) -> None:
        self._stream.send(watch_pb2.WatchResponse(watch_id=self._id, position=position, created=True))

    def changed(self, events: WatchEvents, position: str) -> None:
        self._stream.send_all(self._responses_for(events, position))

    def _responses_for(self, events: WatchEvents, position: str) -> Iterator[bytes]:
        """Yields `events` as one or more serialised responses. Only the last has the `position` to resume from."""
        for number in itertools.count():
            if number == len(events.encoded):
                _encode_fragment(events, self._previous)
            if number == len(events.encoded) - 1 and events.encoded_changes == len(events.changes):
                break
            head = watch_pb2.WatchResponse(watch_id=self._id, fragment=True)
            yield head.SerializeToString() + events.encoded[number]
        yield watch_pb2.WatchResponse(watch_id=self._id, position=position).SerializeToString() + events.encoded[-1]

    def progressed(self, position: str) -> None:
        self._stream.send(watch_pb2.WatchResponse(watch_id=self._id, position=position))

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        response = watch_pb2.WatchResponse(watch_id=self._id, position=position, ended=True)
        if error is not None:
            fill_detail(response.error, error)
        self._stream.send(response)
        self._stream.forget(self._id)


def _selection_of(create: watch_pb2.WatchCreate, namespace: int) -> WatchFilter:
    """Returns what a `WatchCreate` selects. Raises: `InvalidRequest` if its fields contradict each other."""
    lo, hi = create.lo, create.hi
    if len([given for given in (create.key, create.prefix, lo or hi) if given]) > 1:
        raise InvalidRequest("set only one of key, prefix and range", metadata={"field": "key"})
    if create.key:
        lo, hi = create.key, create.key + b"\0"
    elif create.prefix:
        lo, hi = create.prefix, prefix_end(create.prefix) or b""
    elif hi and hi <= lo:
        raise InvalidRequest("the range is empty: its end must come after its first key", metadata={"field": "hi"})
    kinds = tuple([kind for kind, number in _EVENT_KINDS.items() if number in create.kinds])
    if len(kinds) != len(set(create.kinds)):
        raise InvalidRequest("the event kinds must be put, delete, expired or evicted", metadata={"field": "kinds"})
    return WatchFilter(lo, hi or None, namespace=namespace, kinds=kinds)


def _encode_fragment(events: WatchEvents, previous: bool) -> None:
    """Appends the next fragment to `events.encoded`. With `previous`, the events include their old values."""
    response, size = watch_pb2.WatchResponse(shard=events.shard), 0
    while size < FRAGMENT_BYTES and events.encoded_changes < len(events.changes):
        change = events.changes[events.encoded_changes]
        events.encoded_changes += 1
        event = response.events.add(kind=_EVENT_KINDS[change.kind], key=change.key, revision=change.revision)
        after, before = change.after(), change.before() if previous else None
        if after is not None:
            fill_entry(event.entry, after)
        if before is not None:
            fill_entry(event.previous, before)
        size += event.ByteSize()
    events.encoded.append(response.SerializeToString())
