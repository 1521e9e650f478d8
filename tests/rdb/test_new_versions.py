"""What Redis 8.6 to 8.12 and Valkey 9.2 have added to RDB, and versions that do not exist yet."""

import struct
from io import BytesIO
from random import Random

import pytest

from raftcache.rdb import templates
from raftcache.rdb.encoding import (
    InvalidRdbValue,
    RdbError,
    UnsupportedRdb,
    encode_length,
    encode_string,
    encode_time,
    open_payload,
    seal_payload,
)
from raftcache.rdb.files import FileKey, read_file
from raftcache.rdb.item_count import count_items
from raftcache.rdb.values import read_value
from tests.framework.gateway.payloads import listpack, roaring_bitmap

NEXT_KEY = b"\x00\x04next\x01v"
TEMPLATE = b"\xf2\x07\x02\x01a\x01b"
FIELDS = [[b"a", b"1"], [b"b", b"two"]]
SEARCH_MODULE = encode_length(0x7EDF_E29D_D7B1_D000)


def read(header: bytes, body: bytes, omitted: list[tuple[bytes | None, str]] | None = None) -> dict[bytes, object]:
    """Returns each key's string, elements, type name or error. `omitted` collects what is left out."""

    def on_omitted(saved: FileKey | None, feature: str) -> None:
        assert omitted is not None
        omitted.append((saved and saved.key, feature))

    found: dict[bytes, object] = {}
    for saved in read_file(BytesIO(header + body + b"\xff" + bytes(8)), print, None if omitted is None else on_omitted):
        try:
            is_whole = isinstance(saved.content, bytes | str)
            found[saved.key] = saved.content if is_whole else [x for part in saved.content for x in part.elements]
        except InvalidRdbValue as error:
            found[saved.key] = str(error)
    return found


VALUES = {
    "a packed hash with a template": (30, listpack(7, 1, b"two"), FIELDS),
    "a plain hash with a template": (32, b"\x07\x011\x03two", FIELDS),
    "a packed hash with packed names": (29, b"\x00" + listpack(b"a", b"b") + listpack(9, 1, b"two"), FIELDS),
    "a plain hash with plain names": (31, b"\x01\x02\x01a\x01b\x011\x03two", FIELDS),
    "an undefined template": (30, listpack(8, 1, 2), "a hash refers to a template that is not defined"),
    "too few values": (30, listpack(7, 1), "a hash does not have one value for each field of its template"),
    "a packed set without TTLs": (34, bytes(8) + listpack(b"a", 0, 5, 0), [[b"a"], [b"5"]]),
    "a packed set with a TTL": (34, bytes(8) + listpack(b"a", 9), "raftcache does not support TTLs of set members"),
    "a plain set with a TTL": (
        35,
        encode_time(9) + b"\x02\x00\x01a\x01\x01b",
        "raftcache does not support TTLs of set members",
    ),
    "an array": (28, b"\x03\x01\x09\x00\x00\x01a\x01\x01" + bytes(8) + b"\x05\x03\x01b", "array"),
    "an empty bitmap": (33, roaring_bitmap(0, {}), b""),
    "a bitmap": (33, roaring_bitmap(3, {0: [1, 15]}), [[b"2", b"\0"], [b"0", b"\x40\x01"]]),
    "a bit beyond the end": (33, roaring_bitmap(1, {0: [8]}), "a compressed bitmap is malformed"),
    "a huge bitmap": (33, roaring_bitmap(1 << 40, {}), "raftcache does not support bitmaps of more than 512 MiB"),
}


@pytest.mark.parametrize("name", VALUES)
def test_a_value_of_redis_8_is_read_or_named(name: str) -> None:
    """In either case the next key is found."""
    rdb_type, value, expected = VALUES[name]
    body = TEMPLATE + bytes([rdb_type]) + b"\x01k" + value + NEXT_KEY
    assert {b"k": expected, b"next": b"v"} == read(b"REDIS0017", body)


@pytest.mark.parametrize("name", ["a packed hash with packed names", "a plain hash with plain names"])
def test_the_items_of_a_hash_with_a_template_are_counted(name: str) -> None:
    """RESTORE reserves memory for them."""
    rdb_type, value, _ = VALUES[name]
    assert 4 == sum(count_items(open_payload(seal_payload(bytes([rdb_type]) + value, 15)), 100))


def test_templates_cannot_fill_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their total size is limited."""
    monkeypatch.setattr(templates, "TEMPLATES_BYTES_MAX", 1000)
    with pytest.raises(UnsupportedRdb, match="templates"):
        read(b"REDIS0015", TEMPLATE * 10)


@pytest.mark.parametrize("containers", [3, 4])
@pytest.mark.parametrize("has_runs", [False, True])
def test_each_container_of_a_bitmap_is_read(containers: int, has_runs: bool) -> None:
    """They hold offsets, bits or runs. A bucket with runs lists their positions only from four containers on."""
    offsets = [list(range(5, 4101)), list(range(0, 65_536, 3)), range(9, 65_536) if has_runs else [65_535], [0]]
    chosen = {2 * at: each for at, each in enumerate(offsets[:containers])}
    expected, found = bytearray(60_000), bytearray(60_000)
    for bit in (number * 65_536 + offset for number, each in chosen.items() for offset in each):
        expected[bit // 8] |= 0x80 >> bit % 8
    for offset, data in read(b"REDIS0017", b"\x21\x01k" + roaring_bitmap(60_000, chosen))[b"k"]:
        found[int(offset) : int(offset) + len(data)] = data
    assert expected == found


def test_the_additions_of_valkey_are_named() -> None:
    """A path hash is skipped, and so is the state of a slot migration."""
    omitted: list[tuple[bytes | None, str]] = []
    body = b"\xf3\x03job\x01\x00\x05\x17\x01k\x02\x01p\x01\x01f\x01v\x01q\x00" + NEXT_KEY
    assert {b"k": "pathhash", b"next": b"v"} == read(b"VALKEY081", body, omitted)
    assert [(None, True)] == [(key, "import of slots" in feature) for key, feature in omitted]


@pytest.mark.parametrize(
    ("attribute", "name"),
    [(b"\xf1", "BLESS"), (b"\xf3\x01" + struct.pack("<I", 0x28C4F509) + b"\x05\x01x\x00", "KMT1")],
)
def test_an_attribute_of_a_key_never_vanishes(attribute: bytes, name: str) -> None:
    """It is reported for that key alone, or the key is rejected if the caller takes no reports."""
    omitted: list[tuple[bytes | None, str]] = []
    body = attribute + b"\x00\x01k\x01v" + NEXT_KEY
    assert {b"k": b"v", b"next": b"v"} == read(b"REDIS0017", body, omitted)
    assert [(b"k", True)] == [(key, name in feature) for key, feature in omitted]
    strict = read(b"REDIS0017", body)
    assert (True, b"v") == (name in strict[b"k"], strict[b"next"])


def test_the_data_of_a_module_is_a_loss_unless_it_is_empty() -> None:
    """An unused search module saves that it has 0 indexes."""
    omitted: list[tuple[bytes | None, str]] = []
    unused, used = (b"\xf7" + SEARCH_MODULE + b"\x02\x01" + x + b"\x00" for x in (b"\x02\x00", b"\x02\x01\x05\x01i"))
    assert {b"next": b"v"} == read(b"REDIS0012", unused + NEXT_KEY) == read(b"REDIS0012", used + NEXT_KEY, omitted)
    assert [(None, True)] == [(key, "ft_index0" in feature) for key, feature in omitted]
    with pytest.raises(RdbError, match="ft_index0"):
        read(b"REDIS0012", used)


@pytest.mark.parametrize(
    ("header", "code", "error"),
    [
        (b"REDIS0018", 36, "the type 36 of RDB version 18 is unknown, at the key 'k'"),
        (b"REDIS0018", 240, "the opcode 240 of RDB version 18 is unknown"),
        (b"REDIS0017", 22, "the type 22 of RDB version 17 is unknown"),
        (b"REDIS0017", 23, "the type 23 of RDB version 17 is unknown"),
        (b"REDIS0015", 33, "the type 33 of RDB version 15 is unknown"),
        (b"REDIS0009", 30, "the type 30 of RDB version 9 is unknown"),
        (b"VALKEY082", 24, "the type 24 of Valkey's RDB version 82 is unknown"),
        (b"VALKEY082", 26, "the type 26 of Valkey's RDB version 82 is unknown"),
        (b"VALKEY082", 241, "the opcode 241 of Valkey's RDB version 82 is unknown"),
        (b"VALKEY081", 242, "does not support commands inside a snapshot"),
    ],
)
def test_a_number_is_not_given_the_meaning_that_it_has_elsewhere(header: bytes, code: int, error: str) -> None:
    """Without that number, the file is read."""
    assert {b"next": b"v"} == read(header, NEXT_KEY)
    with pytest.raises(RdbError, match=error):
        read(header, bytes([code]) + encode_string(b"k") + bytes(20))


def test_a_damaged_new_encoding_raises_no_other_error() -> None:
    """The value is read, or rejected with `RdbError`."""
    random, rejected = Random(), 0
    for rdb_type, value, _ in [*VALUES.values()] * 40:
        data = bytearray([rdb_type, *value])
        data[random.randrange(len(data))] = random.choice([0, 1, 255, random.randrange(256)])
        reader = open_payload(seal_payload(bytes(data), 17))
        try:
            list(read_value(reader, reader.byte(), b"k"))
        except RdbError:
            rejected += 1
        except Exception as error:
            raise AssertionError(data.hex()) from error
    assert rejected
