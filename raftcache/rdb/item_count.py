"""Counts the items of a value without decoding them, so that a payload which expands too far is rejected early.

Compression packs millions of items into 100 kB. Decoding and storing one takes several microseconds, and skipping it
less than a tenth of one. The counts in the headers of packed strings are of no use, because they end at 65,535.

Nothing is validated here. For malformed data the count is arbitrary, and `values` rejects the data later. The numbers
of the RDB types are those of `values._ENCODINGS`, and a type that is missing here counts as empty.
"""

from collections.abc import Callable, Iterator
from typing import Final

from raftcache.rdb import streams
from raftcache.rdb.encoding import RdbReader
from raftcache.rdb.packed import END_MARKER, LISTPACK_INTEGER_BYTES, ZIPLIST_INTEGER_BYTES
from raftcache.rdb.values import is_readable

ITEMS_AT_ONCE: Final = 2048
"""The most items that are skipped in one step, which takes about 0.2 ms."""

_STRINGS_PER_ELEMENT: Final = {1: 1, 2: 1, 3: 1, 4: 2, 5: 1, 22: 2, 24: 2, 35: 1}
"""For each RDB type that states its number of elements, the strings of an element."""


def count_items(reader: RdbReader, payload_bytes: int) -> Iterator[int]:
    """Counts the items of a value in steps, and yields the count of each step. Their sum is a lower bound. `reader` must be
    at the value's type byte, and is charged for the packed strings. Raises: `RdbError`.
    """
    rdb_type = reader.byte()
    if not is_readable(reader, rdb_type):
        return
    if rdb_type in (24, 25, 34, 35):  # Hashes and sets that begin with their earliest expiry.
        reader.integer(8)
    if rdb_type in _STRINGS_PER_ELEMENT:
        yield min(reader.length() * _STRINGS_PER_ELEMENT[rdb_type], payload_bytes)
    elif rdb_type in (29, 31):  # A hash that begins with the names of its fields, singly or in a listpack.
        if reader.length():
            yield min(2 * reader.length(), payload_bytes)
        else:
            yield from (2 * names for names in _skip_all(reader.string(), 6, _skip_listpack_item))
    elif rdb_type == 9:  # A zipmap.
        yield from (2 * pairs for pairs in _skip_all(reader.string(), 1, _skip_zipmap_pair))
    elif rdb_type == 11:  # An intset.
        intset = reader.string()
        yield min(int.from_bytes(intset[4:8], "little"), len(intset))
    elif rdb_type in (10, 12, 13, 14):  # One ziplist, or for type 14 a quicklist of them.
        for _ in range(reader.length() if rdb_type == 14 else 1):
            yield from _skip_all(reader.string(), 10, _skip_ziplist_item)
    else:
        for listpack in _listpacks(reader, rdb_type):
            yield from _skip_all(listpack, 6, _skip_listpack_item)


def _listpacks(reader: RdbReader, rdb_type: int) -> Iterator[bytes]:
    if rdb_type in (16, 17, 20, 25, 34):  # A hash, sorted set or set in one listpack.
        yield reader.string()
    elif rdb_type == 18:  # A quicklist, whose nodes are listpacks (container 2) or single elements.
        for _ in range(reader.length()):
            container, node = reader.length(), reader.string()
            yield node if container == 2 else b""
    elif rdb_type in streams.VERSIONS:
        for _ in range(reader.length()):
            reader.string()
            yield reader.string()


def _skip_all(data: bytes, at: int, skip: Callable[[bytes, int], int]) -> Iterator[int]:
    """Counts the items from the offset `at` on. `skip` returns the offset after the item at a given offset."""
    count = 0
    try:
        while data[at] != END_MARKER:
            at, count = skip(data, at), count + 1
            if count == ITEMS_AT_ONCE:
                yield count
                count = 0
    except IndexError:
        return
    yield count


def _skip_listpack_item(data: bytes, at: int) -> int:
    first = data[at]
    if first < 0xE0:
        return at + (2 if first < 0x80 else 2 + first - 0x80 if first < 0xC0 else 3)
    if first > 0xF0:
        return at + 2 + LISTPACK_INTEGER_BYTES.get(first, 0)
    if first < 0xF0:
        size = 2 + ((first - 0xE0) << 8 | data[at + 1])
    else:
        size = 5 + int.from_bytes(data[at + 1 : at + 5], "little")
    # The size follows in groups of 7 bits, in some cases behind a zero (see `encode_listpack_item`).
    return at + size + (size.bit_length() + 6) // 7 + (data[at + size] == 0)


def _skip_ziplist_item(data: bytes, at: int) -> int:
    at += 5 if data[at] == 0xFE else 1
    first = data[at]
    if first < 0x40:
        return at + 1 + first
    if first < 0x80:
        return at + 2 + ((first - 0x40) << 8 | data[at + 1])
    if first == 0x80:
        return at + 5 + int.from_bytes(data[at + 1 : at + 5], "big")
    return at + 1 + ZIPLIST_INTEGER_BYTES.get(first, 0)


def _skip_zipmap_pair(data: bytes, at: int) -> int:
    for is_value in (False, True):
        size, at = data[at], at + 1
        if size == 0xFE:
            size, at = int.from_bytes(data[at : at + 4], "little"), at + 4
        at += size + (1 + data[at] if is_value else 0)
    return at
