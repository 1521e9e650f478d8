"""The state hash: what a shard's data amounts to, as one number that every replica must agree on at every index.

Each record adds the 64-bit hash that it ends in (`layout.hash_of`), summed modulo 2^128. A sum does not depend on
order, so it is kept up incrementally, one subtraction and one addition per write; and it is kept *per slot*, with a
count of records, so that a split hands sums over instead of rescanning, and a mismatch is narrowed to a slot.

Stored are pages of 64 slots, not slots: 1,000 random puts touch nearly as many slots, but at most 256 pages, and a
full flush is 256 puts of 1.5 KiB instead of 16,384 small ones.

Caveat: the sum finds damage and divergence. It is not built to withstand somebody who can choose records at will.
"""

from dataclasses import dataclass
from itertools import chain, islice
from struct import Struct
from typing import Final

from raftcache.errors import Corruption
from raftcache.ids import Slot
from raftcache.kv.layout import TABLE_HASHES, damaged, newer, seal, table_end, unseal
from raftcache.kv.records import Records
from raftcache.kv.slots import SLOT_COUNT

HASH_BYTES = 16
HASH_MASK = (1 << 128) - 1

PAGE_SLOTS: Final = 64
PAGE_VERSION = 1
_PAGE = Struct(">B" + "Q16s" * PAGE_SLOTS)
"""A version, then for each slot its count of records and the sum of their hashes."""
_SLOT = Struct(">Q16s")
"""One slot of a page."""
_EMPTY_PAGE = bytes([PAGE_VERSION]) + bytes(_PAGE.size - 1)

assert SLOT_COUNT % PAGE_SLOTS == 0, f"{SLOT_COUNT} slots do not fill pages of {PAGE_SLOTS}"
assert SLOT_COUNT // PAGE_SLOTS <= 1 << 16, "a page's number has two bytes in its record key"


@dataclass(slots=True)
class Page:
    """`PAGE_SLOTS` neighbouring slots. Lists, because a dict of all slots costs each write three cache misses more."""

    counts: list[int]
    """Records in each slot."""
    sums: list[int]
    """Of their hashes, *not* yet reduced modulo 2^128."""


class StateHash:
    """Counts and sums per slot. The hot path of `KeyTable` changes the page that `touch` gives it."""

    def __init__(self) -> None:
        self._pages: dict[int, Page] = {}
        """By number. Pages that were never written are absent."""
        self._touched: dict[int, Page] = {}
        """Those that changed since the last flush began."""
        self._frozen: dict[int, Page] = {}
        """What that flush still has to write. Nobody changes them."""
        self._stored: dict[int, None] = {}
        """Pages that are in the records. A dict, because sets have no order."""

    def touch(self, number: int) -> Page:
        """A page that may be changed until the next flush begins."""
        page = self._touched.get(number)
        if page is None:
            before = self._pages.get(number) or Page([0] * PAGE_SLOTS, [0] * PAGE_SLOTS)
            page = self._pages[number] = self._touched[number] = Page(before.counts.copy(), before.sums.copy())
        return page

    def change(self, slot: int, *, count: int, hash_delta: int) -> None:
        """Account for records that came, went or changed in `slot`."""
        page = self.touch(slot // PAGE_SLOTS)
        page.counts[slot % PAGE_SLOTS] += count
        page.sums[slot % PAGE_SLOTS] += hash_delta

    def total(self) -> int:
        """The hash of all slots."""
        return sum([sum(page.sums) for page in self._pages.values()]) & HASH_MASK

    def record_count(self) -> int:
        """The records of all slots."""
        return sum([sum(page.counts) for page in self._pages.values()])

    def counts(self) -> dict[int, int]:
        """Slot -> records in it, of the slots that have any."""
        return {
            number * PAGE_SLOTS + at: count
            for number, page in self._pages.items()
            for at, count in enumerate(page.counts)
            if count
        }

    def sums(self) -> dict[int, list[int]]:
        """A copy of `Page.sums`, by the number of the page."""
        return {number: page.sums.copy() for number, page in self._pages.items()}

    def of(self, slot: Slot) -> tuple[int, int]:
        """Count and hash of one slot."""
        page, at = self._pages.get(slot // PAGE_SLOTS), slot % PAGE_SLOTS
        return (0, 0) if page is None else (page.counts[at], page.sums[at] & HASH_MASK)

    def begin_flush(self) -> None:
        """From here on `flush_some` writes the touched pages as they are now."""
        assert not self._frozen, "the pages of the flush before are not written yet"
        self._frozen, self._touched = self._touched, {}

    def flush_some(self, records: Records, most: int) -> bool:
        """Write the next pages, at most so many; whether none is left. A page without records is deleted, so that records depend on
        the state alone.

        Raises: `Corruption` where an empty slot has a hash.
        """
        for number in list(islice(self._frozen, most)):
            key = page_key(number)
            body = _encode(number, self._frozen.pop(number))
            if body == _EMPTY_PAGE:
                records.delete(key)
                self._stored.pop(number, None)
            else:
                records.put(key, seal(key, body))
                self._stored[number] = None
        return not self._frozen

    def flush(self, records: Records) -> None:
        """Write the touched pages in one go. Raises: as `flush_some`."""
        self.begin_flush()
        self.flush_some(records, SLOT_COUNT)

    def withdraw(self, records: Records) -> None:
        """Delete all pages until the next flush. They lie right behind the data, so new keys in ascending order would be
        inserted before them, which leaves LMDB's pages a quarter full."""
        for number in self._stored:
            records.delete(page_key(number))
            self.touch(number)
        self._stored.clear()

    @staticmethod
    def load(records: Records) -> "StateHash":
        """What was flushed. Raises: `Corruption`, `UnsupportedVersion`."""
        state = StateHash()
        for key, record in records.scan(TABLE_HASHES, table_end(TABLE_HASHES)):
            body = unseal(key, record)
            if body[0] > PAGE_VERSION:
                raise newer(f"the hash page {key!r}", found=body[0], known=PAGE_VERSION)
            page = int.from_bytes(key[1:], "big")
            if body[0] != PAGE_VERSION or len(body) != _PAGE.size or page >= SLOT_COUNT // PAGE_SLOTS or len(key) != 3:
                raise damaged(key, record, "is no page of hashes")
            slots = list(_SLOT.iter_unpack(body[1:]))
            state._stored[page] = None
            state._pages[page] = Page([count for count, _ in slots], [int.from_bytes(total) for _, total in slots])
        return state


def _encode(number: int, page: Page) -> bytes:
    """All slots of the page at once: one by one, 16,384 slots would block the event loop for 30 ms."""
    sums = [total & HASH_MASK for total in page.sums]
    if min(page.counts) <= 0:
        for slot, (count, total) in enumerate(zip(page.counts, sums, strict=True), number * PAGE_SLOTS):
            if count < 0 or (total and not count):
                raise Corruption(
                    f"slot {slot} has {count} records, and their hash is {total:#x}: what was replaced or deleted was not what "
                    "had been written; this replica rebuilds from checkpoint and log, or from its peers"
                )
    hashes = [total.to_bytes(HASH_BYTES, "big") for total in sums]
    return _PAGE.pack(PAGE_VERSION, *chain.from_iterable(zip(page.counts, hashes, strict=True)))


def page_key(page: int) -> bytes:
    """The record key of a page."""
    return TABLE_HASHES + page.to_bytes(2, "big")
