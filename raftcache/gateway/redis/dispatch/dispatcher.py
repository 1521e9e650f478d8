"""Sends the commands of all Redis connections to the shards' leaders, and retries them so that each write applies at
most once.

Rules of this file:
- The requests of one event-loop iteration are submitted to the node as one list. Consecutive plain puts to a shard
  become one `PutMany`. If that must wait for the cache of a client, they are sent again one by one.
- A merged request of only plain puts is one `PutMany` too, and is retried as a whole, which keeps its order.
- A merged request of only native reads is first sent as those reads, all at once, so that a follower can serve it. If
  one fails, or their revisions show that they were served out of order, it is sent to the leader instead.
- Each write has a sequence number in a session of this node. Once the outcome of an attempt is unknown, the write is
  *in doubt*: it keeps its number, and only a result from the log ends the doubt. If none comes by the deadline, the
  client gets UNCERTAIN. A blocking command has no such deadline, because its element would be lost.
- A write in doubt goes to the shard of its session, even after a split has closed that shard. `WrongShard` from its log
  ends the doubt, and the write then gets a new number in a session with the slot's new owner.
- A refused write that is not in doubt releases its number, so that it does not block the session's window.
- A request is sent again only after a refusal without effect, or if its leader has changed or is silent (see
  `attempts`).
- Overload is reported to the client at once, because retries would add to it.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import (
    BatchTooLarge,
    Contended,
    DatabaseKindChanged,
    DeadlineExpired,
    InvalidRequest,
    NamespaceNotFound,
    OutcomeUnknown,
    Overloaded,
    PutResultsDiffer,
    QuotaExceeded,
    RaftCacheError,
    RecallPending,
    SessionExpired,
    SessionWindow,
    StorageFull,
    Unavailable,
    WrongShard,
)
from raftcache.gateway.gateway import failure_of
from raftcache.gateway.redis.dispatch.attempts import Attempt, AttemptTracker
from raftcache.gateway.redis.dispatch.slot_request import GatewaySession, SlotRequest
from raftcache.gateway.redis.dispatch.write_queue import SMALL_REPLY_BYTES_MAX, WriteQueue
from raftcache.gateway.redis.execution.command_table import WHOLE_DATABASE
from raftcache.gateway.redis.execution.leader_call import (
    LeaderCall,
    decode_leader_result,
    encode_leader_call,
)
from raftcache.gateway.redis.execution.limits import check_call_size, commands_memory
from raftcache.gateway.redis.protocol.parser import ARGUMENTS_MAX
from raftcache.gateway.redis.protocol.replies import OK, CommandError, encode, refusal
from raftcache.gateway.redis.protocol.rpcs import LEADER_CALL
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.gateway.redis.tracking.client import TrackingClient
from raftcache.gateway.redis.tracking.tracker import Tracker
from raftcache.ids import REDIS_SERVER, ShardId
from raftcache.shard.request import Consistency, Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE, is_pinned, pinned_slot, slot_in, slots_in
from raftcache.statemachine.operations import (
    DeleteKeys,
    Failure,
    GetResult,
    KeyOperation,
    OpenSession,
    Put,
    PutMany,
    PutManyResult,
    Requester,
    SessionResult,
    SessionStamp,
    WriteResult,
    result_bytes,
)
from raftcache.statemachine.tables.namespaces import ANY_EPOCH
from raftcache.time_budget import TimeBudget

RETRY_DELAY_SECONDS: Final = 0.02
"""The backoff before a failed request is sent again."""
RIGHTS_VALID_NS: Final[int] = NS_PER_SECOND
"""How long a command may wait to be sent before its user's rights are checked again. The commands of one transaction on
thousands of slots can wait for minutes.
"""


class _PutGroup:
    """Unconditional puts with consecutive sequence numbers and the same TTL and namespace, which are sent as one
    `PutMany`.
    """

    def __init__(self, first: Put) -> None:
        self.slot_requests: list[SlotRequest] = []
        self.operation = PutMany([], [], first.ttl_ms, first.namespace)
        self.size = 0


class _ReadGroup:
    """The pipelined reads of one client that were merged into one request, and are sent as separate native operations,
    all at once. It collects their results.
    """

    def __init__(self, merged: SlotRequest, parts: list[SlotRequest]) -> None:
        self.merged = merged
        self.parts = parts
        self.attempts: list[Attempt] = []
        """The attempt of each read, in the order of `parts`."""
        self.results: dict[Attempt, object] = {}


class Dispatcher:
    """Sends the commands on keys of all Redis connections of a node to the shards' leaders, and retries them until
    their deadline. Each write gets a sequence number in a session with its shard, so that it applies at most once.
    """

    def __init__(self, services: RedisServices, tracker: Tracker) -> None:
        env = services.env
        self.tracker: Tracker = tracker
        self._tracking: dict[ClientState, TrackingClient] = tracker.clients
        """The clients that have switched CLIENT TRACKING on. While there are none, `tracker` is never called."""
        self._env = env
        self._services = services
        self._gateway = env.gateway
        self._timeout_ns = env.settings.deadline_ms * NS_PER_MS
        self._budget = TimeBudget(env.gateway.clock, env.settings.turn_ns)
        self._now_ns = 0
        """The monotonic time at the start of the current event-loop iteration."""
        self._due: list[SlotRequest] = []
        """The requests to route in the next call of `turn`."""
        self._backing_off: list[SlotRequest] = []
        """The requests that wait `RETRY_DELAY_SECONDS` for their next attempt."""
        self._write_queues: dict[tuple[ShardId, bool], WriteQueue] = {}
        """The queues of writes, by shard and by whether their replies are always small (`SlotRequest.small_reply`)."""
        self._nonempty_queues: dict[WriteQueue, None] = {}
        """The write queues in which writes wait, in the order in which they are served."""
        self._owners: Sequence[ShardId] = env.gateway.routes.slot_owners()
        """The shard of each slot, as of the last call of `turn`."""
        self._attempts = AttemptTracker(env, self._on_call_lost)
        self._requests: list[Request] = []

    def send(self, slot_request: SlotRequest) -> None:
        """Queues Redis commands on one slot for sending to their shard. The request's `succeed` or `fail` is called in
        a later event-loop iteration, by the deadline.
        """
        self._due.append(slot_request)
        self._env.schedule()

    # --- Out ----------------------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Sends the new requests, the due retries and the waiting writes of all Redis clients to their shards, as one
        list. It is called once per event-loop iteration, and leaves what it has no time for to the next.
        """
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
        for queue in list(self._nonempty_queues):
            waiting = len(queue.waiting)
            if queue.session is not None:
                self._send_writes(queue, queue.session)
                self._refuse_overdue(queue)
            elif queue.waiting and not queue.opening:
                queue.opening = True
                deadline_ns = queue.waiting[0].begun_ns + self._timeout_ns
                opening = OpenSession(Requester(REDIS_SERVER))
                self._submit(Request(queue, opening, SHARD_WIDE, deadline_ns, queue.shard), queue.shard, ANY_EPOCH)
            del self._nonempty_queues[queue]
            if queue.waiting:
                self._nonempty_queues[queue] = None
            if len(queue.waiting) < waiting and self._nonempty_queues and self._budget.spent():
                self._env.schedule()
                break
        if self._requests:
            requests, self._requests = self._requests, []
            self._gateway.node.submit(requests, self)

    def _drop_queues_of_closed_shards(self) -> None:
        """Removes the write queue of each shard that a split has closed, and routes its unsent writes to the new
        shards. A write that was already sent stays in its session with the closed shard, so that a retry is applied
        once.
        """
        for key, queue in list(self._write_queues.items()):
            if not self._gateway.routes.owns_slots(queue.shard):
                self._due = list(queue.waiting) + self._due
                queue.waiting.clear()
                self._nonempty_queues.pop(queue, None)
                del self._write_queues[key]

    def _route(self, slot_requests: list[SlotRequest]) -> None:
        """Finds the shard and namespace of each request, and sends it. A write that has no sequence number for
        deduplication yet is queued to get one instead.
        """
        name, namespace, admitted_long_ago_ns = "", 0, self._now_ns - RIGHTS_VALID_NS
        namespaces_epoch = self._gateway.routes.namespaces_epoch()
        for place, slot_request in enumerate(slot_requests):
            if place and slot_request.native_op is None and self._budget.spent():
                # Only leader calls take long here, because they are encoded.
                self._due = slot_requests[place:] + self._due
                self._env.schedule()
                return
            slot_request.begun_ns = slot_request.begun_ns or self._now_ns
            if slot_request.session is not None:
                self._send_attempt(slot_request, slot_request.session.shard)
                continue
            if slot_request.timed_out:
                self._fail(
                    slot_request, DeadlineExpired("the deadline passed while the command waited for other slots")
                )
                continue
            slot_request.operation = slot_request.puts = None
            try:
                if slot_request.client.namespace != name:
                    self._env.node.require_engine()
                    namespace = self._gateway.routes.namespace(slot_request.client.namespace)
                    name = slot_request.client.namespace
                _set_namespace(slot_request, namespace)
                slot_request.namespaces_epoch = namespaces_epoch
                shard = slot_request.shard = self._owners[slot_request.routed_slot]
                if shard < 0:
                    raise Unavailable(f"this node knows no shard that owns slot {slot_request.routed_slot}")
                self._prepare(slot_request)
                if slot_request.client.is_busy_since(admitted_long_ago_ns):
                    slot_request.client.check_rights_again(slot_request.commands)
            except CommandError as error:
                self._succeed(slot_request, [encode(error, slot_request.client.protocol)])
            except RaftCacheError as failure:
                self._on_error(slot_request, failure)
            else:
                if slot_request.writes:
                    self._queue_write(slot_request, shard)
                elif slot_request.parts is None or not self._send_reads(slot_request, slot_request.parts, shard):
                    self._send_attempt(slot_request, shard)

    def _prepare(self, slot_request: SlotRequest) -> None:
        """Translates the request's Redis command into a single operation of the state machine, such as a `Put`, if it
        has such a fast path, and checks the request's size.

        Raises: `CommandError` or `RaftCacheError` if the command is invalid or too large.
        """
        if slot_request.packed_keys:
            if len(slot_request.commands[0]) > ARGUMENTS_MAX:
                raise BatchTooLarge(f"a transaction may delete at most {ARGUMENTS_MAX - 1} keys: split it")
            deletes = DeleteKeys(slot_request.packed_keys, slot_request.namespace)
            deletes.check(self._gateway.kv_limits)
            slot_request.operation = deletes
            return
        if slot_request.native_op is None:
            # Each command has at least one argument. This refuses a huge call before anything walks through it.
            check_call_size(arguments=len(slot_request.commands))
            if slot_request.parts is not None:
                slot_request.puts = _as_puts(slot_request.parts, slot_request.namespace)
            return
        operation = slot_request.native_op.operation(slot_request.commands[0])
        if operation is not None:
            operation.namespace = slot_request.namespace  # type: ignore[misc] # a field of each subclass
            # Key and value of a put have been checked, and `check` would hash the key again.
            if slot_request.writes and type(operation) is not Put:
                operation.check(self._gateway.kv_limits)
            slot_request.operation = operation

    def _send_reads(self, merged: SlotRequest, parts: list[SlotRequest], shard: ShardId) -> bool:
        """Tries to send the read commands `parts`, of which the request `merged` consists, as one native operation
        each, so that a follower can serve them. Returns False and sends nothing if a command has no native operation,
        or if this was tried before and has failed.
        """
        if merged.reads_failed:
            return False
        operations: list[KeyOperation] = []
        for part in parts:
            operation = None if part.native_op is None else part.native_op.operation(part.commands[0])
            if operation is None:
                return False
            operation.namespace = merged.namespace  # type: ignore[misc] # a field of each subclass
            operations.append(operation)
        group, deadline_ns = _ReadGroup(merged, parts), merged.begun_ns + self._timeout_ns
        for place, each in enumerate(operations):
            parts[place].operation = each
            request = Request(group, each, merged.routed_slot, deadline_ns, shard, ordered=True)
            group.attempts.append(self._submit(request, shard, merged.namespaces_epoch))
        return True

    def _queue_write(self, slot_request: SlotRequest, shard: ShardId) -> None:
        """Queues a write until it gets a sequence number, by which `shard` deduplicates its retries. Writes whose
        replies are always small have their own queue, so that large replies, which the shard must keep, do not hold
        them up.
        """
        operation, limits = slot_request.operation, self._gateway.kv_limits
        if slot_request.puts is not None:
            slot_request.size, slot_request.small_reply = slot_request.puts.request_bytes(), True
        elif operation is None:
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
        """Fails the unsent writes that have waited in `queue` for three quarters of their timeout. They certainly had
        no effect, whereas if they were sent now, they would probably time out with an unknown outcome.
        """
        while queue.waiting and self._now_ns - queue.waiting[0].begun_ns > self._timeout_ns * 3 // 4:
            slot_request = queue.waiting.popleft()
            slot_request.owner.time_out_overflow()
            self._fail(slot_request, DeadlineExpired(f"too many earlier writes wait for shard {queue.shard}"))

    def _send_writes(self, queue: WriteQueue, session: GatewaySession) -> None:
        """Sends the writes that wait in `queue`, each with the next sequence number of `session` for deduplication,
        until the session has too many in flight. Consecutive unconditional puts are sent as one request.
        """
        limits = self._gateway.kv_limits
        puts: _PutGroup | None = None
        while (slot_request := queue.pop_next(session)) is not None:
            put = slot_request.operation
            if not isinstance(put, Put) or not put.is_plain() or slot_request.awaits_recall:
                self._send_puts(puts, session.shard)
                puts = None
                self._send_attempt(slot_request, session.shard)
                continue
            if (
                puts is None
                or put.ttl_ms != puts.operation.ttl_ms
                or put.namespace != puts.operation.namespace
                or slot_request.namespaces_epoch != puts.slot_requests[0].namespaces_epoch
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
        """Sends a group of puts to `shard` as one `PutMany`, or as a plain `Put` if there is only one. Does nothing for
        None.
        """
        if puts is None:
            return
        first = puts.slot_requests[0]
        if len(puts.slot_requests) == 1:
            self._send_attempt(first, shard)
            return
        # `ordered` keeps the node from retrying: it would take `PutResultsDiffer` for a refusal without effect.
        deadline_ns = first.begun_ns + self._timeout_ns
        self._submit(
            Request(puts, puts.operation, SHARD_WIDE, deadline_ns, shard, _session_stamp(first), ordered=True),
            shard,
            first.namespaces_epoch,
        )

    def _submit(self, request: Request, shard: ShardId, namespaces_epoch: int) -> Attempt:
        """Queues a request for `shard`, and starts tracking it as an `Attempt`, so that it is abandoned if the leader
        changes or is silent. Returns the attempt.

        It replaces `request.token`, which identifies the reply, with the attempt. The original token is kept in
        `Attempt.owner`.
        """
        attempt = self._attempts.begin(request.token, shard, self._waited_ns(request.deadline_ns))
        request.token, attempt.request = attempt, request
        request.namespaces_epoch = namespaces_epoch
        self._requests.append(request)
        return attempt

    def _waited_ns(self, deadline_ns: int) -> int:
        """Returns how long a request with this deadline has been in progress."""
        return self._now_ns - (deadline_ns - self._timeout_ns)

    def _send_attempt(self, slot_request: SlotRequest, shard: ShardId) -> None:
        """Sends a request to `shard`, for the first time or as a retry. A command that was translated into one
        operation of the state machine is submitted as that. Otherwise the Redis commands themselves go to the leader,
        which runs them.
        """
        if slot_request.blocking and slot_request.is_withdrawn():
            self._fail(slot_request, Unavailable("the client no longer waits"))
            return
        deadline_ns, stamp, client = (
            slot_request.begun_ns + self._timeout_ns,
            _session_stamp(slot_request),
            slot_request.client,
        )
        slot_request.oldest_unacked = stamp is not None and stamp.sequence == stamp.first_unacked
        if slot_request.puts is not None:
            self._submit(
                Request(slot_request, slot_request.puts, SHARD_WIDE, deadline_ns, shard, stamp, ordered=True),
                shard,
                slot_request.namespaces_epoch,
            )
            return
        if slot_request.operation is not None:
            consistency = Consistency.LINEARIZABLE if slot_request.writes else client.consistency
            if self._tracking and client in self._tracking:
                # A stale read could return a value whose change has been reported already.
                consistency = Consistency.LINEARIZABLE
            self._submit(
                Request(
                    slot_request,
                    slot_request.operation,
                    slot_request.routed_slot,
                    deadline_ns,
                    shard,
                    stamp,
                    consistency,
                ),
                shard,
                slot_request.namespaces_epoch,
            )
            return
        expected = slot_request.watch_versions or []
        call = LeaderCall(
            shard,
            slot_request.routed_slot,
            slot_request.namespace,
            slot_request.namespaces_epoch,
            client.protocol,
            deadline_ns,
            slot_request.in_doubt,
            stamp,
            expected,
            slot_request.commands,
            hash((self._env.node_id, client.id)) & 0xFFFF_FFFF,
            client.access.script_user,
            client.access.script_rights,
        )
        attempt = self._attempts.begin(slot_request, shard, self._waited_ns(deadline_ns))
        try:
            if stamp is not None and self._env.node.require_engine().registry.is_gone(shard):
                raise SessionExpired(f"shard {shard} was split, and has been removed with its sessions")
            message = encode_leader_call(call, self._now_ns, self._gateway.kv_limits.transaction_bytes_max)
            self._env.call_leader(shard, LEADER_CALL, message, partial(self._on_call_response, attempt), deadline_ns)
        except RaftCacheError as failure:
            self._on_call_response(attempt, failure)

    # --- Back ---------------------------------------------------------------------------------------------------------

    def deliver(self, replies: list[Reply]) -> None:
        """Receives the replies to the state-machine operations that were submitted for Redis commands or to open
        sessions, and completes or retries the requests that they belong to. It implements `ReplySink`.
        """
        for reply in replies:
            attempt: Attempt = reply.token
            token, result = attempt.owner, reply.result
            self._attempts.end(attempt, responded=not isinstance(result, RaftCacheError))
            if isinstance(token, _PutGroup):
                self._on_puts_reply(token.slot_requests, reply)
            elif isinstance(token, _ReadGroup):
                token.results[attempt] = result
                if len(token.results) == len(token.attempts):
                    self._on_reads_done(token)
            elif isinstance(token, WriteQueue):
                self._on_session_reply(token, reply)
            else:
                assert isinstance(token, SlotRequest), f"{type(token).__name__} was never sent"
                self._on_native_reply(token, reply)
        self._env.schedule()

    def _on_native_reply(self, slot_request: SlotRequest, reply: Reply) -> None:
        """Handles the reply to a Redis command that ran as one operation of the state machine, such as a `Get`: turns
        the result into the command's Redis reply, or handles the error.
        """
        result = reply.result
        if slot_request.puts is not None:
            self._on_merged_puts_reply(slot_request, slot_request.puts, reply)
            return
        if isinstance(result, (Failure, RaftCacheError)):
            self._on_error(slot_request, _error_of(reply))
            return
        if slot_request.writes and not slot_request.small_reply:
            self._record_reply_size(slot_request, result_bytes(result))
        operation = slot_request.operation
        if isinstance(operation, DeleteKeys):
            self._succeed(slot_request, _delete_replies(result))
            return
        assert slot_request.native_op is not None, "only native operations are submitted to the node"
        assert operation is not None, "only native operations are submitted to the node"
        self._env.stats.count_lookup(operation, result)
        if self._tracking:
            self._track_ttl(slot_request, result)
        self._succeed(
            slot_request, [encode(slot_request.native_op.reply(operation, result), slot_request.client.protocol)]
        )

    def _track_ttl(self, slot_request: SlotRequest, result: object) -> None:
        """Tells CLIENT TRACKING when the request's key expires, if `result` is that of a read which has found a TTL."""
        if isinstance(result, GetResult) and result.entry is not None and result.entry.ttl_ms:
            self.tracker.on_ttl_read(slot_request.client, slot_request.commands, result.entry.ttl_ms)

    def _record_reply_size(self, slot_request: SlotRequest, size: int) -> None:
        """Tells a write's queue that its reply had `size` bytes, so that the queue can adapt how many writes it has in
        flight.
        """
        if slot_request.session is not None:
            queue = self._write_queues.get((slot_request.session.shard, slot_request.small_reply))
            if queue is not None:
                queue.record_reply_size(size)

    def _on_reads_done(self, group: _ReadGroup) -> None:
        """Replies to a group of pipelined reads that were sent as separate operations, once all have their results. If
        one has failed, or their revisions show that they were served out of order, it sends the whole group to the
        leader as one request instead.
        """
        results: list[GetResult] = []
        for attempt in group.attempts:
            result = group.results[attempt]
            if not isinstance(result, GetResult) or (results and result.revision < results[-1].revision):
                group.merged.reads_failed = True
                self.send(group.merged)
                return
            results.append(result)
        replies: list[bytes] = []
        for place, part in enumerate(group.parts):
            assert part.native_op is not None, "only native operations are submitted to the node"
            assert isinstance(part.operation, KeyOperation), "only native operations are submitted to the node"
            self._env.stats.count_lookup(part.operation, results[place])
            if self._tracking:
                self._track_ttl(part, results[place])
            replies.append(encode(part.native_op.reply(part.operation, results[place]), part.client.protocol))
        self._succeed(group.merged, replies)

    def _on_puts_reply(self, slot_requests: list[SlotRequest], reply: Reply) -> None:
        """Replies OK to each put of a `PutMany` that has succeeded. Otherwise it handles the error for each put."""
        if isinstance(reply.result, PutManyResult) and not reply.result.refused:
            replies = [OK]
            for slot_request in slot_requests:
                self._succeed(slot_request, replies)
            return
        error = failure_of(reply)
        if error is None or isinstance(error, PutResultsDiffer):
            error = OutcomeUnknown("the result of the write is not available")
        for slot_request in slot_requests:
            self._on_error(slot_request, error)

    def _on_merged_puts_reply(self, merged: SlotRequest, puts: PutMany, reply: Reply) -> None:
        """Handles the reply to pipelined SETs that were merged and sent as the one operation `puts`. If the puts had
        different results, each is sent again alone under its own sequence number, so that the session returns its
        result.
        """
        error, session, parts = failure_of(reply), merged.session, merged.parts
        if isinstance(reply.result, PutManyResult) and not reply.result.refused:
            self._succeed(merged, [OK] * len(puts.keys))
        elif error is not None and not isinstance(error, PutResultsDiffer):
            self._on_error(merged, error)
        else:
            assert session is not None, "puts in flight have no session"
            assert parts is not None, "only a merged request has puts"
            session.in_flight_bytes -= merged.size
            for place, part in enumerate(parts):
                part.operation = Put(puts.keys[place], puts.values[place], ttl_ms=puts.ttl_ms, namespace=puts.namespace)
                part.namespace, part.routed_slot, part.begun_ns = merged.namespace, merged.routed_slot, merged.begun_ns
                part.session, part.sequence, part.size = session, merged.sequence + place, 0
                part.shard, part.namespaces_epoch = merged.shard, merged.namespaces_epoch
                part.small_reply = part.in_doubt = True
            merged.owner.requeue_unmerged(parts)
            merged.owner.on_finished(merged.slot)

    def _on_session_reply(self, queue: WriteQueue, reply: Reply) -> None:
        """Handles a shard's reply to the opening of a session, which deduplicates retried writes. It gives the session
        to `queue`, or passes the error to every write that waits there.
        """
        queue.opening = False
        if isinstance(reply.result, SessionResult):
            queue.session = GatewaySession(queue.shard, reply.result.session)
            return
        error = _error_of(reply)
        if not error.definite:
            error = Unavailable(f"shard {queue.shard} did not respond")
        while queue.waiting:
            self._on_error(queue.waiting.popleft(), error)

    def _on_call_lost(self, attempt: Attempt) -> None:
        """Gives up waiting for the response to Redis commands that were sent to a shard's leader, because the leader
        has changed or is silent. They are handled as having an unknown outcome, and retried if time is left.
        """
        self._on_call_response(
            attempt, OutcomeUnknown(f"the leader of shard {attempt.shard} has changed or does not respond")
        )

    def _on_call_response(self, attempt: Attempt, response: bytes | RaftCacheError) -> None:
        """Handles the leader's response to the commands that it was sent: completes the request, and publishes its
        scripts' messages, or handles the error. A response to an abandoned attempt is ignored.
        """
        slot_request = attempt.owner
        assert isinstance(slot_request, SlotRequest), f"{type(slot_request).__name__} is not a slot request"
        if not self._attempts.end(attempt, responded=isinstance(response, bytes)):
            return
        self._env.schedule()
        if not isinstance(response, bytes):
            self._on_error(slot_request, response)
            return
        self._record_reply_size(slot_request, len(response))
        result = decode_leader_result(response)
        if result.refusal:
            slot_request.in_doubt = False
            self._fail(slot_request, refusal(result.refusal))
            return
        self._env.stats.count_lookups(slot_request.namespace, hits=result.hits, misses=result.misses)
        if result.forbidden:
            self._gateway.authorizer.deny(slot_request.client.connection.login, "redis.eval", result.forbidden)
        if result.messages:
            self._services.pubsub.publish_in_background(result.messages)
        if self._tracking and result.ttl_ms:
            self.tracker.on_ttl_read(slot_request.client, slot_request.commands, result.ttl_ms)
        slot_request.wait_hint = result.wait_hint
        self._succeed(slot_request, result.replies)

    def _on_error(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        """Handles a request whose attempt has failed with `error`: retries it, or fails it for good. A write that may
        have taken effect keeps its sequence number, so that the retry is deduplicated; any other releases it.

        A command whose translation into one operation the shard found invalid is sent again as a Redis command, which
        produces Redis' own error text.
        """
        session, native = slot_request.session, slot_request.operation is not None
        if session is not None:
            queue = self._write_queues.get((session.shard, slot_request.small_reply))
            if isinstance(error, SessionExpired) and queue is not None and queue.session is session:
                queue.session = None
            if isinstance(error, SessionWindow) and not slot_request.small_reply:
                self._record_reply_size(slot_request, self._gateway.kv_limits.session_reply_bytes_max)
            if not error.definite:
                slot_request.in_doubt = True
            elif isinstance(error, WrongShard):
                # The closed shard has no result under this number, and accepts no write any more.
                slot_request.in_doubt = False
            elif (native or slot_request.puts is not None) and isinstance(
                error, (InvalidRequest, QuotaExceeded, NamespaceNotFound)
            ):
                # The session stores these errors as results, so every attempt is refused alike.
                slot_request.in_doubt = False
            elif slot_request.blocking and isinstance(error, (QuotaExceeded, NamespaceNotFound)):
                # A leader call that is repeated gets these errors only as its result in the session.
                slot_request.in_doubt = False
            elif isinstance(error, SessionWindow) and slot_request.oldest_unacked:
                # Later replies have filled the session. Only an acknowledgement beyond this number frees space, and
                # that also bars the number for good.
                slot_request.in_doubt = False
            if not slot_request.in_doubt:
                _release_sequence(slot_request)
        slot_request.awaits_recall |= isinstance(error, RecallPending)
        if isinstance(error, NamespaceNotFound) and not slot_request.in_doubt:
            error = self._services.refresh_database(slot_request.client)
        if native and slot_request.native_op is not None and isinstance(error, InvalidRequest):
            slot_request.native_op = None
            self.send(slot_request)
        elif not _should_retry(slot_request, error):
            self._fail(slot_request, error)
        elif slot_request.blocking:
            slot_request.begun_ns = self._gateway.clock.monotonic_ns()
            self._back_off(slot_request)
        elif self._gateway.clock.monotonic_ns() >= slot_request.begun_ns + self._timeout_ns:
            slot_request.owner.time_out_overflow()
            self._fail(slot_request, DeadlineExpired(error.message))
        elif isinstance(error, SessionWindow) and not (slot_request.in_doubt or slot_request.small_reply):
            # No delay is needed: the write queue holds the request back until the session has space.
            self.send(slot_request)
        elif isinstance(error, WrongShard) and self._has_new_owner(slot_request):
            self.send(slot_request)
        else:
            self._back_off(slot_request)

    def _has_new_owner(self, slot_request: SlotRequest) -> bool:
        """Returns whether this node knows that a split has moved the request's slot since the request was routed."""
        return self._gateway.routes.slot_owners()[slot_request.routed_slot] != slot_request.shard

    def _back_off(self, slot_request: SlotRequest) -> None:
        """Sends a request again after `RETRY_DELAY_SECONDS`."""
        if not self._backing_off:
            self._env.loop.call_later(RETRY_DELAY_SECONDS, self._end_backoff)
        self._backing_off.append(slot_request)

    def _end_backoff(self) -> None:
        """Makes the requests whose retry delay is over due for their next attempt."""
        self._due += self._backing_off
        self._backing_off = []
        self._env.schedule()

    def _succeed(self, slot_request: SlotRequest, replies: list[bytes]) -> None:
        """Completes a request with the encoded `replies` of its commands, releases its sequence number if it is a
        write, and lets the client's next request for that slot start.
        """
        _release_sequence(slot_request)
        if self._tracking and slot_request.writes:
            self.tracker.on_written(slot_request.client, slot_request.commands, replies)
        slot_request.succeed(replies)
        slot_request.owner.on_finished(slot_request.slot)

    def _fail(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        """Ends a request with `error`, or with `OutcomeUnknown` if one of its attempts may have taken effect."""
        _release_sequence(slot_request)
        if self._tracking and slot_request.writes:
            self.tracker.on_written(slot_request.client, slot_request.commands, [])
        slot_request.fail(OutcomeUnknown(error.message) if slot_request.in_doubt else error)
        slot_request.owner.on_finished(slot_request.slot)


def _as_puts(parts: list[SlotRequest], namespace: int) -> PutMany | None:
    """Returns the requests `parts` as one operation in `namespace`, or None unless all are unconditional puts with the
    same TTL.
    """
    puts = PutMany([], [], 0, namespace)
    for part in parts:
        if part.native_op is None or not part.writes:
            return None
        try:
            put = part.native_op.operation(part.commands[0])
        except CommandError:
            return None
        if not isinstance(put, Put) or not put.is_plain() or (puts.keys and put.ttl_ms != puts.ttl_ms):
            return None
        puts.ttl_ms = put.ttl_ms
        puts.keys.append(put.key)
        puts.values.append(put.value)
    return puts


def _delete_replies(result: object) -> list[bytes]:
    """Returns the encoded reply of the DEL of each key, given the `result` of the `DeleteKeys` that stood for them."""
    assert isinstance(result, WriteResult), type(result)
    assert result.previous is not None, "the result does not say which keys have existed"
    return [b":1\r\n" if existed else b":0\r\n" for existed in result.previous.value]


def _set_namespace(slot_request: SlotRequest, namespace: int) -> None:
    """Addresses a request to the namespace with this number, which now stores its database.

    Raises: `DatabaseKindChanged` if the request was made for the other kind of database, and is more than
    one command on one slot. It might lack the atomicity that it was promised.
    """
    pinned = is_pinned(namespace)
    if pinned == (slot_request.slot == WHOLE_DATABASE):
        slot_request.routed_slot = pinned_slot(namespace) if pinned else slot_request.slot
    elif slot_request.keys and len(set(slots_in(namespace, slot_request.keys))) == 1:
        slot_request.routed_slot = slot_in(namespace, slot_request.keys[0])
    else:
        raise DatabaseKindChanged("the database was converted or created again as another kind")
    slot_request.namespace = namespace


def _should_retry(slot_request: SlotRequest, error: RaftCacheError) -> bool:
    """Returns whether a request whose attempt failed with `error` should be sent again."""
    if isinstance(error, DatabaseKindChanged) or (slot_request.blocking and not slot_request.in_doubt):
        return False
    if isinstance(error, SessionExpired):
        return not slot_request.in_doubt
    if isinstance(error, Contended):
        return slot_request.in_doubt or slot_request.parts is None
    if isinstance(error, (StorageFull, Overloaded)):
        return slot_request.in_doubt
    return error.retryable or isinstance(error, (OutcomeUnknown, DeadlineExpired, SessionWindow))


def _session_stamp(slot_request: SlotRequest) -> SessionStamp | None:
    """Returns the session id and sequence number by which the shard deduplicates a write, or None if the request has no
    session.
    """
    session = slot_request.session
    if session is None:
        return None
    return SessionStamp(session.id, slot_request.sequence, session.first_unacked, REDIS_SERVER)


def _release_sequence(slot_request: SlotRequest) -> None:
    """Releases the sequence number that deduplicates a write, if the request holds one, so that the shard may forget
    the write's result.
    """
    if slot_request.session is not None:
        slot_request.session.release_sequence(slot_request)


def _error_of(reply: Reply) -> RaftCacheError:
    """Returns the error that `reply` carries. The reply must be a failure."""
    error = failure_of(reply)
    assert error is not None, f"{type(reply.result).__name__} is not an error"
    return error
