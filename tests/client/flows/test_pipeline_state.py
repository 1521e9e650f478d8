"""The state of a pipeline, without a stream: how it batches, how responses settle operations, and how it ends."""

from concurrent.futures import Future
from typing import Any

import pytest

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.pipeline_state import (
    GRACE_SECONDS,
    REQUEST_BYTES_MAX,
    REQUEST_OPERATIONS_MAX,
    OperationOutcome,
    PipelineState,
)
from raftcache.client.model import ops
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, ConditionFailed
from raftcache.client.model.ops import Operation
from raftcache.client.model.results import PutResult
from raftcache.errors import BatchTooLarge, KeyTooLong, OutcomeUnknown, RaftCacheError, Unauthenticated, Unavailable
from raftcache.v1 import kv_pb2
from tests.framework.fakes.clock import ManualClock

AnyFuture = Future[Any]
TIMEOUT_SECONDS = 30.0


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(monotonic_ns=1)


@pytest.fixture
def state(clock: ManualClock) -> PipelineState[AnyFuture]:
    return PipelineState("a:1", 5.0, 1_000, clock)


def enqueue(state: PipelineState[AnyFuture], *operations: Operation[Any]) -> list[AnyFuture]:
    futures: list[AnyFuture] = [Future() for _ in operations]
    for operation, future in zip(operations, futures, strict=True):
        state.enqueue(operation, future)
    return futures


def apply(settled: list[OperationOutcome[AnyFuture]]) -> None:
    for one in settled:
        one.apply()


def sent(state: PipelineState[AnyFuture]) -> kv_pb2.PipelineRequest:
    request = state.next_request()
    assert request is not None
    return request


def puts_ok(request: kv_pb2.PipelineRequest) -> kv_pb2.PipelineResponse:
    response = kv_pb2.PipelineResponse(request_id=request.request_id)
    for _ in request.operations:
        response.results.add().put.succeeded = True
    return response


def test_queued_operations_leave_together_and_in_order(state: PipelineState[AnyFuture]) -> None:
    """A pipeline sends all operations that have queued up in one request, in order."""
    enqueue(state, ops.put("a", b"1"), ops.put("b", b"2"), ops.put("a", b"3"))
    assert [b"a", b"b", b"a"] == [operation.put.key for operation in sent(state).operations]
    assert state.next_request() is None


def test_requests_are_bounded(state: PipelineState[AnyFuture]) -> None:
    """A request is bounded by operation count and by bytes."""
    enqueue(state, *[ops.get(f"k{i}") for i in range(REQUEST_OPERATIONS_MAX + 1)])
    assert [REQUEST_OPERATIONS_MAX, 1] == [len(sent(state).operations) for _ in range(2)]
    enqueue(state, *[ops.put("k", bytes(size)) for size in (REQUEST_BYTES_MAX // 2, REQUEST_BYTES_MAX * 2, 1, 1)])
    assert [1, 1, 2] == [len(sent(state).operations) for _ in range(3)]


def test_responses_may_arrive_in_any_order(state: PipelineState[AnyFuture]) -> None:
    """Each response settles the operations of its own request, in whatever order the responses arrive."""
    first = enqueue(state, ops.put("a", b"1"))
    one = sent(state)
    second = enqueue(state, ops.put("b", b"1"))
    two = sent(state)
    apply(state.on_response(puts_ok(two)))
    assert [False, True] == [future.done() for future in (*first, *second)]
    apply(state.on_response(puts_ok(one)))
    assert isinstance(first[0].result(), PutResult)
    assert [] == state.on_response(puts_ok(one)), "a response that comes twice settles nothing"


def test_the_window_counts_unfinished_operations(clock: ManualClock) -> None:
    """Queued and sent operations both count against the window."""
    state: PipelineState[AnyFuture] = PipelineState("a:1", 5.0, 2, clock)
    enqueue(state, ops.put("a", b"1"), ops.put("b", b"1"))
    assert not state.can_enqueue()
    request = sent(state)
    assert not state.can_enqueue()
    settled = state.on_response(puts_ok(request))
    assert not state.can_enqueue(), "their callers do not know it yet"
    state.on_delivered(settled)
    assert state.can_enqueue()


def test_an_error_fails_only_its_operation(state: PipelineState[AnyFuture]) -> None:
    """A refusal or a failed condition affects only its own operation."""
    futures = enqueue(state, ops.get("a"), ops.put("b", b"1", if_absent=True), ops.put("c", b"1"))
    response = kv_pb2.PipelineResponse(request_id=sent(state).request_id)
    error = response.results.add().error
    error.reason, error.message, error.definite = "KEY_TOO_LONG", "long", True
    response.results.add().put.succeeded = False
    response.results.add().put.succeeded = True
    apply(state.on_response(response))
    assert [KeyTooLong, ConditionFailed, type(None)] == [type(future.exception()) for future in futures]


def test_a_batch_that_was_refused_had_no_effect(state: PipelineState[AnyFuture]) -> None:
    """The operations of a refused batch fail with a definite error."""
    futures = enqueue(state, ops.put("a", b"1"), ops.get("a"))
    response = kv_pb2.PipelineResponse(request_id=sent(state).request_id)
    response.error.reason, response.error.definite = "OVERLOADED", True
    apply(state.on_response(response))
    assert ["OVERLOADED"] * 2 == [getattr(future.exception(), "reason", None) for future in futures]


def broken(error: RaftCacheError, *, definite: bool) -> CallFailure:
    return CallFailure(error, definite=definite, retryable=True)


@pytest.mark.interpreted
def test_a_broken_stream_leaves_writes_ambiguous_and_reads_without_response(state: PipelineState[AnyFuture]) -> None:
    """When the stream breaks, sent writes are ambiguous, and operations that were still queued had no effect."""
    in_flight = enqueue(state, ops.put("a", b"1"), ops.get("a"))
    sent(state)
    waiting = enqueue(state, ops.put("b", b"1"))
    apply(state.on_end(broken(OutcomeUnknown("broken"), definite=False)))
    errors = [future.exception() for future in (*in_flight, *waiting)]
    assert [AmbiguousResult, OutcomeUnknown, Unavailable] == [type(error) for error in errors]
    assert isinstance(errors[2], Unavailable)
    assert errors[2].definite
    with pytest.raises(Unavailable, match="broken"):
        enqueue(state, ops.get("a"))


@pytest.mark.interpreted
def test_a_stream_that_ends_with_our_own_status_left_nothing_behind(state: PipelineState[AnyFuture]) -> None:
    """If a stopping node ends the stream with our own status, operations without a response had no effect."""
    futures = enqueue(state, ops.put("a", b"1"))
    sent(state)
    apply(state.on_end(broken(Unavailable("stopping"), definite=True)))
    assert isinstance(futures[0].exception(), Unavailable)


@pytest.mark.interpreted
def test_a_message_that_is_too_large_says_nothing_of_those_before_it(state: PipelineState[AnyFuture]) -> None:
    """If the stream ends for an oversized message while several are in flight, their outcomes are unknown."""
    before = enqueue(state, ops.put("a", b"1"))
    sent(state)
    large = enqueue(state, ops.put("b", b"2"))
    sent(state)
    apply(state.on_end(broken(BatchTooLarge("too large"), definite=True)))
    assert [AmbiguousResult] * 2 == [type(future.exception()) for future in (*before, *large)]


@pytest.mark.interpreted
def test_a_message_that_is_too_large_and_alone_had_no_effect(state: PipelineState[AnyFuture]) -> None:
    """If all earlier requests have their responses, the oversized message is known to be the refused one."""
    answered = enqueue(state, ops.put("a", b"1"))
    apply(state.on_response(puts_ok(sent(state))))
    large = enqueue(state, ops.put("b", b"2"))
    sent(state)
    apply(state.on_end(broken(BatchTooLarge("too large"), definite=True)))
    assert answered[0].exception() is None
    assert isinstance(large[0].exception(), BatchTooLarge)


def test_a_stream_that_ends_well_too_early_is_ambiguous(state: PipelineState[AnyFuture]) -> None:
    """A stream that ends with OK before all responses have arrived leaves the remaining writes ambiguous."""
    futures = enqueue(state, ops.put("a", b"1"))
    sent(state)
    apply(state.on_end(None))
    assert isinstance(futures[0].exception(), AmbiguousResult)


def test_a_future_that_was_cancelled_is_left_alone(state: PipelineState[AnyFuture]) -> None:
    """A cancelled future is not settled, and its operation, which was already sent, goes on."""
    futures = enqueue(state, ops.put("a", b"1"))
    futures[0].cancel()
    apply(state.on_response(puts_ok(sent(state))))
    assert futures[0].cancelled()


def test_the_oldest_request_decides_when_the_stream_is_overdue(
    state: PipelineState[AnyFuture], clock: ManualClock
) -> None:
    """A stream is overdue when its oldest request has had neither a response nor a refusal in time."""
    assert state.expires_in() is None
    enqueue(state, ops.put("a", b"1"))
    assert state.expires_in() is None, "nothing was sent"
    first = sent(state)
    clock.advance_ms(2_000)
    enqueue(state, ops.put("a", b"1"))
    sent(state)
    assert pytest.approx(3.0 + GRACE_SECONDS) == state.expires_in()
    apply(state.on_response(puts_ok(first)))
    assert pytest.approx(5.0 + GRACE_SECONDS) == state.expires_in()
    clock.advance_ms(60_000)
    assert 0 == state.expires_in()


def test_a_closing_pipeline_takes_no_more_and_is_finished_with_its_last_response(
    state: PipelineState[AnyFuture],
) -> None:
    """A closing pipeline refuses new operations, sends the queued ones, and finishes with the last response."""
    enqueue(state, ops.put("a", b"1"))
    state.closing = True
    with pytest.raises(ClientClosed):
        enqueue(state, ops.put("b", b"1"))
    request = sent(state)
    assert not state.finished()
    state.on_delivered(state.on_response(puts_ok(request)))
    assert state.finished()


def test_a_revocation_ends_a_pipeline_with_its_own_error(state: PipelineState[AnyFuture]) -> None:
    """A write in flight may have been applied before the revocation, and later operations raise `Unauthenticated`."""
    (sent,) = enqueue(state, ops.put("a", b"1"))
    state.next_request()
    (queued,) = enqueue(state, ops.put("b", b"1"))
    for outcome in state.on_end(CallFailure(Unauthenticated("revoked"), definite=True, retryable=False)):
        outcome.apply()
    assert (AmbiguousResult, Unauthenticated) == (type(sent.exception()), type(queued.exception()))
    with pytest.raises(Unauthenticated, match="not sent: revoked"):
        enqueue(state, ops.get("a"))
