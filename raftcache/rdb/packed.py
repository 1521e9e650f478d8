"""The encodings in which Redis packs the items of a small collection, or of a node of a large one, into one string.

    listpack   size (4 bytes), count (2), [encoding, data, size of both]..., 0xFF              since Redis 5
    ziplist    size (4), tail (4), count (2), [size of the previous item, encoding, data]..., 0xFF
    zipmap     count (1), [size, field, size, padding size, value, padding]..., 0xFF           until Redis 2.6
    intset     width (4), count (4), integers

Each reader takes the string from `outer`, and yields its items, integers as text. It trusts no header, and charges each
item to `outer`. If the string is malformed, it calls `outer.reject` and stops.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from struct import Struct
from typing import Final, TypeVar

from raftcache.rdb.encoding import BYTES, RdbError, RdbReader

_T = TypeVar("_T")

END_MARKER: Final = 0xFF
LISTPACK_INTEGER_BYTES: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}
ZIPLIST_INTEGER_BYTES: Final = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}
DISPUTED_STRING_BYTES: Final = frozenset((1 << bits) - 6 for bits in (14, 21, 28))
"""The lengths of a string for which Redis writes the size of a listpack's item with one byte more than is needed.
Valkey 9 and Redis 8.8 to 8.10 do not, and neither kind of server can read the item of the other.
"""
_SMALL_ITEMS: Final = [bytes([number, 1]) for number in range(0x80)]
_SHORT_ITEM: Final = Struct("<BhB")
_LONG_ITEM: Final = Struct("<BqB")


def has_disputed_string(elements: Iterable[Iterable[bytes]]) -> bool:
    return not DISPUTED_STRING_BYTES.isdisjoint(map(len, chain.from_iterable(elements)))


def read_listpack(outer: RdbReader) -> Iterator[bytes]:
    return _read_items(outer, 6, _listpack_item)


def read_ziplist(outer: RdbReader) -> Iterator[bytes]:
    return _read_items(outer, 10, _ziplist_item)


def read_zipmap(outer: RdbReader) -> Iterator[bytes]:
    """Yields the fields and values of a zipmap in turn."""
    padding_bytes = 1

    def item(reader: RdbReader, first: int) -> bytes:
        nonlocal padding_bytes
        padding_bytes ^= 1
        size, padding = first if first < 0xFE else _unsigned(reader, 4), _unsigned(reader, padding_bytes)
        return reader.take(size + padding)[:size]

    return _read_items(outer, 1, item)


def read_intset(outer: RdbReader) -> Iterator[bytes]:
    return until_rejected(outer, _intset_items(outer, RdbReader(outer.string())))


def until_rejected(outer: RdbReader, items: Iterator[_T]) -> Iterator[_T]:
    """Yields `items`, which must not read from `outer`, and passes their `RdbError` to `outer.reject`."""
    try:
        yield from items
    except RdbError as error:
        outer.reject(error)


def _intset_items(outer: RdbReader, reader: RdbReader) -> Iterator[bytes]:
    width, count = _unsigned(reader, 4), _unsigned(reader, 4)
    for _ in range(count if width in (2, 4, 8) else 0):
        outer.charge(width)
        yield b"%d" % reader.integer(width)
    if not reader.is_at_end():
        raise RdbError("an intset is malformed")


def _read_items(outer: RdbReader, header_bytes: int, read_item: Callable[[RdbReader, int], bytes]) -> Iterator[bytes]:
    reader = RdbReader(outer.string())

    def items() -> Iterator[bytes]:
        reader.take(header_bytes)
        while (first := reader.byte()) != END_MARKER:
            outer.charge(0)
            yield read_item(reader, first)
        if not reader.is_at_end():
            raise RdbError("a packed collection has data after its end marker")

    return until_rejected(outer, items())


def _listpack_item(reader: RdbReader, first: int) -> bytes:
    if 0x80 <= first < 0xC0:  # Short strings are the most common items, so they take a single read.
        item = reader.take(first - 0x80 + 1)
        if item[-1] != len(item):
            raise RdbError("a listpack item has the wrong size")
        return item[:-1]
    if first < 0x80:
        item, size = b"%d" % first, 1
    elif 0xC0 <= first < 0xE0:
        item, size = b"%d" % ((((first - 0xC0) << 8 | reader.byte()) ^ 0x1000) - 0x1000), 2
    elif width := LISTPACK_INTEGER_BYTES.get(first):
        item, size = b"%d" % reader.integer(width), 1 + width
    elif first <= 0xF0:
        head, length = (2, (first - 0xE0) << 8 | reader.byte()) if first < 0xF0 else (5, _unsigned(reader, 4))
        item, size = reader.take(length), head + length
    else:
        raise RdbError("a listpack item has an unknown encoding")
    stated = reader.byte()  # See `encode_listpack_item`: the length of this number cannot be computed.
    for _ in range(4):
        if stated >= size:
            break
        stated = stated << 7 | reader.byte() & 0x7F
    if stated != size:
        raise RdbError("a listpack item has the wrong size")
    return item


def _ziplist_item(reader: RdbReader, previous_size: int) -> bytes:
    reader.take(4 if previous_size == 0xFE else 0)
    first = reader.byte()
    if width := ZIPLIST_INTEGER_BYTES.get(first):
        return b"%d" % reader.integer(width)
    return b"%d" % (first - 0xF1) if 0xF1 <= first <= 0xFD else reader.take(reader.length_from(first))


def _unsigned(reader: RdbReader, size: int) -> int:
    return int.from_bytes(reader.take(size), "little")


def encode_listpack_item(item: bytes | int, for_valkey: bool = False) -> bytes:
    """Encodes a string, or a signed integer of 64 bits, for `encode_listpack`. See `DISPUTED_STRING_BYTES`."""
    if isinstance(item, int):
        if 0 <= item < 0x80:
            return _SMALL_ITEMS[item]
        return _SHORT_ITEM.pack(0xF1, item, 3) if abs(item) < 1 << 15 else _LONG_ITEM.pack(0xF4, item, 9)
    if len(item) < 1 << 12:
        data = (BYTES[0x80 | len(item)] if len(item) < 1 << 6 else (0xE000 | len(item)).to_bytes(2, "big")) + item
    else:
        data = b"\xf0" + len(item).to_bytes(4, "little") + item
    size = len(data)
    if size < 0x80:
        return data + BYTES[size]
    shift = ((size if for_valkey else size + 1).bit_length() - 1) // 7 * 7
    return data + bytes([size >> shift, *[size >> at & 0x7F | 0x80 for at in range(shift - 7, -1, -7)]])


def encode_listpack(items: bytes, count: int) -> bytes:
    return (
        (len(items) + 7).to_bytes(4, "little") + min(count, 0xFFFF).to_bytes(2, "little") + items + bytes([END_MARKER])
    )
