"""The scrub finds what is damaged, missing, stale or too many, and names the slot."""

import random
from collections.abc import Iterator

import pytest
from xxhash import xxh3_64_intdigest

from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption
from raftcache.model.ids import Index, Slot
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, TABLE_DATA, TABLE_HASHES, seal, table_end, unseal
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.statemachine.operations import Delete, Put, SessionStamp, SetCachedSlots
from raftcache.statemachine.tables.meta import CONFIGURATION_KEY, NAMESPACES_KEY, OWNERSHIP_KEY, SLOT_BITMAP_BYTES
from raftcache.statemachine.tables.state_hash import PAGE_SLOTS, PAGE_VERSION, page_key
from raftcache.statemachine.verification import PROBLEMS_MAX, verify, verify_without_keys
from raftcache.storage.backup.stream import pack
from tests.framework.fakes.records import MemoryRecords
from tests.framework.statemachine.shard import TERM, Shard


@pytest.fixture
def shard() -> Shard:
    """A shard with keys in two namespaces, sessions and a history of overwrites."""
    shard = Shard()
    session = shard.open()
    shard.run(*(Put(b"key%d" % number, b"old") for number in range(30)))
    shard.machine.flush()
    shard.run(*(Put(b"key%d" % number, b"new") for number in range(10)), Put(b"system", b"1", namespace=1))
    shard.one(Put(b"stamped", b"1"), SessionStamp(session, 1, 1))
    shard.one(Delete(b"key29"))
    shard.machine.flush()
    return shard


def test_an_intact_state_has_no_problems(shard: Shard) -> None:
    """`verify` finds no problem in an intact state, and reports its counts and hash."""
    found = verify(shard.records)
    assert (True, []) == (found.ok, found.problems)
    assert (31, 1, 5) == (found.record_count, found.session_count, found.applied_index - 1)
    assert shard.machine.state_hash == found.state_hash


@pytest.mark.slow
def test_any_flipped_bit_anywhere_is_found(shard: Shard) -> None:
    """`verify` finds a single flipped bit in any key or record of any table."""
    rng = random.Random(5)
    everything = list(shard.records.scan(b"", None))
    for key, record in everything:
        for _ in range(4):
            at = rng.randrange(len(key) + len(record))
            flipped = bytearray(key + record)
            flipped[at] ^= 1 << rng.randrange(8)
            new_key, new_record = bytes(flipped[: len(key)]), bytes(flipped[len(key) :])
            records = shard.records.copy()
            records.delete(key)
            records.put(new_key, new_record)
            assert not verify(records).ok, (key, at)


@pytest.mark.slow
def test_any_missing_record_is_found(shard: Shard) -> None:
    """`verify` notices every missing record, and names the slot of a missing key."""
    for key, _ in list(shard.records.scan(b"", None)):
        records = shard.records.copy()
        records.delete(key)
        found = verify(records)
        assert not found.ok, key
        if key.startswith(DEFAULT_PREFIX):
            assert [slot_of(key[5:])] == found.slots


def test_a_stale_record_is_found(shard: Shard) -> None:
    """`verify` finds an outdated but well-formed record (a lost write) by the hash of its slot."""
    key = DEFAULT_PREFIX + b"key3"
    older = Shard()
    older.open()
    older.run(*(Put(b"key%d" % number, b"old") for number in range(30)))
    shard.records.put(key, older.records.get(key) or b"")
    found = verify(shard.records)
    assert [slot_of(b"key3")] == found.slots
    assert any(f"slot {slot_of(b'key3')} has 1 records, and 1 were stored" in problem for problem in found.problems)


def test_damage_that_a_write_meets_is_no_bug() -> None:
    """Deleting an outdated record with a valid checksum raises `Corruption`, not an assertion, so the replica is
    rebuilt.
    """
    shard = Shard()
    shard.one(Put(b"k", b"old"))
    ((record_key, old),) = shard.records.scan(TABLE_DATA, table_end(TABLE_DATA))
    shard.one(Put(b"k", b"new"))
    shard.records.put(record_key, old)
    shard.reload()  # Only a state that was just loaded can take the record for current.
    shard.one(Delete(b"k"))
    with pytest.raises(Corruption, match="differed from what had been written"):
        shard.machine.flush()


def test_a_record_too_many_is_found(shard: Shard) -> None:
    """`verify` finds a deleted key that came back with a valid checksum."""
    key = DEFAULT_PREFIX + b"key29"
    older = Shard()
    older.open()
    older.run(*(Put(b"key%d" % number, b"old") for number in range(30)))
    shard.records.put(key, older.records.get(key) or b"")
    assert [slot_of(b"key29")] == verify(shard.records).slots


def test_a_rolled_back_page_of_hashes_is_found(shard: Shard) -> None:
    """`verify` finds a page of hashes whose count is wrong."""
    key = page_key(slot_of(b"key3") // 64)
    page = bytearray((shard.records.get(key) or b"")[:-4])
    page[1 + slot_of(b"key3") % 64 * 24 + 11] += 1
    shard.records.put(key, seal(key, bytes(page)))
    assert not verify(shard.records).ok


def test_a_page_of_hashes_behind_the_last_slot_is_damage(shard: Shard) -> None:
    """A page of hashes beyond the last slot raises `Corruption`, even if it is well-formed."""
    last, beyond = (page_key(SLOT_COUNT // PAGE_SLOTS - 1), page_key(SLOT_COUNT // PAGE_SLOTS))
    empty = bytes([PAGE_VERSION]) + bytes(PAGE_SLOTS * 24)
    shard.records.put(last, seal(last, empty))
    StateMachine(shard.records, LimitsSection())
    shard.records.put(beyond, seal(beyond, empty))
    with pytest.raises(Corruption, match="is not a valid hash page"):
        StateMachine(shard.records, LimitsSection())
    assert not verify(shard.records).ok


def test_records_of_no_table_are_problems(shard: Shard) -> None:
    """`verify` reports a record that belongs to no table."""
    for key in (b"X", b"Mother", b"\0"):
        records = shard.records.copy()
        records.put(key, seal(key, b"\1"))
        assert not verify(records).ok


def test_empty_or_garbage_state_is_reported_and_not_raised() -> None:
    """`verify` reports an empty or garbage state without raising, and lists at most `PROBLEMS_MAX` problems."""
    assert not verify(MemoryRecords()).ok
    noise = MemoryRecords({bytes([number % 256, number // 256]): b"noise" for number in range(1000)})
    found = verify(noise)
    assert PROBLEMS_MAX == len(found.problems)


def test_the_hash_is_what_it_is_defined_as(shard: Shard) -> None:
    """The state hash is the sum, over all key records, of XXH3-64 of key and body, seeded with the key's length."""
    total = 0
    for key, record in shard.records.scan(b"D", b"E"):
        total += xxh3_64_intdigest(key + record[:-8], seed=len(key))
    assert total % 2**128 == shard.machine.state_hash


def test_a_page_of_hashes_is_its_slots_one_after_the_other(shard: Shard) -> None:
    """A stored page of hashes is a version byte, then 8 bytes of size, 4 of count and 12 of hash for each of 64 slots."""
    for number in range(200):
        shard.one(Put(b"key-%d" % number, b"v"))
    shard.machine.flush()
    hashes = shard.machine._keys.hashes
    pages = list(shard.records.scan(TABLE_HASHES, table_end(TABLE_HASHES)))
    assert pages
    sizes = hashes.sizes(0)
    for key, record in pages:
        first = int.from_bytes(key[1:], "big") * 64
        slots = [(sizes.get(slot, 0), *hashes.of(Slot(slot))) for slot in range(first, first + 64)]
        expected = b"\1" + b"".join(
            size.to_bytes(8) + count.to_bytes(4) + sum_.to_bytes(12) for size, count, sum_ in slots
        )
        assert expected == unseal(key, record)


@pytest.mark.slow
def test_slot_hashes_add_up_to_the_shards(shard: Shard) -> None:
    """The counts and hashes of all slots add up to those of the shard."""
    slots = [shard.machine._keys.hashes.of(Slot(slot)) for slot in range(16384)]
    assert shard.machine.record_count == sum(count for count, _ in slots)
    assert shard.machine.state_hash == sum(total for _, total in slots) % 2**128


def test_each_key_is_read_once(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every start verifies its states, so `verify` makes one pass over the keys."""
    records, read = shard.records, list[bytes]()
    keys, scan = records.keys(TABLE_DATA, table_end(TABLE_DATA), 99), records.scan

    def counted(lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        for key, record in scan(lo, hi):
            read.append(key)
            yield key, record

    monkeypatch.setattr(records, "scan", counted)
    assert verify(records).ok
    assert keys == [key for key in read if key.startswith(TABLE_DATA)]


@pytest.mark.parametrize("key", [CONFIGURATION_KEY, NAMESPACES_KEY, OWNERSHIP_KEY])
def test_outdated_metadata_is_found(key: bytes) -> None:
    """A state with an earlier version of a metadata record is not loaded, and becomes no snapshot or backup."""
    shard, versions = Shard(), []
    for number in (1, 2):
        shard.allocate()
        shard.one(SetCachedSlots(bytes([number]) * SLOT_BITMAP_BYTES, 1000))
        shard.machine.apply_configuration(Index(shard.machine.applied_index + 1), TERM, b"%d" % number)
        versions.append(shard.records.get(key) or b"")
    records = shard.records
    records.put(key, versions[0])
    assert ["a metadata record is missing, or is an outdated version"] == verify(records).problems
    with pytest.raises(Corruption, match="outdated version"):
        next(pack(records))
    with pytest.raises(Corruption, match="outdated version"):
        verify_without_keys(records, lambda part: None)
