"""What a call does after each kind of failure: routing, stamps, pauses and deadlines, without a network."""

from collections.abc import Callable
from contextlib import suppress

import pytest

from raftcache.client.flows import calls, unary
from raftcache.client.flows.failure import CallFailure, attempt_timed_out, failure_from_detail, never_sent
from raftcache.client.flows.retry import ATTEMPT_SECONDS_MAX, BACKOFF_SECONDS_MAX, RetryDecision, decide_retry
from raftcache.client.flows.sessions import WINDOW, ReservedSequence
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model import ops
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, ConditionFailed, DeadlineExceeded
from raftcache.client.model.results import Entry, PutResult
from raftcache.errors import (
    BatchTooLarge,
    Corruption,
    DeadlineExpired,
    IdentityMismatch,
    InvalidRequest,
    KeyTooLong,
    NamespaceChanged,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    RaftCacheError,
    SessionExpired,
    SessionWindow,
    StorageFull,
    Unavailable,
    WrongShard,
    error_classes,
)
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2
from tests.framework.client.scripted_driver import Scripted, get_response, header, lost, put_response, refused, table

KEY1 = next(f"k{i}" for i in range(100) if slot_of(f"k{i}".encode()) < 8192)
KEY2 = next(f"k{i}" for i in range(100) if slot_of(f"k{i}".encode()) >= 8192)
"""In shard 1, and in shard 2, of a map of two."""


def get(
    script: Scripted, key: str = KEY1, *, timeout: float | None = None, consistency: str | None = None
) -> Entry | None:
    return script.run(unary.run_operation(script.core, ops.get(key), timeout, consistency))


def put(script: Scripted, key: str = KEY1, *, timeout: float | None = None) -> PutResult:
    return script.run(unary.run_operation(script.core, ops.put(key, b"v"), timeout))


def error_detail(error: RaftCacheError) -> types_pb2.ErrorDetail:
    """As a node sends it."""
    return types_pb2.ErrorDetail(
        reason=error.reason, message=error.message, definite=error.definite, retryable=error.retryable
    )


def not_leader(hint: str = "") -> CallFailure:
    metadata = {"shard": "1"} | ({"leader_address": hint} if hint else {})
    return refused(NotLeader("not here", metadata=metadata), retry_after=0.02)


# --- Routing --------------------------------------------------------------------------------------------------------


def test_a_request_goes_to_the_leader_of_its_shard() -> None:
    """The shard map is fetched once, and each request goes to the leader of its key's shard."""
    script = Scripted(get_response(), get_response(shard=2))
    get(script, KEY1)
    get(script, KEY2)
    assert ["a:1", "b:1"] == script.endpoints
    assert 1 == script.maps


def test_a_leader_hint_is_followed_at_once() -> None:
    """The client follows a leader hint without backoff, and remembers it."""
    script = Scripted(not_leader(hint="c:1"), get_response(), get_response())
    get(script)
    get(script)
    assert ["a:1", "c:1", "c:1"] == script.endpoints
    assert [] == script.pauses


def test_circular_leader_hints_cause_backoff() -> None:
    """Only the first hint is followed without backoff, because two nodes may each think that the other leads."""
    script = Scripted(not_leader("b:1"), not_leader("a:1"), not_leader("b:1"), get_response())
    get(script)
    assert ["a:1", "b:1", "a:1", "b:1"] == script.endpoints
    assert 2 == len(script.pauses)


def test_a_node_without_a_hint_is_not_taken_for_the_leader_any_more() -> None:
    """After a refusal without a hint, the next attempt goes to another replica, which may know the leader."""
    script = Scripted(not_leader(), not_leader(), get_response())
    get(script)
    assert 2 == len(script.pauses)
    assert "a:1" not in script.core.routes.leaders.values()


def test_a_wrong_shard_leads_to_a_newer_map() -> None:
    """The map is fetched again, and the request goes to the shard that owns the slot now."""
    script = Scripted(refused(WrongShard("moved")), put_response(shard=2))

    def moved(_: object) -> object:
        return table(1) if script.maps == 1 else table(2, leaders=("c:1",))

    script.table = moved
    put(script)
    assert 2 == script.maps
    assert ["a:1", "c:1"] == script.endpoints
    assert [] == script.pauses


def test_a_write_that_moves_to_another_shard_takes_that_shards_session() -> None:
    """A write that moves to another shard gets a stamp of that shard's session, since stamps are valid in one shard only."""
    script = Scripted(refused(WrongShard("moved")), put_response(shard=2))
    script.table = lambda _: table(1, ("a:1", "b:1")) if script.maps == 1 else table(2, ("a:1", "b:1", "c:1", "c:1"))
    key = next(f"k{i}" for i in range(1000) if 4096 <= slot_of(f"k{i}".encode()) < 8192)
    put(script, key)
    assert [(100, 1, 1), (101, 1, 1)] == script.stamps
    sessions = script.core.sessions
    assert sessions is not None
    assert {1, 2} == {session.shard for session in sessions.idle()}, "both sequence numbers were given back"


def test_the_hint_of_a_response_is_where_the_next_request_goes() -> None:
    """After a forwarded request, the next one goes to the leader that the response names."""
    answer = get_response()
    answer.header.leader_address = "c:1"
    answer.header.epoch = 1
    script = Scripted(answer, get_response())
    get(script)
    get(script)
    assert ["a:1", "c:1"] == script.endpoints


def test_a_hint_of_a_newer_map_has_it_fetched() -> None:
    """A response that mentions a newer shard map makes the client fetch it, without waiting for a refusal."""
    answer = get_response()
    answer.header.CopyFrom(header(leader="c:1", epoch=9))
    script = Scripted(answer, get_response())
    get(script)
    get(script)
    assert 2 == script.maps


def test_a_node_that_does_not_respond_is_avoided_for_a_while() -> None:
    """A node that does not respond is avoided for a second, and then tried again."""
    script = Scripted(lost(OutcomeUnknown("broken")), get_response(), get_response(), get_response())
    get(script)
    script.core.routes.leaders[1] = "a:1"
    get(script)
    assert "a:1" == script.endpoints[0]
    assert "a:1" not in script.endpoints[1:3]
    script.clock.advance_ms(1_500)
    script.core.routes.leaders[1] = "a:1"
    get(script)
    assert "a:1" == script.endpoints[3]


@pytest.mark.parametrize("stale", [False, True])
def test_one_call_finds_out_whether_a_node_responds_again(stale: bool) -> None:
    """Only one call probes a node that was unresponsive, so that not all calls hang on it."""
    script = Scripted()
    routes, second = script.core.routes, 1_000_000_000
    routes.update_shard_map(table(), "b:1")
    routes.learn_leader(header(), "c:1", stale=True)
    routes.learn_leader(header(), "a:1", stale=False)
    routes.on_unreachable("a:1", second)

    def asked(now_ns: int) -> int:
        return [routes.endpoint_for(1, stale=stale, now_ns=now_ns) for _ in range(50)].count("a:1")

    assert [0, 1, 0, 1] == [asked(second * tenths // 10) for tenths in (15, 25, 30, 40)]
    routes.learn_leader(header(), "a:1", stale=False)
    assert asked(second * 4) > 1


def test_when_no_node_responds_all_are_asked_in_turn() -> None:
    """If no node responds, a call keeps trying each of them until its deadline."""
    never = [refused_connection() for _ in range(40)]
    script = Scripted(*never, sessions=False)
    with pytest.raises(DeadlineExceeded) as raised:
        put(script, timeout=2.0)
    assert {"a:1", "b:1", "c:1"} == set(script.endpoints)
    assert raised.value.definite
    assert raised.value.attempts > 5
    assert 1.0 <= raised.value.elapsed <= 2.0


def refused_connection() -> CallFailure:
    return CallFailure(Unavailable("cannot connect"), definite=True, retryable=True, unreachable=True)


def test_in_gateway_mode_everything_goes_to_one_endpoint() -> None:
    """In gateway mode all requests go to one endpoint, since node addresses may be unreachable behind a load balancer."""
    script = Scripted(get_response(), get_response(shard=2), put_response(), routing="gateway")
    get(script, KEY1)
    get(script, KEY2)
    put(script)
    assert 1 == len(set(script.endpoints))


def test_gateway_mode_without_sessions_fetches_one_map() -> None:
    """In gateway mode without sessions the shard map is fetched once, to learn the cluster id."""
    script = Scripted(put_response(), put_response(), routing="gateway", sessions=False)
    put(script)
    put(script)
    assert 1 == script.maps
    assert ["7", "7"] == [call.cluster for call in script.calls]


def test_a_stale_read_asks_any_replica() -> None:
    """A stale read goes to any replica, so it works without a leader."""
    script = Scripted(*[get_response() for _ in range(30)])
    for _ in range(30):
        get(script, consistency="stale")
    assert {"a:1", "b:1", "c:1"} == set(script.endpoints)
    assert types_pb2.CONSISTENCY_STALE == script.calls[0].message.consistency
    assert "a:1" == script.core.routes.leaders[1], "a response to a stale read does not say who leads"


def test_a_cluster_without_shards_is_not_there_yet() -> None:
    """A call waits for a cluster that is not initialised yet, and reports that at its deadline."""
    script = Scripted()
    script.table = shard_map_pb2.ShardMapResponse(epoch=0)
    with pytest.raises(DeadlineExceeded, match="raftcache init") as raised:
        get(script)
    assert isinstance(raised.value.__cause__, Unavailable)


def test_an_address_that_now_belongs_to_another_cluster_is_avoided() -> None:
    """When a node of another cluster refuses a request, the client tries the others at once and avoids that address."""
    stranger = failure_from_detail(error_detail(IdentityMismatch("meant for 7, and this is 8")))
    script = Scripted(put_response(), stranger, put_response(), put_response())
    for _ in range(3):
        put(script)
    assert ["a:1", "a:1"] == script.endpoints[:2]
    assert "a:1" not in script.endpoints[2:]
    assert [] == script.pauses
    assert {"7"} == {call.cluster for call in script.calls}


def test_a_map_of_another_cluster_is_not_believed() -> None:
    """A shard map of another cluster is rejected, even if its node does not check the request's cluster id."""
    script = Scripted(get_response(), refused(WrongShard("moved")), get_response())
    get(script)
    script.table = lambda call: table(cluster=8 if call.endpoint == "a:1" else 7)
    get(script)
    assert "a:1" == script.endpoints[1] != script.endpoints[2]
    assert 3 == script.maps, "the next node is asked for the one that was due"


def test_a_client_whose_cluster_is_gone_is_told_so() -> None:
    """If all addresses lead to another cluster, the client raises and sends it no keys."""
    stranger = failure_from_detail(error_detail(IdentityMismatch("meant for 7, and this is 8")))
    script = Scripted(put_response(), *[stranger] * 40)
    put(script)
    with pytest.raises(IdentityMismatch, match="create a new client") as raised:
        put(script, timeout=1.0)
    assert raised.value.definite


def test_one_foreign_node_does_not_end_the_retries() -> None:
    """The client keeps retrying if one address leads to another cluster and its own nodes are merely down."""
    stranger = failure_from_detail(error_detail(IdentityMismatch("meant for 7, and this is 8")))
    script = Scripted(put_response(), *[lambda call: stranger if call.endpoint == "a:1" else refused_connection()] * 40)
    put(script)
    with pytest.raises(DeadlineExceeded, match="a:1: meant for 7"):
        put(script, timeout=1.0)


def test_endpoints_of_two_clusters_are_noticed_at_first_contact() -> None:
    """Endpoints of two clusters raise at first contact; endpoints that the shard map lists are not checked."""
    script = Scripted(get_response(), endpoints=("a:1", "b:1", "x:1", "y:1", "z:1"))
    clusters = {"x:1": lost(OutcomeUnknown("broken")), "y:1": table(cluster=0), "z:1": table(cluster=8)}
    asked: list[str] = []

    def answer(call: ClientCall) -> object:
        asked.append(call.endpoint)
        return clusters.get(call.endpoint, table())

    script.table = answer
    script.core.routes._default_index = 0
    with pytest.raises(IdentityMismatch, match=r"a:1 to 7 and z:1 to 8"):
        get(script)
    assert ["a:1", "x:1", "y:1", "z:1"] == asked
    with pytest.raises(IdentityMismatch):
        get(script)
    clusters["z:1"] = table()
    get(script)


def test_unreachable_advertised_addresses_are_abandoned() -> None:
    """After one failed attempt at an advertised address, the client uses the endpoint that responded."""
    script = Scripted(refused_connection(), *[put_response() for _ in range(3)], endpoints=("x:1", "y:1"))
    for _ in range(3):
        put(script)
    first, *others = script.endpoints
    assert ("a:1", 1) == (first, len(set(others)))
    assert others[0] in ("x:1", "y:1")
    assert script.calls[0].can_fail_over


def test_attempts_without_time_to_connect_do_not_hide_the_cause() -> None:
    """The error names the real cause although the last attempt had too little time left to connect."""
    script = Scripted()
    first = {endpoint: never_sent(endpoint, "refused") for endpoint in ("a:1", "b:1", "c:1")}
    script.table = lambda call: first.pop(call.endpoint, attempt_timed_out(call.endpoint, sent=False))
    with pytest.raises(DeadlineExceeded) as raised:
        get(script, timeout=0.9)
    assert 3 == str(raised.value).count("refused")


def test_each_endpoint_says_why_it_failed() -> None:
    """The error lists the failure of each endpoint, not only of the last one tried."""
    script = Scripted()
    script.table = lambda call: never_sent(call.endpoint, f"trouble of {call.endpoint[0]}")
    with pytest.raises(DeadlineExceeded) as raised:
        get(script, timeout=2.0)
    for name in "abc":
        assert 1 == str(raised.value).count(f"cannot connect: {name}:1: trouble of {name}")


# --- Retries of reads -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "failure",
    [
        refused(Unavailable("no leader"), retry_after=0.2),
        refused(Overloaded("full"), retry_after=0.1),
        lost(OutcomeUnknown("broken")),
        lost(Corruption("damage")),
        CallFailure(DeadlineExpired("late"), definite=True, retryable=True),
    ],
)
def test_a_read_is_retried_after_every_transient_error(failure: CallFailure) -> None:
    """A read has no effect, so that it may always be sent again."""
    script = Scripted(failure, failure, get_response())
    assert get(script) is not None
    assert 3 == len(script.calls)


@pytest.mark.parametrize("error", [InvalidRequest("no"), KeyTooLong("no"), PermissionDenied("no")])
def test_a_permanent_error_is_not_retried(error: RaftCacheError) -> None:
    """A permanent error is raised as the server sent it, with the details of the call added."""
    script = Scripted(refused(error))
    with pytest.raises(type(error)) as raised:
        get(script)
    assert ("a:1", 1, 1) == (raised.value.node, raised.value.attempts, raised.value.shard)


def test_backoff_grows_with_jitter_and_stays_bounded() -> None:
    """Backoff grows from 10 to 500 ms with jitter, so clients that failed together do not retry together."""
    script = Scripted(*[refused(Unavailable("no leader")) for _ in range(60)], get_response())
    get(script, timeout=60)
    assert max(script.pauses) <= BACKOFF_SECONDS_MAX
    assert script.pauses[0] <= 0.01
    assert max(script.pauses) > 0.2
    assert len(set(script.pauses)) == len(script.pauses)


def test_the_servers_advice_is_a_lower_bound() -> None:
    """The client waits at least as long as the server's RetryInfo says."""
    script = Scripted(refused(Overloaded("full"), retry_after=0.1), get_response())
    get(script)
    assert script.pauses[0] >= 0.1


def test_advice_beyond_the_deadline_ends_the_call_at_once() -> None:
    """A call fails at once if the server's retry delay, as for a full disk, ends after the deadline."""
    script = Scripted(refused(StorageFull("full"), retry_after=5.0))
    with pytest.raises(StorageFull) as raised:
        put(script, timeout=4.0)
    assert [] == script.pauses
    assert 1 == raised.value.attempts


def test_a_silent_node_does_not_use_up_the_callers_time() -> None:
    """One attempt of a retryable request gets only a part of the call's timeout."""
    script = Scripted(lost(OutcomeUnknown("silence"), timed_out=True), get_response())
    get(script, timeout=5.0)
    assert ATTEMPT_SECONDS_MAX == script.calls[0].timeout
    assert script.calls[1].timeout == ATTEMPT_SECONDS_MAX
    assert "a:1" == script.endpoints[0] != script.endpoints[1]


def test_a_very_short_timeout_does_not_mark_the_node() -> None:
    """A timeout after 20 ms does not make the client avoid the node."""
    script = Scripted(lost(OutcomeUnknown("silence"), timed_out=True), get_response())
    with pytest.raises(DeadlineExceeded):
        get(script, timeout=0.02)
    get(script)
    assert ["a:1", "a:1"] == script.endpoints


@pytest.mark.parametrize("kind", ["get", "put", "put without a session", "batch without a session"])
def test_short_timeouts_add_up_until_the_endpoint_is_left(kind: str) -> None:
    """Four calls of half a second that time out in a row count like one attempt of two seconds."""
    script = Scripted(*[attempt_timed_out("a:1", sent=True)] * 5, sessions="without" not in kind)
    for _ in range(5):
        with suppress(DeadlineExceeded, AmbiguousResult):
            if kind.startswith("batch"):
                script.run(calls.batch(script.core, [ops.put(KEY1, b"v")], return_exceptions=True, timeout=0.5))
            else:
                (get if kind == "get" else put)(script, timeout=0.5)
    assert ["a:1"] * 4 == script.endpoints[:4]
    assert "a:1" != script.endpoints[4]


def test_a_response_between_short_timeouts_keeps_the_endpoint() -> None:
    """A node that is slow now and then is not avoided."""
    script = Scripted(*[attempt_timed_out("a:1", sent=True), get_response()] * 6)
    for _ in range(6):
        with pytest.raises(DeadlineExceeded):
            get(script, timeout=0.5)
        get(script)
    assert {"a:1"} == set(script.endpoints)


@pytest.mark.parametrize(("leader", "waits"), [("a:1", True), ("c:1", False), ("", False)])
def test_a_slow_write_waits_as_long_as_its_leader_stays(leader: str, waits: bool) -> None:
    """A slow write is abandoned only when a check, shared by all slow writes, finds another leader or none."""
    script = Scripted(put_response(), put_response())
    for _ in range(2):
        put(script, timeout=30.0)
    assert [30.0, 30.0] == [call.timeout for call in script.calls]
    script.table, script.maps = table(leaders=(leader, "b:1")), 0
    assert [waits, waits] == [script.run(call.recheck(call)) for call in script.calls if call.recheck]
    assert 1 == script.maps


@pytest.mark.parametrize("operation", [get, put])
def test_a_request_that_was_refused_for_its_cost_is_sent_nowhere_else(operation: Callable[[Scripted], object]) -> None:
    """Every other leader would do the same work and refuse it as well."""
    script = Scripted(failure_from_detail(error_detail(BatchTooLarge("it needs too much memory"))))
    with pytest.raises(BatchTooLarge):
        operation(script)
    assert ["a:1"] == script.endpoints


# --- Retries of writes ----------------------------------------------------------------------------------------------


def test_an_ambiguous_write_reports_its_cause() -> None:
    """The error of an ambiguous write names the cause, also if another endpoint refused the write before."""
    script = Scripted(refused_connection(), lost(OutcomeUnknown("the answer was lost")), sessions=False)
    with pytest.raises(AmbiguousResult, match=r"a:1: cannot connect; .*: the answer was lost"):
        put(script)


def test_a_lost_write_is_repeated_with_the_same_stamp() -> None:
    """A lost write is retried with the same stamp, so the shard applies it once."""
    script = Scripted(lost(OutcomeUnknown("broken")), lost(OutcomeUnknown("silence"), timed_out=True), put_response())
    put(script)
    assert [(100, 1, 1)] * 3 == script.stamps


def test_writes_are_numbered_and_acknowledged() -> None:
    """Each write has a sequence number and acknowledges the responses to earlier writes."""
    script = Scripted(put_response(), put_response(), put_response())
    for _ in range(3):
        put(script)
    assert [(100, 1, 1), (100, 2, 2), (100, 3, 3)] == script.stamps


def test_a_session_that_is_gone_at_the_first_attempt_is_replaced() -> None:
    """A write whose first attempt finds its session expired was not applied, so it is retried in a new session."""
    expired = CallFailure(SessionExpired("gone"), definite=True, retryable=False)
    script = Scripted(put_response(), expired, put_response())
    put(script)
    put(script)
    assert [(100, 1, 1), (100, 2, 2), (101, 1, 1)] == script.stamps


def test_a_session_that_is_gone_after_a_lost_attempt_is_ambiguous() -> None:
    """The first attempt may have been applied, and its response forgotten with the session."""
    expired = CallFailure(SessionExpired("gone"), definite=True, retryable=False)
    script = Scripted(lost(OutcomeUnknown("broken")), expired)
    with pytest.raises(AmbiguousResult) as raised:
        put(script)
    assert (1, 2, False) == (raised.value.shard, raised.value.attempts, raised.value.definite)
    assert isinstance(raised.value.__cause__, SessionExpired)


def test_a_session_that_is_gone_after_refusals_alone_is_replaced() -> None:
    """A write whose earlier attempts were all refused is retried in a new session, since no attempt was lost."""
    expired = CallFailure(SessionExpired("gone"), definite=True, retryable=False)
    script = Scripted(not_leader("b:1"), expired, put_response())
    put(script)
    assert [(100, 1, 1), (100, 1, 1), (101, 1, 1)] == script.stamps


def test_a_full_window_of_the_shard_is_waited_for() -> None:
    """A write waits if the shard's window is full, since `limits.session_window` may be lower than the client assumes."""
    window = CallFailure(SessionWindow("full"), definite=True, retryable=True)
    script = Scripted(window, put_response())
    put(script)
    assert [(100, 1, 1)] * 2 == script.stamps
    assert 1 == len(script.pauses)


def test_without_a_session_a_lost_write_is_ambiguous_at_once() -> None:
    """A lost write without a session is not retried, because it could be applied twice."""
    script = Scripted(lost(OutcomeUnknown("broken")), sessions=False)
    with pytest.raises(AmbiguousResult) as raised:
        put(script)
    assert 1 == len(script.calls)
    assert isinstance(raised.value, RaftCacheError)
    assert ("a:1", 1, 1) == (raised.value.node, raised.value.shard, raised.value.attempts)


def test_without_a_session_a_refused_write_is_repeated() -> None:
    """A definite refusal is safe to repeat, session or not."""
    script = Scripted(refused_connection(), not_leader("c:1"), put_response(), sessions=False)
    put(script)
    assert 3 == len(script.calls)


def test_without_a_session_a_write_has_all_the_time_there_is() -> None:
    """An attempt of a write without a session gets the whole timeout, since aborting it would make its outcome unknown."""
    script = Scripted(put_response(), sessions=False)
    put(script, timeout=5.0)
    assert script.calls[0].timeout > 4.9


def test_a_write_that_got_no_response_is_ambiguous_at_the_deadline() -> None:
    """A write without a response at its deadline is ambiguous, because it may have been applied or may still be."""
    script = Scripted(*[lost(OutcomeUnknown("silence"), timed_out=True) for _ in range(9)])
    with pytest.raises(AmbiguousResult) as raised:
        put(script, timeout=5.0)
    assert raised.value.elapsed >= 4.5


def test_a_write_whose_last_attempts_were_refused_stays_ambiguous() -> None:
    """A refusal speaks for its own attempt, not for the lost one before it."""
    script = Scripted(lost(OutcomeUnknown("broken")), *[refused(Unavailable("no leader"), 0.2) for _ in range(60)])
    with pytest.raises(AmbiguousResult):
        put(script)


def test_a_read_that_got_no_response_exceeded_its_deadline() -> None:
    """A read without a response at its deadline fails with a definite error."""
    script = Scripted(*[lost(OutcomeUnknown("silence"), timed_out=True) for _ in range(9)])
    with pytest.raises(DeadlineExceeded) as raised:
        get(script, timeout=5.0)
    assert raised.value.definite


def test_a_timeout_of_zero_expires_before_anything_is_sent() -> None:
    """A deadline of zero is one that has passed."""
    script = Scripted()
    with pytest.raises(DeadlineExceeded):
        put(script, timeout=0)
    assert [] == script.calls


def test_the_state_machines_refusal_settles_a_lost_attempt() -> None:
    """A refusal by the state machine settles a lost attempt, because the session returns the first attempt's reply."""
    invalid = refused(InvalidRequest("not a number"))
    script = Scripted(lost(OutcomeUnknown("broken")), invalid)
    with pytest.raises(InvalidRequest):
        put(script)


def test_another_refusal_does_not_settle_a_lost_attempt() -> None:
    """A limit may be lower on the node that is asked second."""
    script = Scripted(lost(OutcomeUnknown("broken")), refused(KeyTooLong("no")))
    with pytest.raises(AmbiguousResult):
        put(script)


def test_an_internal_error_is_raised_and_not_retried() -> None:
    """INTERNAL is not retried, because it is not transient and its effect is unknown."""
    bug = CallFailure(RaftCacheError("bug"), definite=False, retryable=False)
    script = Scripted(bug)
    with pytest.raises(AmbiguousResult):
        put(script)
    script = Scripted(bug)
    with pytest.raises(RaftCacheError):
        get(script)


def test_a_condition_that_does_not_hold_shows_what_is_stored() -> None:
    """A failed condition is raised as an error that carries the stored entry."""
    answer = kv_pb2.PutResponse(header=header(), succeeded=False)
    answer.current.CopyFrom(get_response(b"other").entry)
    script = Scripted(answer)
    with pytest.raises(ConditionFailed) as raised:
        put(script)
    assert raised.value.current is not None
    assert (b"other", 1, "a:1") == (raised.value.current.value, raised.value.attempts, raised.value.node)


@pytest.mark.parametrize("unknown", [False, True])
@pytest.mark.parametrize("stamped", [False, True])
def test_no_decision_repeats_a_lost_write_without_its_stamp(stamped: bool, unknown: bool) -> None:
    """For every error, a write with an unknown outcome keeps its stamp, unless its session's shard has settled it."""
    for definite in (False, True):
        for again in (False, True):
            for cls in error_classes().values():
                failure = CallFailure(cls("x"), definite=definite, retryable=again)
                decision = decide_retry(failure, writes=True, stamped=stamped, unknown=unknown)
                lost_now = (unknown and cls not in (WrongShard, NamespaceChanged)) or not definite
                if lost_now:
                    allowed = {RetryDecision.RETRY, RetryDecision.AMBIGUOUS, RetryDecision.REFUSED}
                    assert decision in allowed, (cls, definite, again)
                if not stamped and not definite:
                    assert decision is RetryDecision.AMBIGUOUS, (cls, again)
                if decision is RetryDecision.REFUSED and lost_now:
                    # Only a shard refuses with the last three, and its session would have had the lost attempt's response.
                    assert cls.reason in ("INVALID_REQUEST", "QUOTA_EXCEEDED", "LEASE_EXPIRED", "FENCED")


# --- Sessions -------------------------------------------------------------------------------------------------------


def test_a_full_window_is_waited_for_and_goes_on() -> None:
    """A write that finds the session window full waits for a response to another write, and then goes on."""
    script = Scripted(put_response())
    sessions = script.core.sessions
    assert sessions is not None
    assert sessions.take(1) is None
    sessions.on_opened(1, 100)
    first, *_ = [sessions.take(1) for _ in range(WINDOW)]
    assert isinstance(first, ReservedSequence)
    script.on_wait = lambda: sessions.release(first)
    put(script)
    assert [(100, WINDOW + 1, 2)] == script.stamps


def test_a_window_that_stays_full_ends_with_the_deadline() -> None:
    """A write that waits for the window until its deadline was never sent, so its error is definite."""
    script = Scripted()
    sessions = script.core.sessions
    assert sessions is not None
    assert sessions.take(1) is None
    sessions.on_opened(1, 100)
    for _ in range(WINDOW):
        sessions.take(1)
    with pytest.raises(DeadlineExceeded, match="too many writes"):
        put(script)
    assert [] == script.calls


def test_a_session_that_cannot_be_opened_is_tried_again() -> None:
    """Opening a session is retried after a lost response, which is safe because the write itself was not sent."""
    script = Scripted(put_response())
    opened = kv_pb2.OpenSessionResponse(header=header(), session=55)
    responses = [lost(OutcomeUnknown("broken")), refused(Unavailable("no leader")), opened]
    script.open_session = lambda _: responses.pop(0)
    put(script)
    assert [(55, 1, 1)] == script.stamps


def test_a_client_that_may_not_open_a_session_is_told_so() -> None:
    """A refusal to open a session is raised and not retried."""
    script = Scripted()
    script.open_session = refused(PermissionDenied("no"))
    with pytest.raises(PermissionDenied):
        put(script)


def test_an_abandoned_write_gives_its_number_back() -> None:
    """A cancelled task must not hold the window for ever."""
    script = Scripted()
    flow = unary.run_operation(script.core, ops.put(KEY1, b"v"), None)
    step = flow.send(None)
    while not hasattr(step, "message") or not isinstance(step.message, kv_pb2.PutRequest):
        step = flow.send(script.do(step))
    sessions = script.core.sessions
    assert sessions is not None
    assert [] == sessions.idle()
    flow.close()
    assert 1 == len(sessions.idle())


# --- Closing --------------------------------------------------------------------------------------------------------


def test_a_closed_client_refuses() -> None:
    """Before anything is sent."""
    script = Scripted()
    script.core.closed = True
    with pytest.raises(ClientClosed):
        get(script)


def test_a_write_under_way_when_the_client_is_closed_is_ambiguous() -> None:
    """Closing the client makes a write in flight ambiguous, and a read in flight fails with the client closed."""
    script = Scripted()

    def close(_: object) -> CallFailure:
        script.core.closed = True
        return lost(OutcomeUnknown("cancelled"))

    script.answers = [close]
    with pytest.raises(AmbiguousResult):
        put(script)
    script = Scripted()
    script.answers = [close]
    with pytest.raises(ClientClosed):
        get(script)


def test_closing_during_a_map_refresh_leaves_a_lost_write_ambiguous() -> None:
    """The refresh had no effect, but the attempt before it may have had one."""
    script = Scripted()
    script.answers = [script.lose_and_close_during_refresh]
    with pytest.raises(AmbiguousResult):
        put(script)


def test_idle_sessions_are_closed_and_a_cluster_that_does_not_respond_is_not_waited_for() -> None:
    """Closing the client closes its idle sessions, but does not wait for a cluster that does not respond."""
    script = Scripted(put_response(), put_response(shard=2))
    put(script, KEY1)
    put(script, KEY2)
    sessions = script.core.sessions
    assert sessions is not None
    script.answers = [kv_pb2.CloseSessionResponse(), lost(OutcomeUnknown("broken"))]
    script.run(unary.close_sessions(script.core, sessions.idle()))
    assert [100, 101] == [call.message.session for call in script.calls[2:]]


# --- Scans ----------------------------------------------------------------------------------------------------------


def page(keys: list[str], token: bytes = b"") -> kv_pb2.ScanResponse:
    response = kv_pb2.ScanResponse(headers=[header()], count=len(keys), next_page_token=token)
    for key in keys:
        response.entries.add(key=key.encode(), version=1)
    return response


def all_of(script: Scripted, **options: object) -> list[bytes]:
    pages = calls.scan(script.core, start="a", end="z", **options)  # type: ignore[arg-type]
    return [entry.key for page in pages for entry in script.run(page)]


def test_a_scan_follows_its_tokens() -> None:
    """A scan continues past empty pages until a page has no token, and retries a page like any read."""
    script = Scripted(page(["a", "b"], b"t1"), page([], b"t2"), refused(Unavailable("x")), page(["c"]))
    assert [b"a", b"b", b"c"] == all_of(script)
    tokens = [call.message.page_token for call in script.calls]
    assert [b"", b"t1", b"t2", b"t2"] == tokens


def test_a_limited_scan_asks_for_no_more_than_it_needs() -> None:
    """The limit of a scan applies to the whole scan, so each page asks only for the remainder."""
    script = Scripted(page(["a", "b"], b"t1"), page(["c"], b"t2"))
    assert [b"a", b"b", b"c"] == all_of(script, limit=3)
    assert [3, 1] == [call.message.limit for call in script.calls]
    assert [] == all_of(Scripted(), limit=0)
