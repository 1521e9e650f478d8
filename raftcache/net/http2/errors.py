"""HTTP/2 error codes, and the exceptions for a peer's protocol violations.

An `HpackError` becomes a `ConnectionViolation`, because the two ends no longer agree on the compression state. None of
these exceptions escapes from `Http2Connection.receive`.
"""

from typing import Final

NO_ERROR: Final = 0x0
PROTOCOL_ERROR: Final = 0x1
FLOW_CONTROL_ERROR: Final = 0x3
STREAM_CLOSED: Final = 0x5
FRAME_SIZE_ERROR: Final = 0x6
REFUSED_STREAM: Final = 0x7
CANCEL: Final = 0x8
COMPRESSION_ERROR: Final = 0x9
ENHANCE_YOUR_CALM: Final = 0xB
"""The error code for a peer that causes excessive load. Like the other codes of RFC 9113 §7, it is a plain integer
because hot code compares it.
"""


class HpackError(Exception):
    """Raised for an HTTP/2 header block that cannot be decoded."""


class ConnectionViolation(Exception):
    """Raised when the peer breaks HTTP/2 in a way that ends the whole connection with a GOAWAY."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code
        self.reason = reason


class StreamViolation(Exception):
    """Raised when the peer breaks HTTP/2 on one stream. That stream is reset, and the connection continues."""

    def __init__(self, stream_id: int, code: int, reason: str) -> None:
        super().__init__(reason)
        self.stream_id = stream_id
        self.code = code
        self.reason = reason
