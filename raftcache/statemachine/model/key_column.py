"""The binary format of a list of keys: all lengths (u32, big-endian), then all keys. The caller stores their count."""

from struct import pack, unpack_from


def encode_column(keys: list[bytes]) -> bytes:
    """Encodes `keys` as all their lengths followed by all their bytes."""
    return b"".join([pack(f">{len(keys)}I", *map(len, keys)), *keys])


def read_column(data: bytes, at: int, count: int) -> tuple[list[bytes], int]:
    """Decodes `count` keys at offset `at`, and returns them with the offset of their end.

    The caller must check that the end lies within `data`.

    Raises: `struct.error`.
    """
    lengths: tuple[int, ...] = unpack_from(f">{count}I", data, at)
    at += 4 * count
    keys = []
    for length in lengths:
        keys.append(data[at : at + length])
        at += length
    return keys, at
