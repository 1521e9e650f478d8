"""A database for `PagedEngine` that takes about as much disk space as LMDB, for tests in which disks fill up.

The engine's default database has tiny unordered leaves and a single branch. That is fast and reaches rare steps with
little data, but says nothing about the cost of a write. This one is a copy-on-write B+tree with pages of 4 KiB, so
deleting a thousand scattered keys copies a thousand leaves, and deleting a thousand adjacent keys copies a few.

    head        the link to the top page, and the size of the file at this commit
    branch      the packed links to its children
    leaf        a dict of records. In place of a large value it has a tuple with the packed links to the value's pages

`tests/storage/lmdb/test_model.py` compares its sizes with those of LMDB.

Caveats: a large value never needs adjacent pages, as if it were always stored in chunks. `PagedEngine.lose_write` finds
no write to lose.
"""

from __future__ import annotations

import marshal
from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import accumulate, islice
from operator import attrgetter
from struct import Struct
from zlib import crc32

from raftcache.statemachine.model import footprint
from raftcache.storage.fs.disk import DiskFile
from raftcache.storage.lmdb.records import _packing_order
from tests.framework.fakes.records import MemoryRecords
from tests.framework.fakes.state import PAGE_BYTES as SECTOR_BYTES
from tests.framework.fakes.state import ROOT, Extent, Leaf, PagedDatabase, encode, read_extent

PAGE_BYTES = footprint.PAGE_BYTES
CONTENT_BYTES = PAGE_BYTES - footprint.PAGE_HEAD_BYTES
ITEM_BYTES = 10
"""The overhead of a record in a leaf, or of a child in a branch. It is the same in LMDB and in `marshal`."""
FREE_LIST_PAGE_BYTES = CONTENT_BYTES // 8 * PAGE_BYTES
"""The unused space that one page of LMDB's free list can describe."""

_LINK = Struct("<IHI")
"""The extent of one page."""

_Value = bytes | tuple[bytes]
_LOWEST = attrgetter("lowest")


@dataclass(slots=True, eq=False)
class _Page:
    """A branch if it has children, and otherwise a leaf."""

    lowest: bytes
    """The lowest key that belongs here. The first child of a branch also takes all lower keys."""
    records: dict[bytes, _Value] = field(default_factory=dict)
    children: list[_Page] = field(default_factory=list)
    extent: Extent | None = None
    """Where the page is stored, or None if the running commit has changed it."""
    size: int = 0

    def item_sizes(self) -> list[int]:
        """Returns the size of each child or record, in key order."""
        children = [ITEM_BYTES + len(child.lowest) for child in self.children]
        return children or [_record_bytes(key, value) for key, value in sorted(self.records.items())]

    def measure(self) -> _Page:
        self.size = sum(self.item_sizes())
        return self

    def split(self, newest_key: bytes) -> list[_Page]:
        """Divides a changed page until its parts fit. As in LMDB, appending large records leaves full pages behind."""
        if self.size <= CONTENT_BYTES:
            return [self]
        sizes, records = self.item_sizes(), sorted(self.records.items())
        is_append = bool(records) and records[-1][0] == newest_key
        at = len(sizes) - 1 if is_append else max(1, bisect_right(list(accumulate(sizes)), self.size // 2))
        left = _Page(self.lowest, dict(records[:at]), self.children[:at])
        right = _Page(records[at][0] if records else self.children[at].lowest, dict(records[at:]), self.children[at:])
        return left.measure().split(b"") + right.measure().split(b"")


def _record_bytes(key: bytes, value: _Value) -> int:
    return ITEM_BYTES + len(key) + (len(value) if isinstance(value, bytes) else 5 + len(value[0]))


def _pack(extents: list[Extent]) -> bytes:
    return b"".join([_LINK.pack(*extent) for extent in extents])


def _read_tree(file: DiskFile, extent: Extent) -> _Page:
    content = marshal.loads(read_extent(file, extent))
    if isinstance(content, dict):
        return _Page(min(content, default=b""), content, extent=extent)
    children = [_read_tree(file, child) for child in _LINK.iter_unpack(content)]
    return _Page(children[0].lowest, children=children, extent=extent)


def _read_commit(file: DiskFile, root: bytes) -> tuple[_Page, int]:
    """Returns the tree of a commit, and the size that the file had at least."""
    link, file_bytes = marshal.loads(read_extent(file, ROOT.unpack(root)[1:]))
    return _read_tree(file, _LINK.unpack(link)), file_bytes


def _walk(page: _Page) -> Iterator[_Page]:
    yield page
    for child in page.children:
        yield from _walk(child)


def _value_extents(value: _Value) -> list[Extent]:
    return [] if isinstance(value, bytes) else list(_LINK.iter_unpack(value[0]))


def _store(page: _Page, write: Callable[[bytes], Extent]) -> Extent:
    """Writes the changed pages of a tree, children first, and returns the extent of its top page."""
    if page.extent is None:
        links = _pack([child.extent or _store(child, write) for child in page.children])
        page.extent = write(encode(links or page.records))
    return page.extent


class TreeDatabase(PagedDatabase):
    """An open database whose commits are B+trees."""

    block_pages = PAGE_BYTES // SECTOR_BYTES

    def __init__(self, path: str, file: DiskFile, before_write: Callable[[str, range], None]) -> None:
        super().__init__(path, file, before_write)
        self._top = _Page(b"")
        self._head: Extent | None = None

    @staticmethod
    def extents_of(file: DiskFile, root: bytes) -> list[Extent]:
        pages = list(_walk(_read_commit(file, root)[0]))
        large = [extent for page in pages for value in page.records.values() for extent in _value_extents(value)]
        return [ROOT.unpack(root)[1:], *[page.extent for page in pages if page.extent], *large]

    @staticmethod
    def records_of(file: DiskFile, root: bytes) -> Leaf:
        def join(value: _Value) -> bytes:
            return b"".join([read_extent(file, extent) for extent in _value_extents(value)])

        return {
            key: value if isinstance(value, bytes) else join(value)
            for page in _walk(_read_commit(file, root)[0])
            for key, value in page.records.items()
        }

    unchecked_records_of = records_of

    @staticmethod
    def compact_copy(file: DiskFile, root: bytes) -> bytes:
        contents, top = [b""], _read_commit(file, root)[0]

        def append(content: bytes) -> Extent:
            contents.append(content)
            return (len(contents) - 1) * TreeDatabase.block_pages, len(content), crc32(content)

        for page in _walk(top):
            page.extent = None
            for key, value in page.records.items():
                if extents := _value_extents(value):
                    page.records[key] = (_pack([append(read_extent(file, extent)) for extent in extents]),)
        contents[0] = ROOT.pack(1, *append(encode((_pack([_store(top, append)]), 0))))
        return b"".join([content.ljust(PAGE_BYTES, b"\0") for content in contents])

    def copy_bytes(self) -> int:
        return self.live_bytes

    def repack(self, lo: bytes, hi: bytes, records_max: int, bytes_max: int) -> bytes:
        records: Leaf = {}
        following = hi
        for key, value in islice(MemoryRecords.scan(self.records, lo, hi), records_max):
            following, bytes_max = key + b"\0", bytes_max - len(value)
            if _record_bytes(key, value) <= footprint.INLINE_BYTES_MAX:
                records[key] = value
            if bytes_max <= 0:
                break
        # LMDB tries it, and aborts unless it gains a page. The model predicts that.
        leaves = [page for page in _walk(self._top) if not page.records.keys().isdisjoint(records)]
        if sum([leaf.size for leaf in leaves]) < (len(leaves) - 1) * CONTENT_BYTES * 0.6:
            for key in records:
                self._set(key, None)
            for key, value in _packing_order(list(records.items())):
                self.records.put(key, value)
        return following

    def _load(self, root: bytes) -> tuple[list[Extent], Leaf]:
        self._head = ROOT.unpack(root)[1:]
        self._top, file_bytes = _read_commit(self.file, root)
        # As in LMDB, a restart cuts off only the pages that later commits have appended.
        self._taken = self._taken.ljust(file_bytes // SECTOR_BYTES, b"\0")
        for page in _walk(self._top):
            page.measure()
        return self.extents_of(self.file, root), self.records_of(self.file, root)

    def _write_changes(self, keys: list[bytes]) -> Extent:
        for key in keys:
            self._set(key, MemoryRecords.get(self.records, key))
        link = _pack([_store(self._top, self._write)])
        # Each commit of LMDB also rewrites its free list: one page, or about three if the list needs a branch. The head
        # stands for the first of them.
        for _ in range(2 if self.file_bytes - self.live_bytes > FREE_LIST_PAGE_BYTES else 0):
            self._release(self._write(b"free list"))
        if self._head is not None:
            self._release(self._head)
        self._head = self._write(encode((link, self.file_bytes)))
        return self._head

    def _set(self, key: bytes, value: bytes | None) -> None:
        self._update(self._top, key, value)
        if len(parts := self._top.split(key)) > 1:
            self._top = _Page(b"", children=parts).measure()
        elif len(self._top.children) == 1:
            self._top = self._top.children[0]

    def _update(self, page: _Page, key: bytes, value: bytes | None) -> None:
        """Puts or deletes a record below `page`, which the caller must then split or merge if necessary."""
        self._touch(page)
        if not page.children:
            self._update_leaf(page, key, value)
            return
        at = bisect_right(page.children, key, lo=1, key=_LOWEST) - 1
        child = page.children[at]
        self._update(child, key, value)
        if child.size > CONTENT_BYTES:
            page.children[at : at + 1] = child.split(key)
            page.measure()
        elif value is None and child.size < CONTENT_BYTES // 4 and len(page.children) > 1:
            self._rebalance(page, max(0, at - 1))

    def _update_leaf(self, leaf: _Page, key: bytes, value: bytes | None) -> None:
        if (old := leaf.records.pop(key, None)) is not None:
            leaf.size -= _record_bytes(key, old)
            for extent in _value_extents(old):
                self._release(extent)
        if value is None:
            return
        stored: _Value = value
        if _record_bytes(key, value) > footprint.INLINE_BYTES_MAX:
            starts = range(0, len(value), CONTENT_BYTES)
            stored = (_pack([self._write(value[start : start + CONTENT_BYTES]) for start in starts]),)
            assert _record_bytes(key, stored) <= CONTENT_BYTES, f"the links to {len(value)} bytes do not fit in a leaf"
        leaf.records[key] = stored
        leaf.size += _record_bytes(key, stored)

    def _rebalance(self, branch: _Page, at: int) -> None:
        """Merges the children `at` and `at + 1`, or evens them out if they do not fit in one page."""
        left, right = branch.children[at : at + 2]
        self._touch(left)
        self._touch(right)
        merged = _Page(left.lowest, left.records | right.records, left.children + right.children)
        branch.children[at : at + 2] = merged.measure().split(b"")
        branch.measure()

    def _touch(self, page: _Page) -> None:
        if page.extent is not None:
            self._release(page.extent)
            page.extent = None
