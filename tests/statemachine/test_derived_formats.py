"""The formats that follow from the fields of operations, results and session records: their bytes and their checks."""

from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import get_args

import pytest
from msgspec import msgpack

from raftcache.formats.dataclass_format import DataclassFormat
from raftcache.formats.struct_format import MalformedBytes
from raftcache.statemachine import operations as op
from raftcache.statemachine.codec import decode_batch, decode_operation, encode_batch, encode_operation
from raftcache.statemachine.model.result_codec import decode_result, encode_result
from raftcache.statemachine.model.results import LeaseResult
from raftcache.statemachine.tables.namespaces import FIRST_ALLOCATION, Namespace, QuotaShare
from raftcache.statemachine.tables.session_record import SESSION_RECORD, SessionRecord

GOLDEN = [line.split(" ", 1) for line in Path(__file__).with_name("golden_bytes.txt").read_text().splitlines()]
"""Values of every operation and result, as their bytes in hex and their `repr`."""
RESULT_NAMES = {kind.__name__ for kind in get_args(op.Result)}


def class_name(text: str) -> str:
    return text.partition("(")[0]


@pytest.mark.slow
@pytest.mark.parametrize(("hexed", "text"), GOLDEN, ids=[class_name(text) for _, text in GOLDEN])
def test_the_bytes_of_each_class_are_unchanged(hexed: str, text: str) -> None:
    """Neither a moved field nor another msgspec release changes what logs hold and replicas hash without notice."""
    is_result = class_name(text) in RESULT_NAMES
    decode, encode = (decode_result, encode_result) if is_result else (decode_operation, encode_operation)
    data = bytes.fromhex(hexed)
    assert (text, data) == (repr(decode(data)), encode(decode(data)))
    for damaged in [data + b"\0", *(data[:cut] for cut in range(len(data)))]:
        with pytest.raises(MalformedBytes):
            decode(damaged)


def test_every_class_has_golden_bytes() -> None:
    """A new operation or result needs a line in `golden_bytes.txt`."""
    assert RESULT_NAMES | {kind.__name__ for kind in op.TAG_BY_OPERATION} == {class_name(text) for _, text in GOLDEN}


def test_the_bytes_of_a_session_record_are_unchanged() -> None:
    """A session record keeps its replies in log order, and its bytes are the same with every msgspec release."""
    record = SessionRecord(1, 2, 300, 4, {6: 70_000, 5: b"r"})
    assert "03950102cd012c048206ce0001117005c40172" == SESSION_RECORD.encode(record).hex()


def test_every_namespace_has_32_bits() -> None:
    """No operation lets a namespace into the log that the keys of records cannot hold."""
    operations = [
        decode_operation(bytes.fromhex(data)) for data, text in GOLDEN if class_name(text) not in RESULT_NAMES
    ]
    for operation in operations:
        if "namespace" in [field.name for field in fields(operation)]:
            with pytest.raises(ValueError, match="cannot be encoded"):
                encode_operation(replace(operation, namespace=1 << 32))


def test_local_fields_stay_on_their_node() -> None:
    """The root of a collection and the options of a local read have their defaults after decoding."""
    entry = op.KeyEntry(b"k", b"", 1, 2, 3)
    assert encode_result(op.GetResult(3, entry)) == encode_result(op.GetResult(3, replace(entry, root=b"root")))
    assert op.Get(b"k") == decode_operation(encode_operation(op.Get(b"k", any_type=True)))
    assert op.ObserveLock(b"l", 1, 0, 0, 4) == decode_operation(encode_operation(op.ObserveLock(b"l", 1, 2, 3, 4)))


@pytest.mark.parametrize(
    "operation",
    [
        op.KeepAlive(-1),
        op.KeepAlive(1 << 64),
        op.OpenSession(op.Requester(1 << 32)),
        op.AbortSplit(1 << 32),
        op.Transaction(then=(op.Touch(b"k", -1),)),
        op.PutMany([], []),
        op.PutMany([b"k"], []),
        op.ImportRecords(1, 1, 1, [b"k"], []),
        op.OpenShard(1, (0, 2), (0, 1), 1, 0, FIRST_ALLOCATION, []),
        op.CheckUnchanged([(b"k", b"short")]),
        op.SetNamespaces(replace(FIRST_ALLOCATION, shares=(QuotaShare(Namespace(), -1),))),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_what_could_not_be_decoded_is_not_encoded(operation: op.Operation) -> None:
    """An operation that would stop every replica never reaches the log."""
    with pytest.raises(ValueError, match=f"{type(operation).__name__} cannot be encoded"):
        encode_operation(operation)


@pytest.mark.parametrize(
    ("value", "name", "wrong"),
    [
        (op.WriteResult(1), "revision", -1),
        (op.IncrementResult(1, 1), "value", 1 << 63),
        (op.PutManyResult(1, 3), "refused", [3]),
        (op.PutManyResult(1, 3), "refused", [1, 1]),
        (LeaseResult(1, 1, 1, 1, []), "keys", [b"k"]),
        (op.TransactionResult(1, True), "results", [msgpack.decode(encode_result(op.TransactionResult(1, True)))]),
        (op.Transaction(), "then", [msgpack.decode(encode_operation(op.Transaction()))]),
        (op.Touch(b"k"), "ttl_kind", 99),
        (op.Get(b"k"), "key", 7),
        (op.PutMany([b"k"], [b"v"]), "values", []),
    ],
)
def test_a_wrong_field_is_refused(value: op.Operation | op.Result, name: str, wrong: object) -> None:
    """Decoding refuses wrong types, numbers out of range, nested transactions and fields that contradict each other."""
    is_operation = isinstance(value, op.Operation)
    decode, encode = (decode_operation, encode_operation) if is_operation else (decode_result, encode_result)
    items = msgpack.decode(encode(value))
    items[1 + [field.name for field in fields(value)].index(name)] = wrong
    with pytest.raises(MalformedBytes, match=r"(an operation|a result) is malformed: \w"):
        decode(msgpack.encode(items))


@pytest.mark.parametrize(("at", "bits"), [(0, 0x01), (1, 0x01), (1, 0x02), (1, 0x40), (7, 0x01)])
def test_a_head_that_does_not_fit_its_operation_is_refused(at: int, bits: int) -> None:
    """A command with another operation's tag, with wrong flags or with a key is malformed."""
    data = bytearray(encode_batch([op.Command(op.Delete(b"k"), 1)], proposed_ms=0))
    data[len(encode_batch([], proposed_ms=0)) + at] ^= bits
    with pytest.raises(MalformedBytes, match="Delete"):
        decode_batch(bytes(data))


def test_a_read_in_a_batch_is_refused() -> None:
    """Only writes are commands."""
    with pytest.raises(MalformedBytes, match="is a read"):
        decode_batch(encode_batch([op.Command(op.Get(b"k"), 1)], proposed_ms=0))


def test_dataclasses_in_a_dictionary_are_refused_when_declared() -> None:
    """They would be decoded as the derived `Struct`s, which look the same and have none of their methods."""

    @dataclass
    class Entries:
        by_key: dict[bytes, op.KeyEntry]

    with pytest.raises(AssertionError, match="use a list or a tuple"):
        DataclassFormat("entries", {1: Entries})
