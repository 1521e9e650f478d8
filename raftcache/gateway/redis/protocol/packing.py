"""Serializes lists of byte strings, the format of the Redis server's messages to other nodes and to the Lua process."""

import struct


def pack(parts: list[bytes]) -> bytes:
    """Serializes a list of byte strings: their number, then the length of each, then their contents. Numbers have 32
    bits, little-endian.
    """
    return b"".join([struct.pack(f"<I{len(parts)}I", len(parts), *map(len, parts)), *parts])


def unpack(data: bytes) -> list[bytes]:
    """Returns the list of byte strings that `pack` has serialized. Raises: `ValueError` or `struct.error` if `data` is
    malformed.
    """
    count = int.from_bytes(data[:4], "little")
    at = 4 + 4 * count
    parts = []
    for size in struct.unpack_from(f"<{count}I", data, 4):
        parts.append(data[at : at + size])
        at += size
    if at != len(data):
        raise ValueError(f"a packed list announces {at} bytes, but has {len(data)}")
    return parts
