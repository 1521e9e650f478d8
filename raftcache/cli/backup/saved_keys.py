"""Reads the keys of one namespace out of a backup, in the form that a client writes them.

A backup stores the pages of large collections apart from their keys, and mixed with those of other namespaces. So a shard
that has such collections is read twice: first for the keys, and then for their pages, which wait in a temporary file.
"""

import os
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from tempfile import TemporaryFile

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

    roots, pages, prefixes = _FileBackedDict(), _FileBackedDict(), set()
    for key, record in records_in(namespace):
        entry = decode_record(key, record)
        if entry.lease or not shard.head.owns(slot_in(namespace, entry.key)):
            continue
        if entry.root and last_page_number_of(entry.root):
            roots.put(key, record)
            prefixes.add(prefix_of(entry))
        else:
            yield restorable(entry)
    for key, record in records_in(PAGES) if prefixes else ():
        page = decode_record(key, record)
        if parse_page_key(page.key)[0] in prefixes:
            pages.put(page.key, page.value)
    for key in roots:
        yield restorable(decode_record(key, roots.get(key)))


def _content_of(entry: KeyEntry, collection: Collection, shard: SavedShard) -> bytes | Iterator[CollectionPart]:
    """Returns the `RestorableKey.content` of a key that holds a collection."""
    if entry.value_type is ValueType.BITMAP and entry.sliding_ms:
        # Only the write of a plain value can restore a sliding TTL.
        if (bitmap := Bitmap(collection)).length <= VALUE_BYTES_CEILING:
            return bitmap.read(0, bitmap.length)
    return parts_of(entry.key, collection, shard.head.day_offset_ms or None)


class _FileBackedDict:
    """Maps keys to records of a backup. It appends the records to a file, and keeps only their positions in memory."""

    def __init__(self) -> None:
        self._file = TemporaryFile()  # noqa: SIM115 # it is closed with this object
        weakref.finalize(self, self._file.close)
        self._positions: dict[bytes, tuple[int, int]] = {}

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._positions)

    def put(self, key: bytes, record: bytes) -> None:
        self._positions[key] = self._file.seek(0, os.SEEK_END), self._file.write(record)

    def get(self, key: bytes) -> bytes:
        """Reads the record under `key` from the file. Raises: `Corruption` if the backup had none."""
        if key not in self._positions:
            raise Corruption("a page of a collection is missing")
        offset, size = self._positions[key]
        self._file.flush()
        return os.pread(self._file.fileno(), size, offset)
