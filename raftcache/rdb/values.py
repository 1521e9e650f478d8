"""The values of keys in RDB. A value follows a byte that names its type and its encoding.

Every encoding of Redis 2 to 8.12 and of Valkey up to 9.2 is read, if raftcache has its type. Neither server has ever
changed the meaning of a released type's number, so data of a later version is read too, until it has a new number.

A value is written in the oldest encoding that can hold it, so that as many servers as possible accept it. Redis and
Valkey encode the TTLs of hash fields differently, and refuse each other's encoding: a payload has that of Redis 7.4.
"""

import math
import struct
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from io import BytesIO
from itertools import zip_longest
from typing import Final, NamedTuple

from raftcache.rdb import foreign, streams, templates
from raftcache.rdb.encoding import (
    BYTES,
    VALKEY_VERSION,
    Charge,
    RdbError,
    RdbReader,
    encode_length,
    encode_string,
    encode_time,
    parse_number,
    seal_payload,
)
from raftcache.rdb.packed import read_intset, read_listpack, read_ziplist, read_zipmap
from raftcache.rdb.parts import CollectionPart, Element, into_parts
from raftcache.rdb.roaring import read_bitmap
from raftcache.statemachine.model.ttl import EXPIRY_MS_MAX

STRING_TYPE: Final = 0
OLDEST_VERSION: Final = 6
"""The RDB version of Redis 2.6, which has introduced RESTORE."""
_REDIS_TIMED_TYPE: Final = 24
_VALKEY_TIMED_TYPE: Final = 22
_BITMAP: Final = 33
_SHARED_TYPE_MAX: Final = 21
"""The last type that means the same to Redis and Valkey."""
_FIRST_VERSIONS: Final = {
    _VALKEY_TIMED_TYPE: VALKEY_VERSION,
    **dict.fromkeys((29, 30, 31, 32), templates.FIRST_VERSION),
    **dict.fromkeys((_BITMAP, 34, 35), 17),
}
"""The version that has introduced a type, if its number means something else in earlier data or in that of forks."""
_SPECIAL_SCORES: Final = {253: b"nan", 254: b"inf", 255: b"-inf"}
"""The bytes that stand for these scores, where any other score has the length of its text."""
_SCORE_BYTES_MAX: Final = 252
_MEMBER_TTLS: Final = "TTLs of set members"


def read_value(reader: RdbReader, rdb_type: int, key: bytes) -> bytes | Iterator[CollectionPart]:
    """Returns the string that `reader` is at, or an iterator that reads the collection. That does not check whether
    members repeat. Raises: `RdbError`, also from the iterator; `UnsupportedRdb` for a type that raftcache lacks.
    """
    if rdb_type == STRING_TYPE:
        return reader.string()
    if not is_readable(reader, rdb_type):
        raise foreign.type_error(reader, rdb_type)
    if rdb_type == _BITMAP:
        return read_bitmap(reader, key)
    if rdb_type in streams.VERSIONS:
        decoder = streams.StreamDecoder(reader, rdb_type)
        return into_parts(key, "stream", decoder.entries(), decoder.state)
    type_name, width, read_items = _ENCODINGS[rdb_type]
    return into_parts(key, type_name, _elements(reader, type_name, width, read_items(reader)))


def is_readable(reader: RdbReader, rdb_type: int) -> bool:
    """Returns whether `rdb_type` is a type that raftcache has, in data of the reader's version."""
    if rdb_type not in _ENCODINGS and rdb_type not in streams.VERSIONS and rdb_type not in (STRING_TYPE, _BITMAP):
        return False
    if rdb_type in _FIRST_VERSIONS:
        return reader.is_from(_FIRST_VERSIONS[rdb_type])
    return rdb_type <= _SHARED_TYPE_MAX or reader.version < VALKEY_VERSION


def _elements(reader: RdbReader, type_name: str, width: int, items: Iterator[bytes]) -> Iterator[Element]:
    """Groups `items` into elements of `width` items each. A third item is a field's time of expiry, or 0."""
    for words in zip_longest(*[items] * width):
        try:
            if words[-1] is None:
                raise RdbError(f"the last element of a {type_name} is incomplete")
            if type_name == "zset":
                yield [words[0], _checked_score(words[1])]
            elif width == 3 and (at_ms := parse_number(words[2])):
                if at_ms > EXPIRY_MS_MAX:
                    raise RdbError(f"a field expires at {at_ms}, which is not a time")
                yield [*words[:2], b"%d" % max(1, at_ms)]
            else:
                yield list(words[:2])
        except RdbError as error:
            reader.reject(error)


def _checked_score(text: bytes) -> bytes:
    try:
        score = float(text) if len(text) <= _SCORE_BYTES_MAX else math.nan
    except ValueError:
        score = math.nan
    if math.isnan(score):
        raise RdbError("a score is not a number")
    return b"%r" % score


def _counted(*read_items: Callable[[RdbReader], bytes]) -> Callable[[RdbReader], Iterator[bytes]]:
    """Returns the reader of a count and so many elements, each of which has one item for each of `read_items`."""
    return partial(_read_counted, read_items)


def _read_counted(read_items: tuple[Callable[[RdbReader], bytes], ...], reader: RdbReader) -> Iterator[bytes]:
    for _ in range(reader.length()):
        for read in read_items:
            yield read(reader)


def _text_score(reader: RdbReader) -> bytes:
    size = reader.byte()
    return _SPECIAL_SCORES.get(size) or reader.take(size)


def _binary_score(reader: RdbReader) -> bytes:
    return b"%r" % struct.unpack("<d", reader.take(8))


def _valkey_expiry(reader: RdbReader) -> bytes:
    time_ms = reader.integer(8)
    return b"0" if time_ms == -1 else b"%d" % max(1, time_ms)


def _ziplist_nodes(reader: RdbReader) -> Iterator[bytes]:
    for _ in range(reader.length()):
        yield from read_ziplist(reader)


def _listpack_nodes(reader: RdbReader) -> Iterator[bytes]:
    for _ in range(reader.length()):
        if (container := reader.length()) not in (1, 2):
            raise RdbError("a list node has an unknown container type")
        yield from [reader.string()] if container == 1 else read_listpack(reader)


def _redis_timed_fields(reader: RdbReader) -> Iterator[bytes]:
    """Reads the earliest expiry, and then each field behind its distance from that plus 1, or 0 if it has no TTL."""
    earliest_ms = reader.integer(8)
    for _ in range(reader.length()):
        distance = reader.length()
        yield from (reader.string(), reader.string(), b"%d" % (distance and max(1, earliest_ms + distance - 1)))


def _redis_timed_listpack(reader: RdbReader) -> Iterator[bytes]:
    reader.integer(8)
    return read_listpack(reader)


def _timed_members(reader: RdbReader) -> Iterator[bytes]:
    """Reads a set in the layout of `_redis_timed_fields`."""
    reader.integer(8)
    for _ in range(reader.length()):
        if reader.length():
            reader.lack(_MEMBER_TTLS)
        yield reader.string()


def _timed_member_listpack(reader: RdbReader) -> Iterator[bytes]:
    """Reads a set in which each member is followed by its expiry, or 0. It keeps this encoding if it loses its TTLs."""
    for member, expiry in zip_longest(*[_redis_timed_listpack(reader)] * 2):
        if expiry is None:
            reader.reject("the last element of a set is incomplete")
        elif expiry != b"0":
            reader.lack(_MEMBER_TTLS)
        yield member


_ENCODINGS: Final[dict[int, tuple[str, int, Callable[[RdbReader], Iterator[bytes]]]]] = {
    1: ("list", 1, _counted(RdbReader.string)),
    2: ("set", 1, _counted(RdbReader.string)),
    3: ("zset", 2, _counted(RdbReader.string, _text_score)),
    4: ("hash", 2, _counted(RdbReader.string, RdbReader.string)),
    5: ("zset", 2, _counted(RdbReader.string, _binary_score)),
    9: ("hash", 2, read_zipmap),
    10: ("list", 1, read_ziplist),
    11: ("set", 1, read_intset),
    12: ("zset", 2, read_ziplist),
    13: ("hash", 2, read_ziplist),
    14: ("list", 1, _ziplist_nodes),
    16: ("hash", 2, read_listpack),
    17: ("zset", 2, read_listpack),
    18: ("list", 1, _listpack_nodes),
    20: ("set", 1, read_listpack),
    _VALKEY_TIMED_TYPE: ("hash", 3, _counted(RdbReader.string, RdbReader.string, _valkey_expiry)),
    _REDIS_TIMED_TYPE: ("hash", 3, _redis_timed_fields),
    25: ("hash", 3, _redis_timed_listpack),
    29: ("hash", 2, templates.read_packed),
    30: ("hash", 2, templates.read_packed_by_id),
    31: ("hash", 2, templates.read_plain),
    32: ("hash", 2, templates.read_plain_by_id),
    34: ("set", 1, _timed_member_listpack),
    35: ("set", 1, _timed_members),
}
"""For each RDB type: the type of its collection, the number of items in an element, and the reader of the items."""


def dump_string(value: bytes) -> bytes:
    return seal_payload(bytes([STRING_TYPE]) + encode_string(value), OLDEST_VERSION)


def dump_collection(
    type_name: str, parts: Iterable[CollectionPart], charge: Charge = lambda size: None, *, has_ttls: bool = False
) -> bytes:
    """Returns the payload of a collection. `has_ttls` must be set for a hash in which a field may have a TTL."""
    data, count = BytesIO(), 0
    if type_name == "stream":
        rdb_type, count = streams.write_stream(data, parts, charge)
        layout = Layout(rdb_type, streams.VERSIONS[rdb_type])
    else:
        layout = REDIS_TIMED_HASH if has_ttls else LAYOUTS[type_name]
        for part in parts:
            count += len(part.elements)
            encoded = list(map(layout.encode, part.elements))
            for element in encoded:
                charge(len(element))
            data.writelines(encoded)
    return seal_payload(
        b"".join([bytes([layout.rdb_type]), layout.head, encode_length(count), data.getbuffer()]), layout.version
    )


_INFINITE_SCORES: Final = {b"inf": b"\xfe", b"-inf": b"\xff"}


def _encode_member(element: Element) -> bytes:
    return encode_string(element[0])


def _encode_field(element: Element) -> bytes:
    return encode_string(element[0]) + encode_string(element[1])


def _encode_scored_member(element: Element) -> bytes:
    member, score = element
    return encode_string(member) + (_INFINITE_SCORES.get(score) or BYTES[len(score)] + score)


def _encode_redis_timed_field(element: Element) -> bytes:
    return encode_length(int(element[2]) if len(element) == 3 else 0) + _encode_field(element)


def _encode_valkey_timed_field(element: Element) -> bytes:
    return _encode_field(element) + encode_time(int(element[2]) if len(element) == 3 else -1)


class Layout(NamedTuple):
    """How a collection is written: its type, `head`, the number of its elements, and each element."""

    rdb_type: int
    version: int
    """The oldest RDB version that has this type."""
    encode: Callable[[Element], bytes] = _encode_member
    head: bytes = b""


LAYOUTS: Final = {
    "list": Layout(1, OLDEST_VERSION),
    "set": Layout(2, OLDEST_VERSION),
    "zset": Layout(3, OLDEST_VERSION, _encode_scored_member),
    "hash": Layout(4, OLDEST_VERSION, _encode_field),
}
REDIS_TIMED_HASH: Final = Layout(_REDIS_TIMED_TYPE, 12, _encode_redis_timed_field, encode_time(1))
"""With 1 as the earliest expiry, each field has its own time as its distance."""
VALKEY_TIMED_HASH: Final = Layout(_VALKEY_TIMED_TYPE, VALKEY_VERSION, _encode_valkey_timed_field)
