"""A shard applies a write with an idempotency key once, and remembers the key for its whole TTL."""

from random import Random
from typing import Any

import pytest

from raftcache.errors import Corruption
from raftcache.model.ids import Slot
from raftcache.statemachine.codec import PutRun, decode_batch, encode_batch
from raftcache.statemachine.idempotency.budget import IdempotencyBudget
from raftcache.statemachine.idempotency.records import IdempotencyToken
from raftcache.statemachine.idempotency.table import PUT_BYTES
from raftcache.statemachine.indexes.split_copy_tracker import SplitCopyTracker
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import TABLE_HASHES, TABLE_META
from raftcache.statemachine.operations import (
    Command,
    Delete,
    ImportRecords,
    Increment,
    Lock,
    Operation,
    Put,
    Scan,
    Transaction,
)
from raftcache.statemachine.operations.internal.split import split_copy_checksum
from raftcache.statemachine.scrub import LiveStateCheck
from raftcache.statemachine.split import SplitCopyBatch
from raftcache.statemachine.tables.meta import ShardPhase
from raftcache.statemachine.tables.namespaces import Namespace, QuotaShare
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.statemachine.verification import require_intact, verify, verify_without_keys
from tests.framework.statemachine.shard import TERM, Shard, commands_in, slot_for, token
from tests.framework.statemachine.split import apply_command, copy_commands, split_machine

TTL_MS = 300_000
INCREMENT = Increment(b"n")


def write(shard: Shard, key: IdempotencyToken, operation: Operation = INCREMENT, *, at_ms: int = 0) -> Any:
    (result,) = shard.apply(encode_batch([Command(operation, slot_for(operation), None, key)], proposed_ms=at_ms))
    return result


def write_run(shard: Shard, keys: list[bytes], tokens: list[IdempotencyToken]) -> list[Any]:
    return shard.apply(encode_batch([PutRun(keys, [b"v"] * len(keys), None, tokens=tokens)], proposed_ms=0))


def test_tokens_survive_the_log() -> None:
    """Plain puts have their own encoding, and a token belongs to one command only."""
    commands = [Command(each, Slot(1), None, key) for each in (Put(b"k", b""), INCREMENT) for key in (token(1), None)]
    assert commands == decode_batch(encode_batch(commands, proposed_ms=0))[1]


def test_a_retry_gets_the_first_result_and_the_key_stays_hidden() -> None:
    """The key takes no revision, and is neither counted nor scanned."""
    shard = Shard()
    assert [1, 2, 1, 2] == [write(shard, token(key)).value for key in (1, 2, 1, 2)]
    assert (2, 1, 1) == (shard.machine.revision, shard.machine.record_count, shard.scan(Scan(b"")).count)


def test_a_key_belongs_to_one_request_of_one_user() -> None:
    """Another request is refused even in another slot, and another user has keys of its own."""
    shard = Shard()
    write(shard, token(1))
    assert "IDEMPOTENCY_KEY_REUSED" == write(shard, token(1, request=1), Put(b"other", b"")).reason
    assert (None, 2, 1) == (shard.get(b"other"), write(shard, token(1, user=5)).value, write(shard, token(1)).value)


def test_a_refusal_is_final() -> None:
    """A late attempt is not applied after the client was told that the write failed."""
    shard = Shard()
    shard.one(Put(b"n", b"text"))
    first = write(shard, token(1))
    shard.one(Delete(b"n"))
    assert (first.reason, None) == (write(shard, token(1)).reason, shard.get(b"n"))


def test_refusals_that_send_a_write_elsewhere_are_not_stored() -> None:
    """The same key succeeds once its namespace has arrived, or has been replaced."""
    shard = Shard()
    assert "UNAVAILABLE" == write(shard, token(1), Increment(b"n", namespace=16)).reason
    shard.allocate(QuotaShare(Namespace(17, "ours")))
    assert "NAMESPACE_CHANGED" == write(shard, token(1), Increment(b"n", namespace=16)).reason
    assert 1 == write(shard, token(1), Increment(b"n", namespace=17)).value


def test_a_write_waits_for_the_previous_one_of_its_batch() -> None:
    """It is refused until that one is applied. The same key of another user does not count."""
    shard = Shard()
    assert "OVERLOADED" == write(shard, token(2, previous=1)).reason
    assert [1, 2] == [write(shard, key).value for key in (token(1), token(2, previous=1))]
    assert "OVERLOADED" == write(shard, token(2, user=5, previous=1)).reason
    assert [3, 4] == [write(shard, key).value for key in (token(1, user=5), token(2, user=5, previous=1))]


def test_a_result_too_large_to_keep_is_not_produced_again() -> None:
    """The retry learns that it has no result, and writes nothing."""
    shard, key, swap = Shard(), token(1, batch_bytes_max=100), Put(b"k", b"new", return_previous=True)
    shard.one(Put(b"k", bytes(200)))
    assert bytes(200) == write(shard, key, swap).previous.value
    assert ("RESULT_DROPPED", 2) == (write(shard, key, swap).reason, shard.machine.revision)


def test_a_full_table_refuses_new_keys_and_leaves_room_for_other_users() -> None:
    """It forgets nothing, also after a restart, and takes new keys once old ones have expired."""
    shard, keys = Shard(), [token(key, idempotency_bytes_max=2000) for key in range(1, 41)]
    first = [write(shard, key) for key in keys]
    assert "OVERLOADED" == first[-1].reason
    assert 1000 <= shard.machine.table.idempotency.index.used_bytes < 1050
    shard.reload()
    assert first == [write(shard, key, at_ms=TTL_MS - 1) for key in keys]
    applied = sum(hasattr(result, "value") for result in first)
    assert applied + 1 == write(shard, token(1, user=5, idempotency_bytes_max=2000)).value
    assert applied + 2 == write(shard, keys[-1], at_ms=TTL_MS * 11 // 10).value


@pytest.mark.slow
def test_keys_last_for_their_ttl_whenever_a_replica_restarts() -> None:
    """Two replicas get random keys with different TTLs. One restarts often, and both store the same records.

    The guarantee that a retry is applied once depends on these idempotency keys.
    """
    random, shard, restarting, now_ms = Random(1), Shard(), Shard(), 1000
    applied: dict[int, tuple[int, int, int]] = {}
    for step in range(1200):
        now_ms += random.choice([0] * 60 + [1, 5, 40, 400])
        key, ttl_ms = random.randrange(1, 400), random.choice([1000, 2000])
        value, same = [
            write(each, token(key, idempotency_ttl_ms=ttl_ms), at_ms=now_ms).value for each in (shard, restarting)
        ]
        assert value == same
        first_value, since_ms, first_ttl_ms = applied.get(key, (0, 0, 0))
        if value == first_value:
            assert now_ms < since_ms + 2100
        else:
            assert now_ms >= since_ms + first_ttl_ms
            applied[key] = value, now_ms, ttl_ms
        if step % 170 == 0:
            restarting.reload()
    assert len(applied) < int(shard.value(b"n")) < 1000
    assert list(shard.records.scan(b"", None)) == list(restarting.records.scan(b"", None))
    shard.run(at_ms=now_ms + 2100)
    index = shard.machine.table.idempotency.index
    assert ([], 0, {}, 0) == (list(shard.records.scan(b"W", None)), index.used_bytes, index.bytes_by_user, index.hash)


@pytest.mark.slow
@pytest.mark.parametrize("bytes_max", [40_000, 1 << 20])
def test_a_run_of_puts_has_the_effect_of_single_ones(bytes_max: int) -> None:
    """The runs have two users, and some have a retry or a duplicate, or fill the table."""
    merged, single = Shard(), Shard()
    for keys in (range(1, 250), [250, 3], [251, 251], range(300, 900), [900, 901]):
        tokens = [token(key, user=key % 5 // 4, request=key, idempotency_bytes_max=bytes_max) for key in keys]
        run = PutRun([b"%d" % key for key in keys], [b"v"] * len(keys), None, 50, 0, tokens)
        data = encode_batch([run], proposed_ms=0)
        assert tokens == [command.idempotency for command in commands_in(data)]
        assert len(merged.apply(data)) == 1 or keys[0] > 1
        single.apply(encode_batch(run.commands(), proposed_ms=0))
        assert list(single.records.scan(b"", None)) == list(merged.records.scan(b"", None))
        one, other = [each.machine.table.idempotency.index for each in (single, merged)]
        assert (one.bytes_by_user, PUT_BYTES * single.machine.revision) == (other.bytes_by_user, other.used_bytes)


def test_each_user_takes_half_of_the_free_space() -> None:
    """A run gets no more, even if it would fit into the table, or begins with another user."""
    shard = Shard()
    for step, users in enumerate([[1] * 20, [2, 1], [2] * 20, [3] * 20]):
        tokens = [
            token(20 * step + at, user=user, idempotency_bytes_max=32 * PUT_BYTES) for at, user in enumerate(users)
        ]
        write_run(shard, [b"k"] * len(tokens), tokens)
    assert {
        1: 16 * PUT_BYTES,
        2: 8 * PUT_BYTES,
        3: 4 * PUT_BYTES,
    } == shard.machine.table.idempotency.index.bytes_by_user


def test_a_run_writes_only_the_slots_of_its_shard() -> None:
    """A put for another slot is sent on."""
    shard = Shard(ranges=((Slot(0), Slot(8192)),))
    results = write_run(shard, [b"{bar}", b"{foo}"], [token(1), token(2)])
    assert (1, "WRONG_SHARD") == (shard.machine.revision, results[-1].reason)


@pytest.mark.slow
def test_the_index_finds_every_key_and_stops_growing() -> None:
    """Its hash tables are rebuilt many times while keys come and expire."""
    table, first = Shard().machine.table.idempotency, token(0, idempotency_ttl_ms=100)
    for step in range(12):
        tokens = [key.to_bytes(14) + first[14:] for key in range(step * 2000, step * 2000 + 2000)]
        table.store_results(tokens, [b""] * len(tokens), step * 200)
        table.remove_expired(step * 200)
        assert all(table.index.candidates(each[:14]) for each in tokens)
    assert sum(partition.count for partition in table.index._partitions) < 12_000


def test_the_verification_indexes_the_keys() -> None:
    """A state machine that starts from those indexes knows the keys of all segments."""
    shard, indexes = Shard(), StateIndexes()
    first = [write(shard, token(key), Put(b"k", bytes(2500), return_previous=True)) for key in range(1, 50)]
    require_intact(shard.records, indexes.add, builds_indexes=True)
    shard.machine = StateMachine(shard.records, shard.limits, indexes)
    assert first == [write(shard, token(key)) for key in range(1, 50)]


def test_a_start_that_reads_no_keys_still_recognizes_a_retry() -> None:
    """The segments are indexed by the check that precedes such a start."""
    shard, indexes = Shard(), StateIndexes()
    shard.machine.table.records.tree.convert_some()
    write(shard, token(1))
    verify_without_keys(shard.records, indexes.add)
    shard.machine = StateMachine(shard.records, shard.limits, indexes)
    assert [1, 2] == [write(shard, token(key)).value for key in (1, 2)]


@pytest.mark.parametrize("damage", ["flipped", "outdated", "missing"])
def test_a_damaged_segment_stops_the_replica(damage: str) -> None:
    """The verification, a start, the scrub, a split and a retry all notice it."""
    shard = Shard()
    write(shard, token(1))
    ((key, outdated),) = shard.records.scan(b"W", None)
    write(shard, token(2))
    records = shard.records
    LiveStateCheck(shard.machine.table).step()
    current = records.get(key)
    records.delete(key)
    if damage != "missing":
        records.put(key, outdated if damage == "outdated" else current[:30] + b"?" + current[31:])
    assert not verify(records).ok
    with pytest.raises(Corruption):
        StateMachine(records, shard.limits)
    with pytest.raises(Corruption):
        LiveStateCheck(shard.machine.table).step()
    with pytest.raises(Corruption):
        copy_commands(shard.machine, 8192)
    with pytest.raises(Corruption):
        write(shard, token(2))


def test_replicas_with_different_keys_have_different_hashes() -> None:
    """So the comparison of replicas covers the keys."""
    one, other = Shard(), Shard()
    write(one, token(1))
    write(other, token(2))
    assert one.machine.table_hashes() != other.machine.table_hashes()


def test_a_write_back_requests_the_metadata_but_no_old_segment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading segments that it does not write would delay it, and evict other pages."""
    shard, tables = Shard(), set()
    write(shard, token(1), Put(b"k", b""))
    stored = shard.records
    monkeypatch.setattr(stored, "is_cold", lambda: True)
    monkeypatch.setattr(
        stored, "request_range", lambda lo, hi, *_: tables.update(k[:1] for k, _ in stored.scan(lo, hi)) or True
    )
    shard.reload()
    shard.machine.write_back.begin_storing()
    shard.machine.write_back.request_pages(1)
    assert {TABLE_HASHES, TABLE_META} == tables


def test_a_budget_follows_the_tables_that_it_tracks() -> None:
    """It counts their earlier and later keys, until those expire or their table is gone."""
    one, other, budget = Shard(), Shard(), IdempotencyBudget()
    write(one, token(1, user=1), put := Put(b"k", b""))
    budget.track({each.machine.table.idempotency.index for each in (one, other)})
    write(other, token(1, user=1), put)
    assert {1: 2 * PUT_BYTES} == budget.bytes_by_user
    budget.track({one.machine.table.idempotency.index})
    for shard in (one, other):
        write(shard, token(2, user=2), put, at_ms=2 * TTL_MS)
    assert (PUT_BYTES, {2: PUT_BYTES}) == (budget.used_bytes, budget.bytes_by_user)


def test_both_children_of_a_split_know_the_keys() -> None:
    """The closed parent sends a retry on to them."""
    parent, writes = Shard(), [(token(1), Increment(b"{bar}")), (token(2), Increment(b"{foo}"))]
    first = [write(parent, *each, at_ms=1000) for each in writes]
    lower, upper = [Shard(shard=shard, ranges=(), phase=ShardPhase.FILLING) for shard in (8, 9)]
    split_machine(parent.machine, (lower.machine, upper.machine), 8192)
    upper.reload()
    assert "WRONG_SHARD" == write(parent, *writes[0]).reason == write(lower, token(3), writes[1][1]).reason
    assert first == [write(lower, *writes[0], at_ms=TTL_MS), write(upper, *writes[1], at_ms=TTL_MS)]
    assert 2 == write(lower, token(3), writes[0][1]).value


@pytest.mark.parametrize(
    "operation",
    [
        None,
        Increment(b"n", namespace=16),
        Transaction((), (Put(b"k", b"", namespace=16),), (), 16),
        Lock(b"l", 5000, namespace=16),
    ],
)
def test_a_namespace_knows_until_when_its_writes_may_be_retried(operation: Operation | None) -> None:
    """That outlasts a key with a shorter TTL, a split and a restart. None stands for a run of puts."""
    parent = Shard()
    parent.allocate(QuotaShare(Namespace(16, "ours")), QuotaShare(Namespace(17, "other")))
    if operation is None:
        run = PutRun([b"a", b"b"], [b"", b""], None, 0, 16, [token(1), token(2)])
        parent.apply(encode_batch([run], proposed_ms=1000))
    else:
        write(parent, token(1), operation, at_ms=1000)
    write(parent, token(3, idempotency_ttl_ms=100), Put(b"z", b"", namespace=16))
    children = [Shard(shard=shard, ranges=(), phase=ShardPhase.FILLING) for shard in (8, 9)]
    split_machine(parent.machine, (children[0].machine, children[1].machine), 8192)
    for child in children:
        child.reload()
        assert [1000 + TTL_MS, 0] == [child.machine.namespaces.stats[each].retryable_until_ms for each in (16, 17)]


def test_a_filling_child_has_exactly_the_segments_that_it_was_sent() -> None:
    """It takes them in any order and lets none expire. Its checksum matches only when it has all of them."""
    parent, child = Shard(), Shard(shard=8, ranges=(), phase=ShardPhase.FILLING)
    for key in (1, 2):
        write(parent, token(key), at_ms=key * TTL_MS // 2)
    older, newer = parent.records.scan(b"W", None)
    checksum = split_copy_checksum(0, 0, parent.machine.table.idempotency.index.hash)
    unknown_removed, matches = (b"W" + bytes(8), b""), []
    for number, (key, record) in enumerate([newer, unknown_removed, older], 1):
        matches.append(
            apply_command(child.machine, ImportRecords(TERM, number, 0, [key], [record], checksum)).succeeded
        )
        child.run(at_ms=3 * TTL_MS)
    assert [False, False, True] == matches
    assert [older[0], newer[0]] == child.machine.table.idempotency.index.order


def test_a_split_copies_a_segment_again_when_it_grows_or_expires() -> None:
    """Otherwise the children would never match their parent."""
    parent, tracker = Shard(), SplitCopyTracker()
    write(parent, token(1))
    table = parent.machine.table
    table.split_copy_tracker, (segment,) = tracker, table.idempotency.index.order
    while not tracker.has_passed_all:
        SplitCopyBatch(table, tracker, Slot(8192)).add_next(1 << 20)
    for at_ms in (0, 2 * TTL_MS):
        write(parent, token(2), at_ms=at_ms)
        batch = SplitCopyBatch(table, tracker, Slot(8192))
        batch.add_changed(1 << 20)
        assert all(segment in part.record_keys for part in batch.parts)
