"""Batches of plain puts: which of them take the fast path, and that their responses equal those of the general path."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.errors import DeadlineExpired, KeyLost, NotLeader
from raftcache.model.ids import ShardId
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Put, PutMany
from raftcache.v1 import kv_pb2, types_pb2
from tests.framework.gateway.caller import Caller, get_item, put_item
from tests.framework.gateway.memory_node import OTHER_ADDRESS, MemoryNode

KEYS = st.binary(max_size=200)
VALUES = st.binary(max_size=300)
PLAIN = st.builds(put_item, KEYS.filter(bool), VALUES)


@st.composite
def decorated(draw: st.DrawFn) -> kv_pb2.Operation:
    """A put with one thing in it that needs more than a put."""
    item = draw(PLAIN)
    put = item.put
    extra = draw(st.integers(0, 7))
    if extra == 0:
        put.return_previous = True
    elif extra == 1:
        put.conditions.add(key=put.key, exists=draw(st.booleans()))
    elif extra == 2:
        put.ttl_ms = 0
    elif extra == 3:
        put.lease = 1
    elif extra == 4:
        put.namespace = draw(st.sampled_from(["default", "nowhere"]))
    elif extra == 5:
        put.stamp.CopyFrom(types_pb2.SessionStamp(session=1, sequence=1, first_unacked=1))
    elif extra == 6:
        put.key = b""
    else:
        return get_item(put.key)
    return item


def took_the_fast_path(caller: Caller) -> bool:
    return any(isinstance(request.operation, PutMany) for request in caller.node.requests)


@pytest.mark.slow
@given(st.lists(PLAIN, min_size=1, max_size=8))
def test_plain_puts_get_the_same_results_as_if_sent_alone(items: list[kv_pb2.Operation]) -> None:
    """The fast path sends one request per shard and gives the same keys, revisions, headers and results as single puts."""
    together, alone = Caller(MemoryNode()), Caller(MemoryNode())
    results = together.batch(*items)
    assert took_the_fast_path(together)
    assert len({slot_of(item.put.key) for item in items}) >= len(together.node.requests)
    for item, result in zip(items, results, strict=True):
        expected = alone.put(item.put.key, item.put.value)
        # Puts of one request share their log entry.
        assert result.put.header.index <= expected.header.index
        expected.header.index = result.put.header.index
        assert expected == result.put
    for item in items:
        assert alone.get(item.put.key).entry == together.get(item.put.key).entry


@pytest.mark.slow
@given(st.lists(PLAIN, max_size=4), decorated(), st.lists(PLAIN, max_size=4))
def test_a_batch_with_more_than_plain_puts_takes_the_general_path(
    before: list[kv_pb2.Operation], one: kv_pb2.Operation, after: list[kv_pb2.Operation]
) -> None:
    """One operation that is not a plain put sends its batch down the general path, so none of its fields is overlooked."""
    caller = Caller(MemoryNode())
    assert len(before) + 1 + len(after) == len(caller.batch(*before, one, *after))
    assert not took_the_fast_path(caller)


def test_other_encodings_of_a_plain_put_take_the_general_path() -> None:
    """Puts with reordered, repeated, unknown or explicitly empty fields take the general path and mean the same."""
    key, value = b"\x0a\x01k", b"\x12\x01v"
    for put in (key + b"\x12\x00" + value, value + key + b"\x0a\x01k", key + value + b"\xf8\x07\x01"):
        operation = b"\x12" + bytes([len(put)]) + put
        caller = Caller(MemoryNode())
        response = caller.answer("Batch", b"\x0a" + bytes([len(operation)]) + operation)
        assert isinstance(response, bytes)
        assert kv_pb2.BatchResponse.FromString(response).results[0].put.succeeded
        assert b"v" == caller.get(b"k").entry.value
        assert not took_the_fast_path(caller)


def test_limits_hold_for_plain_puts() -> None:
    """A put that is too large gets an error as its result, and the other puts of the batch are applied."""
    caller = Caller(MemoryNode())
    results = caller.batch(put_item(b"a", b"1"), put_item(bytes(65_537), b"1"), put_item(b"b", bytes(2 << 20)))
    assert ["", "KEY_TOO_LONG", "VALUE_TOO_LARGE"] == [result.error.reason for result in results]
    assert b"1" == caller.get(b"a").entry.value


def test_an_error_of_a_shard_is_the_error_of_each_of_its_puts() -> None:
    """An error of one shard fails all puts to that shard and no put to another."""
    caller = Caller(MemoryNode())
    caller.node.fail = lambda request: (
        NotLeader("elsewhere", metadata={"leader_address": OTHER_ADDRESS}) if request.shard == ShardId(1) else None
    )
    keys = [b"k%d" % number for number in range(30)]
    results = caller.batch(*[put_item(key, b"v") for key in keys])
    for key, result in zip(keys, results, strict=True):
        assert result.HasField("error") == (caller.node.shard_of(slot_of(key)) == 1)
        if result.HasField("error"):
            assert ("NOT_LEADER", "1") == (result.error.reason, result.error.metadata["shard"])
        else:
            assert result.put.succeeded


def stamped(session: int, first: int, *keys: bytes) -> list[kv_pb2.Operation]:
    """Puts under the numbers from `first` on, none of which is acknowledged."""
    items = [put_item(key, b"v") for key in keys]
    for number, item in enumerate(items, first):
        item.put.stamp.CopyFrom(types_pb2.SessionStamp(session=session, sequence=number, first_unacked=1))
    return items


def opened(caller: Caller, key: bytes) -> int:
    reply = caller.reply("OpenSession", kv_pb2.OpenSessionRequest(key=key))
    assert isinstance(reply, kv_pb2.OpenSessionResponse)
    return reply.session


def test_puts_of_a_session_get_the_same_results_as_if_sent_alone() -> None:
    """A session's puts share one request, also on a retry, and are resent individually if their results differ."""
    caller = Caller(MemoryNode())
    keys = [b"{a}%d" % number for number in range(6)]
    session = opened(caller, keys[0])
    (before,) = caller.batch(*stamped(session, 2, keys[1]))
    assert not took_the_fast_path(caller)
    first = caller.batch(*stamped(session, 4, *keys[3:]))
    assert took_the_fast_path(caller)
    asked = len(caller.node.requests)
    repeated = caller.batch(*stamped(session, 4, *keys[3:]))
    assert [each.put.header.revision for each in first] == [each.put.header.revision for each in repeated]
    assert 1 == len(caller.node.requests) - asked
    again = caller.batch(*stamped(session, 1, *keys))
    assert all(result.put.succeeded for result in again)
    revisions = [result.put.header.revision for result in again]
    assert before.put.header.revision == revisions[1]
    assert [result.put.header.revision for result in first] == revisions[3:]
    assert len(keys) == len(set(revisions)) == max(revisions)


def test_only_puts_with_one_session_and_acknowledgement_are_merged() -> None:
    """A merged log entry has one stamp, so puts of another session or with another acknowledgement are not merged."""
    for change in ({"session": 7}, {"sequence": 9}, {"first_unacked": 2}):
        caller = Caller(MemoryNode())
        items = stamped(opened(caller, b"{a}"), 1, b"{a}1", b"{a}2", b"{a}3")
        for field, number in change.items():
            setattr(items[-1].put.stamp, field, number)
        caller.batch(*items)
        assert not took_the_fast_path(caller), change


def test_puts_of_a_session_are_forwarded_individually() -> None:
    """Puts are merged only on the local node; another leader receives each put under its own sequence number."""
    caller = Caller(MemoryNode())
    keys = [b"{a}%d" % number for number in range(3)]
    session = opened(caller, keys[0])
    caller.node.fail = lambda request: NotLeader("gone") if request.local_only else None
    results = caller.batch(*stamped(session, 1, *keys))
    assert [1, 2, 3] == [result.put.header.revision for result in results]
    assert 1 + len(keys) == sum(request.stamp is not None for request in caller.node.requests)


@pytest.mark.parametrize("has_session", [False, True])
def test_lost_key_fails_only_its_own_put(has_session: bool) -> None:
    """The shard rejects the merged puts as a whole, so they are sent again one by one."""
    caller, keys = Caller(MemoryNode()), [b"{a}1", b"{a}lost", b"{a}2"]
    items = stamped(opened(caller, b"{a}"), 1, *keys) if has_session else [put_item(key, b"v") for key in keys]
    caller.node.fail = lambda request: (
        None if isinstance(request.operation, Put) and request.operation.key != keys[1] else KeyLost("no copy")
    )
    assert ["", "KEY_LOST", ""] == [result.error.reason for result in caller.batch(*items)]
    assert took_the_fast_path(caller)


def test_puts_to_several_shards_keep_their_ttl() -> None:
    """The request to each shard carries the TTL of the puts."""
    caller = Caller(MemoryNode())
    items = [put_item(b"k%d" % number, b"v") for number in range(10)]
    for item in items:
        item.put.ttl_ms = 60_000
    caller.batch(*items)
    assert took_the_fast_path(caller)
    assert len(caller.node.requests) > 1
    assert [60_000] * len(items) == [caller.get(item.put.key).entry.ttl_ms for item in items]


def test_puts_that_are_sent_again_keep_their_ttl() -> None:
    """Retried puts keep their TTL, or a leader change would make their keys permanent."""
    caller = Caller(MemoryNode())
    items = stamped(opened(caller, b"{a}"), 1, b"{a}1", b"{a}2")
    for item in items:
        item.put.ttl_ms = 60_000
    caller.node.fail = lambda request: NotLeader("gone") if request.local_only else None
    caller.batch(*items)
    assert took_the_fast_path(caller)
    assert [60_000] * len(items) == [caller.get(item.put.key).entry.ttl_ms for item in items]


def test_put_that_may_be_applied_is_not_called_refused() -> None:
    """A put that a partly applied batch may have written is not reported as refused when its retry is refused."""
    caller = Caller(MemoryNode())
    keys = [b"{a}%d" % number for number in range(4)]
    session = opened(caller, keys[0])
    last = caller.node.limits.session_window
    caller.node.fail = lambda request: None if isinstance(request.operation, PutMany) else DeadlineExpired("too late")
    results = caller.batch(*stamped(session, last - 1, *keys))
    assert {("OUTCOME_UNKNOWN", False)} == {(result.error.reason, result.error.definite) for result in results}


def test_expired_session_refuses_all_puts_definitely() -> None:
    """All puts of an unknown session get a definite error, so the client may resend them in a new session."""
    caller = Caller(MemoryNode())
    results = caller.batch(*stamped(opened(caller, b"{a}") + (1 << 20), 1, b"{a}1", b"{a}2"))
    assert {("SESSION_EXPIRED", True)} == {(result.error.reason, result.error.definite) for result in results}
    assert took_the_fast_path(caller)


def test_a_put_waits_for_a_predecessor_outside_its_batch() -> None:
    """The fast path would pass on only the stamp of the first put."""
    caller = Caller(MemoryNode())
    items = stamped(opened(caller, b"{a}"), 2, b"{a}1", b"{a}2")
    items[1].put.stamp.after = 1
    assert ["", "SESSION_WINDOW"] == [result.error.reason for result in caller.batch(*items)]
