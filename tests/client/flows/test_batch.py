"""Batches are grouped by leader, settled per operation and ordered per slot. The tests use no network."""

from typing import Any

import pytest

from raftcache.client.flows.batch.chains import CHUNK_BYTES, CHUNK_OPERATIONS
from raftcache.client.flows.batch.sender import run_batch
from raftcache.client.flows.sessions import WINDOW
from raftcache.client.model import ops
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, ConditionFailed, DeadlineExceeded
from raftcache.client.model.ops import Operation
from raftcache.client.model.results import Entry, Outcome, PutResult
from raftcache.errors import (
    BatchTooLarge,
    InvalidRequest,
    KeyTooLong,
    NotLeader,
    OutcomeUnknown,
    RaftCacheError,
    RecallPending,
    SessionExpired,
    SessionWindow,
    Unavailable,
    WrongShard,
)
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2
from tests.framework.client.scripted_driver import Scripted, header, lost, refused, table

IN_1 = [key for key in (f"k{i}" for i in range(9000)) if slot_of(key.encode()) < 8192]
IN_2 = [key for key in (f"k{i}" for i in range(9000)) if slot_of(key.encode()) >= 8192]


def run(script: Scripted, operations: list[Operation[Any]], timeout: float | None = None) -> list[Outcome]:
    return script.run(run_batch(script.core, operations, timeout, None))


def ok(call: Any) -> kv_pb2.BatchResponse:
    """Every operation succeeds; the revision of a put is its sequence number."""
    response = kv_pb2.BatchResponse()
    for operation in call.message.operations:
        fill_ok(response.results.add(), operation)
    return response


def fill_ok(result: kv_pb2.OperationResult, operation: kv_pb2.Operation) -> None:
    if operation.HasField("put"):
        result.put.succeeded = True
        result.put.header.CopyFrom(header(revision=operation.put.stamp.sequence))
    elif operation.HasField("increment"):
        result.increment.value = 1
    else:
        result.get.entry.key = operation.get.key


def fails(*errors: RaftCacheError | None) -> Any:
    """A response in which the operations fail with `errors`; None succeeds."""

    def respond(call: Any) -> kv_pb2.BatchResponse:
        response = kv_pb2.BatchResponse()
        assert len(errors) == len(call.message.operations)
        for error, operation in zip(errors, call.message.operations, strict=True):
            result = response.results.add()
            if error is None:
                fill_ok(result, operation)
            else:
                result.error.reason, result.error.message = error.reason, error.message
                result.error.definite, result.error.retryable = error.definite, error.retryable
                for name, value in error.metadata.items():
                    result.error.metadata[name] = value
        return response

    return respond


def keys_of(call: Any) -> list[str]:
    """The keys of one request."""
    names = [operation.WhichOneof("operation") for operation in call.message.operations]
    return [getattr(item, name).key.decode() for name, item in zip(names, call.message.operations, strict=True) if name]


def test_results_are_in_the_order_of_the_operations() -> None:
    """Results keep the order of the operations, whichever leaders they were sent to."""
    script = Scripted(ok, ok)
    outcomes = run(script, [ops.get(IN_1[0]), ops.put(IN_2[0], b"v"), ops.get(IN_2[1]), ops.put(IN_1[1], b"v")])
    assert [Entry, PutResult, Entry, PutResult] == [type(outcome) for outcome in outcomes]
    assert ["a:1", "b:1"] == script.endpoints
    assert [[IN_1[0], IN_1[1]], [IN_2[0], IN_2[1]]] == [keys_of(call) for call in script.calls]
    assert {"7"} == {call.cluster for call in script.calls}, "a stranger must not take them"


def test_an_empty_batch_sends_nothing() -> None:
    """An empty batch sends no request and returns no results."""
    script = Scripted()
    assert [] == run(script, [])
    assert 0 == script.maps


def test_only_what_failed_is_sent_again() -> None:
    """Only the operations that failed are retried."""
    script = Scripted(fails(None, Unavailable("no leader"), None), ok)
    outcomes = run(script, [ops.put(key, b"v") for key in IN_1[:3]])
    assert all(isinstance(outcome, PutResult) for outcome in outcomes)
    assert [IN_1[:3], [IN_1[1]]] == [keys_of(call) for call in script.calls]


def test_a_lost_request_is_repeated_with_its_stamps() -> None:
    """A lost request is retried with the same session stamps, so each write is applied once."""
    script = Scripted(lost(OutcomeUnknown("broken")), ok)
    outcomes = run(script, [ops.put(key, b"v") for key in IN_1[:3]])
    assert [1, 2, 3] == [outcome.revision for outcome in outcomes if isinstance(outcome, PutResult)]
    stamps = [
        [(operation.put.stamp.session, operation.put.stamp.sequence) for operation in call.message.operations]
        for call in script.calls
    ]
    assert [[(100, 1), (100, 2), (100, 3)]] * 2 == stamps


def test_without_sessions_lost_writes_are_ambiguous_and_lost_reads_repeated() -> None:
    """Of one lost request without sessions, the writes end as ambiguous and the reads are retried."""
    script = Scripted(lost(OutcomeUnknown("broken")), ok, sessions=False)
    outcomes = run(script, [ops.put(IN_1[0], b"v"), ops.get(IN_1[1])])
    assert isinstance(outcomes[0], AmbiguousResult)
    assert isinstance(outcomes[1], Entry)
    assert [IN_1[1]] == keys_of(script.calls[1])


def test_an_error_is_the_result_of_its_operation() -> None:
    """A refused operation gets its error as its result, and the rest of the batch succeeds."""
    conditional = ops.put(IN_1[1], b"v", if_absent=True)

    def respond(call: Any) -> kv_pb2.BatchResponse:
        response: kv_pb2.BatchResponse = fails(KeyTooLong("long"), None, None)(call)
        response.results[1].put.succeeded = False
        response.results[1].put.current.value = b"there"
        return response

    outcomes = run(Scripted(respond), [ops.get(IN_1[0]), conditional, ops.get(IN_1[2])])
    assert isinstance(outcomes[0], KeyTooLong)
    assert isinstance(outcomes[1], ConditionFailed)
    assert outcomes[1].current is not None
    assert (b"there", "a:1") == (outcomes[1].current.value, outcomes[1].node)
    assert isinstance(outcomes[2], Entry)


def test_a_request_that_is_refused_as_a_whole_fails_all_of_it() -> None:
    """A refused request fails all of its operations, and no operation of another request."""
    script = Scripted(refused(BatchTooLarge("split it")), ok)
    outcomes = run(script, [ops.get(IN_1[0]), ops.get(IN_1[1]), ops.get(IN_2[0])])
    assert [BatchTooLarge, BatchTooLarge, Entry] == [type(outcome) for outcome in outcomes]


@pytest.mark.parametrize(("pinned", "predecessors"), [(False, [0, 1, 0]), (True, [0, 1, 2])])
def test_each_write_names_the_one_before_it_on_its_slot(pinned: bool, predecessors: list[int]) -> None:
    """They travel in one request. A pinned namespace is one slot."""
    script = Scripted(ok)
    if pinned:
        script.table.pinned_slot = 5
    run(script, [ops.put(key, b"v") for key in (IN_1[0], f"{{{IN_1[0]}}}2", IN_1[1])])
    assert predecessors == [each.put.stamp.after for each in script.calls[0].message.operations]


def test_writes_keep_their_numbers_while_a_later_one_may_still_arrive() -> None:
    """Giving up the first number would let the shard apply a late attempt of the second write."""
    script = Scripted(fails(RecallPending("cached"), OutcomeUnknown("lost")), ok)
    run(script, [ops.put(IN_1[0], b"v")] * 2)
    assert script.calls[0].message == script.calls[1].message


def test_without_sessions_an_overtaken_write_is_not_repeated() -> None:
    """It gets its refusal. The write behind the one that took effect is repeated."""
    script = Scripted(fails(Unavailable("no leader"), None, Unavailable("no leader")), ok, sessions=False)
    assert [Unavailable, PutResult, PutResult] == [type(each) for each in run(script, [ops.put("k", b"v")] * 3)]


@pytest.mark.slow
def test_a_large_batch_is_split() -> None:
    """A batch is split by operation count and by bytes, and an oversized operation is sent alone."""
    script = Scripted(ok, ok, ok, sessions=False)
    run(script, [ops.get(key) for key in IN_1[: 2 * CHUNK_OPERATIONS + 1]])
    assert [CHUNK_OPERATIONS, CHUNK_OPERATIONS, 1] == [len(call.message.operations) for call in script.calls]
    script = Scripted(ok, ok, ok, sessions=False)
    sizes = [CHUNK_BYTES // 2, CHUNK_BYTES * 2, 10, 10]
    run(script, [ops.put(key, bytes(size)) for key, size in zip(IN_1, sizes, strict=False)])
    assert [1, 1, 2] == [len(call.message.operations) for call in script.calls]


def test_a_batch_beyond_the_sessions_window_goes_in_rounds() -> None:
    """The responses to the first part free the window for the rest: the batch never waits for itself."""
    script = Scripted(*[ok] * 20)
    outcomes = run(script, [ops.put(key, b"v") for key in IN_1[: WINDOW + 100]])
    assert all(isinstance(outcome, PutResult) for outcome in outcomes)
    assert WINDOW + 100 == sum(len(call.message.operations) for call in script.calls)
    sessions = script.core.sessions
    assert sessions is not None
    assert 1 == len(sessions.idle())


def test_a_moved_operation_goes_to_its_new_shard_under_another_session() -> None:
    """An operation whose slot has moved is resent in the new shard's session, and the others are not."""
    script = Scripted(fails(None, WrongShard("moved")), ok)
    outcomes = run(script, [ops.put(key, b"v") for key in IN_1[:2]])
    assert all(isinstance(outcome, PutResult) for outcome in outcomes)
    assert 2 == script.maps


def test_a_session_that_is_gone_is_replaced() -> None:
    """Writes of an expired session are retried in a new one, unless an attempt was lost, which makes them ambiguous."""
    gone = SessionExpired("gone")
    script = Scripted(fails(gone, gone), ok)
    outcomes = run(script, [ops.put(key, b"v") for key in IN_1[:2]])
    assert all(isinstance(outcome, PutResult) for outcome in outcomes)
    assert {101} == {operation.put.stamp.session for operation in script.calls[1].message.operations}
    script = Scripted(lost(OutcomeUnknown("broken")), fails(gone, None))
    outcomes = run(script, [ops.put(key, b"v") for key in IN_1[:2]])
    assert [AmbiguousResult, PutResult] == [type(outcome) for outcome in outcomes]


def test_at_the_deadline_each_operation_has_its_own_outcome() -> None:
    """Lost writes are ambiguous; reads, and writes that were refused every time, had no effect."""
    never = Unavailable("no leader")
    first = fails(OutcomeUnknown("lost"), never, never)
    script = Scripted(first, *[fails(never, never, never)] * 60)
    outcomes = run(script, [ops.put(IN_1[0], b"v"), ops.put(IN_1[1], b"v"), ops.get(IN_1[2])], timeout=3.0)
    assert [AmbiguousResult, DeadlineExceeded, DeadlineExceeded] == [type(outcome) for outcome in outcomes]


def test_several_leaders_that_moved_are_all_learnt_from_one_response() -> None:
    """The hints for all shards are taken from one response, so one more round is enough."""
    hints = [
        NotLeader("no", metadata={"shard": "1", "leader_address": "c:1"}),
        NotLeader("no", metadata={"shard": "2", "leader_address": "a:1"}),
    ]
    script = Scripted(fails(hints[0]), fails(hints[1]), ok, ok)
    run(script, [ops.get(IN_1[0]), ops.get(IN_2[0])])
    assert ["a:1", "b:1", "c:1", "a:1"] == script.endpoints
    assert [] == script.pauses


@pytest.mark.parametrize("count", [0, 2])
def test_a_response_of_the_wrong_length_is_not_matched_up(count: int) -> None:
    """A response with the wrong number of results is discarded, and the writes end as ambiguous."""
    response = kv_pb2.BatchResponse()
    for _ in range(count):
        response.results.add().put.succeeded = True
    script = Scripted(response)
    assert [AmbiguousResult] == [type(outcome) for outcome in run(script, [ops.put(IN_1[0], b"v")])]


def test_an_operation_may_be_used_many_times() -> None:
    """Sending an operation does not change it, so it can be reused."""
    put = ops.put(IN_1[0], b"v")
    before = put.message.SerializeToString()
    script = Scripted(ok, ok)
    run(script, [put])
    run(script, [put])
    assert before == put.message.SerializeToString()
    assert [1, 2] == [call.message.operations[0].put.stamp.sequence for call in script.calls]


def test_bad_operations_are_refused_when_they_are_made() -> None:
    """A bad operation raises when it is constructed, before any batch is sent."""
    with pytest.raises(InvalidRequest):
        ops.put("", b"v")
    with pytest.raises(InvalidRequest):
        ops.put("k", b"v", if_absent=True, if_exists=True)
    with pytest.raises(InvalidRequest):
        ops.txn()
    with pytest.raises(InvalidRequest):
        ops.txn(then=[ops.txn(then=[ops.get("k")])])


def test_closing_during_a_map_refresh_keeps_each_outcome() -> None:
    """Of three writes, the acknowledged one has its result, the lost one is ambiguous, and the unsent one has failed."""
    script = Scripted()
    script.answers = [ok, script.lose_and_close_during_refresh]
    outcomes = run(script, [ops.put("k", bytes(CHUNK_BYTES)) for _ in range(3)])
    assert [PutResult, AmbiguousResult, ClientClosed] == [type(outcome) for outcome in outcomes]


@pytest.mark.parametrize("leader", ["", "a:1", "b:1"])
@pytest.mark.parametrize("make", [ops.get, ops.incr])
def test_a_shard_that_does_not_respond_fails_no_other(make: Any, leader: str) -> None:
    """One node gets all requests. Only shards with the same leader share one, until the node reports a change."""
    silence = lost(OutcomeUnknown("no leader"), timed_out=True)
    script = Scripted(
        *[lambda call: silence if is_held(call) else ok(call)] * 99, routing="gateway", endpoints=("a:1",)
    )
    script.table = lambda _: table(leaders=("a:1", leader if script.maps == 1 else ""))

    def is_held(call: Any) -> bool:
        return call.method is ops.BATCH and IN_2[0] in keys_of(call)

    script.choose = lambda calls: [call for call in calls if not is_held(call) or sum(script.pauses) >= 5]
    stuck, *others = run(script, [make(IN_2[0]), *[ops.get(IN_1[0]), ops.incr(IN_1[0])] * 10])
    assert (DeadlineExceeded if make is ops.get else AmbiguousResult) is type(stuck)
    assert [Entry, int] * 10 == [type(each) for each in others]


def test_a_slow_response_to_reads_is_awaited() -> None:
    """It takes 3 s, which is longer than the attempt of a single read."""
    script = Scripted(
        *[lambda call: ok(call) if call.timeout > 3 else lost(OutcomeUnknown("slow"), timed_out=True)] * 9
    )
    script.choose = lambda calls: [call for call in calls if call.method is not ops.BATCH or sum(script.pauses) >= 3]
    assert [Entry] * 5 == [type(each) for each in run(script, [ops.get(key) for key in IN_1[:5]])]
    assert 1 == len(script.calls)


@pytest.mark.parametrize(("pair", "requests"), [((ops.incr, ops.get), 1), ((ops.get, ops.incr), 2)])
def test_a_read_waits_only_for_its_own_key(pair: Any, requests: int) -> None:
    """Reads and writes that alternate in a pinned namespace are sent in two runs."""
    script = Scripted(*[ok] * 30)
    script.table.pinned_slot = 5
    run(script, [make(key) for key in IN_1[:20] for make in pair])
    sent = [each.WhichOneof("operation") for call in script.calls for each in call.message.operations]
    assert [make("k").kind.field for make in pair for _ in range(20)] == sent
    assert (requests, IN_1[:20] * 2) == (len(script.calls), [key for call in script.calls for key in keys_of(call)])


def test_requests_do_not_crowd_each_other_out_of_a_small_session() -> None:
    """The node accepts only the oldest number, and responses arrive one by one."""

    def respond(call: Any) -> Any:
        stamps = [each.put.stamp for each in call.message.operations]
        return fails(*[None if each.sequence == each.first_unacked else SessionWindow("full") for each in stamps])(call)

    script = Scripted(*[respond] * 99)
    script.choose = lambda calls: calls[:1]
    outcomes = run(script, [ops.put(key, bytes(CHUNK_BYTES // 3)) for key in IN_1[:12]])
    assert [PutResult] * 12 == [type(each) for each in outcomes]
    assert len(script.pauses) <= 1


def test_a_batch_that_holds_numbers_never_waits_for_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread fills the window whenever it is found to have room. Only the batch's first write can free it."""
    script = Scripted(ok, ok)
    sessions: Any = script.core.sessions
    can_take = sessions.can_take

    def lose_race(shard: int) -> bool:
        had_room: bool = can_take(shard)
        # No other thread can run while the caller has the lock.
        while not sessions._lock._is_owned() and not sessions.idle() and can_take(shard):
            sessions.release(sessions.take(shard))
        return had_room

    monkeypatch.setattr(sessions, "can_take", lose_race)
    outcomes = run(script, [ops.put(key, b"v") for key in IN_1[:2]])
    assert ([PutResult] * 2, []) == (list(map(type, outcomes)), script.pauses)
