"""Runs the blocking commands of this node's clients, such as BRPOP and XREAD BLOCK.

The problem
-----------
A blocked client may wait for hours, and thousands may wait at once. The element that it waits for arrives at the leader
of its key's shard, which is usually another node and may change at any time. Each element must go to only one client,
and should not be removed for a client that has timed out or gone.

The design
----------
A blocking command is a series of *attempts*. Each is an ordinary leader call that runs the command without waiting, and
returns nil if it finds nothing. Between attempts the client is registered at the leader as a *waiter*, through the
shard's `WaiterFeed`. The leader wakes waiters when their key has elements, and a woken client makes another attempt.

    attempt ─┬─ an element, an error, or nothing after the timeout ─► reply ◄─ CLIENT UNBLOCK, hang-up, lost right
       ▲     └─ nothing, or no leader ──► wait in a `WaiterFeed`
       └───────────────────────────────── woken, or timed out

Only an attempt removes an element, and its session applies it at most once. A wake-up is merely a hint, so waiters need
not be replicated: this node registers them again with each new leader. The rules that follow from this are:
- An attempt that may remove an element is awaited, whatever else ends the command, because the element would otherwise
  be lost. If it is in doubt, the `Dispatcher` repeats it for as long as the client is connected.
- The absence of a wake-up proves nothing, because the leader may have died or been replaced. So a timeout causes a last
  attempt, and only that can return nil. Like any other command, it waits for a leader for up to `redis.deadline_ms`.
- No attempt is sent for a client that has hung up, because nobody would receive the element.
- Between attempts a client holds no sequence number and does not count as in flight, so idle workers use up no limit on
  calls. That time does not count as latency either.

Rejected alternatives
---------------------
- The leader could pop for a waiter by itself, as Redis does. But it would lose every element that it hands to a node
  whose death it has not noticed yet.
- Each client could keep its call open at the leader. But two nodes allow only 1,024 RPCs between them, and a sequence
  number that is held for long blocks its session's window.
- Polling would cost messages for every idle client, and delay each element by up to the interval. With a feed, 10,000
  idle waiters cost the same messages as one.

An example
----------
A worker sends `BRPOP jobs 5` to a follower while the list is empty.

1. `starting.py` sees that the command declares a `Wait`. It runs the command exclusively: when the client's earlier
   commands have finished, it calls `BlockedClients.start`, which notes the timeout and sends the first attempt.
2. The leader finds no element and returns nil, without a log entry. `_BlockedCommand.on_reply` counts the client as
   blocked, and `sleep` adds a `KeyWaiter` to the feed. The feed sends it to the leader's `WaiterRegistry`, which looks
   at the key once more, so that a push since the attempt is not missed. The registry then holds back its response.
3. A producer sends `LPUSH jobs a` to any node. When the leader has run the push, and before it commits it, the registry
   wakes the key's oldest waiter by responding to the feed.
4. `BlockedClients.turn` finds the woken waiter, and `try_again` checks the user's rights and sends a second attempt.
5. The batch of the push has waited for that attempt, for at most 100 ms. It runs the pop, and commits both together.
6. `on_reply` gets `jobs` and `a`. `_finish` removes the waiter from the feed, and gives the reply to the client.

If the second attempt finds nothing, the client sleeps again and keeps its place among the waiters. If the 5 s end while
the client sleeps, it asks the leader to wake it, and gets nil if that attempt finds nothing either.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import (
    DatabaseKindChanged,
    DeadlineExpired,
    OutcomeUnknown,
    PermissionDenied,
    RaftCacheError,
    SessionExpired,
    SessionWindow,
    StorageFull,
    Unavailable,
)
from raftcache.gateway.redis.blocking.feed import WaiterFeed, WokenWaiters
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.dispatcher import RETRY_DELAY_SECONDS, Dispatcher
from raftcache.gateway.redis.dispatch.senders import LEADER_CALL_SENDER
from raftcache.gateway.redis.dispatch.slot_request import RequestOwner, SlotRequest
from raftcache.gateway.redis.state.client_state import BlockingCommand, PendingReply
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.model.ids import ShardId
from raftcache.redis.protocol.replies import NULL_ARRAY, EncodedReply, encode
from raftcache.redis.runtime.command_table import CommandCall, Wait
from raftcache.redis.runtime.pacing import Steps
from raftcache.redis.waiters.messages import TICK_NS, WOKEN_ATTEMPTS_MAX, KeyWaiter
from raftcache.statemachine.model.slots import slot_in, slots_in

NAMESPACE_ATTEMPTS_MIN: Final = 8
"""Each namespace may have this many attempts beyond `WOKEN_ATTEMPTS_MAX`, which others may use up behind a slow script."""
WAITED_KEY_BYTES: Final = 512
"""The memory that is counted against a blocked client for each key for which it waits. Most of that memory is on the
shard's leader.
"""

_NIL_REPLIES: Final = (b"*-1\r\n", b"$-1\r\n", b"_\r\n")
_UNQUEUED: Final = RequestOwner()
"""The owner of all attempts. A blocking command runs alone on its connection, so no request waits for its slot."""


class _BlockedAttempt(SlotRequest):
    """The request that runs a blocking command once at the leader of its slot, without waiting."""

    def __init__(self, blocked: "_BlockedCommand") -> None:
        call, client = blocked.call, blocked.client
        slot, writes = call.slot_of(call.keys[0]), call.command.writes
        super().__init__(
            client, client.origin(), _UNQUEUED, slot, [blocked.arguments], LEADER_CALL_SENDER, writes=writes
        )
        self.needs_leader = True
        self.keys = call.keys
        self._blocked = blocked
        self._wait_hint: list[bytes] | None = None
        self.is_last = blocked.has_timed_out
        """Whether the command ends with nil if this attempt finds nothing."""

    def is_blocking(self) -> bool:
        return True

    def waiter_id(self) -> int:
        return self._blocked.id

    def on_wait_hint(self, wait_hint: list[bytes]) -> None:
        self._wait_hint = wait_hint

    def is_withdrawn(self) -> bool:
        """Returns whether this attempt must no longer be sent, because its command has ended, its client has hung up,
        or this node has left its cluster.
        """
        blocked = self._blocked
        return (
            blocked.attempt is not self
            or self.client.connection.hung_up
            or isinstance(blocked.final_reply, Unavailable)
        )

    def succeed(self, replies: list[bytes]) -> None:
        if self._blocked.attempt is self:
            self._blocked.on_reply(replies[0], self._wait_hint)

    def fail(self, error: RaftCacheError) -> None:
        if self._blocked.attempt is self:
            self._blocked.on_error(error)


class _BlockedCommand(BlockingCommand):
    """One blocking command of a client, from its start to its reply."""

    def __init__(
        self, owner: "BlockedClients", client: RedisClient, call: CommandCall, wait: Wait, pending: PendingReply
    ) -> None:
        super().__init__()
        self.client = client
        self.call = call
        self.arguments = call.arguments
        """The arguments for the command's next attempt. After the first reply to an XREAD, each id `$` is replaced by
        its stream's last id.
        """
        self.attempt: _BlockedAttempt | None = None
        """The attempt that is in flight, or None."""
        self.id = 0
        """The id by which the shard's leader knows this blocked client, or 0 before the client has had to wait."""
        self.feed: WaiterFeed | None = None
        """The feed to which the client was last added, or None."""
        self.counted_in: WokenWaiters | None = None
        """What counts this command's current attempt against `WOKEN_ATTEMPTS_MAX`, or None."""
        self.started_ns = owner.env.clock.monotonic_ns()
        self.deadline_ns = self.started_ns + wait.timeout_ms * NS_PER_MS if wait.timeout_ms else 0
        self.has_timed_out = False
        self._owner = owner
        self._wait = wait
        self._pending = pending
        self._answered = False
        """Whether a leader has answered an attempt."""
        self._namespace = 0
        """The number of the namespace in which the client last looked for its keys."""
        self._revision = 0
        self._since_ns = 0
        """The monotonic time at which the client first began to wait."""
        self._idle_since_ns = 0
        """The monotonic time at which the last attempt ended, or 0 while one is in flight."""
        self.final_reply: object = None
        """The reply with which the command was told to end, such as an error, or None. It is sent unless the
        attempt in flight finds an element.
        """

    def try_once(self) -> None:
        """Sends an attempt."""
        self._stop_idling()
        attempt = _BlockedAttempt(self)
        self.attempt = attempt
        self._owner.dispatcher.send(attempt)

    def try_again(self) -> None:
        """Sends another attempt, if the client still has the rights for it."""
        self.check_rights()
        if not self.is_running():
            return
        if self.client.access.usable and not self._owner.env.gateway.authorizer.check_hold():
            self.try_once()
        else:
            self._owner.back_off(self)

    def check_rights(self) -> None:
        """Ends the command with NOPERM if the client has lost a right that it needs. While this node cannot rely on its
        copy of the rights, the client keeps waiting.
        """
        try:
            self.client.check_rights_again([self.arguments], self.client.namespace)
        except PermissionDenied as refusal:
            self.end(refusal)
        except Unavailable:
            pass

    def on_reply(self, reply: bytes, wait_hint: list[bytes] | None) -> None:
        """Handles the reply to an attempt. A nil reply means that the attempt found nothing.

        The first item of `wait_hint` is the shard's revision at that attempt. Further items replace the command's last
        arguments in later attempts. For example, XREAD's `$` becomes a concrete id.
        """
        attempt = self._take_attempt()
        if reply not in _NIL_REPLIES:
            self._finish(EncodedReply(reply))
            return
        if attempt.is_last and self.final_reply is None:
            self.final_reply = NULL_ARRAY
        self._answered, self._namespace = True, attempt.delivery.namespace
        if wait_hint:
            self._revision = int(wait_hint[0])
            self.arguments = self.arguments[: len(self.arguments) + 1 - len(wait_hint)] + wait_hint[1:]
        if self._finish_or_wait():
            self.sleep()

    def on_error(self, error: RaftCacheError) -> None:
        """Handles a failed attempt. The client keeps waiting if a retry is safe and may succeed."""
        attempt = self._take_attempt()
        if isinstance(error, OutcomeUnknown):
            is_transient = not attempt.writes
        elif isinstance(error, (StorageFull, DatabaseKindChanged)):
            is_transient = False
        else:
            is_transient = error.retryable or isinstance(error, (DeadlineExpired, SessionExpired, SessionWindow))
        if not is_transient and (self.final_reply in (None, NULL_ARRAY) or not error.definite):
            self._finish(error)
        elif self._finish_or_wait():
            self._owner.back_off(self)

    def _take_attempt(self) -> _BlockedAttempt:
        """Returns and forgets the attempt in flight, and stops counting it against `WOKEN_ATTEMPTS_MAX`."""
        attempt, woken = self.attempt, self.counted_in
        assert attempt is not None, "no attempt is in flight"
        self.attempt = self.counted_in = None
        if woken is not None:
            woken.attempts -= 1
        return attempt

    def _finish_or_wait(self) -> bool:
        """Ends the command if that is due, or else counts the client as blocked. Returns whether it still waits."""
        if self.final_reply is not None:
            self._finish(self.final_reply)
            return False
        now_ns = self._idle_since_ns = self._owner.env.clock.monotonic_ns()
        if not self.is_waiting:
            self._since_ns = now_ns
            self._owner.add_waiting(self)
            self._set_waiting(1)
        return True

    def _set_waiting(self, change: int) -> None:
        """Counts the client as blocked instead of in flight if `change` is 1, and the reverse if it is -1."""
        self.is_waiting = change > 0
        self._pending.calls.add(-change)
        self._owner.env.limiter.blocked += change
        self.client.charge(change * WAITED_KEY_BYTES * len(self.call.keys))

    def sleep(self) -> None:
        """Registers the client for a wake-up with the shard that now stores its keys, unless it already waits there. If
        there is no such shard, it sends the command again, which creates the database or reports the error.
        """
        routes, key = self._owner.env.gateway.routes, self.call.keys[0]
        try:
            namespace = routes.namespace(self.client.namespace)
        except RaftCacheError:
            namespace = -1
        is_usable = namespace >= 0 and len(set(slots_in(namespace, self.call.keys))) == 1
        shard = routes.slot_owners()[slot_in(namespace, key)] if is_usable else ShardId(-1)
        feed = self.feed
        if feed is not None and feed.shard == shard and namespace == self._namespace and feed.is_asleep(self.id):
            return
        if namespace != self._namespace or (feed is not None and feed.shard != shard):
            self._namespace, self._revision = namespace, 0
            self._leave_feed()
        if shard < 0:
            self.try_again()
            return
        wait = self._wait
        keys = [key] if wait.first_key_only else list(dict.fromkeys(self.call.keys))
        feed = self._owner.feed_of(shard)
        self.feed = feed
        destinations, value_type = self.call.keys[1:] if wait.first_key_only else [], int(wait.value_type)
        waiter = KeyWaiter(
            self.id,
            namespace,
            keys,
            destinations,
            value_type,
            wait.count,
            wait.group,
            self._revision,
            self.has_timed_out or not self._answered,
        )
        feed.add(waiter, self._since_ns)

    def on_timeout(self) -> None:
        """Makes the command's next attempt its last, and has the leader ask for that attempt."""
        if self.is_running() and not self.has_timed_out:
            self.has_timed_out = True
            self._owner.add_timed_out(self)
            if self.feed is not None:
                self.feed.request_wake_up(self.id)

    def is_running(self) -> bool:
        return self.client.blocking is self

    def may_be_popping(self) -> bool:
        """Returns whether an attempt that may remove an element is in flight."""
        return self.attempt is not None and self.attempt.delivery.session is not None

    def end(self, reply: object) -> None:
        """Nil counts as a timeout if the node is stopping, or no leader has looked at the keys yet."""
        if not self.is_running():
            return
        if reply is NULL_ARRAY and (self.client.connection.stopping or not self._answered):
            self.on_timeout()
        elif not self.may_be_popping():
            self._finish(reply)
        elif self.final_reply is None:
            self.final_reply = reply

    def _finish(self, reply: object) -> None:
        """Gives the client its reply, and releases all that the command holds."""
        if self.attempt is not None:
            self._take_attempt()
        self._stop_idling()
        self._leave_feed()
        if self.is_waiting:
            self._set_waiting(-1)
        self._owner.remove(self)
        client, tracking, encoded = self.client, self.client.tracking, encode(reply, self.client.protocol)
        client.blocking = None
        if tracking is None or tracking.options.redirect or not (encoded and isinstance(reply, EncodedReply)):
            self._complete(encoded)
        else:
            client.charge(len(encoded))
            client.tracker.call_after_invalidations(tracking, partial(self._send_held_reply, encoded))

    def _send_held_reply(self, encoded: bytes) -> None:
        self.client.charge(-len(encoded))
        self._complete(encoded)

    def _complete(self, encoded: bytes) -> None:
        """Passes the reply to the client. The keys of a read such as XREAD are then invalidated for CLIENT TRACKING."""
        self.client.complete(self._pending, encoded)
        if self.client.tracking is not None and not self.call.command.writes:
            self.client.tracker.on_blocking_read(self.client.tracking, self.call.keys)

    def _stop_idling(self) -> None:
        """Ends the idle time since the last attempt, and leaves that time out of the command's reported latency."""
        if self._idle_since_ns:
            self._pending.begun_ns += self._owner.env.clock.monotonic_ns() - self._idle_since_ns
            self._idle_since_ns = 0

    def _leave_feed(self) -> None:
        """Cancels the client's registration for a wake-up at the shard's leader, if it has one."""
        if self.feed is not None:
            self.feed.remove(self.id)
            self.feed = None


class BlockedClients:
    """Runs the blocking commands, such as BLPOP, of this node's clients, with one `WaiterFeed` for each shard."""

    def __init__(self, env: RedisEnv, dispatcher: Dispatcher) -> None:
        self.env = env
        self.dispatcher = dispatcher
        self._waiting: dict[int, _BlockedCommand] = {}
        """The commands that have had to wait, by their ids."""
        self._last_id = 0
        self._feeds: dict[ShardId, WaiterFeed] = {}
        self._backing_off: list[_BlockedCommand] = []
        """The commands whose attempts have failed. After `RETRY_DELAY_SECONDS` they register for wake-ups again."""
        self._timeouts: dict[int, dict[_BlockedCommand, None]] = {}
        """The commands that have a timeout, by the number of the tick in which it expires. A timer cannot be cancelled,
        so a command gets its timer only shortly before the timeout.
        """
        self._timed_out: dict[_BlockedCommand, int] = {}
        """The commands that wait for their last attempt, oldest first, each with the monotonic time of its timeout."""
        self._timed_tick = 0
        """Timeouts that expire up to this tick already have their timers. Later ones still wait in `_timeouts`."""
        self._epoch = 0
        """The epoch of the cluster metadata when the waiting commands last looked up their namespaces and shards."""
        self._owners: Sequence[ShardId] = env.gateway.routes.slot_owners()
        """The shard of each slot when the waiting commands last looked up their shards. Comparing `_epoch` is not
        enough, because a split changes the owners before the epoch.
        """
        self._ticking = False

    def start(self, client: RedisClient, call: CommandCall, wait: Wait, pending: PendingReply) -> None:
        """Starts the validated command `call`. No other command of `client` may run until `pending` has its reply."""
        blocked = _BlockedCommand(self, client, call, wait, pending)
        client.blocking = blocked
        if client.connection.hung_up or client.connection.stopping:
            client.interrupt_blocking()
            if not blocked.is_running():
                return
        if not self._ticking:
            self._schedule_tick()
        if blocked.deadline_ns // TICK_NS > self._timed_tick:
            self._timeouts.setdefault(blocked.deadline_ns // TICK_NS, {})[blocked] = None
        elif blocked.deadline_ns:
            self._set_timer(blocked, blocked.started_ns)
        blocked.try_once()

    def turn(self) -> None:
        """Flushes the feeds, and sends the attempts of woken clients. It runs once per event-loop iteration."""
        if not self._feeds:
            return
        for feed in list(self._feeds.values()):
            feed.flush()
            if feed.woken:
                self._send_attempts(feed)

    def _send_attempts(self, feed: WaiterFeed) -> None:
        total = sum([each.attempts for each in feed.woken.values()])
        for namespace, woken in list(feed.woken.items()):
            while woken.ids and (total < WOKEN_ATTEMPTS_MAX or woken.attempts < NAMESPACE_ATTEMPTS_MIN):
                blocked = self._waiting.get(woken.ids.popleft())
                if blocked is not None and blocked.feed is feed and blocked.attempt is None:
                    blocked.try_again()
                    total += _count_attempt(blocked, woken)
            if not (woken.ids or woken.attempts):
                del feed.woken[namespace]

    # --- Called by the commands ---------------------------------------------------------------------------------------

    def add_waiting(self, blocked: _BlockedCommand) -> None:
        """Registers a blocking command that has to wait for the first time, and assigns its id."""
        self._last_id += 1
        blocked.id = self._last_id
        self._waiting[blocked.id] = blocked
        if not self._ticking:
            self._schedule_tick()

    def add_timed_out(self, blocked: _BlockedCommand) -> None:
        """Starts the time for which a command may wait for a leader to answer its last attempt."""
        self._timed_out[blocked] = self.env.clock.monotonic_ns()
        if not self._ticking:
            self._schedule_tick()

    def remove(self, blocked: _BlockedCommand) -> None:
        """Forgets a command that has ended."""
        self._timed_out.pop(blocked, None)
        self._waiting.pop(blocked.id, None)
        tick = blocked.deadline_ns // TICK_NS
        timeouts = self._timeouts.get(tick)
        if timeouts is not None:
            timeouts.pop(blocked, None)
            if not timeouts:
                del self._timeouts[tick]

    def feed_of(self, shard: ShardId) -> WaiterFeed:
        """Returns the feed of `shard`, and creates it if necessary."""
        if shard not in self._feeds:
            self._feeds[shard] = WaiterFeed(self.env, shard)
        return self._feeds[shard]

    def back_off(self, blocked: _BlockedCommand) -> None:
        """Pauses a failed command for `RETRY_DELAY_SECONDS`, and then registers it for wake-ups again."""
        if not self._backing_off:
            self.env.loop.call_later(RETRY_DELAY_SECONDS, self._end_backoff)
        self._backing_off.append(blocked)

    # --- Timers -------------------------------------------------------------------------------------------------------

    def _end_backoff(self) -> None:
        """Registers the commands whose backoff has ended for wake-ups again."""
        due, self._backing_off = self._backing_off, []
        self.env.pacer.start(self._sleep_all(due, only_asleep=False))

    def _sleep_all(self, commands: list[_BlockedCommand], *, only_asleep: bool) -> Steps:
        """Registers the idle `commands` for wake-ups. With `only_asleep`, it skips those that were already woken."""
        for blocked in commands:
            is_asleep = blocked.feed is not None and blocked.feed.is_asleep(blocked.id)
            if blocked.is_waiting and blocked.attempt is None and (is_asleep or not only_asleep):
                blocked.sleep()
            yield
        return None

    def _set_timer(self, blocked: _BlockedCommand, now_ns: int) -> None:
        """Schedules a command's timeout 1 ms late, because event loops round timers and could fire early."""
        self.env.loop.call_later((max(0, blocked.deadline_ns - now_ns) + NS_PER_MS) / NS_PER_SECOND, blocked.on_timeout)

    def _schedule_tick(self) -> None:
        self._ticking = True
        if not self._timeouts:
            self._timed_tick = self.env.clock.monotonic_ns() // TICK_NS + 1
        self.env.loop.call_later(TICK_NS / NS_PER_SECOND, self._tick)

    def _tick(self) -> None:
        """Sets the timers that are nearly due, and follows changes of leaders and metadata, while there is work."""
        self._ticking = False
        if not (self._waiting or self._timeouts or self._timed_out or self._feeds):
            return
        self._schedule_tick()
        now_ns = self.env.clock.monotonic_ns()
        while self._timed_tick <= now_ns // TICK_NS + 1:
            self._timed_tick += 1
            for blocked in self._timeouts.pop(self._timed_tick, {}):
                self._set_timer(blocked, now_ns)
        self._disconnect_overdue(now_ns)
        try:
            self.env.node.require_engine()
        except Unavailable as removed:
            self._feeds.clear()
            for each in list(self._waiting.values()):
                each.end(removed)
            return
        self._feeds = {shard: feed for shard, feed in self._feeds.items() if feed.tick(now_ns)}
        epoch, owners = self.env.node.require_engine().metadata.epoch, self.env.gateway.routes.slot_owners()
        if epoch != self._epoch or owners is not self._owners:
            self._epoch, self._owners = epoch, owners
            self.env.pacer.start(self._sleep_all(list(self._waiting.values()), only_asleep=True))

    def _disconnect_overdue(self, now_ns: int) -> None:
        """Closes the connections of the commands that no leader has answered for `redis.deadline_ms` since their timeout."""
        overdue: list[_BlockedCommand] = []
        for blocked, timed_out_ns in self._timed_out.items():
            if now_ns < timed_out_ns + self.env.settings.deadline_ns:
                break
            if not blocked.may_be_popping():
                overdue.append(blocked)
        for blocked in overdue:
            blocked.client.time_out("no leader has answered a blocking command since its timeout")
            blocked.end(EncodedReply(b""))


def _count_attempt(blocked: _BlockedCommand, woken: WokenWaiters) -> int:
    """Counts the request that `blocked` has in flight in `woken`. Returns 1, or 0 if there is none."""
    if blocked.attempt is None:
        return 0
    blocked.counted_in = woken
    woken.attempts += 1
    return 1
