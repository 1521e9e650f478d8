"""How one request is carried out, as flows (see `steps`): routing, stamps, attempts, answers.

    perform ── wants a shard ──► refresh          asks for the shard map
       │       wants a ticket ─► take_ticket      opens the session, or waits for one
       └────── call ──► answer, or `judge` it and go round again

Both clients run these same flows; nothing here knows which. `calls` and `batch` have the flows of many requests.
"""

from collections.abc import Collection, Generator
from functools import partial
from typing import Any, TypeVar

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.leader_check import has_same_leaders
from raftcache.client.flows.retry import Core, Course, Verdict, judge
from raftcache.client.flows.routes import NO_SHARD
from raftcache.client.flows.sessions import Ticket, WriteSession, WriteSessions
from raftcache.client.flows.steps import ClientCall, Flow, Pause, Step, Together, WaitFor
from raftcache.client.model.errors import ClientClosed, ConditionFailed
from raftcache.client.model.ops import CLOSE_SESSION, GET, OPEN_SESSION, SHARD_MAP, Method, Operation
from raftcache.client.model.options import check_consistency
from raftcache.errors import IdentityMismatch, Unavailable
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2

T = TypeVar("T")

NO_SLOT = -1
"""Of a request that any node answers for the whole cluster."""

FIRST_LOOK_SECONDS = 1.0
"""Timeout of the question which cluster the endpoints belong to, at first contact."""
CLOSE_SECONDS = 0.5
"""Timeout for closing sessions. Shards also drop sessions that nobody closes, only later."""


# --- One operation --------------------------------------------------------------------------------------------------


def run_operation(
    core: Core, operation: Operation[T], timeout: float | None, consistency: str | None = None
) -> Flow[T]:
    """One operation, and what its caller gets. The operation's message is stamped in place: it must be the caller's own."""
    kind, message = operation.kind, operation.message
    stale = False
    if not kind.writes:
        stale = is_stale(core, consistency) or (kind is GET and message.max_age_ms > 0)
        if stale:
            message.consistency = types_pb2.CONSISTENCY_STALE
    course = Course(core, timeout)
    response = yield from perform(core, course, kind.method, message, operation.slot, writes=kind.writes, stale=stale)
    try:
        return operation.result_of(response)
    except ConditionFailed as error:
        course.marked(error)
        raise


def is_stale(core: Core, consistency: str | None) -> bool:
    """Whether a read with this consistency, or the client's own, may be stale. Raises: `ConfigError`."""
    if consistency is None:
        return core.options.consistency == "stale"
    check_consistency(consistency)
    return consistency == "stale"


def perform(
    core: Core, course: Course, method: Method, message: Any, slot: int, *, writes: bool, stale: bool
) -> Flow[Any]:
    """Sends one request until it is answered for good; returns the answer's message."""
    routes = core.routes
    if core.options.namespace and hasattr(message, "namespace"):
        message.namespace = core.options.namespace
    sessions = core.sessions if writes else None
    by_slot = slot != NO_SLOT and (sessions is not None or core.options.routing == "direct")
    unknown = False
    ticket: Ticket | None = None
    try:
        while True:
            failure: CallFailure | None = None
            # The map also says which cluster this is, which every request but the first names.
            if routes.table_due and (by_slot or not (routes.cluster or method is SHARD_MAP)):
                failure = yield from refresh(core, course)
            if failure is None:
                shard = course.shard = routes.shard_of(slot)
                if sessions is not None and ticket is None:
                    found = yield from take_ticket(core, course, sessions, shard, slot)
                    if isinstance(found, CallFailure):
                        failure = found
                    else:
                        ticket = found
            if failure is None:
                if ticket is not None:
                    stamp(message, ticket)
                course.attempts += 1
                answer = yield next_call(core, course, method, message, shard, writes=writes, stale=stale)
                if type(answer) is not CallFailure:
                    if slot != NO_SLOT:
                        routes.learn(answer.header, course.endpoint, stale=stale)
                    elif method is not SHARD_MAP:
                        routes.on_answer(course.endpoint)
                    return answer
                failure = answer
                _raise_if_closed(core, course, failure, writes=writes, unknown=unknown)
                verdict = judge(failure, writes=writes, stamped=ticket is not None, unknown=unknown)
                if verdict is Verdict.AMBIGUOUS:
                    course.note(failure)  # The next call must not meet the same fate.
                    raise course.ambiguous(failure.error)
                if verdict is Verdict.REFUSED:
                    raise course.marked(failure.error)
                unknown = unknown or (writes and not failure.definite)
                if ticket is not None and sessions is not None and verdict is not Verdict.AGAIN:
                    sessions.give_back(ticket)
                    if verdict is Verdict.REOPEN:
                        sessions.expired(ticket.session)
                    ticket = None
            elif not failure.again:
                raise course.ambiguous(failure.error) if unknown else course.marked(failure.error)
            pause = course.pause_after(failure, at_once=course.note(failure))
            if pause is None:
                raise course.gives_up(failure, unknown=unknown)
            if pause:
                yield Pause(pause)
    finally:
        if ticket is not None:
            assert sessions is not None
            sessions.give_back(ticket)


def next_call(
    core: Core, course: Course, method: Method, message: Any, shard: int, *, writes: bool, stale: bool = False
) -> ClientCall:
    """Picks the endpoint that should serve `shard`, records it in `course`, and returns the next attempt of the
    call.
    """
    course.endpoint = core.routes.endpoint_for(shard, stale=stale, now_ns=core.clock.monotonic_ns())
    return attempt(core, course, course.endpoint, method, message, (shard,) if writes else ())


def attempt(
    core: Core, course: Course, endpoint: str, method: Method, message: Any, written: Collection[int]
) -> ClientCall:
    """Begins an attempt of a call, and returns the request to send to `endpoint`. `written` has the shards that it
    writes to, and is empty for a read.
    """
    routes = core.routes
    seconds = course.seconds_of_attempt(writes=bool(written))
    call = ClientCall(endpoint, method, message, seconds, routes.cluster, routes.has_others)
    call.repeatable = not written or core.sessions is not None
    if written and call.repeatable:
        call.recheck = partial(has_same_leaders, core, {shard: routes.leaders.get(shard) for shard in written})
    return call


def stamp(message: Any, ticket: Ticket) -> None:
    """Puts a ticket on a write."""
    session, sequence = ticket
    target = message.stamp
    target.session, target.sequence, target.first_unacked = session.id, sequence, session.first_unacked


def _raise_if_closed(core: Core, course: Course, failure: CallFailure, *, writes: bool, unknown: bool) -> None:
    """Ends a call under which the client was closed."""
    if core.closed:
        if writes and (unknown or not failure.definite):
            raise course.ambiguous(failure.error)
        raise course.marked(ClientClosed("the client was closed meanwhile"))


# --- What a write needs first ---------------------------------------------------------------------------------------


def refresh(core: Core, course: Course) -> Flow[CallFailure | None]:
    """Fetches the shard map. Returns a failure, a definite one, only if there is no older map to go by."""
    routes = core.routes
    # Other calls go by the old map meanwhile, if there is one.
    routes.table_due = routes.table is None
    answer = yield next_call(core, course, SHARD_MAP, shard_map_pb2.ShardMapRequest(), NO_SHARD, writes=False)
    if core.closed:
        raise course.marked(ClientClosed("the client was closed meanwhile"))
    if type(answer) is not CallFailure:
        return (yield from adopt(core, course, answer))
    answer.definite = True
    if routes.table is None:
        return answer
    course.note(answer)
    return None


def adopt(core: Core, course: Course, response: shard_map_pb2.ShardMapResponse) -> Flow[CallFailure | None]:
    """Takes over a shard map. A failure is definite."""
    routes = core.routes
    if not response.shards:
        routes.table_due = True
        none = Unavailable("the cluster has no shards yet: was it initialised, with `raftcache init`?")
        return CallFailure(none, definite=True, again=True)
    if not routes.cluster:
        failure = yield from _compare_endpoints(core, course, response)
        if failure is not None:
            return failure
    try:
        routes.adopt(response, course.endpoint)
    except IdentityMismatch as error:
        routes.table_due = True
        return CallFailure(error, definite=True, again=True, unreachable=True)
    return None


def _compare_endpoints(
    core: Core, course: Course, response: shard_map_pb2.ShardMapResponse
) -> Flow[CallFailure | None]:
    """At first contact: refuses endpoints that lead to different clusters, of which each client would find another by chance. Those
    that the shard map lists are known; the others are asked, and an endpoint that does not answer is ignored."""
    listed = {course.endpoint, *(node.client_address for node in response.nodes)}
    others = [endpoint for endpoint in core.options.endpoints if endpoint not in listed]
    if not others:
        return None
    seconds = min(FIRST_LOOK_SECONDS, max(0.0, course.remaining()))
    request = shard_map_pb2.ShardMapRequest()
    answers = yield Together([ClientCall(endpoint, SHARD_MAP, request, seconds, hurried=True) for endpoint in others])
    for endpoint, answer in zip(others, answers, strict=True):
        if type(answer) is not CallFailure and answer.cluster not in (0, response.cluster):
            error = IdentityMismatch(
                f"the endpoints lead to two clusters, {course.endpoint} to {response.cluster} and {endpoint} to "
                f"{answer.cluster}: name those of one"
            )
            return CallFailure(error, definite=True, again=False)
    return None


def take_ticket(
    core: Core, course: Course, sessions: WriteSessions, shard: int, slot: int
) -> Generator[Step, Any, Ticket | CallFailure]:
    """A ticket of the shard's session, which is opened if there is none."""
    if shard == NO_SHARD:
        core.routes.table_due = True
        nobody = Unavailable(f"no shard owns slot {slot}, as far as the shard map knows")
        return CallFailure(nobody, definite=True, again=True)
    while True:
        found = sessions.take(shard)
        if isinstance(found, Ticket):
            return found
        if found is None:
            failure = yield from _open_session(core, course, sessions, shard)
            if failure is not None:
                return failure
            continue
        try:
            yield WaitFor(found, max(0.0, course.remaining()))
        except BaseException:
            sessions.stop_waiting(shard, found)
            raise
        if course.remaining() <= 0 or not found.is_set():
            sessions.stop_waiting(shard, found)
            full = Unavailable(
                f"the window of the session in shard {shard} was full all the time: too many writes at once"
            )
            return CallFailure(full, definite=True, again=True)


def _open_session(core: Core, course: Course, sessions: WriteSessions, shard: int) -> Flow[CallFailure | None]:
    session_id = 0
    try:
        request = kv_pb2.OpenSessionRequest(shard=shard)
        answer = yield next_call(core, course, OPEN_SESSION, request, shard, writes=False)
        if type(answer) is CallFailure:
            # It may have been opened; nobody will use it.
            answer.definite = True
            return answer
        core.routes.learn(answer.header, course.endpoint, stale=False)
        session_id = answer.session
        return None
    finally:
        if session_id:
            sessions.opened(shard, session_id)
        else:
            sessions.not_opened(shard)


# --- The end ---------------------------------------------------------------------------------------------------------


def close_sessions(core: Core, idle: list[WriteSession]) -> Flow[None]:
    """Closes sessions; gives up at the first failure."""
    course = Course(core, CLOSE_SECONDS)
    for session in idle:
        request = kv_pb2.CloseSessionRequest(shard=session.shard, session=session.id)
        answer = yield next_call(core, course, CLOSE_SESSION, request, session.shard, writes=False)
        if type(answer) is CallFailure or course.remaining() <= 0:
            return
