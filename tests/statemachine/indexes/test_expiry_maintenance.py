"""The expiry index is filled in the background, stays bounded once it is stored, and repairs itself."""

import random

import pytest
from msgspec import UNSET

from raftcache.errors import Corruption, NotCached
from raftcache.statemachine import expiry_maintenance
from raftcache.statemachine.expiry_maintenance import STALE_MIN, STEP_RECORDS
from raftcache.statemachine.indexes import expiry, expiry_queues
from raftcache.statemachine.indexes.expiry import BUFFERED_MAX
from raftcache.statemachine.indexes.expiry_queues import NEVER, VOLATILE
from raftcache.statemachine.indexes.leased_expiries import STEP_BYTES
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, TABLE_DATA, TABLE_EXPIRY, table_end
from raftcache.statemachine.model.requester import LeaseScope, Requester
from raftcache.statemachine.operations import Delete, Expire, GetLease, GrantLease, KeepAlive, Put, PutMany, Touch
from raftcache.statemachine.scrub import LiveStateCheck
from raftcache.statemachine.tables.meta import AppliedState, ShardPhase
from tests.framework.eviction.cache import CACHE, limits
from tests.framework.statemachine.expiry_index import HARMS, entries, segments, unindexed
from tests.framework.statemachine.leases import LeasingShard
from tests.framework.statemachine.shard import TERM, Shard, slot_for

DAY_MS = 86_400_000


def keys_of(count: int, prefix: bytes = b"key") -> list[bytes]:
    return [prefix + b"%06d" % number for number in range(count)]


def put(shard: Shard, keys: list[bytes], ttl_ms: int, namespace: int = 0) -> None:
    shard.run(
        *[
            PutMany(keys[at : at + 500], [b"v"] * len(keys[at : at + 500]), ttl_ms, namespace)
            for at in range(0, len(keys), 500)
        ]
    )


def restart(shard: Shard) -> None:
    """Loads the state again, and does no background work."""
    shard.machine = StateMachine(shard.records, shard.limits)


def scrub(shard: Shard) -> None:
    check = LiveStateCheck(shard.machine.table)
    while not check.done:
        check.step()


def expire_all(shard: Shard, now_ms: int, *, has_room: bool = True) -> None:
    """Does for many ticks what a leader and its background work do at the shard time `now_ms`."""
    shard.run(at_ms=now_ms)
    for _ in range(100):
        shard.maintain(has_room=has_room)
        for namespace in shard.machine.expiries.namespaces_due(now_ms):
            shard.one(Expire(TERM, shard.machine.expiries.expired(namespace, now_ms, 1000), namespace))


# --- In memory --------------------------------------------------------------------------------------------------------


def test_loaded_state_serves_before_its_index_is_filled() -> None:
    """Writes before and behind the rebuild's position end up in one order with the loaded keys."""
    shard, keys = Shard(), keys_of(STEP_RECORDS + 9)
    put(shard, keys, 100)
    restart(shard)
    work = shard.machine.expiry_maintenance
    assert (True, 0, [], b"v") == (shard.machine.has_ttls, work.percent, shard.expiring(), shard.value(keys[0]))
    work.step(0, has_room=True)
    assert (96, False) == (work.percent, shard.machine.expiries.is_complete(0))
    shard.run(Delete(keys[0]), Delete(keys[-1]), Touch(keys[1], 5), Touch(keys[-2], 6), Touch(keys[-3], 200))
    shard.maintain()
    assert [keys[1], keys[-2], *keys[2:-3], keys[-3]] == shard.expiring()
    assert (100, len(keys) - 2) == (work.percent, len(entries(shard.machine.table)))


def test_lease_hides_its_expired_keys_without_the_index() -> None:
    """After a start their records are read, and large ones only once and in steps."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"{t}", DAY_MS)).lease
    for key, ttl_ms, size in ((b"{t}a", 5, STEP_BYTES), (b"{t}b", 9, STEP_BYTES), (b"{t}c", 5, 1)):
        shard.one(Put(key, bytes(size), ttl_ms=ttl_ms, lease=lease))
    shard.pass_time(5)
    restart(shard)
    read, attempts = GetLease(lease), 0
    for attempts in range(1, 9):  # noqa: B007 - it is asserted below
        try:
            found = shard.machine.read(read, slot_for(read), nonblocking=True)
            break
        except NotCached:
            continue
    assert ([b"{t}b"], True) == (found.keys, attempts > 1)
    shard.one(Put(b"{t}b", bytes(STEP_BYTES), ttl_ms=1, lease=lease))
    shard.pass_time(1)
    assert [] == shard.ask(read).keys


def test_key_that_is_created_anew_during_a_rebuild_is_indexed() -> None:
    """The rebuild skips it for its new revision, so the write must add its entry although it only renews the TTL."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"ownerless", 5000)).lease
    restart(shard)
    shard.run(Put(b"a", b"v"), Put(b"b", b"v"))
    shard.pass_time(10)
    shard.ask(KeepAlive(lease, Requester(7, LeaseScope.UNOWNED)))  # The new owner's record replaces the old one.
    shard.maintain()
    assert ([], 1) == (unindexed(shard.machine.table), shard.machine.table.indexes.expiring)


def test_leased_key_is_expired_but_never_offered_for_eviction() -> None:
    """A key changes its queue when it gets or loses a lease, even if its expiry stays."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"k", DAY_MS)).lease
    shard.run(Put(b"k", b"", ttl_ms=5), Put(b"k", b"", ttl_ms=5, lease=lease))
    assert ([], [b"k"]) == (shard.expiring(), shard.machine.expiries.expired(0, 5, 9))
    shard.one(Put(b"k", b"", ttl_ms=5))
    assert [b"k"] == shard.expiring() == shard.machine.expiries.expired(0, 5, 9)


def test_scrub_has_an_index_in_memory_rebuilt_that_lacks_a_key() -> None:
    """It reports nothing while the index is merely incomplete."""
    shard = Shard()
    shard.run(Put(b"a", b"", ttl_ms=5), Put(b"b", b"", ttl_ms=9))
    restart(shard)
    scrub(shard)
    assert {} == shard.maintain()
    shard.machine.expiries.move(0, VOLATILE, b"a", old_ms=5, new_ms=0)
    scrub(shard)
    assert ({0: "a key with a TTL has no entry"}, [b"a", b"b"]) == (shard.maintain(), shard.expiring())


# --- Stored -----------------------------------------------------------------------------------------------------------


def storing() -> LeasingShard:
    shard = LeasingShard()
    shard.machine.expiry_maintenance.begin_storing()
    return shard


def test_nothing_is_stored_before_storing_begins() -> None:
    """So replaying the log of an old state takes no disk space for an index."""
    shard = Shard()
    put(shard, keys_of(BUFFERED_MAX + 1), 100)
    shard.maintain()
    assert UNSET is AppliedState.load(shard.records).expiry_index
    assert [] == shard.records.keys(TABLE_EXPIRY, table_end(TABLE_EXPIRY), 1)


def test_expired_key_that_stays_is_checked_only_once() -> None:
    """A closed shard keeps its expired keys. Loading their segment after each flush would make the next flush due."""
    shard = storing()
    shard.run(Put(b"a", b"", ttl_ms=5), Put(b"b", b"", ttl_ms=9))
    machine, work = shard.machine, shard.machine.expiry_maintenance
    work.step(5, has_room=True)
    machine.flush()
    work.step(20, has_room=True)
    assert (False, 0) == (work.has_work(20), machine.write_back.unstored_records)
    shard.run(Delete(b"a"))
    assert work.has_work(20)
    work.step(6, has_room=True)
    assert (9, False, True) == (machine.expiries.of(0).first_ms(), work.has_work(8), work.has_work(9))


def test_stored_index_is_complete_at_a_start() -> None:
    """It has nothing in memory and no work to do, and the state hash is that of a replica without it."""
    shard, plain = storing(), Shard()
    for each in (shard, plain):
        each.run(Put(b"b", b"", ttl_ms=5), Put(b"a", b"", ttl_ms=9))
    restart(shard)
    machine = shard.machine
    assert (0, 100, False) == (
        machine.expiries.buffered,
        machine.expiry_maintenance.percent,
        machine.expiry_maintenance.has_work(4),
    )
    assert ([], [0]) == (machine.expiries.namespaces_due(4), machine.expiries.namespaces_due(5))
    assert [b"b", b"a"] == shard.expiring()
    assert (plain.machine.state_hash, plain.machine.table_hashes()) == (machine.state_hash, machine.table_hashes())
    shard.assert_verified()


def test_renewal_writes_no_entry_and_is_not_expired_early() -> None:
    """The entry moves when it is due, and the keys are still named soonest first."""
    shard = storing()
    shard.run(Put(b"a", b"", ttl_ms=5), Put(b"b", b"", ttl_ms=7), Put(b"c", b"", ttl_ms=9))
    shard.one(Put(b"a", b"", ttl_ms=8))
    assert (0, VOLATILE, b"a", 5) == entries(shard.machine.table)[0]
    assert ([], [b"b", b"a", b"c"]) == (shard.expiring(6), shard.expiring())


def test_search_among_many_renewed_keys_samples_only_if_allowed() -> None:
    """An exact search names no key while an unread entry may be sooner."""
    shard, keys = storing(), keys_of(600)
    put(shard, [*keys, b"soonest"], 100)
    put(shard, keys, 200)
    index = shard.machine.expiries
    assert ([], False) == index.soonest(0, VOLATILE, NEVER, 1)
    assert 9 == len(index.soonest(0, VOLATILE, NEVER, 9, may_sample=True)[0])
    assert [b"soonest"] == shard.expiring(most=1)


@pytest.mark.slow
def test_memory_is_bounded_and_random_ttls_come_out_in_order() -> None:
    """Segments fill their pages, and are gone with the last key."""
    shard, keys = storing(), keys_of(3 * BUFFERED_MAX)
    ttls_ms = dict(zip(keys, random.Random(1).sample(range(1, DAY_MS), len(keys)), strict=True))
    shard.run(*[Put(key, b"", ttl_ms=ttl_ms) for key, ttl_ms in ttls_ms.items()])
    assert len(segments(shard.machine.table)) < len(keys) // 200
    shard.run(at_ms=DAY_MS)
    removed: list[bytes] = []
    while found := shard.expiring(most=500):
        assert shard.machine.expiries.buffered <= BUFFERED_MAX
        shard.one(Expire(TERM, found))
        removed += found
    assert sorted(keys, key=ttls_ms.__getitem__) == removed
    assert ({}, {}, {}) == (shard.maintain(), segments(shard.machine.table), shard.machine.expiries.namespaces)


@pytest.mark.interpreted
def test_search_without_writes_keeps_the_memory_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The segments that it has loaded are spilled again, although no write asks for room."""
    monkeypatch.setattr(expiry, "BUFFERED_MAX", 20)
    shard, keys = storing(), keys_of(100)
    put(shard, keys, 100)
    put(shard, keys, DAY_MS)
    assert [] == shard.expiring(100)
    assert shard.machine.expiries.buffered <= 20


@pytest.mark.slow
def test_entries_of_deleted_keys_do_not_pile_up() -> None:
    """The index stays complete while it is rebuilt, so that keys expire in the meantime."""
    shard = storing()
    put(shard, keys_of(100, b"kept"), 30 * DAY_MS)
    for number in range(12):
        put(shard, keys := keys_of(500, b"%d" % number), 30 * DAY_MS)
        shard.machine.flush()
        shard.run(*map(Delete, keys))
        shard.machine.expiry_maintenance.begin_rebuilds()
        assert shard.machine.expiries.is_complete(0)
        assert {} == shard.maintain()
        assert len(entries(shard.machine.table)) <= 100 + STALE_MIN
    assert [] == unindexed(shard.machine.table)


@pytest.mark.slow
def test_entries_of_deleted_keys_do_not_pile_up_while_a_rebuild_waits_for_room() -> None:
    """They would take the space that the rebuild is waiting for."""
    shard = storing()
    put(shard, keys_of(kept := BUFFERED_MAX + 1, b"kept"), DAY_MS)
    for number in range(8):
        put(shard, keys := keys_of(kept, b"%d" % number), DAY_MS)
        shard.machine.flush()
        shard.run(*map(Delete, keys))
        for _ in range(3):
            shard.maintain(has_room=False)
        assert len(entries(shard.machine.table)) <= 2 * kept + 2 * STEP_RECORDS
    shard.maintain()
    assert (True, []) == (shard.machine.expiries.is_complete(0), unindexed(shard.machine.table))


@pytest.mark.slow
def test_stored_size_follows_the_store_through_a_rebuild() -> None:
    """It includes the old generation until its removal is written back, and is known after a restart."""
    shard = storing()
    put(shard, keys_of(3 * BUFFERED_MAX), DAY_MS)
    shard.machine.flush()
    restart(shard)
    work, sizes = shard.machine.expiry_maintenance, []
    shard.machine.expiries.of(0).set_damaged("a test")
    work.begin_rebuilds()
    while work.has_work(0):
        if not shard.machine.expiries.of(0).is_complete:
            shard.machine.flush()
        work.step(0, has_room=True)
        sizes.append(work.stored_bytes())
    shard.machine.flush()
    size = sum(map(len, segments(shard.machine.table).values()))
    assert pytest.approx([size, 2 * size, size], rel=0.15) == [sizes[0], sizes[-1], work.stored_bytes()]


@pytest.mark.slow
def test_rebuild_outruns_ascending_keys_and_does_not_index_them_twice() -> None:
    """More keys arrive between two steps than a step usually reads."""
    shard = storing()
    put(shard, keys_of(4 * STEP_RECORDS, b"0"), DAY_MS)
    shard.machine.expiries.of(0).set_damaged("a test")
    shard.machine.expiry_maintenance.begin_rebuilds()
    for number in range(1, 9):
        shard.run(*[Put(key, b"", ttl_ms=DAY_MS) for key in keys_of(STEP_RECORDS + 9, b"%d" % number)])
        shard.machine.flush()
        shard.machine.expiry_maintenance.step(0, has_room=True)
    assert shard.machine.expiries.is_complete(0)
    shard.maintain()
    assert len(entries(shard.machine.table)) <= shard.machine.record_count + 1


@pytest.mark.slow
def test_rebuild_ends_before_large_batches_have_added_many_entries() -> None:
    """Each batch takes one revision. The disk holds two generations meanwhile, so the new one must stay small."""
    shard, before = storing(), 40 * STEP_RECORDS
    put(shard, keys_of(before), DAY_MS)
    shard.machine.expiries.of(0).set_damaged("a test")
    shard.machine.expiry_maintenance.begin_rebuilds()
    for number in range(6):
        put(shard, keys_of(STEP_RECORDS, b"%d" % number), DAY_MS)
        shard.machine.expiry_maintenance.step(0, has_room=True)
    assert shard.machine.expiries.is_complete(0)


def test_filling_shard_indexes_the_copied_records_after_a_restart() -> None:
    """Their revisions are ahead of the shard's own."""
    parent, child = Shard(), Shard(ranges=(), phase=ShardPhase.FILLING)
    parent.run(*[Put(key, b"", ttl_ms=5) for key in keys_of(3)])
    for key, record in parent.records.scan(TABLE_DATA, table_end(TABLE_DATA)):
        child.machine.table.import_record(key, record)
    child.reload()
    assert keys_of(3) == child.expiring()


def test_follower_drops_the_entries_of_removed_keys_when_they_are_due() -> None:
    """It never searches for expired keys itself. With the policy `ttl` it does not wait until they are due."""
    shard, keys = storing(), keys_of(9)
    shard.one(limits("ttl"))
    for namespace, ttl_ms in ((0, 5), (CACHE, 50)):
        put(shard, keys, ttl_ms, namespace)
        put(shard, [b"later"], DAY_MS, namespace)
    shard.machine.flush()
    shard.run(Expire(TERM, keys), *[Delete(key, namespace=CACHE) for key in keys], at_ms=5)
    shard.maintain()
    assert [b"later"] * 2 == [entry[2] for entry in entries(shard.machine.table)]


@pytest.mark.parametrize(("harm", "needs_scrub"), [("flipped", False), ("lost", False), ("outdated", True)])
def test_damaged_segment_only_delays_removal(harm: str, needs_scrub: bool) -> None:
    """The state still loads and verifies, no live key is removed, and every expired one is.

    This checks the guarantee that no key expires early.
    """
    shard = storing()
    shard.run(Put(b"ke?", b"", ttl_ms=DAY_MS))
    shard.machine.flush()
    shard.run(Put(b"a", b"", ttl_ms=5), Put(b"key", b"", ttl_ms=6))
    records = shard.records
    key, segment = min(segments(shard.machine.table).items())
    records.delete(key)
    if (damaged := HARMS[harm](key, segment)) is not None:
        records.put(key, damaged)
    shard.assert_verified()
    restart(shard)
    expire_all(shard, 9)
    if needs_scrub:
        assert 2 == shard.machine.record_count
        scrub(shard)
        expire_all(shard, 9)
    assert (1, b"") == (shard.machine.record_count, shard.value(b"ke?"))


def test_damage_is_repaired_although_a_restart_comes_first() -> None:
    """The flush before it must ask for a rebuild, or the index would stay incomplete for ever."""
    shard = storing()
    shard.one(Put(b"key", b"", ttl_ms=5))
    records = shard.records
    ((key, segment),) = segments(shard.machine.table).items()
    records.put(key, segment[:-1])
    assert [] == shard.expiring()
    restart(shard)
    expire_all(shard, 5)
    assert 0 == shard.machine.record_count


@pytest.mark.parametrize(
    "stray", [DEFAULT_PREFIX + b"key", TABLE_EXPIRY + bytes(4) + b"\1" * 529], ids=["key", "too long"]
)
def test_rebuild_deletes_nothing_but_segments(monkeypatch: pytest.MonkeyPatch, stray: bytes) -> None:
    """After a lost write, a page of segments may still hold the keys that it had before. A flipped bit may change the
    length of a key.
    """
    shard = storing()
    shard.one(Put(b"key", b"v", ttl_ms=DAY_MS))
    records = shard.records
    listed = records.keys
    monkeypatch.setattr(records, "keys", lambda lo, *rest: listed(lo, *rest) + [stray] * lo.startswith(TABLE_EXPIRY))
    shard.machine.expiries.of(0).set_damaged("a test")
    with pytest.raises(Corruption, match="hides keys"):
        shard.maintain()
    assert b"v" == shard.value(b"key")


def test_scrub_finds_a_damaged_segment_long_before_it_is_due() -> None:
    """The segment is replaced, so the next pass finds nothing."""
    shard = storing()
    shard.one(Put(b"key", b"", ttl_ms=DAY_MS))
    records = shard.records
    ((key, segment),) = segments(shard.machine.table).items()
    records.put(key, segment[:-1])
    for expected in ({0: "a segment fails its checksum"}, {}):
        scrub(shard)
        assert expected == shard.maintain()
    assert [b"key"] == shard.expiring()


@pytest.mark.slow
def test_conversion_waits_for_room_and_survives_a_restart_at_each_step() -> None:
    """An interrupted conversion becomes a rebuild, which continues where it was stored."""
    shard, keys = Shard(), keys_of(2 * BUFFERED_MAX)
    put(shard, keys, DAY_MS)
    shard.machine.expiry_maintenance.begin_storing()
    shard.maintain(has_room=False)
    assert ({}, False) == (segments(shard.machine.table), shard.machine.expiries.is_bounded)
    steps = 0
    while shard.machine.expiry_maintenance.has_work(0):
        for _ in range(1 if steps == 0 else 8):
            shard.machine.expiry_maintenance.step(0, has_room=True)
        restart(shard)
        assert [] == unindexed(shard.machine.table)
        steps += 1
    assert (100, keys) == (
        shard.machine.expiry_maintenance.percent,
        sorted(each[2] for each in entries(shard.machine.table)),
    )
    assert 2 < steps < 9


@pytest.mark.slow
def test_expired_keys_are_found_while_the_disk_has_no_room_for_the_index() -> None:
    """The index stays small and incomplete until there is room."""
    shard = Shard()
    put(shard, keys_of(2 * BUFFERED_MAX), DAY_MS)
    put(shard, keys_of(600, b"last"), 5)
    restart(shard)
    shard.machine.expiry_maintenance.begin_storing()
    expire_all(shard, 5, has_room=False)
    assert (2 * BUFFERED_MAX, False) == (shard.machine.record_count, shard.machine.expiries.is_complete(0))
    assert len(entries(shard.machine.table)) <= 2 * STEP_RECORDS
    shard.maintain()
    assert (True, []) == (shard.machine.expiries.is_complete(0), unindexed(shard.machine.table))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("seed", range(8))
def test_random_history_loses_no_key(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Writes, searches, restarts and background steps interleave, with limits so small that each is reached often."""
    for module in (expiry, expiry_maintenance, expiry_queues):
        small = {"BUFFERED_MAX": 20, "SEGMENT_BYTES": 50, "STEP_RECORDS": 5, "STALE_MIN": 4, "STALE_PER_SEARCH": 3}
        for name, value in (small | {"SWEPT_SEGMENTS": 2, "SEGMENTS_PER_SEARCH": 2}).items():
            monkeypatch.setattr(module, name, value, raising=False)
    shard, rng, keys = LeasingShard(), random.Random(seed), [b"{t}\xfe\xff%d" % number for number in range(50)]
    shard.one(limits("ttl"))
    lease = shard.ask(GrantLease(b"{t}", DAY_MS)).lease
    for turn in range(1500):
        machine, namespace, draw = shard.machine, rng.choice([0, CACHE]), rng.random()
        if turn > 100:
            machine.expiry_maintenance.begin_storing()
        if draw < 0.5:
            options = {"ttl_ms": rng.choice([0, 3, rng.randint(1, 99), 999]), "lease": rng.choice([0, 0, 0, lease])}
            shard.run(Put(rng.choice(keys), b"", namespace=namespace, **options), at_ms=turn)
        elif draw < 0.6:
            shard.one(Delete(rng.choice(keys), namespace=namespace))
        elif draw < 0.7:
            shard.sweep()
        elif draw < 0.73:
            rng.choice([restart, scrub])(shard)
        elif draw < 0.76 and machine.expiries.is_complete(namespace):
            stored = filter(None, [machine.table.stored(key, namespace) for key in keys])
            expected = sorted(each.expiry_ms for each in stored if each.expiry_ms and not each.lease)[:3]
            assert expected == [
                machine.table.stored(key, namespace).expiry_ms for key in shard.expiring(most=3, namespace=namespace)
            ]
        else:
            assert {} == machine.expiry_maintenance.begin_rebuilds()
            machine.expiry_maintenance.step(machine.clock_ms, has_room=turn // 100 % 4 != seed % 4)
        index = shard.machine.expiries
        assert index.buffered == sum(queue.buffer.count for each in index.namespaces.values() for queue in each.queues)
        assert [] == unindexed(shard.machine.table)
    expire_all(shard, 2 * DAY_MS)
    assert (0, []) == (shard.machine.table.indexes.expiring, entries(shard.machine.table))
