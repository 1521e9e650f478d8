"""Checks an RDB file, and reads it from its beginning to its end, so that it may be larger than memory.

"REDIS" or "VALKEY" and the version in 9 bytes, [opcode and its data, or type, key and value]..., 0xFF, CRC-64
"""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from io import SEEK_END
from typing import IO, Final

from raftcache.rdb import foreign, templates
from raftcache.rdb.encoding import (
    LIBRARY_OPCODE,
    VALKEY_VERSION,
    InvalidRdbValue,
    RdbError,
    RdbReader,
    checksum_of,
)
from raftcache.rdb.parts import CollectionPart
from raftcache.rdb.values import is_readable, read_value

HEADER: Final = re.compile(rb"(?:REDIS\d|VALKEY)\d{3}|VCS\x01")
"""How an RDB file begins, or the envelope of one that Valkey 9.2 has compressed as a whole."""
HEADER_BYTES: Final = 9
EXPIRY_MS, SELECT, END = 0xFC, 0xFE, 0xFF

_MODULE_DATA, _FREQUENCY, _METADATA, _EXPIRY_SECONDS = 0xF7, 0xF9, 0xFA, 0xFD
_HINTS: Final = {0xF4: 3, 0xF8: 1, 0xFB: 2}
"""How many lengths follow the opcodes for the size of a slot, the idle time of a key, and the size of a database."""
_REDIS_NO_EVICTION, _REDIS_TEMPLATE, _VALKEY_SLOT_IMPORT = 0xF1, 0xF2, 0xF3
_FIRST_VERSION_WITH_NO_EVICTION: Final = 16
_FIRST_VERSION_WITH_CHECKSUM: Final = 5
_FAMILIAR_VERSIONS: Final = frozenset([*range(1, 18), VALKEY_VERSION, 81])
"""The versions up to Redis 8.12 and Valkey 9.2. Any other is read too, but may have types whose end cannot be found."""
_APPEND_ONLY: Final = ((b"aof-base", b"1"), (b"aof-preamble", b"1"))
"""The metadata of the RDB data with which an append-only file begins, since Redis 7 and before it."""
_END_MARK_BYTES: Final = 40
_END_MARK: Final = re.compile(rb"[0-9a-f]{%d}" % _END_MARK_BYTES)
"""What `redis-cli --rdb -` and a replica receive behind the checksum."""

OnOmitted = Callable[["FileKey | None", str], object]
"""Is told of a feature that raftcache lacks, after the key that has it has been read. None stands for the whole file."""


@dataclass(slots=True)
class FileKey:
    """A key in an RDB file."""

    database: int
    key: bytes
    expire_at_ms: int | None
    content: bytes | Iterator[CollectionPart] | str
    """A string, a collection that can be read until the next key is asked for, or the name of a type that raftcache
    lacks. A rejected value of any type is an iterator that raises `InvalidRdbValue`, possibly after some parts.
    """


def check_file(file: IO[bytes]) -> None:
    """Checks that a seekable file is a complete and undamaged RDB file, and leaves the position at its start.

    The checksum usually decides that, at the speed of the disk. The keys are decoded only if the file has no checksum,
    does not end as it should, or has an unfamiliar version. Raises: `RdbError`.
    """
    try:
        file.seek(0)
        version = _read_version(RdbReader(file.read(HEADER_BYTES)))
        if not (_has_right_checksum(file, version) and version in _FAMILIAR_VERSIONS):
            file.seek(0)
            for _ in read_file(file, lambda code: None, lambda key, feature: None):
                pass
    finally:
        file.seek(0)


def _has_right_checksum(file: IO[bytes], version: int) -> bool:
    """Returns False if no checksum is at the end of `file`. Raises: `RdbError` if a wrong one is."""
    size = file.seek(0, SEEK_END)
    file.seek(max(0, size - _END_MARK_BYTES))
    if _END_MARK.fullmatch(file.read()):
        size -= _END_MARK_BYTES
    file.seek(max(0, size - 9))
    marker, stated = file.read(1), file.read(8)
    if version < _FIRST_VERSION_WITH_CHECKSUM or marker != bytes([END]) or not any(stated):
        return False
    if checksum_of(file, size - 8) != stated:
        raise RdbError("the checksum is wrong")
    return True


def read_file(
    file: IO[bytes], on_library: Callable[[bytes], object], on_omitted: OnOmitted | None = None
) -> Iterator[FileKey]:
    """Yields the keys, and calls `on_library` with the code of each function library.
    Without `on_omitted`, nothing is left out: a key that would lose something is rejected, and so is a file.

    Raises: `RdbError`. A wrong checksum is found only at the end, so call `check_file` first.
    """
    reader = RdbReader(b"", file=file)
    reader.version, reader.omitted = _read_version(reader), None if on_omitted is None else []
    database, expire_at_ms, attributes, read_template = 0, None, dict[int, str](), templates.TemplateLoader(reader).read
    while (opcode := reader.byte()) != END:
        saved = None
        if is_readable(reader, opcode) or foreign.is_skippable(reader, opcode):
            saved = FileKey(database, reader.string(), expire_at_ms, b"")
            yield from _read_key(reader, opcode, saved, attributes.values())
            expire_at_ms, attributes = None, {}
        elif opcode == SELECT:
            database = reader.length()
        elif opcode in (EXPIRY_MS, _EXPIRY_SECONDS):
            expire_at_ms = reader.integer(8) if opcode == EXPIRY_MS else reader.integer(4) * 1000
        elif opcode == LIBRARY_OPCODE:
            on_library(reader.string())
        elif opcode == _REDIS_TEMPLATE and reader.is_from(templates.FIRST_VERSION):
            read_template()
        elif attribute := _read_attribute(reader, opcode):
            attributes[opcode] = attribute
        else:
            _skip_hint(reader, opcode)
        if reader.fault:
            raise RdbError(reader.fault)
        while on_omitted and reader.omitted:
            on_omitted(saved, reader.omitted.pop(0))
    _check_end(reader)


def _read_version(reader: RdbReader) -> int:
    header = reader.take(HEADER_BYTES)
    if not HEADER.match(header):
        raise RdbError("it does not begin with the header of an RDB file")
    if header.startswith(b"VCS"):
        program = "zstd" if header[4] == 2 else "lz4"
        raise RdbError(f"Valkey has compressed it; unpack it with `tail -c +8 FILE | {program} -dc > dump.rdb`")
    return int(header.lstrip(b"REDISVALKEY"))


def _check_end(reader: RdbReader) -> None:
    """Reads what follows the end marker. Raises: `RdbError`."""
    if reader.version >= _FIRST_VERSION_WITH_CHECKSUM:
        # With `rdbchecksum no` Redis writes zeros.
        if reader.checksum().to_bytes(8, "little") != (stated := reader.take(8)) and any(stated):
            raise RdbError("the checksum is wrong")
    rest = b""
    while len(rest) <= _END_MARK_BYTES and not reader.is_at_end():
        rest += reader.take(1)
    if rest and not _END_MARK.fullmatch(rest):
        raise RdbError("there is data after the end marker")


def _read_key(reader: RdbReader, rdb_type: int, saved: FileKey, attributes: Iterable[str]) -> Iterator[FileKey]:
    """Yields `saved` with its content, and then skips what the caller has not read of that.

    Raises: `RdbError` that names the key, if the value's end cannot be found.
    """
    for attribute in attributes:
        reader.omit(attribute)
    try:
        content = foreign.skip_value(reader, rdb_type) or read_value(reader, rdb_type, saved.key)
    except RdbError as error:
        raise _error_at(saved.key, error) from error
    if isinstance(content, bytes | str):
        saved.content = _valid_parts(reader, saved.key, iter(())) if reader.fault else content
    else:
        saved.content = _valid_parts(reader, saved.key, content)
    yield saved
    if not isinstance(saved.content, bytes | str):
        with suppress(InvalidRdbValue):
            for _ in saved.content:
                pass
    reader.fault = ""


def _valid_parts(reader: RdbReader, key: bytes, parts: Iterator[CollectionPart]) -> Iterator[CollectionPart]:
    """Reads all `parts`, but yields only those before the first fault. So a malformed value never has a last part."""
    try:
        yield from (part for part in parts if not reader.fault)
    except RdbError as error:
        raise _error_at(key, error) from error
    if reader.fault:
        raise InvalidRdbValue(reader.fault)


def _error_at(key: bytes, error: RdbError) -> RdbError:
    return type(error)(f"{error}, at the key {key[:80].decode(errors='replace')!r}")


def _read_attribute(reader: RdbReader, opcode: int) -> str:
    """Skips something that the next key has besides its value and TTL, and names it. Returns "" for any other opcode."""
    if opcode == _REDIS_NO_EVICTION and reader.is_from(_FIRST_VERSION_WITH_NO_EVICTION):
        return "the protection of a key from eviction (BLESS)"
    return foreign.skip_key_metadata(reader) if foreign.is_key_metadata(reader, opcode) else ""


def _skip_hint(reader: RdbReader, opcode: int) -> None:
    """Skips a hint, metadata or a module's own data. Raises: `UnsupportedRdb` for any other opcode or type."""
    if opcode in _HINTS:
        for _ in range(_HINTS[opcode]):
            reader.length()
    elif opcode == _FREQUENCY:
        reader.byte()
    elif opcode == _METADATA:
        if (reader.string(), reader.string()) in _APPEND_ONLY:
            raise RdbError("it is only the first part of an append-only file, and does not contain the later writes")
    elif opcode == _MODULE_DATA:
        foreign.skip_module_data(reader)
    elif opcode == _VALKEY_SLOT_IMPORT and reader.is_from(VALKEY_VERSION):
        # The node was receiving these slots. Their keys may be incomplete and stale, and still belong to another node.
        reader.string()
        for _ in range(2 * reader.length()):
            reader.length()
        reader.omit("an unfinished import of slots, whose keys may be out of date")
    elif opcode < foreign.OPCODE_MIN:
        raise _error_at(reader.string(), foreign.type_error(reader, opcode))
    else:
        raise foreign.type_error(reader, opcode)
