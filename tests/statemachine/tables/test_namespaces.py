"""Namespaces in the state machine of one shard."""

import random
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raftcache.statemachine.codec import decode_operation, encode_batch, encode_operation
from raftcache.statemachine.model.footprint import footprint
from raftcache.statemachine.model.result_codec import decode_result, encode_result
from raftcache.statemachine.model.slots import PINNED, SHARD_WIDE, slot_in, slot_of
from raftcache.statemachine.operations import (
    Append,
    Command,
    CountKeys,
    Delete,
    DeleteMany,
    Failure,
    Get,
    Increment,
    Lock,
    ObserveLock,
    Operation,
    OptimisticCommit,
    PickKey,
    Purge,
    Put,
    PutMany,
    PutManyResult,
    Scan,
    SessionStamp,
    SetNamespaces,
    Touch,
    Transaction,
    TtlKind,
    WriteResult,
)
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction, Namespace, QuotaShare
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from tests.framework.statemachine.shard import TERM, Shard, slot_for

OURS = 16
RENAMED = PINNED | OURS
KEYS = st.sampled_from([b"{t}a", b"{t}b", b"{t}c", b"{t}".ljust(449, b"d")])
VALUES = st.sampled_from([b"", bytes(40), bytes(300), bytes(2500)])


def whole(bytes_max: int = UNLIMITED, keys_max: int = UNLIMITED, **others: object) -> QuotaShare:
    """The only shard's share."""
    return QuotaShare(Namespace(OURS, "ours", bytes_max, keys_max, **others), bytes_max, keys_max)


def size_of(values: dict[bytes, bytes]) -> int:
    return sum(footprint(len(key), len(value)) for key, value in values.items())


class Quotas(RuleBasedStateMachine):
    """A write is refused exactly if it makes the namespace grow beyond a limit."""

    def __init__(self) -> None:
        super().__init__()
        self.shard = Shard()
        self.values: dict[bytes, bytes] = {}
        self.limit(700, 2)

    def takes(self, writes: dict[bytes, bytes | None]) -> bool:
        """Writes to the model, if it fits."""
        after = {key: value for key, value in (self.values | writes).items() if value is not None}
        if size_of(after) > max(self.bytes_max, size_of(self.values)) or len(after) > max(
            self.keys_max, len(self.values)
        ):
            return False
        self.values = after
        return True

    def both(self, operation: Operation, writes: dict[bytes, bytes | None]) -> None:
        if self.takes(writes):
            assert not isinstance(self.shard.one(operation), Failure)
        else:
            assert "QUOTA_EXCEEDED" == self.shard.refused(operation).reason

    @rule(bytes_max=st.sampled_from([0, 300, 700, 5000, UNLIMITED]), keys_max=st.sampled_from([0, 1, 3, UNLIMITED]))
    def limit(self, bytes_max: int, keys_max: int) -> None:
        self.bytes_max, self.keys_max = bytes_max, keys_max
        self.shard.allocate(QuotaShare(Namespace(OURS, "ours"), bytes_max, keys_max))

    @rule(key=KEYS, value=VALUES, ttl_ms=st.sampled_from([0, 1000]))
    def put(self, key: bytes, value: bytes, ttl_ms: int) -> None:
        self.both(Put(key, value, ttl_ms=ttl_ms, namespace=OURS), {key: value})

    @rule(puts=st.lists(st.tuples(KEYS, VALUES), min_size=1, max_size=5))
    def put_many(self, puts: list[tuple[bytes, bytes]]) -> None:
        result = self.shard.one(PutMany([key for key, _ in puts], [value for _, value in puts], namespace=OURS))
        refused = tuple(place for place, (key, value) in enumerate(puts) if not self.takes({key: value}))
        assert (refused, bool(refused)) == (result.refused, result.failure is not None)
        assert result == decode_result(encode_result(result))

    @rule(key=KEYS, value=VALUES)
    def append(self, key: bytes, value: bytes) -> None:
        self.both(Append(key, value, namespace=OURS), {key: self.values.get(key, b"") + value})

    @rule(writes=st.dictionaries(KEYS, st.none() | VALUES, min_size=1))
    def transaction(self, writes: dict[bytes, bytes | None]) -> None:
        then = [
            Delete(key, namespace=OURS) if value is None else Put(key, value, namespace=OURS)
            for key, value in writes.items()
        ]
        self.both(Transaction((), tuple(then), (), OURS), writes)

    @rule(key=KEYS)
    def write_that_needs_no_quota(self, key: bytes) -> None:
        self.both(Touch(key, 1000, TtlKind.SLIDING, namespace=OURS), {})
        self.both(Put(key, b"of the default namespace"), {})

    @rule()
    def restart(self) -> None:
        self.shard.reload()

    @invariant()
    def holds_what_the_model_holds(self) -> None:
        assert self.values == {
            entry.key: entry.value for entry in self.shard.scan(Scan(b"", None, namespace=OURS)).entries
        }
        used = self.shard.machine.namespaces.usage(OURS)
        assert (size_of(self.values), len(self.values)) == (used.record_bytes, used.keys)


TestQuotas = Quotas.TestCase
TestQuotas.settings = settings(stateful_step_count=15)


def test_the_default_ttl_is_for_writes_that_name_none() -> None:
    """A namespace's default TTL applies to every kind of write without a TTL, and only in that namespace."""
    shard = Shard()
    shard.allocate(whole(default_ttl_ms=500))
    shard.run(
        Put(b"a", b"", namespace=OURS),
        PutMany([b"b"], [b""], namespace=OURS),
        Increment(b"c", 1, namespace=OURS),
        Put(b"d", b"", ttl_ms=9, namespace=OURS),
        Put(b"e", b"", ttl_kind=TtlKind.FOREVER, namespace=OURS),
        Put(b"a", b""),
    )
    assert [500, 500, 500, 9, 0] == [entry.ttl_ms for entry in shard.scan(Scan(b"", None, namespace=OURS)).entries]
    assert 0 == shard.get(b"a").ttl_ms


def test_with_eviction_only_what_can_never_fit_is_refused() -> None:
    """A namespace with eviction refuses only a value that is larger than its whole quota."""
    shard = Shard()
    shard.allocate(whole(1000, eviction=Eviction.LRU))
    assert () == shard.one(PutMany([b"a", b"b", b"c"], [bytes(500)] * 3, namespace=OURS)).refused
    assert "ours is limited to 1000 bytes" in shard.refused(Put(b"a", bytes(900), namespace=OURS)).message


def test_a_write_that_came_before_its_namespace_may_be_repeated() -> None:
    """A write that is refused because its namespace has not arrived yet succeeds when it is retried with the same
    stamp.
    """
    shard = Shard()
    put, stamp = Put(b"k", b"v", namespace=OURS), SessionStamp(shard.open(), 1, 1)
    assert "UNAVAILABLE" == shard.refused(put, stamp).reason
    shard.allocate(whole())
    assert isinstance(shard.one(put, stamp), WriteResult)


@pytest.mark.parametrize(
    "operation",
    [
        Get(b"k", RENAMED),
        Scan(b"", None, namespace=RENAMED),
        CountKeys(RENAMED),
        PickKey(0, RENAMED),
        ObserveLock(b"k", namespace=RENAMED),
        Lock(b"k", 10_000, namespace=RENAMED),
        Put(b"k", b"v", namespace=RENAMED),
        PutMany([b"k"], [b"v"], namespace=RENAMED),
        Increment(b"k", namespace=RENAMED),
        OptimisticCommit(slot_in(RENAMED, b"k"), [], [], [], RENAMED),
        DeleteMany([b"k"], 99, RENAMED),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_a_renamed_namespace_refuses_requests_from_before_the_rename(operation: Operation) -> None:
    """Each kind of operation has a check of its own, which also holds after a restart."""
    shard, slot = Shard(), slot_for(operation)
    shard.allocate(QuotaShare(Namespace(RENAMED, "renamed", renamed_epoch=5)))
    shard.reload()

    def refusal(epoch: int) -> str:
        if operation.writes():
            (result,) = shard.apply(encode_batch([Command(operation, slot)], proposed_ms=0, namespaces_epoch=epoch))
        else:
            result = shard.machine.read(operation, slot, namespaces_epoch=epoch)
        failure = result.failure if isinstance(result, PutManyResult) else result
        return failure.reason if isinstance(failure, Failure) else ""

    assert ["NAMESPACE_CHANGED", ""] == [refusal(4), refusal(5)]


def test_the_count_of_changes_survives_a_restart() -> None:
    """A conversion compares it, and may get it from any replica."""
    shard = Shard()
    shard.allocate(whole())
    shard.run(Put(b"k", b"v", namespace=OURS), Delete(b"k", namespace=OURS))
    shard.reload()
    assert 2 == shard.machine.namespaces.stats[OURS].changes


def test_a_dropped_namespace_refuses_everything_and_only_it_is_purged() -> None:
    """A dropped namespace refuses all operations, also after a restart, and `Purge` removes keys only once it is
    dropped.
    """
    shard = Shard()
    shard.allocate(whole())
    shard.run(Put(b"k", b"v", namespace=OURS), Purge(TERM, [b"k"], OURS))
    shard.allocate()
    shard.reload()
    refusals = [
        shard.refused(Put(b"k", b"late", namespace=OURS)),
        shard.one(PutMany([b"j"], [b"late"], namespace=OURS)).failure,
        shard.machine.read(Get(b"k", OURS), slot_of(b"k")),
        shard.machine.read(Scan(b"", None, namespace=OURS), SHARD_WIDE),
    ]
    assert {"NAMESPACE_CHANGED"} == {refusal.reason for refusal in refusals}
    assert 1 == shard.machine.record_count
    shard.one(Purge(TERM, [b"k", b"k", b"absent"], OURS))
    assert 0 == shard.machine.record_count
    shard.assert_verified()


@pytest.mark.parametrize(
    ("stamp", "epoch", "taken"),
    [
        ((5, 2), 3, True),
        ((6, 2), 4, True),
        ((4, 2), 3, False),
        ((6, 1), 3, False),
        ((5, 3), 3, False),
        ((6, 2), 2, False),
    ],
)
def test_an_allocation_replaces_only_the_one_before_it(stamp: tuple[int, int], epoch: int, taken: bool) -> None:
    """A quota allocation is ignored if it comes from a deposed catalog leader, an old report or old cluster
    metadata.
    """
    shard = Shard()
    first = replace(shard.machine.namespaces.allocation, stamp=(5, 1), epoch=3)
    second = SetNamespaces(replace(first, stamp=stamp, epoch=epoch, shares=(*first.shares, whole(7, 8))))
    assert second == decode_operation(encode_operation(second))
    shard.run(SetNamespaces(first), second)
    assert (second.allocation if taken else first) == shard.machine.namespaces.allocation


@pytest.mark.slow
@given(st.integers(1, 3000))
@settings(max_examples=10)
def test_a_shorter_value_never_counts_for_more(key_bytes: int) -> None:
    """A shorter value never has a larger footprint, so a full namespace accepts every overwrite that shrinks."""
    sizes = [footprint(key_bytes, value_bytes) for value_bytes in range(9000)]
    assert sorted(sizes) == sizes


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [30, 100, 300, 700, 1000, 1400, 2100, 5000])
def test_bytes_counted_are_within_a_tenth_of_the_pages_used(value_bytes: int, tmp_path: Path) -> None:
    """The bytes counted for a quota are within 10 % of the LMDB pages used, for keys in random order."""
    shard, draw = Shard(), random.Random(1)
    for ttl_ms in (0, 1000):
        shard.one(PutMany([draw.randbytes(20) for _ in range(1500)], [bytes(value_bytes)] * 1500, ttl_ms))
    stored = list(shard.records.scan(b"D", b"E"))
    draw.shuffle(stored)
    pages = LmdbRecords(tmp_path, LmdbConfig(map_bytes_min=1 << 28))
    for key, record in stored:
        pages.put(key, record)
    pages.flush()
    used = pages.live_bytes()
    pages.close()
    assert pytest.approx(used, rel=0.1) == shard.machine.namespaces.usage(0).record_bytes


def test_a_bulk_delete_from_before_a_rename_stays_refused() -> None:
    """The client repeats it under a new sequence number, so a late attempt must fail even with the new epoch."""
    shard, deletes = Shard(), DeleteMany([b"k"], 99, RENAMED)
    shard.allocate(QuotaShare(Namespace(RENAMED, "renamed", renamed_epoch=5)))
    command = Command(deletes, slot_for(deletes), SessionStamp(shard.open(), 1, 1))
    for epoch in (4, 5):
        (result,) = shard.apply(encode_batch([command], proposed_ms=0, namespaces_epoch=epoch))
        assert isinstance(result, Failure)
        assert "NAMESPACE_CHANGED" == result.reason
