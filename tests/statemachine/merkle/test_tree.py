"""The Merkle tree lists exactly the stored records, whether it is in memory, half converted or stored."""

import random
from collections import Counter
from itertools import count

import pytest

from raftcache.errors import Corruption
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.merkle import tree as tree_module
from raftcache.statemachine.merkle import verified_records
from raftcache.statemachine.merkle.node import (
    CHECKSUM_BYTES,
    ENTRY_BYTES,
    MerkleBranch,
    MerkleLeaf,
    MerkleNode,
    entry_of,
    key_hash_of,
    node_key,
)
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.statemachine.merkle.tree import LEAF_RECORDS_MAX, MerkleTree
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, KEYS_END, TABLE_DATA, TABLE_TREE, seal, table_end
from tests.framework.fakes.records import MemoryRecords, empty_memtable
from tests.simulation.zoo import broken

TREE_END = table_end(TABLE_TREE)
KEYS = [DEFAULT_PREFIX + b"%05d" % number for number in range(1000)]


class CountedRecords(MemoryRecords):
    """Records that count the lookups and the writes of each key."""

    def __init__(self) -> None:
        super().__init__()
        self.gets, self.puts = Counter[bytes](), Counter[bytes]()

    def get(self, key: bytes) -> bytes | None:
        self.gets[key] += 1
        return super().get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self.puts[key] += 1
        super().put(key, value)


def record_of(key: bytes, version: int = 0) -> bytes:
    return seal(key, b"\1\0" + version.to_bytes(24))


def write_back(table: Memtable) -> None:
    while table.frozen or table.active:
        if not table.frozen:
            table.freeze()
        table.write_back(24, 1 << 20)


def convert(table: Memtable) -> None:
    while not table.tree.is_stored:
        table.tree.convert_some()


def reopen(table: Memtable, cache_bytes: int = 1 << 20) -> Memtable:
    return Memtable(table.stored, MerkleTree.open(table.stored, MerkleNodeCache(cache_bytes), table.tree.root))


def filled(records: MemoryRecords, keys: list[bytes] = KEYS) -> Memtable:
    """Returns a memtable over `keys`, whose tree is stored and has no node in its cache."""
    table = empty_memtable(records)
    for key in keys:
        table.put(key, record_of(key))
    write_back(table)
    convert(table)
    return reopen(table)


def check_node(table: Memtable, node: MerkleNode, lo: bytes, hi: bytes) -> list[bytes]:
    """Asserts that `node` lists exactly the stored records in `[lo, hi)`, and returns the record keys of its subtree."""
    if isinstance(node, MerkleLeaf):
        entries = [node.entries[at : at + ENTRY_BYTES] for at in range(0, len(node.entries), ENTRY_BYTES)]
        assert sorted(entry_of(*item) for item in table.stored.scan(lo, hi)) == sorted(entries)
        return [node_key(0, lo)]
    assert isinstance(node, MerkleBranch)
    assert lo == node.starts[0]
    assert sorted({*node.starts, hi}) == [*node.starts, hi]
    names = [node_key(node.level, lo)]
    for at, end in enumerate([*node.starts[1:], hi]):
        child = table.tree._child(node, at, False)
        assert node.counts[at] == child.record_count()
        names += check_node(table, child, node.starts[at], end)
    return names


def check_tree(table: Memtable) -> int:
    """Asserts that the tree is right, and that a stored one has left no other node behind. Returns its node count."""
    names = check_node(table, table.tree._root, TABLE_DATA, KEYS_END)
    if table.tree.root:
        assert sorted(names) == table.stored.keys(TABLE_TREE, TREE_END, 1 << 30)
    return len(names)


@pytest.fixture
def small_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a few hundred keys fill a tree of four levels, in which many keys have the same hash."""
    for module in (tree_module, verified_records):
        monkeypatch.setattr(module, "LEAF_RECORDS_MAX", 8)
    monkeypatch.setattr(tree_module, "CHILDREN_MAX", 5)
    monkeypatch.setattr(tree_module, "CONVERTED_NODES", 2)
    monkeypatch.setattr("raftcache.statemachine.merkle.node._digest", lambda key: bytes([sum(key) % 7]) * 8)


@pytest.mark.interpreted
@pytest.mark.usefixtures("small_nodes")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_tree_agrees_with_a_dict_while_it_grows_converts_and_shrinks(seed: int) -> None:
    """Reads give no wrong answer and no false alarm, with a cache of a few nodes and writes that are half stored."""
    draw, now, levels = random.Random(seed), dict[bytes, bytes](), set[int]()
    table = empty_memtable(MemoryRecords(), MerkleNodeCache(2000))
    for step in range(3000):
        key = draw.choice(KEYS[:400])
        if draw.random() < (0.8 if step < 1400 else 0.03):
            now[key] = record_of(key, step)
            table.put(key, now[key])
        else:
            assert (now.pop(key, None) is not None) == table.delete(key)
        if step % 37 == 0 and not table.frozen:
            table.freeze()
        if table.frozen:
            table.write_back(2, 1 << 20)
        if step > 200 * seed + 300 and step % 9 == 0 and not table.tree.is_stored:
            table.tree.convert_some()
        if step % 50 == 0:
            lo, hi = sorted(draw.sample(KEYS[:400], 2))
            expected = sorted(item for item in now.items() if lo <= item[0] < hi)
            assert expected == list(table.scan(lo, hi))
            assert [key for key, _ in expected][:9] == table.keys(lo, hi, 9)
            assert table.pick_random(lo, hi, step) in ([key for key, _ in expected] or [None])
            check_tree(table)
            levels.add(table.tree._root.level)
        if step % 500 == 499 and table.tree.is_stored:
            write_back(table)
            table = reopen(table, 2000)
        assert now.get(key) == table.get(key)
    for key in now:
        table.delete(key)
    write_back(table)
    assert max(levels) >= 3
    assert table.tree.is_stored
    assert 2 == check_tree(table)


def colliding_keys() -> tuple[bytes, bytes]:
    """Returns two keys whose entries begin with the same hash."""
    seen: dict[bytes, bytes] = {}
    for number in count():
        key = DEFAULT_PREFIX + b"%d" % number
        if (other := seen.setdefault(key_hash_of(key), key)) != key:
            return other, key
    raise AssertionError


def test_keys_with_the_same_hash_keep_their_own_entries() -> None:
    """Each is created, overwritten and deleted without affecting the other, and its absence is no damage."""
    first, second = colliding_keys()
    table = filled(MemoryRecords(), [first])
    assert table.get(second) is None
    for key, version in ((second, 1), (second, 2), (first, 3)):
        table.put(key, record_of(key, version))
        write_back(table)
        check_tree(table)
    table.delete(second)
    write_back(table)
    assert [record_of(first, 3), None] == [table.get(first), table.get(second)]


def test_damaged_checksum_is_not_taken_for_that_of_a_key_with_the_same_hash() -> None:
    """A write-back would otherwise remove the entry of the wrong key."""
    first, second = colliding_keys()
    table = filled(MemoryRecords(), [first, second])
    table.delete(first)
    table.stored.put(first, record_of(first)[:-CHECKSUM_BYTES] + record_of(second)[-CHECKSUM_BYTES:])
    with pytest.raises(Corruption, match="checksum"):
        write_back(table)


@pytest.mark.parametrize("at", range(-CHECKSUM_BYTES, 0))
def test_each_byte_of_a_listed_checksum_is_compared(at: int) -> None:
    """Each byte that is left out would let 256 times as many outdated records pass."""
    table, record = filled(MemoryRecords(), KEYS[:1]), bytearray(record_of(KEYS[0]))
    record[at] ^= 1
    table.stored.put(KEYS[0], bytes(record))
    with pytest.raises(Corruption, match="checksum"):
        table.get(KEYS[0])


@pytest.mark.parametrize("listed", [[0, 1, 3], [1, 0, 2]], ids=["another key", "another order"])
def test_listing_with_the_right_number_of_keys_may_still_be_refused(
    listed: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A listing reads no records, so no checksum would reveal a flipped bit in a key or in its position."""
    records = MemoryRecords()
    table = filled(records, KEYS[:3])
    monkeypatch.setattr(records, "keys", lambda *_: [KEYS[at] for at in listed])
    with pytest.raises(Corruption, match="hides keys"):
        table.keys(TABLE_DATA, KEYS_END, 9)


def test_nothing_is_stored_before_the_conversion() -> None:
    """So a state without a tree can be opened on a full disk."""
    table = empty_memtable(MemoryRecords())
    for key in KEYS:
        table.put(key, record_of(key))
    write_back(table)
    assert (KEYS, b"") == (table.stored.keys(b"", b"\xff", 9999), table.tree.root)


def test_conversion_deletes_the_nodes_of_an_interrupted_one() -> None:
    """They may have other ranges than the new nodes, and would otherwise stay for ever."""
    records = MemoryRecords({node_key(0, key): b"left behind" for key in KEYS[:100]})
    check_tree(filled(records))


def test_opening_and_a_read_load_only_the_path_to_one_leaf() -> None:
    """A miss reads no record, and a second read no node."""
    records = CountedRecords()
    table = filled(records)
    records.gets.clear()
    table = reopen(table)
    assert [record_of(KEYS[500]), None] == [table.get(KEYS[500]), table.get(KEYS[500] + b"x")]
    assert [TABLE_DATA, TABLE_TREE, TABLE_TREE] == sorted(key[:1] for key in records.gets.elements())


def test_write_back_stores_each_node_once() -> None:
    """That holds although it takes many slices, several of which change the same leaf."""
    records = CountedRecords()
    table = filled(records)
    records.puts.clear()
    for key in KEYS:
        table.put(key, record_of(key, 1))
    write_back(table)
    assert {1} == set(records.puts.values())
    assert len(KEYS) + check_tree(table) == len(records.puts)


def test_ascending_keys_fill_their_leaves() -> None:
    """Splitting each leaf in the middle would double their number."""
    assert check_tree(filled(MemoryRecords())) <= 2 + len(KEYS) / (0.85 * LEAF_RECORDS_MAX)


@pytest.mark.parametrize("level", [0, 1], ids=["leaf", "root"])
@pytest.mark.parametrize("damage", ["flipped", "missing", "outdated"])
def test_damaged_node_is_never_used(damage: str, level: int) -> None:
    """An outdated node and the outdated record that it lists agree with each other, but not with the root's digest."""
    records, name = MemoryRecords(), node_key(level, TABLE_DATA)
    table = filled(records)
    older = records.get(name) or b""
    table.put(KEYS[0], record_of(KEYS[0], 1))
    write_back(table)
    newer = records.get(name) or b""
    if damage == "missing":
        records.delete(name)
    elif damage == "flipped":
        records.put(name, newer[:5] + bytes([newer[5] ^ 1]) + newer[6:])
    else:
        records.put(name, older)
        records.put(KEYS[0], record_of(KEYS[0]))
    with pytest.raises(Corruption, match=r"Merkle tree|checksum"):
        reopen(table).get(KEYS[0])


@pytest.mark.interpreted
def test_broken_build_trusts_an_outdated_node() -> None:
    """The test above fails if a node is not compared with the digest in its parent."""
    with broken("outdated_node_trusted"), pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        test_damaged_node_is_never_used("outdated", 0)


def test_change_does_not_reach_another_tree_through_the_cache() -> None:
    """A replica that goes back to its checkpoint finds the nodes of its earlier state in the process's cache."""
    records, cache = MemoryRecords(), MerkleNodeCache()
    root = filled(records, KEYS[:3]).tree.root
    changed, checkpoint = (Memtable(each, MerkleTree.open(each, cache, root)) for each in (records, records.copy()))
    changed.delete(KEYS[0])
    write_back(changed)
    assert (None, record_of(KEYS[0])) == (changed.get(KEYS[0]), checkpoint.get(KEYS[0]))


def test_cache_stays_within_its_budget_and_keeps_what_is_used() -> None:
    """The leaf that is read again and again is loaded once, while the others pass through."""
    records = CountedRecords()
    keys = [DEFAULT_PREFIX + b"%05d" % number for number in range(3000)]
    table = reopen(filled(records, keys), cache_bytes=8000)
    records.gets.clear()
    for key in keys[::50]:
        table.get(key)
        table.get(keys[0])
    cache = table.tree._cache
    assert sum(node.memory_bytes for node in (cache._younger | cache._older).values()) <= 8000 + 1500
    assert 1 == records.gets[node_key(0, TABLE_DATA)]


@pytest.mark.slow
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(("step", "is_emptied"), [(1, True), (-1, True), (5, False), (-5, False)])
def test_only_adjacent_deletions_empty_a_range(step: int, is_emptied: bool, is_stored: bool) -> None:
    """The keys between scattered tombstones may be in the store or in the memtable."""
    table, keys = empty_memtable(MemoryRecords()), [DEFAULT_PREFIX + b"%05d" % number for number in range(3000)]
    for key in keys:
        table.put(key, record_of(key))
    if is_stored:
        write_back(table)
    for key in keys[::step][:600]:
        table.delete(key)
    assert is_emptied == table.has_emptied_range
    assert [key for key, _ in table.scan(TABLE_DATA, KEYS_END)] == table.keys(TABLE_DATA, KEYS_END, len(keys))
    assert is_emptied == table.has_emptied_range


@pytest.mark.parametrize("read", ["scan", "keys"])
def test_read_finds_an_emptied_range_that_the_samples_miss(read: str) -> None:
    """A worker deletes each job and then its lock, so every sampled deletion is that of the lock."""
    table, lock = empty_memtable(MemoryRecords()), DEFAULT_PREFIX + b"lock"
    for key in KEYS:
        table.put(key, record_of(key))
    write_back(table)
    for key in KEYS[:600]:
        table.put(lock, record_of(lock))
        table.delete(key)
        table.delete(lock)
    first = next(table.scan(TABLE_DATA, KEYS_END))[0] if read == "scan" else table.keys(TABLE_DATA, KEYS_END, 1)[0]
    assert (KEYS[600], True) == (first, table.has_emptied_range)


def test_random_keys_are_uniform_over_the_store_and_the_memtable() -> None:
    """Keys that are stored, overwritten, frozen or only buffered are all equally likely, and deleted ones never come."""
    table, keys = filled(MemoryRecords(), KEYS[:300]), KEYS[280:320]
    for key in keys[10:30]:
        table.put(key, record_of(key, 1))
    table.freeze()
    for key in keys[15:]:
        table.put(key, record_of(key, 2))
    for key in keys[::10]:
        table.delete(key)
    picks = Counter(table.pick_random(keys[0], KEYS_END, draw) for draw in range(3600))
    assert set(keys) - set(keys[::10]) == set(picks)
    assert all(60 < number < 140 for number in picks.values()), picks
