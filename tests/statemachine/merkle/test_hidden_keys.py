"""A key that the records have lost is never reported as absent: not to reads, nor to conditions, nor to scans."""

from collections.abc import Callable

import pytest

from raftcache.errors import Corruption
from raftcache.model.ids import Slot
from raftcache.statemachine.indexes.split_copy_tracker import SplitCopyTracker
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.merkle.tree import BUILT_LEAF_RECORDS
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import (
    CompareAndSwap,
    Condition,
    ConditionKind,
    Delete,
    Get,
    Increment,
    PickKey,
    Put,
    Scan,
    Transaction,
)
from raftcache.statemachine.split import SplitCopyBatch
from raftcache.statemachine.tables.changes import ChangeKind
from tests.framework.fakes.records import MemoryRecords
from tests.framework.statemachine.shard import Shard
from tests.simulation.zoo import broken

PREFIX = b"D\0\0\0\0"
KEYS = [b"k%04d" % number for number in range(500)]
LOST = KEYS[250]
ABSENT = (Condition(LOST, ConditionKind.ABSENT),)


class LossyRecords(MemoryRecords):
    """Records that simulate a damaged B-tree: one key is missing from lookups, and optionally from scans too."""

    lost = b""
    scans_find_it = False

    def get(self, key: bytes) -> bytes | None:
        return None if key == self.lost else super().get(key)

    def lose(self, key: bytes, *, scans_find_it: bool) -> None:
        self.lost = PREFIX + key
        if not scans_find_it:
            assert self.delete(self.lost)


def written(*, scans_find_it: bool) -> Shard:
    """A shard with `KEYS`, one of which its records have lost."""
    records = LossyRecords()
    shard = Shard(records=records)
    shard.run(*(Put(key, b"value") for key in KEYS))
    shard.machine.flush()
    records.lose(LOST, scans_find_it=scans_find_it)
    return shard


@pytest.mark.slow
@pytest.mark.parametrize("scans_find_it", [False, True])
@pytest.mark.parametrize(
    "ask",
    [
        lambda shard: shard.get(LOST),
        lambda shard: shard.one(Put(LOST, b"second owner", conditions=ABSENT)),
        lambda shard: shard.one(Put(LOST, b"plain")),
        lambda shard: shard.one(Delete(LOST)),
        lambda shard: shard.one(CompareAndSwap(LOST, None, b"second owner")),
        lambda shard: shard.one(Increment(LOST, 1)),
        lambda shard: shard.one(Transaction(ABSENT, (Put(LOST, b"second owner"),), ())),
        lambda shard: shard.one(Transaction((), (Get(LOST),), ())),
    ],
    ids=["get", "put if absent", "put", "delete", "compare and swap", "increment", "condition", "get in a transaction"],
)
def test_a_hidden_key_is_no_absent_key(ask: Callable[[Shard], object], scans_find_it: bool) -> None:
    """Every operation that would act on the absence of a lost key raises `Corruption`."""
    with pytest.raises(Corruption, match="hides keys"):
        ask(written(scans_find_it=scans_find_it))


@pytest.mark.slow
@pytest.mark.parametrize(
    "scan",
    [
        Scan(b""),
        Scan(b"", count_only=True),
        Scan(LOST, limit=1),
        Scan(KEYS[249], KEYS[252]),
        Scan(KEYS[245], limit=6),
        Scan(LOST, LOST + b"\0"),
    ],
    ids=["all", "count", "from it", "around it", "page that ends behind it", "nothing else"],
)
def test_a_scan_misses_no_hidden_key(scan: Scan) -> None:
    """A scan whose range contains a lost key raises `Corruption`."""
    with pytest.raises(Corruption, match="hides keys"):
        written(scans_find_it=False).scan(scan)


@pytest.mark.slow
@pytest.mark.parametrize(
    "met", [[2, 1, 3], [1, 2, 2], [1, 2, 4], [0, 1, 2]], ids=["order", "twice", "behind", "before"]
)
@pytest.mark.parametrize("method", ["keys", "scan"])
def test_a_scan_with_misplaced_keys_is_refused(met: list[int], method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that lists or returns keys out of order, twice or outside their range causes `Corruption`."""
    shard = Shard()
    shard.run(*(Put(key, b"value") for key in KEYS[1:4]))
    records, found = shard.records, [PREFIX + KEYS[at] for at in met]
    answers = {"keys": lambda *_: found, "scan": lambda *_: iter([(key, records.get(key) or b"") for key in found])}
    monkeypatch.setattr(records, method, answers[method])
    with pytest.raises(Corruption, match="hides keys"):
        shard.scan(Scan(b""))


@pytest.mark.slow
@pytest.mark.interpreted
def test_broken_build_misses_a_hidden_key() -> None:
    """A scan skips the key unless it is compared with the tree."""
    with broken("scanned_keys_trusted"):
        assert len(KEYS) - 1 == written(scans_find_it=False).scan(Scan(b"", count_only=True)).count


def test_scans_elsewhere_and_other_misses_go_on() -> None:
    """Scans and lookups that do not touch the lost key still work."""
    shard = written(scans_find_it=False)
    assert KEYS[:5] == [entry.key for entry in shard.scan(Scan(b"", limit=5)).entries]
    assert shard.get(b"never written") is None


def test_loaded_state_is_covered_at_once() -> None:
    """A key that is lost right after the load is noticed by its read, and one that was lost before by the count."""
    shard, count = Shard(), BUILT_LEAF_RECORDS + 10
    shard.run(*(Put(b"%06d" % number, b"") for number in range(count)))
    shard.reload()
    shard.records.delete(PREFIX + b"%06d" % (count - 5))
    with pytest.raises(Corruption, match="hides keys"):
        shard.get(b"%06d" % (count - 5))
    with pytest.raises(Corruption, match=f"holds {count - 1} keys, and {count} were written"):
        StateMachine(shard.records, shard.limits)


@pytest.mark.parametrize("use", ["garbage collection", "random key", "split", "split of a change", "import", "removal"])
def test_background_work_notices_a_hidden_key(use: str) -> None:
    """It raises `Corruption`, so that the replica is repaired instead of working on without the key."""
    shard, tracker, stored = Shard(), SplitCopyTracker(), DEFAULT_PREFIX + b"k"
    shard.one(Put(b"k", b"v"))
    shard.records.delete(stored)
    table = shard.machine.table
    if use == "split of a change":
        tracker.cursor = b"E"
        tracker.on_changed(stored, 1, False)
    uses = {
        "garbage collection": lambda: shard.machine.first_keys(0, 10),
        "random key": lambda: PickKey(0).read(table),
        "split": lambda: SplitCopyBatch(table, tracker, Slot(1)).add_next(1 << 20),
        "split of a change": lambda: SplitCopyBatch(table, tracker, Slot(1)).add_changed(1 << 20),
        "import": lambda: table.import_record(stored, None),
        "removal": lambda: table.discard(b"k", 0, ChangeKind.EXPIRED),
    }
    with pytest.raises(Corruption, match="hides keys"):
        uses[use]()
