"""What a request costs is what entries and payloads are filled by: never less than its encoding."""

from dataclasses import fields

import pytest
from hypothesis import given

from raftcache.statemachine.codec import encode_batch, encode_operation
from raftcache.statemachine.operations import (
    Command,
    CompareAndSwap,
    Comparison,
    Condition,
    ConditionKind,
    Get,
    Increment,
    Operation,
    Transaction,
)
from raftcache.statemachine.operations.operation import OPERATION_BY_TAG, KeyOperation
from tests.framework.statemachine.strategies import COMMANDS, OPERATIONS

LONG = b"x" * 10_000
"""Far more than the overhead that each request is charged, which would hide what is not counted."""


@given(OPERATIONS)
def test_a_request_costs_at_least_its_encoding(operation: Operation) -> None:
    """Of every kind of operation, with all that it may carry."""
    assert len(encode_operation(operation)) <= operation.request_bytes()


@given(COMMANDS)
def test_a_command_costs_at_least_what_it_adds_to_an_entry(command: Command) -> None:
    """The entry's own head is far below the overhead that each command is charged."""
    assert len(encode_batch([command], proposed_ms=0)) <= command.operation.request_bytes()


def test_what_is_compared_counts() -> None:
    """An expected value and the values of conditions travel too: without them three requests made a 9 MiB entry."""
    mebi = b"x" * (1 << 20)
    assert CompareAndSwap(b"k", mebi, b"").request_bytes() > len(mebi)
    condition = Condition(b"k", ConditionKind.VALUE, Comparison.EQUAL, value=mebi)
    assert Transaction(conditions=(condition,) * 3).request_bytes() > 3 * len(mebi)


@pytest.mark.interpreted
@pytest.mark.parametrize("kind", [kind for kind in OPERATION_BY_TAG.values() if issubclass(kind, KeyOperation)])
def test_everything_long_counts(kind: type[KeyOperation]) -> None:
    """Also of an operation that is new, and that no other test here names."""
    operation = kind(**{field.name: LONG for field in fields(kind) if field.type in (bytes, bytes | None)})  # type: ignore[arg-type]
    assert len(encode_operation(operation)) <= operation.request_bytes()


def test_a_transaction_may_be_answered_by_its_larger_branch() -> None:
    """Nobody knows before which of them it will be."""
    reads = (Get(b"k"), Get(b"l"), Increment(b"m"))
    assert 20 == Transaction(then=reads).reply_bytes_max(10) == Transaction(otherwise=reads).reply_bytes_max(10)


@pytest.mark.parametrize("kind", [kind for kind in OPERATION_BY_TAG.values() if not kind.writes()])
def test_what_only_reads_adds_nothing(kind: type[Operation]) -> None:
    """Else it would be refused where a disk is full."""
    assert not kind.grows()
