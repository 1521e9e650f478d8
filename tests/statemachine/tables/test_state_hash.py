"""The count and hash of each slot: how they are stored in pages and compared between replicas."""

from raftcache.model.ids import Slot
from raftcache.statemachine.tables.state_hash import PAGE_SLOTS, StateHash, page_key
from tests.framework.fakes.records import MemoryRecords

SLOT = Slot(PAGE_SLOTS + 3)
HASH = 0x8182_8384_8586_8788
RECORD = b"record" + HASH.to_bytes(8, "big")


def test_flush_writes_a_page_as_it_was_when_the_flush_began() -> None:
    """A flush stores a page of hashes as it was when the flush began, and the next flush stores later changes."""
    hashes, records = StateHash(), MemoryRecords()
    hashes.touch(SLOT).add(RECORD)
    hashes.begin_flush()
    hashes.touch(SLOT).add(RECORD)
    hashes.touch(SLOT).add(RECORD)
    assert hashes.flush_some(records, 1)
    assert (1, HASH) == StateHash.load(records).of(SLOT)
    hashes.flush(records)
    assert (3, 3 * HASH) == StateHash.load(records).of(SLOT)


def test_size_of_a_slot_follows_its_records_across_a_restart() -> None:
    """A slot's size counts added and removed records, and is stored as it was when the flush began."""
    hashes, records = StateHash(), MemoryRecords()
    for record in (RECORD, bytes(100) + RECORD):
        hashes.touch(SLOT).add(record)
    hashes.touch(SLOT).subtract(RECORD)
    hashes.begin_flush()
    hashes.touch(SLOT).add(RECORD)
    assert hashes.flush_some(records, 1)
    assert {SLOT: 100 + len(RECORD) + 5} == StateHash.load(records).sizes(5)


def test_loaded_pages_are_withdrawn_until_the_next_flush() -> None:
    """Pages of hashes that were loaded at a restart can be deleted from the records, and the next flush restores
    them.
    """
    hashes, records = StateHash(), MemoryRecords()
    hashes.touch(SLOT).add(RECORD)
    hashes.flush(records)
    loaded = StateHash.load(records)
    loaded.delete_stored_pages(records)
    assert records.get(page_key(1)) is None
    loaded.flush(records)
    assert (1, HASH) == StateHash.load(records).of(SLOT)


def test_short_hash_is_the_low_32_bits_of_the_sum() -> None:
    """A slot's short hash is the low 32 bits of its sum, which nodes of different releases must agree on."""
    hashes = StateHash()
    hashes.touch(SLOT).add(RECORD)
    hashes.touch(SLOT).add(RECORD)
    assert {1: [0, 0, 0, 2 * HASH % 2**32] + [0] * (PAGE_SLOTS - 4)} == hashes.short_hashes()
