"""Range deletes, random keys and scan cursors, while keys come and go."""

from collections import Counter
from random import Random
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from raftcache.errors import OutcomeUnknown
from raftcache.gateway.grpc.kv.page_tokens import DELETE_RANGE_TOKEN, DeleteRangeToken
from raftcache.model.ids import Index, Term
from raftcache.statemachine import scan
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import (
    SYSTEM_NAMESPACE,
    DeleteMany,
    PickKey,
    PickKeyResult,
    Put,
    PutMany,
)
from raftcache.v1 import kv_pb2
from tests.framework.fakes.clock import ManualClock
from tests.framework.gateway.caller import Caller, keys_in, pages_of
from tests.framework.gateway.memory_node import MemoryNode
from tests.framework.statemachine.shard import Shard

KEYS = st.text("abcd", min_size=1, max_size=2).map(str.encode)


def step(caller: Caller, **fields: Any) -> Any:
    return caller.reply("DeleteRange", kv_pb2.DeleteRangeRequest(**fields))


def random_key(caller: Caller) -> bytes:
    assert isinstance(caller.node.clock, ManualClock)
    caller.node.clock.advance_ns(1)
    reply = caller.reply("RandomKey", kv_pb2.RandomKeyRequest())
    assert isinstance(reply, kv_pb2.RandomKeyResponse)
    return reply.key


class Ranges(RuleBasedStateMachine):
    """A set of keys is the model. One range delete and one scan are under way, between any other writes."""

    @initialize(keys=st.sets(KEYS, min_size=8), lo=KEYS, hi=KEYS | st.just(b""))
    def begin(self, keys: set[bytes], lo: bytes, hi: bytes) -> None:
        self.caller, self.keys = Caller(MemoryNode(shards=2)), set(keys)
        for key in sorted(keys):
            self.caller.put(key, b"")
        self.range = {"lo": lo, "hi": hi, "limit": 2}
        self.doomed = {key for key in keys if lo <= key and (not hi or key < hi)}
        self.tokens = [step(self.caller, **self.range).next_token]
        self.steady = set(keys)
        """There since the scan began."""
        self.seen: list[bytes] = []
        self.cursor = b""

    @rule(key=KEYS)
    def put(self, key: bytes) -> None:
        self.caller.put(key, b"")
        self.keys.add(key)

    @rule(key=KEYS)
    def delete(self, key: bytes) -> None:
        self.caller.reply("Delete", kv_pb2.DeleteRequest(key=key))
        self._forget({key})

    @precondition(lambda self: self.tokens[-1])
    @rule()
    def next_step(self) -> None:
        reply = step(self.caller, token=self.tokens[-1], **self.range)
        assert reply.deleted == len(self._gone()) <= 2
        self.tokens.append(reply.next_token)
        assert reply.next_token or not self.doomed

    @rule()
    def late_copies_of_steps_and_of_log_entries_arrive(self) -> None:
        for request in self.caller.node.requests:
            if isinstance(request.operation, DeleteMany):
                self.caller.node.answer(request)
        for token in [b"", *self.tokens[:-1]]:
            step(self.caller, token=token, **self.range)
        self._gone()

    @rule(limit=st.integers(1, 6))
    def a_scan_shows_each_steady_key_once(self, limit: int) -> None:
        page: Any = self.caller.reply("Scan", kv_pb2.ScanRequest(limit=limit, page_token=self.cursor))
        assert set(keys_in([page])) <= self.keys
        self.seen += keys_in([page])
        self.cursor = page.next_page_token
        assert sorted(set(self.seen)) == self.seen
        if not self.cursor:
            assert self.steady <= set(self.seen)
            self.steady, self.seen = set(self.keys), []

    @rule()
    def a_random_key_exists(self) -> None:
        assert random_key(self.caller) in (self.keys or {b""})

    def _gone(self) -> set[bytes]:
        gone = self.keys - set(keys_in(pages_of(self.caller)))
        assert gone <= self.doomed
        self._forget(gone)
        return gone

    def _forget(self, gone: set[bytes]) -> None:
        for keys in (self.keys, self.doomed, self.steady):
            keys -= gone


TestRanges = Ranges.TestCase
TestRanges.settings = settings(max_examples=settings().max_examples // 4)


@pytest.mark.parametrize(("count", "size", "steps"), [(300, 1, [256, 44]), (3, 400_000, [2, 1])])
def test_a_step_is_bounded_and_names_its_keys(count: int, size: int, steps: list[int]) -> None:
    """A step of a range delete is bounded by keys and by bytes, whatever the caller asks for."""
    caller = Caller(MemoryNode(shards=1))
    for number in range(count):
        caller.put(b"k%d" % number, bytes(size))
    token = b""
    while token := step(caller, lo=b"k", limit=10**6, token=token).next_token:
        pass
    assert steps == [len(each.operation.keys) for each in caller.node.requests if type(each.operation) is DeleteMany]


def test_a_failed_step_is_repeated_through_another_gateway() -> None:
    """Another gateway can repeat a failed step, because the token holds all the state."""
    caller = Caller(MemoryNode())
    caller.put(b"k", b"")
    token = step(caller, lo=b"k").next_token
    caller.node.fail = lambda request: OutcomeUnknown("lost") if request.operation.writes() else None
    assert "OUTCOME_UNKNOWN" == caller.refused("DeleteRange", kv_pb2.DeleteRangeRequest(lo=b"k", token=token))
    caller.node.fail = lambda _: None
    assert kv_pb2.DeleteRangeResponse(deleted=1) == step(Caller(caller.node), lo=b"k", token=token)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"lo": b"a", "token": b"x"},
        *(
            {"lo": b"a", "token": DELETE_RANGE_TOKEN.encode(DeleteRangeToken(0, [(slots, 1) for slots in ranges], key))}
            for ranges, key in (([], b""), ([(0, 0)], b""), ([(0, 2), (1, 3)], b""), ([(0, 1)], bytes(600)))
        ),
    ],
)
def test_a_bad_range_delete_reaches_no_shard(fields: dict[str, Any]) -> None:
    """An empty request does not mean every key, and a malformed token is refused."""
    caller = Caller(MemoryNode())
    assert "INVALID_REQUEST" == caller.refused("DeleteRange", kv_pb2.DeleteRangeRequest(**fields))
    assert [] == caller.node.requests


@pytest.mark.slow
def test_random_keys_are_even_though_shards_are_not() -> None:
    """Nine keys in one shard and one in another: each is drawn a tenth of the time."""
    caller = Caller(MemoryNode(shards=2))
    keys = [b"b", *(b"{a}%d" % number for number in range(9))]
    assert {1, 2} == {caller.put(key, b"").header.shard for key in keys}
    drawn = Counter(random_key(caller) for _ in range(600))
    assert all(35 < drawn[key] < 85 for key in keys), drawn


@pytest.mark.slow
def test_a_shard_picks_every_key_of_the_namespace_and_no_other() -> None:
    """A shard's random key can be any key of the namespace and no other, although they share leaves of the tree."""
    shard, random, keys = Shard(), Random(1), [b"%d" % number for number in range(170)]
    shard.run(PutMany(keys, keys), Put(b"other", b"", namespace=SYSTEM_NAMESPACE))
    shard.reload()
    picks = [shard.machine.read(PickKey(random.getrandbits(64)), SHARD_WIDE) for _ in range(2000)]
    assert set(keys) == {pick.stored_key for pick in picks if isinstance(pick, PickKeyResult)}


@pytest.mark.interpreted
def test_a_random_key_is_never_an_expired_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The one live key is found among pages of keys that wait for their removal."""
    monkeypatch.setattr(scan, "SKIPPED_KEYS_MAX", 2)
    caller = Caller(MemoryNode(shards=2))
    for number in range(30):
        caller.put(b"%d" % number, b"", ttl_ms=1)
    for machine in caller.node.machines.values():
        machine.apply(Index(machine.applied_index + 1), Term(1), encode_batch([], proposed_ms=5))
    assert b"" == random_key(caller)
    caller.put(b"2 lives", b"")
    assert {b"2 lives"} == {random_key(caller) for _ in range(20)}


def test_a_token_cannot_widen_the_range() -> None:
    """Only the range is authorized, and a client can forge the token's key."""
    caller = Caller(MemoryNode(shards=1))
    for key in (b"a", b"k"):
        caller.put(key, b"")
    token = DELETE_RANGE_TOKEN.decode(step(caller, lo=b"k").next_token)
    token.start_key = b"a"
    assert 1 == step(caller, lo=b"k", token=DELETE_RANGE_TOKEN.encode(token)).deleted
