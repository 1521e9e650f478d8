"""Serializes lists of byte strings, the format of the Redis server's messages to other nodes and to the Lua process."""

import struct


def pack(parts: list[bytes]) -> bytes:
    """Serializes `parts` as their number, their lengths and their contents. Numbers are 32-bit little-endian."""
    if len(parts) == 1:
        return struct.pack("<II", 1, len(parts[0])) + parts[0]
    return b"".join([struct.pack(f"<I{len(parts)}I", len(parts), *map(len, parts)), *parts])


def _number_at(data: bytes, at: int) -> int:
    """Returns the 32-bit number at `data[at]`. Compiled, this is faster than `struct`."""
    return data[at] | data[at + 1] << 8 | data[at + 2] << 16 | data[at + 3] << 24


def unpack(data: bytes) -> list[bytes]:
    """Reverses `pack`. Raises: `ValueError` or `IndexError` if `data` is malformed."""
    count = _number_at(data, 0)
    at = 4 + 4 * count
    parts = []
    for position in range(count):
        size = _number_at(data, 4 + 4 * position)
        parts.append(data[at : at + size])
        at += size
    if at != len(data):
        raise ValueError(f"a packed list announces {at} bytes, but has {len(data)}")
    return parts


def packed_count(data: bytes) -> int:
    """Returns the number of parts that the packed list `data` announces."""
    return int.from_bytes(data[:4], "little")
