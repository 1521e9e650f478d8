"""The encodings that no current server writes, malformed values, and the parts of a file that hold no keys."""

import math
import struct
from collections.abc import Iterator
from io import BytesIO

import pytest

from raftcache.rdb.encoding import InvalidRdbValue, RdbError, RdbReader, encode_length, encode_string
from raftcache.rdb.files import read_file
from raftcache.rdb.item_count import count_items
from raftcache.rdb.parts import CollectionPart
from raftcache.rdb.values import read_value
from tests.framework.gateway.payloads import listpack


def parts_in(data: bytes) -> list[CollectionPart]:
    reader = RdbReader(data)
    value = read_value(reader, reader.byte(), b"k")
    assert isinstance(value, Iterator)
    return list(value)


def ziplist(*items: bytes) -> bytes:
    return encode_string(bytes(10) + b"".join(b"\x00" + each for each in items) + b"\xff")


def stream(ids: list[int], *, tail: bytes = b"\x00", length: int = 2, last_ms: int = 9) -> bytes:
    """Returns a stream of the oldest type, with entries at these milliseconds. `tail` holds its groups."""
    node = listpack(len(ids), 0, 1, b"f", 0, *(item for each in ids for item in (2, each, 0, b"v", 4)))
    return b"\x0f\x01" + encode_string(bytes(16)) + node + bytes([length, last_ms, 0]) + tail


def group(pending: list[int], *owned: list[int], names: bytes = b"ab") -> bytes:
    """Returns a group with these pending ids, and one consumer for each list in `owned`."""
    data = b"\x01g\x00\x00" + bytes([len(pending)]) + b"".join(each.to_bytes(16) + bytes(9) for each in pending)
    data += bytes([len(owned)])
    for name, ids in zip(names, owned, strict=False):
        data += bytes([1, name]) + bytes(8) + bytes([len(ids)]) + b"".join(each.to_bytes(16) for each in ids)
    return data


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"\x09" + encode_string(b"\x02\x01a\x01\x02b..\x00\xfe\x01\0\0\0\x00c\xff"), "hash a=b =c"),
        (
            b"\x0a" + ziplist(b"\xf1", b"\xfd", b"\xfe\xff", b"\xc0\x00\x01", b"\xf0\0\0\x80"),
            "list 0 12 -1 256 -8388608",
        ),
        (b"\x0a" + ziplist(b"\x40\x01a", b"\x80\0\0\0\x01b", b"\xd0\1\0\0\0", b"\xe0" + b"\xff" * 8), "list a b 1 -1"),
        (b"\x0a" + encode_string(bytes(10) + b"\xfe\0\1\0\0\x01a\xff"), "list a"),
        (b"\x0c" + ziplist(b"\x01a", b"\xf3", b"\x01b", b"\x030.5"), "zset a=2.0 b=0.5"),
        (b"\x0d" + ziplist(b"\x01a", b"\x01b"), "hash a=b"),
        (b"\x0e\x02" + ziplist(b"\x01a") + ziplist(b"\x01b"), "list a b"),
        (b"\x12\x02\x01\x01a\x02" + listpack(b"b", -5), "list a b -5"),
        (stream([1, 2], tail=b"\x01" + group([1, 2], [2], [1])), "stream 1-0=f=v 2-0=f=v"),
    ],
)
def test_old_encodings_are_read(data: bytes, expected: str) -> None:
    """They are zipmaps, ziplists, lists of them, plain nodes of lists, and streams without counters."""
    (part,) = parts_in(data)
    assert expected == " ".join([part.type, *(b"=".join(element).decode() for element in part.elements)])


MALFORMED = {
    "a binary NaN": b"\x05\x01\x01a" + struct.pack("<d", math.nan),
    "a NaN as text": b"\x03\x01\x01a\xfd",
    "a score that is no number": b"\x11" + listpack(b"a", b"x"),
    "a field without a value": b"\x10" + listpack(b"a"),
    "an expiry that is no number": b"\x19" + bytes(8) + listpack(b"a", b"b", b"c"),
    "Valkey's type in data of Redis": b"\x16\x01\x01a\x01b" + bytes(8),
    "a wrong size of an item": b"\x14" + encode_string(bytes(6) + b"\x81a\x03\xff"),
    "an intset without a width": b"\x0b" + encode_string(bytes(4) + b"\xff" * 5),
    "descending ids": stream([2, 1]),
    "a repeated id": stream([1, 1]),
    "the id 0-0": stream([0, 1]),
    "a wrong length": stream([1, 2], length=3),
    "a last id below an entry": stream([1, 2], last_ms=1),
    "a repeated group": stream([1, 2], tail=b"\x02" + group([]) * 2),
    "a repeated consumer": stream([1, 2], tail=b"\x01" + group([], [], [], names=b"aa")),
    "a repeated pending entry": stream([1, 2], tail=b"\x01" + group([1, 1], [1], [1])),
    "a pending entry without a consumer": stream([1, 2], tail=b"\x01" + group([1], [])),
    "a pending entry with two consumers": stream([1, 2], tail=b"\x01" + group([1], [1], [1])),
    "an entry that only its consumer has": stream([1, 2], tail=b"\x01" + group([1], [2])),
}


@pytest.mark.parametrize("name", MALFORMED)
def test_a_malformed_value_is_refused(name: str) -> None:
    """No collection may break the invariants that the commands rely on."""
    with pytest.raises(RdbError):
        parts_in(MALFORMED[name])


def test_a_file_is_read_past_malformed_values() -> None:
    """None of them yields a last part. Only an unknown type ends the file, with an error that names the key."""
    values = MALFORMED | {
        "a damaged string": b"\x00\xc3\x01\x09x",
        "a damaged node": b"\x12\x02\x02\x01x\x02" + listpack(b"b"),
        "a damaged node of a stream": b"\x0f\x02\x00\x00\x10" + bytes(16) + listpack(1) + bytes(4),
    }
    unknown = values.pop("Valkey's type in data of Redis")
    data = b"".join(each[:1] + b"\x03bad" + each[1:] + b"\x00\x01k\x01v" for each in [*values.values(), unknown])
    keys = read_file(BytesIO(b"REDIS0012" + data), print)
    for name in values:
        with pytest.raises(InvalidRdbValue):
            next(next(keys).content)
        assert b"v" == next(keys).content, name
    with pytest.raises(RdbError, match="is unknown, at the key 'bad'"):
        next(keys)


def test_a_file_is_read_past_modules_and_hints() -> None:
    """A key of a module is reported by its type's name. An expiry belongs to one key, and unread parts are skipped."""
    module = encode_length(0x45E25238DF912C03) + b"\x02\x07\x03abcd\x04abcdefgh\x05\x01s\x00"
    data = (
        b"REDIS0012\xfa\x01a\xc0\x40\xf7"
        + module[:9]
        + b"\x02\x01\x02\x00\x00\xf5\x04code\xfe\x03\xfb\x01\x01\xf4\x01\x01\x01"
    )
    data += b"\xfd\x02\0\0\0\xf8\x05\xf9\x05\x07\x01m" + module + b"\x02\x01s\x01\x01a\x00\x01k\x01v\xff" + bytes(8)
    libraries: list[bytes] = []
    found = list(read_file(BytesIO(data), libraries.append))
    assert [(3, b"m", 2000), (3, b"s", None), (3, b"k", None)] == [(x.database, x.key, x.expire_at_ms) for x in found]
    assert ("ReJSON-RL", b"v", [b"code"]) == (found[0].content, found[2].content, libraries)
    end_mark = b"0f" * 20  # As `redis-cli --rdb -` prints it.
    assert 3 == len(list(read_file(BytesIO(data + end_mark), libraries.append)))
    for damaged in (
        data[:-1] + b"\1",
        data + b"*1\r\n",
        data + end_mark + b"0",
        data[:-9],
        b"REDIS00x9\xff" + bytes(8),
    ):
        with pytest.raises(RdbError):
            list(read_file(BytesIO(damaged), libraries.append))


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"\x04\x02\x01a\x01b\x01c\x01d", 4),
        (b"\x09" + encode_string(b"\x02\x01a\x01\x02b..\x00\xfe\x01\0\0\0\x00c\xff"), 4),
        (b"\x0a" + ziplist(b"\x40\x01a", b"\x80\0\0\0\x01b", b"\xd0\1\0\0\0", b"\xf1", b"\xfe\xff", b"\x01a"), 6),
        (b"\x0b" + encode_string(struct.pack("<IIhh", 2, 2, 1, 2)), 2),
        (b"\x0e\x02" + ziplist(b"\x01a") + encode_string(bytes(10) + b"\xfe\0\1\0\0\x01a\xff"), 2),
        (b"\x12\x02\x01\x01a\x02" + listpack(*[b""] * 3000), 3000),
        (b"\x14" + listpack(1, -5, 1 << 40, *map(bytes, (63, 64, 125, 126, 4096, 16_377, 16_378, 16_379, 1))), 12),
        (b"\x19" + bytes(8) + listpack(b"a", b"b", 0), 3),
        (stream([1, 2]), 15),
    ],
    ids=lambda value: f"type {value[0]}" if isinstance(value, bytes) else "",
)
def test_items_are_counted_without_decoding(data: bytes, expected: int) -> None:
    """Each encoding of an item is skipped by its exact size."""
    assert parts_in(data)
    assert expected == sum(count_items(RdbReader(data), len(data)))


def stream_of_redis_8(rdb_type: int, released: bytes) -> bytes:
    """Returns a stream with one pending entry and one producer. `released` is the group's list of released ids."""
    entries = stream([1], length=1, tail=b"")[1:] + bytes([1, 0, 0, 0, 1])
    consumer = b"\x01\x01c" + bytes(16) + b"\x01" + (1).to_bytes(16)
    groups = b"\x01\x01g\x00\x00\x01\x01" + (1).to_bytes(16) + bytes(9) + consumer + released
    return bytes([rdb_type]) + entries + groups + b"\x05\x05\x01\x01p\x01\x01i\x01\x00\x01\x00"


@pytest.mark.parametrize(("rdb_type", "released"), [(26, b""), (27, b"\x00")])
def test_a_stream_of_redis_8_is_read_to_its_end(rdb_type: int, released: bytes) -> None:
    """The state of idempotent producers is named and skipped, or else the stream is rejected."""
    with pytest.raises(RdbError, match="IDMP"):
        parts_in(stream_of_redis_8(rdb_type, released))
    reader = RdbReader(stream_of_redis_8(rdb_type, released))
    reader.omitted = []
    (part,) = read_value(reader, reader.byte(), b"k")
    assert ([b"c"], True) == ([each.consumer for each in part.stream.groups[0].pending], reader.is_at_end())
    assert [True] == ["IDMP" in each for each in reader.omitted]


def test_a_stream_with_released_entries_is_rejected() -> None:
    """Every pending entry has a consumer here."""
    with pytest.raises(RdbError, match="XNACK"):
        parts_in(stream_of_redis_8(27, b"\x01" + (1).to_bytes(16)))
