"""How the client turns a gRPC status into an error: with our details, without details, and from the gRPC library."""

import copy
import pickle
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace

import grpc
import pytest

from raftcache import errors
from raftcache.client.flows.failure import CallFailure, failure_from_detail
from raftcache.client.model.errors import ConditionFailed
from raftcache.client.model.results import Entry
from raftcache.errors import (
    BatchTooLarge,
    Corruption,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftCacheError,
    Unavailable,
    UnsupportedVersion,
    error_classes,
)
from raftcache.gateway.grpc.server.status import error_status_of, fill_detail, status_code
from raftcache.model.ids import ShardId
from raftcache.v1 import types_pb2
from tests.framework.network.grpc_errors import DETAILS_TRAILER, NEVER_CONNECTED, failure_from_call


def of_status(code: grpc.StatusCode, message: str, details: bytes | None = None) -> CallFailure:
    """What a call of gRPC's library that ended so means."""
    trailers = None if details is None else [(DETAILS_TRAILER, details)]
    return failure_from_call(
        "a:1", SimpleNamespace(code=lambda: code, details=lambda: message, trailing_metadata=lambda: trailers)
    )


def of_server(error: RaftCacheError, shard: int = -1) -> CallFailure:
    """`error`, as the server sends it and as the client reads it."""
    refusal = error_status_of(error, ShardId(shard))
    return of_status(status_code(error), refusal.message, refusal.details)


@pytest.mark.slow
@pytest.mark.parametrize(("reason", "cls"), sorted(error_classes().items()))
def test_every_error_of_the_server_arrives_as_itself(reason: str, cls: type[RaftCacheError]) -> None:
    """An error keeps its class, message, metadata and definiteness, both as a status and as a batch result."""
    failure = of_server(cls("what happened", metadata={"limit": "3"}), shard=4)
    assert (cls, "what happened", cls.definite) == (type(failure.error), failure.error.message, failure.definite)
    assert "3" == failure.error.metadata["limit"]
    assert 4 == failure.error.shard
    assert not cls.retryable or failure.retryable
    detail = types_pb2.ErrorDetail()
    fill_detail(detail, cls("what happened"), 4)
    beside = failure_from_detail(detail)
    assert (cls, cls.definite, failure.retryable, 4) == (
        type(beside.error),
        beside.definite,
        beside.retryable,
        beside.error.shard,
    )
    assert reason == failure.reason


@pytest.mark.parametrize("cls", [cls for cls in vars(errors).values() if getattr(cls, "case", "")])
def test_a_case_arrives_as_itself_and_looks_like_its_reason(cls: type[RaftCacheError]) -> None:
    """Only the class and the metadata distinguish a case from the plain error, even if the metadata is cut."""
    plain = of_server(error_classes()[cls.reason]("x"), shard=4)
    failure = of_server(cls("x", metadata={str(number): "" for number in range(20)}), shard=4)
    assert (cls, True) == (type(failure.error), failure.error.sent_by_node)
    assert status_code(plain.error) == status_code(failure.error)
    assert plain == replace(failure, error=plain.error)


@pytest.mark.parametrize("case", ["BRAND_NEW", errors.ResponseFull.case])
def test_a_case_never_changes_the_reason(case: str) -> None:
    """A case that is unknown, or belongs to another reason, is ignored."""
    assert OutcomeUnknown is type(of_server(OutcomeUnknown("x", metadata={"case": case})).error)


def test_hints_and_advice_come_along() -> None:
    """The leader hint and the retry delay of an error reach the client."""
    assert "c:1" == of_server(NotLeader("x", metadata={"leader_address": "c:1"})).error.metadata["leader_address"]
    assert 0.1 == of_server(Overloaded("x")).retry_after


def test_an_unknown_reason_keeps_its_metadata() -> None:
    """An error of a newer release keeps its properties although this client does not know its reason."""
    detail = types_pb2.ErrorDetail(reason="BRAND_NEW", message="x", definite=True, retryable=True)
    failure = failure_from_detail(detail)
    assert (RaftCacheError, True, True) == (type(failure.error), failure.definite, failure.retryable)


@pytest.mark.parametrize(
    ("code", "details", "expected", "definite", "again"),
    [
        (grpc.StatusCode.UNAVAILABLE, f"{NEVER_CONNECTED}; last error: x", Unavailable, True, True),
        (grpc.StatusCode.UNAVAILABLE, "Socket closed", OutcomeUnknown, False, True),
        (grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", OutcomeUnknown, False, True),
        (grpc.StatusCode.CANCELLED, "Channel closed!", OutcomeUnknown, False, True),
        (grpc.StatusCode.UNKNOWN, "Stream removed", OutcomeUnknown, False, True),
        (grpc.StatusCode.INTERNAL, "RST_STREAM", OutcomeUnknown, False, True),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, "message larger than max", BatchTooLarge, True, False),
        (grpc.StatusCode.UNIMPLEMENTED, "Method not found", UnsupportedVersion, True, False),
    ],
)
def test_a_status_without_details_is_indefinite(
    code: grpc.StatusCode, details: str, expected: type[RaftCacheError], definite: bool, again: bool
) -> None:
    """A status without details comes from the gRPC library, so its outcome is unknown unless the request was never admitted."""
    failure = of_status(code, details)
    assert (expected, definite, again) == (type(failure.error), failure.definite, failure.retryable)
    assert "a:1" in failure.error.message


@pytest.mark.parametrize("data", [b"\xff\xff", b""])
def test_foreign_details_are_ignored(data: bytes) -> None:
    """Error details that are not ours, such as those of a proxy, are ignored."""
    failure = of_status(grpc.StatusCode.UNAVAILABLE, "x", data)
    assert (OutcomeUnknown, False) == (type(failure.error), failure.definite)


def test_corruption_is_retried_where_that_is_safe() -> None:
    """A corruption error is retried where that is harmless, because another replica has the same data."""
    failure = of_server(Corruption("x"))
    assert (False, True) == (failure.definite, failure.retryable)


def test_the_installed_grpc_says_that_it_could_not_connect() -> None:
    """The installed grpcio still uses the message by which the fault tests recognise a request that was never sent."""
    with grpc.insecure_channel("127.0.0.1:1", [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary("/a/b", request_serializer=bytes, response_deserializer=bytes)
        with pytest.raises(grpc.RpcError) as raised:
            call(b"x", timeout=60)
    failure = failure_from_call("127.0.0.1:1", raised.value)
    assert (Unavailable, True, True) == (type(failure.error), failure.definite, failure.unreachable)


def all_errors(root: type[RaftCacheError] = RaftCacheError) -> Iterator[type[RaftCacheError]]:
    """Every operating error of every layer that is imported here."""
    yield root
    for cls in root.__subclasses__():
        yield from all_errors(cls)


@pytest.mark.parametrize("travel", [copy.copy, copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))])
def test_every_error_can_be_pickled(travel: Callable[[RaftCacheError], RaftCacheError]) -> None:
    """Every error survives pickling with its text and metadata, or the parent of a worker process would wait for ever."""
    entry = Entry(b"k", b"v", 1, 2, 2)
    for cls in all_errors():
        facts = {"current": entry} if cls is ConditionFailed else {}
        error = cls("what happened", metadata={"limit": "3"}, **facts)
        error.shard, error.node, error.attempts, error.elapsed = 4, "a:1", 2, 0.5
        error.add_note("while testing")
        there = travel(error)
        assert (cls, "what happened", vars(error)) == (type(there), str(there), vars(there))
