"""Sends the commands of all Redis connections to the shards' leaders, and retries them so that each write applies at
most once.

The problem
-----------
A Redis client expects one server that always answers. It knows nothing of elections, splits or flushed namespaces, and
many programs exit on an error that they do not know. So its node must retry for it. But when a leader fails, the node
cannot tell whether a write was committed, and repeating an INCR or an LPOP would apply it twice.

The design
----------
Each write gets a sequence number in a session that this node has with the shard. The shard stores the result under that
number, and returns it to a retry instead of applying the write again (Raft thesis §6.3). A request passes these steps:

1. `send` queues it until `turn`, so that the requests of one event-loop iteration reach the node as one list.
2. `_route` finds its namespace and shard, which make up its `Delivery`. A read then stays at this node's replica if it
   can (`local_reads`). A write waits in a `WriteQueue` for its sequence number, which the short writes of
   several connections may share (`merging`).
3. Its `Sender` builds an attempt and later reads the reply. This module routes, numbers and retries all senders alike.
4. It ends in `succeed` or `fail`, or `on_error` sends it back to the first step, usually after a backoff.

Once the outcome of an attempt is unknown, the write is *in doubt*. These rules keep it from being applied twice:
- A write in doubt keeps its number, and only proof from the shard ends the doubt (`_ends_doubt`). Any other refusal says
  only that the latest attempt had no effect.
- It goes to the shard of its session even after a split has closed that shard, because only that shard has the result.
  After `WrongShard` from there, the write gets a new number in a session with the slot's new owner.
- A refused write that is not in doubt releases its number, which would otherwise block the session's window.
- If a write stays in doubt for good, its client's later commands are dropped, because an attempt may still arrive and
  take effect after them. Nothing more is sent for a client that has given up (`ClientState.has_given_up`).

Rejected alternatives
---------------------
- Repeating an attempt after a timeout mistakes a busy leader for a silent one, and adds to its load. So a request is
  sent again only after an error, such as a broken connection, or if its leader is gone (see `attempts`).
- One deadline for both outages and work fails long scripts and large transactions. So the deadline bounds waiting, and
  not a call that a leader is working on. A blocking command has no deadline at all, because its element would be lost.
- Replying with an error at the deadline makes many workers exit. The connection is closed instead, because programs
  expect that, and reconnect.
- Retrying after overload would add to it, so `Overloaded` is normally reported to the client (`_should_retry`).
- With one session for the whole node, the slow or large writes of one database hold up all others (see `write_queue`).

An example
----------
An INCR gets number 7. The leader commits it, but crashes before it replies. The attempt ends with `OutcomeUnknown`, so
the write is in doubt. It backs off until the shard has a new leader, and is sent again with number 7. The new leader
finds that number in the session, and returns the stored result. `succeed` releases the number and passes the result on.
The client has noticed only a delay. Its later commands for that slot have waited in its `SlotQueues` in the meantime.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, cast

from raftcache.catalog.seals import check_writer
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import (
    Contended,
    DatabaseKindChanged,
    DeadlineExpired,
    MemoryShort,
    NamespaceNotFound,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    RaftCacheError,
    SessionExpired,
    SessionWindow,
    StorageFull,
    Unavailable,
    WrongShard,
)
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.gateway.redis.dispatch.attempts import Attempt, AttemptTracker
from raftcache.gateway.redis.dispatch.call_transfer import CallTransfer
from raftcache.gateway.redis.dispatch.local_reads import LocalReads
from raftcache.gateway.redis.dispatch.read_indexes import ReadIndexes
from raftcache.gateway.redis.dispatch.senders import GroupedPuts, LeaderCallSender, error_in, fall_back
from raftcache.gateway.redis.dispatch.slot_request import (
    NO_REPLY_MEMORY,
    Delivery,
    GatewaySession,
    Sender,
    SenderContext,
    SlotRequest,
    WriteQueueKey,
)
from raftcache.gateway.redis.dispatch.write_queue import WriteQueue
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.gateway.redis.tracking.tracker import Tracker
from raftcache.model.ids import REDIS_SERVER, ShardId, Slot
from raftcache.redis.execution.executor import CallExecutor
from raftcache.redis.protocol.replies import CommandError, encode
from raftcache.redis.runtime.command_table import WHOLE_DATABASE, CommandTable
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE, is_pinned, pinned_slot, slot_in, slots_in
from raftcache.statemachine.operations import OpenSession, Requester, SessionResult, SessionStamp

RETRY_DELAY_SECONDS: Final = 0.02
"""The backoff before a failed request is sent again."""
REVIEW_NS: Final[int] = 500 * NS_PER_MS
"""How often the requests that wait for a leader or a sequence number are looked at, to end those that are overdue."""
EXTENSIONS_MAX: Final = 3
"""How often a call gets back the time that it has spent at a leader which was then lost."""
QUEUES_MAX: Final = 16_384
"""The most write queues, of about 1 KiB each. Beyond that, the oldest takes no further writes."""
RIGHTS_VALID_NS: Final[int] = NS_PER_SECOND
"""How long a command may wait to be sent before its user's rights are checked again. The commands of one transaction on
thousands of slots can wait for minutes.
"""
_WITHDRAWN: Final = "the client is no longer waiting"


class Dispatcher(SenderContext):
    """Routes, numbers and retries the `SlotRequest`s of all Redis connections of a node."""

    def __init__(self, services: RedisServices, table: CommandTable, executor: CallExecutor) -> None:
        super().__init__(services, Tracker(services, table))
        env = services.env
        self._attempts = AttemptTracker(env, self._on_call_lost)
        self.read_indexes: ReadIndexes = ReadIndexes(env, self._attempts)
        self.local_reads: LocalReads = LocalReads(self, table, executor, self.read_indexes)
        self.transfer: CallTransfer = CallTransfer(env)
        self._gateway = env.gateway
        self._timeout_ns: int = env.settings.deadline_ns
        self._budget = TimeBudget(env.clock, env.settings.turn_ns)
        self._now_ns = 0
        """The monotonic time at the start of the current event-loop iteration."""
        self._due: list[SlotRequest] = []
        """The requests to route in the next call of `turn`."""
        self._backing_off: dict[ShardId, list[SlotRequest]] = {}
        """The requests that wait for their next attempt, by shard."""
        self._retry_all_ns = self._review_queues_ns = 0
        self._write_queues: dict[WriteQueueKey, WriteQueue] = {}
        self._nonempty_queues: dict[WriteQueue, None] = {}
        """The write queues in which writes wait, in the order in which they are served."""
        self._owners: Sequence[ShardId] = env.gateway.routes.slot_owners()
        """The shard of each slot, as of the last call of `turn`."""
        self._requests: list[Request] = []

    def send(self, slot_request: SlotRequest) -> None:
        self._due.append(slot_request)
        self.env.schedule()

    # --- Out ----------------------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Sends the requests that are due, for as long as this event-loop iteration has time."""
        self._budget.restart()
        self._now_ns = self._gateway.clock.monotonic_ns()
        self._attempts.begin_turn()
        owners = self._gateway.routes.slot_owners()
        if owners is not self._owners:
            self._owners = owners
            self._drop_queues_of_closed_shards()
        if self._due:
            due, self._due = self._due, []
            self._route(due)
        self.read_indexes.submit()
        if self._nonempty_queues and self._now_ns >= self._review_queues_ns:
            self._review_queues()
        self._serve_write_queues()
        if self._requests:
            requests, self._requests = self._requests, []
            self._gateway.node.submit(requests, self)

    def _serve_write_queues(self) -> None:
        """Sends the writes for which their sessions have room, and opens missing sessions. The queues take turns."""
        for queue in list(self._nonempty_queues):
            waiting = len(queue.waiting)
            if queue.session is not None:
                self._send_writes(queue, queue.session)
            elif queue.waiting and not queue.opening:
                queue.opening = True
                opening, deadline_ns = OpenSession(Requester(REDIS_SERVER)), queue.waiting[0].deadline_ns
                self._begin_attempt(queue, queue.shard, Request(None, opening, SHARD_WIDE, deadline_ns, queue.shard))
            del self._nonempty_queues[queue]
            if queue.waiting:
                self._nonempty_queues[queue] = None
            if len(queue.waiting) < waiting and self._nonempty_queues and self._budget.spent():
                self.env.schedule()
                break

    def _drop_queues_of_closed_shards(self) -> None:
        """Removes the write queues of closed shards, and routes their unsent writes to the children."""
        for key, queue in list(self._write_queues.items()):
            if not self._gateway.routes.owns_slots(queue.shard):
                self._due = list(queue.waiting) + self._due
                queue.waiting.clear()
                self._nonempty_queues.pop(queue, None)
                del self._write_queues[key]

    def _route(self, slot_requests: list[SlotRequest]) -> None:
        """Finds the shard and namespace of each request, and sends it or queues it for a sequence number."""
        name, namespace, admitted_long_ago_ns = "", 0, self._now_ns - RIGHTS_VALID_NS
        namespaces_epoch = self._gateway.routes.namespaces_epoch()
        for position, slot_request in enumerate(slot_requests):
            if position and slot_request.fast_path is None and self._budget.spent():
                # Only leader calls take long here, because they are encoded.
                self._due = slot_requests[position:] + self._due
                self.env.schedule()
                return
            slot_request.deadline_ns = slot_request.deadline_ns or self._now_ns + self._timeout_ns
            if slot_request.is_withdrawn():
                self._give_up(slot_request, _WITHDRAWN)
                continue
            if slot_request.delivery.session is not None:
                self._send_attempt(slot_request, slot_request.sender)
                continue
            try:
                if slot_request.must_drop_reply(slot_request.dropped_reply_bytes):
                    raise MemoryShort(NO_REPLY_MEMORY)
                if slot_request.origin.database != name:
                    self.env.node.require_engine()
                    namespace = self._gateway.routes.namespace(slot_request.origin.database)
                    name = slot_request.origin.database
                self._prepare(slot_request, namespace, namespaces_epoch)
                if slot_request.client.replies.is_awaited_since(admitted_long_ago_ns):
                    slot_request.client.check_rights_again(slot_request.commands, name)
            except CommandError as error:
                self.succeed(slot_request, [encode(error, slot_request.client.protocol)])
            except RaftCacheError as failure:
                self.on_error(slot_request, failure)
            else:
                if slot_request.writes:
                    self._queue_write(slot_request)
                elif slot_request.needs_leader or not self.local_reads.maybe_add(slot_request):
                    self._send_attempt(slot_request, slot_request.sender)

    def _prepare(self, slot_request: SlotRequest, namespace: int, namespaces_epoch: int) -> None:
        """Gives a request its `Delivery`, and lets its sender translate it. Raises: `CommandError`, `RaftCacheError`."""
        if slot_request.writes:
            seals, writer = self.env.node.require_engine().metadata.seals, slot_request.client.writer
            if seals or writer:
                check_writer(seals, slot_request.origin.database, writer)
            if writer and not isinstance(slot_request.sender, LeaderCallSender):
                fall_back(slot_request)  # The router refuses all plain operations that write to a sealed namespace.
        slot = _slot_in_namespace(slot_request, namespace)
        slot_request.delivery = Delivery(namespace, namespaces_epoch, slot, self._owners[slot])
        if slot_request.delivery.shard < 0:
            raise Unavailable(f"this node does not know which shard owns slot {slot}")
        while not slot_request.sender.prepare(slot_request, self._gateway.limits):
            fall_back(slot_request)

    def _queue_write(self, slot_request: SlotRequest) -> None:
        key = slot_request.write_queue_key()
        queue = self._write_queues.get(key)
        if queue is None:
            if len(self._write_queues) >= QUEUES_MAX:
                # Writes in flight keep their session, and the shard closes it when it needs the room.
                del self._write_queues[next(iter(self._write_queues))]
            queue = self._write_queues[key] = WriteQueue(self, slot_request.delivery.shard, self._gateway.limits)
        queue.add(slot_request)
        self._nonempty_queues[queue] = None

    def _review_queues(self) -> None:
        """Ends the unsent writes whose deadline has passed or whose client has given up, which frees their memory."""
        self._review_queues_ns = self._now_ns + REVIEW_NS
        for queue in self._nonempty_queues:
            for _ in range(len(queue.waiting)):
                write = queue.waiting.popleft()
                if write.deadline_ns <= self._now_ns or write.is_withdrawn():
                    self._give_up(write, f"too many earlier writes are waiting for shard {queue.shard}")
                else:
                    queue.waiting.append(write)

    def _send_writes(self, queue: WriteQueue, session: GatewaySession) -> None:
        """Sends the writes in `queue` until `session` has too many in flight. Consecutive plain puts are grouped, and
        short writes are combined.
        """
        group: GroupedPuts | None = None
        while (slot_request := queue.pop_next(session)) is not None:
            if slot_request.is_withdrawn():
                self._give_up(slot_request, _WITHDRAWN)
                continue
            # Puts and short writes have separate queues, so no short write takes a number in the middle of a group.
            key = None if slot_request.delivery.small_reply else slot_request.short_write_key()
            if key is not None:
                queue.combiner.add(slot_request, key, session)
                continue
            session.assign_sequence(slot_request)
            put = slot_request.sender.groupable_put(slot_request)
            if put is None:
                self._send_group(group)
                group = None
                self._send_attempt(slot_request, slot_request.sender)
            elif group is None or not group.maybe_add(slot_request, put):
                self._send_group(group)
                group = GroupedPuts()
                group.maybe_add(slot_request, put)
        self._send_group(group)
        for call in queue.combiner.take_calls(session):
            self._send_attempt(call, call.sender)

    def _send_group(self, group: GroupedPuts | None) -> None:
        """Sends `group`, unless it is None. A group of one is sent as a plain put, which is cheaper."""
        if group is not None:
            first = group.requests[0]
            self._send_attempt(first, group if len(group.requests) > 1 else first.sender)

    def _send_attempt(self, slot_request: SlotRequest, sender: Sender) -> None:
        delivery, session = slot_request.delivery, slot_request.delivery.session
        stamp: SessionStamp | None = None
        if session is not None:
            delivery.oldest_unacked = delivery.sequence == session.first_unacked
            stamp = SessionStamp(session.id, delivery.sequence, session.first_unacked, REDIS_SERVER)
        sender.send(self, slot_request, stamp)

    def submit(self, sender: Sender, slot_request: SlotRequest, request: Request) -> None:
        request.namespaces_epoch = slot_request.delivery.namespaces_epoch
        self._begin_attempt(slot_request, slot_request.delivery.shard, request).sender = sender

    def _begin_attempt(self, owner: object, shard: ShardId, request: Request) -> Attempt:
        """Queues `request` for `shard`, with its attempt as the token. `owner` waits for the reply."""
        attempt = self._attempts.begin(owner, shard)
        request.token, attempt.request = attempt, request
        self._requests.append(request)
        return attempt

    def call_leader(self, slot_request: SlotRequest, call: LeaderCall) -> None:
        shard = call.shard
        attempt = self._attempts.begin(slot_request, shard)
        try:
            if call.stamp is not None and self.env.node.require_engine().registry.is_gone(shard):
                raise SessionExpired(f"shard {shard} was split, and has been removed with its sessions")
            self.transfer.send(call, self._now_ns, partial(self._on_call_response, attempt))
        except RaftCacheError as failure:
            self._on_call_response(attempt, failure)

    # --- Back ---------------------------------------------------------------------------------------------------------

    def deliver(self, replies: list[Reply]) -> None:
        """Passes each reply to the `Sender` of its request, or to the write queue whose session it opens."""
        for reply in replies:
            attempt: Attempt = reply.token
            owner, sender = attempt.owner, attempt.sender
            self._attempts.end(attempt)
            if sender is not None:
                sender.on_reply(self, cast(SlotRequest, owner), reply)
            else:
                self._on_session_reply(cast(WriteQueue, owner), reply)
        self.env.schedule()

    def record_reply_size(self, slot_request: SlotRequest, size: int) -> None:
        if slot_request.delivery.session is not None:
            queue = self._write_queues.get(slot_request.write_queue_key())
            if queue is not None:
                count = len(slot_request.commands) if slot_request.is_combined() else 1
                for _ in range(count):
                    queue.record_reply_size(size // count)

    def _on_session_reply(self, queue: WriteQueue, reply: Reply) -> None:
        """Gives the opened session to `queue`, or the error to every write that waits there."""
        queue.opening = False
        if isinstance(reply.result, SessionResult):
            queue.session = GatewaySession(reply.result.session)
            return
        error = error_in(reply)
        if not error.definite:
            error = Unavailable(f"shard {queue.shard} did not respond")
        while queue.waiting:
            self.on_error(queue.waiting.popleft(), error)

    def _on_call_lost(self, attempt: Attempt) -> None:
        self._on_call_response(attempt, OutcomeUnknown(f"shard {attempt.shard} has lost its leader"))

    def _on_call_response(self, attempt: Attempt, response: bytes | RaftCacheError) -> None:
        """Handles the response to a leader call, unless its attempt was abandoned."""
        slot_request = attempt.owner
        assert isinstance(slot_request, SlotRequest), f"{type(slot_request).__name__} is not a slot request"
        if not self._attempts.end(attempt):
            return
        self.env.schedule()
        if isinstance(response, bytes):
            cast(LeaderCallSender, slot_request.sender).on_response(self, slot_request, response)
            return
        if attempt.led_ns and slot_request.extensions < EXTENSIONS_MAX and not isinstance(response, DeadlineExpired):
            slot_request.deadline_ns += attempt.led_ns
            slot_request.extensions += 1
        self.on_error(slot_request, response)

    def on_error(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        delivery = slot_request.delivery
        if delivery.session is not None:
            self._on_write_error(slot_request, delivery.session, error)
        if isinstance(error, NamespaceNotFound) and not delivery.in_doubt:
            error = self.services.refresh_database(slot_request.client, slot_request.origin.database)
        if not delivery.in_doubt and slot_request.sender.on_refused(slot_request, error):
            self.send(slot_request)
        elif not _should_retry(slot_request, error):
            if delivery.in_doubt and not isinstance(error, SessionExpired):
                for part in slot_request.parts():
                    part.client.give_up()  # An attempt may still arrive, and later commands would overtake it.
            self.fail(slot_request, error)
        elif slot_request.is_blocking():
            slot_request.deadline_ns = 0
            self._back_off(slot_request)
        elif self._gateway.clock.monotonic_ns() >= slot_request.deadline_ns:
            self._give_up(slot_request, error.message)
        elif isinstance(error, SessionWindow) and not (delivery.in_doubt or delivery.small_reply):
            # No delay is needed: the write queue holds the request back until the session has space.
            self.send(slot_request)
        elif isinstance(error, WrongShard) and self._gateway.routes.slot_owners()[delivery.slot] != delivery.shard:
            # This node already knows the shard to which a split has moved the slot.
            self.send(slot_request)
        else:
            self._back_off(slot_request)

    def _on_write_error(self, slot_request: SlotRequest, session: GatewaySession, error: RaftCacheError) -> None:
        """Decides whether a write is in doubt after `error`, and releases its sequence number if not."""
        delivery, queue = slot_request.delivery, self._write_queues.get(slot_request.write_queue_key())
        if isinstance(error, SessionExpired) and queue is not None and queue.session is session:
            queue.session = None
        if isinstance(error, SessionWindow) and queue is not None and not delivery.small_reply:
            queue.record_reply_size(self._gateway.limits.session_reply_bytes_max)
        if not error.definite:
            delivery.in_doubt = True
        elif not delivery.in_doubt or _ends_doubt(slot_request, error):
            delivery.in_doubt = False
            session.release_sequence(slot_request)

    def _back_off(self, slot_request: SlotRequest) -> None:
        """Sends a request again after `RETRY_DELAY_SECONDS`, or after `REVIEW_NS` while its shard has no leader."""
        if not self._backing_off:
            self.env.loop.call_later(RETRY_DELAY_SECONDS, self._end_backoff)
        self._backing_off.setdefault(slot_request.delivery.shard, []).append(slot_request)

    def _end_backoff(self) -> None:
        now_ns = self._gateway.clock.monotonic_ns()
        retries_all = now_ns >= self._retry_all_ns
        if retries_all:
            self._retry_all_ns = now_ns + REVIEW_NS
        self._attempts.begin_turn()
        for shard in list(self._backing_off):
            if retries_all or shard < 0 or self._attempts.leader_of(shard) is not None:
                self._due += self._backing_off.pop(shard)
                self.env.schedule()
        if self._backing_off:
            self.env.loop.call_later(RETRY_DELAY_SECONDS, self._end_backoff)

    def succeed(self, slot_request: SlotRequest, replies: list[bytes]) -> None:
        _release_sequence(slot_request)
        if self.tracking and slot_request.writes:
            self.tracker.on_written(slot_request.client, slot_request.origin.database, slot_request.commands, replies)
        slot_request.succeed(replies)
        slot_request.owner.on_finished(slot_request)

    def _give_up(self, slot_request: SlotRequest, reason: str) -> None:
        """Ends a request that is overdue or withdrawn. If it is overdue, its clients are disconnected too."""
        for part in slot_request.parts():
            if not (part.is_blocking() or part.is_withdrawn()):
                part.client.time_out(reason)
        self.fail(slot_request, DeadlineExpired(reason))

    def fail(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        _release_sequence(slot_request)
        if self.tracking and slot_request.writes:
            self.tracker.on_written(slot_request.client, slot_request.origin.database, slot_request.commands, [])
        if isinstance(error, QuotaExceeded):
            error = self.quota_error(slot_request, error.message)
        slot_request.fail(OutcomeUnknown(error.message) if slot_request.delivery.in_doubt else error)
        slot_request.owner.on_finished(slot_request)


def _slot_in_namespace(slot_request: SlotRequest, namespace: int) -> Slot:
    """Returns the request's slot in `namespace`, the number of the namespace that now stores its Redis database.

    Raises: `DatabaseKindChanged` if the database has changed between pinned and sharded, because the request might no
    longer be atomic. A single command on one slot is exempt.
    """
    pinned = is_pinned(namespace)
    if pinned == (slot_request.slot == WHOLE_DATABASE):
        return pinned_slot(namespace) if pinned else slot_request.slot
    if slot_request.keys and len(set(slots_in(namespace, slot_request.keys))) == 1:
        return slot_in(namespace, slot_request.keys[0])
    raise DatabaseKindChanged("the database was converted or recreated, and changed between pinned and sharded")


def _ends_doubt(write: SlotRequest, error: RaftCacheError) -> bool:
    """Returns whether the definite `error` proves that no earlier attempt of `write` has taken effect, or ever will."""
    # A shard that a split has closed has no result under this number, and accepts no write any more.
    if isinstance(error, WrongShard) or write.sender.is_session_result(write, error):
        return True
    # Later replies have filled the session. Only an acknowledgement beyond this number frees space, and that also bars
    # the number for good.
    return isinstance(error, SessionWindow) and write.delivery.oldest_unacked


def _should_retry(slot_request: SlotRequest, error: RaftCacheError) -> bool:
    if isinstance(error, DatabaseKindChanged):
        return False
    if (slot_request.is_blocking() or slot_request.is_combined()) and not slot_request.delivery.in_doubt:
        return False
    if isinstance(error, SessionExpired):
        return not slot_request.delivery.in_doubt
    if isinstance(error, Contended):
        return slot_request.delivery.in_doubt or len(slot_request.parts()) == 1
    if isinstance(error, (StorageFull, Overloaded)):
        return slot_request.delivery.in_doubt or isinstance(error, MemoryShort)
    return error.retryable or isinstance(error, (OutcomeUnknown, DeadlineExpired, SessionWindow))


def _release_sequence(slot_request: SlotRequest) -> None:
    if slot_request.delivery.session is not None:
        slot_request.delivery.session.release_sequence(slot_request)
