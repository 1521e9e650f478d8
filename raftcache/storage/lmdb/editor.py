"""Computes the bytes that put repaired records back into the pages of an LMDB commit (`storage/state/record_repair.py`).

A repair never allocates or frees a page. So a leaf page can be rebuilt in any way, but a large value can only be
written over its own damaged version. The pointer to that version may be damaged too, and must not lead the repair into
the pages of another record. So those pages count only if they still resemble the value. Should that test be
wrong, the verification that follows each repair finds a page with two owners, and the replica gets a snapshot.
"""

import sys
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from operator import ne
from typing import Final

from raftcache.errors import Corruption
from raftcache.statemachine.model.layout import HASH_BYTES
from raftcache.statemachine.model.records import Records
from raftcache.storage.lmdb.chunks import chunk_range, split_record
from raftcache.storage.lmdb.pages import (
    HEADER_BYTES,
    LARGE_VALUE,
    LEAF,
    NODE,
    NODE_BYTES,
    OVERFLOW,
    OVERFLOW_HEADER,
    PAGE_HEADER,
    CommitReader,
    pages_for_value,
    read_node,
    read_u64,
)
from raftcache.storage.state.engine import FileWrite, RecordPage

CHECKSUM_DAMAGE_MAX: Final = 2
"""The most bytes in which the checksum of a large value may differ from the right one."""
_NO_END: Final = b"\xff" * 512


@dataclass(slots=True)
class _LeafItem:
    """One record in a leaf page."""

    key: bytes
    size: int
    is_large: bool
    content: bytes
    """The value, or the number of its first overflow page if it `is_large`."""

    def encode(self) -> bytes:
        return NODE.pack(self.size, LARGE_VALUE if self.is_large else 0, len(self.key)) + self.key + self.content


class LmdbEditor:
    """The `CommitEditor` for LMDB files. A *node* is LMDB's term for one record in a page."""

    def __init__(self, path: str, root: bytes | None) -> None:
        self._reader = reader = CommitReader(path, root)
        self.records: Records = reader
        self._page_bytes = reader.meta.page_bytes
        self._node_bytes_max = ((self._page_bytes - HEADER_BYTES) // 2 & ~1) - 2
        """The largest node that LMDB keeps in a leaf page (`me_nodemax`)."""

    def close(self) -> None:
        self._reader.close()

    def pages(self, lo: bytes, hi: bytes) -> Iterator[RecordPage]:
        for number, first, end in self._reader.leaf_pages(lo, hi):
            page = RecordPage(number, first, end or _NO_END, None)
            try:
                page.keys = sorted(self._read_nodes(page))
            except Corruption:
                page.keys = None
            yield page

    def rewrite(self, pages: list[RecordPage], added: dict[bytes, bytes], removed: set[bytes]) -> list[FileWrite]:
        values: dict[bytes, bytes] = {}
        by_number = {page.number: page for page in pages}
        for key, record in added.items():
            if any(page.lo <= key < page.hi for page in pages):
                chunk_pages = self._chunk_pages(key) if len(record) > self._node_bytes_max else []
                values |= split_record(key, record, self._page_bytes - HEADER_BYTES) if chunk_pages else [(key, record)]
                by_number |= {page.number: page for page in chunk_pages}
        writes: list[FileWrite] = []
        for page in by_number.values():
            own = {key: value for key, value in values.items() if page.lo <= key < page.hi}
            if own or page.keys is None or not removed.isdisjoint(page.keys):
                writes += self._rewrite_page(page, own, removed)
        return writes

    def _chunk_pages(self, key: bytes) -> list[RecordPage]:
        """Returns the readable pages with chunks of the record under `key`. There are none if it is stored whole."""
        lo, hi = chunk_range(key)
        return [page for page in self.pages(lo, hi) if any(lo <= each < hi for each in page.keys or ())]

    def _rewrite_page(self, page: RecordPage, added: dict[bytes, bytes], removed: set[bytes]) -> list[FileWrite]:
        nodes = {} if page.keys is None else self._read_nodes(page)
        orphans = [nodes.pop(key) for key in sorted(removed & nodes.keys())]
        orphans = [node for node in orphans if node.is_large]
        writes: list[FileWrite] = []
        for position, (key, value) in enumerate(sorted(added.items())):
            old = nodes.get(key)
            if NODE_BYTES + len(key) + len(value) <= self._node_bytes_max and not (old and old.is_large):
                nodes[key] = _LeafItem(key, len(value), False, value)
                continue
            if page.keys is None:
                pointer = self._pointer_at(page.number, position, key)
            else:
                old = old or (orphans.pop(0) if orphans else None)  # Its key may be what is damaged.
                pointer = old.content if old is not None and old.is_large else b""
            if len(pointer) != 8:
                raise Corruption(f"the pages of the large record under {key[:80]!r} are not known")
            nodes[key] = _LeafItem(key, len(value), True, pointer)
            writes += self._rewrite_value(read_u64(pointer, 0), value)
        if orphans:
            raise Corruption(f"page {page.number} points to a large record that does not belong to it")
        return writes + self._changes(page.number, 0, self._encode_page(page.number, list(nodes.values())))

    def _pointer_at(self, number: int, position: int, key: bytes) -> bytes:
        """Returns the bytes at which a damaged page would have the pointer of its large record with this `position`."""
        data = self._reader.read_bytes(number, 0, self._page_bytes)
        start = HEADER_BYTES + 2 * position
        at = int.from_bytes(data[start : start + 2], sys.byteorder) + NODE_BYTES + len(key)
        return data[at : at + 8]

    def _read_nodes(self, page: RecordPage) -> dict[bytes, _LeafItem]:
        """Returns the nodes of a page by key, starting with the one nearest to the page's end. Raises: `Corruption`."""
        data, offsets, keys = self._reader.read_leaf(page.number, page.lo, page.hi)
        nodes: dict[bytes, _LeafItem] = {}
        for offset, key in sorted(zip(offsets, keys, strict=True), reverse=True):
            size, flags, _ = read_node(data, offset)
            if flags not in (0, LARGE_VALUE):
                raise Corruption(f"a node of page {page.number} is damaged")
            start = offset + NODE_BYTES + len(key)
            nodes[key] = _LeafItem(key, size, bool(flags), data[start : start + (8 if flags else size)])
        return nodes

    def _encode_page(self, number: int, nodes: list[_LeafItem]) -> bytes:
        """Lays out `nodes` from the page's end on, over its present bytes, so that unchanged nodes stay as they are."""
        page = bytearray(self._reader.read_bytes(number, 0, self._page_bytes))
        lower, upper = HEADER_BYTES + 2 * len(nodes), len(page)
        offsets: dict[bytes, int] = {}
        for node in nodes:
            encoded = node.encode()
            upper = offsets[node.key] = upper - (len(encoded) + 1 & ~1)
            if upper < lower:
                raise Corruption(f"the records of page {number} do not fit into it")
            page[upper : upper + len(encoded)] = encoded
        if not nodes:
            raise Corruption(f"page {number} has none of the records that belong to it")
        header = PAGE_HEADER.pack(number, 0, LEAF, lower, upper)
        page[:lower] = header + array("H", [offsets[key] for key in sorted(offsets)]).tobytes()
        return bytes(page)

    def _rewrite_value(self, first_page: int, value: bytes) -> list[FileWrite]:
        count = pages_for_value(len(value), self._page_bytes)
        old = self._reader.read_bytes(first_page, 0, HEADER_BYTES + len(value))
        new = OVERFLOW_HEADER.pack(first_page, 0, OVERFLOW, count) + value
        if first_page + count > self._reader.meta.page_count or not _is_damaged_version(old, new, self._page_bytes):
            raise Corruption(f"the overflow page {first_page} may belong to another record")
        return self._changes(first_page, 0, new)

    def _changes(self, number: int, offset: int, new: bytes) -> list[FileWrite]:
        """Returns writes for those parts of `new` that differ from the bytes at `offset` of the page `number`."""
        old, step = self._reader.read_bytes(number, offset, len(new)), self._page_bytes
        return [
            (number * step + offset + at, new[at : at + step])
            for at in range(0, len(new), step)
            if new[at : at + step] != old[at : at + step]
        ]


def _is_damaged_version(old: bytes, new: bytes, page_bytes: int) -> bool:
    """Returns whether the overflow pages `old` are what damage has left of `new`: they end in nearly the same checksum,
    or begin with the same page, or are all zeros.
    """
    if sum(map(ne, old[-HASH_BYTES:], new[-HASH_BYTES:])) <= CHECKSUM_DAMAGE_MAX or not old.strip(b"\0"):
        return True
    # A record with the same value under another key differs in nothing but its checksum.
    return old[:page_bytes] == new[:page_bytes] and old[:-HASH_BYTES] != new[:-HASH_BYTES]
