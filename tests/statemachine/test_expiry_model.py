"""All commands with a TTL, in random order and with time passing, compared with a dict whose keys expire."""

from dataclasses import dataclass

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raftcache.config.settings import LimitsSection
from raftcache.model.ids import Term
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.merkle.tree import BUILT_LEAF_RECORDS
from raftcache.statemachine.operations import (
    Append,
    AppendResult,
    Command,
    CompareAndSwap,
    Delete,
    Expire,
    Get,
    Increment,
    IncrementResult,
    KeyOperation,
    Operation,
    Put,
    PutMany,
    Renew,
    Result,
    Scan,
    Touch,
    Transaction,
    TransactionResult,
    TtlKind,
    WriteResult,
)
from raftcache.statemachine.scan import SKIPPED_KEYS_MAX
from tests.framework.statemachine.shard import TERM, Shard, slot_for

DAY_AHEAD_MS = 1_800_000_000_000
"""The time of day minus shard time."""
NAMES = [b"a", b"b", b"c"]
KEYS = st.sampled_from(NAMES)
DIGITS = st.sampled_from([b"1", b"2"])
Ttl = tuple[int, TtlKind]
GIVEN = st.tuples(
    st.sampled_from([1, 10, 20]), st.sampled_from([TtlKind.FIXED, TtlKind.SLIDING, TtlKind.UNTIL])
) | st.sampled_from([(0, TtlKind.KEEP), (0, TtlKind.FOREVER), (-5, TtlKind.UNTIL)])
TTLS = GIVEN | st.just((0, TtlKind.FIXED))


@dataclass
class Stored:
    """A key of the model."""

    value: bytes
    version: int
    left_ms: int | None
    sliding_ms: int


class Expiring(RuleBasedStateMachine):
    """The model counts each TTL down, and drops a key at once."""

    def __init__(self) -> None:
        super().__init__()
        self.shard, self.now_ms = Shard(), 1_000
        self.model: dict[bytes, Stored] = {}

    def do(self, operation: Operation, in_transaction: bool = False) -> Result:
        if in_transaction:
            assert isinstance(operation, KeyOperation)
            result = self.do(Transaction(then=(operation,)))
            assert isinstance(result, TransactionResult), result
            return result.results[0]
        day = self.now_ms + DAY_AHEAD_MS
        command = Command(operation, slot_for(operation))
        return self.shard.apply(encode_batch([command], proposed_ms=self.now_ms, time_of_day=(day, day + 7)))[0]

    def sent(self, ttl: Ttl) -> dict:  # type: ignore[type-arg]
        ms, kind = ttl
        return {"ttl_ms": ms + self.now_ms + DAY_AHEAD_MS if kind is TtlKind.UNTIL else ms, "ttl_kind": kind}

    def set_lifetime(self, key: bytes, ttl: Ttl) -> None:
        (ms, kind), stored = ttl, self.model[key]
        if kind is TtlKind.KEEP:
            stored.left_ms = stored.sliding_ms or stored.left_ms
        elif ms < 0:
            del self.model[key]
        else:
            stored.left_ms, stored.sliding_ms = ms or None, ms if kind is TtlKind.SLIDING else 0

    def write(self, key: bytes, value: bytes, ttl: Ttl) -> None:
        stored = self.model.setdefault(key, Stored(value, 0, None, 0))
        stored.value, stored.version = value, stored.version + 1
        self.set_lifetime(key, ttl)

    def value(self, key: bytes) -> bytes | None:
        return self.model[key].value if key in self.model else None

    @rule(ms=st.sampled_from([1, 2, 9, 10]), keys=st.lists(KEYS))
    def pass_time(self, ms: int, keys: list[bytes]) -> None:
        self.now_ms += ms
        self.do(Expire(TERM, keys))
        for key, stored in list(self.model.items()):
            if stored.left_ms is not None:
                stored.left_ms -= ms
                if stored.left_ms <= 0:
                    del self.model[key]

    @rule()
    def remove_what_the_index_names(self) -> None:
        self.do(Expire(TERM, self.shard.expiring(self.now_ms, 10)))
        machine = self.shard.machine
        expiring = sorted((stored.left_ms, key) for key, stored in self.model.items() if stored.left_ms)
        assert (len(self.model), len(expiring)) == (machine.record_count, machine.table.indexes.expiring)
        assert [key for _, key in expiring] == self.shard.expiring(1 << 60, 10)

    @rule(key=KEYS, value=DIGITS, ttl=TTLS, inside=st.booleans())
    def put(self, key: bytes, value: bytes, ttl: Ttl, inside: bool) -> None:
        self.do(Put(key, value, **self.sent(ttl)), inside)
        self.write(key, value, ttl)

    @rule(keys=st.lists(KEYS, min_size=1, max_size=3), ms=st.sampled_from([0, 10]))
    def put_many(self, keys: list[bytes], ms: int) -> None:
        self.do(PutMany(keys, [b"1"] * len(keys), ms))
        for key in keys:
            self.write(key, b"1", (ms, TtlKind.FIXED))

    @rule(key=KEYS, expected=st.none() | DIGITS, ttl=TTLS, inside=st.booleans())
    def swap(self, key: bytes, expected: bytes | None, ttl: Ttl, inside: bool) -> None:
        self.do(CompareAndSwap(key, expected, b"2", **self.sent(ttl)), inside)
        if expected == self.value(key):
            self.write(key, b"2", ttl)

    @rule(key=KEYS, delta=st.sampled_from([-1, 1]), ttl=TTLS)
    def increment(self, key: bytes, delta: int, ttl: Ttl) -> None:
        result = self.do(Increment(key, delta, minimum=1, maximum=2, **self.sent(ttl)))
        number = int(self.value(key) or 0) + delta
        allowed = number <= 2 if delta > 0 else number >= 1
        assert allowed == isinstance(result, IncrementResult)
        if allowed:
            self.write(key, b"%d" % number, (0, TtlKind.KEEP) if key in self.model else ttl)

    @rule(key=KEYS, ttl=TTLS)
    def append(self, key: bytes, ttl: Ttl) -> None:
        append, value = Append(key, b"1", **self.sent(ttl)), (self.value(key) or b"") + b"1"
        append.check(LimitsSection(value_bytes_max=2))
        assert (len(value) <= 2) == isinstance(self.do(append), AppendResult)
        if len(value) <= 2:
            self.write(key, value, (0, TtlKind.KEEP) if key in self.model else ttl)

    @rule(key=KEYS, ttl=GIVEN, inside=st.booleans())
    def touch(self, key: bytes, ttl: Ttl, inside: bool) -> None:
        revision = self.shard.machine.revision + (key in self.model and ttl[1] is not TtlKind.KEEP)
        assert WriteResult(revision, key in self.model) == self.do(Touch(key, **self.sent(ttl)), inside)
        if key in self.model:
            self.set_lifetime(key, ttl)

    @rule(key=KEYS, inside=st.booleans())
    def delete(self, key: bytes, inside: bool) -> None:
        result = self.do(Delete(key), inside)
        assert isinstance(result, WriteResult)
        assert (self.model.pop(key, None) is not None) == result.deleted

    @rule(key=KEYS)
    def get_in_a_transaction(self, key: bytes) -> None:
        self.do(Get(key), True)
        if key in self.model and (self.model[key].left_ms or 0) < 0.9 * self.model[key].sliding_ms:
            self.set_lifetime(key, (0, TtlKind.KEEP))

    @rule(key=KEYS, term=st.sampled_from([TERM, Term(TERM + 1)]))
    def renew(self, key: bytes, term: Term) -> None:
        self.do(Renew(term, [key]))
        if key in self.model and term == TERM:
            self.set_lifetime(key, (0, TtlKind.KEEP))

    @rule()
    def restart(self) -> None:
        self.shard.assert_verified()
        self.shard.reload()

    @invariant()
    def reads_find_the_model(self) -> None:
        entries = self.shard.scan(Scan(b"")).entries
        assert entries == [entry for key in NAMES if (entry := self.shard.get(key))]
        assert self.model == {
            each.key: Stored(each.value, each.version, each.ttl_ms or None, each.sliding_ms) for each in entries
        }


TestExpiring = Expiring.TestCase
TestExpiring.settings = settings(deadline=None, stateful_step_count=30)


@pytest.mark.slow
def test_expiry_index_is_complete_after_a_load() -> None:
    """The loaded keys and the later writes are in one order."""
    shard, keys = Shard(), [b"%05d" % number for number in range(2 * BUILT_LEAF_RECORDS)]
    shard.run(PutMany(keys, keys, 100))
    shard.reload()
    shard.run(Delete(keys[0]), Put(keys[-1], b""), Touch(keys[1], 5), Touch(keys[-2], 6))
    assert [keys[1], keys[-2], *keys[2:-2]] == shard.expiring(100, len(keys))


def test_page_ends_after_many_expired_keys() -> None:
    """A scan ends its page after `SKIPPED_KEYS_MAX` expired keys, so that it does not block the event loop."""
    shard, keys = Shard(), [b"%05d" % number for number in range(SKIPPED_KEYS_MAX + 5)]
    shard.run(PutMany(keys, keys, 1))
    shard.run(Put(b"z", b""), at_ms=1)
    page = shard.scan(Scan(b""))
    assert ([], True) == (page.entries, page.more)
    assert [b"z"] == [entry.key for entry in shard.scan(Scan(page.next_key)).entries]
