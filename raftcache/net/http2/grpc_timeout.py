"""The `grpc-timeout` header, in which a gRPC client sends the time that is left until a call's deadline.

Its value is up to eight digits and a unit. grpc-go and grpc-java send microseconds or nanoseconds, so it is the one
header that differs from call to call.
"""

from typing import Final

TIMEOUT_FIELD: Final = b"grpc-timeout"
NO_TIMEOUT: Final = -1
"""Stands for the timeout of a request that has no well-formed `grpc-timeout` header."""

_DIGITS_MAX: Final = 8
_UNITS_NS: Final = {
    ord("H"): 3_600_000_000_000,
    ord("M"): 60_000_000_000,
    ord("S"): 1_000_000_000,
    ord("m"): 1_000_000,
    ord("u"): 1_000,
    ord("n"): 1,
}


def parse_timeout_ns(value: bytes) -> int:
    """Converts the value of a `grpc-timeout` header to nanoseconds. Returns `NO_TIMEOUT` if it is malformed."""
    digits = len(value) - 1
    if not 0 < digits <= _DIGITS_MAX:
        return NO_TIMEOUT
    # When compiled, this loop is faster than slicing the value and calling `int`.
    number = 0
    for at in range(digits):
        digit = value[at] - 0x30
        if not 0 <= digit <= 9:
            return NO_TIMEOUT
        number = 10 * number + digit
    unit_ns = _UNITS_NS.get(value[digits])
    return NO_TIMEOUT if unit_ns is None else number * unit_ns
