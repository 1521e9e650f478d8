"""Finds out whether LMDB would wait for the disk, and requests the pages that it would wait for.

A probe walks down the tree of the last commit, as LMDB will, but only through pages that are cached. It cannot see
below a missing page, so a large value in a cold leaf takes two probes. The open write transaction differs from that
commit only in pages that LMDB holds in memory.

The answer is a hint. At a page that makes no sense it is "cached", so that the read itself finds the damage.
"""

import os
from typing import Final

from raftcache.errors import Corruption
from raftcache.statemachine.model.records import RecordAccess
from raftcache.storage.fs.page_cache import CachedFile
from raftcache.storage.fs.prefetch import Prefetcher
from raftcache.storage.lmdb.chunks import STUB_BYTES, chunk_range
from raftcache.storage.lmdb.pages import (
    HEADER_BYTES,
    LARGE_VALUE,
    NODE_BYTES,
    MetaPage,
    pages_for_value,
    read_node,
    read_root,
    read_u16,
    read_u64,
)

LEAVES_PER_BRANCH: Final = 64
"""How many leaves a probe of a range assumes below a branch page that is not cached."""
RUN_BYTES_MAX: Final = 64 << 20
"""The most bytes that are requested for one value. A larger size may be damage."""


class PageProbe:
    """Probes lookups and ranges in one LMDB file. Both raise `Corruption` once the disk has failed to load a page."""

    def __init__(self, path: str, prefetcher: Prefetcher) -> None:
        """Raises: `OSError`, `Corruption`."""
        self.is_outdated = False
        """Whether the file has a newer commit than the one that was probed last. The owner sets it."""
        self._prefetcher = prefetcher
        self._file = CachedFile(path, 2 * os.stat(path).st_size)
        self._meta = MetaPage(read_root(self._file.descriptor))
        self._missing_pages = 0
        self._records_left = self._bytes_left = self._records_per_leaf = 0
        """What the probe of a range has yet to cover, and how many records it assumes in a leaf that is not cached."""

    def request(self, key: bytes, access: RecordAccess, *, has_chunks: bool) -> bool:
        """Returns True if all pages that this `access` to `key` needs are cached. Otherwise it requests the missing ones
        that it can find, and returns False.

        `has_chunks` says whether the file may hold records that are stored in chunks. A put or a delete then also needs
        the pages with the old chunks of `key`, because it deletes those.

        Raises: `Corruption`, `OSError`.
        """
        self._begin()
        try:
            self._visit_key(key, access)
            if has_chunks and access is not RecordAccess.GET and self._meta.records.depth:
                self._visit_chunks(key)
        except IndexError:
            pass
        self._prefetcher.probes.count_probe(self._missing_pages)
        return not self._missing_pages

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        """Implements `Records.request_range`. Raises: `Corruption`, `OSError`.

        Its misses do not turn probing on, or the scrub would slow down a node whose clients use only cached keys.
        """
        self._begin()
        tree = self._meta.records
        self._records_left, self._bytes_left = most, bytes_max or 1 << 60
        self._records_per_leaf = max(1, tree.entries // max(1, tree.leaf_pages))
        try:
            if tree.depth:
                self._visit_range(tree.root_page, tree.depth, lo, hi, with_values=bytes_max > 0)
        except IndexError:
            pass
        if not self._missing_pages:
            self._prefetcher.probes.count_probe(0)
        return not self._missing_pages

    def _begin(self) -> None:
        """Prepares a probe of the file's last commit."""
        if self._file.failure:
            raise Corruption(self._file.failure)
        self._missing_pages = 0
        if self.is_outdated:
            meta = MetaPage(read_root(self._file.descriptor))
            if meta.file_bytes > self._file.size_max:
                self._file = CachedFile(self._file.path, 2 * meta.file_bytes)
            self._meta, self.is_outdated = meta, False

    def _visit_key(self, key: bytes, access: RecordAccess) -> None:
        number, parent, position = self._meta.records.root_page, b"", 0
        for level in range(self._meta.records.depth, 0, -1):
            page = self._page(number, remember=True)
            if page is None:
                return
            at = _search(page, key)
            if level > 1:
                number, parent, position = _child(page, at), page, at
            elif _key(page, at) == key:
                self._visit_value(page, at, whole=access is RecordAccess.GET)
                if access is RecordAccess.DELETE and parent:
                    self._visit_neighbours(parent, position, page, at)

    def _visit_neighbours(self, parent: bytes, position: int, leaf: bytes, at: int) -> None:
        """Visits the neighbours that LMDB may read when it deletes node `at` of `leaf`, the child `position` of
        `parent`. It refills a sparse leaf from one of them, and moves on to the right one from the last node.
        """
        count = _node_count(leaf)
        is_sparse = count <= 3 or 2 * read_u16(leaf, 14) > len(leaf)
        if is_sparse and position:
            self._request_pages(_child(parent, position - 1), 1)
        if (at == count - 1 or (is_sparse and not position)) and position + 1 < _node_count(parent):
            self._request_pages(_child(parent, position + 1), 1)

    def _visit_range(self, number: int, level: int, lo: bytes, hi: bytes | None, *, with_values: bool) -> None:
        """Visits the records from `lo` on below one page. Like a cursor, it ends with the first one beyond `hi`."""
        page = self._page(number, remember=level > 1)
        if page is None:
            leaves = 1 if level == 1 else LEAVES_PER_BRANCH
            self._records_left -= leaves * self._records_per_leaf
            self._bytes_left -= leaves * self._meta.page_bytes // 2
            return
        first, count = _search(page, lo) if lo else 0, _node_count(page)
        if level == 1:
            self._records_per_leaf = count
            first += int(_key(page, first) < lo)
        for at in range(first, count):
            if self._records_left <= 0 or self._bytes_left <= 0:
                return
            is_beyond = hi is not None and (level == 1 or at > 0) and _key(page, at) >= hi
            if is_beyond:
                self._records_left = 1
            if level > 1:
                self._visit_range(_child(page, at), level - 1, lo if at == first else b"", hi, with_values=with_values)
            else:
                self._records_left -= 1
                size = self._visit_value(page, at, whole=with_values)
                self._bytes_left -= size

    def _visit_value(self, leaf: bytes, at: int, *, whole: bool) -> int:
        """Visits the first or all overflow pages, if any, of the record at position `at`. Returns the value's size."""
        offset = _node_offset(leaf, at)
        size, flags, key_bytes = read_node(leaf, offset)
        if flags == LARGE_VALUE:
            pages = pages_for_value(min(size, RUN_BYTES_MAX), self._meta.page_bytes) if whole else 1
            self._request_pages(read_u64(leaf, offset + NODE_BYTES + key_bytes), pages)
        return self._visit_chunks(_key(leaf, at)) if whole and size == STUB_BYTES else size

    def _visit_chunks(self, key: bytes) -> int:
        """Visits the chunks of `key`, also amid the probe of a range, and returns about their size."""
        outer = self._records_left, self._bytes_left, self._records_per_leaf
        tree, (lo, hi) = self._meta.records, chunk_range(key)
        self._records_left, self._bytes_left = RUN_BYTES_MAX // self._meta.page_bytes, RUN_BYTES_MAX
        self._records_per_leaf = 1
        self._visit_range(tree.root_page, tree.depth, lo, hi, with_values=False)  # A chunk has only a first page.
        size = RUN_BYTES_MAX - self._bytes_left
        self._records_left, self._bytes_left, self._records_per_leaf = outer
        return size

    def _page(self, number: int, *, remember: bool) -> bytes | None:
        """Returns a branch or leaf page, or None if it was requested. Raises: `IndexError` if it is damaged."""
        page = self._prefetcher.probes.probed_page(self._meta, number)
        if page is None and self._request_pages(number, 1):
            page = os.pread(self._file.descriptor, self._meta.page_bytes, number * self._meta.page_bytes)
            if read_u64(page, 0) != number or _node_count(page) <= 0:
                raise IndexError(number)
            if remember:
                self._prefetcher.probes.remember_page(self._meta, number, page)
        return page

    def _request_pages(self, first: int, count: int) -> bool:
        """Returns True if `count` pages from `first` on are cached, or left to a page fault. Otherwise it requests them."""
        if first + count > self._meta.page_count:
            raise IndexError(first)
        offset, size = first * self._meta.page_bytes, count * self._meta.page_bytes
        if self._file.is_cached(offset, size) or not self._prefetcher.request(self._file, offset, size):
            return True
        self._missing_pages += count
        return False


def _search(page: bytes, key: bytes) -> int:
    """Returns the position of the last node of `page` whose key is at most `key`, or 0 if there is none."""
    lo, hi = 0, _node_count(page)
    while hi - lo > 1:
        middle = (lo + hi) >> 1
        if _key(page, middle) <= key:
            lo = middle
        else:
            hi = middle
    return lo


def _node_count(page: bytes) -> int:
    return (read_u16(page, 12) - HEADER_BYTES) >> 1


def _node_offset(page: bytes, at: int) -> int:
    return read_u16(page, HEADER_BYTES + 2 * at)


def _key(page: bytes, at: int) -> bytes:
    start = _node_offset(page, at) + NODE_BYTES
    return page[start : start + read_u16(page, start - 2)]


def _child(branch: bytes, at: int) -> int:
    low, high, _ = read_node(branch, _node_offset(branch, at))
    return low | high << 32
