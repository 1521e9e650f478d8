"""Writes an RDB file from keys whose collections come in parts, in memory that does not depend on their size.

The format states a count before the elements, and the version before everything, but both are known only afterward. So
the writer leaves room for them and seeks back, and computes the checksum at the end by reading the file again.

A server refuses the whole file if one collection is inconsistent, as one that changed while it was read may be. So a
hash, set or sorted set of several parts passes through a temporary SQLite database, which removes repeated elements on
disk, and the counters of a stream are made to fit its entries.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from io import SEEK_END
from itertools import chain
from typing import IO, Final

from raftcache.rdb import streams
from raftcache.rdb.encoding import (
    LIBRARY_OPCODE,
    VALKEY_VERSION,
    checksum_of,
    encode_length,
    encode_string,
    encode_time,
)
from raftcache.rdb.files import END, EXPIRY_MS, HEADER_BYTES, SELECT
from raftcache.rdb.packed import has_disputed_string
from raftcache.rdb.parts import CollectionPart, Element, StreamMetadata, split_id
from raftcache.rdb.values import LAYOUTS, OLDEST_VERSION, REDIS_TIMED_HASH, STRING_TYPE, VALKEY_TIMED_HASH

_LIBRARY_VERSION: Final = 10
_REDIS_FIELD_EXPIRY_MS_MAX: Final = (1 << 48) - 1
"""The latest expiry of a hash field that Redis loads, in the year 10889."""
_DISTINCT_CACHE_KIB: Final = 32 << 10


class RdbFileWriter:
    """Writes into an empty `file`, which must be seekable and readable too. Its methods raise `OSError`.

    Where Redis and Valkey differ, it writes for Redis unless `for_valkey` is set. `on_altered` is told of each key that
    the format cannot hold exactly, and of the difference.
    """

    def __init__(self, file: IO[bytes], on_altered: Callable[[bytes, str], object], *, for_valkey: bool) -> None:
        self.version = OLDEST_VERSION
        """The oldest RDB version that can hold what has been written."""
        self.has_disputed_string = False
        """Whether a stream has a string with one of the `DISPUTED_STRING_BYTES`."""
        self._file = file
        self._on_altered = on_altered
        self._for_valkey = for_valkey
        file.write(bytes(HEADER_BYTES))

    def add_library(self, code: bytes) -> None:
        self.version = max(self.version, _LIBRARY_VERSION)
        self._file.write(bytes([LIBRARY_OPCODE]) + encode_string(code))

    def select(self, database: int) -> None:
        """Makes the following keys belong to `database`."""
        self._file.write(bytes([SELECT]) + encode_length(database))

    def add_string(self, key: bytes, value: bytes, expire_at_ms: int | None) -> None:
        self._file.write(_key_head(STRING_TYPE, key, expire_at_ms) + encode_string(value))

    def add_collection(self, parts: Iterator[CollectionPart], expire_at_ms: int | None) -> None:
        """Writes the collection that consists of `parts`, of which there must be at least one."""
        first = next(parts)
        key, parts = first.key, chain([first], parts)
        elements = (element for part in parts for element in part.elements)
        if first.type == "stream":
            self._add_stream(key, parts, expire_at_ms)
        elif first.type == "bitmap":
            self._add_bitmap(key, elements, expire_at_ms)
        elif not first.more:
            few = first.elements if first.type == "list" else list({each[0]: each for each in elements}.values())
            self._add_elements(first, few, len(few), any(len(each) == 3 for each in few), expire_at_ms)
        elif first.type == "list":
            self._add_long_list(key, elements, expire_at_ms)
        else:
            self._add_distinct(first, elements, expire_at_ms)

    def finish(self) -> None:
        """Completes the file, and flushes it."""
        self._file.write(bytes([END]))
        self._patch(0, (b"VALKEY%03d" if self.version >= VALKEY_VERSION else b"REDIS%04d") % self.version)
        self._file.write(checksum_of(self._file, self._file.tell()))
        self._file.flush()

    def _add_elements(
        self, first: CollectionPart, elements: Iterable[Element], count: int, has_ttls: bool, expire_at_ms: int | None
    ) -> None:
        layout = LAYOUTS[first.type] if not has_ttls else VALKEY_TIMED_HASH if self._for_valkey else REDIS_TIMED_HASH
        if layout is REDIS_TIMED_HASH:
            elements = self._with_loadable_ttls(first.key, elements)
        self.version = max(self.version, layout.version)
        self._file.write(_key_head(layout.rdb_type, first.key, expire_at_ms) + layout.head + encode_length(count))
        self._file.writelines(map(layout.encode, elements))

    def _with_loadable_ttls(self, key: bytes, fields: Iterable[Element]) -> Iterator[Element]:
        is_altered = False
        for field in fields:
            is_late = len(field) == 3 and int(field[2]) > _REDIS_FIELD_EXPIRY_MS_MAX
            is_altered |= is_late
            yield [*field[:2], b"%d" % _REDIS_FIELD_EXPIRY_MS_MAX] if is_late else field
        if is_altered:
            self._on_altered(key, "a field expires earlier, in the year 10889, because Redis accepts no later time")

    def _add_distinct(self, first: CollectionPart, elements: Iterable[Element], expire_at_ms: int | None) -> None:
        """Writes the last of the `elements` of each name."""
        try:
            with closing(sqlite3.connect("")) as database:  # Its file has no name, and is created only if needed.
                database.execute(f"PRAGMA cache_size = -{_DISTINCT_CACHE_KIB}")
                database.execute("CREATE TABLE elements (name PRIMARY KEY, value, expiry) WITHOUT ROWID")
                database.executemany("REPLACE INTO elements VALUES (?, ?, ?)", ([*x, None, None][:3] for x in elements))
                count, timed = database.execute("SELECT count(*), count(expiry) FROM elements").fetchone()
                rows = database.execute("SELECT * FROM elements")
                distinct = ([item for item in row if item is not None] for row in rows)
                self._add_elements(first, distinct, count, timed > 0, expire_at_ms)
        except sqlite3.OperationalError as error:
            raise OSError(f"a large {first.type} needs a temporary file in TMPDIR or /var/tmp: {error}") from error

    def _add_long_list(self, key: bytes, elements: Iterable[Element], expire_at_ms: int | None) -> None:
        layout, count = LAYOUTS["list"], 0
        start = self._file.tell()
        self._file.write(_key_head(layout.rdb_type, key, expire_at_ms) + _wide_length(0))
        for element in elements:
            self._file.write(layout.encode(element))
            count += 1
        self._patch(start, _key_head(layout.rdb_type, key, expire_at_ms) + _wide_length(count))

    def _add_bitmap(self, key: bytes, ranges: Iterator[Element], expire_at_ms: int | None) -> None:
        """Writes a string. The first of the `ranges` is its last byte, and what they leave out is a hole in the file."""
        last_byte = next(ranges)
        length = int(last_byte[0]) + len(last_byte[1])
        self._file.write(_key_head(STRING_TYPE, key, expire_at_ms) + encode_length(length))
        start = self._file.tell()
        for offset, data in chain([last_byte], ranges):
            if int(offset) < length:  # The string may have grown while it was read.
                self._file.seek(start + int(offset))
                self._file.write(data[: length - int(offset)])
        self._file.seek(0, SEEK_END)

    def _add_stream(self, key: bytes, parts: Iterable[CollectionPart], expire_at_ms: int | None) -> None:
        start = self._file.tell()
        self._file.write(_key_head(streams.PLAIN, key, expire_at_ms) + _wide_length(0))
        rdb_type, nodes = streams.write_stream(
            self._file, self._consistent(parts), lambda size: None, for_valkey=self._for_valkey
        )
        self.version = max(self.version, streams.VERSIONS[rdb_type])
        self._patch(start, _key_head(rdb_type, key, expire_at_ms) + _wide_length(nodes))

    def _consistent(self, parts: Iterable[CollectionPart]) -> Iterator[CollectionPart]:
        """Yields the parts of a stream with a state that fits the entries, even if it was replaced or deleted."""
        length, top_id = 0, b"0-0"
        for part in parts:
            length, top_id = length + len(part.elements), part.elements[-1][0] if part.elements else top_id
            if has_disputed_string(part.elements):
                self.has_disputed_string = True
            if not part.more:
                state = part.stream or StreamMetadata(top_id)
                added = max(length, state.entries_added or 0)
                # XGROUP accepts any number of entries read, but Redis 8 loads none above the number of those added.
                groups = [group._replace(entries_read=min(group.entries_read, added)) for group in state.groups]
                if groups != state.groups:
                    self._on_altered(part.key, f"a group's entries-read is lowered to the {added} entries ever added")
                last_id = max(top_id, state.last_id, key=split_id)
                part = replace(part, stream=StreamMetadata(last_id, added, state.max_deleted_id, groups))
            yield part

    def _patch(self, offset: int, data: bytes) -> None:
        self._file.seek(offset)
        self._file.write(data)
        self._file.seek(0, SEEK_END)


def _key_head(rdb_type: int, key: bytes, expire_at_ms: int | None) -> bytes:
    expiry = b"" if expire_at_ms is None else bytes([EXPIRY_MS]) + encode_time(expire_at_ms)
    return expiry + bytes([rdb_type]) + encode_string(key)


def _wide_length(number: int) -> bytes:
    """Encodes a length in 5 bytes, however small it is."""
    return b"\x80" + number.to_bytes(4, "big")
