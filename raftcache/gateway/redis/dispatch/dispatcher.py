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
from raftcache.gateway.redis.dispatch.attempts import Attempt, Attempts
from raftcache.gateway.redis.dispatch.slot_request import Session, Work, bytes_of_all
from raftcache.gateway.redis.dispatch.write_queue import SMALL_REPLY_BYTES_MAX, Outlet
from raftcache.gateway.redis.execution.leader_call import CONTENDED, TOPIC, Job, decode_outcome, encode_job
from raftcache.gateway.redis.execution.limits import check_job
from raftcache.gateway.redis.protocol.replies import OK, CommandError, encode, refusal
from raftcache.ids import ShardId
from raftcache.shard.replica.batch_results import ONE_BY_ONE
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
    from raftcache.gateway.redis.server import RedisFront

PAUSE_SECONDS: Final = 0.02
"""Before another attempt."""


class _Puts:
    """Plain puts with successive numbers, and the same TTL and namespace."""

    def __init__(self, first: Put) -> None:
        self.works: list[Work] = []
        self.operation = PutMany([], [], first.ttl_ms, first.namespace)
        self.size = 0


class Courier:
    """See the module. One per node."""

    def __init__(self, front: RedisFront, gateway: Gateway, deadline_ms: int) -> None:
        self._front = front
        self._gateway = gateway
        self._patience_ns = deadline_ms * NS_PER_MS
        self._budget = TimeBudget(gateway.clock, front.settings.turn_ns)
        self._now_ns = 0
        """Of this turn."""
        self._due: list[Work] = []
        self._paused: list[Work] = []
        self._outlets: dict[tuple[ShardId, bool], Outlet] = {}
        """The queues of writes, by shard and by whether their replies are always small (`Work.small_reply`)."""
        self._backed_up: dict[Outlet, None] = {}
        """Those at which writes wait."""
        self._attempts = Attempts(front, self._on_job_lost)
        self._requests: list[Request] = []

    def send(self, work: Work) -> None:
        """The work succeeds or fails in a later turn, by the deadline."""
        self._due.append(work)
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
        for outlet in list(self._backed_up):
            waiting = len(outlet.waiting)
            if outlet.session is not None:
                self._number(outlet, outlet.session)
                self._refuse_overdue(outlet)
            elif outlet.waiting and not outlet.opening:
                outlet.opening = True
                deadline_ns = outlet.waiting[0].begun_ns + self._patience_ns
                self._submit(Request(outlet, OpenSession(), SHARD_WIDE, deadline_ns, outlet.shard), outlet.shard)
            del self._backed_up[outlet]
            if outlet.waiting:
                self._backed_up[outlet] = None
            if len(outlet.waiting) < waiting and self._backed_up and self._budget.spent():
                self._front.schedule()
                break
        if self._requests:
            requests, self._requests = self._requests, []
            self._gateway.node.submit(requests, self)

    def _route(self, works: list[Work]) -> None:
        owners = self._gateway.routes.slot_owners()
        name, namespace = "", 0
        for place, work in enumerate(works):
            if place and work.shortcut is None and self._budget.spent():
                # Only jobs take long here.
                self._due = works[place:] + self._due
                self._front.schedule()
                return
            work.begun_ns = work.begun_ns or self._now_ns
            if work.session is not None:
                self._attempt(work, work.session.shard)
                continue
            if work.late:
                self._fail(work, DeadlineExpired("the deadline passed while it waited for other slots"))
                continue
            shard, work.operation = owners[work.slot], None
            try:
                if work.client.namespace != name:
                    self._front.relay.require_cluster()
                    namespace = self._gateway.routes.namespace(work.client.namespace)
                    name = work.client.namespace
                work.namespace = namespace
                if shard < 0:
                    raise Unavailable(f"this node knows no shard that owns slot {work.slot}")
                self._prepare(work)
            except CommandError as error:
                self._succeed(work, [encode(error, work.client.protocol)])
            except RaftCacheError as failure:
                self._on_error(work, failure)
            else:
                if work.writes:
                    self._line_up(work, shard)
                else:
                    self._attempt(work, shard)

    def _prepare(self, work: Work) -> None:
        """Takes the shortcut if there is one. Raises: `CommandError`, `RaftCacheError`."""
        if work.shortcut is None:
            # Each command has at least one argument. This refuses a huge job before anything walks through it.
            check_job(arguments=len(work.commands))
            return
        operation = work.shortcut.operation(work.commands[0])
        if operation is not None:
            operation.namespace = work.namespace  # type: ignore[misc] # a field of each subclass
            # Key and value of a put have been checked, and `check` would hash the key again.
            if work.writes and type(operation) is not Put:
                operation.check(self._gateway.kv_limits)
            work.operation = operation

    def _line_up(self, work: Work, shard: ShardId) -> None:
        operation, limits = work.operation, self._gateway.kv_limits
        if operation is None:
            work.size, work.small_reply = bytes_of_all(work.commands), False
        else:
            work.size = operation.request_bytes()
            work.small_reply = operation.reply_bytes_max(limits.value_bytes_max) <= SMALL_REPLY_BYTES_MAX
        outlet = self._outlets.get((shard, work.small_reply))
        if outlet is None:
            outlet = self._outlets[shard, work.small_reply] = Outlet(shard, limits)
        outlet.add(work)
        self._backed_up[outlet] = None

    def _refuse_overdue(self, outlet: Outlet) -> None:
        """Fails the writes that have waited in `outlet` for three quarters of their timeout. If they were sent now,
        they would probably end as UNCERTAIN.
        """
        while outlet.waiting and self._now_ns - outlet.waiting[0].begun_ns > self._patience_ns * 3 // 4:
            work = outlet.waiting.popleft()
            work.client.lanes.give_up()
            self._fail(work, DeadlineExpired(f"too many earlier writes wait for shard {outlet.shard}"))

    def _number(self, outlet: Outlet, session: Session) -> None:
        """Gives waiting writes sequence numbers of `session` and sends them, until the session is full. Consecutive
        plain puts are sent as one request.
        """
        limits = self._gateway.kv_limits
        puts: _Puts | None = None
        while (work := outlet.take(session)) is not None:
            put = work.operation
            if not isinstance(put, Put) or not put.is_plain():
                self._attempt_puts(puts, session.shard)
                puts = None
                self._attempt(work, session.shard)
                continue
            if (
                puts is None
                or put.ttl_ms != puts.operation.ttl_ms
                or put.namespace != puts.operation.namespace
                or puts.size + work.size > limits.value_bytes_max
            ):
                self._attempt_puts(puts, session.shard)
                puts = _Puts(put)
            puts.works.append(work)
            puts.operation.keys.append(put.key)
            puts.operation.values.append(put.value)
            puts.size += work.size
        self._attempt_puts(puts, session.shard)

    def _attempt_puts(self, puts: _Puts | None, shard: ShardId) -> None:
        if puts is None:
            return
        first = puts.works[0]
        if len(puts.works) == 1:
            self._attempt(first, shard)
            return
        # `ordered` keeps the node from retrying: it would take `ONE_BY_ONE` for a refusal without effect.
        deadline_ns = first.begun_ns + self._patience_ns
        self._submit(Request(puts, puts.operation, SHARD_WIDE, deadline_ns, shard, _stamp(first), ordered=True), shard)

    def _submit(self, request: Request, shard: ShardId) -> None:
        """Queues a request for the node, and starts tracking it as an `Attempt`.

        It replaces `request.token`, which identifies the reply, with the attempt. The original token is kept in
        `Attempt.owner`.
        """
        attempt = self._attempts.begin(request.token, shard, self._waited_ns(request.deadline_ns))
        request.token, attempt.request = attempt, request
        self._requests.append(request)

    def _waited_ns(self, deadline_ns: int) -> int:
        return self._now_ns - (deadline_ns - self._patience_ns)

    def _attempt(self, work: Work, shard: ShardId) -> None:
        deadline_ns, stamp, client = work.begun_ns + self._patience_ns, _stamp(work), work.client
        work.oldest = stamp is not None and stamp.sequence == stamp.first_unacked
        if work.operation is not None:
            consistency = Consistency.LINEARIZABLE if work.writes else client.consistency
            self._submit(Request(work, work.operation, work.slot, deadline_ns, shard, stamp, consistency), shard)
            return
        expected = work.expected or []
        job = Job(
            shard,
            work.slot,
            work.namespace,
            client.protocol,
            deadline_ns,
            work.in_doubt,
            stamp,
            expected,
            work.commands,
            hash((self._front.relay.node, client.id)) & 0xFFFF_FFFF,
        )
        attempt = self._attempts.begin(work, shard, self._waited_ns(deadline_ns))
        try:
            message = encode_job(job, self._now_ns, self._gateway.kv_limits.transaction_bytes_max)
            self._front.relay.ask_leader(shard, TOPIC, message, partial(self._on_job, attempt), deadline_ns)
        except RaftCacheError as failure:
            self._on_job(attempt, failure)

    # --- Back ---------------------------------------------------------------------------------------------------------

    def deliver(self, replies: list[Reply]) -> None:
        """See `ReplySink`."""
        for reply in replies:
            attempt: Attempt = reply.token
            token, result = attempt.owner, reply.result
            self._attempts.end(attempt, answered=not isinstance(result, RaftCacheError))
            if isinstance(token, _Puts):
                self._on_puts(token.works, reply)
            elif isinstance(token, Outlet):
                self._on_session(token, reply)
            else:
                assert isinstance(token, Work), f"{type(token).__name__} was never sent"
                self._on_shortcut(token, reply)
        self._front.schedule()

    def _on_shortcut(self, work: Work, reply: Reply) -> None:
        result = reply.result
        if isinstance(result, (Failure, RaftCacheError)):
            self._on_error(work, _error_of(reply))
            return
        assert work.shortcut is not None, "only shortcuts go to the node"
        assert work.operation is not None, "only shortcuts go to the node"
        if work.writes and not work.small_reply:
            self._note_reply(work, result_bytes(result))
        self._front.stats.count_lookup(work.operation, result)
        self._succeed(work, [encode(work.shortcut.reply(work.operation, result), work.client.protocol)])

    def _note_reply(self, work: Work, size: int) -> None:
        if work.session is not None:
            self._outlets[work.session.shard, work.small_reply].note_reply(size)

    def _on_puts(self, works: list[Work], reply: Reply) -> None:
        if isinstance(reply.result, PutManyResult) and not reply.result.refused:
            replies = [OK]
            for work in works:
                self._succeed(work, replies)
            return
        error = failure_of(reply)
        if error is None or error.metadata == ONE_BY_ONE:
            error = OutcomeUnknown("its result could not be had")
        for work in works:
            self._on_error(work, error)

    def _on_session(self, outlet: Outlet, reply: Reply) -> None:
        outlet.opening = False
        if isinstance(reply.result, SessionResult):
            outlet.session = Session(outlet.shard, reply.result.session)
            return
        error = _error_of(reply)
        if not error.definite:
            error = Unavailable(f"shard {outlet.shard} did not answer")
        while outlet.waiting:
            self._on_error(outlet.waiting.popleft(), error)

    def _on_job_lost(self, attempt: Attempt) -> None:
        self._on_job(attempt, OutcomeUnknown(f"the leader of shard {attempt.shard} has changed or does not answer"))

    def _on_job(self, attempt: Attempt, answer: bytes | RaftCacheError) -> None:
        work = attempt.owner
        assert isinstance(work, Work), f"{type(work).__name__} is no job"
        if not self._attempts.end(attempt, answered=isinstance(answer, bytes)):
            return
        self._front.schedule()
        if not isinstance(answer, bytes):
            self._on_error(work, answer)
            return
        self._note_reply(work, len(answer))
        outcome = decode_outcome(answer)
        if outcome.refusal:
            work.in_doubt = False
            self._fail(work, refusal(outcome.refusal))
            return
        self._front.stats.hits += outcome.hits
        self._front.stats.misses += outcome.misses
        if outcome.messages:
            self._front.channels.publish_unawaited(outcome.messages)
        self._succeed(work, outcome.replies)

    def _on_error(self, work: Work, error: RaftCacheError) -> None:
        session, native = work.session, work.operation is not None
        if session is not None:
            outlet = self._outlets[session.shard, work.small_reply]
            if isinstance(error, SessionExpired) and outlet.session is session:
                outlet.session = None
            if isinstance(error, SessionWindow) and not work.small_reply:
                outlet.note_reply(self._gateway.kv_limits.session_reply_bytes_max)
            if not error.definite:
                work.in_doubt = True
            elif native and isinstance(error, (InvalidRequest, QuotaExceeded, NamespaceNotFound)):
                # The session keeps these: every attempt is refused alike.
                work.in_doubt = False
            elif isinstance(error, SessionWindow) and work.oldest:
                # Later replies have filled the session. Only an acknowledgement beyond this number makes room, and bars it for good.
                work.in_doubt = False
            if not work.in_doubt:
                _give_back(work)
        if isinstance(error, NamespaceNotFound) and not work.in_doubt:
            error = self._front.databases.refresh(work.client.namespace)
        if native and isinstance(error, InvalidRequest):
            work.shortcut = None
            self.send(work)
        elif not _may_pass(work, error):
            self._fail(work, error)
        elif self._gateway.clock.monotonic_ns() >= work.begun_ns + self._patience_ns:
            work.client.lanes.give_up()
            self._fail(work, DeadlineExpired(error.message))
        elif isinstance(error, SessionWindow) and not (work.in_doubt or work.small_reply):
            # No pause: the outlet holds it back until the session has room.
            self.send(work)
        else:
            if not self._paused:
                self._front.loop.call_later(PAUSE_SECONDS, self._resume)
            self._paused.append(work)

    def _resume(self) -> None:
        self._due += self._paused
        self._paused = []
        self._front.schedule()

    def _succeed(self, work: Work, replies: list[bytes]) -> None:
        _give_back(work)
        work.succeed(replies)
        work.client.lanes.ended(work.slot)

    def _fail(self, work: Work, error: RaftCacheError) -> None:
        _give_back(work)
        work.fail(OutcomeUnknown(error.message) if work.in_doubt else error)
        work.client.lanes.ended(work.slot)


def _may_pass(work: Work, error: RaftCacheError) -> bool:
    """Whether another attempt is worth it."""
    if isinstance(error, SessionExpired):
        return not work.in_doubt
    if error.metadata == CONTENDED:
        return work.in_doubt or not work.merged
    if isinstance(error, (StorageFull, Overloaded)):
        return work.in_doubt
    return error.retryable or isinstance(error, (OutcomeUnknown, DeadlineExpired, SessionWindow))


def _stamp(work: Work) -> SessionStamp | None:
    session = work.session
    return None if session is None else SessionStamp(session.id, work.sequence, session.first_unacked)


def _give_back(work: Work) -> None:
    if work.session is not None:
        work.session.give_back(work)


def _error_of(reply: Reply) -> RaftCacheError:
    error = failure_of(reply)
    assert error is not None, f"{type(reply.result).__name__} is no error"
    return error
