"""The check of a whole file, and the files that the writer makes of inconsistent parts."""

from io import BytesIO

import pytest

from raftcache.rdb import files
from raftcache.rdb.encoding import RdbError, TruncatedRdb, checksum_of
from raftcache.rdb.file_writer import RdbFileWriter
from raftcache.rdb.files import check_file, read_file
from raftcache.rdb.parts import (
    CollectionPart,
    ConsumerState,
    GroupState,
    StreamMetadata,
    bitmap_parts,
    into_parts,
)

BODY = b"\xfe\x00\x00\x01k\x05value\x01\x01l\x02\x08" + bytes(8) + b"\x01b\xff"
END_MARK = b"0f" * 20


def sealed(data: bytes) -> bytes:
    return data + checksum_of(BytesIO(data), len(data))


@pytest.mark.parametrize("mark", [b"", END_MARK])
def test_a_right_checksum_spares_the_decoding(mark: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The position is at the start afterward."""
    monkeypatch.delattr(files, "read_file")
    file = BytesIO(sealed(b"REDIS0017" + BODY) + mark)
    file.seek(5)
    check_file(file)
    assert 0 == file.tell()


def test_every_flipped_bit_is_found() -> None:
    """That includes the header and the checksum itself."""
    data = sealed(b"REDIS0012" + BODY)
    for at in range(len(data) * 8):
        with pytest.raises(RdbError):
            check_file(BytesIO((int.from_bytes(data) ^ 1 << at).to_bytes(len(data))))


@pytest.mark.parametrize("data", [sealed(b"VALKEY081" + BODY), b"REDIS0012" + BODY + bytes(8), b"REDIS0004" + BODY])
def test_every_truncation_is_called_one(data: bytes) -> None:
    """The file may have no checksum, and may be cut off behind bytes that look like one of zeros."""
    check_file(BytesIO(data))
    for size in range(len(data)):
        with pytest.raises(TruncatedRdb):
            check_file(BytesIO(data[:size]))


def test_a_future_version_is_checked_for_unknown_types() -> None:
    """They would otherwise stop an import halfway."""
    check_file(BytesIO(sealed(b"REDIS0018" + BODY)))
    with pytest.raises(RdbError, match="type 40"):
        check_file(BytesIO(sealed(b"REDIS0018\x28\x01k" + BODY)))


@pytest.mark.parametrize(("codec", "program"), [(1, "lz4"), (2, "zstd")])
def test_a_file_that_valkey_has_compressed_is_recognized(codec: int, program: str) -> None:
    """The error says how to unpack it."""
    with pytest.raises(RdbError, match=f"{program} -dc"):
        check_file(BytesIO(b"VCS\1%c\0\1" % codec + bytes(20)))


def written(parts: list[CollectionPart], *, for_valkey: bool = False) -> tuple[bytes, object, list[str]]:
    """Returns the header of a file with this collection, what is read back from it, and the reported differences."""
    file, altered = BytesIO(), list[str]()
    writer = RdbFileWriter(file, lambda key, text: altered.append(text), for_valkey=for_valkey)
    writer.add_collection(iter(parts), 5)
    writer.add_string(b"next", b"v", None)
    writer.finish()
    check_file(file)
    keys = read_file(file, print)
    saved = next(keys)
    content = saved.content if isinstance(saved.content, bytes) else list(saved.content)
    assert (5, [b"next"]) == (saved.expire_at_ms, [each.key for each in keys])
    return file.getvalue()[:9], content, altered


@pytest.mark.parametrize("size", [2, 600])
@pytest.mark.parametrize(("type_name", "rest"), [("set", []), ("hash", [b""]), ("zset", [b"-inf"]), ("list", [])])
def test_repeated_elements_are_written_once(type_name: str, rest: list[bytes], size: int) -> None:
    """Only a list keeps them."""
    elements = [[b"%d" % number, *rest] for number in range(size)]
    header, parts, _ = written(list(into_parts(b"k", type_name, elements * 2)))
    found = sorted(element for part in parts for element in part.elements)
    assert (b"REDIS0006", sorted(elements * (1 + (type_name == "list")))) == (header, found)


@pytest.mark.parametrize(
    ("for_valkey", "header", "at_ms"), [(False, b"REDIS0012", 2**48 - 1), (True, b"VALKEY080", 2**60)]
)
def test_a_ttl_in_the_last_part_decides_the_encoding(for_valkey: bool, header: bytes, at_ms: int) -> None:
    """Redis would refuse the file for an expiry that only Valkey accepts."""
    fields = [*([b"%03d" % number, b"v"] for number in range(600)), [b"last", b"v", b"%d" % 2**60]]
    found, parts, altered = written(list(into_parts(b"k", "hash", fields)), for_valkey=for_valkey)
    assert (header, [*fields[:-1], [b"last", b"v", b"%d" % at_ms]]) == (found, parts[0].elements + parts[1].elements)
    assert (not for_valkey) == len(altered)


def test_a_bitmap_becomes_a_string_of_its_first_length() -> None:
    """It may have grown while it was read."""
    _, string, _ = written(list(bitmap_parts(b"k", 6, [(1, b"a"), (4, b"bcd"), (9, b"e")])))
    assert b"\0a\0\0bc" == string


GROUP = GroupState(b"g", b"0-0", 9, [ConsumerState(b"c", 2, 1)], [])


@pytest.mark.parametrize(
    ("state", "header", "groups"),
    [
        (None, b"REDIS0009", []),
        (StreamMetadata(b"1-0", 1, b"0-0", [GROUP]), b"REDIS0011", [GROUP._replace(entries_read=2)]),
    ],
)
def test_a_stream_that_was_deleted_or_replaced_stays_valid(
    state: StreamMetadata | None, header: bytes, groups: list[GroupState]
) -> None:
    """Its state is read after its entries, and may contradict them."""
    entries = [[b"5-0", b"f", b"v"], [b"10-0", b"f", b"v"]]
    found, (part,), altered = written([CollectionPart(b"k", "stream", entries, stream=state)])
    assert (header, entries, StreamMetadata(b"10-0", 2, b"0-0", groups)) == (found, part.elements, part.stream)
    assert len(groups) == len(altered)
