"""Publishes Redis keyspace events. While they are switched on and a client of this node subscribes to them, one watcher
follows all keys of the cluster.

Rules of this file:
- A subscription is confirmed only once the watcher is established, so it gets every later change.
- A watcher that ends is resumed from its position, so a leader change neither loses nor repeats an event.
- If the watcher cannot be resumed, the subscribers are disconnected. That is how Redis clients learn of a gap.
- The watcher pauses while `QUEUED_BYTES_MAX` of events wait for delivery.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from heapq import merge
from operator import itemgetter
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata, with_setting
from raftcache.catalog.settings import KEYSPACE_EVENTS, event_flags_of
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.flow_control.shares import NO_OWNER
from raftcache.gateway.redis.rpcs import ADOPT_EVENT_FLAGS
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.pubsub.subscriptions import PLAIN, PubSub, may_match_events
from raftcache.model.ids import NodeId
from raftcache.redis.protocol.keyspace_events import EVENT_CLASSES, events_in, note_of
from raftcache.redis.runtime.pacing import Steps
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.shard.rpc.messages import ChangeAuthor
from raftcache.shard.watch.hub import WatchHub
from raftcache.shard.watch.watcher import ALL_CHANGES, Watcher, WatchEvents

CHECK_SECONDS: Final = 0.1
"""The watcher is checked and reopened once in a Raft tick, because an earlier retry would not help."""
QUEUED_BYTES_MAX: Final = 1 << 20
CHANGE_BYTES: Final = 192
"""The memory of a queued change, without its key and its note."""

_DATABASES: Final[dict[str, int]] = {name: number for number, name in enumerate(DATABASE_NAMESPACES)}
_Changes = list[tuple[bytes, bytes, bool]]
"""The key and note of each change of one revision in one database, and whether the key was absent."""


class KeyspaceNotifier:
    """Publishes keyspace events, such as `__keyevent@0__:expired`, to the subscribers on this node."""

    def __init__(self, env: RedisEnv, pubsub: PubSub, connected: dict[int, ClientState]) -> None:
        self.setting = 0
        """The value of `ClusterSettings.keyspace_events` in `_setting_epoch`."""
        self._setting_epoch = -1
        self._env = env
        self._pubsub = pubsub
        self._connected = connected
        self._queued_bytes = 0
        self._active = False
        """Whether the watcher is needed, and `_maintain_watcher` therefore runs periodically."""
        self._watcher: tuple[WatchHub, Watcher] | None = None
        """The open watcher and the service that runs it, or None."""
        self._position = ""
        """The watch position up to which all changes are queued for delivery, or "" until a watcher is established."""
        self._waiting: deque[tuple[int, Callable[[RaftCacheError | None], None]]] = deque()
        """The deadlines and callbacks of the subscriptions that wait for the watcher to be established."""
        env.rpc.serve_deferred(ADOPT_EVENT_FLAGS, self._on_flags_changed)
        env.node.metadata_subscribers.append(self._on_metadata)
        self._on_metadata()

    def set_event_flags(
        self, flags: str, author: ChangeAuthor, authorize: Callable[[], None], done: Callable[[object], None]
    ) -> None:
        """Stores valid `flags` in the cluster metadata. `done` gets OK once the running nodes obey them, or an error.
        `authorize` is called before each attempt and raises to reject it, because a revocation overtakes queued changes.

        Raises: `Unavailable` if this node belongs to no cluster.
        """

        def change(metadata: ClusterMetadata) -> ClusterMetadata:
            authorize()
            return with_setting(metadata, KEYSPACE_EVENTS, flags)

        def on_stored(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, RaftCacheError):
                done(outcome)
            else:
                request = outcome.epoch, outcome.settings.keyspace_events
                self._env.rpc.call_all(outcome.nodes, ADOPT_EVENT_FLAGS, request, lambda _: done("OK"))

        self._env.node.require_engine().topology.replicated_metadata.update(change, on_stored, author=author)

    def _on_metadata(self) -> None:
        if (engine := self._env.node.engine) is not None:
            self._adopt(engine.metadata.epoch, engine.metadata.settings.keyspace_events)

    def _on_flags_changed(self, from_node: NodeId, request: tuple[int, int], done: OnResponse[None]) -> None:
        self._adopt(request[0], request[1])
        if self._pubsub.keyspace_subscriptions:
            self.watch(done)
        else:
            done(None)

    def _adopt(self, epoch: int, setting: int) -> None:
        if epoch > self._setting_epoch:
            self._setting_epoch, self.setting = epoch, setting
            if not self._active:
                self._maintain_watcher()

    def watch(self, done: Callable[[RaftCacheError | None], None]) -> None:
        """Starts the watcher if necessary. `done` gets None once every later event is sure to be delivered, or an
        error at the deadline. Raises: `Unavailable` if this node belongs to no cluster.
        """
        env = self._env
        env.node.require_engine()
        if self._position or not self.setting:
            done(None)
            return
        self._waiting.append((env.next_deadline_ns(), done))
        if not self._active:
            self._maintain_watcher()

    def _maintain_watcher(self) -> None:
        """Keeps the watcher open for as long as clients need it, and fails the subscriptions that have timed out."""
        env = self._env
        while self._waiting and self._waiting[0][0] <= env.clock.monotonic_ns():
            self._waiting.popleft()[1](Unavailable("subscribing to keyspace events needs a leader for every shard"))
        self._active = bool(self._waiting or (self.setting and self._pubsub.keyspace_subscriptions))
        if self._watcher is not None and not self._active:
            self._watcher[0].end(self._watcher[1])
        if not self._active:
            self._position = ""
            return
        env.loop.call_later(CHECK_SECONDS, self._maintain_watcher)
        if self._watcher is not None:
            return
        try:
            watches = env.node.require_engine().core.watches
        except Unavailable as removed:
            self._disconnect_subscribers(removed)
            return
        try:
            self._watcher = watches, watches.open(ALL_CHANGES, self, position=self._position)
        except RaftCacheError as error:
            self.ended(error, "")

    # --- See `WatchSink` ----------------------------------------------------------------------------------------------

    def accepts_events(self) -> bool:
        return self._queued_bytes < QUEUED_BYTES_MAX

    def created(self, position: str) -> None:
        """Called once the watcher has started, at `position`. Confirms the subscriptions that were waiting for it."""
        self._position = position
        while self._waiting:
            self._waiting.popleft()[1](None)

    def changed(self, events: WatchEvents, position: str) -> None:
        """Queues the keyspace events of the changes in Redis databases."""
        self._position = position
        found: dict[tuple[int, int], _Changes] = {}
        size = 0
        for change in events.changes:
            database = _DATABASES.get(change.namespace_name)
            if database is not None and (note := note_of(change)):
                found.setdefault((change.revision, database), []).append((change.key, note, change.old is None))
                size += CHANGE_BYTES + len(change.key) + len(note)
        if found:
            self._queued_bytes += size
            delivery = self._deliver(found, event_flags_of(self.setting))
            self._pubsub.queue_of(NO_OWNER).add(delivery, size, partial(self._on_delivered, size))

    def _deliver(self, found: dict[tuple[int, int], _Changes], flags: str) -> Steps:
        """Publishes the events that `flags` enable. `found` has the changes by revision and database."""
        deliver = self._pubsub.deliver
        for (_, database), changes in found.items():
            by_key = [events_in(note, key, was_absent=was_absent) for key, note, was_absent in changes]
            for _rank, key, event in by_key[0] if len(by_key) == 1 else merge(*by_key, key=itemgetter(0)):
                subject, is_enabled = (DATABASE_NAMESPACES[database], key), EVENT_CLASSES[event] in flags
                if is_enabled and "K" in flags:
                    yield from deliver(PLAIN, b"__keyspace@%d__:%b" % (database, key), event, subject, [0])
                if is_enabled and "E" in flags:
                    yield from deliver(PLAIN, b"__keyevent@%d__:%b" % (database, event), key, subject, [0])
                yield
        return None

    def _on_delivered(self, size: int, result: object) -> None:
        """Subtracts `size` from the bytes of queued events, and resumes the paused watcher if there is room again."""
        self._queued_bytes -= size
        if self._watcher is not None and self.accepts_events():
            self._watcher[0].resume(self._watcher[1])

    def progressed(self, position: str) -> None:
        self._position = position or self._position

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        """Handles the end of the watcher, which is later reopened at `position`. If `error` is not retryable, it
        disconnects the subscribers.
        """
        self.progressed(position)
        self._watcher = None
        if error is not None and not error.retryable:
            self._disconnect_subscribers(error)

    def _disconnect_subscribers(self, error: RaftCacheError) -> None:
        self._position = ""
        for client in list(self._connected.values()):
            if any(may_match_events(kind, name) for kind, names in client.subscriptions.items() for name in names):
                self._pubsub.disconnect(client, f"the subscriber has missed keyspace events: {error.message}")
