"""Converts the errors of `raftcache.errors` to gRPC statuses and error details.

Rules of this file:
- `CODES` maps each error class to a gRPC status code. A class that is not listed has the code of its nearest ancestor.
- The code is for generic clients and proxies. The `reason` in the details is more exact, because several reasons share
  a code.
- Generic retry policies repeat UNAVAILABLE, so an attempt with an unknown outcome gets UNKNOWN.
- Messages and metadata are truncated, because HTTP/2 peers may refuse more than 8 KiB of trailers.

The details are a google.rpc.Status in the trailer `grpc-status-details-bin`. It is built here, because grpcio-status
would save only three lines. `docs/reference/errors.md` shows the table, and a test keeps the two equal.
"""

from google.protobuf import any_pb2, duration_pb2
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped] # no py.typed in the package
from grpc import StatusCode

from raftcache.errors import (
    Compacted,
    ConfigError,
    Corruption,
    DataDirectoryInUse,
    DeadlineExpired,
    Fenced,
    IdentityMismatch,
    InvalidRequest,
    LeaseExpired,
    NamespaceChanged,
    NamespaceNotFound,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    PreconditionFailed,
    ProtocolError,
    QuotaExceeded,
    RaftCacheError,
    RecallPending,
    ResultDropped,
    SessionExpired,
    SessionWindow,
    StorageFull,
    Unauthenticated,
    Unavailable,
    UnsupportedVersion,
    WrongShard,
    WrongType,
)
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.net.http2.hpack import Fields
from raftcache.v1 import types_pb2

DOMAIN = "raftcache"
"""The `domain` of the google.rpc.ErrorInfo in error details. Reasons are unique within it."""

CODES: dict[type[RaftCacheError], StatusCode] = {
    RaftCacheError: StatusCode.INTERNAL,
    InvalidRequest: StatusCode.INVALID_ARGUMENT,
    WrongType: StatusCode.FAILED_PRECONDITION,
    UnsupportedVersion: StatusCode.FAILED_PRECONDITION,
    ConfigError: StatusCode.INVALID_ARGUMENT,
    NotLeader: StatusCode.UNAVAILABLE,
    WrongShard: StatusCode.ABORTED,
    Unavailable: StatusCode.UNAVAILABLE,
    Overloaded: StatusCode.RESOURCE_EXHAUSTED,
    RecallPending: StatusCode.UNAVAILABLE,
    DeadlineExpired: StatusCode.DEADLINE_EXCEEDED,
    SessionExpired: StatusCode.FAILED_PRECONDITION,
    SessionWindow: StatusCode.OUT_OF_RANGE,
    Compacted: StatusCode.OUT_OF_RANGE,
    LeaseExpired: StatusCode.NOT_FOUND,
    Fenced: StatusCode.FAILED_PRECONDITION,
    PreconditionFailed: StatusCode.FAILED_PRECONDITION,
    NamespaceNotFound: StatusCode.NOT_FOUND,
    NamespaceChanged: StatusCode.ABORTED,
    QuotaExceeded: StatusCode.RESOURCE_EXHAUSTED,
    Unauthenticated: StatusCode.UNAUTHENTICATED,
    PermissionDenied: StatusCode.PERMISSION_DENIED,
    OutcomeUnknown: StatusCode.UNKNOWN,
    ResultDropped: StatusCode.OUT_OF_RANGE,
    Corruption: StatusCode.DATA_LOSS,
    StorageFull: StatusCode.RESOURCE_EXHAUSTED,
    IdentityMismatch: StatusCode.FAILED_PRECONDITION,
    DataDirectoryInUse: StatusCode.FAILED_PRECONDITION,
    ProtocolError: StatusCode.INTERNAL,
}

RETRY_DELAY_MS: dict[str, int] = {
    # A leader hint or a newer shard map exists already, and takes one round trip to fetch.
    NotLeader.reason: 20,
    WrongShard.reason: 20,
    NamespaceChanged.reason: 20,
    # An election takes one to two seconds. Several retries in that time notice its end soon.
    Unavailable.reason: 200,
    # A full queue of this node drains in some tens of milliseconds.
    Overloaded.reason: 100,
    # A slow client may drop its copy at any moment.
    RecallPending.reason: 20,
    # An operator must free disk space.
    StorageFull.reason: 5_000,
}
"""The delay that google.rpc.RetryInfo suggests to clients, for each retryable reason."""
TRANSIENT_REASONS = frozenset(
    [*RETRY_DELAY_MS, OutcomeUnknown.reason, Corruption.reason, DeadlineExpired.reason, IdentityMismatch.reason]
)
"""The errors that another attempt, perhaps at another node, may overcome if the request is safe to repeat."""

MESSAGE_BYTES_MAX = 1024
"""The size to which an error's message is truncated. The message is sent twice: percent-encoded, which at worst triples
its size, and in base64 in the details. Together they take up to 4.4 KiB.
"""
METADATA_ITEMS_MAX = 8
METADATA_VALUE_BYTES_MAX = 128
"""The size to which each value of an error's metadata is truncated. Eight items take 1.7 KiB in base64, so all trailers
stay below 8 KiB.
"""
VIOLATION_BYTES_MAX = 128


def status_code(error: RaftCacheError) -> StatusCode:
    """Returns the gRPC status code for `error`."""
    for cls in type(error).__mro__:
        if (code := CODES.get(cls)) is not None:
            return code
    raise AssertionError(f"{type(error)} does not descend from RaftCacheError")


def error_status_of(error: RaftCacheError, shard: int = -1) -> ErrorStatus:
    """Returns the gRPC status of `error`, with details. A negative `shard` means none."""
    code, message = status_code(error), _truncate(error.message, MESSAGE_BYTES_MAX)
    number: int = code.value[0]
    info = _error_info(error, shard)
    details = [_pack(info)]
    delay_ms = RETRY_DELAY_MS.get(error.reason, 0)
    if delay_ms:
        delay = duration_pb2.Duration(seconds=delay_ms // 1000, nanos=delay_ms % 1000 * 1_000_000)
        details.append(_pack(error_details_pb2.RetryInfo(retry_delay=delay)))
    if isinstance(error, InvalidRequest):
        violation = error_details_pb2.BadRequest.FieldViolation(
            field=error.metadata.get("field", ""),
            description=_truncate(message, VIOLATION_BYTES_MAX),
            reason=error.reason,
        )
        details.append(_pack(error_details_pb2.BadRequest(field_violations=[violation])))
    return _error_status(status_pb2.Status(code=number, message=message, details=details), info)


def as_indefinite(error_status: ErrorStatus) -> ErrorStatus:
    """Returns the status for a call that failed, although an earlier attempt or another part may have taken effect."""
    status, info = status_pb2.Status.FromString(error_status.details), error_details_pb2.ErrorInfo()
    if not status.details or not status.details[0].Unpack(info) or info.metadata["definite"] == "false":
        return error_status
    info.metadata["definite"] = "false"
    status.details[0].Pack(info)
    status.message += " (an earlier attempt or another part of this call may have taken effect)"
    return _error_status(status, info)


def _error_status(status: status_pb2.Status, info: error_details_pb2.ErrorInfo) -> ErrorStatus:
    """Repeats the main facts as plain trailers, for clients that do not decode the details."""
    is_transient = info.reason in TRANSIENT_REASONS
    trailers: Fields = (
        (b"raftcache-reason", info.reason.encode()),
        (b"raftcache-definite", info.metadata["definite"].encode()),
        (b"raftcache-transient", b"true" if is_transient else b"false"),
    )
    if not is_transient:
        # A retry policy sees only the code, which transient errors may share. This stops it (gRFC A6).
        trailers += ((b"grpc-retry-pushback-ms", b"-1"),)
    return ErrorStatus(status.code, status.message, status.SerializeToString(), trailers)


def fill_detail(detail: types_pb2.ErrorDetail, error: RaftCacheError, shard: int = -1) -> None:
    """Writes `error` into `detail`, which reports the failure of a single operation, for example in a batch. A negative
    `shard` means that the error names no shard.
    """
    detail.code = status_code(error).value[0]
    detail.reason = error.reason
    detail.message = _truncate(error.message, MESSAGE_BYTES_MAX)
    detail.definite = error.definite
    detail.retryable = error.retryable
    for name, value in _error_metadata(error, shard).items():
        detail.metadata[name] = value


def _error_metadata(error: RaftCacheError, shard: int) -> dict[str, str]:
    """Returns the error's metadata with the shard added. Long values are truncated, and excess items are dropped."""
    facts = {name: _truncate(value, METADATA_VALUE_BYTES_MAX) for name, value in error.metadata.items()}
    if shard >= 0:
        facts.setdefault("shard", str(shard))
    return dict(list(facts.items())[-METADATA_ITEMS_MAX:])


def _error_info(error: RaftCacheError, shard: int) -> error_details_pb2.ErrorInfo:
    """Returns the error's reason and metadata, including whether it is definite and retryable."""
    facts = _error_metadata(error, shard)
    facts["definite"] = "true" if error.definite else "false"
    facts["retryable"] = "true" if error.retryable else "false"
    return error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=facts)


def _pack(
    message: error_details_pb2.ErrorInfo | error_details_pb2.RetryInfo | error_details_pb2.BadRequest,
) -> any_pb2.Any:
    """Wraps an error detail in a protobuf `Any`, the form in which a `google.rpc.Status` holds its details."""
    packed = any_pb2.Any()
    packed.Pack(message)
    return packed


def _truncate(text: str, bytes_max: int) -> str:
    """Returns `text` as valid UTF-8 of at most `bytes_max` bytes. A truncated text ends in "..."."""
    data = text.encode("utf-8", "backslashreplace")
    if len(data) <= bytes_max:
        return data.decode()
    return data[: bytes_max - 3].decode("utf-8", "ignore") + "..."
