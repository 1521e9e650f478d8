"""How one request is carried out, as flows (see `steps`): routing, stamps, attempts, answers.

    perform ── wants a shard ──► refresh          asks for the shard map
       │       wants a ticket ─► take_ticket      opens the session, or waits for one
       └────── call ──► answer, or `decide_retry` it and go round again

Both clients run these same flows; nothing here knows which. `calls` and `batch` have the flows of many requests.
"""

from collections.abc import Collection, Generator
from functools import partial
from typing import Any, TypeVar

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.leader_check import has_same_leaders
from raftcache.client.flows.retry import ClientCore, RetryDecision, RetryState, decide_retry
from raftcache.client.flows.routes import NO_SHARD
from raftcache.client.flows.sessions import Ticket, WriteSession, WriteSessions
from raftcache.client.flows.steps import ClientCall, Flow, ParallelCalls, Pause, Step, WaitFor
from raftcache.client.model.errors import ClientClosed, ConditionFailed
from raftcache.client.model.ops import CLOSE_SESSION, GET, OPEN_SESSION, SHARD_MAP, Operation, UnaryMethod
from raftcache.client.model.options import check_consistency
from raftcache.errors import IdentityMismatch, Unavailable
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2

T = TypeVar("T")

NO_SLOT = -1
"""Of a request that any node answers for the whole cluster."""

CLUSTER_CHECK_SECONDS = 1.0
"""Timeout of the question which cluster the endpoints belong to, at first contact."""
CLOSE_SECONDS = 0.5
"""Timeout for closing sessions. Shards also drop sessions that nobody closes, only later."""


# --- One operation --------------------------------------------------------------------------------------------------


def run_operation(
    core: ClientCore, operation: Operation[T], timeout: float | None, consistency: str | None = None
) -> Flow[T]:
    """One operation, and what its caller gets. The operation's message is stamped in place: it must be the caller's own."""
    kind, message = operation.kind, operation.message
    stale = False
    if not kind.writes:
        stale = allows_stale(core, consistency) or (kind is GET and message.max_age_ms > 0)
        if stale:
            message.consistency = types_pb2.CONSISTENCY_STALE
    retry = RetryState(core, timeout)
    response = yield from send_with_retries(
        core, retry, kind.method, message, operation.slot, writes=kind.writes, stale=stale
    )
    try:
        return operation.parse_result(response)
    except ConditionFailed as error:
        retry.annotate(error)
        raise


def allows_stale(core: ClientCore, consistency: str | None) -> bool:
    """Whether a read with this consistency, or the client's own, may be stale. Raises: `ConfigError`."""
    if consistency is None:
        return core.options.consistency == "stale"
    check_consistency(consistency)
    return consistency == "stale"


def send_with_retries(
    core: ClientCore, retry: RetryState, method: UnaryMethod, message: Any, slot: int, *, writes: bool, stale: bool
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
            if routes.needs_refresh and (by_slot or not (routes.cluster or method is SHARD_MAP)):
                failure = yield from refresh_shard_map(core, retry)
            if failure is None:
                shard = retry.shard = routes.shard_of(slot)
                if sessions is not None and ticket is None:
                    found = yield from take_ticket(core, retry, sessions, shard, slot)
                    if isinstance(found, CallFailure):
                        failure = found
                    else:
                        ticket = found
            if failure is None:
                if ticket is not None:
                    stamp(message, ticket)
                retry.attempts += 1
                answer = yield route_attempt(core, retry, method, message, shard, writes=writes, stale=stale)
                if type(answer) is not CallFailure:
                    if slot != NO_SLOT:
                        routes.learn_leader(answer.header, retry.endpoint, stale=stale)
                    elif method is not SHARD_MAP:
                        routes.on_response(retry.endpoint)
                    return answer
                failure = answer
                _raise_if_closed(core, retry, failure, writes=writes, unknown=unknown)
                decision = decide_retry(failure, writes=writes, stamped=ticket is not None, unknown=unknown)
                if decision is RetryDecision.AMBIGUOUS:
                    retry.record_failure(failure)  # The next call must not meet the same fate.
                    raise retry.ambiguous_error(failure.error)
                if decision is RetryDecision.REFUSED:
                    raise retry.annotate(failure.error)
                unknown = unknown or (writes and not failure.definite)
                if ticket is not None and sessions is not None and decision is not RetryDecision.RETRY:
                    sessions.release(ticket)
                    if decision is RetryDecision.REOPEN_SESSION:
                        sessions.on_expired(ticket.session)
                    ticket = None
            elif not failure.retryable:
                raise retry.ambiguous_error(failure.error) if unknown else retry.annotate(failure.error)
            pause = retry.backoff(failure, at_once=retry.record_failure(failure))
            if pause is None:
                raise retry.final_error(failure, unknown=unknown)
            if pause:
                yield Pause(pause)
    finally:
        if ticket is not None:
            assert sessions is not None
            sessions.release(ticket)


def route_attempt(
    core: ClientCore,
    retry: RetryState,
    method: UnaryMethod,
    message: Any,
    shard: int,
    *,
    writes: bool,
    stale: bool = False,
) -> ClientCall:
    """Picks the endpoint that should serve `shard`, records it in `retry`, and returns the next attempt of the
    call.
    """
    retry.endpoint = core.routes.endpoint_for(shard, stale=stale, now_ns=core.clock.monotonic_ns())
    return make_attempt(core, retry, retry.endpoint, method, message, (shard,) if writes else ())


def make_attempt(
    core: ClientCore, retry: RetryState, endpoint: str, method: UnaryMethod, message: Any, written: Collection[int]
) -> ClientCall:
    """Begins an attempt of a call, and returns the request to send to `endpoint`. `written` has the shards that it
    writes to, and is empty for a read.
    """
    routes = core.routes
    seconds = retry.start_attempt(writes=bool(written))
    call = ClientCall(endpoint, method, message, seconds, routes.cluster, routes.has_other_endpoints)
    call.repeatable = not written or core.sessions is not None
    if written and call.repeatable:
        call.recheck = partial(has_same_leaders, core, {shard: routes.leaders.get(shard) for shard in written})
    return call


def stamp(message: Any, ticket: Ticket) -> None:
    """Puts a ticket on a write."""
    session, sequence = ticket
    target = message.stamp
    target.session, target.sequence, target.first_unacked = session.id, sequence, session.first_unacked


def _raise_if_closed(core: ClientCore, retry: RetryState, failure: CallFailure, *, writes: bool, unknown: bool) -> None:
    """Ends a call under which the client was closed."""
    if core.closed:
        if writes and (unknown or not failure.definite):
            raise retry.ambiguous_error(failure.error)
        raise retry.annotate(ClientClosed("the client was closed meanwhile"))


# --- What a write needs first ---------------------------------------------------------------------------------------


def refresh_shard_map(core: ClientCore, retry: RetryState) -> Flow[CallFailure | None]:
    """Fetches the shard map. Returns a failure, a definite one, only if there is no older map to go by."""
    routes = core.routes
    # Other calls go by the old map meanwhile, if there is one.
    routes.needs_refresh = routes.table is None
    answer = yield route_attempt(core, retry, SHARD_MAP, shard_map_pb2.ShardMapRequest(), NO_SHARD, writes=False)
    if core.closed:
        raise retry.annotate(ClientClosed("the client was closed meanwhile"))
    if type(answer) is not CallFailure:
        return (yield from apply_shard_map(core, retry, answer))
    answer.definite = True
    if routes.table is None:
        return answer
    retry.record_failure(answer)
    return None


def apply_shard_map(
    core: ClientCore, retry: RetryState, response: shard_map_pb2.ShardMapResponse
) -> Flow[CallFailure | None]:
    """Takes over a shard map. A failure is definite."""
    routes = core.routes
    if not response.shards:
        routes.needs_refresh = True
        none = Unavailable("the cluster has no shards yet: was it initialised, with `raftcache init`?")
        return CallFailure(none, definite=True, retryable=True)
    if not routes.cluster:
        failure = yield from _check_same_cluster(core, retry, response)
        if failure is not None:
            return failure
    try:
        routes.update_shard_map(response, retry.endpoint)
    except IdentityMismatch as error:
        routes.needs_refresh = True
        return CallFailure(error, definite=True, retryable=True, unreachable=True)
    return None


def _check_same_cluster(
    core: ClientCore, retry: RetryState, response: shard_map_pb2.ShardMapResponse
) -> Flow[CallFailure | None]:
    """At first contact: refuses endpoints that lead to different clusters, of which each client would find another by chance. Those
    that the shard map lists are known; the others are asked, and an endpoint that does not answer is ignored."""
    listed = {retry.endpoint, *(node.client_address for node in response.nodes)}
    others = [endpoint for endpoint in core.options.endpoints if endpoint not in listed]
    if not others:
        return None
    seconds = min(CLUSTER_CHECK_SECONDS, max(0.0, retry.remaining()))
    request = shard_map_pb2.ShardMapRequest()
    answers = yield ParallelCalls(
        [ClientCall(endpoint, SHARD_MAP, request, seconds, can_fail_over=True) for endpoint in others]
    )
    for endpoint, answer in zip(others, answers, strict=True):
        if type(answer) is not CallFailure and answer.cluster not in (0, response.cluster):
            error = IdentityMismatch(
                f"the endpoints lead to two clusters, {retry.endpoint} to {response.cluster} and {endpoint} to "
                f"{answer.cluster}: name those of one"
            )
            return CallFailure(error, definite=True, retryable=False)
    return None


def take_ticket(
    core: ClientCore, retry: RetryState, sessions: WriteSessions, shard: int, slot: int
) -> Generator[Step, Any, Ticket | CallFailure]:
    """A ticket of the shard's session, which is opened if there is none."""
    if shard == NO_SHARD:
        core.routes.needs_refresh = True
        nobody = Unavailable(f"no shard owns slot {slot}, as far as the shard map knows")
        return CallFailure(nobody, definite=True, retryable=True)
    while True:
        found = sessions.take(shard)
        if isinstance(found, Ticket):
            return found
        if found is None:
            failure = yield from _open_session(core, retry, sessions, shard)
            if failure is not None:
                return failure
            continue
        try:
            yield WaitFor(found, max(0.0, retry.remaining()))
        except BaseException:
            sessions.stop_waiting(shard, found)
            raise
        if retry.remaining() <= 0 or not found.is_set():
            sessions.stop_waiting(shard, found)
            full = Unavailable(
                f"the window of the session in shard {shard} was full all the time: too many writes at once"
            )
            return CallFailure(full, definite=True, retryable=True)


def _open_session(core: ClientCore, retry: RetryState, sessions: WriteSessions, shard: int) -> Flow[CallFailure | None]:
    session_id = 0
    try:
        request = kv_pb2.OpenSessionRequest(shard=shard)
        answer = yield route_attempt(core, retry, OPEN_SESSION, request, shard, writes=False)
        if type(answer) is CallFailure:
            # It may have been opened; nobody will use it.
            answer.definite = True
            return answer
        core.routes.learn_leader(answer.header, retry.endpoint, stale=False)
        session_id = answer.session
        return None
    finally:
        if session_id:
            sessions.on_opened(shard, session_id)
        else:
            sessions.on_open_failed(shard)


# --- The end ---------------------------------------------------------------------------------------------------------


def close_sessions(core: ClientCore, idle: list[WriteSession]) -> Flow[None]:
    """Closes sessions; gives up at the first failure."""
    retry = RetryState(core, CLOSE_SECONDS)
    for session in idle:
        request = kv_pb2.CloseSessionRequest(shard=session.shard, session=session.id)
        answer = yield route_attempt(core, retry, CLOSE_SESSION, request, session.shard, writes=False)
        if type(answer) is CallFailure or retry.remaining() <= 0:
            return
