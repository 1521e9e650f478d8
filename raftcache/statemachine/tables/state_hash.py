"""The state hash: one number over all keys of a shard, on which all replicas must agree at every log index.

It is the sum modulo 2^128 of the 64-bit checksums of all key records. A sum does not depend on order, so each write
updates it with one subtraction and one addition. It is kept *per slot*, with a record count. So a split can pass sums
on without a scan, and a mismatch can be narrowed down to a slot. The size of each slot's records is kept beside them, so
that a split can halve a shard's bytes.

The sums are stored in pages of 64 slots. 1,000 random puts touch nearly 1,000 slots but at most 256 pages, and a full
flush writes 256 records of 1.5 KiB instead of 16,384 small ones.

Caveat: the sum detects damage and divergence. It does not withstand an attacker who can choose records.
"""

from dataclasses import dataclass
from itertools import islice
from struct import Struct
from typing import Final

from raftcache.errors import Corruption
from raftcache.formats.struct_format import newer_version_error
from raftcache.model.ids import Slot
from raftcache.statemachine.model.layout import TABLE_HASHES, damaged_record_error, seal, table_end, u32_at, unseal
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import SLOT_COUNT

HASH_BYTES = 16
HASH_MASK = (1 << 128) - 1

PAGE_SLOTS: Final = 64
PAGE_VERSION = 1
_PAGE = Struct(">B" + "qIQI" * PAGE_SLOTS)
"""The body of a stored hash page: a version, then each slot's size, record count and sum of hashes."""
_SLOT = Struct(">qIQI")
"""One slot in a stored hash page: its size, its record count, and the high 64 and low 32 bits of its sum. They
suffice for 2^32 records, which is more than any node has memory for.
"""
_HIGH_BITS: Final = 0xFFFF_FFFF_FFFF_FFFF
_LOW_BITS: Final = 0xFFFF_FFFF
_EMPTY_PAGE = bytes([PAGE_VERSION]) + bytes(_PAGE.size - 1)

assert SLOT_COUNT % PAGE_SLOTS == 0, f"{SLOT_COUNT} slots do not fill pages of {PAGE_SLOTS}"
assert SLOT_COUNT // PAGE_SLOTS <= 1 << 16, "a page's number has two bytes in its record key"


@dataclass(slots=True)
class SlotHash:
    """The number of records in one slot, the sum of their checksums, and their size.

    The high and low 32 bits are summed separately. Compiled code then adds machine words, instead of allocating a big
    integer for each write.
    """

    count: int = 0
    high: int = 0
    low: int = 0
    size: int = 0
    """The bytes of the records, without their keys."""

    def add(self, record: bytes) -> None:
        """Counts a new record, and adds its checksum to the sum."""
        self.count += 1
        self.size += len(record)
        self.high += u32_at(record, -8)
        self.low += u32_at(record, -4)

    def subtract(self, record: bytes) -> None:
        """Takes a removed record out of the count and the sum. Its checksum must have been verified."""
        self.count -= 1
        self.size -= len(record)
        self.high -= u32_at(record, -8)
        self.low -= u32_at(record, -4)

    def hash(self) -> int:
        """Returns the sum of the checksums of the slot's records, modulo 2^128."""
        return ((self.high << 32) + self.low) & HASH_MASK


@dataclass(slots=True)
class HashPage:
    """The key counts and checksum sums of `PAGE_SLOTS` adjacent slots, which are stored as one record."""

    slots: list[SlotHash]
    touched: bool = False
    """Whether the page has changed since the last flush began."""


class StateHash:
    """The record count and checksum sum (`SlotHash`) of each slot in a shard.

    A writer gets a slot's `SlotHash` from `touch`, and updates it. A *page* here is a `HashPage`: adjacent slots that
    are stored as one record.
    """

    def __init__(self) -> None:
        self._pages: list[HashPage | None] = [None] * (SLOT_COUNT // PAGE_SLOTS)
        """The pages by number. A page that was never written is None."""
        self._frozen: dict[int, list[SlotHash]] = {}
        """The pages that the current flush still has to write, as they were when it began."""
        self._stored: dict[int, None] = {}
        """The numbers of the pages that are in the store. It is a dict because a set's order is not deterministic."""

    def touch(self, slot: int) -> SlotHash:
        """Marks the hash of `slot` as changed, and returns it. The caller may update it until the next flush begins."""
        number = slot // PAGE_SLOTS
        page = self._pages[number]
        if page is None:
            page = self._pages[number] = HashPage([SlotHash() for _ in range(PAGE_SLOTS)])
        if not page.touched:
            page.touched = True
            if number in self._frozen:
                self._frozen[number] = [SlotHash(each.count, each.high, each.low, each.size) for each in page.slots]
        return page.slots[slot % PAGE_SLOTS]

    def warm_cpu_cache(self, slots: list[Slot]) -> None:
        """Loads the counts and hashes of `slots` into the CPU cache before a batch of writes. It changes nothing."""
        for slot in slots:
            if (page := self._pages[slot // PAGE_SLOTS]) is not None:
                _ = page.slots[slot % PAGE_SLOTS]

    def _written(self) -> list[tuple[int, HashPage]]:
        """Returns each page that was ever written to or loaded, with its number."""
        return [(number, page) for number, page in enumerate(self._pages) if page is not None]

    def total(self) -> int:
        """Returns the state hash of the whole shard."""
        high = low = 0
        for _, page in self._written():
            for slot_hash in page.slots:
                high += slot_hash.high
                low += slot_hash.low
        return SlotHash(0, high, low).hash()

    def record_count(self) -> int:
        count = 0
        for _, page in self._written():
            for slot_hash in page.slots:
                count += slot_hash.count
        return count

    def of_range(self, lo: int, hi: int) -> tuple[int, int]:
        """Returns the number of records in the slots `[lo, hi)`, and the sum of their checksums modulo 2^128."""
        total = SlotHash()
        for slot in range(lo, hi):
            if (page := self._pages[slot // PAGE_SLOTS]) is not None:
                slot_hash = page.slots[slot % PAGE_SLOTS]
                total.count += slot_hash.count
                total.high += slot_hash.high
                total.low += slot_hash.low
        return total.count, total.hash()

    def counts(self) -> dict[int, int]:
        """Returns the number of records in each slot that has any, by slot."""
        return {
            number * PAGE_SLOTS + at: slot_hash.count
            for number, page in self._written()
            for at, slot_hash in enumerate(page.slots)
            if slot_hash.count
        }

    def sizes(self, overhead_bytes: int) -> dict[int, int]:
        """Maps each nonempty slot to the total bytes of its records, plus `overhead_bytes` per record."""
        return {
            number * PAGE_SLOTS + at: slot_hash.size + overhead_bytes * slot_hash.count
            for number, page in self._written()
            for at, slot_hash in enumerate(page.slots)
            if slot_hash.count
        }

    def short_hashes(self) -> dict[int, list[int]]:
        """Returns the low 32 bits of each slot's hash, by page number. They show in which slots replicas differ."""
        return {number: [slot_hash.low & _LOW_BITS for slot_hash in page.slots] for number, page in self._written()}

    def of(self, slot: Slot) -> tuple[int, int]:
        """Returns the record count and the hash of `slot`."""
        page = self._pages[slot // PAGE_SLOTS]
        slot_hash = SlotHash() if page is None else page.slots[slot % PAGE_SLOTS]
        return slot_hash.count, slot_hash.hash()

    def begin_flush(self) -> None:
        """Starts a flush. `flush_some` then writes the changed pages as they are now, even if they change again."""
        assert not self._frozen, "the pages of the flush before are not written yet"
        for number, page in self._written():
            if page.touched:
                self._frozen[number], page.touched = page.slots, False

    def flush_some(self, records: Records, most: int) -> bool:
        """Stores up to `most` pages of the running flush, and returns whether it is finished. An empty page is deleted,
        so that the stored records depend only on the state.

        Raises: `Corruption` if a slot without records has a nonzero hash.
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
        """Stores all changed pages in one call. Raises: `Corruption`, as `flush_some` does."""
        self.begin_flush()
        self.flush_some(records, SLOT_COUNT)

    def delete_stored_pages(self, records: Records) -> None:
        """Deletes the hash pages from `records`, so that LMDB packs new keys densely. The next flush restores them.

        The hash pages sort right after the data keys. If many ascending keys were inserted just before them, LMDB would
        leave its B-tree pages only a quarter full.
        """
        for number in self._stored:
            records.delete(page_key(number))
            self.touch(number * PAGE_SLOTS)
        self._stored.clear()

    @staticmethod
    def load(records: Records) -> "StateHash":
        """Loads the flushed counts and hashes from `records`. Raises: `Corruption`, `UnsupportedVersion`."""
        state = StateHash()
        for key, record in records.scan(TABLE_HASHES, table_end(TABLE_HASHES)):
            body = unseal(key, record)
            if body[0] > PAGE_VERSION:
                raise newer_version_error(f"the hash page {key!r}", found=body[0], known=PAGE_VERSION)
            page = int.from_bytes(key[1:], "big")
            if body[0] != PAGE_VERSION or len(body) != _PAGE.size or page >= SLOT_COUNT // PAGE_SLOTS or len(key) != 3:
                raise damaged_record_error(key, record, "is not a valid hash page")
            state._stored[page] = None
            slots = _SLOT.iter_unpack(body[1:])
            state._pages[page] = HashPage([SlotHash(count, high, low, size) for size, count, high, low in slots])
        return state


def _encode(number: int, slot_hashes: list[SlotHash]) -> bytes:
    """Encodes page `number`. Raises: `Corruption` if a slot has a negative count, or a hash without records."""
    fields = [PAGE_VERSION]
    for slot, each in enumerate(slot_hashes, number * PAGE_SLOTS):
        if each.count < 0 or (not each.count and each.hash()):
            raise Corruption(
                f"slot {slot} has {each.count} records, and their hash is {each.hash():#x}: a replaced or deleted "
                "record differed from what had been written; this replica will be rebuilt from its checkpoint and "
                "log, or from its peers"
            )
        fields += (each.size, each.count, (each.high + (each.low >> 32)) & _HIGH_BITS, each.low & _LOW_BITS)
    return _PAGE.pack(*fields)


def page_key(page: int) -> bytes:
    return TABLE_HASHES + page.to_bytes(2, "big")
