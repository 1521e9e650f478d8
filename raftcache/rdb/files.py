"""Reads an RDB file from its beginning to its end, so that it may come from a pipe and be larger than memory.

"REDIS" or "VALKEY" and the version in 9 bytes, [opcode and its data, or type, key and value]..., 0xFF, CRC-64
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import IO, Final

from raftcache.rdb.encoding import LIBRARY_OPCODE, RdbError, RdbReader, TruncatedRdb, is_known_version
from raftcache.rdb.parts import CollectionPart
from raftcache.rdb.values import read_value

HEADER: Final = re.compile(rb"(?:REDIS\d|VALKEY)\d{3}")

_MODULE_VALUE: Final = 7
_MODULE_DATA, _FREQUENCY, _METADATA = 0xF7, 0xF9, 0xFA
_EXPIRY_MS, _EXPIRY_SECONDS, _SELECT, _END = 0xFC, 0xFD, 0xFE, 0xFF
_HINTS: Final = {0xF4: 3, 0xF8: 1, 0xFB: 2}
"""How many lengths follow the opcodes for the size of a slot, the idle time of a key, and the size of a database."""
_FIRST_VERSION_WITH_CHECKSUM: Final = 5
_APPEND_ONLY: Final = ((b"aof-base", b"1"), (b"aof-preamble", b"1"))
"""The metadata of the RDB data with which an append-only file begins, since Redis 7 and before it."""
_END_MARK_BYTES: Final = 40
"""The number of hexadecimal digits that `redis-cli --rdb -` leaves behind the checksum."""
_MODULE_ALPHABET: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"


class InvalidRdbValue(RdbError):
    """Raised by `FileKey.content` for a malformed value. The keys after it can still be read."""


@dataclass(slots=True)
class FileKey:
    """A key in an RDB file."""

    database: int
    key: bytes
    expire_at_ms: int | None
    content: bytes | Iterator[CollectionPart] | str
    """A string, a collection that can be read until the next key is asked for, or the name of a module's type.
    A malformed value of any type is an iterator that raises `InvalidRdbValue`, possibly after some parts.
    """


def read_file(head: bytes, file: IO[bytes], on_library: Callable[[bytes], object]) -> Iterator[FileKey]:
    """Yields the keys, and calls `on_library` with the code of each function library. `head` has been read from `file`,
    and matches `HEADER`.

    Raises: `RdbError`. A wrong checksum is found only at the end.
    """
    reader = RdbReader(head, file=file)
    reader.version = int(reader.take(9).lstrip(b"REDISVALKEY"))
    if not is_known_version(reader.version):
        raise RdbError(f"the RDB version {reader.version} is unknown")
    database, expire_at_ms = 0, None
    while (opcode := reader.byte()) != _END:
        if opcode == _SELECT:
            database = reader.length()
        elif opcode in (_EXPIRY_MS, _EXPIRY_SECONDS):
            expire_at_ms = reader.integer(8) if opcode == _EXPIRY_MS else reader.integer(4) * 1000
        elif opcode == LIBRARY_OPCODE:
            on_library(reader.string())
        elif not _skip_hint(reader, opcode):
            key = reader.string()
            content = _read_content(reader, opcode, key)
            yield FileKey(database, key, expire_at_ms, content)
            if isinstance(content, Iterator):
                with suppress(InvalidRdbValue):
                    for _ in content:
                        pass
            expire_at_ms, reader.fault = None, ""
        if reader.fault:
            raise RdbError(reader.fault)
    if reader.version >= _FIRST_VERSION_WITH_CHECKSUM:
        # With `rdbchecksum no` Redis writes zeros.
        if reader.checksum().to_bytes(8, "little") != (stated := reader.take(8)) and any(stated):
            raise RdbError("the checksum is wrong")
    rest = b""
    while len(rest) <= _END_MARK_BYTES and not reader.is_at_end():
        rest += reader.take(1)
    if rest and not re.fullmatch(rb"[0-9a-f]{%d}" % _END_MARK_BYTES, rest):
        raise RdbError("there is data after the end marker")


def _read_content(reader: RdbReader, rdb_type: int, key: bytes) -> bytes | Iterator[CollectionPart] | str:
    """Returns `FileKey.content`. Raises: `RdbError` that names the key, if the value's end cannot be found."""
    try:
        content = _skip_module(reader) if rdb_type == _MODULE_VALUE else read_value(reader, rdb_type, key)
    except RdbError as error:
        raise _error_at(key, error) from error
    if isinstance(content, bytes | str):
        return _valid_parts(reader, key, iter(())) if reader.fault else content
    return _valid_parts(reader, key, content)


def _valid_parts(reader: RdbReader, key: bytes, parts: Iterator[CollectionPart]) -> Iterator[CollectionPart]:
    """Reads all `parts`, but yields only those before the first fault. So a malformed value never has a last part."""
    try:
        yield from (part for part in parts if not reader.fault)
    except RdbError as error:
        raise _error_at(key, error) from error
    if reader.fault:
        raise InvalidRdbValue(reader.fault)


def _error_at(key: bytes, error: RdbError) -> RdbError:
    kind = TruncatedRdb if isinstance(error, TruncatedRdb) else RdbError
    return kind(f"{error}, at the key {key[:80].decode(errors='replace')!r}")


def _skip_hint(reader: RdbReader, opcode: int) -> bool:
    """Skips the data of `opcode` if it is a hint, metadata or a module's own data. Returns False for any other opcode."""
    if opcode in _HINTS:
        for _ in range(_HINTS[opcode]):
            reader.length()
    elif opcode == _FREQUENCY:
        reader.byte()
    elif opcode == _METADATA:
        if (reader.string(), reader.string()) in _APPEND_ONLY:
            raise RdbError("it is only the first part of an append-only file, and does not contain the later writes")
    elif opcode == _MODULE_DATA:
        _skip_module(reader)
    else:
        return False
    return True


def _skip_module(reader: RdbReader) -> str:
    """Skips the data of a module, in which each item names its encoding. Returns the name of the module's type."""
    module_id = reader.length()
    readers = [reader.length, reader.length, lambda: reader.take(4), lambda: reader.take(8), reader.string]
    while kind := reader.length():
        if kind > len(readers):
            raise RdbError("the data of a module is malformed")
        readers[kind - 1]()
    return "".join(_MODULE_ALPHABET[module_id >> shift & 63] for shift in range(58, 9, -6))
