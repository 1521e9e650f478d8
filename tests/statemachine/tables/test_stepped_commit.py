"""A commit in parts has the effect of the same commit in one entry, or none at all."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.model.ids import Index
from raftcache.statemachine.codec import encode_batch, encode_operation
from raftcache.statemachine.model.collection_records import GARBAGE
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.lease_records import LEASES
from raftcache.statemachine.model.limits import COMMAND_VALUE_BYTES_CEILING
from raftcache.statemachine.model.slots import PINNED, pinned_slot
from raftcache.statemachine.operations import (
    CollectGarbage,
    Command,
    CommitPart,
    Delete,
    Failure,
    GrantLease,
    Increment,
    OptimisticCommit,
    Put,
    PutMany,
    Scan,
    SessionStamp,
    Touch,
)
from raftcache.statemachine.operations.optimistic_commit import version_tag_of
from raftcache.statemachine.tables.namespaces import Namespace, QuotaShare
from tests.framework.statemachine.shard import TERM, Shard

DATABASE = PINNED | FIRST_NAMED_NAMESPACE
SLOT = pinned_slot(DATABASE)
KEYS = [b"%d" % number for number in range(8)]
ID = b"id".ljust(16)
DELETE_ALL = OptimisticCommit(SLOT, [], [Delete(key, namespace=DATABASE) for key in KEYS], [], DATABASE)


def filled(value: bytes = b"old") -> Shard:
    shard = Shard()
    shard.allocate(QuotaShare(Namespace(DATABASE, "database")))
    for key in KEYS[:5]:
        shard.run(PutMany([key], [value], namespace=DATABASE))
    return shard


def log_parts(shard: Shard, commit: OptimisticCommit, records_max: int = 1) -> OptimisticCommit:
    """Logs all records of `commit` in parts, and returns the commit that refers to them."""
    parts = list(commit.divide(records_max))
    for number, part in enumerate(parts):
        assert shard.one(CommitPart(SLOT, ID, number, encode_operation(part))).succeeded
    return replace(commit, seen=[], changes=[], pages=[], commit_id=ID, part_count=len(parts))


def contents(shard: Shard) -> list[tuple[bytes, bytes, int]]:
    scan = Scan(b"", None, namespace=DATABASE)
    return [(each.key, each.value, each.ttl_ms) for each in shard.scan(scan).entries]


@pytest.mark.slow
@given(
    st.lists(st.sampled_from([Delete(b""), Put(b"", b"new"), Touch(b"", 5000)]), max_size=len(KEYS)),
    st.sets(st.sampled_from(KEYS)),
    st.none() | st.sampled_from(KEYS),
    st.integers(1, 3),
)
def test_parts_change_nothing_but_the_revisions(
    kinds: list[Put], read: set[bytes], overwritten: bytes | None, records_max: int
) -> None:
    """Another write may come between the parts and the commit, and so may a restart."""
    whole, parted = filled(), filled()
    seen = [(key, version_tag_of(whole.get(key, DATABASE))) for key in sorted(read)]
    changes = [replace(kind, key=key, namespace=DATABASE) for kind, key in zip(kinds, KEYS, strict=False)]
    commit = OptimisticCommit(SLOT, seen, changes, [], DATABASE)
    last = log_parts(parted, commit, records_max)
    for shard in (whole, parted) if overwritten else ():
        shard.one(Put(overwritten, b"other", namespace=DATABASE))
    parted.reload()
    assert (overwritten not in read,) * 2 == (whole.one(commit).succeeded, parted.one(last).succeeded)
    assert contents(whole) == contents(parted)


@pytest.mark.parametrize("creates", [False, True])
def test_the_key_set_is_compared_with_that_before_the_commit(creates: bool) -> None:
    """The commit has read no key. Another write's new key is a conflict, and its own deletes are none."""
    shard = filled()
    last = log_parts(shard, replace(DELETE_ALL, key_set=shard.machine.namespaces.key_set_tag_of(DATABASE)))
    shard.one(Put(KEYS[5 if creates else 0], b"other", namespace=DATABASE))
    assert ((False, 6) if creates else (True, 0)) == (shard.one(last).succeeded, len(contents(shard)))


def test_a_quota_of_keys_counts_all_parts_together() -> None:
    """Each of the three new keys alone would fit."""
    shard = filled()
    shard.allocate(QuotaShare(Namespace(DATABASE, "database", keys_max=7), keys_max=7))
    puts = replace(DELETE_ALL, changes=[Put(key, b"", namespace=DATABASE) for key in KEYS])
    assert ("QUOTA_EXCEEDED", 5) == (shard.one(log_parts(shard, puts)).reason, len(contents(shard)))


def test_a_commit_whose_parts_were_collected_can_be_repeated() -> None:
    """The failure is not kept as the reply to its stamp."""
    shard = filled()
    last = replace(log_parts(shard, DELETE_ALL), replies=[(SessionStamp(shard.open(), 1, 1), b"done")])
    shard.one(CollectGarbage(TERM, shard.machine.first_keys(GARBAGE, 9), 1))
    assert ("UNAVAILABLE", 5) == (shard.one(last).reason, len(contents(shard)))
    log_parts(shard, DELETE_ALL)
    assert (None, b"done", []) == (shard.one(last).cached_reply, shard.one(last).cached_reply, contents(shard))


@pytest.mark.parametrize(
    "data",
    [
        b"nonsense",
        encode_operation(Put(b"k", b"v")),
        encode_operation(replace(DELETE_ALL, namespace=0)),
        encode_operation(replace(DELETE_ALL, changes=[], pages=[(ID, 99, b"no splices")])),
        encode_operation(replace(DELETE_ALL, changes=[Put(b"k", b"v")])),
        encode_operation(replace(DELETE_ALL, changes=[Put(b"k", b"v", lease=1, namespace=DATABASE)])),
        encode_operation(replace(DELETE_ALL, changes=[Increment(KEYS[0], 1, namespace=DATABASE)])),
    ],
    ids=["malformed", "no commit", "other namespace", "bad splices", "foreign key", "no lease", "no number"],
)
def test_an_invalid_last_part_refuses_all(data: bytes) -> None:
    """The replica goes on."""
    shard = filled()
    last = log_parts(shard, DELETE_ALL)
    shard.one(CommitPart(SLOT, ID, last.part_count, data))
    result = shard.one(replace(last, part_count=last.part_count + 1))
    assert (True, 5) == (isinstance(result, Failure), len(contents(shard)))


@pytest.mark.slow
def test_a_short_commit_of_large_values_is_applied_in_steps() -> None:
    """Its log entry has a hundred bytes, and the values that it deletes exceed what one step may read."""
    machine = filled(bytes(COMMAND_VALUE_BYTES_CEILING // 4)).machine
    entry = encode_batch([Command(DELETE_ALL, SLOT)], proposed_ms=0)
    results, counts = machine.apply(Index(machine.applied_index + 1), TERM, entry, 1), set()
    while machine.mid_entry:
        counts.add((machine.key_count, machine.mid_command))
        results += machine.resume(1)
    assert ([True], 0) == ([each.succeeded for each in results], machine.key_count)
    assert {(5, True), (4, True), (3, True), (2, True), (1, True), (0, True)} == counts


def test_each_step_ends_the_expired_leases_that_it_meets() -> None:
    """Otherwise one step would end them all after the commit."""
    shard = filled()
    for key in KEYS[:3]:
        lease = shard.one(GrantLease(key, 10, namespace=DATABASE)).lease
        assert shard.one(Put(key, b"", lease=lease, namespace=DATABASE)).succeeded
    last = log_parts(shard, replace(DELETE_ALL, changes=[Put(key, b"", namespace=DATABASE) for key in KEYS]))
    machine, counts = shard.machine, set()
    machine.apply(Index(machine.applied_index + 1), TERM, encode_batch([Command(last, SLOT)], proposed_ms=99), 1)
    while machine.mid_entry:
        counts.add(machine.keys_in(LEASES))
        machine.resume(1)
    assert {3, 2, 1, 0} == counts
