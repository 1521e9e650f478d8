"""The strings in which Redis stores HyperLogLogs: a header of 16 bytes, and 16,384 registers.

The dense encoding packs the registers in 6 bits each, lowest bits first, and the sparse one stores runs of equal registers.
"""

from typing import Final

INDEX_BITS: Final = 14
REGISTERS: Final = 1 << INDEX_BITS
DENSE_BYTES: Final = REGISTERS * 6 // 8

_HEADER_BYTES: Final = 16
_RUNS: Final = [
    bytes(code + 1) if code < 0x80 else bytes([(code >> 2 & 31) + 1] * (code % 4 + 1)) for code in range(256)
]
"""For each one-byte opcode of the sparse encoding, its run of registers, with one byte per register."""


def registers_of(value: bytes) -> bytes | None:
    """Returns the packed registers of a HyperLogLog in either encoding, or None if `value` is no valid HyperLogLog."""
    if value.startswith(b"HYLL\0") and len(value) == _HEADER_BYTES + DENSE_BYTES:
        return value[_HEADER_BYTES:]
    if value.startswith(b"HYLL\1") and (registers := decode_sparse(value[_HEADER_BYTES:])) is not None:
        return registers.to_bytes(DENSE_BYTES, "little")
    return None


def decode_sparse(codes: bytes) -> int | None:
    """Decodes the body of a sparse HyperLogLog into packed registers.

    Each code is a run of x + 1 equal registers: `00xxxxxx` and `01xxxxxx xxxxxxxx` of zeros, and `1vvvvvxx` of the
    value v + 1. Returns None if the runs do not cover exactly all registers.
    """
    ranks, remaining = bytearray(), iter(codes)
    for code in remaining:
        if 0x40 <= code < 0x80:
            ranks += bytes(1 + ((code & 63) << 8 | next(remaining, 0)))
            if len(ranks) > REGISTERS:
                break
        else:
            ranks += _RUNS[code]
    if len(ranks) != REGISTERS:
        return None
    # Every three bytes hold four registers. Each of the four is put at the start of those bytes, and then shifted.
    spread, registers = bytearray(DENSE_BYTES), 0
    for position in range(4):
        spread[::3] = ranks[position::4]
        registers |= int.from_bytes(spread, "little") << 6 * position
    return registers
