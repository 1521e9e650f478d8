"""The `grpc-timeout` header, in which a gRPC client sends the time that is left until a call's deadline.

Its value is up to eight digits and a unit. grpc-go and grpc-java send microseconds or nanoseconds, so it is the one
header that differs from call to call.
"""

from typing import Final

from raftcache.net.http2 import huffman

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
_CODED_BYTES_MAX: Final = 7
"""The length of the longest Huffman-coded timeout: eight digits of six bits, and a unit of seven."""
_CODED_UNITS_NS: Final = {
    int("1" + huffman.code_of(unit) + "1" * padding, 2): unit_ns
    for unit, unit_ns in _UNITS_NS.items()
    for padding in range(8)
}
"""Maps the final bits of a Huffman-coded timeout to the nanoseconds of its unit. A key consists of a one-bit that marks
its start, the unit's code, and the padding.
"""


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


def parse_coded_timeout(block: bytes, start: int, end: int) -> tuple[int, int]:
    """Parses the Huffman-coded `grpc-timeout` in `block[start:end]`. Returns its nanoseconds and its length when
    decoded, or `(NO_TIMEOUT, 0)` if it is anything else than a well-formed timeout.

    It allocates nothing when compiled, and so is several times as fast as decoding the string and parsing that.
    """
    if end - start > _CODED_BYTES_MAX:
        return NO_TIMEOUT, 0
    bits = 0
    for at in range(start, end):
        bits = bits << 8 | block[at]
    left, number, digits = 8 * (end - start), 0, 0
    while left >= 6:
        # RFC 7541, appendix B: 0 to 2 have the codes 00000 to 00010, and 3 to 9 have 011001 to 011111.
        code = bits >> (left - 6) & 0b111111
        if code <= 0b000101:
            number, left = 10 * number + (code >> 1), left - 5
        elif 0b011001 <= code <= 0b011111:
            number, left = 10 * number + code - 0b011001 + 3, left - 6
        else:
            break
        digits += 1
    unit_ns = _CODED_UNITS_NS.get(1 << left | bits & ((1 << left) - 1))
    if unit_ns is None or not 0 < digits <= _DIGITS_MAX:
        return NO_TIMEOUT, 0
    return number * unit_ns, digits + 1
