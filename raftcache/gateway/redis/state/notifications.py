"""Keyspace events: while somebody here subscribes to them, one watcher follows all keys of the cluster.

Rules of this file:
- a subscription is confirmed once the watcher stands, so it gets every later change;
- a watcher that ends is resumed from its position: a change of leaders neither loses nor repeats an event;
- where it cannot be resumed, the subscribers are disconnected. That is how Redis' clients learn of a gap;
- while `QUEUED_BYTES_MAX` of events wait for their delivery, the watcher pauses.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.gateway.redis.execution.pacing import Steps
from raftcache.gateway.redis.protocol.replies import CommandError
from raftcache.gateway.redis.state.broadcast import Broadcast, sync_handler
from raftcache.gateway.redis.state.subscriptions import KEYSPACE_PREFIX, PLAIN
from raftcache.shard.watch.hub import WatchHub
from raftcache.shard.watch.watcher import Watcher, WatchEvents, WatchFilter
from raftcache.statemachine.tables.changes import ChangeKind

if TYPE_CHECKING:
    from raftcache.gateway.redis.server import RedisServer

CHECK_SECONDS: Final = 0.1
"""A tick of the node: no sooner is another attempt worth it."""
QUEUED_BYTES_MAX: Final = 1 << 20
EVENT_BYTES: Final = 128
"""The memory of an event that waits, without its key."""

_FLAGS: Final = "Ag$lshzxeKEtmdn"
_EVENTS: Final[dict[ChangeKind, tuple[str, bytes]]] = {
    ChangeKind.PUT: ("$", b"set"),
    ChangeKind.DELETED: ("g", b"del"),
    ChangeKind.EXPIRED: ("x", b"expired"),
    ChangeKind.EVICTED: ("e", b"evicted"),
}


class KeyspaceNotifier:
    """See the module. One per node; a `WatchSink`."""

    def __init__(self, front: RedisServer) -> None:
        self.event_flags: str = front.settings.keyspace_events
        """Redis' `notify-keyspace-events`."""
        self._front = front
        self._flag_changes = Broadcast(
            front.gateway, front.relay, b"redis.events", sync_handler(self._on_flags_changed)
        )
        self._queued_bytes = 0
        self._active = False
        self._watcher: tuple[WatchHub, Watcher] | None = None
        self._position = ""
        """Everything up to here is delivered."""
        self._ahead_of_metadata = False
        """The watcher has met a namespace that this node has not heard of yet. It begins again at `_position`."""
        self._waiting: deque[tuple[int, Callable[[RaftCacheError | None], None]]] = deque()
        """For the first position, with their deadlines."""

    def set_event_flags(self, flags: str, done: Callable[[], None]) -> None:
        """Sets `event_flags` on all nodes that run. Raises: `CommandError`; see `Broadcast.send`."""
        if flags.strip(_FLAGS):
            raise CommandError(
                "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - "
                f"Invalid event class character. Use '{_FLAGS}'."
            )
        self._flag_changes.send(flags.encode(), lambda _: done())

    def _on_flags_changed(self, flags: bytes) -> bytes:
        self.event_flags = flags.decode()
        return b""

    def watch(self, done: Callable[[RaftCacheError | None], None]) -> None:
        """Starts watching all keys if necessary, and calls `done(None)` once every later change is sure to be
        delivered.

        If that is not so by the deadline, `done` gets an error. Raises: `Unavailable` if this node belongs to no
        cluster.
        """
        front = self._front
        front.relay.require_cluster()
        if self._position:
            done(None)
            return
        self._waiting.append((front.gateway.clock.monotonic_ns() + front.settings.deadline_ms * NS_PER_MS, done))
        if not self._active:
            self._maintain_watcher()

    def _maintain_watcher(self) -> None:
        front = self._front
        while self._waiting and self._waiting[0][0] <= front.gateway.clock.monotonic_ns():
            self._waiting.popleft()[1](Unavailable("keyspace events begin only while every shard has a leader"))
        self._active = bool(self._waiting or front.pubsub.keyspace_subscriptions)
        if self._watcher is not None and (self._ahead_of_metadata or not self._active):
            self._watcher[0].end(self._watcher[1])
        if not self._active:
            self._position = ""
            return
        front.loop.call_later(CHECK_SECONDS, self._maintain_watcher)
        if self._watcher is not None:
            return
        try:
            watches = front.relay.require_engine().watches
        except Unavailable as removed:
            self._disconnect_subscribers(removed)
            return
        try:
            self._watcher = (
                watches,
                watches.open(WatchFilter(b"", None, all_namespaces=True), self, position=self._position),
            )
        except RaftCacheError as error:
            self.ended(error, "")

    # --- See `WatchSink` ----------------------------------------------------------------------------------------------

    def accepts_events(self) -> bool:
        return not self._ahead_of_metadata and self._queued_bytes < QUEUED_BYTES_MAX

    def created(self, position: str) -> None:
        self._position = position
        while self._waiting:
            self._waiting.popleft()[1](None)

    def changed(self, events: WatchEvents, position: str) -> None:
        front, flags = self._front, self.event_flags
        try:
            unheard_of = front.databases.catalog.cached().next_number
        except Unavailable:
            # This node was removed from the cluster. `_maintain_watcher` disconnects the subscribers.
            unheard_of = 0
        if self._ahead_of_metadata or any(change.namespace >= unheard_of for change in events.changes):
            self._ahead_of_metadata = True
            return
        self._position = position
        databases = {namespace.number: number for number, namespace in front.databases.existing().items()}
        found: list[tuple[int, bytes, bytes]] = []
        size = 0
        for change in events.changes:
            database = databases.get(change.namespace)
            flag, event = _EVENTS[change.kind]
            if database is not None and (flag in flags or "A" in flags):
                found.append((database, change.key, event))
                size += EVENT_BYTES + len(change.key)
        if found:
            self._queued_bytes += size
            front.pubsub.enqueue(self._deliver(found, flags), size, partial(self._on_delivered, size))

    def _deliver(self, events: list[tuple[int, bytes, bytes]], flags: str) -> Steps:
        deliver = self._front.pubsub.deliver
        for database, key, event in events:
            if "K" in flags:
                yield from deliver(PLAIN, b"__keyspace@%d__:%b" % (database, key), event, KEYSPACE_PREFIX, [0])
            if "E" in flags:
                yield from deliver(PLAIN, b"__keyevent@%d__:%b" % (database, event), key, KEYSPACE_PREFIX, [0])
        return None

    def _on_delivered(self, size: int, result: object) -> None:
        self._queued_bytes -= size
        if self._watcher is not None and self.accepts_events():
            self._watcher[0].resume(self._watcher[1])

    def progressed(self, position: str) -> None:
        if not self._ahead_of_metadata:
            self._position = position or self._position

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        self.progressed(position)
        self._watcher, self._ahead_of_metadata = None, False
        if error is not None and not error.retryable:
            self._disconnect_subscribers(error)

    def _disconnect_subscribers(self, error: RaftCacheError) -> None:
        self._position = ""
        for client in list(self._front.connected.values()):
            if any(name.startswith(KEYSPACE_PREFIX) for names in client.subscriptions.values() for name in names):
                self._front.limiter.on_refused(client.connection.address, "", f"it has missed events: {error.message}")
                self._front.pubsub.unsubscribe_all(client)
                client.connection.quit()
