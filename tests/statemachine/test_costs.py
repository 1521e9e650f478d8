"""`request_bytes`, which bounds the size of entries and payloads, is never less than an operation's encoding."""

from dataclasses import fields

import pytest
from hypothesis import given

from raftcache.statemachine.codec import encode_batch, encode_operation
from raftcache.statemachine.operations import (
    OPERATION_BY_TAG,
    Command,
    CompareAndSwap,
    Comparison,
    Condition,
    ConditionKind,
    Get,
    Increment,
    KeyOperation,
    Operation,
    PickKey,
    Transaction,
)
from tests.framework.statemachine.strategies import COMMANDS, OPERATIONS

LONG = b"x" * 10_000
"""Far more than the overhead that each request is charged, which would hide what is not counted."""


@given(OPERATIONS)
def test_a_request_costs_at_least_its_encoding(operation: Operation) -> None:
    """`request_bytes` of every operation is at least the size of its encoding."""
    assert len(encode_operation(operation)) <= operation.request_bytes()


@pytest.mark.slow
@given(COMMANDS)
def test_a_command_costs_at_least_what_it_adds_to_an_entry(command: Command) -> None:
    """`request_bytes` of a command is at least the size of an entry that holds only that command."""
    assert len(encode_batch([command], proposed_ms=0)) <= command.operation.request_bytes()


def test_compared_values_count_as_request_bytes() -> None:
    """`request_bytes` includes the expected value of a swap and the values of conditions."""
    mebi = b"x" * (1 << 20)
    assert CompareAndSwap(b"k", mebi, b"").request_bytes() > len(mebi)
    condition = Condition(b"k", ConditionKind.VALUE, Comparison.EQUAL, value=mebi)
    assert Transaction(conditions=(condition,) * 3).request_bytes() > 3 * len(mebi)


@pytest.mark.interpreted
@pytest.mark.parametrize("kind", [kind for kind in OPERATION_BY_TAG.values() if issubclass(kind, KeyOperation)])
def test_every_bytes_field_counts_as_request_bytes(kind: type[KeyOperation]) -> None:
    """`request_bytes` includes every bytes field of every key operation, also of those added later."""
    operation = kind(**{field.name: LONG for field in fields(kind) if field.type in (bytes, bytes | None)})  # type: ignore[arg-type]
    assert len(encode_operation(operation)) <= operation.request_bytes()


def test_reply_limit_of_a_transaction_is_that_of_its_larger_branch() -> None:
    """`reply_bytes_max` of a transaction assumes that its larger branch runs."""
    reads = (Get(b"k"), Get(b"l"), Increment(b"m"))
    assert 20 == Transaction(then=reads).reply_bytes_max(10) == Transaction(otherwise=reads).reply_bytes_max(10)


@pytest.mark.parametrize("kind", [kind for kind in OPERATION_BY_TAG.values() if not kind.writes()])
def test_read_only_operations_do_not_grow_the_state(kind: type[Operation]) -> None:
    """No read-only operation counts as growing the state, so a full disk does not refuse it."""
    assert not kind.grows()


def test_the_bounds_of_a_random_pick_count_as_request_bytes() -> None:
    """They come from the prefixes that a user may read, which can be long."""
    operation = PickKey(0, lo=LONG, hi=LONG)
    assert len(encode_operation(operation)) <= operation.request_bytes()
