"""Produces Redis keyspace events. While a client of this node subscribes to them, one watcher follows all keys of the
cluster.

Rules of this file:
- A subscription is confirmed only once the watcher is established, so it gets every later change.
- A watcher that ends is resumed from its position, so a leader change neither loses nor repeats an event.
- If the watcher cannot be resumed, the subscribers are disconnected. That is how Redis clients learn of a gap.
- The watcher pauses while `QUEUED_BYTES_MAX` of events wait for delivery.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError, Unavailable
from raftcache.gateway.redis.execution.key_rights import KEYSPACE_PREFIX
from raftcache.gateway.redis.execution.pacing import Steps
from raftcache.gateway.redis.protocol.rpcs import SET_EVENT_FLAGS
from raftcache.gateway.redis.state.broadcast import Broadcast
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES, Databases
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.pubsub.subscriptions import PLAIN, PubSub
from raftcache.shard.watch.hub import WatchHub
from raftcache.shard.watch.watcher import Watcher, WatchEvents, WatchFilter
from raftcache.shares import NO_OWNER
from raftcache.statemachine.collections.collection import events_of_root
from raftcache.statemachine.model.collection_records import root_head_of
from raftcache.statemachine.model.layout import ends_with_fields
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import serial_of
from raftcache.statemachine.tables.changes import Change, ChangeKind

DEFAULT_EVENT_FLAGS: Final = "AKE"
"""The value of notify-keyspace-events at a start: all events, because they cost nothing while nobody subscribes."""
CHECK_SECONDS: Final = 0.1
"""The interval at which the watcher for keyspace events is checked and reopened. It is one Raft tick, because an
earlier retry would not help.
"""
QUEUED_BYTES_MAX: Final = 1 << 20
EVENT_BYTES: Final = 128
"""The memory of a queued event, without its key."""

EVENT_FLAGS: Final = "Ag$lshzxeKEtmdn"
_EVENTS: Final[dict[ChangeKind, tuple[str, bytes]]] = {
    ChangeKind.PUT: ("$", b"set"),
    ChangeKind.DELETED: ("g", b"del"),
    ChangeKind.EXPIRED: ("x", b"expired"),
    ChangeKind.EVICTED: ("e", b"evicted"),
}
_TYPE_FLAGS: Final = "$hslzt"
"""The `notify-keyspace-events` flag for each type of value, indexed by `ValueType`."""


def _events_of(change: Change) -> list[tuple[str, bytes]]:
    """Returns the flag and name of a change's keyspace events. A collection has one for each kind of command."""
    if change.kind is ChangeKind.EXPIRED and change.old is not None and ends_with_fields(change.old):
        return [("h", b"hexpired"), ("g", b"del")]
    entry = change.after() if root_head_of(change.new) else None
    if entry is None or entry.value_type is ValueType.BITMAP:
        return [_EVENTS[change.kind]]
    flag = _TYPE_FLAGS[entry.value_type]
    return [("g" if name.endswith(b"_to") else flag, name) for name in events_of_root(entry.root)]


class KeyspaceNotifier:
    """Publishes keyspace events, such as `__keyevent@0__:expired`, to the subscribers on this node."""

    def __init__(self, env: RedisEnv, pubsub: PubSub, databases: Databases, connected: dict[int, ClientState]) -> None:
        self.event_flags: str = DEFAULT_EVENT_FLAGS
        """Which events are published, as the flags of Redis' `notify-keyspace-events`, such as `AKE`."""
        self._env = env
        self._pubsub = pubsub
        self._databases = databases
        self._connected = connected
        self._flag_changes = Broadcast(env.node, SET_EVENT_FLAGS, self._on_flags_changed)
        self._queued_bytes = 0
        self._active = False
        """Whether the watcher is needed, and `_maintain_watcher` therefore runs periodically."""
        self._watcher: tuple[WatchHub, Watcher] | None = None
        """The open watcher and the service that runs it, or None."""
        self._position = ""
        """The watch position up to which all changes are queued for delivery, or "" until a watcher is established."""
        self._ahead_of_metadata = False
        """Whether the watcher has reported a change in a namespace that this node's cluster metadata lacks so far. The
        watcher is then reopened at `_position`, so that it reports the change again.
        """
        self._waiting: deque[tuple[int, Callable[[RaftCacheError | None], None]]] = deque()
        """The deadlines and callbacks of the subscriptions that wait for the watcher to be established."""

    def set_event_flags(self, flags: str, done: Callable[[], None]) -> None:
        """Sets the flags of `notify-keyspace-events` on all running nodes, and then calls `done`.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        self._flag_changes.send(flags, lambda _: done())

    def _on_flags_changed(self, flags: str) -> None:
        """Adopts the flags of `notify-keyspace-events` that a CONFIG SET has sent to all nodes."""
        self.event_flags = flags

    def watch(self, done: Callable[[RaftCacheError | None], None]) -> None:
        """Starts the watcher if necessary. `done` gets None once every later change is sure to be delivered, or an
        error at the deadline. Raises: `Unavailable` if this node belongs to no cluster.
        """
        env = self._env
        env.node.require_engine()
        if self._position:
            done(None)
            return
        self._waiting.append((env.gateway.clock.monotonic_ns() + env.settings.deadline_ns, done))
        if not self._active:
            self._maintain_watcher()

    def _maintain_watcher(self) -> None:
        """Keeps the watcher open for as long as clients need it, and fails the subscriptions that have timed out."""
        env = self._env
        while self._waiting and self._waiting[0][0] <= env.gateway.clock.monotonic_ns():
            self._waiting.popleft()[1](Unavailable("subscribing to keyspace events needs a leader for every shard"))
        self._active = bool(self._waiting or self._pubsub.keyspace_subscriptions)
        if self._watcher is not None and (self._ahead_of_metadata or not self._active):
            self._watcher[0].end(self._watcher[1])
        if not self._active:
            self._position = ""
            return
        env.loop.call_later(CHECK_SECONDS, self._maintain_watcher)
        if self._watcher is not None:
            return
        try:
            watches = env.node.require_engine().watches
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
        """Called once the watcher has started, at `position`. Confirms the subscriptions that were waiting for it."""
        self._position = position
        while self._waiting:
            self._waiting.popleft()[1](None)

    def changed(self, events: WatchEvents, position: str) -> None:
        """Queues the keyspace events that `event_flags` enables for the changes in Redis databases."""
        flags = self.event_flags
        try:
            unheard_of = self._databases.catalog.cached().next_number
        except Unavailable:
            # This node was removed from the cluster. `_maintain_watcher` disconnects the subscribers.
            unheard_of = 0
        if self._ahead_of_metadata or any(serial_of(change.namespace) >= unheard_of for change in events.changes):
            self._ahead_of_metadata = True
            return
        self._position = position
        databases = {namespace.number: number for number, namespace in self._databases.existing().items()}
        found: list[tuple[int, bytes, bytes]] = []
        size = 0
        for change in events.changes:
            database = databases.get(change.namespace)
            if database is None:
                continue
            for flag, event in _events_of(change):
                if flag in flags or "A" in flags:
                    found.append((database, change.key, event))
                    size += EVENT_BYTES + len(change.key)
        if found:
            self._queued_bytes += size
            self._pubsub.queue_of(NO_OWNER).add(self._deliver(found, flags), size, partial(self._on_delivered, size))

    def _deliver(self, events: list[tuple[int, bytes, bytes]], flags: str) -> Steps:
        """Publishes each `(database, key, event)` on the keyspace and keyevent channels that `flags` enable."""
        deliver = self._pubsub.deliver
        for database, key, event in events:
            subject = (DATABASE_NAMESPACES[database], key)
            if "K" in flags:
                yield from deliver(PLAIN, b"__keyspace@%d__:%b" % (database, key), event, subject, [0])
            if "E" in flags:
                yield from deliver(PLAIN, b"__keyevent@%d__:%b" % (database, event), key, subject, [0])
        return None

    def _on_delivered(self, size: int, result: object) -> None:
        """Subtracts `size` from the bytes of queued events, and resumes the paused watcher if there is room again."""
        self._queued_bytes -= size
        if self._watcher is not None and self.accepts_events():
            self._watcher[0].resume(self._watcher[1])

    def progressed(self, position: str) -> None:
        if not self._ahead_of_metadata:
            self._position = position or self._position

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        """Handles the end of the watcher, which is later reopened at `position`. If `error` is not retryable, it
        disconnects the subscribers.
        """
        self.progressed(position)
        self._watcher, self._ahead_of_metadata = None, False
        if error is not None and not error.retryable:
            self._disconnect_subscribers(error)

    def _disconnect_subscribers(self, error: RaftCacheError) -> None:
        """Disconnects all subscribers to keyspace events, and logs `error` as the reason."""
        self._position = ""
        for client in list(self._connected.values()):
            if any(name.startswith(KEYSPACE_PREFIX) for names in client.subscriptions.values() for name in names):
                self._pubsub.disconnect(client, f"the subscriber has missed keyspace events: {error.message}")
