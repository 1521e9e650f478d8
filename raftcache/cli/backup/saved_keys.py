"""Reads the keys of one namespace out of a backup, in the form that a client writes them.

A backup stores the pages of large collections apart from their keys, and mixed with those of other namespaces. So a shard
that has such collections is read twice: first for the keys, and then for their pages, which wait in temporary files.
The memory that this takes does not depend on their number.
"""

import os
import struct
import weakref
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from tempfile import TemporaryFile
from zlib import crc32

from raftcache.cli.toolkit.progress import TransferProgress
from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.errors import Corruption
from raftcache.rdb.parts import CollectionPart
from raftcache.rdb.stored import parts_of
from raftcache.statemachine.collections.bitmap import Bitmap
from raftcache.statemachine.collections.collection import Collection, decode_collection
from raftcache.statemachine.collections.pager import ReadOnlyPages
from raftcache.statemachine.model.collection_records import (
    PAGES,
    id_of_root,
    last_page_number_of,
    page_prefix,
    page_record_key,
    parse_page_key,
)
from raftcache.statemachine.model.layout import decode_record, namespace_of
from raftcache.statemachine.model.results import KeyEntry, ValueType
from raftcache.statemachine.model.slots import slot_in
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.backup.manifest import SavedShard

FILTER_BYTES = 4 << 20
"""The size of the filter that selects the pages of the namespace's collections. A false match only wastes disk space."""
_POSITION = struct.Struct("<QII")
"""Where a key and its record lie in a temporary file: the offset, and their sizes."""


@dataclass(slots=True)
class RestorableKey:
    """A key from a backup, with its TTL and with its plain value or the parts of its collection."""

    key: bytes
    content: bytes | Iterator[CollectionPart]
    expire_at_ms: int | None
    """When the key expires, in milliseconds since 1970, or None if it never does."""
    sliding_ms: int
    """The TTL that each read gives the key anew, or 0 if reads do not extend it."""


def read_namespace(
    archive: BackupArchive, shard: SavedShard, namespace: int, progress: TransferProgress
) -> Iterator[RestorableKey]:
    """Yields the keys that one shard of a backup has in the namespace with this number, except those with a lease. The
    parts of a collection may be read later, and by another thread.

    Raises: `Corruption`, possibly only after the last key; `OSError` if the store or the temporary file fails.
    """

    def records_in(number: int) -> Iterator[tuple[bytes, bytes]]:
        for keys, records in archive.read_shard(shard):
            yield from ((key, record) for key, record in zip(keys, records, strict=True) if namespace_of(key) == number)
            progress.advance(records=len(keys) if number == namespace else 0, size=sum(map(len, keys + records)))

    def prefix_of(entry: KeyEntry) -> bytes:
        return page_prefix(slot_in(namespace, entry.key), id_of_root(entry.root))

    def restorable(entry: KeyEntry) -> RestorableKey:
        at_ms = shard.head.wall_clock_expiry(entry.expiry_ms) or None
        if not entry.root:
            return RestorableKey(entry.key, entry.value, at_ms, entry.sliding_ms)

        def read_page(number: int) -> bytes:
            return pages.get(page_record_key(prefix_of(entry), number))

        collection = decode_collection(entry.root, ReadOnlyPages(read_page), 0)
        return RestorableKey(entry.key, _content_of(entry, collection, shard), at_ms, entry.sliding_ms)

    roots, pages, prefixes = _SortedRecordFile(), _SortedRecordFile(), bytearray(FILTER_BYTES)
    for key, record in records_in(namespace):
        entry = decode_record(key, record)
        if entry.lease or not shard.head.owns(slot_in(namespace, entry.key)):
            continue
        if entry.root and last_page_number_of(entry.root):
            roots.put(key, record)
            prefixes[crc32(prefix_of(entry)) % FILTER_BYTES] = 1
        else:
            yield restorable(entry)
    for key, record in records_in(PAGES) if roots else ():
        page = decode_record(key, record)
        if prefixes[crc32(parse_page_key(page.key)[0]) % FILTER_BYTES]:
            pages.put(page.key, page.value)
    for key, record in roots.items():
        yield restorable(decode_record(key, record))


def _content_of(entry: KeyEntry, collection: Collection, shard: SavedShard) -> bytes | Iterator[CollectionPart]:
    """Returns the `RestorableKey.content` of a key that holds a collection."""
    if entry.value_type is ValueType.BITMAP and entry.sliding_ms:
        # Only the write of a plain value can restore a sliding TTL.
        if (bitmap := Bitmap(collection)).length <= VALUE_BYTES_CEILING:
            return bitmap.read(0, bitmap.length)
    return parts_of(entry.key, collection, shard.head.day_offset_ms or None)


class _SortedRecordFile:
    """Keeps records of a backup in temporary files. They must be added in key order, as a backup has them."""

    def __init__(self) -> None:
        self._data, self._positions = TemporaryFile(), TemporaryFile()  # noqa: SIM115 # they are closed with this object
        weakref.finalize(self, self._data.close)
        weakref.finalize(self, self._positions.close)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def put(self, key: bytes, record: bytes) -> None:
        self._positions.write(_POSITION.pack(self._data.tell(), len(key), len(record)))
        self._data.write(key + record)
        self._count += 1

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        self._flush()
        for number in range(self._count):
            yield self._key_at(number), self._record_at(number)

    def get(self, key: bytes) -> bytes:
        """Returns the record under `key`. Raises: `Corruption` if the backup had none."""
        self._flush()
        number = bisect_left(range(self._count), key, key=self._key_at)
        if number == self._count or self._key_at(number) != key:
            raise Corruption("a page of a collection is missing")
        return self._record_at(number)

    def _flush(self) -> None:
        self._data.flush()
        self._positions.flush()

    def _position_at(self, number: int) -> tuple[int, ...]:
        return _POSITION.unpack(os.pread(self._positions.fileno(), _POSITION.size, number * _POSITION.size))

    def _key_at(self, number: int) -> bytes:
        offset, key_bytes, _ = self._position_at(number)
        return os.pread(self._data.fileno(), key_bytes, offset)

    def _record_at(self, number: int) -> bytes:
        offset, key_bytes, record_bytes = self._position_at(number)
        return os.pread(self._data.fileno(), record_bytes, offset + key_bytes)
