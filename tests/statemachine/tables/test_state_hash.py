"""The tallies of slots, on their way to the stored pages and to other replicas."""

from raftcache.ids import Slot
from raftcache.statemachine.tables.state_hash import PAGE_SLOTS, StateHash, page_key
from tests.framework.fakes.records import MemoryRecords

SLOT = Slot(PAGE_SLOTS + 3)
HASH = 0x8182_8384_8586_8788
RECORD = b"record" + HASH.to_bytes(8, "big")


def test_flush_writes_a_page_as_it_was_when_the_flush_began() -> None:
    """However often the page changes meanwhile; the next flush has those changes."""
    hashes, records = StateHash(), MemoryRecords()
    hashes.touch(SLOT).add(RECORD)
    hashes.begin_flush()
    hashes.touch(SLOT).add(RECORD)
    hashes.touch(SLOT).add(RECORD)
    assert hashes.flush_some(records, 1)
    assert (1, HASH) == StateHash.load(records).of(SLOT)
    hashes.flush(records)
    assert (3, 3 * HASH) == StateHash.load(records).of(SLOT)


def test_loaded_pages_are_withdrawn_until_the_next_flush() -> None:
    """After a restart they stand in the way of ascending keys as much as before it."""
    hashes, records = StateHash(), MemoryRecords()
    hashes.touch(SLOT).add(RECORD)
    hashes.flush(records)
    loaded = StateHash.load(records)
    loaded.delete_stored_pages(records)
    assert records.get(page_key(1)) is None
    loaded.flush(records)
    assert (1, HASH) == StateHash.load(records).of(SLOT)


def test_short_hash_is_the_low_32_bits_of_the_sum() -> None:
    """Nodes of different releases compare them."""
    hashes = StateHash()
    hashes.touch(SLOT).add(RECORD)
    hashes.touch(SLOT).add(RECORD)
    assert {1: [0, 0, 0, 2 * HASH % 2**32] + [0] * (PAGE_SLOTS - 4)} == hashes.short_hashes()
