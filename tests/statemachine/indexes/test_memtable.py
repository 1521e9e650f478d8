"""The memtable: reads give the same result whether a record is active, frozen or stored."""

import random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftcache.statemachine.indexes import memtable
from raftcache.statemachine.indexes.memtable import SortedKeyRuns
from tests.framework.fakes.records import MemoryRecords, empty_memtable

KEYS = st.sampled_from([b"a", b"a\0", b"ab", b"b", b"c"])
"""Few, so that each is written, removed and stored again and again."""
STEPS = st.lists(
    st.tuples(st.just("put"), KEYS, st.binary(max_size=3))
    | st.tuples(st.sampled_from(["delete", "freeze_from"]), KEYS, st.just(b""))
    | st.tuples(st.sampled_from(["store", "store", "freeze"]), st.just(b""), st.just(b""))
    | st.tuples(st.just("scan"), KEYS, KEYS),
    max_size=60,
)


@pytest.mark.slow
@given(STEPS, st.integers(1, 3))
@example([("put", b"a", b"1"), ("freeze", b"", b""), ("delete", b"a", b"")], 1)
@example([("put", b"a", b"1"), ("delete", b"a", b""), ("put", b"a", b"2")], 1)
@example([*[("put", each, b"1") for each in (b"a", b"b", b"c")], ("delete", b"c", b""), ("freeze_from", b"b", b"")], 1)
def test_a_memtable_agrees_with_a_dict(steps: list[tuple[str, bytes, bytes]], slice_records: int) -> None:
    """After any sequence of writes, scans and write-backs, the memtable and finally the stored records agree with a
    dict.
    """
    records = MemoryRecords()
    table = empty_memtable(records)
    now: dict[bytes, bytes] = {}
    for step, key, value in steps:
        if step == "put":
            table.put(key, value)
            now[key] = value
        elif step == "delete":
            assert (now.pop(key, None) is not None) == table.delete(key)
        elif step == "freeze" and not table.frozen:
            table.freeze()
        elif step == "freeze_from" and not table.frozen:
            table.freeze_from(key)
            assert max(table.active, default=b"") < key <= min(table.frozen, default=key)
        elif step == "store" and table.frozen:
            table.write_back(slice_records, 1 << 20)
        elif step == "scan":
            hi = max(key, value)
            expected = [(k, v) for k, v in sorted(now.items()) if key <= k < hi]
            assert expected == list(table.scan(key, hi))
            for most in (1, 2, 1000):
                assert [k for k, _ in expected][:most] == table.keys(key, hi, most)
        assert not key or now.get(key) == table.get(key)
        assert list(table.active.values()).count(None) == table.removed
    assert sorted(now.items()) == list(table.scan(b"", None))
    while table.frozen or table.active:
        if not table.frozen:
            table.freeze()
        table.write_back(slice_records, 1 << 20)
    assert 0 == table.active_bytes == table.frozen_bytes
    assert sorted(now.items()) == list(records.scan(b"", None))


def test_frozen_removal_hides_the_stored_record() -> None:
    """A frozen deletion hides the stored record from lookups, scans and key lists."""
    table = empty_memtable(MemoryRecords({b"a": b"1", b"b": b"2"}))
    table.delete(b"a")
    table.freeze()
    assert table.get(b"a") is None
    assert [(b"b", b"2")] == list(table.scan(b"", None))
    assert [b"b"] == table.keys(b"a", b"c", 10)


def test_long_scan_skips_no_key_between_its_steps() -> None:
    """A long scan returns every key, even if each is the immediate successor of the one before."""
    table = empty_memtable(MemoryRecords())
    keys = [b"k" + bytes(zeros) for zeros in range(100)]
    for key in keys:
        table.put(key, b"v")
    assert keys == [key for key, _ in table.scan(b"", None)]


def test_a_slice_ends_at_its_bytes() -> None:
    """A write-back stops at its byte limit, but writes at least one record."""
    table = empty_memtable(MemoryRecords())
    for number in range(6):
        table.put(b"%d" % number, bytes(1_000))
    table.freeze()
    assert 1_000 < table.write_back(100, 1) < 2_000
    assert 3_000 < table.write_back(100, 3_000) < 5_000
    assert 2 == len(table.frozen)


def test_removed_keys_are_passed_in_long_steps() -> None:
    """Listing keys skips 10,000 deleted ones in few queries, so that it does not block the event loop."""

    class Counted(MemoryRecords):
        queries = 0

        def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
            self.queries += 1
            return super().keys(lo, hi, most)

    records = Counted({b"%05d" % number: b"v" for number in range(10_000)})
    table = empty_memtable(records)
    for number in range(9_999):
        table.delete(b"%05d" % number)
    assert [b"09999"] == table.keys(b"0", b"1", 2)
    assert records.queries < 25


@pytest.mark.interpreted
def test_many_keys_are_kept_in_few_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Frequent queries return the right keys and do not increase the number of sorted runs."""
    monkeypatch.setattr(memtable, "RUN_KEYS", 8)
    monkeypatch.setattr(memtable, "RUN_KEYS_MAX", 64)
    chance = random.Random(2)
    order, keys = SortedKeyRuns(), set[bytes]()
    for number in range(1_000):
        key = chance.randbytes(4)
        if key not in keys:
            keys.add(key)
            order.add(key)
        if number % 7 == 0:
            lo = chance.randbytes(1)
            assert sorted(key for key in keys if key >= lo)[:9] == order.first(lo, None, 9)
    assert len(order._runs) <= 1_000 / 32 + 4
    assert sorted(keys) == order.first(b"", None, 10_000)
