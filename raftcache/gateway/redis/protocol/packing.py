"""Serializes lists of byte strings, the format of the Redis server's messages to other nodes and to the Lua process."""

import struct


def pack(parts: list[bytes]) -> bytes:
    """Serializes `parts` as their number, their lengths and their contents. Numbers are 32-bit little-endian."""
    return b"".join([struct.pack(f"<I{len(parts)}I", len(parts), *map(len, parts)), *parts])


def unpack(data: bytes) -> list[bytes]:
    """Reverses `pack`. Raises: `ValueError` or `struct.error` if `data` is malformed."""
    count = int.from_bytes(data[:4], "little")
    at = 4 + 4 * count
    parts = []
    for size in struct.unpack_from(f"<{count}I", data, 4):
        parts.append(data[at : at + size])
        at += size
    if at != len(data):
        raise ValueError(f"a packed list announces {at} bytes, but has {len(data)}")
    return parts
