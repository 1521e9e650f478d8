"""The four commands of a split in the state machine: what the children inherit, and what repeated or late commands do."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.errors import InvalidRequest
from raftcache.model.ids import Index, ShardId, Slot, Term
from raftcache.statemachine.collections.collection import new_collection
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.indexes.split_copy_tracker import SplitCopyTracker
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES
from raftcache.statemachine.model.lease_records import token_of
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import PINNED, SLOT_COUNT, pinned_slot, slot_of
from raftcache.statemachine.operations import (
    AbortSplit,
    CloseShard,
    CollectGarbage,
    Delete,
    DeleteMany,
    Evict,
    Expire,
    Get,
    GetLease,
    GrantLease,
    ImportRecords,
    KeepAlive,
    Lock,
    ObserveLock,
    OpenSession,
    Operation,
    PickKey,
    Put,
    PutMany,
    RevokeLease,
    Scan,
    SetNamespaces,
)
from raftcache.statemachine.operations.internal.split import split_copy_checksum
from raftcache.statemachine.split import SplitCopyBatch, open_commands
from raftcache.statemachine.tables.leases import locked_for_ms
from raftcache.statemachine.tables.meta import ShardPhase
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction, Namespace, QuotaShare
from tests.framework.fakes.records import MemoryRecords
from tests.framework.properties import scaled
from tests.framework.statemachine.collections import StoredCollection, check_pages, commit_of
from tests.framework.statemachine.leases import LeasingShard, guard, reason_of
from tests.framework.statemachine.shard import TERM
from tests.framework.statemachine.split import copy_commands, split_machine

FIRST_CHILD = ShardId(8)
MIDDLE = Slot(8192)
LOW, HIGH = b"{bar}", b"{foo}"
"""A tag of each half of the slots."""
assert slot_of(LOW) < MIDDLE <= slot_of(HIGH)
OURS = 16


def new_child(place: int = 0) -> LeasingShard:
    return LeasingShard(shard=FIRST_CHILD + place, ranges=(), phase=ShardPhase.FILLING)


def split(parent: LeasingShard, at: int = MIDDLE, *, restart: bool = True) -> tuple[LeasingShard, LeasingShard]:
    """Splits `parent`, and returns its children. All three are verified, and with `restart` loaded from their records."""
    lower, upper = new_child(0), new_child(1)
    split_machine(parent.machine, (lower.machine, upper.machine), at)
    for shard in (parent, lower, upper):
        shard.assert_verified()
        if restart:
            shard.reload()
    return lower, upper


def with_two_keys() -> LeasingShard:
    parent = LeasingShard()
    parent.run(Put(LOW, b"low"), Put(HIGH, b"high"))
    return parent


def close(parent: LeasingShard, split_id: int = FIRST_CHILD) -> CloseShard:
    """Returns the command that closes `parent` if it is the next one."""
    return CloseShard(ShardId(split_id), MIDDLE, parent.machine.applied_index)


def state_of(shard: LeasingShard) -> tuple[object, ...]:
    machine = shard.machine
    return machine.revision, machine.state_hash, machine.namespaces.allocation, machine.clock_ms


def limited(bytes_max: int = UNLIMITED, keys_max: int = UNLIMITED, **fields: Any) -> QuotaShare:
    return QuotaShare(Namespace(fields.pop("number", OURS), "ours", bytes_max, keys_max, **fields), bytes_max, keys_max)


# --- What the children inherit ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("restart", [False, True])
def test_children_have_the_entries_of_their_slots_and_continue_the_revision(restart: bool) -> None:
    """Each key, long ones too, keeps its value, version, revisions and expiry, in exactly one child."""
    parent = LeasingShard()
    keys = [tag + name for tag in (LOW, HIGH) for name in (b"a", b"x" * 3000 + b"1", b"x" * 3000 + b"2")]
    parent.run(*[Put(key, key[-1:], ttl_ms=50) for key in keys * 2], at_ms=1000)
    entries, revision = [parent.get(key) for key in keys], parent.machine.revision
    lower, upper = split(parent, restart=restart)
    assert entries == [lower.get(key) for key in keys[:3]] + [upper.get(key) for key in keys[3:]]
    assert "WRONG_SHARD" == reason_of(lower.ask(Get(HIGH))) == lower.refused(Put(HIGH, b"")).reason
    assert [revision + 1] * 2 == [lower.ask(Put(LOW, b"")).revision, upper.ask(Put(HIGH, b"")).revision]
    lower.pass_time(49)
    assert 4 == lower.scan(Scan(b"")).count
    lower.pass_time(1)
    lower.sweep()
    assert 1 == lower.machine.record_count


def test_lease_keeps_its_keys_and_its_remaining_time() -> None:
    """In the child a lease can be renewed, and its keys vanish when it is revoked or expires."""
    parent = LeasingShard()
    leases = [parent.ask(GrantLease(tag, 100)).lease for tag in (LOW, HIGH)]
    parent.run(*[Put(tag + b"k", b"v", lease=lease) for tag, lease in zip((LOW, HIGH), leases, strict=True)])
    parent.pass_time(60)
    lower, upper = split(parent)
    found = lower.ask(GetLease(leases[0]))
    assert (40, [LOW + b"k"]) == (found.left_ms, found.keys)
    assert lower.ask(GrantLease(LOW, 100)).lease not in leases
    assert lower.ask(RevokeLease(leases[0])).found
    assert lower.get(LOW + b"k") is None
    upper.ask(KeepAlive(leases[1]))
    upper.pass_time(99)
    assert b"v" == upper.value(HIGH + b"k")
    upper.pass_time(1)
    upper.sweep()
    assert 0 == upper.machine.record_count


def test_lock_keeps_its_queue_and_its_tokens_rise() -> None:
    """The holder and the waiter stay, and a fence in the other child still refuses an older token."""
    parent = LeasingShard()
    first, second = [parent.ask(Lock(LOW, 100)).claim for _ in range(2)]
    parent.one(Put(HIGH, b"v", conditions=guard(HIGH, LOW, token_of(second))))
    lower, upper = split(parent)
    assert first == lower.ask(ObserveLock(LOW)).holder
    lower.ask(RevokeLease(first))
    third = lower.ask(Lock(LOW, 100))
    assert second == third.holder
    assert token_of(second) < token_of(third.claim)
    assert "FENCED" == upper.refused(Put(HIGH, b"v", conditions=guard(HIGH, LOW, token_of(first)))).reason
    assert upper.ask(Put(HIGH, b"v", conditions=guard(HIGH, LOW, token_of(third.claim)))).succeeded


@pytest.mark.interpreted  # `StoredCollection` is a subclass of a compiled class.
def test_pages_go_with_their_collection() -> None:
    """The pages of a live collection, and those that wait to be deleted, move to the child of their key."""
    parent = LeasingShard()
    for key, count in ((LOW + b"live", 40), (HIGH + b"deleted", 600)):
        fields = FieldMap(new_collection(ValueType.HASH, key.ljust(16), StoredCollection(ValueType.HASH, 64), 64))
        for number in range(count):
            fields.put(b"%d" % number, b"value")
        assert parent.ask(commit_of(key, fields.collection)).succeeded
    parent.one(Delete(HIGH + b"deleted"))
    lower, upper = split(parent)
    assert parent.machine.keys_in(PAGES) == check_pages(lower.machine) + check_pages(upper.machine)
    assert (0, 1) == (lower.machine.keys_in(GARBAGE), upper.machine.keys_in(GARBAGE))
    assert parent.machine.namespaces.usage(0) == lower.machine.namespaces.usage(0)
    upper.one(CollectGarbage(TERM, upper.machine.first_keys(GARBAGE, 9), 4096))
    assert 0 == upper.machine.record_count


@pytest.mark.slow
@settings(max_examples=scaled(25))
@given(st.integers(0, 12), st.integers(0, 12), st.integers(0, 40), st.integers(1, SLOT_COUNT - 1))
def test_shares_of_the_children_never_exceed_the_parents(low: int, high: int, keys_max: int, at: int) -> None:
    """Rounding loses at most one unit, and each child may keep what it holds unless the parent was over its share."""
    parent, share = LeasingShard(), limited(bytes_max=keys_max * 100, keys_max=keys_max)
    parent.allocate(limited())
    keys = [LOW + b"%d" % number for number in range(low)] + [HIGH + b"%d" % number for number in range(high)]
    parent.run(*[Put(key, b"v", namespace=OURS) for key in keys])
    parent.allocate(share)
    children = new_child(0).machine, new_child(1).machine
    split_machine(parent.machine, children, at)
    for limit, usage in (("keys_max", "keys"), ("bytes_max", "record_bytes")):
        parts = [getattr(child.namespaces.shares[OURS], limit) for child in children]
        held = [getattr(child.namespaces.usage(OURS), usage) for child in children]
        assert 0 <= getattr(share, limit) - sum(parts) <= 1
        assert sum(held) > getattr(share, limit) or (held[0] <= parts[0] and held[1] <= parts[1])


def test_unused_quota_is_divided_by_slots_and_enforced() -> None:
    """A child refuses the first key beyond what it held and its part of the unused share."""
    parent = LeasingShard()
    parent.allocate(limited(keys_max=10, default_ttl_ms=70))
    parent.run(*[Put(HIGH + b"%d" % number, b"v", namespace=OURS) for number in range(2)])
    lower, upper = split(parent, at=SLOT_COUNT * 3 // 8)
    assert [3, 7] == [child.machine.namespaces.shares[OURS].keys_max for child in (lower, upper)]
    assert UNLIMITED == lower.machine.namespaces.shares[OURS].bytes_max
    assert parent.machine.namespaces.shares[OURS].namespace == lower.machine.namespaces.shares[OURS].namespace
    results = [lower.one(Put(LOW + b"%d" % number, b"v", namespace=OURS)) for number in range(4)]
    assert ["", "", "", "QUOTA_EXCEEDED"] == [reason_of(result) for result in results]


@pytest.mark.parametrize("slot", [5, 16_000])
def test_pinned_namespace_moves_whole_with_its_whole_quota(slot: int) -> None:
    """All keys of a pinned namespace go to the child of its slot, whatever their names."""
    parent = LeasingShard()
    number = next(PINNED | serial for serial in range(OURS, 1 << 20) if pinned_slot(PINNED | serial) == slot)
    parent.allocate(limited(keys_max=3, number=number))
    parent.run(Put(LOW, b"v", namespace=number), Put(HIGH, b"v", namespace=number))
    owner = split(parent)[slot >= MIDDLE]
    assert (2, 3) == (owner.machine.keys_in(number), owner.machine.namespaces.shares[number].keys_max)


def test_counters_are_neither_lost_nor_doubled() -> None:
    """The children's evictions, expirations and changes add up to the parent's. Both continue its count of creations."""
    parent = LeasingShard()
    parent.allocate(limited(keys_max=1, eviction=Eviction.LRU))
    parent.run(Put(LOW, b"v", ttl_ms=5, namespace=OURS))
    parent.pass_time(5)
    parent.sweep()
    parent.run(*[Put(HIGH + name, b"v", namespace=OURS) for name in (b"a", b"b")])
    parent.one(Evict(TERM, [HIGH + b"a"], OURS, parent.machine.revision))
    creations = parent.machine.namespaces.stats[OURS].creations
    stats = [child.machine.namespaces.stats[OURS] for child in split(parent)]
    assert 4 == parent.machine.namespaces.stats[OURS].changes == sum(each.changes for each in stats)
    assert (1, 1) == (sum(each.evictions for each in stats), sum(each.expirations for each in stats))
    assert [creations] * 2 == [each.creations for each in stats]


def test_a_held_lock_is_known_after_a_split_and_a_restart() -> None:
    """Otherwise its namespace could be converted."""
    parent = LeasingShard()
    parent.allocate(limited())
    parent.one(Lock(HIGH, 60_000, namespace=OURS))
    tables = [child.machine.table for child in split(parent)]
    for table in tables:
        table.namespaces.store(records := MemoryRecords())
        table.namespaces.stats.clear()
        table.namespaces.load(records)
    assert [0, 60_000] == [locked_for_ms(table, OURS) for table in tables]


def test_the_token_floor_holds_after_a_split_and_a_restart() -> None:
    """The first lock skips the revisions, also in the default namespace."""
    parent = LeasingShard()
    parent.allocate(limited())
    parent.machine.namespaces.adopt(replace(parent.machine.namespaces.allocation, token_floor=1_000))
    _, child = split(parent)
    child.machine.namespaces.store(records := MemoryRecords())
    child.machine.namespaces.load(records)
    assert [1_001, 1_002, 1_003] == [child.one(Lock(HIGH, 60_000, namespace=each)).revision for each in (0, OURS, OURS)]


def test_keys_of_a_dropped_namespace_stay_hidden() -> None:
    """Keys that the parent had not purged yet do not come back in a child."""
    parent = LeasingShard()
    parent.allocate(limited())
    parent.one(Put(LOW, b"v", namespace=OURS))
    parent.allocate()
    lower, _ = split(parent)
    assert "NAMESPACE_CHANGED" == reason_of(lower.ask(Get(LOW, OURS)))


# --- Shards that are not open -----------------------------------------------------------------------------------------


def requests_to(shard: LeasingShard) -> list[Operation]:
    """Returns reads and writes of single keys and of the whole shard, and the leader's own commands."""
    allocation = shard.machine.namespaces.allocation
    return [
        *(Get(LOW), Scan(b""), PickKey(1), ObserveLock(LOW), Put(LOW, b"new"), Delete(LOW), Lock(LOW, 100)),
        *(DeleteMany([LOW], shard.machine.revision), OpenSession(), Expire(TERM, [LOW]), Evict(TERM, [LOW])),
        SetNamespaces(replace(allocation, stamp=(1, allocation.stamp[1] + 1))),
    ]


def test_closed_shard_refuses_everything() -> None:
    """After `CloseShard`, also across a restart, nothing is read and nothing changes."""
    parent = with_two_keys()
    split(parent)
    before = parent.machine.state_hash
    assert {"WRONG_SHARD"} == {reason_of(parent.ask(request)) for request in requests_to(parent)}
    assert (0, 1) == parent.ask(PutMany([LOW, HIGH], [b"", b""])).refused
    assert before == parent.machine.state_hash


def test_filling_shard_refuses_everything() -> None:
    """A child with half of its records can be verified and restarted, and serves none of them."""
    child = new_child()
    child.ask(copy_commands(with_two_keys().machine, MIDDLE)[0])
    child.assert_verified()
    child.reload()
    assert {"UNAVAILABLE"} == {reason_of(child.ask(request)) for request in requests_to(child)}
    assert 1 == child.machine.record_count


def test_clients_cannot_send_the_commands() -> None:
    """Each of the four commands passes the check only as an internal one."""
    parent = with_two_keys()
    split(parent)
    opening = open_commands(parent.machine, 0)[FIRST_CHILD]
    for command in (copy_commands(parent.machine, MIDDLE)[0], close(parent), AbortSplit(FIRST_CHILD), opening):
        with pytest.raises(InvalidRequest):
            command.check(CEILINGS)


# --- Repeated and late commands ---------------------------------------------------------------------------------------


def test_copies_count_only_in_sequence_and_from_one_term() -> None:
    """The last copy may be repeated. An older one, a skipped one and one of another leader change nothing."""
    parent, child = with_two_keys(), new_child()
    first = copy_commands(parent.machine, MIDDLE)[0]
    parent.one(Put(LOW, b"new"))
    second = replace(copy_commands(parent.machine, MIDDLE)[0], number=2)
    assert "PRECONDITION_FAILED" == child.refused(second).reason
    assert all(child.ask(copy).succeeded for copy in (first, first, second))
    child.reload()
    before = child.machine.state_hash
    assert child.ask(replace(first, number=2)).succeeded
    for late in (first, replace(first, number=4), replace(first, number=3, term=Term(TERM + 1))):
        assert "PRECONDITION_FAILED" == child.refused(late).reason
    assert before == child.machine.state_hash


def test_copy_deletes_records_and_compares_the_checksum() -> None:
    """An empty record deletes a key that was copied before, and a wrong count or hash makes the result fail."""
    child, copy = new_child(), copy_commands(with_two_keys().machine, MIDDLE)[0]
    child.ask(copy)
    state_hash = child.machine.state_hash
    checksums = [
        split_copy_checksum(1, state_hash, 0),
        split_copy_checksum(2, state_hash, 0),
        split_copy_checksum(1, state_hash ^ 1, 0),
    ]
    assert [True, False, False] == [child.ask(replace(copy, checksum=each)).succeeded for each in checksums]
    assert child.ask(
        ImportRecords(TERM, 2, copy.revision, copy.record_keys, [b""], split_copy_checksum(0, 0, 0))
    ).succeeded
    child.assert_verified()


def test_damaged_copy_is_refused() -> None:
    """A record that fails its checksum is not stored, and the copy can be sent again."""
    child, copy = new_child(), copy_commands(with_two_keys().machine, MIDDLE)[0]
    damaged = bytes([copy.records[0][0] ^ 1]) + copy.records[0][1:]
    assert "INVALID_REQUEST" == child.refused(replace(copy, records=[damaged])).reason
    assert child.ask(copy).succeeded


def test_late_commands_do_not_change_an_open_child() -> None:
    """Neither a repeated `OpenShard` nor a late copy takes a child back to its parent's state."""
    parent = with_two_keys()
    lower, _ = split(parent)
    lower.one(Put(LOW, b"new"))
    lower.allocate(limited(keys_max=5))
    before = state_of(lower)
    assert lower.ask(open_commands(parent.machine, 9_000)[FIRST_CHILD]).succeeded
    assert "PRECONDITION_FAILED" == lower.refused(replace(copy_commands(parent.machine, MIDDLE)[0], number=2)).reason
    assert before == state_of(lower)


def test_close_counts_only_right_after_the_compared_index() -> None:
    """A write in an earlier entry, or earlier in the same one, keeps the shard open."""
    parent = with_two_keys()
    late = close(parent)
    parent.one(Put(LOW, b"new"))
    assert not parent.ask(late).succeeded
    assert not parent.ask(replace(close(parent), after=Index(parent.machine.applied_index + 1))).succeeded
    parent.run(Put(LOW, b"newer"), close(parent))
    assert parent.machine.is_open
    assert "WRONG_SHARD" == reason_of(parent.run(close(parent), Put(LOW, b"too late"))[1])


def test_log_accepts_either_close_or_abort() -> None:
    """An aborted split, and any earlier one, cannot close the shard. A closed shard cannot be aborted or closed anew."""
    parent = with_two_keys()
    assert all(parent.ask(AbortSplit(ShardId(split_id))).succeeded for split_id in (10, 10, 8))
    parent.reload()
    assert [False, False, True] == [parent.ask(close(parent, split_id)).succeeded for split_id in (8, 10, 12)]
    parent.reload()
    assert not parent.ask(AbortSplit(ShardId(12))).succeeded
    assert not parent.ask(close(parent, 14)).succeeded
    assert (ShardPhase.CLOSED, 12) == (parent.machine.ownership.phase, parent.machine.ownership.split)


def test_a_record_that_was_copied_ahead_of_the_pass_is_deleted_in_the_child() -> None:
    """A new record may be copied before the pass reaches it. If it is deleted then, the pass never meets it."""
    parent, tracker = LeasingShard(), SplitCopyTracker()
    parent.machine.table.split_copy_tracker = tracker
    batch = SplitCopyBatch(parent.machine.table, tracker, MIDDLE)
    for operation in (Put(LOW, b"new"), Delete(LOW)):
        parent.run(operation)
        batch.add_changed(1 << 20)
    assert [True, False] == [bool(record) for record in batch.parts[0].records]
