"""Packs many keys into one `bytes` object, for indexes that hold every key of a shard in memory.

A `bytes` object of its own costs a key about 50 bytes beyond its length. Packed, it costs one byte: the `SEPARATOR`.
Searching, splitting and joining packed keys are single calls of `bytes` methods, and so are fast even when interpreted.
"""

from typing import Final

SEPARATOR: Final = b"\xff"
"""The byte between two packed keys. It does not occur in an escaped key, nor in UTF-8 text."""


def escape(key: bytes) -> bytes:
    """Returns `key` encoded without the byte `SEPARATOR`. Escaped keys sort as the keys themselves do."""
    return key.replace(b"\xfe", b"\xfe\x00").replace(SEPARATOR, b"\xfe\x01")


def packed_bytes(blocks: list[bytes]) -> int:
    """Estimates the total length of `blocks` from at most 512 of them. There must be at least one."""
    sample = blocks[:: 1 + len(blocks) // 512]
    return sum(map(len, sample)) * len(blocks) // len(sample)


def unescape(escaped: bytes) -> bytes:
    """Returns the key that `escape` has encoded as `escaped`."""
    return escaped.replace(b"\xfe\x01", SEPARATOR).replace(b"\xfe\x00", b"\xfe")
