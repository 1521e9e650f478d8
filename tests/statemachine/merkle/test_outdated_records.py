"""A state machine uses no record that a lost disk write has brought back, and raises no false alarm."""

import random
from collections.abc import Callable

import pytest

from raftcache.errors import Corruption
from raftcache.model.ids import Slot
from raftcache.statemachine.indexes.split_copy_tracker import SplitCopyTracker
from raftcache.statemachine.merkle.node import CHECKSUM_BYTES
from raftcache.statemachine.merkle.tree import BUILT_LEAF_RECORDS
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import Delete, Expire, Increment, Put, Scan, Touch
from raftcache.statemachine.split import SplitCopyBatch
from tests.framework.statemachine.shard import TERM, Shard

KEYS = [b"k%04d" % number for number in range(BUILT_LEAF_RECORDS + 10)]
KEY = KEYS[-1]
STORED = DEFAULT_PREFIX + KEY

USES: dict[str, Callable[[Shard], object]] = {
    "get": lambda shard: shard.get(KEY),
    "scan": lambda shard: shard.scan(Scan(b"", None)),
    "scan up to a buffered key": lambda shard: (shard.one(Put(b"z", b"")), shard.scan(Scan(b"", None))),
    "put": lambda shard: shard.one(Put(KEY, b"3")),
    "increment": lambda shard: shard.one(Increment(KEY, 1)),
    "delete": lambda shard: shard.one(Delete(KEY)),
    "expiry": lambda shard: shard.run(Expire(TERM, [KEY]), at_ms=10),
    "split": lambda shard: SplitCopyBatch(shard.machine.table, SplitCopyTracker(), Slot(1)).add_next(1 << 20),
}


def replace_key(shard: Shard, write: Put | Delete) -> bytes:
    """Stores a version of `KEY`, replaces it by `write`, and returns the replaced record."""
    shard.one(Put(KEY, b"1", ttl_ms=5))
    older = shard.records.get(STORED)
    shard.one(write)
    assert older is not None
    return older


@pytest.mark.parametrize("lost", [Put(KEY, b"2"), Delete(KEY)], ids=["put", "delete"])
@pytest.mark.parametrize("use", USES)
def test_outdated_record_is_never_used(use: str, lost: Put | Delete) -> None:
    """Whatever meets the earlier record of an overwritten or deleted key raises `Corruption`. A lookup of a deleted key
    does not meet it, because the tree already proves that the key is absent.
    """
    shard, intact = Shard(), Shard()
    older = replace_key(shard, lost)
    replace_key(intact, lost)
    shard.records.put(STORED, older)
    if isinstance(lost, Delete) and not use.startswith(("scan", "split")):
        assert USES[use](intact) == USES[use](shard)
        assert intact.machine.state_hash == shard.machine.state_hash
    else:
        with pytest.raises(Corruption, match=r"outdated version|are found where"):
            USES[use](shard)


def test_record_from_before_the_load_is_refused() -> None:
    """No loaded record is trusted, not even right after the load."""
    shard = Shard()
    older = replace_key(shard, Put(KEY, b"2"))
    shard.reload()
    shard.records.put(STORED, older)
    with pytest.raises(Corruption, match="outdated version"):
        shard.get(KEY)


def test_record_from_after_the_load_is_refused_at_once() -> None:
    """The loaded checksums and the later ones are in one table."""
    shard = Shard()
    shard.one(Put(b"loaded", b""))
    shard.reload()
    older = replace_key(shard, Put(KEY, b"2"))
    shard.records.put(STORED, older)
    with pytest.raises(Corruption, match="outdated version"):
        shard.get(KEY)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_writes_after_a_load_are_no_damage(seed: int) -> None:
    """Whether writes are buffered, half stored or stored, exactly the current records end up listed."""
    shard, draw = Shard(), random.Random(seed)
    shard.run(*[Put(key, b"v") for key in KEYS])
    shard.reload()
    machine = shard.machine
    for _ in range(9):
        keys = draw.sample(KEYS, 60)
        shard.run(*[draw.choice([Delete(key), Put(key, b"w"), Put(key + b"x", b"w"), Touch(key, 9)]) for key in keys])
        if not machine.write_back.storing:
            machine.write_back.begin_storing()
        machine.write_back.store_some(50)
    machine.flush()
    records = machine.table.records
    assert machine.record_count == len(list(records.scan(DEFAULT_PREFIX, b"E"))) == records.tree.record_count


@pytest.mark.parametrize("deleted", [b"none", b"a"])
@pytest.mark.parametrize("loaded", [1, 2])
def test_records_with_equal_checksums_are_no_damage(loaded: int, deleted: bytes) -> None:
    """One shard in six has such a pair among ten million records, on all its replicas, and a client can make one."""
    shard, puts = Shard(), [Put(b"a", b"2319194"), Put(b"b", b"62834922")]
    for number, put in enumerate(puts, 1):
        shard.one(put)
        if number == loaded:
            shard.reload()
    assert 1 == len({record[-CHECKSUM_BYTES:] for _, record in shard.records.scan(DEFAULT_PREFIX, b"E")})
    shard.one(Delete(deleted))
    assert [put.key for put in puts if put.key != deleted] == [each.key for each in shard.scan(Scan(b"", None)).entries]
