"""An operation is described in one place: a new one works everywhere as soon as its class is listed."""

from dataclasses import dataclass

import pytest

from raftcache.formats.dataclass_format import DataclassFormat
from raftcache.statemachine import codec, operations
from raftcache.statemachine.codec import decode_operation, encode_operation
from raftcache.statemachine.operations import (
    OPERATION_BY_TAG,
    TAG_BY_OPERATION,
    Get,
    GetResult,
    KeyAccess,
    KeyOperation,
    KeyspaceRead,
    Operation,
    SessionStamp,
    Transaction,
    TransactionResult,
    WriteResult,
)
from raftcache.statemachine.tables.write_set import WriteSet
from raftcache.version import BUILD
from tests.framework.statemachine.shard import Shard

if BUILD == "compiled":
    pytest.skip("an interpreted operation cannot subclass a compiled one", allow_module_level=True)


@dataclass(slots=True)
class Append(KeyOperation):
    """Add bytes to the value at a key."""

    key: bytes
    value: bytes
    namespace: int = 0

    def evaluate(self, state: WriteSet) -> WriteResult:
        entry = state.get(self.key)
        state.put(self.key, (b"" if entry is None else entry.value) + self.value)
        return WriteResult(state.revision)


def test_a_new_operation_needs_its_class_and_its_place_in_the_list(monkeypatch: pytest.MonkeyPatch) -> None:
    """A newly listed operation class works in the log, under a session, in a transaction and between nodes."""
    monkeypatch.setitem(OPERATION_BY_TAG, 200, Append)
    monkeypatch.setitem(TAG_BY_OPERATION, Append, 200)
    monkeypatch.setattr(codec, "_OPERATION", DataclassFormat("an operation", OPERATION_BY_TAG))
    shard = Shard()
    stamp = SessionStamp(shard.open(), 1, 1)
    assert [WriteResult(1), WriteResult(1)] == [shard.one(Append(b"k", b"a"), stamp) for _ in range(2)]  # type: ignore[arg-type]
    result = shard.one(Transaction((), (Append(b"k", b"b"), Get(b"k"))))
    assert isinstance(result, TransactionResult)
    assert isinstance(result.results[1], GetResult)
    assert b"ab" == shard.value(b"k")
    assert "INVALID_REQUEST" == shard.refused(Append(b"", b"")).reason
    assert Append(b"k", b"c") == decode_operation(encode_operation(Append(b"k", b"c")))
    assert [KeyAccess(b"k", b"k\0", reads=True, writes=True, namespace=0)] == list(Append(b"k", b"c").accesses())
    shard.assert_verified()


def test_every_operation_is_listed() -> None:
    """Every concrete operation class has a tag, without which it could be neither logged nor forwarded."""
    exported = [getattr(operations, name) for name in operations.__all__]
    kinds = {kind for kind in exported if isinstance(kind, type) and issubclass(kind, Operation)}
    assert (
        kinds
        - {
            Operation,
            KeyOperation,
            operations.MaintenanceOperation,
            KeyspaceRead,
            operations.LeaseOperation,
            operations.LoadRecords,
            operations.SplitOperation,
        }
        == set(OPERATION_BY_TAG.values())
        == set(TAG_BY_OPERATION)
    )
