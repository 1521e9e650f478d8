"""Decodes the `google.rpc.Status` details of a failed call, as a client in any language would."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.rpc import error_details_pb2, status_pb2

from raftcache.client.flows.failure import CallFailure, failure_from_status, never_sent

DETAILS_TRAILER = "grpc-status-details-bin"
NEVER_CONNECTED = "failed to connect to all addresses"
"""grpcio's text for a call that could not connect. If it changes, the outcome of such a call counts as unknown."""


@dataclass(slots=True)
class Refusal:
    """A failed call. Without details (a status of the gRPC library itself) `reason` is empty."""

    code: grpc.StatusCode
    message: str
    reason: str = ""
    facts: dict[str, str] = field(default_factory=dict)
    field_: str = ""
    """The field of the request that the BadRequest detail blames."""
    retry_after_ms: int | None = None


def refusal_of(error: grpc.RpcError) -> Refusal:
    """Returns the status code, message and details of a failed call."""
    refusal = Refusal(error.code(), error.details() or "")
    for key, value in error.trailing_metadata() or ():
        if key == DETAILS_TRAILER:
            for packed in status_pb2.Status.FromString(value).details:
                _read(packed, refusal)
    return refusal


def failure_from_call(endpoint: str, call: Any) -> CallFailure:
    """Converts the status of a failed grpcio call to a `CallFailure`. `call` is the call object or its `RpcError`."""
    code, message, trailers = call.code(), call.details() or "", call.trailing_metadata()
    if code is grpc.StatusCode.UNAVAILABLE and message.startswith(NEVER_CONNECTED):
        return never_sent(endpoint, message)
    details = next((value for key, value in trailers or () if key == DETAILS_TRAILER), b"")
    return failure_from_status(endpoint, code.value[0], message, details if isinstance(details, bytes) else b"")


def _read(packed: object, refusal: Refusal) -> None:
    info, retry, bad = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo(), error_details_pb2.BadRequest()
    if packed.Unpack(info):  # type: ignore[attr-defined]
        assert info.domain == "raftcache", info
        refusal.reason, refusal.facts = info.reason, dict(info.metadata)
    elif packed.Unpack(retry):  # type: ignore[attr-defined]
        refusal.retry_after_ms = retry.retry_delay.ToMilliseconds()
    elif packed.Unpack(bad):  # type: ignore[attr-defined]
        refusal.field_ = bad.field_violations[0].field


def refused(call: Callable[[], object]) -> Refusal:
    """Makes a call that must fail, and returns its error. Raises `AssertionError` if it succeeds."""
    try:
        answer = call()
    except grpc.RpcError as error:
        return refusal_of(error)
    raise AssertionError(f"nothing was refused: {answer}")


def details_of(data: bytes) -> tuple[status_pb2.Status, dict[str, object]]:
    """Decodes a `google.rpc.Status`, and returns it with its details by type name."""
    status = status_pb2.Status.FromString(data)
    found: dict[str, object] = {}
    for packed in status.details:
        name = packed.type_url.rpartition(".")[2]
        found[name] = getattr(error_details_pb2, name).FromString(packed.value)
    return status, found
