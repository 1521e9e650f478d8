"""Subscribers get every change that the log makes, once and in order, and nothing else."""

import pytest

from raftcache.config.settings import TRANSACTION_OPERATIONS_CEILING
from raftcache.errors import Corruption
from raftcache.model.ids import Index
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import (
    CompareAndSwap,
    Delete,
    Get,
    Increment,
    KeyOperation,
    Put,
    PutMany,
    SessionStamp,
    Transaction,
)
from raftcache.statemachine.tables.changes import ChangeList
from tests.framework.statemachine.shard import Shard, summary


class SubscribedShard(Shard):
    """A shard with a subscriber that remembers what it was told."""

    def __init__(self) -> None:
        super().__init__()
        self.reported: list[tuple[int, ChangeList]] = []
        self.machine.subscribe(self._take)

    def _take(self, index: Index, changes: ChangeList) -> None:
        assert index == self.machine.applied_index, "the entry is applied whole"
        self.reported.append((index, changes))

    @property
    def last(self) -> list[tuple[bytes, int, int, bytes | None]]:
        """Key, revision replaced, revision and value of each change of the last list."""
        return [summary(change) for change in self.reported[-1][1]]


def test_every_write_of_an_entry_is_reported_in_one_list() -> None:
    """Subscribers get all changes of an entry in one list, whichever operations made them."""
    shard = SubscribedShard()
    session = shard.open()
    assert [] == shard.reported, "a session is no key"
    shard.run(Put(b"a", b"1"), PutMany([b"b", b"a"], [b"2", b"3"]), Increment(b"n"), Delete(b"b"))
    expected = [(b"a", 0, 1, b"1"), (b"b", 0, 2, b"2"), (b"a", 1, 3, b"3"), (b"n", 0, 4, b"1"), (b"b", 2, 5, None)]
    assert expected == shard.last
    stamps = [SessionStamp(session, number, 1) for number in (1, 2)]
    shard.run(Put(b"a", b"4"), Put(b"c", b"5"), stamps=stamps)
    assert [(b"a", 3, 6, b"4"), (b"c", 0, 7, b"5")] == shard.last
    assert [3, 4] == [index for index, _ in shard.reported]


def test_what_changes_nothing_is_not_reported() -> None:
    """Refusals, retries, failed comparisons, reads and deletes of absent keys are not reported to subscribers."""
    shard = SubscribedShard()
    session = shard.open()
    stamp = SessionStamp(session, 1, 1)
    shard.one(Increment(b"n"), stamp)
    shard.one(Increment(b"n"), stamp)
    shard.run(Put(b"", b""), CompareAndSwap(b"n", b"7", b"8"), Delete(b"x"), Transaction((), (Get(b"n"),)))
    assert [(b"n", 0, 1, b"1")] == shard.last
    assert 1 == len(shard.reported)


def test_a_large_transaction_keeps_its_order() -> None:
    """The changes of the largest transaction are reported at one revision, in the order of its operations."""
    shard = SubscribedShard()
    shard.one(Put(b"{t}old", b""))
    keys = [b"{t}%d" % (number * 389 % 1024) for number in range(TRANSACTION_OPERATIONS_CEILING - 1)]
    operations: list[KeyOperation] = [Put(key, b"v") for key in keys]
    operations.insert(500, Delete(b"{t}old"))
    shard.one(Transaction((), tuple(operations)))
    assert [operation.key for operation in operations] == [key for key, _, _, _ in shard.last]
    assert {2} == {revision for _, _, revision, _ in shard.last}
    assert (b"{t}old", 1, 2, None) == shard.last[500]


def test_an_entry_that_is_not_applied_is_not_reported() -> None:
    """Subscribers get no change of an entry that stops the replica halfway."""
    shard = SubscribedShard()
    shard.run(Put(b"a", b"1"), Put(b"b", b"2"))
    shard.records.put(DEFAULT_PREFIX + b"b", b"damaged")
    with pytest.raises(Corruption):
        shard.run(Put(b"a", b"3"), Put(b"b", b"4"))
    assert 1 == len(shard.reported)
