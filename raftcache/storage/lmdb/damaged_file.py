"""Reads whatever is left of the records in a damaged LMDB file, for `raftcache debug recover`.

`pages.py` has the format, and stops at the first damage. This reader goes on behind it, and never raises because of it.

Rules of this file:
- Every record that it yields has passed its own checksum.
- A checksum does not prove that a record is current. LMDB leaves overwritten and deleted records in free pages, and in
  the unused middle of a page. `walk` and `unreached_records` avoid both places; `all_records` does not.
"""

import os
import struct
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

from raftcache.errors import Corruption
from raftcache.statemachine.model.layout import RECORD_KEY_BYTES_MAX, is_sealed
from raftcache.storage.fs.read_only_disk import ReadOnlyDisk
from raftcache.storage.fs.small_files import RESOURCE_ERRNOS
from raftcache.storage.lmdb.chunks import CHUNK_PREFIX, STUB_BYTES, join_chunks, key_of_chunk
from raftcache.storage.lmdb.pages import (
    BRANCH,
    DEPTH_MAX,
    HEADER_BYTES,
    LARGE_VALUE,
    LEAF,
    NODE,
    NODE_BYTES,
    OVERFLOW,
    PAGE_HEADER,
    PAGE_SIZES,
    CommitReader,
    MetaPage,
)

PAGES_PROBED = 64
"""How many pages at the start of a file are read to find its page size."""

Record = tuple[bytes, bytes]
"""A stored key and its value."""


@dataclass(slots=True, frozen=True)
class TreeRoot:
    """The place in an LMDB file from which all records of one commit can be reached."""

    page: int
    """The number of the root page."""
    depth: int
    """The number of levels of pages. It is 1 if the root is a leaf."""
    meta: MetaPage | None = None
    """The commit's meta page, or None if that is lost and the root was found by a search."""

    @staticmethod
    def of(root: bytes) -> "TreeRoot":
        """Returns the `TreeRoot` of a commit, given the bytes of its meta page in `root`. Raises: `Corruption`."""
        meta = MetaPage(root)
        return TreeRoot(meta.records.root_page, meta.records.depth, meta)


class DamagedFile:
    """An LMDB file that is opened read-only, and of which any part may be damaged, unreadable or missing."""

    def __init__(self, path: str, root: TreeRoot | None = None) -> None:
        """Opens the file at `path`. A missing file counts as empty. The page size is that of `root`, if it states one.

        Raises: `OSError` if permissions, file descriptors or memory are lacking.
        """
        self._path = path
        self._descriptor, self._size = -1, 0
        try:
            with closing(ReadOnlyDisk().open(path)):  # It refuses pipes and devices, which could block for ever.
                self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self._size = os.fstat(self._descriptor).st_size
        except OSError as error:
            if isinstance(error, PermissionError) or error.errno in RESOURCE_ERRNOS:
                raise
        self._page_bytes = root.meta.page_bytes if root and root.meta else max(PAGE_SIZES, key=self._pages_in_place)
        self._page_count = -(-self._size // self._page_bytes)
        self._reached = bytearray(self._page_count)
        """One byte for each page, which is 1 if the last `walk` has followed a pointer to that page."""

    def close(self) -> None:
        """Closes the file. Call it once."""
        if self._descriptor >= 0:
            os.close(self._descriptor)

    def walk(self, root: TreeRoot) -> Iterator[Record | None]:
        """Yields the intact records below `root`, ascending, and None wherever some may be missing."""
        self._reached = bytearray(self._page_count)
        if root.meta is None:
            yield None  # The search may have found only the last part of the tree.
        yield from self._walk(root.page, root.depth, b"", None)

    def unreached_records(self, root: TreeRoot) -> Iterator[Record | None]:
        """Yields the intact records of the commit `root` that `walk` missed because of a damaged branch page. Call it
        after `walk` has finished. Two records that have no None between them are neighbours in key order.

        It reads each leaf that `walk` did not reach and that is not in the commit's free list. If that list is damaged,
        it yields nothing.
        """
        if root.meta is None or not self._size:
            return
        try:
            with closing(CommitReader(self._path, root.meta.root)) as reader:
                free = reader.free_pages()
        except Corruption:
            return
        if any(map(min, free, self._reached)):
            return
        for number, (is_free, reached) in enumerate(zip(free, self._reached, strict=False)):
            if not is_free and not reached:
                yield from (*self._leaf(number), None)

    def all_records(self) -> Iterator[Record]:
        """Yields every intact record that any page holds, in no order, including overwritten and deleted ones."""
        for number in range(self._page_count):
            page = self._page(number)
            found, _, kind, _, _ = PAGE_HEADER.unpack_from(page)
            if found == number and kind in (BRANCH, OVERFLOW):
                continue
            if found == number or kind == LEAF or (self._reached[number] and any(page)):
                records = self._leaf(number)
                if None in records:
                    # The list of offsets cannot be trusted. A node may begin at any even offset.
                    records = [self._record(page, offset) for offset in range(HEADER_BYTES, len(page), 2)]
                yield from filter(None, _without_chunks(records))

    def roots_with(self, key: bytes) -> Iterator[tuple[TreeRoot, bytes]]:
        """Tries each page as the root of a tree, and yields `(root, record)` if `key` has an intact record there."""
        for number in range(self._page_count):
            if found := self.look_up(number, key):
                yield TreeRoot(number, found[0]), found[1]

    def look_up(self, number: int, key: bytes) -> tuple[int, bytes] | None:
        """Looks for `key` in the tree below the page `number`. Returns that tree's depth and the record, or None."""
        for depth in range(1, DEPTH_MAX + 1):
            page = self._page(number)
            if children := self._children(number, page):
                number = children[max(0, bisect_right([first for first, _ in children], key) - 1)][1]
                continue
            records = dict(filter(None, self._leaf(number))) if key in page else {}
            return (depth, records[key]) if key in records else None
        return None

    def _walk(self, number: int, level: int, first: bytes, end: bytes | None) -> Iterator[Record | None]:
        """Yields the intact records with keys in `[first, end)` from the subtree at page `number`. It yields None
        wherever records may be lost. `level` is the subtree's expected height: 1 for a leaf.
        """
        if number >= self._page_count or self._reached[number]:
            yield None
            return
        self._reached[number] = 1
        if level == 1:
            for record in self._leaf(number):
                yield record if record and first <= record[0] and (end is None or record[0] < end) else None
            return
        page = self._page(number)
        children = self._children(number, page)
        for at, (key, child) in enumerate(children):
            bounds = [each for each in (end, *(key for key, _ in children[at + 1 : at + 2])) if each is not None]
            yield from self._walk(child, level - 1, max(first, key), min(bounds, default=None))
        if not children or not _is_complete(page, _offsets(number, page, BRANCH)):
            yield None

    def _children(self, number: int, page: bytes) -> list[tuple[bytes, int]]:
        """Returns an unvalidated `(first key, page number)` for each child of `page`, if it is a branch page."""
        children: list[tuple[bytes, int]] = []
        for offset in _offsets(number, page, BRANCH):
            low, high, key_bytes = NODE.unpack_from(page, min(offset, len(page) - NODE_BYTES))
            key = page[offset + NODE_BYTES : offset + NODE_BYTES + key_bytes] if children else b""
            children.append((key, low | high << 32))
        return children

    def _leaf(self, number: int) -> list[Record | None]:
        """Returns the records that the leaf page `number` lists, ascending, with None wherever some may be missing."""
        page = self._page(number)
        offsets, upper = _offsets(number, page, LEAF), PAGE_HEADER.unpack_from(page)[4]
        records = [self._record(page, offset) if offset >= upper else None for offset in offsets]
        keys = [record[0] for record in records if record]
        if not offsets or any(left >= right for left, right in pairwise(keys)):
            return [None]
        return _without_chunks(records if _is_complete(page, offsets) else [*records, None])

    def _record(self, page: bytes, offset: int) -> Record | None:
        """Returns the record or chunk at `offset` of the leaf `page`, or None if there is no intact one."""
        if offset + NODE_BYTES > len(page):
            return None
        size, flags, key_bytes = NODE.unpack_from(page, offset)
        if flags not in (0, LARGE_VALUE) or not 0 < key_bytes <= RECORD_KEY_BYTES_MAX or size < STUB_BYTES:
            return None
        start = offset + NODE_BYTES + key_bytes
        key, value = page[offset + NODE_BYTES : start], page[start : start + size]
        if flags == LARGE_VALUE:
            (first,) = struct.unpack("=Q", page[start : start + 8].ljust(8, b"\0"))
            position = first * self._page_bytes + HEADER_BYTES
            value = self._read(position, size) if position + size <= self._size else b""
        if len(value) != size:
            return None
        if size == STUB_BYTES and not key.startswith(CHUNK_PREFIX):
            value = self._join(key, value)
        return (key, value) if is_sealed(key, value) else None

    def _join(self, key: bytes, stub: bytes) -> bytes:
        """Returns the record that the `stub` under `key` stands for, up to its first lost chunk."""
        chunks: list[bytes] = []
        while place := self._chunk_places.get(key_of_chunk(key, stub, len(chunks))):
            chunk = self._record(self._page(place[0]), place[1])
            chunks.append(chunk[1] if chunk else b"")
        return join_chunks(stub, chunks)

    @cached_property
    def _chunk_places(self) -> dict[bytes, tuple[int, int]]:
        """The page number and the offset of each intact chunk that any leaf lists, by its key."""
        places = {}
        for number in range(self._page_count):
            page = self._page(number)
            for offset in _offsets(number, page, LEAF):
                if page.startswith(CHUNK_PREFIX, offset + NODE_BYTES) and (chunk := self._record(page, offset)):
                    places[chunk[0]] = number, offset
        return places

    def _pages_in_place(self, page_bytes: int) -> int:
        """Scores a guess of the page size: returns how many of the first pages would begin with their own number."""
        return sum(self._read(at * page_bytes, 8) == struct.pack("=Q", at) for at in range(1, PAGES_PROBED))

    def _page(self, number: int) -> bytes:
        """Returns the page `number`, with zeros in place of what cannot be read."""
        return self._read(number * self._page_bytes, self._page_bytes).ljust(self._page_bytes, b"\0")

    def _read(self, position: int, size: int) -> bytes:
        """Returns up to `size` bytes from `position` on, or b"" if the disk cannot read them."""
        if position < self._size:
            with suppress(OSError):
                return os.pread(self._descriptor, size, position)
        return b""


def _without_chunks(records: list[Record | None]) -> list[Record | None]:
    return [record for record in records if record is None or not record[0].startswith(CHUNK_PREFIX)]


def _offsets(number: int, page: bytes, kind: int) -> tuple[int, ...]:
    """Returns the offsets of the entries in `page`, or () if its header does not match `number` and `kind`."""
    found, _, flags, lower, upper = PAGE_HEADER.unpack_from(page)
    if (found, flags) != (number, kind) or not HEADER_BYTES <= lower <= upper <= len(page):
        return ()
    return struct.unpack_from(f"={(lower - HEADER_BYTES) // 2}H", page, HEADER_BYTES)


def _is_complete(page: bytes, offsets: tuple[int, ...]) -> bool:
    """Returns whether `offsets` lists all LMDB nodes of `page`: their sizes must add up to the page's used space."""
    _, _, kind, _, upper = PAGE_HEADER.unpack_from(page)
    for offset in offsets:
        size, flags, key_bytes = NODE.unpack_from(page, min(offset, len(page) - NODE_BYTES))
        node_bytes = NODE_BYTES + key_bytes + (0 if kind == BRANCH else 8 if flags == LARGE_VALUE else size)
        upper += node_bytes + node_bytes % 2
    return bool(upper == len(page))
