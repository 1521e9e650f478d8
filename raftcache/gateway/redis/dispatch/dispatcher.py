"""Sends the commands of all Redis connections to the shards' leaders, and retries them so that each write applies at
most once.

Rules of this file:
- the work of one turn of the event loop is one list for the node; successive plain puts of a shard are one `PutMany`;
- each write has a number in the front's session. Once an attempt's outcome is unknown the write is *in doubt*: it keeps its number,
  and only an answer from the log ends the doubt. If none comes by the deadline, the client is told UNCERTAIN;
- a refused write that is not in doubt gives its number back, so that it does not block the session's window;
- work is sent again only after a refusal without effect, or if its leader has changed or is silent (`attempts`);
- overload is reported to the client at once. More attempts would add to it.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import (
    DeadlineExpired,
    InvalidRequest,
    NamespaceNotFound,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    RaftCacheError,
    SessionExpired,
    SessionWindow,
    StorageFull,
    Unavailable,
)
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.convert import failure_of
from raftcache.gateway.redis.dispatch.attempts import Attempt, AttemptTracker
from raftcache.gateway.redis.dispatch.slot_request import GatewaySession, SlotRequest, commands_memory
from raftcache.gateway.redis.dispatch.write_queue import SMALL_REPLY_BYTES_MAX, WriteQueue
from raftcache.gateway.redis.execution.leader_call import (
    CONTENDED,
    TOPIC,
    LeaderCall,
    decode_leader_result,
    encode_leader_call,
)
from raftcache.gateway.redis.execution.limits import check_call_size
from raftcache.gateway.redis.protocol.replies import OK, CommandError, encode, refusal
from raftcache.ids import ShardId
from raftcache.shard.replica.batch_results import RETRY_PUTS_SINGLY
from raftcache.shard.request import Consistency, Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import (
    Failure,
    OpenSession,
    Put,
    PutMany,
    PutManyResult,
    SessionResult,
    SessionStamp,
    result_bytes,
)
from raftcache.time_budget import TimeBudget

if TYPE_CHECKING:
    from raftcache.gateway.redis.server import RedisServer

RETRY_DELAY_SECONDS: Final = 0.02
"""Before another attempt."""


class _PutGroup:
    """Plain puts with successive numbers, and the same TTL and namespace."""

    def __init__(self, first: Put) -> None:
        self.slot_requests: list[SlotRequest] = []
        self.operation = PutMany([], [], first.ttl_ms, first.namespace)
        self.size = 0


class Dispatcher:
    """See the module. One per node."""

    def __init__(self, front: RedisServer, gateway: Gateway, deadline_ms: int) -> None:
        self._front = front
        self._gateway = gateway
        self._timeout_ns = deadline_ms * NS_PER_MS
        self._budget = TimeBudget(gateway.clock, front.settings.turn_ns)
        self._now_ns = 0
        """Of this turn."""
        self._due: list[SlotRequest] = []
        self._backing_off: list[SlotRequest] = []
        self._write_queues: dict[tuple[ShardId, bool], WriteQueue] = {}
        """The queues of writes, by shard and by whether their replies are always small (`SlotRequest.small_reply`)."""
        self._nonempty_queues: dict[WriteQueue, None] = {}
        """Those at which writes wait."""
        self._attempts = AttemptTracker(front, self._on_call_lost)
        self._requests: list[Request] = []

    def send(self, slot_request: SlotRequest) -> None:
        """The work succeeds or fails in a later turn, by the deadline."""
        self._due.append(slot_request)
        self._front.schedule()

    # --- Out ----------------------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Submits due retries and waiting writes to the node, once per event loop iteration. Writes beyond the time
        budget wait for the next iteration.
        """
        self._budget.restart()
        self._now_ns = self._gateway.clock.monotonic_ns()
        self._attempts.begin_turn()
        if self._due:
            due, self._due = self._due, []
            self._route(due)
        for queue in list(self._nonempty_queues):
            waiting = len(queue.waiting)
            if queue.session is not None:
                self._send_writes(queue, queue.session)
                self._refuse_overdue(queue)
            elif queue.waiting and not queue.opening:
                queue.opening = True
                deadline_ns = queue.waiting[0].begun_ns + self._timeout_ns
                self._submit(Request(queue, OpenSession(), SHARD_WIDE, deadline_ns, queue.shard), queue.shard)
            del self._nonempty_queues[queue]
            if queue.waiting:
                self._nonempty_queues[queue] = None
            if len(queue.waiting) < waiting and self._nonempty_queues and self._budget.spent():
                self._front.schedule()
                break
        if self._requests:
            requests, self._requests = self._requests, []
            self._gateway.node.submit(requests, self)

    def _route(self, slot_requests: list[SlotRequest]) -> None:
        owners = self._gateway.routes.slot_owners()
        name, namespace = "", 0
        for place, slot_request in enumerate(slot_requests):
            if place and slot_request.native_op is None and self._budget.spent():
                # Only jobs take long here.
                self._due = slot_requests[place:] + self._due
                self._front.schedule()
                return
            slot_request.begun_ns = slot_request.begun_ns or self._now_ns
            if slot_request.session is not None:
                self._send_attempt(slot_request, slot_request.session.shard)
                continue
            if slot_request.timed_out:
                self._fail(slot_request, DeadlineExpired("the deadline passed while it waited for other slots"))
                continue
            shard, slot_request.operation = owners[slot_request.slot], None
            try:
                if slot_request.client.namespace != name:
                    self._front.relay.require_cluster()
                    namespace = self._gateway.routes.namespace(slot_request.client.namespace)
                    name = slot_request.client.namespace
                slot_request.namespace = namespace
                if shard < 0:
                    raise Unavailable(f"this node knows no shard that owns slot {slot_request.slot}")
                self._prepare(slot_request)
            except CommandError as error:
                self._succeed(slot_request, [encode(error, slot_request.client.protocol)])
            except RaftCacheError as failure:
                self._on_error(slot_request, failure)
            else:
                if slot_request.writes:
                    self._queue_write(slot_request, shard)
                else:
                    self._send_attempt(slot_request, shard)

    def _prepare(self, slot_request: SlotRequest) -> None:
        """Takes the shortcut if there is one. Raises: `CommandError`, `RaftCacheError`."""
        if slot_request.native_op is None:
            # Each command has at least one argument. This refuses a huge job before anything walks through it.
            check_call_size(arguments=len(slot_request.commands))
            return
        operation = slot_request.native_op.operation(slot_request.commands[0])
        if operation is not None:
            operation.namespace = slot_request.namespace  # type: ignore[misc] # a field of each subclass
            # Key and value of a put have been checked, and `check` would hash the key again.
            if slot_request.writes and type(operation) is not Put:
                operation.check(self._gateway.kv_limits)
            slot_request.operation = operation

    def _queue_write(self, slot_request: SlotRequest, shard: ShardId) -> None:
        operation, limits = slot_request.operation, self._gateway.kv_limits
        if operation is None:
            slot_request.size, slot_request.small_reply = commands_memory(slot_request.commands), False
        else:
            slot_request.size = operation.request_bytes()
            slot_request.small_reply = operation.reply_bytes_max(limits.value_bytes_max) <= SMALL_REPLY_BYTES_MAX
        queue = self._write_queues.get((shard, slot_request.small_reply))
        if queue is None:
            queue = self._write_queues[shard, slot_request.small_reply] = WriteQueue(shard, limits)
        queue.add(slot_request)
        self._nonempty_queues[queue] = None

    def _refuse_overdue(self, queue: WriteQueue) -> None:
        """Fails the writes that have waited in `queue` for three quarters of their timeout. If they were sent now,
        they would probably end as UNCERTAIN.
        """
        while queue.waiting and self._now_ns - queue.waiting[0].begun_ns > self._timeout_ns * 3 // 4:
            slot_request = queue.waiting.popleft()
            slot_request.client.slot_queues.time_out_overflow()
            self._fail(slot_request, DeadlineExpired(f"too many earlier writes wait for shard {queue.shard}"))

    def _send_writes(self, queue: WriteQueue, session: GatewaySession) -> None:
        """Gives waiting writes sequence numbers of `session` and sends them, until the session is full. Consecutive
        plain puts are sent as one request.
        """
        limits = self._gateway.kv_limits
        puts: _PutGroup | None = None
        while (slot_request := queue.pop_next(session)) is not None:
            put = slot_request.operation
            if not isinstance(put, Put) or not put.is_plain():
                self._send_puts(puts, session.shard)
                puts = None
                self._send_attempt(slot_request, session.shard)
                continue
            if (
                puts is None
                or put.ttl_ms != puts.operation.ttl_ms
                or put.namespace != puts.operation.namespace
                or puts.size + slot_request.size > limits.value_bytes_max
            ):
                self._send_puts(puts, session.shard)
                puts = _PutGroup(put)
            puts.slot_requests.append(slot_request)
            puts.operation.keys.append(put.key)
            puts.operation.values.append(put.value)
            puts.size += slot_request.size
        self._send_puts(puts, session.shard)

    def _send_puts(self, puts: _PutGroup | None, shard: ShardId) -> None:
        if puts is None:
            return
        first = puts.slot_requests[0]
        if len(puts.slot_requests) == 1:
            self._send_attempt(first, shard)
            return
        # `ordered` keeps the node from retrying: it would take `RETRY_PUTS_SINGLY` for a refusal without effect.
        deadline_ns = first.begun_ns + self._timeout_ns
        self._submit(
            Request(puts, puts.operation, SHARD_WIDE, deadline_ns, shard, _session_stamp(first), ordered=True), shard
        )

    def _submit(self, request: Request, shard: ShardId) -> None:
        """Queues a request for the node, and starts tracking it as an `Attempt`.

        It replaces `request.token`, which identifies the reply, with the attempt. The original token is kept in
        `Attempt.owner`.
        """
        attempt = self._attempts.begin(request.token, shard, self._waited_ns(request.deadline_ns))
        request.token, attempt.request = attempt, request
        self._requests.append(request)

    def _waited_ns(self, deadline_ns: int) -> int:
        return self._now_ns - (deadline_ns - self._timeout_ns)

    def _send_attempt(self, slot_request: SlotRequest, shard: ShardId) -> None:
        deadline_ns, stamp, client = (
            slot_request.begun_ns + self._timeout_ns,
            _session_stamp(slot_request),
            slot_request.client,
        )
        slot_request.oldest_unacked = stamp is not None and stamp.sequence == stamp.first_unacked
        if slot_request.operation is not None:
            consistency = Consistency.LINEARIZABLE if slot_request.writes else client.consistency
            self._submit(
                Request(
                    slot_request, slot_request.operation, slot_request.slot, deadline_ns, shard, stamp, consistency
                ),
                shard,
            )
            return
        expected = slot_request.watch_versions or []
        call = LeaderCall(
            shard,
            slot_request.slot,
            slot_request.namespace,
            client.protocol,
            deadline_ns,
            slot_request.in_doubt,
            stamp,
            expected,
            slot_request.commands,
            hash((self._front.relay.node, client.id)) & 0xFFFF_FFFF,
        )
        attempt = self._attempts.begin(slot_request, shard, self._waited_ns(deadline_ns))
        try:
            message = encode_leader_call(call, self._now_ns, self._gateway.kv_limits.transaction_bytes_max)
            self._front.relay.send_to_leader(
                shard, TOPIC, message, partial(self._on_call_response, attempt), deadline_ns
            )
        except RaftCacheError as failure:
            self._on_call_response(attempt, failure)

    # --- Back ---------------------------------------------------------------------------------------------------------

    def deliver(self, replies: list[Reply]) -> None:
        """See `ReplySink`."""
        for reply in replies:
            attempt: Attempt = reply.token
            token, result = attempt.owner, reply.result
            self._attempts.end(attempt, answered=not isinstance(result, RaftCacheError))
            if isinstance(token, _PutGroup):
                self._on_puts_reply(token.slot_requests, reply)
            elif isinstance(token, WriteQueue):
                self._on_session_reply(token, reply)
            else:
                assert isinstance(token, SlotRequest), f"{type(token).__name__} was never sent"
                self._on_native_reply(token, reply)
        self._front.schedule()

    def _on_native_reply(self, slot_request: SlotRequest, reply: Reply) -> None:
        result = reply.result
        if isinstance(result, (Failure, RaftCacheError)):
            self._on_error(slot_request, _error_of(reply))
            return
        assert slot_request.native_op is not None, "only shortcuts go to the node"
        assert slot_request.operation is not None, "only shortcuts go to the node"
        if slot_request.writes and not slot_request.small_reply:
            self._record_reply_size(slot_request, result_bytes(result))
        self._front.stats.count_lookup(slot_request.operation, result)
        self._succeed(
            slot_request,
            [encode(slot_request.native_op.reply(slot_request.operation, result), slot_request.client.protocol)],
        )

    def _record_reply_size(self, slot_request: SlotRequest, size: int) -> None:
        if slot_request.session is not None:
            self._write_queues[slot_request.session.shard, slot_request.small_reply].record_reply_size(size)

    def _on_puts_reply(self, slot_requests: list[SlotRequest], reply: Reply) -> None:
        if isinstance(reply.result, PutManyResult) and not reply.result.refused:
            replies = [OK]
            for slot_request in slot_requests:
                self._succeed(slot_request, replies)
            return
        error = failure_of(reply)
        if error is None or error.metadata == RETRY_PUTS_SINGLY:
            error = OutcomeUnknown("its result could not be had")
        for slot_request in slot_requests:
            self._on_error(slot_request, error)

    def _on_session_reply(self, queue: WriteQueue, reply: Reply) -> None:
        queue.opening = False
        if isinstance(reply.result, SessionResult):
            queue.session = GatewaySession(queue.shard, reply.result.session)
            return
        error = _error_of(reply)
        if not error.definite:
            error = Unavailable(f"shard {queue.shard} did not answer")
        while queue.waiting:
            self._on_error(queue.waiting.popleft(), error)

    def _on_call_lost(self, attempt: Attempt) -> None:
        self._on_call_response(
            attempt, OutcomeUnknown(f"the leader of shard {attempt.shard} has changed or does not answer")
        )

    def _on_call_response(self, attempt: Attempt, response: bytes | RaftCacheError) -> None:
        slot_request = attempt.owner
        assert isinstance(slot_request, SlotRequest), f"{type(slot_request).__name__} is no job"
        if not self._attempts.end(attempt, answered=isinstance(response, bytes)):
            return
        self._front.schedule()
        if not isinstance(response, bytes):
            self._on_error(slot_request, response)
            return
        self._record_reply_size(slot_request, len(response))
        result = decode_leader_result(response)
        if result.refusal:
            slot_request.in_doubt = False
            self._fail(slot_request, refusal(result.refusal))
            return
        self._front.stats.hits += result.hits
        self._front.stats.misses += result.misses
        if result.messages:
            self._front.pubsub.publish_in_background(result.messages)
        self._succeed(slot_request, result.replies)

    def _on_error(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        session, native = slot_request.session, slot_request.operation is not None
        if session is not None:
            queue = self._write_queues[session.shard, slot_request.small_reply]
            if isinstance(error, SessionExpired) and queue.session is session:
                queue.session = None
            if isinstance(error, SessionWindow) and not slot_request.small_reply:
                queue.record_reply_size(self._gateway.kv_limits.session_reply_bytes_max)
            if not error.definite:
                slot_request.in_doubt = True
            elif native and isinstance(error, (InvalidRequest, QuotaExceeded, NamespaceNotFound)):
                # The session keeps these: every attempt is refused alike.
                slot_request.in_doubt = False
            elif isinstance(error, SessionWindow) and slot_request.oldest_unacked:
                # Later replies have filled the session. Only an acknowledgement beyond this number makes room, and bars it for good.
                slot_request.in_doubt = False
            if not slot_request.in_doubt:
                _release_sequence(slot_request)
        if isinstance(error, NamespaceNotFound) and not slot_request.in_doubt:
            error = self._front.databases.refresh(slot_request.client.namespace)
        if native and isinstance(error, InvalidRequest):
            slot_request.native_op = None
            self.send(slot_request)
        elif not _should_retry(slot_request, error):
            self._fail(slot_request, error)
        elif self._gateway.clock.monotonic_ns() >= slot_request.begun_ns + self._timeout_ns:
            slot_request.client.slot_queues.time_out_overflow()
            self._fail(slot_request, DeadlineExpired(error.message))
        elif isinstance(error, SessionWindow) and not (slot_request.in_doubt or slot_request.small_reply):
            # No pause: the outlet holds it back until the session has room.
            self.send(slot_request)
        else:
            if not self._backing_off:
                self._front.loop.call_later(RETRY_DELAY_SECONDS, self._end_backoff)
            self._backing_off.append(slot_request)

    def _end_backoff(self) -> None:
        self._due += self._backing_off
        self._backing_off = []
        self._front.schedule()

    def _succeed(self, slot_request: SlotRequest, replies: list[bytes]) -> None:
        _release_sequence(slot_request)
        slot_request.succeed(replies)
        slot_request.client.slot_queues.on_finished(slot_request.slot)

    def _fail(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        _release_sequence(slot_request)
        slot_request.fail(OutcomeUnknown(error.message) if slot_request.in_doubt else error)
        slot_request.client.slot_queues.on_finished(slot_request.slot)


def _should_retry(slot_request: SlotRequest, error: RaftCacheError) -> bool:
    """Whether another attempt is worth it."""
    if isinstance(error, SessionExpired):
        return not slot_request.in_doubt
    if error.metadata == CONTENDED:
        return slot_request.in_doubt or not slot_request.merged
    if isinstance(error, (StorageFull, Overloaded)):
        return slot_request.in_doubt
    return error.retryable or isinstance(error, (OutcomeUnknown, DeadlineExpired, SessionWindow))


def _session_stamp(slot_request: SlotRequest) -> SessionStamp | None:
    session = slot_request.session
    return None if session is None else SessionStamp(session.id, slot_request.sequence, session.first_unacked)


def _release_sequence(slot_request: SlotRequest) -> None:
    if slot_request.session is not None:
        slot_request.session.release_sequence(slot_request)


def _error_of(reply: Reply) -> RaftCacheError:
    error = failure_of(reply)
    assert error is not None, f"{type(reply.result).__name__} is no error"
    return error
