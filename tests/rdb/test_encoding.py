"""The lengths, strings and payload footers of RDB."""

from io import BytesIO

import pytest

from raftcache.rdb.encoding import (
    RdbError,
    RdbReader,
    encode_length,
    encode_string,
    open_payload,
    seal_payload,
)


def test_checksum_is_that_of_redis() -> None:
    """The check value of CRC-64/REDIS comes out, also when the data is read from a file."""
    reader = RdbReader(b"1234", file=BytesIO(b"56789"))
    assert [b"123", b"456789"] == [reader.take(3), reader.take(6)]
    assert (0xE9C6D914C4B8D9CA, True) == (reader.checksum(), reader.is_at_end())


def test_payload_reads_back() -> None:
    """Lengths of every size and a string survive sealing and opening."""
    numbers = [0, 63, 64, 16383, 16384, 2**32 - 1, 2**32, 2**64 - 1]
    reader = open_payload(seal_payload(b"".join(map(encode_length, numbers)) + encode_string(b"text"), 10))
    assert numbers == [reader.length() for _ in numbers]
    assert (b"text", 10, True) == (reader.string(), reader.version, reader.is_at_end())


@pytest.mark.parametrize("payload", [b"", bytes(9), b"a\x0c\0" + bytes(8), b"b" + seal_payload(b"a", 9)[1:]])
def test_bad_footer_is_refused(payload: bytes) -> None:
    """A payload needs a whole footer and the right checksum, which is not optional before Redis 8."""
    with pytest.raises(RdbError):
        open_payload(payload)


@pytest.mark.parametrize("payload", [seal_payload(b"a", 79), seal_payload(b"a", 987), b"a\x0f\0" + bytes(8)])
def test_newer_payload_is_opened(payload: bytes) -> None:
    """It may have any version. Redis 8.10 replicates HIMPORT with payloads that have zeros for a checksum."""
    assert b"a" == open_payload(payload).take(1)


def test_integers_and_compressed_strings_are_read() -> None:
    """Each encoding of a string is read, and a compressed one is charged with its full size."""
    sizes: list[int] = []
    reader = RdbReader(b"\xc0\xff\xc1\x00\x01\xc2\x00\x00\x00\x80\xc3\x05\x1e\x00a\xe0\x14\x00", sizes.append)
    assert [b"-1", b"256", b"-2147483648", b"a" * 30] == [reader.string() for _ in range(4)]
    assert 30 == sizes[-1]


@pytest.mark.parametrize(
    "data",
    [
        b"\x05abc",
        b"\x81" + b"\xff" * 8,
        b"\xc4",
        b"\xc3\x02\x80\x3f\xff\xff\xff\x00a",
        b"\xc3\x02\x02\x00a",
        b"\xc3\x03\x20\xe0\xff\xff",
    ],
)
def test_bad_string_is_refused_before_it_takes_memory(data: bytes) -> None:
    """A string that is cut off, too long or wrongly compressed is an error."""
    sizes: list[int] = []
    with pytest.raises(RdbError):
        RdbReader(data, sizes.append).string()
    assert sum(sizes) < 100
