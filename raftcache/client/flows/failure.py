"""What a failed request tells: from a gRPC status, or from the error in the place of one result, to a `CallFailure`.

Rules of this file:
- the facts come from the details that the server sends; the class only names them. What a newer release calls by a name
  unknown here keeps its `definite` and `retryable`;
- a status without details comes from a gRPC library or a proxy, and does not say how far the request came;
- a transport that knows how far it came says so: `never_sent`, `stream_refused`, `response_lost`, `attempt_timed_out`, `client_closed`;
- `retryable` means that sending the same request again may help. Whether it is *allowed* is the flows' to decide.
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
"""Of our ErrorInfo."""

_CERTIFICATE_REFUSED = "'s certificate: "
"""Part of what `handshakes.why_not_connected` says of a refused certificate, whichever side's it is."""

_ALSO_RETRYABLE = frozenset(
    {
        # Definite, and worth another attempt while the caller's own time is not up: an attempt may have less than that.
        DeadlineExpired.reason,
        # Definite: the address led to another cluster, or does by now. Others lead to ours.
        IdentityMismatch.reason,
        # Definite: the window moves on as other writes of the session are answered.
        SessionWindow.reason,
        # Not definite: only where a repetition is harmless.
        OutcomeUnknown.reason,
        Corruption.reason,
    }
)
"""Reasons that are not `retryable` as such, but worth another attempt here."""

_DEFINITE_STATUSES: dict[int, type[RaftCacheError]] = {
    # The other end's gRPC library refused to read a message of this size.
    RESOURCE_EXHAUSTED: BatchTooLarge,
    UNIMPLEMENTED: UnsupportedVersion,
    UNAUTHENTICATED: Unauthenticated,
    PERMISSION_DENIED: PermissionDenied,
}
"""Codes that mean, even without details, that the request was not accepted."""


@dataclass(slots=True)
class CallFailure:
    """A request failed."""

    error: RaftCacheError
    definite: bool
    """It had no effect, and never will."""
    retryable: bool
    """Sending it again may help."""
    unreachable: bool = False
    """The endpoint itself did not answer: another one may."""
    timed_out: bool = False
    """It had not answered when the attempt's time was over."""
    retry_after: float = 0.0
    """Seconds to wait before that, as the server advises."""

    @property
    def reason(self) -> str:
        """The stable name of the error."""
        return self.error.reason


def failure_from_status(endpoint: str, code: int, message: str, details: bytes) -> CallFailure:
    """What a call's status means; `details` is a serialised google.rpc.Status, or empty."""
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
        return CallFailure(OutcomeUnknown(f"no answer in time: {said}"), definite=False, retryable=True, timed_out=True)
    return CallFailure(OutcomeUnknown(f"no answer: {name}: {said}"), definite=False, retryable=True, unreachable=True)


def never_sent(endpoint: str, why: str) -> CallFailure:
    """Returns the definite failure of a call that had no connection, or whose connection broke before any byte of the
    request was sent.

    The error is `Unauthenticated` if one side has refused the other's certificate. Another endpoint may still accept it.
    """
    kind = Unauthenticated if _CERTIFICATE_REFUSED in why else Unavailable
    error = kind(f"cannot connect: {endpoint}: {why}")
    return CallFailure(error, definite=True, retryable=True, unreachable=True)


def stream_refused(endpoint: str) -> CallFailure:
    """The node says that it has not looked at the request (RFC 9113 §8.7)."""
    return CallFailure(
        Unavailable(f"{endpoint} takes no more requests on this connection"), definite=True, retryable=True
    )


def response_lost(endpoint: str, why: str) -> CallFailure:
    """The request was sent, at least in part, and there will be no answer that can be understood."""
    return CallFailure(
        OutcomeUnknown(f"no answer: {endpoint}: {why}"), definite=False, retryable=True, unreachable=True
    )


def attempt_timed_out(endpoint: str, *, sent: bool) -> CallFailure:
    """The attempt's time is over."""
    if sent:
        error: RaftCacheError = OutcomeUnknown(f"no answer in time: {endpoint}")
    else:
        error = Unavailable(f"no connection in time: {endpoint}")
    return CallFailure(error, definite=not sent, retryable=True, timed_out=True)


def client_closed(*, sent: bool) -> CallFailure:
    """The client was closed under the call."""
    if sent:
        return CallFailure(OutcomeUnknown("no answer: the client was closed"), definite=False, retryable=True)
    return CallFailure(ClientClosed("the client is closed"), definite=True, retryable=False)


def failure_from_detail(detail: types_pb2.ErrorDetail) -> CallFailure:
    """What the error in the place of one result means."""
    error = error_from_reason(detail.reason, detail.message, dict(detail.metadata))
    return _failure(error, definite=detail.definite, retryable=detail.retryable, retry_after=0.0)


def _failure_from_rpc_status(message: str, data: bytes) -> CallFailure | None:
    """From a serialised google.rpc.Status; None if it is not one of raftcache's."""
    # Imported by the first error: a program that meets none does without.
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
