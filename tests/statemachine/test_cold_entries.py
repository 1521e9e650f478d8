"""An entry whose pages are not cached has the same effect as on a replica whose pages are."""

from dataclasses import replace

import pytest

from raftcache.errors import NotCached
from raftcache.model.ids import Index
from raftcache.statemachine.codec import encode_batch, encode_operation
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE, PROBED_RECORD_BYTES
from raftcache.statemachine.model.records import RecordAccess
from raftcache.statemachine.model.slots import PINNED, pinned_slot
from raftcache.statemachine.operations import (
    Append,
    Command,
    CommitPart,
    Delete,
    Get,
    Operation,
    OptimisticCommit,
    Put,
    PutMany,
)
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE
from raftcache.statemachine.tables.namespaces import Namespace, QuotaShare
from tests.framework.fakes.records import MemoryRecords
from tests.framework.statemachine.shard import TERM, Shard, slot_for

KEYS = [b"%03d" % number for number in range(2 * LOOKUPS_AT_ONCE + 1)]
DATABASE = PINNED | FIRST_NAMED_NAMESPACE
STEP_BYTES = 1 << 40
"""A step with so much work ends only to wait for pages."""


class ColdRecords(MemoryRecords):
    """Records that are cached from their second request on. With `forgets`, they are cached only at every second one."""

    def __init__(self, *, forgets: bool = False) -> None:
        super().__init__()
        self.forgets = forgets
        self.requested: set[bytes] = set()

    def is_cold(self) -> bool:
        return True

    def request(self, key: bytes, access: RecordAccess) -> bool:
        is_cached = key in self.requested
        self.requested.add(key)
        if is_cached and self.forgets:
            self.requested.remove(key)
        return is_cached


def filled(records: MemoryRecords) -> Shard:
    shard = Shard(records=records)
    shard.allocate(QuotaShare(Namespace(DATABASE, "database")))
    shard.run(PutMany(KEYS, KEYS, namespace=DATABASE))
    shard.reload()
    return shard


def entry_of(*operations: Operation) -> bytes:
    return encode_batch([Command(each, slot_for(each)) for each in operations], proposed_ms=0)


def test_waits_change_neither_results_nor_state() -> None:
    """An invalid command is refused as ever, and a caller that allows no pause gets none."""
    warm, unpaused, cold = filled(MemoryRecords()), filled(ColdRecords()), filled(ColdRecords()).machine
    entry = entry_of(
        Append(KEYS[0], b"!", namespace=DATABASE),
        Put(b"key", b"invalid", ttl_ms=1 << 62),
        Delete(KEYS[1], namespace=DATABASE),
        PutMany(KEYS[1:], KEYS[:-1], namespace=DATABASE),
    )
    results = cold.apply(Index(cold.applied_index + 1), TERM, entry, STEP_BYTES)
    assert cold.waits_for_pages
    for _ in range(20):
        results += cold.resume(STEP_BYTES) if cold.mid_entry else []
    assert warm.apply(entry) == unpaused.apply(entry) == results
    assert warm.machine.state_hash == unpaused.machine.state_hash == cold.state_hash


def test_reads_are_held_back_while_half_of_a_delete_waits_for_pages() -> None:
    """A DEL of many keys appears atomic, although their pages have left the cache since its first pass."""
    machine = filled(ColdRecords(forgets=True)).machine
    deletes = OptimisticCommit(
        pinned_slot(DATABASE), [], [Delete(key, namespace=DATABASE) for key in KEYS], [], DATABASE
    )
    part = CommitPart(deletes.slot, deletes.commit_id, 0, encode_operation(deletes))
    entry, before = entry_of(part, replace(deletes, changes=[], part_count=1)), machine.key_count
    machine.apply(Index(machine.applied_index + 1), TERM, entry, STEP_BYTES)
    held_back = set()
    while machine.mid_entry:
        if 0 < before - machine.key_count < len(KEYS):
            held_back.add(machine.mid_command)
        machine.resume(STEP_BYTES)
    assert ({True}, len(KEYS)) == (held_back, before - machine.key_count)


def test_malformed_entry_is_not_reported_ahead_of_its_turn() -> None:
    """The entries before it are applied first, as on every other replica."""
    machine, entry = filled(ColdRecords()).machine, entry_of(Delete(KEYS[0], namespace=DATABASE))
    assert (1, 0) == (machine.request_entry(entry, 9), machine.request_entry(entry[:-1], 9))


@pytest.mark.parametrize("restarts", [False, True])
def test_large_value_is_requested_although_nothing_has_missed(*, restarts: bool) -> None:
    """Page faults would read it one page at a time, which for 16 MiB outlasts an election timeout."""
    records = ColdRecords()
    records.is_cold = lambda: False
    shard = Shard(records=records)
    shard.run(Put(b"small", b"v"))
    shard.run(Put(b"large", bytes(PROBED_RECORD_BYTES)))
    shard.machine.flush()
    if restarts:
        shard.reload()
    shard.machine.read(Get(b"small"), slot_for(Get(b"small")), nonblocking=True)
    with pytest.raises(NotCached):
        shard.machine.read(Get(b"large"), slot_for(Get(b"large")), nonblocking=True)
    records.requested.clear()
    shard.run(Delete(b"large"))
    assert records.requested
