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
from raftcache.statemachine.model.layout import (
    TABLE_HASHES,
    damaged_record_error,
    newer_version_error,
    seal,
    table_end,
    unseal,
)
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import SLOT_COUNT

HASH_BYTES = 16
HASH_MASK = (1 << 128) - 1

PAGE_SLOTS: Final = 64
PAGE_VERSION = 1
_PAGE = Struct(">B" + "Q16s" * PAGE_SLOTS)
"""A version, then for each slot its count of records and the sum of their hashes."""
_SLOT = Struct(">Q12sI")
"""One slot of a page."""
_LOW_BITS: Final = 0xFFFF_FFFF
_EMPTY_PAGE = bytes([PAGE_VERSION]) + bytes(_PAGE.size - 1)

assert SLOT_COUNT % PAGE_SLOTS == 0, f"{SLOT_COUNT} slots do not fill pages of {PAGE_SLOTS}"
assert SLOT_COUNT // PAGE_SLOTS <= 1 << 16, "a page's number has two bytes in its record key"


@dataclass(slots=True)
class SlotHash:
    """The records of one slot: their number, and the sums of the high and of the low 32 bits of their hashes.

    Compiled, halves are added as machine words; a sum of whole hashes would be a new object for each write.
    """

    count: int = 0
    high: int = 0
    low: int = 0

    def add(self, record: bytes) -> None:
        """A sealed record has come."""
        self.count += 1
        self.high += _u32(record, -8)
        self.low += _u32(record, -4)

    def subtract(self, record: bytes) -> None:
        """A verified record has gone."""
        self.count -= 1
        self.high -= _u32(record, -8)
        self.low -= _u32(record, -4)

    def hash(self) -> int:
        """The sum of the whole hashes, modulo 2^128."""
        return ((self.high << 32) + self.low) & HASH_MASK


@dataclass(slots=True)
class HashPage:
    """`PAGE_SLOTS` neighbouring slots."""

    slots: list[SlotHash]
    touched: bool = False
    """Whether it has changed since the last flush began."""


class StateHash:
    """Counts and sums per slot. Writers change the `SlotHash` that `touch` gives them."""

    def __init__(self) -> None:
        self._pages: list[HashPage | None] = [None] * (SLOT_COUNT // PAGE_SLOTS)
        """By number; None: never written."""
        self._frozen: dict[int, list[SlotHash]] = {}
        """What that flush still has to write. Nobody changes them."""
        self._stored: dict[int, None] = {}
        """Pages that are in the records. A dict, because sets have no order."""

    def touch(self, slot: int) -> SlotHash:
        """The tally of a slot, which may be changed until the next flush begins."""
        number = slot // PAGE_SLOTS
        page = self._pages[number]
        if page is None:
            page = self._pages[number] = HashPage([SlotHash() for _ in range(PAGE_SLOTS)])
        if not page.touched:
            page.touched = True
            if number in self._frozen:
                self._frozen[number] = [SlotHash(tally.count, tally.high, tally.low) for tally in page.slots]
        return page.slots[slot % PAGE_SLOTS]

    def prefetch(self, slots: list[Slot]) -> None:
        """Brings their tallies into the processor's caches, as `Memtable.prefetch` does records."""
        for slot in slots:
            if (page := self._pages[slot // PAGE_SLOTS]) is not None:
                _ = page.slots[slot % PAGE_SLOTS]

    def _written(self) -> list[tuple[int, HashPage]]:
        return [(number, page) for number, page in enumerate(self._pages) if page is not None]

    def total(self) -> int:
        """The hash of all slots."""
        high = low = 0
        for _, page in self._written():
            for tally in page.slots:
                high += tally.high
                low += tally.low
        return SlotHash(0, high, low).hash()

    def record_count(self) -> int:
        """The records of all slots."""
        count = 0
        for _, page in self._written():
            for tally in page.slots:
                count += tally.count
        return count

    def counts(self) -> dict[int, int]:
        """Slot -> records in it, of the slots that have any."""
        return {
            number * PAGE_SLOTS + at: tally.count
            for number, page in self._written()
            for at, tally in enumerate(page.slots)
            if tally.count
        }

    def short_hashes(self) -> dict[int, list[int]]:
        """The low 32 bits of each slot's hash, by the number of its page."""
        return {number: [tally.low & _LOW_BITS for tally in page.slots] for number, page in self._written()}

    def of(self, slot: Slot) -> tuple[int, int]:
        """Count and hash of one slot."""
        page = self._pages[slot // PAGE_SLOTS]
        tally = SlotHash() if page is None else page.slots[slot % PAGE_SLOTS]
        return tally.count, tally.hash()

    def begin_flush(self) -> None:
        """From here on `flush_some` writes the touched pages as they are now."""
        assert not self._frozen, "the pages of the flush before are not written yet"
        for number, page in self._written():
            if page.touched:
                self._frozen[number], page.touched = page.slots, False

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

    def delete_stored_pages(self, records: Records) -> None:
        """Delete all pages until the next flush. They lie right behind the data, so new keys in ascending order would be
        inserted before them, which leaves LMDB's pages a quarter full."""
        for number in self._stored:
            records.delete(page_key(number))
            self.touch(number * PAGE_SLOTS)
        self._stored.clear()

    @staticmethod
    def load(records: Records) -> "StateHash":
        """What was flushed. Raises: `Corruption`, `UnsupportedVersion`."""
        state = StateHash()
        for key, record in records.scan(TABLE_HASHES, table_end(TABLE_HASHES)):
            body = unseal(key, record)
            if body[0] > PAGE_VERSION:
                raise newer_version_error(f"the hash page {key!r}", found=body[0], known=PAGE_VERSION)
            page = int.from_bytes(key[1:], "big")
            if body[0] != PAGE_VERSION or len(body) != _PAGE.size or page >= SLOT_COUNT // PAGE_SLOTS or len(key) != 3:
                raise damaged_record_error(key, record, "is no page of hashes")
            state._stored[page] = None
            slots = _SLOT.iter_unpack(body[1:])
            state._pages[page] = HashPage([SlotHash(count, int.from_bytes(high), low) for count, high, low in slots])
        return state


def _u32(data: bytes, at: int) -> int:
    """Big-endian. Compiled, this takes a quarter of the time of `struct` or `int.from_bytes`."""
    return ((data[at] * 256 + data[at + 1]) * 256 + data[at + 2]) * 256 + data[at + 3]


def _encode(number: int, tallies: list[SlotHash]) -> bytes:
    """All slots of the page at once: one by one, 16,384 slots would block the event loop for 30 ms."""
    counts, sums = [tally.count for tally in tallies], [tally.hash() for tally in tallies]
    if min(counts) <= 0:
        for slot, (count, total) in enumerate(zip(counts, sums, strict=True), number * PAGE_SLOTS):
            if count < 0 or (total and not count):
                raise Corruption(
                    f"slot {slot} has {count} records, and their hash is {total:#x}: what was replaced or deleted was not what "
                    "had been written; this replica rebuilds from checkpoint and log, or from its peers"
                )
    hashes = [total.to_bytes(HASH_BYTES, "big") for total in sums]
    return _PAGE.pack(PAGE_VERSION, *chain.from_iterable(zip(counts, hashes, strict=True)))


def page_key(page: int) -> bytes:
    """The record key of a page."""
    return TABLE_HASHES + page.to_bytes(2, "big")
