"""Builds an LMDB file without free pages from the pages that a scan of one commit reads, front to back.

The pages keep their content and get new numbers. A page is written after those that it points to, so the root is the
last one, and the meta pages are known at the start. LMDB's own compacting copy has the same layout, but waits for the
disk at each page, and crashes on a damaged one.
"""

import sys
from array import array
from collections import deque
from collections.abc import Callable
from typing import Final

from raftcache.errors import Corruption
from raftcache.storage.lmdb.pages import (
    CHUNK_LEVEL,
    LARGE_VALUE,
    NODE,
    NODE_BYTES,
    OVERFLOW_HEADER,
    MetaPage,
    meta_page_of,
)

PIECE_BYTES: Final = 256 << 10
BLOCK_PAGES: Final = 256
"""The pages in one block of new page numbers, which takes 1 KiB."""


class CompactCopy:
    """Takes the pages of `CommitReader.on_page`, and passes the new file to `write` in pieces."""

    def __init__(self, meta: MetaPage, write: Callable[[bytes], None]) -> None:
        self._meta = compact = meta.compacted()
        self._write = write
        self._piece = [meta_page_of(compact, 0), meta_page_of(compact, 1)]
        self._page_count = len(self._piece)
        self._waiting: list[deque[tuple[bytearray, list[int]]]] = [deque() for _ in range(meta.records.depth + 1)]
        """The unwritten pages of each level, each with the offsets of the nodes still to renumber, in reverse order."""
        self._chunk_numbers: dict[int, array[int]] = {}
        """The new number of each chunk's overflow page, by its old one, in blocks of `BLOCK_PAGES`. It may be written
        before its leaf is read. Only blocks with chunks exist, and most files have none.
        """

    def add(self, level: int, page: bytes, offsets: list[int]) -> None:
        """Takes the next page of `level`. Raises: `Corruption` if there are more than the meta page states."""
        if level == CHUNK_LEVEL:
            block, at = divmod(OVERFLOW_HEADER.unpack_from(page)[0], BLOCK_PAGES)
            if block not in self._chunk_numbers:
                self._chunk_numbers[block] = array("Q" if self._meta.page_count >> 32 else "I", [0]) * BLOCK_PAGES
            self._chunk_numbers[block][at] = self._append(bytearray(page), level)
            self._write_finished(1)
            return
        nodes = offsets if level > 1 else [at for at in offsets if NODE.unpack_from(page, at)[1] == LARGE_VALUE]
        self._waiting[level].append((bytearray(page), nodes[::-1]))
        self._write_finished(level)

    def flush(self) -> None:
        """Writes the pending piece. The file lacks its root until the caller does this, after the scan."""
        self._write(b"".join(self._piece))
        self._piece = []

    def _write_finished(self, level: int) -> None:
        """Writes the first pages of `level` whose nodes are all renumbered, and points their parents to them."""
        waiting = self._waiting[level]
        while waiting:
            page, nodes = waiting[0]
            if not nodes:
                number = self._append(waiting.popleft()[0], level)
                if level < self._meta.records.depth:
                    self._point_to(number, level + 1)
                    self._write_finished(level + 1)
            elif level == 1 and (number := self._new_chunk_number(page, nodes[-1])):
                self._point_to(number, level)
            else:
                return

    def _append(self, page: bytearray, level: int) -> int:
        """Writes a page or a large value, and returns its new number."""
        number, size = self._page_count, self._meta.page_bytes
        page[:8] = number.to_bytes(8, sys.byteorder)
        count: int = 1 if level > 0 else OVERFLOW_HEADER.unpack_from(page)[3]
        self._page_count += count
        if self._page_count > self._meta.page_count:
            raise Corruption("the tree has more pages than its meta page states")
        for lo in range(0, count * size, size):
            if len(self._piece) * size >= PIECE_BYTES:
                self.flush()
            self._piece.append(bytes(page[lo : lo + size]).ljust(size, b"\0"))
        return number

    def _new_chunk_number(self, leaf: bytearray, at: int) -> int:
        """Returns the new page number of the value at the offset `at` of `leaf`, or 0 unless it is a written chunk."""
        start: int = at + NODE_BYTES + NODE.unpack_from(leaf, at)[2]
        old = int.from_bytes(leaf[start : start + 8], sys.byteorder)
        block = self._chunk_numbers.get(old // BLOCK_PAGES)
        return 0 if block is None else block[old % BLOCK_PAGES]

    def _point_to(self, number: int, level: int) -> None:
        """Stores the page `number` in the first node of `level` that lacks one."""
        page, nodes = self._waiting[level][0]
        at = nodes.pop()
        key_bytes: int = NODE.unpack_from(page, at)[2]
        if level > 1:
            NODE.pack_into(page, at, number & 0xFFFFFFFF, number >> 32, key_bytes)
        else:
            start = at + NODE_BYTES + key_bytes
            page[start : start + 8] = number.to_bytes(8, sys.byteorder)
