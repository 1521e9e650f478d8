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
from raftcache.gateway.redis.state.broadcast import Broadcast, at_once
from raftcache.gateway.redis.state.subscriptions import KEYSPACE_PREFIX, PLAIN
from raftcache.shard.watch.hub import Watches
from raftcache.shard.watch.watcher import Events, Selection, Watcher
from raftcache.statemachine.tables.changes import ChangeKind

if TYPE_CHECKING:
    from raftcache.gateway.redis.server import RedisFront

TEND_SECONDS: Final = 0.1
"""A tick of the node: no sooner is another attempt worth it."""
QUEUED_BYTES_MAX: Final = 1 << 20
EVENT_BYTES: Final = 128
"""The memory of an event that waits, without its key."""

_LETTERS: Final = "Ag$lshzxeKEtmdn"
_EVENTS: Final[dict[ChangeKind, tuple[str, bytes]]] = {
    ChangeKind.PUT: ("$", b"set"),
    ChangeKind.DELETED: ("g", b"del"),
    ChangeKind.EXPIRED: ("x", b"expired"),
    ChangeKind.EVICTED: ("e", b"evicted"),
}


class Keyspace:
    """See the module. One per node; a `WatchSink`."""

    def __init__(self, front: RedisFront) -> None:
        self.letters: str = front.settings.keyspace_events
        """Redis' `notify-keyspace-events`."""
        self._front = front
        self._choices = Broadcast(front.gateway, front.relay, b"redis.events", at_once(self._on_choice))
        self._queued_bytes = 0
        self._tending = False
        self._open: tuple[Watches, Watcher] | None = None
        self._position = ""
        """Everything up to here is delivered."""
        self._ahead = False
        """The watcher has met a namespace that this node has not heard of yet. It begins again at `_position`."""
        self._waiting: deque[tuple[int, Callable[[RaftCacheError | None], None]]] = deque()
        """For the first position, with their deadlines."""

    def choose(self, letters: str, done: Callable[[], None]) -> None:
        """Sets `letters` on all nodes that run. Raises: `CommandError`; see `Broadcast.ask`."""
        if letters.strip(_LETTERS):
            raise CommandError(
                "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - "
                f"Invalid event class character. Use '{_LETTERS}'."
            )
        self._choices.ask(letters.encode(), lambda _: done())

    def _on_choice(self, letters: bytes) -> bytes:
        self.letters = letters.decode()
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
        if not self._tending:
            self._tend()

    def _tend(self) -> None:
        front = self._front
        while self._waiting and self._waiting[0][0] <= front.gateway.clock.monotonic_ns():
            self._waiting.popleft()[1](Unavailable("keyspace events begin only while every shard has a leader"))
        self._tending = bool(self._waiting or front.channels.keyspace_subscriptions)
        if self._open is not None and (self._ahead or not self._tending):
            self._open[0].end(self._open[1])
        if not self._tending:
            self._position = ""
            return
        front.loop.call_later(TEND_SECONDS, self._tend)
        if self._open is not None:
            return
        try:
            watches = front.relay.running().watches
        except Unavailable as removed:
            self._disconnect_subscribers(removed)
            return
        try:
            self._open = watches, watches.open(Selection(b"", None, everywhere=True), self, position=self._position)
        except RaftCacheError as error:
            self.ended(error, "")

    # --- See `WatchSink` ----------------------------------------------------------------------------------------------

    def has_room(self) -> bool:
        return not self._ahead and self._queued_bytes < QUEUED_BYTES_MAX

    def created(self, position: str) -> None:
        self._position = position
        while self._waiting:
            self._waiting.popleft()[1](None)

    def changed(self, events: Events, position: str) -> None:
        front, letters = self._front, self.letters
        try:
            unheard_of = front.databases.catalog.known().next_number
        except Unavailable:
            # This node was removed from the cluster. `_tend` disconnects the subscribers.
            unheard_of = 0
        if self._ahead or any(change.namespace >= unheard_of for change in events.changes):
            self._ahead = True
            return
        self._position = position
        databases = {namespace.number: number for number, namespace in front.databases.existing().items()}
        found: list[tuple[int, bytes, bytes]] = []
        size = 0
        for change in events.changes:
            database = databases.get(change.namespace)
            letter, event = _EVENTS[change.kind]
            if database is not None and (letter in letters or "A" in letters):
                found.append((database, change.key, event))
                size += EVENT_BYTES + len(change.key)
        if found:
            self._queued_bytes += size
            front.channels.enqueue(self._deliver(found, letters), size, partial(self._on_delivered, size))

    def _deliver(self, events: list[tuple[int, bytes, bytes]], letters: str) -> Steps:
        deliver = self._front.channels.deliver
        for database, key, event in events:
            if "K" in letters:
                yield from deliver(PLAIN, b"__keyspace@%d__:%b" % (database, key), event, KEYSPACE_PREFIX, [0])
            if "E" in letters:
                yield from deliver(PLAIN, b"__keyevent@%d__:%b" % (database, event), key, KEYSPACE_PREFIX, [0])
        return None

    def _on_delivered(self, size: int, result: object) -> None:
        self._queued_bytes -= size
        if self._open is not None and self.has_room():
            self._open[0].resume(self._open[1])

    def progressed(self, position: str) -> None:
        if not self._ahead:
            self._position = position or self._position

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        self.progressed(position)
        self._open, self._ahead = None, False
        if error is not None and not error.retryable:
            self._disconnect_subscribers(error)

    def _disconnect_subscribers(self, error: RaftCacheError) -> None:
        self._position = ""
        for client in list(self._front.connected.values()):
            if any(name.startswith(KEYSPACE_PREFIX) for names in client.subscriptions.values() for name in names):
                self._front.clients.on_refused(client.connection.address, "", f"it has missed events: {error.message}")
                self._front.channels.forget(client)
                client.connection.quit()
