"""Decides which tracking clients of a node are told of which changes.

Rules of this file:
- A key enters the table before its read is sent, and the read is linearizable. So a live feed reports every change that
  the read has not seen. A key that is read while its feed is not live is invalidated right behind the reply.
  So are very long keys, and those of a command with more than `STEP_ARGUMENTS_MAX` keys, which would fill the table.
- A write through this node's Redis ports invalidates its keys with its reply, so that a client reads its own writes. That
  only saves time: the feed reports the write too.
- Only a script's result says which keys it has used without declaring them. That is too late to track them, so the
  script's caller gets their invalidations right behind the reply.
- A feed reports an expired key only when it is removed, which can take minutes. So a key is also invalidated when the
  TTL ends that it had when it was read.
- The element that a blocking command gets follows the invalidations of all earlier writes, as in Redis. So a worker does
  not read a job's data from a stale cache.
- While no client tracks, there is no feed and no timer.
"""

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.formats.feature_level import USED_KEYS
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.gateway.redis.tracking.client import TrackingClient, TrackingOptions
from raftcache.gateway.redis.tracking.feed import DatabaseFeed
from raftcache.gateway.redis.tracking.table import DatabaseKey, TrackingTable
from raftcache.redis.protocol.replies import OK, keyword
from raftcache.redis.runtime.command_table import (
    STEP_ARGUMENTS_MAX,
    CommandCall,
    CommandTable,
    RedisCommand,
    RequiredRight,
)
from raftcache.redis.runtime.leader_call import UsedKeys
from raftcache.redis.runtime.pacing import Steps, run_at_once
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from raftcache.shard.watch.watcher import Barrier
from raftcache.statemachine.tables.changes import Change

CHECK_SECONDS: Final = 0.1
"""Broken feeds are reopened, and expired keys invalidated, once in a Raft tick."""
START_POLL_SECONDS: Final = 0.005
"""How often a waiting command checks whether the feeds have started, which takes about one round trip."""
BARRIER_SECONDS_MAX: Final = 0.5
"""How long the reply of a blocking command waits for the feeds to catch up."""
LONG_KEY_BYTES: Final = 4 << 10
"""A longer key is not tracked: a read invalidates it at once."""
EARLY_INVALIDATIONS_MAX: Final = 1024
"""The most early invalidations in one event-loop iteration (about 2 ms of work).

After a write through this node, the key's other readers are told *early*: without waiting for the database's change
feed. Beyond this limit, they are told when the feed reports the write.
"""


class Tracker:
    """Implements CLIENT TRACKING for one node: it records what its clients read, and tells them when that changes.
    `table` maps each key to its readers, the clients that may have cached it. A feed watches one database for changes.
    """

    def __init__(self, services: RedisServices, commands: CommandTable) -> None:
        self.clients: dict[ClientState, TrackingClient] = {}
        """The clients that have switched tracking on."""
        self.table = TrackingTable()
        self._env = services.env
        self._services = services
        self._commands = commands
        self._readers: dict[int, TrackingClient] = {}
        """Maps each reader number, which identifies a client in `table`, to that client."""
        self._reader_numbers = count(1)
        self._broadcasts: dict[TrackingClient, None] = {}
        """The clients with the option BCAST. They are told of the changes in all databases, as in Redis."""
        self._feeds: dict[str, DatabaseFeed] = {}
        """The feeds of the databases that some client tracks, by the names of their namespaces."""
        self._held: list[tuple[TrackingClient, Callable[[], None]]] = []
        """The clients whose barriers start together in the next event-loop iteration, each with its callback."""
        self._checking = False
        """Whether the timer for `_check` is running."""
        self._early_invalidations = 0
        """How many of `EARLY_INVALIDATIONS_MAX` this event-loop iteration has used."""

    def prefix_count(self) -> int:
        """Returns the total number of prefixes that the clients with the option BCAST have registered."""
        return sum(len(each.options.prefixes) for each in self._broadcasts)

    # --- Switching on and off -----------------------------------------------------------------------------------------

    def enable(self, client: ClientState, options: TrackingOptions) -> TrackingClient:
        """Switches tracking on for `client` or changes its options, and returns its state. The caller must then call
        `confirm` to get the command's reply.
        """
        tracking = self.clients.get(client)
        if tracking is None:
            tracking = self.clients[client] = TrackingClient(client, self._services.connected, options)
            self._renumber(tracking)
        tracking.options, tracking.is_redirect_broken, tracking.caching = options, False, False
        if options.bcast:
            self._broadcasts[tracking] = None
            self.maintain_feeds()
        if not self._checking:
            self._schedule_check(None)
        return tracking

    def confirm(self, tracking: TrackingClient, done: Callable[[object], None]) -> None:
        """Calls `done` with the reply of CLIENT TRACKING ON. With BCAST it first waits for feeds that are starting."""
        if tracking.options.bcast and any(feed.is_starting() for feed in self._feeds.values()):
            self._env.loop.call_later(START_POLL_SECONDS, partial(self.confirm, tracking, done))
        else:
            tracking.is_confirmed = bool(tracking.reader)
            done("OK")

    def disable(self, tracking: TrackingClient) -> None:
        del self.clients[tracking.client], self._readers[tracking.reader]
        self._broadcasts.pop(tracking, None)
        for feed in self._feeds.values():
            feed.readers.pop(tracking, None)
        tracking.end()

    def _renumber(self, tracking: TrackingClient) -> None:
        """Forgets which keys a Redis client has read, by giving it a new reader number. `table` knows only the old one."""
        self._readers.pop(tracking.reader, None)
        tracking.reader = next(self._reader_numbers)
        self._readers[tracking.reader] = tracking

    # --- Commands -----------------------------------------------------------------------------------------------------

    def must_wait(self, tracking: TrackingClient, command: RedisCommand) -> bool:
        """Returns whether `command` is a tracked read that should wait, because its database's feed is starting."""
        client = tracking.client
        namespace = client.transaction.selected or client.namespace
        if "readonly" not in command.flags or not tracking.tracks_reads() or not client.access.has_right_in(namespace):
            return False
        feed = self._feed_of(namespace)
        feed.readers[tracking] = None
        return feed.is_starting()

    def before_send(self, tracking: TrackingClient, call: CommandCall, key_count: int) -> None:
        """Records the client as a reader of a tracked read's keys, before the read is sent to its shard.

        `call` may have only some keys of a command such as MGET. `key_count` is the number of keys in the whole command.
        """
        command, arguments = call.command, call.arguments
        namespace, reads = tracking.client.namespace, "readonly" in command.flags or command.needs is RequiredRight.EVAL
        if not tracking.reader:
            return
        if tracking.options.noloop and _is_plain_set(command, arguments):
            tracking.remember_own_value((namespace, arguments[1]), arguments[2])
        if not (reads and tracking.tracks_reads()):
            return
        feed = self._feed_of(namespace)
        feed.readers[tracking] = None
        tracking.has_tracked_script = tracking.has_tracked_script or command.needs is RequiredRight.EVAL
        reads_unnamed_keys = command.reads_any_key(arguments)
        for name in call.keys:
            key = namespace, name
            if reads_unnamed_keys or not feed.is_live or key_count > STEP_ARGUMENTS_MAX or len(name) > LONG_KEY_BYTES:
                tracking.invalidate(key)
                continue
            tracking.forget_own_value(key)
            self.table.add(key, tracking.reader, tracking.client.access.permissions.user_id)
            while self.table.held_bytes > self._env.settings.tracking_bytes_max:
                self._notify(*self.table.evict())

    def on_ttl_read(self, client: ClientState, namespace: str, commands: list[list[bytes]], ttl_ms: int) -> None:
        """Schedules the invalidation of the keys that `commands` have read. `ttl_ms` is the shortest of their TTLs."""
        if client in self.clients:
            steps = self._set_expiries(namespace, commands, ttl_ms)
            is_small = len(commands) <= AT_ONCE_MAX and sum(map(len, commands)) <= AT_ONCE_MAX
            (run_at_once if is_small else self._env.pacer.start)(steps)

    def _set_expiries(self, namespace: str, commands: list[list[bytes]], ttl_ms: int) -> Steps:
        """Records in the table that the keys of `commands` expire in `ttl_ms`, and yields after each."""
        for arguments in commands:
            for name in self._commands.find(arguments).keys(arguments):
                self.table.set_expiry((namespace, name), ttl_ms=ttl_ms, now_ns=self._env.clock.monotonic_ns())
                yield
        return None

    def on_blocking_read(self, tracking: TrackingClient, keys: list[bytes]) -> None:
        """Tells the client not to cache the keys of a blocking read that has just got its reply, by invalidating them.
        Such keys cannot be tracked, because an invalidation could overtake the reply.
        """
        for name in keys if tracking.tracks_reads() else []:
            tracking.invalidate((tracking.client.namespace, name))

    def on_written(
        self, client: ClientState, namespace: str, commands: list[list[bytes]], replies: list[bytes]
    ) -> None:
        """Invalidates the keys that `commands` may have written. It is called for every client, tracking or not, before
        the client gets its encoded `replies`. Failed commands have no replies in that list.
        """
        if namespace not in self._feeds:
            return
        writer, work = self.clients.get(client), 0
        for position, arguments in enumerate(commands):
            command = self._commands.find(arguments)
            names = command.keys(arguments) if command.writes else []
            work += len(names) or 1
            if work > (AT_ONCE_MAX if writer is None else STEP_ARGUMENTS_MAX):
                if writer is not None:
                    self._invalidate_all(writer)
                return
            for name in names:
                key = namespace, name
                self._invalidate_early(key, writer)
                if writer is None:
                    continue
                if (
                    writer.options.noloop
                    and _is_plain_set(command, arguments)
                    and replies[position : position + 1] == [OK]
                ):
                    continue
                if self.table.remove(key, writer.reader) or name.startswith(writer.options.prefixes):
                    writer.invalidate(key)

    def wants_used_keys(self, client: ClientState, commands: list[list[bytes]]) -> bool:
        """Returns whether the leader call with `commands` should report its keys for `on_keys_used`."""
        if not self._may_hide_keys(client, commands):
            return False
        engine = self._env.node.engine
        return engine is not None and engine.feature_level >= USED_KEYS

    def _may_hide_keys(self, client: ClientState, commands: list[list[bytes]]) -> bool:
        """Returns whether `client` tracks, and `commands` include a script or are too many to tell."""
        return client in self.clients and (
            len(commands) > STEP_ARGUMENTS_MAX
            or any(self._commands.find(arguments).needs is RequiredRight.EVAL for arguments in commands)
        )

    def on_keys_used(
        self, client: ClientState, namespace: str, commands: list[list[bytes]], used: UsedKeys | None
    ) -> None:
        """Invalidates what the scripts among `commands` have changed, or have read untracked, for their caller. If the
        leader has not reported those keys, it invalidates all.
        """
        if not self._may_hide_keys(client, commands):
            return
        tracking = self.clients[client]
        if used is None or not used.is_complete:
            self._invalidate_all(tracking)
            return
        for name in used.changed:
            was_tracked = self.table.remove((namespace, name), tracking.reader)
            if was_tracked or tracking.has_tracked_script or name.startswith(tracking.options.prefixes):
                tracking.invalidate((namespace, name))
        for name in used.read if tracking.has_tracked_script else []:
            if not self.table.has_reader((namespace, name), tracking.reader):
                tracking.invalidate((namespace, name))

    def _invalidate_early(self, key: DatabaseKey, writer: TrackingClient | None) -> None:
        """Invalidates `key` for a limited number of readers other than `writer`, before the feed reports the write."""
        left = EARLY_INVALIDATIONS_MAX - self._early_invalidations
        for reader in self.table.readers(key)[:left] if left else []:
            if not self._early_invalidations:
                self._env.loop.call_soon(self._reset_early_invalidations)
            self._early_invalidations += 1
            if writer is None or reader != writer.reader:
                self.table.remove(key, reader)
                self._notify(key, reader)

    def _reset_early_invalidations(self) -> None:
        self._early_invalidations = 0

    # --- Replies that wait for invalidations --------------------------------------------------------------------------

    def call_after_invalidations(self, tracking: TrackingClient, done: Callable[[], None]) -> None:
        """Calls `done` once the client has been told of all writes that are committed now. If a feed has a gap or takes
        too long, the client is told to drop all its copies instead.
        """
        if not self._held:
            self._env.loop.call_soon(self._start_barriers)
        self._held.append((tracking, done))

    def _start_barriers(self) -> None:
        """Starts a barrier for each held client. Its parts are the client's feeds, each of which is asked only once."""
        held, self._held = self._held, []
        self.maintain_feeds()
        barriers_by_feed: dict[DatabaseFeed, list[Barrier]] = {}
        for tracking, done in held:
            feeds = [
                feed
                for namespace, feed in self._feeds.items()
                if tracking in feed.readers or (tracking.options.bcast and tracking.readable_in(namespace).ranges)
            ]
            if not feeds:
                self._on_barrier_ended(tracking, done, True)
                continue
            barrier = Barrier(len(feeds), partial(self._on_barrier_ended, tracking, done))
            self._env.loop.call_later(BARRIER_SECONDS_MAX, partial(barrier.arrive, False))
            for feed in feeds:
                barriers_by_feed.setdefault(feed, []).append(barrier)
        for feed, barriers in barriers_by_feed.items():
            feed.start_barrier(partial(_arrive_at_all, barriers))

    def _on_barrier_ended(self, tracking: TrackingClient, done: Callable[[], None], has_passed: bool) -> None:
        """Sends the client its queued invalidations, or the null invalidation unless `has_passed`, and calls `done`."""
        if tracking.reader:
            if not has_passed:
                self._invalidate_all(tracking)
            tracking.send_invalidations_now(self._env.clock.monotonic_ns())
        done()

    # --- Changes and gaps ---------------------------------------------------------------------------------------------

    def _on_changes(self, namespace: str, changes: list[Change]) -> Steps:
        """Tells the tracking clients of `changes` in the database of `namespace`, and yields between steps."""
        for at in range(0, len(changes), AT_ONCE_MAX):
            part = changes[at : at + AT_ONCE_MAX]
            for change in part:
                yield from self._invalidate((namespace, change.key), change)
            yield from self._broadcast(namespace, part)
            yield
        return None

    def _broadcast(self, namespace: str, changes: list[Change]) -> Steps:
        """Sends the BCAST clients invalidations for the changed keys that match their prefixes."""
        matches: dict[tuple[tuple[bytes, ...], PrefixSet], list[Change]] = {}
        for tracking in [each for each in self._broadcasts if each.readable_in(namespace).ranges]:
            if tracking.has_null_queued():
                tracking.forget_own_values()
            else:
                group = prefixes, readable = tracking.options.prefixes, tracking.readable_in(namespace)
                if group not in matches:
                    matches[group] = [
                        each for each in changes if each.key.startswith(prefixes) and readable.contains(each.key)
                    ]
                for change in matches[group]:
                    if not tracking.is_own_change((namespace, change.key), change):
                        tracking.invalidate((namespace, change.key))
            yield
        return None

    def _invalidate(self, key: DatabaseKey, change: Change | None) -> Steps:
        """Invalidates `key` for its readers, and yields after each. It skips a NOLOOP reader that made the `change`
        itself. That reader stays in the table, because it may have read the key again since.
        """
        for reader in self.table.readers(key):
            tracking = self._readers.get(reader)
            is_own = tracking is not None and change is not None and tracking.is_own_change(key, change)
            if not is_own and self.table.remove(key, reader):
                self._notify(key, reader)
            yield
        return None

    def _notify(self, key: DatabaseKey, reader: int) -> None:
        """Queues the invalidation of `key` for the client with the number `reader`, if there still is one."""
        if reader in self._readers:
            self._readers[reader].invalidate(key)

    def _on_gap(self, namespace: str, readers: list[TrackingClient]) -> Steps:
        """Tells the `readers` and the BCAST clients that may read in `namespace` to drop all cached keys."""
        for tracking in [*readers, *self._broadcasts]:
            if tracking.reader and tracking.readable_in(namespace).ranges:
                self._invalidate_all(tracking)
            yield
        return None

    def _invalidate_all(self, tracking: TrackingClient) -> None:
        """Tells a client to drop all its cached keys, and forgets which keys it has read."""
        self._renumber(tracking)
        tracking.invalidate_all()

    # --- Feeds and periodic work --------------------------------------------------------------------------------------

    def _feed_of(self, namespace: str) -> DatabaseFeed:
        """Returns the feed of `namespace`, and starts one if there is none."""
        if namespace not in self._feeds:
            self._feeds[namespace] = DatabaseFeed(self._services, namespace, self._on_changes, self._on_gap)
            self._feeds[namespace].maintain()
        return self._feeds[namespace]

    def maintain_feeds(self) -> None:
        """Starts the feeds that clients need, closes the others, and invalidates the keys of flushed databases."""
        for existing in self._services.databases.existing().values() if self._broadcasts else []:
            self._feed_of(existing.name)
        for namespace, feed in list(self._feeds.items()):
            if feed.readers or self._broadcasts:
                feed.maintain()
            else:
                self._feeds.pop(namespace).close()

    def _schedule_check(self, result: object) -> None:
        """Schedules the next `_check` if anything is left to check. It ignores the `result` of the last one."""
        self._checking = bool(self.clients or self._feeds or len(self.table))
        if self._checking:
            self._env.loop.call_later(CHECK_SECONDS, lambda: self._env.pacer.run(self._check(), self._schedule_check))

    def _check(self) -> Steps:
        """Does the periodic upkeep of the change feeds and of `table`."""
        self.maintain_feeds()
        for key in self.table.expired(self._env.clock.monotonic_ns()):
            yield from self._invalidate(key, None)
        while len(self.table) and not self.clients:
            self.table.evict()
            yield
        return None


def _arrive_at_all(barriers: list[Barrier], has_passed: bool) -> None:
    for barrier in barriers:
        barrier.arrive(has_passed)


def _is_plain_set(command: RedisCommand, arguments: list[bytes]) -> bool:
    """Returns whether the command is a SET with no options except EX or PX. Its sender then knows the new value."""
    return command.name == "set" and (
        len(arguments) == 3 or (len(arguments) == 5 and keyword(arguments[3]) in (b"EX", b"PX"))
    )
