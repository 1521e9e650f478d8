"""Fields pass between records and protobuf messages by their names, and none is lost unnoticed."""

from dataclasses import make_dataclass
from typing import Any

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.gateway.grpc.admin.messages import from_message, to_message


def record(**fields: object) -> Any:
    return make_dataclass("Record", fields)(**fields)


def test_fields_come_from_several_records_unless_they_are_given() -> None:
    """A given value replaces that of a record, and an omitted field needs no counterpart."""
    message = to_message(admin_pb2.CopyOf, record(backup=1, node=2), record(shard=3, own=4), omit=("own",), node=5)
    assert admin_pb2.CopyOf(backup=1, shard=3, node=5) == message


@pytest.mark.parametrize("fields", [{"lo": 1}, {"lo": 1, "hi": 2, "new": 3}])
def test_a_field_without_a_counterpart_is_a_bug(fields: dict[str, int]) -> None:
    """It is named whichever side has it, and in both directions."""
    with pytest.raises(AssertionError, match=r"SlotRange\.hi|'new'"):
        to_message(admin_pb2.SlotRange, record(**fields))
    with pytest.raises(AssertionError, match=r"'hi'|'new'"):
        from_message(type(record(**fields)), admin_pb2.SlotRange())


def test_an_omitted_field_is_never_sent() -> None:
    """A secret stays on the node even if the message gains a field of its name."""
    with pytest.raises(AssertionError, match="must not be copied"):
        to_message(admin_pb2.SlotRange, record(lo=1, hi=2), omit=("hi",))


def test_a_field_of_two_records_is_a_bug() -> None:
    """One of the two values would be lost."""
    with pytest.raises(AssertionError, match="2 records"):
        to_message(admin_pb2.SlotRange, record(lo=1, hi=2), record(hi=3))


def test_none_stands_for_an_unset_field() -> None:
    """An optional field that is 0 differs from one that is unset."""
    sent = record(age_ms=0, interval_ms=None, undeleted=None)
    assert sent == from_message(type(sent), to_message(admin_pb2.ReportBackupRequest, sent))
