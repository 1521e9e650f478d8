"""The counted B+tree behaves like a list or a sorted dictionary, and stores exactly the pages that it uses."""

import random
from bisect import bisect_left
from itertools import islice

import pytest

from raftcache.errors import InvalidRequest
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.tree import BOUND_BYTES_MAX, CountedTree
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.splices import apply_splices, splices_between
from tests.framework.statemachine.collections import StoredCollection

pytestmark = pytest.mark.interpreted  # `StoredCollection` is a subclass of a compiled class.

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 60))]


def items_of(tree: CountedTree, lo: int, hi: int, *, reverse: bool = False) -> list[tuple[bytes, bytes]]:
    return [item for chunk in tree.chunks(lo, hi, reverse=reverse) for item in zip(*chunk, strict=True)]


def random_value(draw: random.Random) -> bytes:
    return draw.randbytes(draw.choice([0, 1, 3, 3, 8, 8, 30, 300]))


def change_list(draw: random.Random, tree: CountedTree, model: list[tuple[bytes, bytes]], grows: bool) -> None:
    rank, choice = draw.choice([0, len(model), draw.randint(0, len(model))]), draw.random()
    if not model or choice < (0.7 if grows else 0.2):
        model.insert(rank, (b"", random_value(draw)))
        tree.insert_at(rank, *model[rank])
    elif choice < 0.8:
        rank = min(rank, len(model) - 1)
        assert model.pop(rank) == tree.remove_at(rank)
    elif choice < (0.998 if grows else 0.95):
        rank, value = min(rank, len(model) - 1), random_value(draw)
        assert model[rank][1] == tree.set_at(rank, value)
        model[rank] = (b"", value)
    else:
        lo, hi = sorted([rank, draw.randint(0, len(model))])
        tree.remove_range(lo, hi)
        del model[lo:hi]


def change_map(draw: random.Random, tree: CountedTree, model: list[tuple[bytes, bytes]], grows: bool) -> None:
    # Some keys agree in more bytes than a bound holds.
    prefix = b"p" * draw.choice([0, 0, 1, BOUND_BYTES_MAX - 2, BOUND_BYTES_MAX, 200])
    key, choice = prefix + b"%d" % draw.randrange(300), draw.random()
    if model and not grows:
        key = draw.choice(model)[0]
    rank = bisect_left(model, (key, b""))
    old = model[rank][1] if rank < len(model) and model[rank][0] == key else None
    assert (rank, old) == (tree.rank(key), tree.get(key))
    if choice < (0.8 if grows else 0.2):
        model[rank : rank + (old is not None)] = [(key, random_value(draw))]
        assert old == tree.put(*model[rank])
    elif choice < (0.998 if grows else 0.97):
        del model[rank : rank + (old is not None)]
        assert old == tree.remove(key)
    else:
        hi = draw.randint(rank, len(model))
        tree.remove_range(rank, hi)
        del model[rank:hi]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("change", [change_list, change_map])
def test_random_changes_match_a_list(change: object, seed: int) -> None:
    """After each commit the items equal those of a list, no page is lost or left over, and a dropped fork leaves no trace."""
    draw = random.Random(seed)
    stored, model = StoredCollection(ValueType.LIST, draw.choice([64, 100, 300])), []
    for step in range(50):
        collection = stored.open()
        for _ in range(draw.randint(1, 3)):
            fork, changed = collection.fork(stored), model.copy()
            for _ in range(draw.choice([1, 5, 40])):
                change(draw, fork.trees[0], changed, step % 25 < 18)
            lo, hi = sorted(draw.randint(0, len(changed)) for _ in range(2))
            assert changed[lo:hi][::-1] == items_of(fork.trees[0], lo, hi, reverse=True)
            if draw.random() < 0.8:
                collection, model = fork, changed
        stored.commit(collection)
        stored.check()
        assert model == items_of(stored.open().trees[0], 0, stored.open().length())


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_field_map_matches_a_dictionary(seed: int) -> None:
    """A map keeps its fields while it gains and loses pages, and removing a field never raises its footprint."""
    draw, model = random.Random(seed), {}
    stored = StoredCollection(ValueType.HASH, 100)
    for step in range(400):
        fields, name = FieldMap(stored.open()), b"%d" % draw.randrange(40)
        before = fields.collection.stored_footprint
        assert model.get(name) == fields.get(name)
        if step % 200 < 60:
            value = random_value(draw)
            assert model.get(name) == fields.put(name, value)
            model[name] = value
        else:
            assert model.pop(name, None) == fields.remove(name)
        stored.commit(fields.collection)
        stored.check()
        assert step % 200 < 60 or stored.open().stored_footprint <= before
        assert model == {
            name: value for chunk in FieldMap(stored.open()).chunks() for name, value in zip(*chunk, strict=True)
        }


def test_a_scan_returns_every_field_that_stays() -> None:
    """A cursor stays valid while other fields come and go."""
    draw, stored = random.Random(0), StoredCollection(ValueType.HASH, 100)
    fields, staying = FieldMap(stored.open()), {b"stays%d" % number for number in range(600)}
    for name in staying:
        fields.put(name, b"")
    cursor, found = 0, []
    while not found or cursor:
        cursor, names, _ = fields.scan(cursor, 7, 1 << 20, is_short=True)
        found += names
        assert len(names) == 7 or not cursor
        fields.put(b"%d" % draw.randrange(50), b"")
        fields.remove(b"%d" % draw.randrange(50))
    assert sorted(staying) == sorted(name for name in found if name in staying)


def long_list(count: int) -> StoredCollection:
    stored = StoredCollection(ValueType.LIST, 900)
    collection = stored.open()
    for number in range(count):
        collection.trees[0].insert_at(number, b"", b"%0100d" % number)
    stored.commit(collection)
    stored.reads = stored.spliced_bytes = 0
    return stored


def test_a_queue_fills_its_pages_and_logs_only_what_changes() -> None:
    """Eight elements of 100 bytes share a page, and a change in the middle costs the log less than a page."""
    stored = long_list(4000)
    assert len(stored.pages) < 4000 / 8 * 1.03
    collection = stored.open()
    collection.trees[0].remove_at(2003)
    stored.commit(collection)
    assert stored.spliced_bytes < 700


def test_removing_a_range_reads_few_pages() -> None:
    """The leaves between the ends of the range are freed unread."""
    stored = long_list(4000)
    collection = stored.open()
    collection.trees[0].remove_range(100, 3900)
    stored.commit(collection)
    assert stored.reads < 20
    stored.check()


def test_a_large_element_is_neither_in_the_root_nor_written_again() -> None:
    """A neighbour of a large element gets a page of its own, and long keys with a common prefix keep the branches small."""
    stored = StoredCollection(ValueType.LIST, 900)
    for number in range(5):
        collection = stored.open()
        collection.trees[0].put(bytes(100_000) + bytes([number]), b"")
        collection.trees[0].put(b"small%d" % number, b"")
        stored.commit(collection)
        assert len(stored.root) < 1000
    assert stored.spliced_bytes < 5 * 101_000


def test_splices_make_the_new_bytes_and_refuse_other_old_ones() -> None:
    """Splices restore any change, also where the old and new bytes repeat, and do not fit shorter bytes."""
    draw = random.Random(0)
    for _ in range(500):
        old, new = (bytes(draw.choices(b"ab", [9, 1], k=draw.randint(0, 70))) for _ in range(2))
        assert new == apply_splices(old, splices_between(old, new))
    with pytest.raises(InvalidRequest):
        apply_splices(b"", splices_between(bytes(100), bytes(50) + b"x" + bytes(50)))


@pytest.mark.parametrize("rank", [0, 1])
def test_a_large_item_keeps_its_page_beside_a_larger_one(rank: int) -> None:
    """The log carries only the new item."""
    stored = StoredCollection(ValueType.LIST, 100)
    for at, item in ((0, b"a" * 5000), (rank, b"b" * 5001)):
        collection = stored.open()
        collection.trees[0].insert_at(at, b"", item)
        stored.commit(collection)
    stored.check()
    assert stored.spliced_bytes < 10_200


@pytest.mark.parametrize("removed", [True, False])
def test_a_page_of_another_version_is_refused(removed: bool) -> None:
    """A page with more or fewer items than its parent counts causes an error, and not an endless loop or a wrong reply."""
    stored = StoredCollection(ValueType.HASH, 400)
    fields = FieldMap(stored.open())
    for number in range(100):
        fields.put(b"%d" % number, b"v")
    stored.commit(fields.collection)
    old_pages, fields = dict(stored.pages), FieldMap(stored.open())
    if removed:
        fields.remove(b"50")
    else:
        fields.put(b"new", b"v")
    stored.commit(fields.collection)
    stored.pages |= old_pages
    with pytest.raises(InvalidRequest, match="delete the key"):
        list(islice(FieldMap(stored.open()).chunks(), 1000))
