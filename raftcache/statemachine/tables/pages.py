"""Deletes the pages of collections. `model/collection_records.py` describes their records.

Rules of this file:

- Deleting is bounded. What one command cannot delete becomes a garbage record, and later commands continue.
- Pages take no revision of their own.
"""

from typing import Final

from raftcache.errors import NotCached
from raftcache.statemachine.model.collection_records import (
    GARBAGE,
    PAGES,
    PageRange,
    decode_ranges,
    encode_ranges,
    page_record_key,
    parse_page_key,
)
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, HASH_BYTES, data_prefix, value_offset
from raftcache.statemachine.model.limits import MAINTENANCE_RECORD_BYTES_MAX
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES, KeyTable

DELETED_AT_ONCE_MAX: Final = 256
"""The most freed pages that one write deletes at once, in about a millisecond. The rest are marked as garbage."""

GARBAGE_RANGES_MAX: Final = 256
"""The most ranges of page numbers in one garbage record. A record must be small, because it is rewritten whenever some
of its pages are deleted.
"""

SHORT_RANGE_PAGES: Final = 64
"""The pages of a range up to this length are looked up one by one. A scan passes over the tombstones around its range,
and scattered deletions make many of both.
"""


class PageDeleter:
    """Deletes pages for one command, up to `pages_max` pages and `MAINTENANCE_RECORD_BYTES_MAX` bytes.

    A *garbage record* lists unused pages to delete later. The argument `prefix` is a collection's `page_prefix`.
    """

    def __init__(self, table: KeyTable, pages_max: int) -> None:
        self._table = table
        self._pages_left = pages_max
        self._bytes_left: int = MAINTENANCE_RECORD_BYTES_MAX

    def is_exhausted(self) -> bool:
        """Returns whether this deleter has reached its limit of pages or bytes for one command."""
        return self._pages_left <= 0 or self._bytes_left <= 0

    def free(self, prefix: bytes, numbers: list[int]) -> None:
        """Deletes the pages with these ascending `numbers`. Those beyond the limit are marked as garbage instead."""
        ranges: list[PageRange] = []
        for number in numbers:
            if not self.is_exhausted():
                self._delete(page_record_key(prefix, number))
            elif ranges and ranges[-1][1] == number:
                ranges[-1] = (ranges[-1][0], number + 1)
            else:
                ranges.append((number, number + 1))
        for at in range(0, len(ranges), GARBAGE_RANGES_MAX):
            add_garbage(self._table, prefix, ranges[at : at + GARBAGE_RANGES_MAX])

    def collect(self, garbage_key: bytes) -> None:
        """Deletes the pages that a garbage record lists, up to the limit, and then shortens or removes the record. It
        does nothing if there is no such record.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        table = self._table
        garbage = table.stored(garbage_key, GARBAGE)
        if garbage is None:
            return
        prefix = parse_page_key(garbage_key)[0]
        left: list[PageRange] = []
        for lo, hi in decode_ranges(garbage.value):
            reached = lo if self.is_exhausted() else self._delete_range(prefix, lo, hi)
            if reached < hi:
                left.append((reached, hi))
        if left:
            table.put_record(garbage_key, GARBAGE, encode_ranges(left))
        else:
            table.discard(garbage_key, GARBAGE, ChangeKind.DELETED)

    def _delete_range(self, prefix: bytes, lo: int, hi: int) -> int:
        """Deletes the pages `[lo, hi)` up to the limit, and returns the number to resume at, or `hi`."""
        found = _pages_in(self._table, prefix, lo, hi, self._pages_left)
        self._pages_left -= not found
        for record_key in found:
            self._delete(record_key[DATA_PREFIX_BYTES:])
            if self.is_exhausted():
                return parse_page_key(record_key)[1] + 1
        return hi

    def _delete(self, key: bytes) -> None:
        """Deletes the page under `key` if it is stored, and counts it against the command's limits."""
        self._pages_left -= 1
        table, record_key = self._table, data_prefix(PAGES) + key
        page = table.verified_record(record_key)
        table.work_bytes += RECORD_WORK_BYTES + len(page or b"")
        if page is not None:
            table.remove(ChangeKind.DELETED, PAGES, key, record_key, page)
            self._bytes_left -= len(page) - value_offset(page) - HASH_BYTES


def add_garbage(table: KeyTable, prefix: bytes, ranges: list[PageRange]) -> None:
    """Marks pages of the collection with this `page_prefix` as garbage. `ranges` must not be empty."""
    table.put_record(page_record_key(prefix, ranges[0][0]), GARBAGE, encode_ranges(ranges))


def _pages_in(table: KeyTable, prefix: bytes, lo: int, hi: int, most: int) -> list[bytes]:
    """Returns the record keys of the first `most` pages in `[lo, hi)`. A short range includes absent pages."""
    if hi - lo <= SHORT_RANGE_PAGES:
        return [data_prefix(PAGES) + page_record_key(prefix, number) for number in range(lo, min(hi, lo + most))]
    first, end = [data_prefix(PAGES) + page_record_key(prefix, number) for number in (lo, hi)]
    return table.records.keys(first, end, most)


def garbage_pages(table: KeyTable, garbage_keys: list[bytes], most: int) -> list[bytes]:
    """Returns the record keys of the first `most` pages that these garbage records list.

    Raises: `NotCached`, but only after it has requested the pages of all ranges; `Corruption`.
    """
    table.records.require([data_prefix(GARBAGE) + key for key in garbage_keys])
    found: list[bytes] = []
    is_cached = True
    for key in garbage_keys:
        garbage = table.stored(key, GARBAGE)
        for lo, hi in decode_ranges(garbage.value) if garbage is not None else []:
            if most > 0:
                try:
                    pages = _pages_in(table, parse_page_key(key)[0], lo, hi, most)
                    found += pages
                    most -= max(1, len(pages))
                except NotCached:
                    is_cached, most = False, most - (hi - lo)
    require_cached(is_cached)
    return found
