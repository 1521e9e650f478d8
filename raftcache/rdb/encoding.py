"""The lengths and strings of which RDB data consists, and the footer that makes it a *payload* for RESTORE.

length    00xxxxxx  |  01xxxxxx and 1 byte  |  0x80 and 4 bytes  |  0x81 and 8 bytes        big-endian
string    a length and its bytes  |  0xC0, 0xC1 or 0xC2 and an integer of 1, 2 or 4 bytes  |  0xC3 and LZF
payload   the data, its RDB version in 2 bytes, and the CRC-64 of both                      little-endian
"""

from collections.abc import Callable
from typing import IO, Final

import lzf
from anycrc import Model

REDIS_VERSION_MAX: Final = 14
"""The RDB version of Redis 8.8. Redis 7.4 has version 12, Redis 7.2 and Valkey 8 have 11, and Redis 7.0 has 10."""
VALKEY_VERSION: Final = 80
"""The RDB version of Valkey 9."""
STRING_BYTES_MAX: Final = 1 << 30
"""The longest string that is read: twice the size of Redis' largest value."""
FOOTER_BYTES: Final = 10
LIBRARY_OPCODE: Final = 0xF5
"""The byte before the code of a function library, in a file or a payload."""

_LZF: Final = 0xC3
_LZF_RATIO_MAX: Final = 88
"""LZF's longest back reference turns 3 bytes into 264."""
_READ_AHEAD_BYTES: Final = 64 << 10
_crc64: Final[Callable[[bytes | memoryview, int], int]] = Model("CRC64-REDIS").calc

Charge = Callable[[int], None]
"""Is called with the size of each string or item that is read or written. It may pause, or raise an error."""


class RdbError(Exception):
    """Raised for RDB data that is malformed, or that raftcache cannot read. The text says why."""


class TruncatedRdb(RdbError):
    """Raised if RDB data ends although more must follow."""


class RdbReader:
    """Reads RDB data from `data`, and then from `file`. It charges a string before it allocates that. Its methods raise
    `RdbError`.
    """

    def __init__(self, data: bytes, charge: Charge = lambda size: None, file: IO[bytes] | None = None) -> None:
        self.charge = charge
        self.version = 0
        """The RDB version of the data, once it is known."""
        self.fault = ""
        """Why the current value of a file is invalid, or "". `reject` sets it, and `read_file` clears it after each key."""
        self._data = data
        self._at = 0
        self._file = file
        self._crc = 0
        """The checksum of the bytes before `_data`."""

    def reject(self, reason: object) -> None:
        """Reports that the current value is invalid, although its end can still be found. In a payload this raises
        `RdbError`. In a file it only sets `fault`, and the caller continues, so that the following keys can be read.
        """
        if self._file is None:
            raise RdbError(str(reason))
        self.fault = self.fault or str(reason)

    def take(self, size: int) -> bytes:
        """Reads `size` bytes."""
        if self._at + size > len(self._data):
            if self._file is not None:
                self._crc, rest = self.checksum(), self._data[self._at :]
                self._data, self._at = rest + self._file.read(max(size - len(rest), _READ_AHEAD_BYTES)), 0
            if self._at + size > len(self._data):
                raise TruncatedRdb("the data is truncated")
        self._at += size
        return self._data[self._at - size : self._at]

    def byte(self) -> int:
        """Reads one byte, such as a type or an opcode."""
        if (at := self._at) == len(self._data):
            return self.take(1)[0]
        self._at = at + 1
        return self._data[at]

    def integer(self, size: int) -> int:
        """Reads a signed little-endian integer of `size` bytes."""
        return int.from_bytes(self.take(size), "little", signed=True)

    def length(self) -> int:
        """Reads a length, or another unsigned number in that encoding."""
        return self.length_from(self.byte())

    def string(self) -> bytes:
        """Reads a string in any of its encodings."""
        first = self.byte()
        if 0xC0 <= first < _LZF:
            self.charge(8)
            return b"%d" % self.integer(1 << (first - 0xC0))
        if first != _LZF:
            return self.take(self._checked(self.length_from(first)))
        compressed_size, size = self.length(), self.length()
        compressed = self.take(self._checked(compressed_size))
        try:
            fits = 0 < size <= len(compressed) * _LZF_RATIO_MAX
            data: bytes | None = lzf.decompress(compressed, self._checked(size)) if fits else None
        except ValueError:
            data = None
        if data is None or len(data) != size:
            self.reject("a compressed string is damaged")
            return b""
        return data

    def is_at_end(self) -> bool:
        if self._at == len(self._data) and self._file is not None:
            self._crc, self._data, self._at = self.checksum(), self._file.read(_READ_AHEAD_BYTES), 0
        return self._at == len(self._data)

    def checksum(self) -> int:
        """Returns the CRC-64 of all bytes that have been read."""
        return _crc64(memoryview(self._data)[: self._at], self._crc)

    def length_from(self, first: int) -> int:
        """Reads the rest of a length whose `first` byte has been read."""
        if first < 0x80:
            return first if first < 0x40 else (first - 0x40) << 8 | self.byte()
        if first > 0x81:
            raise RdbError("a length is malformed")
        return int.from_bytes(self.take(4 if first == 0x80 else 8), "big")

    def _checked(self, size: int) -> int:
        if size > STRING_BYTES_MAX:
            raise RdbError(f"a string is too long ({size} bytes)")
        self.charge(size)
        return size


def parse_number(item: bytes) -> int:
    """Parses an item that must be a signed integer of 64 bits. Raises: `RdbError`."""
    if len(item) > 20 or not item.removeprefix(b"-").isdigit() or not -(1 << 63) <= int(item) < 1 << 63:
        raise RdbError("a number is missing or malformed")
    return int(item)


def is_known_version(version: int) -> bool:
    """Returns whether data of this RDB version can be read."""
    return version <= REDIS_VERSION_MAX or version == VALKEY_VERSION


def open_payload(payload: bytes, charge: Charge = lambda size: None) -> RdbReader:
    """Returns a reader of the data in `payload`. Raises: `RdbError` if its version is unknown or its checksum is wrong."""
    version, crc = int.from_bytes(payload[-FOOTER_BYTES:-8], "little"), int.from_bytes(payload[-8:], "little")
    if len(payload) < FOOTER_BYTES or not is_known_version(version) or crc != _crc64(memoryview(payload)[:-8], 0):
        raise RdbError("the payload has an unknown version or a wrong checksum")
    reader = RdbReader(payload[:-FOOTER_BYTES], charge)
    reader.version = version
    return reader


def seal_payload(data: bytes, version: int) -> bytes:
    """Returns `data` as a payload. Only a server with this RDB `version` or a later one accepts it."""
    ending = version.to_bytes(2, "little")
    return b"".join([data, ending, _crc64(ending, _crc64(data, 0)).to_bytes(8, "little")])


def encode_length(number: int) -> bytes:
    """Encodes a length, or another unsigned number of up to 64 bits."""
    if number < 1 << 14:
        return number.to_bytes(1, "big") if number < 1 << 6 else (0x4000 | number).to_bytes(2, "big")
    return b"\x80" + number.to_bytes(4, "big") if number < 1 << 32 else b"\x81" + number.to_bytes(8, "big")


def encode_string(data: bytes) -> bytes:
    """Encodes a string, without compression."""
    return encode_length(len(data)) + data


def encode_time(time_ms: int) -> bytes:
    """Encodes a Unix time in milliseconds, which `RdbReader.integer(8)` reads."""
    return time_ms.to_bytes(8, "little", signed=True)
