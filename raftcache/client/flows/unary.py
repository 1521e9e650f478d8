"""The flows (see `steps`) that send one request: routing, session stamps, attempts and retries.

    send_with_retries ── needs a shard ───► refresh_shard_map   fetches the shard map
           │             needs a number ──► reserve_sequence    opens the session, or waits for it
           └── call ──► a response, or `decide_retry` and the next attempt

Both clients run these same flows. `calls` and `batch` have the flows that send many requests.
"""

from collections.abc import Collection, Generator
from functools import partial
from typing import Any, TypeVar, cast

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.leader_check import has_same_leaders
from raftcache.client.flows.retry import ClientCore, RetryDecision, RetryState, decide_retry, is_outcome_unknown
from raftcache.client.flows.routes import NO_SHARD
from raftcache.client.flows.sessions import ReservedSequence, WriteSession, WriteSessions
from raftcache.client.flows.steps import ClientCall, Flow, ParallelCalls, Pause, Step, WaitFor
from raftcache.client.flows.tracing import operation_name
from raftcache.client.model.errors import ClientClosed, ConditionFailed
from raftcache.client.model.ops import CLOSE_SESSION, GET, OPEN_SESSION, SHARD_MAP, Operation, UnaryMethod
from raftcache.client.model.options import check_consistency
from raftcache.errors import IdentityMismatch, Unavailable, WrongShard
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2

T = TypeVar("T")

NO_SLOT = -1
"""The slot of a request that is about no single key, and that any node serves for the whole cluster."""

CLUSTER_CHECK_SECONDS = 1.0
"""The timeout of the requests that check, at first contact, that all endpoints belong to one cluster."""
CLOSE_SECONDS = 0.5
"""The timeout for closing a client's sessions. Shards eventually drop the sessions that nobody closes."""


# --- One operation --------------------------------------------------------------------------------------------------


def run_operation(
    core: ClientCore, operation: Operation[T], timeout: float | None, consistency: str | None = None
) -> Flow[T]:
    """Sends one operation with retries, and returns its result. It modifies the operation's message, so no other call
    may share the operation.
    """
    kind, message = operation.kind, operation.message
    stale = False
    if not kind.writes:
        stale = allows_stale(core, consistency) or (kind is GET and message.max_age_ms > 0)
        if stale:
            message.consistency = types_pb2.CONSISTENCY_STALE
    retry = RetryState(core, timeout)
    cache = core.cache if kind is GET else None
    if cache is not None and (cached := cache.lookup(message.key)) is not False:
        return cast(T, cached)
    response = yield from send_with_retries(
        core, retry, kind.method, message, operation.slot, writes=kind.writes, stale=stale
    )
    if cache is not None:
        cache.on_miss(message.key)
    try:
        return operation.parse_result(response)
    except ConditionFailed as error:
        retry.annotate(error)
        raise


def allows_stale(core: ClientCore, consistency: str | None) -> bool:
    """Returns whether `consistency` allows a stale read; None means the client's default. Raises: `ConfigError` for a
    bad value.
    """
    if consistency is None:
        return core.options.consistency == "stale"
    check_consistency(consistency)
    return consistency == "stale"


def send_with_retries(
    core: ClientCore, retry: RetryState, method: UnaryMethod, message: Any, slot: int, *, writes: bool, stale: bool
) -> Flow[Any]:
    """Sends one request to the shard of `slot`, retries it until the deadline, and returns the response. A write uses a
    session if the client has them, and a `stale` read may go to any replica.

    Raises: `AmbiguousResult` if a write may have been applied; `DeadlineExceeded`; the node's error if no retry can
    help.
    """
    flow = _send_attempts(core, retry, method, message, slot, writes=writes, stale=stale)
    return _in_span(core, retry, method, flow) if core.tracer.is_active() else flow


def _in_span(core: ClientCore, retry: RetryState, method: UnaryMethod, flow: Flow[T]) -> Flow[T]:
    """Runs `flow`, which sends one request of `method` with retries, in an OpenTelemetry span, and returns its result."""
    span = core.tracer.start(operation_name([method]))
    try:
        with span.as_current():
            return (yield from flow)
    finally:
        span.end(retry.endpoint, attempts=retry.attempts)


def _send_attempts(
    core: ClientCore, retry: RetryState, method: UnaryMethod, message: Any, slot: int, *, writes: bool, stale: bool
) -> Flow[Any]:
    """Runs the retry loop of `send_with_retries`, and raises the same errors."""
    routes = core.routes
    # A request that names only a lease has no namespace.
    of_key = hasattr(message, "namespace")
    if of_key and core.options.namespace:
        message.namespace = core.options.namespace
    sessions = core.sessions if writes else None
    unknown = False
    reserved: ReservedSequence | None = None
    try:
        while True:
            if routes.needs_refresh and _needs_shard_map(core, method, slot, sessions):
                failure = yield from refresh_shard_map(core, retry)
                if failure is not None:
                    yield from _back_off_unsent(retry, failure, unknown=unknown)
                    continue
            shard = retry.shard = routes.shard_of(slot, of_key=of_key)
            if sessions is not None:
                found = reserved or (yield from reserve_sequence(core, retry, sessions, shard, slot))
                if isinstance(found, CallFailure):
                    yield from _back_off_unsent(retry, found, unknown=unknown)
                    continue
                reserved = found
                stamp(message, reserved)
            retry.attempts += 1
            outcome = yield route_attempt(core, retry, method, message, shard, writes=writes, stale=stale)
            if type(outcome) is not CallFailure:
                if slot != NO_SLOT:
                    routes.learn_leader(outcome.header, retry.endpoint, stale=stale)
                elif method is not SHARD_MAP:
                    routes.on_response(retry.endpoint)
                return outcome
            decision = _decide_or_raise(core, retry, outcome, writes=writes, unknown=unknown)
            unknown = is_outcome_unknown(decision, outcome, writes=writes, unknown=unknown)
            if reserved is not None and decision is not RetryDecision.RETRY:
                assert sessions is not None
                sessions.release(reserved)
                if decision is RetryDecision.REOPEN_SESSION:
                    sessions.on_expired(reserved.session)
                reserved = None
            yield from _back_off(retry, outcome, unknown=unknown)
    finally:
        if reserved is not None:
            assert sessions is not None
            sessions.release(reserved)


def _needs_shard_map(core: ClientCore, method: UnaryMethod, slot: int, sessions: WriteSessions | None) -> bool:
    """Returns whether a request waits for a current shard map. It does if it needs its slot's shard, for a session in
    `sessions` or for direct routing. The map also gives the cluster id, which every request but the first must carry.
    """
    by_slot = slot != NO_SLOT and (sessions is not None or core.options.routing == "direct")
    return by_slot or not (core.routes.cluster or method is SHARD_MAP)


def _decide_or_raise(
    core: ClientCore, retry: RetryState, failure: CallFailure, *, writes: bool, unknown: bool
) -> RetryDecision:
    """Returns how a request is retried after the attempt that ended with `failure`. `unknown` says that an earlier
    attempt may have been applied.

    Raises: if it is not retried, `AmbiguousResult` for a write that may have been applied, and otherwise `ClientClosed`
    or the node's error.
    """
    core.authorization.on_failure(failure, retry.authorization)
    if core.closed:
        if writes and (unknown or not failure.definite):
            raise retry.ambiguous_error(failure.error)
        raise retry.annotate(ClientClosed("the client was closed during the call"))
    decision = decide_retry(failure, writes=writes, stamped=core.sessions is not None, unknown=unknown)
    if decision is RetryDecision.AMBIGUOUS:
        retry.record_failure(failure)  # So that the next call avoids this endpoint.
        raise retry.ambiguous_error(failure.error)
    if decision is RetryDecision.REFUSED:
        raise retry.annotate(failure.error)
    return decision


def _back_off_unsent(retry: RetryState, failure: CallFailure, *, unknown: bool) -> Flow[None]:
    """Is `_back_off` for an attempt that was not sent, because it got no shard map or no sequence number. It also ends
    the call if no retry can help.
    """
    if not failure.retryable:
        raise retry.ambiguous_error(failure.error) if unknown else retry.annotate(failure.error)
    yield from _back_off(retry, failure, unknown=unknown)


def _back_off(retry: RetryState, failure: CallFailure, *, unknown: bool) -> Flow[None]:
    """Records `failure`, and waits until the next attempt is due. Raises: the call's final error if `retry` gives up."""
    pause = retry.backoff(failure, at_once=retry.record_failure(failure))
    if pause is None:
        raise retry.final_error(failure, unknown=unknown)
    if pause:
        yield Pause(pause)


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
    """Picks the endpoint for `shard`, records it in `retry`, and returns the `ClientCall` of the next attempt."""
    retry.endpoint = core.routes.endpoint_for(shard, stale=stale, now_ns=core.clock.monotonic_ns())
    return make_attempt(core, retry, method, message, (shard,) if writes else (), read_only=not writes)


def make_attempt(
    core: ClientCore, retry: RetryState, method: UnaryMethod, message: Any, shards: Collection[int], *, read_only: bool
) -> ClientCall:
    """Begins an attempt and returns its call to `retry.endpoint`. It gets all the remaining time while `shards` keep their
    leaders. Without any, it gets at most `ATTEMPT_SECONDS_MAX`.
    """
    routes = core.routes
    seconds = retry.start_attempt(is_capped=not shards)
    call = ClientCall(retry.endpoint, method, message, seconds, routes.cluster, routes.has_other_endpoints)
    call.authorization = retry.authorization = core.authorization.current()
    call.read_only = read_only
    call.repeatable = read_only or core.sessions is not None
    if shards and call.repeatable:
        call.recheck = partial(has_same_leaders, core, {shard: routes.leaders.get(shard) for shard in shards})
    return call


def stamp(message: Any, reserved: ReservedSequence) -> None:
    session, sequence = reserved
    target = message.stamp
    target.session, target.sequence, target.first_unacked = session.id, sequence, session.first_unacked


# --- Shard map and session --------------------------------------------------------------------------------------------


def refresh_shard_map(core: ClientCore, retry: RetryState) -> Flow[CallFailure | None]:
    """Fetches and stores the shard map. Returns None if the caller can now send its request, and otherwise the failure.
    A failed fetch is ignored if the client has an older map.
    """
    routes = core.routes
    # Other calls use the old map meanwhile, if there is one.
    routes.needs_refresh = routes.table is None
    request = shard_map_pb2.ShardMapRequest(namespace=core.options.namespace)
    retry.endpoint = routes.endpoint_for_map(core.clock.monotonic_ns())
    outcome = yield make_attempt(core, retry, SHARD_MAP, request, (), read_only=True)
    if core.closed:
        # Not raised: only the caller knows whether an earlier attempt of its write may have been applied.
        return CallFailure(ClientClosed("the client was closed during the call"), definite=True, retryable=False)
    if type(outcome) is not CallFailure:
        return (yield from apply_shard_map(core, retry, outcome))
    outcome.definite = True
    core.authorization.on_failure(outcome, retry.authorization)
    if routes.table is None:
        return outcome
    retry.record_failure(outcome)
    return None


def apply_shard_map(
    core: ClientCore, retry: RetryState, response: shard_map_pb2.ShardMapResponse
) -> Flow[CallFailure | None]:
    """Stores a received shard map. Returns a failure if the cluster has no shards yet or is the wrong one."""
    routes = core.routes
    if not response.shards:
        routes.needs_refresh = True
        none = Unavailable("the cluster has no shards yet: has it been initialized with `raftcache init`?")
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
    if core.sessions is not None and routes.table is not None:
        core.sessions.keep_only(routes.table.replicas)
    return None


def _check_same_cluster(
    core: ClientCore, retry: RetryState, response: shard_map_pb2.ShardMapResponse
) -> Flow[CallFailure | None]:
    """Checks at first contact that all configured endpoints belong to the cluster of the shard map `response`. Returns
    a failure if one does not, because each client would then pick a cluster by chance.

    It queries only the endpoints that the map does not list, and ignores those that do not respond.
    """
    listed = {retry.endpoint, *(node.client_address for node in response.nodes)}
    others = [endpoint for endpoint in core.options.endpoints if endpoint not in listed]
    if not others:
        return None
    seconds = min(CLUSTER_CHECK_SECONDS, max(0.0, retry.remaining()))
    request = shard_map_pb2.ShardMapRequest()
    outcomes = yield ParallelCalls(
        [
            ClientCall(endpoint, SHARD_MAP, request, seconds, can_fail_over=True, authorization=retry.authorization)
            for endpoint in others
        ]
    )
    for endpoint, outcome in zip(others, outcomes, strict=True):
        if type(outcome) is not CallFailure and outcome.cluster not in (0, response.cluster):
            error = IdentityMismatch(
                f"the endpoints belong to two clusters, {retry.endpoint} to {response.cluster} and {endpoint} to "
                f"{outcome.cluster}: configure the endpoints of only one cluster"
            )
            return CallFailure(error, definite=True, retryable=False)
    return None


def reserve_sequence(
    core: ClientCore, retry: RetryState, sessions: WriteSessions, shard: int, slot: int
) -> Generator[Step, Any, ReservedSequence | CallFailure]:
    """Reserves a sequence number in the session with `shard`. It opens the session if there is none, and waits while
    the session has too many writes in flight. If it returns a failure, the write has not been sent.
    """
    if shard == NO_SHARD:
        core.routes.needs_refresh = True
        nobody = Unavailable(f"no shard owns slot {slot} in the client's shard map")
        return CallFailure(nobody, definite=True, retryable=True)
    while True:
        if not core.routes.lists(shard):
            split = WrongShard(f"shard {shard} was split while the write waited for its session")
            return CallFailure(split, definite=True, retryable=True)
        found = sessions.take(shard)
        if isinstance(found, ReservedSequence):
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
            full = Unavailable(f"too many writes are in flight in this client's session with shard {shard}")
            return CallFailure(full, definite=True, retryable=True)


def _open_session(core: ClientCore, retry: RetryState, sessions: WriteSessions, shard: int) -> Flow[CallFailure | None]:
    """Opens a session with `shard` and registers it in `sessions`. Returns the failure, if any."""
    session_id = 0
    try:
        request = kv_pb2.OpenSessionRequest(shard=shard)
        outcome = yield route_attempt(core, retry, OPEN_SESSION, request, shard, writes=False)
        if type(outcome) is CallFailure:
            # The session may have been opened, but nobody will use it.
            outcome.definite = True
            core.authorization.on_failure(outcome, retry.authorization)
            return outcome
        core.routes.learn_leader(outcome.header, retry.endpoint, stale=False)
        session_id = outcome.session
        return None
    finally:
        if session_id:
            sessions.on_opened(shard, session_id)
        else:
            sessions.on_open_failed(shard)


# --- Closing ----------------------------------------------------------------------------------------------------------


def close_sessions(core: ClientCore, idle: list[WriteSession]) -> Flow[None]:
    """Closes the `idle` sessions, and skips shards that were removed after a split. It stops at the first failure,
    because shards eventually drop such sessions anyway.
    """
    retry = RetryState(core, CLOSE_SECONDS)
    for session in idle:
        request = kv_pb2.CloseSessionRequest(shard=session.shard, session=session.id)
        outcome = yield route_attempt(core, retry, CLOSE_SESSION, request, session.shard, writes=False)
        if (type(outcome) is CallFailure and outcome.reason != WrongShard.reason) or retry.remaining() <= 0:
            return
