"""The lengths and strings of which RDB data consists, and the footer that makes it a *payload* for RESTORE.

length    00xxxxxx  |  01xxxxxx and 1 byte  |  0x80 and 4 bytes  |  0x81 and 8 bytes        big-endian
string    a length and its bytes  |  0xC0, 0xC1 or 0xC2 and an integer of 1, 2 or 4 bytes  |  0xC3 and LZF
payload   the data, its RDB version in 2 bytes, and the CRC-64 of both                      little-endian
"""

from collections.abc import Callable
from typing import IO, Final

import lzf
from anycrc import Model

VALKEY_VERSION: Final = 80
"""The first RDB version of Valkey's own, that of 9.0. Up to 11, which is that of Redis 7.2 and Valkey 8, both have the
same format. Since then they give different meanings to the same new types and opcodes.
"""
STRING_BYTES_MAX: Final = 1 << 30
"""The longest string that is read: twice the size of Redis' largest value."""
FOOTER_BYTES: Final = 10
LIBRARY_OPCODE: Final = 0xF5
"""The byte before the code of a function library, in a file or a payload."""

_FIRST_VERSION_WITH_OPTIONAL_CHECKSUM: Final = 13
"""The first version in which Redis may put zeros for the checksum of a payload, as it does to replicate HIMPORT."""
_LZF: Final = 0xC3
_LZF_RATIO_MAX: Final = 88
"""LZF's longest back reference turns 3 bytes into 264."""
_READ_AHEAD_BYTES: Final = 64 << 10
_CHECKSUM_STEP_BYTES: Final = 1 << 20
_crc64: Final[Callable[[bytes | memoryview, int], int]] = Model("CRC64-REDIS").calc

Charge = Callable[[int], None]
"""Is called with the size of each string or item that is read or written. It may pause, or raise an error."""
BYTES: Final = [bytes([number]) for number in range(256)]
"""Each string of one byte. Looking it up is several times faster than creating it."""


class RdbError(Exception):
    """Raised for RDB data that is malformed, or that raftcache cannot read. The text says why."""


class TruncatedRdb(RdbError):
    """Raised if RDB data ends although more must follow."""


class UnsupportedRdb(RdbError):
    """Raised for RDB data that may be valid, but holds something that raftcache lacks. The text names that."""


class InvalidRdbValue(RdbError):
    """Raised for a value in a file that is malformed or that raftcache cannot hold. The keys after it can still be read."""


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
        self.omitted: list[str] | None = None
        """What the current value is read without, if the caller reports that. None makes `omit` reject the value."""
        self.templates: dict[int, list[bytes]] = {}
        """The lists of field names that the hashes of a file share, by id."""
        self._data = data
        self._at = 0
        self._file = file
        self._crc = 0
        """The checksum of the bytes before `_data`."""

    def reject(self, reason: RdbError | str) -> None:
        """Reports that the current value is invalid, although its end can still be found. In a payload this raises
        `RdbError`. In a file it only sets `fault`, and the caller continues, so that the following keys can be read.
        """
        if self._file is None:
            raise reason if isinstance(reason, RdbError) else RdbError(reason)
        self.fault = self.fault or str(reason)

    def lack(self, feature: str) -> None:
        """Rejects the current value, because it has a `feature` that raftcache lacks and without which it is wrong."""
        self.reject(UnsupportedRdb(f"raftcache does not support {feature}"))

    def omit(self, feature: str) -> None:
        """Reports a `feature` of the current value that raftcache lacks, but without which the value is still of use."""
        if self.omitted is None:
            self.lack(feature)
        elif feature not in self.omitted:
            self.omitted.append(feature)

    def is_from(self, first_version: int) -> bool:
        """Returns whether the data has `first_version`, or a later version of the same server, Redis or Valkey."""
        return self.version >= first_version and (self.version >= VALKEY_VERSION) == (first_version >= VALKEY_VERSION)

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


def open_payload(payload: bytes, charge: Charge = lambda size: None) -> RdbReader:
    """Returns a reader of the data in `payload`, whatever its version. Raises: `RdbError` if its checksum is wrong."""
    reader = RdbReader(payload[:-FOOTER_BYTES], charge)
    reader.version, crc = int.from_bytes(payload[-FOOTER_BYTES:-8], "little"), int.from_bytes(payload[-8:], "little")
    is_unchecked = not crc and reader.is_from(_FIRST_VERSION_WITH_OPTIONAL_CHECKSUM)
    if len(payload) < FOOTER_BYTES or not (is_unchecked or crc == _crc64(memoryview(payload)[:-8], 0)):
        raise RdbError("the payload has a wrong checksum")
    return reader


def checksum_of(file: IO[bytes], size: int) -> bytes:
    """Returns the encoded CRC-64 of the first `size` bytes of a seekable file, and leaves the position behind them."""
    crc = 0
    file.seek(0)
    for at in range(0, size, _CHECKSUM_STEP_BYTES):
        crc = _crc64(file.read(min(_CHECKSUM_STEP_BYTES, size - at)), crc)
    return crc.to_bytes(8, "little")


def seal_payload(data: bytes, version: int) -> bytes:
    """Returns `data` as a payload. Only a server with this RDB `version` or a later one accepts it."""
    ending = version.to_bytes(2, "little")
    return b"".join([data, ending, _crc64(ending, _crc64(data, 0)).to_bytes(8, "little")])


def encode_length(number: int) -> bytes:
    """Encodes a length, or another unsigned number of up to 64 bits."""
    if number < 1 << 14:
        return BYTES[number] if 0 <= number < 1 << 6 else (0x4000 | number).to_bytes(2, "big")
    return b"\x80" + number.to_bytes(4, "big") if number < 1 << 32 else b"\x81" + number.to_bytes(8, "big")


def encode_string(data: bytes) -> bytes:
    """Encodes a string, without compression."""
    return encode_length(len(data)) + data


def encode_time(time_ms: int) -> bytes:
    """Encodes a Unix time in milliseconds, which `RdbReader.integer(8)` reads."""
    return time_ms.to_bytes(8, "little", signed=True)
