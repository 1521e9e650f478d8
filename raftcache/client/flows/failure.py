"""Classifies a failed request as a `CallFailure`, from its gRPC status or from the error in one result of a batch.

Rules of this file:
- `definite` and `retryable` come from the details that the server sends, not from the error's class. So an unknown
  error of a newer release keeps both;
- a status without details comes from a gRPC library or a proxy, and does not say whether the node executed the request;
- a transport that knows how far the request came says so with `never_sent`, `stream_refused`, `response_lost`,
  `attempt_timed_out` or `client_closed`;
- `retryable` means that a retry may help. `retry.decide_retry` decides whether it is safe.
"""

from dataclasses import dataclass

from google.protobuf.message import DecodeError

from raftcache.client.model.errors import ClientClosed
from raftcache.errors import (
    BatchTooLarge,
    Corruption,
    DeadlineExpired,
    IdentityMismatch,
    OutcomeUnknown,
    PermissionDenied,
    RaftCacheError,
    SessionWindow,
    Unauthenticated,
    Unavailable,
    UnsupportedVersion,
    error_from_reason,
)
from raftcache.net.http2.grpc_wire import (
    DEADLINE_EXCEEDED,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    STATUS_NAMES,
    UNAUTHENTICATED,
    UNIMPLEMENTED,
)
from raftcache.v1 import types_pb2

DOMAIN = "raftcache"
"""The `domain` of the `google.rpc.ErrorInfo` that raftcache's nodes attach to their errors."""

_ALSO_RETRYABLE = frozenset(
    {
        # Definite. The attempt's timeout may have been shorter than the time that the call has left.
        DeadlineExpired.reason,
        # Definite. The address leads to another cluster, but other endpoints may lead to ours.
        IdentityMismatch.reason,
        # Definite. The session's window advances as its other writes complete.
        SessionWindow.reason,
        # Not definite, so these are retried only where a repetition is harmless.
        OutcomeUnknown.reason,
        Corruption.reason,
    }
)
"""The `reason` of each error that the client retries even though the server does not mark it as `retryable`."""

_DEFINITE_STATUSES: dict[int, type[RaftCacheError]] = {
    # The other end's gRPC library refused to read a message of this size.
    RESOURCE_EXHAUSTED: BatchTooLarge,
    UNIMPLEMENTED: UnsupportedVersion,
    UNAUTHENTICATED: Unauthenticated,
    PERMISSION_DENIED: PermissionDenied,
}
"""Maps gRPC status codes to error classes. Each of these codes proves by itself that the request was not accepted."""


@dataclass(slots=True)
class CallFailure:
    """A failed attempt of a request."""

    error: RaftCacheError
    definite: bool
    """Whether the request certainly had no effect, and never will."""
    retryable: bool
    """Whether sending the request again may help."""
    unreachable: bool = False
    """Whether the endpoint itself could not be reached, so that another endpoint should be tried."""
    timed_out: bool = False
    """Whether the attempt's timeout passed without a response."""
    retry_after: float = 0.0
    """The seconds that the server asks the client to wait before a retry."""

    @property
    def reason(self) -> str:
        """The stable, machine-readable name of the error."""
        return self.error.reason


def failure_from_status(endpoint: str, code: int, message: str, details: bytes) -> CallFailure:
    """Converts a gRPC status to a `CallFailure`. `details` is a serialised google.rpc.Status, or empty."""
    if details:
        failure = _failure_from_rpc_status(message, details)
        if failure is not None:
            return failure
    name = STATUS_NAMES[code]
    said = f"{endpoint}: {message or name}"
    if code == UNIMPLEMENTED and "method" in message.lower():
        said += "; the node's release may be too old for this request (`raftcache status` shows it)"
    cls = _DEFINITE_STATUSES.get(code)
    if cls is not None:
        return CallFailure(cls(said), definite=True, retryable=False)
    if code == DEADLINE_EXCEEDED:
        return CallFailure(
            OutcomeUnknown(f"no response in time: {said}"), definite=False, retryable=True, timed_out=True
        )
    return CallFailure(OutcomeUnknown(f"no response: {name}: {said}"), definite=False, retryable=True, unreachable=True)


def never_sent(endpoint: str, why: str, error_class: type[RaftCacheError] = Unavailable) -> CallFailure:
    """Returns the definite failure of a request of which no byte was sent.

    The failure is retryable for any `error_class`, because another endpoint may accept a certificate that this endpoint
    refuses.
    """
    error = error_class(f"cannot connect: {endpoint}: {why}")
    return CallFailure(error, definite=True, retryable=True, unreachable=True)


def stream_refused(endpoint: str) -> CallFailure:
    """Returns the definite failure of a request whose HTTP/2 stream the node refused unprocessed (RFC 9113 §8.7)."""
    return CallFailure(
        Unavailable(f"{endpoint} accepts no more requests on this connection"), definite=True, retryable=True
    )


def response_lost(endpoint: str, why: str) -> CallFailure:
    """Returns the failure of a request that was sent, at least in part, and whose outcome stays unknown."""
    return CallFailure(
        OutcomeUnknown(f"no response: {endpoint}: {why}"), definite=False, retryable=True, unreachable=True
    )


def attempt_timed_out(endpoint: str, *, sent: bool) -> CallFailure:
    """Returns the failure of a request that timed out. It is definite unless the request was `sent`."""
    if sent:
        error: RaftCacheError = OutcomeUnknown(f"no response in time: {endpoint}")
    else:
        error = Unavailable(f"no connection in time: {endpoint}")
    return CallFailure(error, definite=not sent, retryable=True, timed_out=True)


def client_closed(*, sent: bool) -> CallFailure:
    """Returns the failure of a request whose client was closed. It is definite unless the request was `sent`."""
    if sent:
        return CallFailure(OutcomeUnknown("no response: the client was closed"), definite=False, retryable=True)
    return CallFailure(ClientClosed("the client is closed"), definite=True, retryable=False)


def failure_from_detail(detail: types_pb2.ErrorDetail) -> CallFailure:
    """Converts the protobuf error of one operation in a batch, pipeline or watch to a `CallFailure`."""
    error = error_from_reason(detail.reason, detail.message, dict(detail.metadata))
    return _failure(error, definite=detail.definite, retryable=detail.retryable, retry_after=0.0)


def _failure_from_rpc_status(message: str, data: bytes) -> CallFailure | None:
    """Parses a serialised google.rpc.Status. Returns None if it is malformed or does not come from raftcache."""
    # Imported late, so that a program without errors never loads it.
    from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped] # no py.typed in the package

    error: RaftCacheError | None = None
    facts: dict[str, str] = {}
    retry_after = 0.0
    try:
        status = status_pb2.Status.FromString(data)
        for packed in status.details:
            name = packed.type_url.rpartition("/")[2]
            if name == "google.rpc.ErrorInfo":
                info = error_details_pb2.ErrorInfo.FromString(packed.value)
                if info.domain == DOMAIN:
                    facts = dict(info.metadata)
                    error = error_from_reason(info.reason, status.message or message, facts)
            elif name == "google.rpc.RetryInfo":
                delay = error_details_pb2.RetryInfo.FromString(packed.value).retry_delay
                retry_after = delay.seconds + delay.nanos / 1e9
    except DecodeError:
        return None
    if error is None:
        return None
    return _failure(
        error,
        definite=facts.get("definite") == "true",
        retryable=facts.get("retryable") == "true",
        retry_after=retry_after,
    )


def _failure(error: RaftCacheError, *, definite: bool, retryable: bool, retry_after: float) -> CallFailure:
    """Builds the `CallFailure` for an error that a node sent, and sets the error's shard from its metadata."""
    error.sent_by_node = True
    shard = error.metadata.get("shard", "")
    if shard.isdecimal():
        error.shard = int(shard)
    return CallFailure(
        error,
        definite,
        retryable or error.reason in _ALSO_RETRYABLE,
        unreachable=error.reason == IdentityMismatch.reason,
        retry_after=retry_after,
    )
