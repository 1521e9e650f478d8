"""A state that is stored in the middle of an entry continues to the same result as one that never stopped."""

from collections.abc import Iterator

import pytest

from raftcache.model.ids import NO_USER, Index
from raftcache.statemachine.codec import PutRun, encode_batch, encode_operation
from raftcache.statemachine.collections.collection import new_collection
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.idempotency.records import SEGMENT_BYTES, make_token
from raftcache.statemachine.idempotency.table import EXPIRED_PER_ENTRY
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import PINNED, pinned_slot, slot_of
from raftcache.statemachine.operations import (
    Command,
    CommitPart,
    Delete,
    Failure,
    Increment,
    OptimisticCommit,
    Put,
    PutCollection,
    PutMany,
    SessionStamp,
    Touch,
)
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE
from raftcache.statemachine.stepped_commit import STEP_VALUE_BYTES
from raftcache.statemachine.tables.keys import NO_PAUSE
from raftcache.statemachine.tables.meta import STATE_KEY, AppliedState
from raftcache.statemachine.tables.namespaces import Namespace, QuotaShare
from raftcache.statemachine.verification import require_intact
from tests.framework.fakes.records import MemoryRecords
from tests.framework.statemachine.collections import StoredCollection, commit_of
from tests.framework.statemachine.shard import TERM, Shard

DATABASE = PINNED | FIRST_NAMED_NAMESPACE
SLOT = pinned_slot(DATABASE)
SMALL = [b"small %03d" % number for number in range(2 * LOOKUPS_AT_ONCE)]
LARGE = [b"large %d" % number for number in range(3)]
COMMIT_ID, HASH_ID = b"commit".ljust(16), b"hash".ljust(16)


def before_entry() -> tuple[Shard, bytes]:
    """Returns a shard and its next entry, in which a commit of four parts lies between other commands.

    The commit renames a hash: the first part stores it under its new key, and the last part deletes the old one. One
    step has such large values that it is divided.
    """
    shard = Shard()
    shard.allocate(QuotaShare(Namespace(DATABASE, "database")))
    shard.one(PutMany(SMALL, [b"old"] * len(SMALL), namespace=DATABASE))
    shard.one(PutMany(LARGE, [bytes(STEP_VALUE_BYTES * 2 // 5)] * len(LARGE), namespace=DATABASE))
    collection = new_collection(ValueType.HASH, HASH_ID, StoredCollection(ValueType.HASH, 256), 256)
    for field in range(20):
        FieldMap(collection).put(b"%d" % field, bytes(50))
    assert shard.one(commit_of(b"hash", collection, DATABASE)).succeeded
    parts = [
        [PutCollection(b"renamed", shard.machine.table.get(b"hash", DATABASE).root, [], namespace=DATABASE)],
        [Put(key, b"new", namespace=DATABASE) for key in SMALL],
        [Touch(key, 5000, namespace=DATABASE) for key in LARGE],
    ]
    for number, changes in enumerate(parts):
        part = OptimisticCommit(SLOT, [], changes, [], DATABASE)
        shard.one(CommitPart(SLOT, COMMIT_ID, number, encode_operation(part)))
    first, second, third = shard.open(), shard.open(), shard.open()
    replies = [(SessionStamp(first, 1, 1), b"one"), (SessionStamp(second, 1, 1), b"two")]
    last = [Delete(b"hash", namespace=DATABASE)]
    commit = OptimisticCommit(SLOT, [], last, replies, DATABASE, commit_id=COMMIT_ID, part_count=len(parts))
    run = PutRun(SMALL[:3], [b"run"] * 3, SessionStamp(third, 1, 1), namespace=DATABASE)
    partly_retried = PutRun(SMALL[:6], [b"run"] * 6, SessionStamp(third, 1, 1), namespace=DATABASE)
    count = Increment(b"counter", 1, namespace=DATABASE)
    small_commit = OptimisticCommit(SLOT, [], [count], [], DATABASE)
    commands = [Command(count, SLOT), run, partly_retried, Command(commit, SLOT), Command(small_commit, SLOT)]
    return shard, encode_batch([*commands, Command(count, SLOT, SessionStamp(third, 7, 1))], proposed_ms=70)


def stored_copies(shard: Shard, entry: bytes) -> Iterator[MemoryRecords]:
    """Applies `entry`, and yields a copy of the stored state wherever it can be flushed."""
    machine = shard.machine
    machine.apply(Index(machine.applied_index + 1), TERM, entry, 1)
    while machine.is_paused:
        if machine.can_flush:
            yield MemoryRecords(contents(shard.records))
        machine.resume(1)


def contents(records: MemoryRecords) -> dict[bytes, bytes]:
    return dict(records.scan(b"", None))


@pytest.mark.interpreted
def test_every_stored_state_continues_to_the_same_records() -> None:
    """That includes sessions, revisions and garbage. The state machine that was flushed gets there too."""
    straight, entry = before_entry()
    assert not any(isinstance(result, Failure) for result in straight.apply(entry))
    expected, flushed, steps = contents(straight.records), before_entry()[0], set()
    for records in stored_copies(flushed, entry):
        require_intact(records)
        steps.add(AppliedState.load(records).entry_progress.commit_step)
        loaded = StateMachine(records, flushed.limits)
        assert (True, flushed.machine.mid_command) == (loaded.mid_entry, loaded.mid_command)
        assert loaded.mid_command == loaded.may_be_half_written(HASH_ID)
        loaded.flush()
        loaded = StateMachine(records, flushed.limits)
        loaded.apply(Index(loaded.applied_index + 1), TERM, entry)
        loaded.flush()
        assert (False, False, True) == (loaded.mid_entry, loaded.mid_command, expected == contents(records))
    assert {None, (0, 0, 0), (1, 1, 0), (2, 0, 1), (2, 0, 2), (3, 0, 0)} <= steps
    assert [] == [key for key, record in contents(flushed.records).items() if expected.get(key) != record]


def test_a_continued_entry_removes_no_further_idempotency_keys() -> None:
    """Each entry removes a limited number of expired segments, so doing that twice would make the replicas differ."""
    shard, slot = Shard(), slot_of(b"k")
    put = Put(b"k", bytes(SEGMENT_BYTES), return_previous=True)  # Its result fills a segment.
    for number in range(EXPIRED_PER_ENTRY + 5):
        token = make_token(NO_USER, b"%d" % number, b"", shard.limits)
        shard.apply(encode_batch([Command(put, slot, None, token)], proposed_ms=number))
    entry = encode_batch([Command(put, slot)] * 2, proposed_ms=2 * shard.limits.idempotency_ttl_ms)
    (records,) = stored_copies(shard, entry)
    loaded = StateMachine(records, shard.limits)
    loaded.apply(Index(loaded.applied_index + 1), TERM, entry)
    assert shard.machine.table.idempotency.index.order == loaded.table.idempotency.index.order != []


@pytest.mark.interpreted
def test_an_entry_pauses_at_the_requested_flush_point() -> None:
    """The stored state says how far the entry has come."""
    shard, entry = before_entry()
    machine = shard.machine
    machine.request_flush_point(1)
    assert not machine.is_at_flush_point
    machine.apply(Index(machine.applied_index + 1), TERM, entry, NO_PAUSE)
    assert (True, True) == (machine.is_at_flush_point, machine.mid_entry)
    assert b"entry_progress" in shard.records.get(STATE_KEY)
