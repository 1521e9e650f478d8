"""The compressed bitmaps of Redis 8.12, which raftcache holds as strings, like those that SETBIT creates.

bitmap      its length in bytes, and a string in the portable format of 64-bit Roaring bitmaps, little-endian:
            count (8 bytes), [bits 32 to 63 of the offsets (4), bucket]...
bucket      12346 (4) and a count (4)  |  12347 (2), the count - 1 (2), and a bit for each container that has runs
            [bits 16 to 31 of the offsets (2), set bits - 1 (2)]..., [position (4)]... unless it has runs and is
            small, [container]...
container   count (2), [offset (2), length - 1 (2)]...  |  up to 4,096 offsets (2)  |  65,536 bits, lowest first
"""

from collections.abc import Iterator
from struct import iter_unpack
from typing import Final

from raftcache.rdb.encoding import Charge, RdbError, RdbReader
from raftcache.rdb.packed import until_rejected
from raftcache.rdb.parts import CollectionPart, bitmap_parts

_LENGTH_BYTES_MAX: Final = 512 << 20
"""The longest string of Redis and of raftcache."""
_WITHOUT_RUNS, _WITH_RUNS = 12346, 12347
_CONTAINER_BITS: Final = 1 << 16
_CONTAINER_BYTES: Final = _CONTAINER_BITS // 8
_OFFSETS_MAX: Final = 4096
_POSITIONS_MIN: Final = 4
"""The number of containers from which a bucket with runs lists their positions."""
_MIRRORED: Final = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))
"""Each byte with its bits in reverse order. In a string, the lowest offset is the highest bit."""
_MALFORMED: Final = "a compressed bitmap is malformed"


def read_bitmap(reader: RdbReader, key: bytes) -> bytes | Iterator[CollectionPart]:
    """Returns the parts of a bitmap, or an empty string. Raises: `RdbError`, also from the iterator."""
    length, encoded = reader.length(), RdbReader(reader.string())
    if length > _LENGTH_BYTES_MAX:
        reader.lack("bitmaps of more than 512 MiB")
        return b""
    ranges = until_rejected(reader, _ranges(encoded, length, reader.charge))
    return bitmap_parts(key, length, ranges) if length else b"".join(data for _, data in ranges)


def _ranges(encoded: RdbReader, length: int, charge: Charge) -> Iterator[tuple[int, bytes]]:
    """Yields the offset and the bytes of each container, in ascending order."""
    previous = -1
    for _ in range(_number(encoded, 8)):
        high = _number(encoded, 4)
        for low, data in _containers(encoded, charge):
            offset, used = (high << 16 | low) * _CONTAINER_BYTES, data.rstrip(b"\0")
            if offset <= previous or offset + len(used) > length:
                raise RdbError(_MALFORMED)
            yield offset, used
            previous = offset
    if not encoded.is_at_end():
        raise RdbError(_MALFORMED)


def _containers(encoded: RdbReader, charge: Charge) -> Iterator[tuple[int, bytes]]:
    charge(0)
    cookie, with_runs = _number(encoded, 4), b""
    if cookie == _WITHOUT_RUNS:
        count = _number(encoded, 4)
    elif cookie & 0xFFFF == _WITH_RUNS:
        count = (cookie >> 16) + 1
        with_runs = encoded.take((count + 7) // 8)
    else:
        raise RdbError(_MALFORMED)
    headers = encoded.take(4 * count)
    encoded.take(0 if with_runs and count < _POSITIONS_MIN else 4 * count)
    for at, (low, more_bits) in enumerate(iter_unpack("<HH", headers)):
        charge(_CONTAINER_BYTES)
        if with_runs and with_runs[at // 8] >> at % 8 & 1:
            yield low, _from_runs(encoded.take(4 * _number(encoded, 2)))
        elif more_bits < _OFFSETS_MAX:
            yield low, _from_offsets(encoded.take(2 * (more_bits + 1)))
        else:
            yield low, encoded.take(_CONTAINER_BYTES).translate(_MIRRORED)


def _from_offsets(offsets: bytes) -> bytes:
    data = bytearray(_CONTAINER_BYTES)
    for (offset,) in iter_unpack("<H", offsets):
        data[offset // 8] |= 0x80 >> offset % 8
    return bytes(data)


def _from_runs(runs: bytes) -> bytes:
    digits = bytearray()
    for offset, more_bits in iter_unpack("<HH", runs):
        if offset < len(digits) or offset + more_bits >= _CONTAINER_BITS:
            raise RdbError(_MALFORMED)
        digits += b"0" * (offset - len(digits)) + b"1" * (more_bits + 1)
    return int(digits.ljust(_CONTAINER_BITS, b"0"), 2).to_bytes(_CONTAINER_BYTES, "big")


def _number(encoded: RdbReader, size: int) -> int:
    return int.from_bytes(encoded.take(size), "little")
