"""Every operation says which cached copies it makes stale, and says the truth."""

import pytest

from raftcache.shard.client_cache.written_keys import WrittenKeys, WrittenNamespaces, written_by
from raftcache.statemachine import operations as op
from raftcache.statemachine.model.collection_records import ROOT_HEAD
from raftcache.statemachine.model.layout import RECORD_HEAD
from raftcache.statemachine.model.slots import PINNED, slot_of
from raftcache.statemachine.operations import OPERATION_BY_TAG
from raftcache.statemachine.operations.internal.restore import SavedKey
from raftcache.statemachine.tables.namespaces import (
    FIRST_ALLOCATION,
    Eviction,
    Namespace,
    NamespaceStats,
    NamespaceTotals,
    QuotaAllocation,
    QuotaShare,
)
from tests.framework.statemachine.shard import TERM, Shard

A, B, ABSENT = KEYS = (b"{t}a", b"{t}b", b"{t}absent")
FULL = Namespace(16, "full", keys_max=1, eviction=Eviction.LRU)
NEVER = (op.Condition(A, op.ConditionKind.VERSION, op.Comparison.EQUAL, 99),)

EXAMPLES = [
    op.Put(ABSENT, b"2"),
    op.Delete(A),
    op.CompareAndSwap(A, b"1", b"2"),
    op.Increment(A, 1),
    op.Append(A, b"2"),
    op.Touch(A, 5000),
    op.PutCollection(A, ROOT_HEAD.pack(1, 1, bytes(16), 0)),
    op.PutMany([A, B], [b"2", b"2"], 0, FULL.number),
    op.DeleteMany([A, B], 99),
    *(kind(slot_of(A), bytes(16), 0, b"") for kind in (op.CommitPart, op.DeleteOnlyPart)),
    op.Transaction((), (op.Put(A, b"2"), op.Get(B))),
    op.Transaction(NEVER, (), (op.Delete(B),)),
    op.OptimisticCommit(slot_of(A), [(ABSENT, bytes(16))], [op.Put(A, b"2")], []),
    op.DeleteOnlyCommit(slot_of(A), [], [op.Delete(A)], []),
    op.Restore(1000, [SavedKey(A, b"2")]),
    op.LoadKeys(0, 1000, [A], [RECORD_HEAD.pack(1, 0, 1, 1, 1) + b"2" + bytes(8)], 0),
    op.LoadPages(0, 1000, [B], [b""], [A]),
    op.Evict(TERM, [A], FULL.number, 99),
    op.StrictEvict(TERM, [A], FULL.number, 99),
    op.OverdraftCommit(slot_of(A), [], [op.Put(A, b"moved")], []),
    op.DeleteOnlyOverdraftCommit(slot_of(A), [], [op.Delete(A)], []),
    *(kind(TERM, [A]) for kind in (op.Expire, op.Renew, op.Purge)),
    op.CollectGarbage(TERM, [A], 1),
    op.SetNamespaces(QuotaAllocation((1, 2), 0, 17, FIRST_ALLOCATION.shares)),
    op.SetNamespaces(QuotaAllocation((1, 2), 0, 17, (*FIRST_ALLOCATION.shares, QuotaShare(FULL)))),
    op.SetWriteLimit(FULL.number, 0),
    op.SetCachedSlots(b"", 0),
    op.OpenSession(),
    op.CloseSession(1),
    op.GrantLease(A, 5000),
    op.KeepAlive(slot_of(A)),
    op.RevokeLease(slot_of(A)),
    op.Lock(A, 5000),
    op.ImportRecords(TERM, 1, 1, [], [], None),
    op.CloseShard(8, 100, 3),
    op.AbortSplit(8),
    op.OpenShard(1, (0, 200), (0, 100), 1, 0, FIRST_ALLOCATION, [NamespaceTotals(0, 0, NamespaceStats())]),
]


def test_every_write_has_an_example() -> None:
    """A new operation needs one here, and unless it is a `KeyOperation`, a line in `written_by`."""
    assert {kind for kind in OPERATION_BY_TAG.values() if kind.writes()} == set(map(type, EXAMPLES))


def test_a_commit_with_parts_ends_the_copies_of_its_namespace_unless_that_is_pinned() -> None:
    """The keys in its parts are not at hand."""
    commits = [op.OptimisticCommit(0, [], [], [], namespace, part_count=1) for namespace in (0, PINNED + 17)]
    assert [WrittenNamespaces({}, 0), None] == list(map(written_by, commits))


def test_an_unknown_operation_ends_all_copies() -> None:
    """So an operation that was forgotten is slow, and causes no stale read."""
    assert WrittenNamespaces({}) == written_by(op.Operation())


@pytest.mark.slow
@pytest.mark.parametrize("operation", EXAMPLES, ids=lambda each: type(each).__name__)
def test_a_write_names_exactly_the_keys_whose_reads_it_changes(operation: op.Operation) -> None:
    """The state machine applies the write, and all keys are read before and after."""
    shard, names = Shard(), [(namespace, key) for namespace in (0, FULL.number) for key in KEYS]
    shard.allocate(QuotaShare(FULL, keys_max=1))
    shard.run(*[op.Put(key, b"1", namespace=namespace) for namespace, key in names if key != ABSENT])

    def read_all() -> list[object]:
        results = [shard.machine.read(op.Get(key, namespace), slot_of(key)) for namespace, key in names]
        return [getattr(result, "entry", "an error") for result in results]

    before, written = read_all(), written_by(operation)
    shard.one(operation)
    changed = [name for name, old, new in zip(names, before, read_all(), strict=True) if old != new]
    if isinstance(written, WrittenKeys):
        assert changed == [(written.namespace, key) for key in written.keys]
    else:
        assert changed == [name for name in names if written and name[0] not in written.kept]
