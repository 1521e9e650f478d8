"""A list of keys as bytes: all lengths (u16, big-endian), then all keys. Their count stands before it, in the caller's format."""

from struct import pack, unpack_from


def encode_column(keys: list[bytes]) -> bytes:
    """Raises: `struct.error` where a key is too long."""
    return b"".join([pack(f">{len(keys)}H", *map(len, keys)), *keys])


def read_column(data: bytes, at: int, count: int) -> tuple[list[bytes], int]:
    """The `count` keys at `at`, and where they end. The caller checks that this is within `data`. Raises: `struct.error`."""
    lengths: tuple[int, ...] = unpack_from(f">{count}H", data, at)
    at += 2 * count
    keys = []
    for length in lengths:
        keys.append(data[at : at + length])
        at += length
    return keys, at
