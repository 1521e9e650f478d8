"""The client's side of gRPC over HTTP/2: builds request headers, and reads response headers and trailers.

The functions are pure. Whatever a server or a proxy sends, the outcome is a gRPC status.
"""

import re
from dataclasses import dataclass
from typing import Final

from raftcache.net.http2.grpc_timeout import TIMEOUT_FIELD
from raftcache.net.http2.grpc_wire import (
    DETAILS_TRAILER,
    INTERNAL,
    PERMISSION_DENIED,
    STATUS_NAMES,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    UNKNOWN,
    ErrorStatus,
    decode_binary_header,
    is_grpc,
)
from raftcache.net.http2.hpack import Fields, HeaderList

_MS_PER_SECOND: Final = 1_000
_COARSE_ABOVE_MS: Final = 1_000
_COARSE_MS: Final = 10
_TIMEOUT_MS_MAX: Final = 99_999_999
"""The largest timeout in milliseconds that fits the eight digits of `grpc-timeout`, about 27 hours."""

_CODE_BY_HTTP_STATUS: Final = {
    b"400": INTERNAL,
    b"401": UNAUTHENTICATED,
    b"403": PERMISSION_DENIED,
    b"404": UNIMPLEMENTED,
    b"429": UNAVAILABLE,
    b"502": UNAVAILABLE,
    b"503": UNAVAILABLE,
    b"504": UNAVAILABLE,
}
"""The gRPC status code for each HTTP error status, from doc/http-grpc-status-mapping.md of the gRPC project."""

_escapes: Final = re.compile(rb"%([0-9A-Fa-f]{2})")


def build_request_headers(
    path: str, timeout_ms: int | None, *, authority: str, scheme: str, agent: str, metadata: Fields = ()
) -> Fields:
    """Returns the headers of a request for the method `path`. With `timeout_ms` None, the call has no deadline."""
    timeout = () if timeout_ms is None else ((TIMEOUT_FIELD, b"%dm" % timeout_ms),)
    return (
        (b":method", b"POST"),
        (b":scheme", scheme.encode()),
        (b":path", path.encode()),
        (b":authority", authority.encode()),
        (b"te", b"trailers"),
        (b"content-type", b"application/grpc"),
        (b"user-agent", agent.encode()),
        *metadata,
        *timeout,
    )


def timeout_ms(seconds: float) -> int:
    """Converts a call's timeout to the milliseconds to send as `grpc-timeout`, rounding up.

    Above one second it rounds to a multiple of 10 ms, so that calls with similar timeouts have identical, cacheable
    headers. The client enforces the exact deadline itself.
    """
    ms = int(seconds * _MS_PER_SECOND) + 1
    if ms > _COARSE_ABOVE_MS:
        ms = -(-(ms - 1) // _COARSE_MS) * _COARSE_MS
    return min(ms, _TIMEOUT_MS_MAX)


@dataclass(slots=True, eq=False)
class ResponseHead:
    """The parsed headers of a gRPC response. Identical header lists share one object."""

    error_status: ErrorStatus | None
    """The call's error if the headers show that the response is not gRPC or cannot be decoded. Otherwise None."""
    gzip: bool


def parse_response_head(headers: HeaderList) -> ResponseHead:
    """Parses the validated headers of a response. If it has no body, they must also go to `status_of`."""
    status, values = headers.fields[0][1], dict(headers.fields)
    content_type, encoding = values.get(b"content-type", b""), values.get(b"grpc-encoding", b"")
    error_status = None
    if status != b"200":
        error_status = ErrorStatus(
            _CODE_BY_HTTP_STATUS.get(status, UNKNOWN), f"the response is HTTP status {status.decode()}, and not gRPC"
        )
    elif not is_grpc(content_type):
        error_status = ErrorStatus(
            UNKNOWN, f"the response is {content_type.decode('ascii', 'replace')!r}, and not gRPC"
        )
    elif encoding not in (b"", b"identity", b"gzip"):
        named = encoding.decode("ascii", "replace")
        error_status = ErrorStatus(INTERNAL, f"the response is compressed by {named!r}, which was not asked for")
    return ResponseHead(error_status, encoding == b"gzip")


def status_of(fields: Fields, head: ResponseHead) -> ErrorStatus | None:
    """Returns the error status with which a call ended, or None if it succeeded. `fields` are the trailers, or the
    headers of a response that has nothing else.
    """
    values = dict(fields)
    status = values.get(b"grpc-status", b"")
    if status == b"0" or not status:
        missing = None if status else ErrorStatus(UNKNOWN, "the response ends without a gRPC status")
        return head.error_status or missing
    if not status.isdigit() or len(status) > 2 or int(status) >= len(STATUS_NAMES):
        return ErrorStatus(UNKNOWN, f"the response's gRPC status is {status!r}")
    details = decode_binary_header(values.get(DETAILS_TRAILER, b"")) or b""
    return ErrorStatus(int(status), percent_decode(values.get(b"grpc-message", b"")), details)


def percent_decode(message: bytes) -> str:
    """Decodes the percent-encoded value of `grpc-message`. An invalid escape is kept as it is."""
    return _escapes.sub(lambda found: bytes((int(found[1], 16),)), message).decode("utf-8", "replace")
