"""Hashes that Redis stores as values only, because they share the names of their fields in a *template*.

    template   id, count, [name]...                          in a file, before the first hash that refers to it
    names      0 and a listpack  |  1, count, [name]...      in a payload
    hash       names or an id, [value]...  |  names in a payload, and a listpack of the id and the values

Each reader yields names and values in turn.
"""

from collections.abc import Iterator
from itertools import zip_longest
from typing import Final

from raftcache.rdb.encoding import RdbError, RdbReader, UnsupportedRdb
from raftcache.rdb.packed import read_listpack
from raftcache.rdb.parts import STRING_OVERHEAD_BYTES

FIRST_VERSION: Final = 15
"""The RDB version of Redis 8.10, which has introduced templates."""
TEMPLATES_BYTES_MAX: Final = 128 << 20
"""The memory for all templates of a file. Sharing pays only if they are few, so this is far more than is usual."""

_UNDEFINED: Final = "a hash refers to a template that is not defined"


class TemplateLoader:
    """Adds the templates of a file to `RdbReader.templates`."""

    def __init__(self, reader: RdbReader) -> None:
        self._reader = reader
        self._bytes = 0

    def read(self) -> None:
        """Reads one template. Raises: `RdbError`."""
        template_id, names = self._reader.length(), list[bytes]()
        self._count(4 * STRING_OVERHEAD_BYTES)
        for _ in range(self._reader.length()):
            names.append(self._reader.string())
            self._count(2 * STRING_OVERHEAD_BYTES + len(names[-1]))
        self._reader.templates[template_id] = names

    def _count(self, size: int) -> None:
        self._bytes += size
        if self._bytes > TEMPLATES_BYTES_MAX:
            raise UnsupportedRdb(f"the templates of its hashes take more than {TEMPLATES_BYTES_MAX >> 20} MiB")


def read_plain(reader: RdbReader) -> Iterator[bytes]:
    return _with_strings(reader, _read_names(reader))


def read_plain_by_id(reader: RdbReader) -> Iterator[bytes]:
    if (names := reader.templates.get(reader.length())) is None:
        raise RdbError(_UNDEFINED)
    return _with_strings(reader, names)


def read_packed(reader: RdbReader) -> Iterator[bytes]:
    names, items = _read_names(reader), read_listpack(reader)
    next(items, None)
    return _with_items(reader, names, items)


def read_packed_by_id(reader: RdbReader) -> Iterator[bytes]:
    items = read_listpack(reader)
    template_id = next(items, b"")
    if len(template_id) > 20 or not template_id.isdigit() or int(template_id) not in reader.templates:
        reader.reject(_UNDEFINED)
        return iter(())
    return _with_items(reader, reader.templates[int(template_id)], items)


def _read_names(reader: RdbReader) -> list[bytes]:
    if (layout := reader.length()) > 1:
        raise RdbError("the fields of a hash have an unknown encoding")
    return [reader.string() for _ in range(reader.length())] if layout else list(read_listpack(reader))


def _with_strings(reader: RdbReader, names: list[bytes]) -> Iterator[bytes]:
    for name in names:
        yield from (name, reader.string())


def _with_items(reader: RdbReader, names: list[bytes], values: Iterator[bytes]) -> Iterator[bytes]:
    for name, value in zip_longest(names, values):
        if name is None or value is None:
            reader.reject("a hash does not have one value for each field of its template")
            return
        yield from (name, value)
