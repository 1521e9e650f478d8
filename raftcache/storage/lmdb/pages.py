"""Reads one commit of an LMDB 0.9 file page by page, without LMDB, and checks the structure of all that it reads.

LMDB trusts its pages, which have no checksums. A flipped bit in one can hide keys, crash the process, or make a later
commit overwrite live data. This reader maps nothing and checks every offset, so damage only makes it raise
`Corruption`. It also needs no lock and no meta page in the file, so it can read a checkpoint while LMDB writes beside
it, or before the file has been opened.

    file        two meta pages, then branch, leaf and overflow pages; all numbers have the host's byte order
    meta page   the roots of two B+trees: the records, and the free list, which has the pages that each commit freed
    page        number u64, unused u16, flags u16, end of the offsets u16, start of the nodes u16, an offset per node
    node        value size u32 and flags u16 (in a branch: the child's number u48), key size u16, key, value

py-lmdb's `lmdb.verify` cannot take its place. It does not compare the keys in branch pages with those in the leaves,
which is the damage that hides keys, and it rejects intact files in which a large value has shrunk in place.

Source: the structures `MDB_meta`, `MDB_page` and `MDB_node` of LMDB's `mdb.c`.
"""

import os
import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from xxhash import xxh3_64

from raftcache.errors import Corruption, RecordDamaged
from raftcache.statemachine.model.layout import TABLE_DATA, damage_at
from raftcache.statemachine.model.records import RecordAccess
from raftcache.storage.fs.page_cache import REQUEST_BYTES
from raftcache.storage.fs.small_files import RESOURCE_ERRNOS
from raftcache.storage.lmdb.chunks import CHUNK_PREFIX, STUB_BYTES, chunk_range, join_chunks, record_key_of

FORMAT: Final = f"lmdb 0.9, {sys.byteorder} endian, {struct.calcsize('P') * 8} bit"
"""The name of this host's LMDB file format. The page size is no part of it: LMDB adopts that of an existing file."""

PAGE_HEADER: Final = struct.Struct("=QHHHH")
OVERFLOW_HEADER: Final = struct.Struct("=QHHI")
"""The start of a run of pages that holds one large value: its page number, flags, and the number of pages."""
NODE: Final = struct.Struct("=IHH")
_META: Final = struct.Struct("=IIQQ" + 2 * "IHHQQQQQ" + "QQ")
"""The content of a meta page: magic, version, address, map size, the two trees, the last page, and the commit's id."""
HEADER_BYTES: Final = 16
NODE_BYTES: Final = 8
_META_PAGES: Final = 2
_MAGIC: Final = 0xBEEFC0DE
BRANCH: Final = 1
LEAF: Final = 2
OVERFLOW: Final = 4
_META_FLAG: Final = 8
LARGE_VALUE: Final = 1
"""Marks a leaf node whose value is on overflow pages. The node holds only the first page's number."""
_INTEGER_KEYS: Final = 8
_NO_SUBDIRECTORY: Final = 0x4000
DEPTH_MAX: Final = 32
PAGE_SIZES: Final = tuple(1 << shift for shift in range(12, 16))
_LITTLE_ENDIAN: Final = sys.byteorder == "little"
_PAGES_MAX: Final = 1 << 34
"""The most pages that a meta page may claim (64 TiB). More is damage, and would exhaust the memory of the check."""
_NO_PAGE: Final = (1 << 64) - 1
SMALL_BYTES_MAX: Final = 1 << 20
"""A commit up to this size is verified without a child process, in up to 40 ms. Starting one takes 170 ms."""
BATCH_READS: Final = 32
"""The most pages of one level, or large values, that a scan requests from the disk at once. It requests one batch while
it reads the one before. More would delay the syncs of the log on a disk that limits the requests per second.
"""
BATCH_JOINS: Final = 8
"""The most records whose chunks a scan requests at once. Most have only a few."""
BATCH_BYTES: Final = 512 << 10
"""A batch of records ends at this size. That bounds a scan's memory, and the page cache that it needs."""

_PageRange = tuple[int, bytes, bytes | None]
"""The number of a page, and the range `[first, end)` of the keys that the pages above allow for it."""


@dataclass(slots=True, frozen=True)
class BTree:
    """The location and the totals of one B+tree in an LMDB file, as a meta page states them."""

    depth: int
    """The number of levels of pages. It is 0 for an empty tree, and 1 if the root is a leaf."""
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    entries: int
    root_page: int
    is_free_list: bool


class MetaPage:
    """The decoded meta page of one LMDB commit, from which all pages of that commit can be found."""

    def __init__(self, root: bytes) -> None:
        """Decodes `root`, the bytes of a meta page after its page header. Raises: `Corruption` if they are invalid."""
        if len(root) != _META.size:
            raise Corruption(f"a meta page has {len(root)} bytes")
        fields = _META.unpack(root)
        self.root = root
        self.page_bytes: int = fields[4]
        self.free_list = BTree(fields[6], fields[7], fields[8], fields[9], fields[10], fields[11], True)
        self.records = BTree(fields[14], fields[15], fields[16], fields[17], fields[18], fields[19], False)
        self.page_count: int = fields[20] + 1
        """The number of pages that this commit accounts for, whether they are in use or free."""
        self.file_bytes: int = self.page_count * self.page_bytes
        self.commit: int = fields[21]
        """The id of the LMDB transaction that wrote this meta page. It rises by 1 with each commit."""
        flags_known = fields[5] & ~_NO_SUBDIRECTORY == _INTEGER_KEYS and fields[13] == 0
        sizes_possible = self.page_bytes in PAGE_SIZES and _META_PAGES <= self.page_count <= _PAGES_MAX
        shallow = max(self.free_list.depth, self.records.depth) <= DEPTH_MAX
        if (fields[0], fields[1]) != (_MAGIC, 1) or not (flags_known and sizes_possible and shallow):
            raise Corruption("the meta page is damaged, or not one of LMDB 0.9")

    @property
    def used_bytes(self) -> int:
        """The bytes of the pages that verifying this commit has to read."""
        trees = (self.free_list, self.records)
        return self.page_bytes * sum([tree.branch_pages + tree.leaf_pages + tree.overflow_pages for tree in trees])

    @property
    def is_small(self) -> bool:
        """Whether this commit is verified sooner than a process starts. Tallying a page costs as much as 64 bytes."""
        return self.used_bytes + self.page_count * 64 <= SMALL_BYTES_MAX

    def compacted(self) -> "MetaPage":
        """Returns the meta page of a new file that has only the pages of these records, with their root last."""
        fields, tree = list(_META.unpack(self.root)), self.records
        last = _META_PAGES + tree.branch_pages + tree.leaf_pages + tree.overflow_pages - 1
        fields[6:12] = [0, 0, 0, 0, 0, _NO_PAGE]
        fields[19:] = [last if tree.depth else _NO_PAGE, last, 1]
        return MetaPage(_META.pack(*fields))


def meta_page_of(meta: MetaPage, commit: int) -> bytes:
    """Returns a whole page with the content of `meta`, as the commit with the id `commit` would write it."""
    header = PAGE_HEADER.pack(commit % _META_PAGES, 0, _META_FLAG, 0, 0)
    return (header + meta.root[:-8] + commit.to_bytes(8, sys.byteorder)).ljust(meta.page_bytes, b"\0")


def read_root(descriptor: int) -> bytes:
    """Returns the meta page, without its page header, of the newest commit in the open LMDB file `descriptor`.

    Raises: `Corruption` if either meta page is damaged; `OSError`.
    """
    first = MetaPage(os.pread(descriptor, _META.size, HEADER_BYTES))
    second = MetaPage(os.pread(descriptor, _META.size, first.page_bytes + HEADER_BYTES))
    return first.root if first.commit >= second.commit else second.root


def restore_root(descriptor: int, root: bytes) -> None:
    """Makes the commit with the meta page `root` the newest in the open LMDB file `descriptor`, without a sync.

    It overwrites both meta pages, and cuts off the pages that later commits have appended.

    Raises: `OSError`.
    """
    meta = MetaPage(root)
    for commit in (max(0, meta.commit - 1), meta.commit):
        # LMDB uses its two meta pages in turns, and reads only the one with the higher id.
        os.pwrite(descriptor, meta_page_of(meta, commit), commit % _META_PAGES * meta.page_bytes)
    os.ftruncate(descriptor, meta.file_bytes)


def encode_damage(damage: Corruption) -> bytes:
    """Returns one line with which a child process reports `damage`: its record key in hexadecimal, and its message."""
    key = damage.record_key if isinstance(damage, RecordDamaged) else b""
    return f"{key.hex()} {damage.message}".encode(errors="replace")


def decode_damage(line: bytes, *, prefix: str = "") -> Corruption:
    """Returns the error for the result of `encode_damage`, with `prefix` before its message."""
    key, _, message = line.decode(errors="replace").partition(" ")
    return damage_at(bytes.fromhex(key), prefix + message)


OnPage = Callable[[int, bytes, list[int]], None]
"""Receives a page's level, its bytes and its nodes' offsets. Level 0 is a large value with the header of its pages."""
CHUNK_LEVEL: Final = -1
"""The level of a chunk's overflow page. It arrives when its record is read, before or after its leaf."""


class _PageTally:
    """The pages and records that a scan of a whole LMDB commit has met so far."""

    def __init__(self, page_count: int) -> None:
        self.on_page: OnPage | None = None
        self.seen = bytearray(page_count)
        """One byte for each page of the file, which is 1 once the page was found in a tree or on the free list."""
        self.seen[0] = self.seen[1] = 1
        self.branch_pages = self.leaf_pages = self.overflow_pages = self.entries = 0

    def mark(self, first: int, count: int) -> None:
        """Records that `count` pages from `first` on were found. Raises: `Corruption` if one was found before."""
        for number in range(first, first + count):
            if number >= len(self.seen) or self.seen[number]:
                raise Corruption(f"page {number} is used twice, is both used and free, or lies beyond the last page")
            self.seen[number] = 1

    def count_page(self, number: int, level: int, page: bytes, offsets: list[int]) -> None:
        """Counts a branch page or, at `level` 1, a leaf with its records. Raises: `Corruption` if it was found before."""
        self.mark(number, 1)
        if level > 1:
            self.branch_pages += 1
        else:
            self.leaf_pages += 1
            self.entries += len(offsets)
        if self.on_page is not None:
            self.on_page(level, page, offsets)

    def check_totals(self, tree: BTree) -> None:
        """Checks the page and record counts against the totals of `tree`, and resets the counts. Raises: `Corruption`
        if they differ.
        """
        found = (self.branch_pages, self.leaf_pages, self.overflow_pages, self.entries)
        stated = (tree.branch_pages, tree.leaf_pages, tree.overflow_pages, tree.entries)
        if found != stated:
            raise Corruption(f"a tree has {found} branch pages, leaves, overflow pages and records, and not {stated}")
        self.branch_pages = self.leaf_pages = self.overflow_pages = self.entries = 0


class _RecordBatch:
    """Consecutive records of a scan, whose large values are not read yet."""

    def __init__(self) -> None:
        self.records: list[tuple[bytes, bytes]] = []
        self.large: list[tuple[int, int, int]] = []
        """For each large value: its first page, its size, and its position in `records`."""
        self.size = 0

    def add(self, key: bytes, page: bytes, offset: int, *, reads_chunks: bool) -> bool:
        """Adds the record in the node at `offset` of the leaf `page`, or returns False if that node is damaged. The
        value of a chunk stays empty unless the scan `reads_chunks`.
        """
        size, flags, key_bytes = read_node(page, offset)
        start, value = offset + NODE_BYTES + key_bytes, b""
        if flags == 0 and start + size <= len(page):
            value = page[start : start + size]
        elif flags != LARGE_VALUE or start + 8 > len(page):
            return False
        elif reads_chunks or not key.startswith(CHUNK_PREFIX):
            self.large.append((read_u64(page, start), size, len(self.records)))
        self.records.append((key, value))
        self.size += key_bytes + size
        return True


class CommitReader:
    """Reads the `Records` of one commit directly from an LMDB file. Nobody may overwrite that commit's pages meanwhile.

    Every method raises `Corruption` if a page that it needs is damaged or unreadable. If a scan yields a key, LMDB's
    own lookups are guaranteed to find it too.
    """

    def __init__(self, path: str, root: bytes | None) -> None:
        """Opens the file at `path` at the commit with the meta page `root`, or at its newest commit if that is None.

        Raises: `Corruption` if the file is missing or `root` is invalid; another `OSError`.
        """
        try:
            self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError as missing:
            raise Corruption("the file is missing") from missing
        try:
            self.meta = MetaPage(read_root(self._descriptor) if root is None else root)
        except BaseException:
            os.close(self._descriptor)
            raise
        self.on_page: OnPage | None = None
        """Gets the records' pages during a scan of all keys: each level in key order, and a parent before its children."""
        self._page_bytes = self.meta.page_bytes
        # Reading ahead would fill the page cache with large folios, which double the cost of LMDB's later writes.
        os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_RANDOM)

    def close(self) -> None:
        """Closes the file. Call it once."""
        os.close(self._descriptor)

    def get(self, key: bytes) -> bytes | None:
        for _, value in self.scan(key, key + b"\0"):
            return value
        return None

    def put(self, key: bytes, value: bytes) -> None:
        raise AssertionError("a finished commit is not written to")

    def delete(self, key: bytes) -> bool:
        raise AssertionError("a finished commit is not written to")

    def is_cold(self) -> bool:
        return False

    def request(self, key: bytes, access: RecordAccess) -> bool:
        return True

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        return True

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        found: list[bytes] = []
        for number, first, end in self._pages_of(self.meta.records, 1, lo, min(hi, CHUNK_PREFIX), None):
            keys = self.read_leaf(number, first, end)[2]
            found += keys[bisect_left(keys, lo) : bisect_left(keys, min(hi, CHUNK_PREFIX))]
            if len(found) >= most:
                break
        return found[:most]

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yields `(key, value)` for the keys in `[lo, hi)`, ascending. A `hi` of None means no upper bound.

        A scan without an upper bound also checks the free list, and that none of its own pages is free or used twice. A
        scan of all keys ends by checking the totals in the meta page, and that each page is either used or free.
        """
        tally = _PageTally(self.meta.page_count) if hi is None else None
        if tally is not None:
            self._read_free_list(tally)
            tally.on_page = None if lo else self.on_page
        for records in self._leaves(self.meta.records, lo, hi, tally):
            joined = self._join([record for record in records if len(record[1]) == STUB_BYTES], tally)
            for record in records:
                if not record[0].startswith(CHUNK_PREFIX):
                    yield (record[0], next(joined)) if len(record[1]) == STUB_BYTES else record
        if tally is not None and not lo:
            tally.check_totals(self.meta.records)
            if (lost := tally.seen.find(0)) >= 0:
                raise Corruption(f"page {lost} is neither used nor on the free list")

    def leaf_pages(self, lo: bytes, hi: bytes) -> Iterator[_PageRange]:
        """Yields the leaf pages that may have keys in `[lo, hi)`, without reading them."""
        return self._pages_of(self.meta.records, 1, lo, hi, None)

    def read_leaf(self, number: int, first: bytes, end: bytes | None) -> tuple[bytes, list[int], list[bytes]]:
        """Returns the bytes of one of the `leaf_pages`, and its nodes' offsets and keys."""
        try:
            return self._read_nodes(self.meta.records, number, 1, first, end)
        except Corruption as damage:
            raise _damaged_leaf_error(first, damage.message) from damage

    def _join(self, stubs: list[tuple[bytes, bytes]], tally: _PageTally | None) -> Iterator[bytes]:
        """Yields the record of each `(key, stub)`. The chunks of several are requested from the disk together."""
        for at in range(0, len(stubs), BATCH_JOINS):
            begun = []
            for key, stub in stubs[at : at + BATCH_JOINS]:
                lo, hi = chunk_range(key)
                batches = self._leaves(self.meta.records, lo, hi, tally, joins=True)
                begun.append((stub, next(batches), batches))
            for stub, first, rest in begun:
                yield join_chunks(stub, [chunk for batch in (first, *rest) for _, chunk in batch])

    def reusable_runs(self, commit: int, pages_max: int) -> list[int]:
        """Returns the lengths of the runs of adjacent pages that LMDB reuses first while the commit with the id `commit`
        is retained. They add up to at most `pages_max`.
        """
        lengths: list[int] = []
        left, following, length = pages_max, 0, 0
        for records in self._leaves(self.meta.free_list, b"", commit.to_bytes(8, "big"), None):
            for _, value in records:
                numbers: list[int] = array("Q", value[: len(value) // 8 * 8])[:0:-1][:left].tolist()
                for number in numbers:
                    if number != following and length:
                        lengths.append(length)
                        length = 0
                    following, length = number + 1, length + 1
                left -= len(numbers)
            if not left:
                break
        return [*lengths, length]

    def pages_freed_after(self, commit: int) -> int:
        """Returns how many pages were freed since the `commit` with this id, which must be retained against reuse."""
        leaves = self._leaves(self.meta.free_list, (commit + 1).to_bytes(8, "big"), None, None)
        return sum([len(value) // 8 - 1 for records in leaves for _, value in records])

    def free_pages(self) -> bytearray:
        """Returns one byte for each page of this commit, which is 1 if the page does not belong to its records."""
        tally = _PageTally(self.meta.page_count)
        self._read_free_list(tally)
        return tally.seen

    def hash_free_list(self) -> str:
        """Checks the pages that hold the free list, and returns a hash of its records."""
        tally, digest = _PageTally(self.meta.page_count), xxh3_64()
        for records in self._leaves(self.meta.free_list, b"", None, tally):
            digest.update(b"".join([key + value for key, value in records]))
        tally.check_totals(self.meta.free_list)
        return digest.hexdigest()

    def _read_free_list(self, tally: _PageTally) -> None:
        """Marks the pages of the free list, and those that it names, in `tally`. Raises: `Corruption`."""
        for records in self._leaves(self.meta.free_list, b"", None, tally):
            for key, value in records:
                # The value is a count, and then that many page numbers in descending order.
                numbers = array("Q", value[: len(value) // 8 * 8])
                known = len(key) == 8 and 0 < int.from_bytes(key, "big") <= self.meta.commit
                if not known or not numbers or numbers[0] >= len(numbers):
                    raise Corruption("a record of the free list is damaged")
                previous = _PAGES_MAX
                for number in numbers[1 : 1 + numbers[0]]:
                    if number >= previous:
                        raise Corruption("the page numbers in a record of the free list are out of order")
                    tally.mark(number, 1)
                    previous = number
        tally.check_totals(self.meta.free_list)

    def _leaves(
        self, tree: BTree, lo: bytes, hi: bytes | None, tally: _PageTally | None, *, joins: bool = False
    ) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yields the records of `tree` with keys in `[lo, hi)` in lists, ascending.

        Each page is counted in `tally`, if there is one. An ordinary scan skips the overflow pages of chunks. A scan
        that `joins` a record reads those, and counts only them.
        """
        requested, batch = _RecordBatch(), _RecordBatch()
        tree_tally = None if joins else tally
        for number, first, end in self._read_ahead(self._pages_of(tree, 1, lo, hi, tree_tally)):
            page, offsets, keys = (
                self._read_nodes(tree, number, 1, first, end)
                if tree.is_free_list
                else self.read_leaf(number, first, end)
            )
            if tree_tally is not None:
                tree_tally.count_page(number, 1, page, offsets)
            for at in range(bisect_left(keys, lo) if lo else 0, len(keys) if hi is None else bisect_left(keys, hi)):
                if not batch.add(keys[at], page, offsets[at], reads_chunks=joins):
                    message = f"a node of page {number} is damaged"
                    raise Corruption(message) if tree.is_free_list else _damaged_leaf_error(first, message)
                if len(batch.large) == BATCH_READS or batch.size >= BATCH_BYTES:
                    self._request_values(batch)
                    yield self._read_values(requested, tally)
                    requested, batch = batch, _RecordBatch()
            if not (requested.large or batch.large):
                yield requested.records + batch.records
                requested, batch = _RecordBatch(), _RecordBatch()
        self._request_values(batch)
        yield self._read_values(requested, tally)
        yield self._read_values(batch, tally)

    def _pages_of(
        self, tree: BTree, level: int, lo: bytes, hi: bytes | None, tally: _PageTally | None
    ) -> Iterator[_PageRange]:
        """Yields the pages of `level` that may have keys in `[lo, hi)`, by reading those above. Level 1 is the leaves."""
        if level == tree.depth:
            yield tree.root_page, b"", None
        if level >= tree.depth:
            return
        for number, first, end in self._read_ahead(self._pages_of(tree, level + 1, lo, hi, tally)):
            page, offsets, keys = self._read_nodes(tree, number, level + 1, first, end)
            if tally is not None:
                tally.count_page(number, level + 1, page, offsets)
            for at in range(max(0, bisect_right(keys, lo) - 1), len(keys) if hi is None else bisect_left(keys, hi)):
                low, high, _ = read_node(page, offsets[at])
                yield low | high << 32, keys[at], keys[at + 1] if at + 1 < len(keys) else end

    def _read_ahead(self, pages: Iterator[_PageRange]) -> Iterator[_PageRange]:
        """Yields `pages`, each after it and the next batch have been requested from the disk."""
        requested: list[_PageRange] = []
        while batch := list(islice(pages, BATCH_READS)):
            self._request([page[0] for page in batch])
            yield from requested
            requested = batch
        yield from requested

    def _request_values(self, batch: _RecordBatch) -> None:
        """Requests the large values of `batch` from the disk. The rest of a huge one is left to its read."""
        numbers: list[int] = []
        for first, size, _ in batch.large:
            numbers += range(first, first + pages_for_value(min(size, BATCH_BYTES), self._page_bytes))
        self._request(numbers)

    def _request(self, numbers: list[int]) -> None:
        """Asks the kernel to read the pages `numbers`, and does not wait for them. Adjacent pages share a request."""
        numbers.sort()
        first = 0
        for at in range(1, len(numbers) + 1):
            size = (at - first) * self._page_bytes
            if at == len(numbers) or numbers[at] != numbers[at - 1] + 1 or size >= REQUEST_BYTES:
                if numbers[first] < self.meta.page_count:
                    os.posix_fadvise(self._descriptor, numbers[first] * self._page_bytes, size, os.POSIX_FADV_WILLNEED)
                first = at

    def _read_nodes(
        self, tree: BTree, number: int, level: int, first: bytes, end: bytes | None
    ) -> tuple[bytes, list[int], list[bytes]]:
        """Reads the branch or leaf page `number` of `tree`, and returns its bytes and its nodes' offsets and keys.

        The keys must ascend within `[first, end)`. The first key of a branch page is not stored, and is returned as
        `first`. The keys of the free list, which are numbers, are returned in big-endian order.
        """
        page = self.read_bytes(number, 0, self._page_bytes)
        offsets = _node_offsets(page, number, level, tree)
        reverse = tree.is_free_list and _LITTLE_ENDIAN
        keys: list[bytes] = []
        nodes_bytes = 0
        for offset in offsets:
            size, node_flags, key_bytes = read_node(page, offset)
            value_bytes = 0 if level > 1 else 8 if node_flags == LARGE_VALUE else size
            nodes_bytes += (NODE_BYTES + key_bytes + value_bytes + 1) & ~1
            key_end = offset + NODE_BYTES + key_bytes
            key = page[offset + NODE_BYTES : key_end]
            if reverse:
                key = key[::-1]
            if level > 1 and not keys:
                key = first
            if key_end > len(page) or (key <= keys[-1] if keys else key < first):
                raise Corruption(f"the keys of page {number} are damaged or out of order")
            keys.append(key)
        # LMDB closes the gap of a deleted node by that node's size, so a wrong size would ruin the page later.
        if read_u16(page, 14) + nodes_bytes != len(page):
            raise Corruption(f"a node of page {number} has a wrong size")
        if end is not None and keys[-1] >= end:
            raise Corruption(f"page {number} has a key that a lookup would search for in the next page")
        return page, offsets, keys

    def _read_values(self, batch: _RecordBatch, tally: _PageTally | None) -> list[tuple[bytes, bytes]]:
        """Returns the records of `batch` with their large values, whose pages are counted in `tally` if there is one."""
        for first, size, at in batch.large:
            header = self.read_bytes(first, 0, HEADER_BYTES)
            found, _, kind, count = OVERFLOW_HEADER.unpack(header)
            # The run may be longer than its value needs, because LMDB lets a value shrink in place.
            fits = HEADER_BYTES + size <= count * self._page_bytes and first + count <= self.meta.page_count
            if found != first or kind != OVERFLOW or not fits:
                message = f"the overflow page {first} is damaged, or a leaf wrongly points to it"
                raise damage_at(record_key_of(batch.records[at][0]), message)
            value = self.read_bytes(first, HEADER_BYTES, size)
            if tally is not None:
                tally.mark(first, count)
                tally.overflow_pages += count
                if tally.on_page is not None:
                    tally.on_page(
                        CHUNK_LEVEL if batch.records[at][0].startswith(CHUNK_PREFIX) else 0, header + value, []
                    )
            batch.records[at] = batch.records[at][0], value
        return batch.records

    def read_bytes(self, number: int, offset: int, size: int) -> bytes:
        """Returns `size` bytes from `offset` in the page `number` on. They may extend into the following pages."""
        if not _META_PAGES <= number < self.meta.page_count:
            raise Corruption(f"page {number} does not exist: the last one is {self.meta.page_count - 1}")
        try:
            data = os.pread(self._descriptor, size, number * self._page_bytes + offset)
        except OSError as error:
            if error.errno in RESOURCE_ERRNOS:
                raise
            raise Corruption(f"page {number} cannot be read: {error.strerror}") from error
        if len(data) != size:
            raise Corruption(f"the file ends before the end of page {number}")
        return data


def _node_offsets(page: bytes, number: int, level: int, tree: BTree) -> list[int]:
    """Returns the offsets of the nodes of `page`, if its header is that of the page `number` at `level` of `tree`, and all
    nodes begin within its bounds. Raises: `Corruption` otherwise.
    """
    found = read_u64(page, 0)
    flags, lower, upper = read_u16(page, 10), read_u16(page, 12), read_u16(page, 14)
    count = (lower - HEADER_BYTES) // 2
    count_min = 2 if level > 1 and not tree.is_free_list else 1
    expected = LEAF if level == 1 else BRANCH
    if found != number or flags != expected or lower % 2 or count < count_min or not lower <= upper <= len(page):
        raise Corruption(f"the header of page {number} is damaged")
    offsets = [read_u16(page, at) for at in range(HEADER_BYTES, lower, 2)]
    if upper not in offsets or any(offset < upper or offset + NODE_BYTES > len(page) for offset in offsets):
        raise Corruption(f"page {number} has a node outside its bounds")
    return offsets


def _damaged_leaf_error(first: bytes, message: str) -> Corruption:
    """Returns the error for a leaf page whose range begins at the key `first`."""
    return damage_at(max(first, TABLE_DATA), message) if first[:1] <= TABLE_DATA else Corruption(message)


# Compiled, these functions take a fraction of the time of `struct`, which a start would call for every record.


def pages_for_value(size: int, page_bytes: int) -> int:
    """Returns the number of overflow pages that a large value of `size` bytes takes."""
    return (HEADER_BYTES + size - 1) // page_bytes + 1


def read_u16(page: bytes, at: int) -> int:
    """Returns the 16-bit number at the offset `at` of `page`, in the host's byte order."""
    return page[at] + (page[at + 1] << 8) if _LITTLE_ENDIAN else (page[at] << 8) + page[at + 1]


def _read_u32(page: bytes, at: int) -> int:
    """Returns the 32-bit number at the offset `at` of `page`, in the host's byte order."""
    first, second = read_u16(page, at), read_u16(page, at + 2)
    return first + (second << 16) if _LITTLE_ENDIAN else (first << 16) + second


def read_u64(page: bytes, at: int) -> int:
    """Returns the 64-bit number at the offset `at` of `page`, in the host's byte order."""
    first, second = _read_u32(page, at), _read_u32(page, at + 4)
    return first + (second << 32) if _LITTLE_ENDIAN else (first << 32) + second


def read_node(page: bytes, offset: int) -> tuple[int, int, int]:
    """Returns the value size, the flags and the key size of the B+tree node at `offset` of `page`."""
    return _read_u32(page, offset), read_u16(page, offset + 4), read_u16(page, offset + 6)
