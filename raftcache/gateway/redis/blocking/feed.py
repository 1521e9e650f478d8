"""Keeps the leader of one shard informed of this node's blocked clients, and receives their wake-ups.

However many clients wait, a node has at most two requests in flight to the leader. While nothing changes, it sends one
empty update every `HOLD_NS`.
"""

from collections import deque
from functools import partial
from itertools import islice
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.model.ids import NodeId, ShardId
from raftcache.redis.runtime.limits import command_memory
from raftcache.redis.waiters.messages import HOLD_NS, SILENCE_NS, UPDATE_WAITERS, KeyWaiter, WaiterUpdate

UPDATE_WAITERS_MAX: Final = 512
UPDATE_BYTES: Final = 64 << 10
"""The most memory that the keys in one `WaiterUpdate` should take: about a thousand short keys. It is limited because
the leader processes an update without a pause.
"""


class WokenWaiters:
    """The waiters of one namespace that the leader has woken."""

    def __init__(self) -> None:
        self.ids: deque[int] = deque()
        """Oldest first. `BlockedClients` takes them from here, and must later `add` or `remove` each."""
        self.attempts = 0
        """The number of those that are retrying their command right now, which `BlockedClients` updates and limits."""


class WaiterFeed:
    """Tells a shard's leader which of this node's blocked clients (*waiters*) wait for keys of that shard.

    Added and removed waiters are sent in a numbered *series* of updates. After an error or a change of leader, a new
    series reports all waiters again.
    """

    def __init__(self, env: RedisEnv, shard: ShardId) -> None:
        self.shard = shard
        self.woken: dict[int, WokenWaiters] = {}
        """The woken waiters by namespace. `BlockedClients` removes the items that have become idle."""
        self._env = env
        self._waiters: dict[int, tuple[KeyWaiter, int]] = {}
        """The waiters by id, woken or not, each with the monotonic time at which it began to wait."""
        self._asleep: set[int] = set()
        self._known: set[int] = set()
        """The ids of the waiters that the leader has been told about in the current series, and not told to remove."""
        self._changed: dict[int, int] = {}
        """Maps the id of each waiter whose addition or removal is still unsent to the bytes that its keys take."""
        self._series = 0
        """The number of the current series of updates, or 0 if one has ended and the next has not begun."""
        self._last_series = 0
        self._sequence = 0
        self._in_flight = 0
        self._leader: NodeId | None = None
        """The node that receives the current series of updates as the shard's leader, or None."""
        self._used_ns = 0
        """The monotonic time of the last tick at which there were waiters."""
        self._begin_series(env.clock.monotonic_ns())

    def add(self, waiter: KeyWaiter, since_ns: int) -> None:
        """Adds a new waiter, or one that was woken and must wait again. It began to wait at monotonic time `since_ns`."""
        self._waiters[waiter.id] = (waiter, since_ns)
        self._asleep.add(waiter.id)
        self._changed[waiter.id] = command_memory(waiter.keys)
        self._env.schedule()

    def request_wake_up(self, waiter_id: int) -> None:
        """Asks the leader to wake a waiter that is asleep, whatever its keys hold. If this node woke the waiter itself, a
        batch could hand off to it during its attempt, and would then wait in vain for another one.
        """
        if waiter_id in self._asleep:
            waiter, since_ns = self._waiters[waiter_id]
            waiter.at_once = True
            self.add(waiter, since_ns)

    def remove(self, waiter_id: int) -> None:
        """Removes a waiter, which must have been added."""
        waiter = self._waiters.pop(waiter_id)[0]
        self._asleep.discard(waiter_id)
        if waiter_id in self._known:
            self._changed[waiter_id] = command_memory(waiter.keys)
            self._env.schedule()
        else:
            self._changed.pop(waiter_id, None)

    def is_asleep(self, waiter_id: int) -> bool:
        """Returns whether the blocked client `waiter_id` was added, and has been neither woken nor removed since."""
        return waiter_id in self._asleep

    def flush(self) -> None:
        """Sends the leader the changes to the waiters. If no update is in flight, it sends even an empty one, because
        the leader can report wake-ups only in a response.
        """
        # The first update finds out whether there is a leader, so that no waiters are sent in vain.
        if self._series and (not self._in_flight or (self._changed and self._in_flight == 1 and self._sequence > 1)):
            now_ns = self._env.clock.monotonic_ns()
            update = WaiterUpdate(self.shard, self._series, self._sequence, [], [])
            if self._sequence:
                self._take_changes(update, now_ns)
            self._sequence += 1
            self._in_flight += 1
            on_response, deadline_ns = partial(self._on_response, self._series), now_ns + HOLD_NS + SILENCE_NS
            try:
                self._leader = self._leader or self._env.leader_of(self.shard)
                self._env.call_leader(self.shard, UPDATE_WAITERS, update, on_response, deadline_ns)
            except RaftCacheError as failure:
                on_response(failure)
            if self._changed and self._series:
                self._env.schedule()

    def tick(self, now_ns: int) -> bool:
        """Begins a new series of updates after a failure or a change of leader. Returns False if the feed is to be
        discarded, because no client has waited for `SILENCE_NS`.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        if self._waiters:
            self._used_ns = now_ns
        elif now_ns - self._used_ns > SILENCE_NS:
            self._series = 0
            return False
        if self._series and self._sequence and self._env.leader_of(self.shard) not in (None, self._leader):
            self._end_series()
        if not self._series:
            self._begin_series(now_ns)
        return True

    def _begin_series(self, now_ns: int) -> None:
        """Begins a new series of updates, which makes the leader forget this node's earlier waiters."""
        self._series = self._last_series = max(now_ns, self._last_series + 1)
        self._sequence, self._in_flight, self._leader, self._used_ns = 0, 0, None, self._used_ns or now_ns
        self._env.schedule()

    def _end_series(self) -> None:
        """Stops sending updates. The next series reports all waiters that have not been woken, oldest first."""
        self._series = 0
        if self._known:
            self._known = set()
            self._changed = {each: command_memory(self._waiters[each][0].keys) for each in sorted(self._asleep)}

    def _take_changes(self, update: WaiterUpdate, now_ns: int) -> None:
        """Moves the oldest unsent changes into `update`, up to `UPDATE_WAITERS_MAX` or `UPDATE_BYTES`."""
        size = 0
        for waiter_id in list(islice(self._changed, UPDATE_WAITERS_MAX)):
            size += self._changed.pop(waiter_id)
            if waiter_id in self._asleep:
                waiter, since_ns = self._waiters[waiter_id]
                waiter.waited_ns = now_ns - since_ns
                update.added.append(waiter)
                self._known.add(waiter_id)
            else:
                update.removed.append(waiter_id)
                self._known.discard(waiter_id)
            if size >= UPDATE_BYTES:
                break

    def _on_response(self, series: int, response: list[int] | RaftCacheError) -> None:
        """Queues the waiters that the leader has woken. An error ends the series of updates."""
        if series != self._series:
            return
        if isinstance(response, RaftCacheError):
            self._end_series()
            return
        self._in_flight -= 1
        for waiter_id in response:
            if waiter_id in self._asleep:
                self._asleep.remove(waiter_id)
                self.woken.setdefault(self._waiters[waiter_id][0].namespace, WokenWaiters()).ids.append(waiter_id)
        self._env.schedule()
