"""gRPC's wire format on top of HTTP/2: request headers, length-prefixed messages and statuses.

The protocol is defined in doc/PROTOCOL-HTTP2.md and doc/compression.md of the gRPC project.

Rules of this file:
- It has pure functions and one small state machine, `MessageReader`. It keeps no HTTP/2 state and no calls.
- A caller's mistake raises `WireError`, whose gRPC status becomes the status of the call.
- A message never takes more memory than `message_bytes_max`, whether or not it is compressed.
"""

import binascii
import struct
import zlib
from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Final

from raftcache.net.http2.grpc_timeout import NO_TIMEOUT, TIMEOUT_FIELD, parse_timeout_ns
from raftcache.net.http2.hpack import Fields, HeaderList
from raftcache.net.http2.sender import ResponseTemplate

UNKNOWN: Final = 2
INVALID_ARGUMENT: Final = 3
DEADLINE_EXCEEDED: Final = 4
NOT_FOUND: Final = 5
PERMISSION_DENIED: Final = 7
RESOURCE_EXHAUSTED: Final = 8
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13
UNAVAILABLE: Final = 14
UNAUTHENTICATED: Final = 16

STATUS_NAMES: Final = (
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
)
"""The names of the gRPC status codes, indexed by code."""

DETAILS_TRAILER: Final = b"grpc-status-details-bin"
"""The name of the trailer that carries an error's details, as a serialised google.rpc.Status in base64."""

CLUSTER_FIELD: Final = b"raftcache-cluster"
"""The metadata key for the decimal id of the intended cluster. A node of another cluster refuses the call."""

AUTHORIZATION_FIELD: Final = b"authorization"
"""The request metadata key for the caller's credentials: `Bearer TOKEN`, or `Basic` with `user:password` in base64."""

PREVIOUS_ATTEMPTS_FIELD: Final = b"grpc-previous-rpc-attempts"
"""The header with which a gRPC library marks a retry (gRFC A6)."""

TRACEPARENT_FIELD: Final = b"traceparent"
"""The request metadata key for the W3C trace context of the caller's span."""
CACHE_LIST_KEYS_MAX: Final = 512
"""The most keys in one list of a `Cache` request. A node handles that many in about a millisecond."""

REPLY_BYTES_FIELD: Final = b"raftcache-reply-bytes-max"
"""The request metadata key for the largest response that the caller accepts, as a decimal number of bytes."""

PREFIX_BYTES: Final = 5
_PREFIX: Final = struct.Struct(">BL")

ACCEPTED_ENCODINGS: Final = b"identity,gzip"

RESPONSE_HEAD: Final[Fields] = (
    (b":status", b"200"),
    (b"content-type", b"application/grpc"),
    (b"grpc-accept-encoding", ACCEPTED_ENCODINGS),
)
OK_TRAILERS: Final[Fields] = ((b"grpc-status", b"0"),)
OK_RESPONSE: Final = ResponseTemplate(RESPONSE_HEAD, OK_TRAILERS)

_RESERVED: Final = (b":", b"grpc-")
_TRANSPORT: Final = frozenset({b"content-type", b"te"})
"""gRPC's own headers. Like those with a prefix in `_RESERVED`, they are left out of the caller's metadata."""


@dataclass(frozen=True, slots=True)
class ErrorStatus:
    """The gRPC status of a failed call: a code, a message and optional details."""

    code: int
    """The gRPC status code. It is never 0 (OK)."""
    message: str
    """The error text for people. It may hold any characters, and is percent-encoded when it is sent."""
    details: bytes = b""
    """A serialised google.rpc.Status with the error's details, or empty if there are none."""
    trailers: Fields = ()
    """Text trailers to send after the status, such as `raftcache-reason`."""


class WireError(Exception):
    """Raised for malformed headers or messages. The call must end with `error_status`."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.error_status = ErrorStatus(code, message)


class MessageTooLarge(WireError):
    """Raised for a gRPC message that is larger than the receiver's limit. The message is not read."""

    def __init__(self, size: int) -> None:
        super().__init__(RESOURCE_EXHAUSTED, f"a message of {size} bytes or more is too large: split it")
        self.size = size


@dataclass(slots=True, eq=False)
class RequestHead:
    """The parsed headers of a request, without the timeout, so that requests that differ in it share one object."""

    method: str
    gzip: bool
    """Whether the request's compressed messages use gzip. If not, it must have no compressed messages."""
    fields: Fields
    http_status: bytes = b"200"
    """The HTTP status to respond with: 200 for a gRPC request. Any other request gets only an HTTP error status."""
    error: ErrorStatus | None = None
    """The status with which the call must be refused because of its headers, or None if they are acceptable."""
    cluster: str = ""
    """The id of the cluster that the call is meant for, or empty if the caller names none."""
    has_previous_attempts: bool = False
    authorization: bytes = b""
    """The value of the `authorization` header, or no bytes if there is none."""


def parse_request_head(headers: HeaderList) -> RequestHead:
    """Parses the validated headers of a request. Problems are in the result's `http_status` and `error`."""
    values = dict(headers.fields)  # Of a repeated header, the last value counts.
    encoding, timeout = values.get(b"grpc-encoding", b"identity"), values.get(TIMEOUT_FIELD, b"")
    head = RequestHead(
        values.get(b":path", b"").decode("ascii", "replace"),
        encoding == b"gzip",
        headers.fields,
        cluster=values.get(CLUSTER_FIELD, b"").decode("ascii", "replace"),
        has_previous_attempts=values.get(PREVIOUS_ATTEMPTS_FIELD, b"0") != b"0",
        authorization=values.get(AUTHORIZATION_FIELD, b""),
    )
    if headers.too_large:
        head.error = ErrorStatus(RESOURCE_EXHAUSTED, "the request's metadata is too large")
    elif not is_grpc(values.get(b"content-type", b"")):
        head.http_status = b"415"
    elif values.get(b":method") != b"POST":
        head.http_status = b"405"
    elif encoding not in (b"identity", b"gzip"):
        named = encoding.decode("ascii", "replace")
        head.error = ErrorStatus(UNIMPLEMENTED, f"compression with {named!r} is not supported; use identity or gzip")
    elif timeout and parse_timeout_ns(timeout) == NO_TIMEOUT:
        head.error = ErrorStatus(
            INTERNAL, f"grpc-timeout is {timeout!r}: up to eight digits and one of H M S m u n are expected"
        )
    return head


def is_grpc(content_type: bytes) -> bool:
    # gRPC-Web ("application/grpc-web") is another protocol.
    return content_type == b"application/grpc" or content_type.startswith((b"application/grpc+", b"application/grpc;"))


def metadata_of(fields: Fields) -> dict[str, str | bytes]:
    """Returns a request's custom metadata. The values of `-bin` keys are decoded, or left out if not base64."""
    metadata: dict[str, str | bytes] = {}
    for name, value in fields:
        if name.startswith(_RESERVED) or name in _TRANSPORT:
            continue
        key = name.decode("ascii")
        if not key.endswith("-bin"):
            metadata[key] = value.decode("latin-1")
            continue
        data = decode_binary_header(value)
        if data is not None:
            metadata[key] = data
    return metadata


def decode_binary_header(value: bytes) -> bytes | None:
    """Decodes the base64 value of a header whose name ends in `-bin`. Returns None if it is not valid base64."""
    # Several values may be joined by commas, and padding may be missing.
    last = value.rpartition(b",")[2].strip()
    padded = last + b"=" * (-len(last) % 4)
    if padded.endswith(b"==="):  # Older Pythons accept surplus padding.
        return None
    try:
        return b64decode(padded, validate=True)
    except binascii.Error:
        return None


def trailers_of(error_status: ErrorStatus) -> Fields:
    """Returns the HTTP/2 trailers that end a gRPC call with this error status."""
    trailers = [(b"grpc-status", b"%d" % error_status.code), (b"grpc-message", percent_encode(error_status.message))]
    if error_status.details:
        trailers.append((DETAILS_TRAILER, b64encode(error_status.details).rstrip(b"=")))
    return tuple(trailers) + error_status.trailers


def percent_encode(message: str) -> bytes:
    """Encodes a text as the value of `grpc-message`: UTF-8, with the percent sign and all bytes outside printable ASCII
    as %XX.

    A space at either end is escaped too. gRPC would allow it there, but RFC 9113 §8.2.1 does not.
    """
    data = message.encode("utf-8", "backslashreplace")
    encoded = b"".join([_PERCENT_ENCODED[byte] for byte in data])
    if encoded[:1] == b" ":
        encoded = b"%20" + encoded[1:]
    return encoded[:-1] + b"%20" if encoded[-1:] == b" " else encoded


_PERCENT_ENCODED: Final = tuple(
    bytes((byte,)) if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte for byte in range(256)
)


def prefix_of(message: bytes) -> bytes:
    """Returns the five bytes that precede an uncompressed message on the wire."""
    return _PREFIX.pack(0, len(message))


def frame_message(message: bytes) -> bytes:
    """Returns gRPC's five-byte prefix for an uncompressed message, followed by `message`."""
    return _PREFIX.pack(0, len(message)) + message


def whole_message(data: bytes) -> bytes | None:
    """Returns the message if `data` is exactly one uncompressed gRPC message with its prefix, and else None. This
    common case needs no `MessageReader`.
    """
    if len(data) >= PREFIX_BYTES and _PREFIX.unpack_from(data) == (0, len(data) - PREFIX_BYTES):
        return data[PREFIX_BYTES:]
    return None


class MessageReader:
    """Reassembles the length-prefixed gRPC messages of one stream from its DATA frames, and decompresses them."""

    __slots__ = ("_buffer", "_gzip", "_message_bytes_max", "_next_bytes")

    def __init__(self, message_bytes_max: int, *, gzip: bool) -> None:
        self._message_bytes_max = message_bytes_max
        self._gzip = gzip
        self._buffer = bytearray()
        self._next_bytes = PREFIX_BYTES
        """The bytes needed to parse on: the next length prefix, and its message once that length is known."""

    @property
    def buffered(self) -> int:
        """The number of received bytes that have not been returned as messages yet."""
        return len(self._buffer)

    @property
    def missing(self) -> int:
        """The number of bytes missing from the next message, or from its prefix if the length is not known yet."""
        return max(self._next_bytes - len(self._buffer), 0)

    def feed(self, data: bytes) -> None:
        """Buffers DATA. Raises: `WireError` if the next message is too large, or its compression is undeclared."""
        self._buffer += data
        self._read_prefix()

    def next(self) -> bytes | None:
        """Takes the next complete message, or returns None. Raises: `WireError` if it is malformed or too large."""
        buffer = self._buffer
        self._read_prefix()
        if len(buffer) < self._next_bytes:
            return None
        compressed, length = _PREFIX.unpack_from(buffer)
        message = bytes(memoryview(buffer)[PREFIX_BYTES : PREFIX_BYTES + length])
        if compressed:
            message = self._decompressed(message)  # before the `del`: the bytes of a message that fails stay counted
        del buffer[: PREFIX_BYTES + length]
        self._next_bytes = PREFIX_BYTES  # the next prefix is read later, so its error cannot lose this message
        return message

    def _read_prefix(self) -> None:
        """Reads the next message's length prefix if it has arrived. Raises: `WireError`, as `feed` does."""
        if self._next_bytes > PREFIX_BYTES or len(self._buffer) < PREFIX_BYTES:
            return
        compressed, length = _PREFIX.unpack_from(self._buffer)
        if length > self._message_bytes_max:
            raise MessageTooLarge(length)
        if compressed > 1 or (compressed and not self._gzip):
            raise WireError(INTERNAL, "a message is marked as compressed, but grpc-encoding specifies no compression")
        self._next_bytes = PREFIX_BYTES + length

    def _decompressed(self, message: bytes) -> bytes:
        """Returns a gzip-compressed gRPC message decompressed. Raises: `MessageTooLarge` as soon as it exceeds the size
        limit; `WireError` if it is not exactly one valid gzip member.
        """
        # One byte beyond the limit shows that there is more, and a bomb is not unpacked any further.
        unpacker = zlib.decompressobj(wbits=31)
        try:
            data = unpacker.decompress(message, self._message_bytes_max + 1)
        except zlib.error as error:
            raise WireError(INTERNAL, f"a message is not valid gzip: {error}") from None
        if len(data) > self._message_bytes_max:
            raise MessageTooLarge(len(data))
        if not unpacker.eof:
            raise WireError(INTERNAL, "a message has truncated gzip data")
        if unpacker.unused_data:
            # For example a second gzip member. gRPC's libraries refuse it too, and ignoring it would lose part of the
            # message.
            raise WireError(INTERNAL, "a message has extra bytes after its gzip data")
        return data
