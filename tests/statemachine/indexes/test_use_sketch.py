"""The sketch that estimates how much each key has been used lately."""

import tracemalloc

import pytest

from raftcache.statemachine.indexes.use_sketch import (
    BYTES_PER_KEY,
    CHUNK_BYTES,
    CREDIT_MAX,
    NEW_CREDIT,
    USE_CREDIT,
    UseSketch,
)

KEYS = [b"key%d" % number for number in range(30)]
OTHERS = [b"other%d" % number for number in range(30)]


def used(size: int) -> UseSketch:
    """Returns a sketch in which each of `KEYS` was used once."""
    sketch = UseSketch(size, counts_uses=False)
    for key in KEYS:
        sketch.add_use(key, False)
    return sketch


def assert_knows_the_keys(sketch: UseSketch) -> None:
    assert ({USE_CREDIT}, {0}) == (set(map(sketch.credit, KEYS)), set(map(sketch.credit, OTHERS)))


@pytest.mark.parametrize(
    ("counts_uses", "expected"),
    [(False, [USE_CREDIT] * 4), (True, [NEW_CREDIT, NEW_CREDIT + USE_CREDIT, NEW_CREDIT + 2 * USE_CREDIT, CREDIT_MAX])],
)
def test_only_s3fifo_adds_uses_up(counts_uses: bool, expected: list[int]) -> None:
    """For LRU each use sets the same credit, and for S3-FIFO a new key has less than one that is used again."""
    sketch, found = UseSketch(1, counts_uses=counts_uses), []
    for number in range(4):
        sketch.add_use(b"key", number == 0)
        found.append(sketch.credit(b"key"))
    assert expected == found


def test_credit_decays_as_new_keys_arrive() -> None:
    """Half of the credit of a use is gone when the namespace has been filled once more."""
    sketch = used(4)
    for _ in range(4 * CHUNK_BYTES // BYTES_PER_KEY):
        sketch.add_use(b"new", True)
    assert {USE_CREDIT // 2} == set(map(sketch.credit, KEYS))


def test_resizing_keeps_the_credits() -> None:
    """That holds at every size on the way up and down."""
    sketch = used(3)
    for resize in [sketch.grow] * 15 + [sketch.shrink] * 17:
        resize()
        assert_knows_the_keys(sketch)
    assert 1 == sketch.size


@pytest.mark.parametrize(("theirs", "ours"), [(5, 5), (3, 11), (11, 3), (8, 1)])
def test_a_sketch_of_any_size_can_be_merged(theirs: int, ours: int) -> None:
    """The receiver keeps its own credits too."""
    source, sketch = used(theirs), UseSketch(ours, counts_uses=False)
    sketch.add_use(b"own", False)
    for position in range(max(theirs, ours)):
        sketch.merge(position, source.export(position))
    assert_knows_the_keys(sketch)
    assert USE_CREDIT == sketch.credit(b"own")


def test_a_large_sketch_is_created_without_its_memory() -> None:
    """Allocating the sketch of ten million keys at once would block the event loop."""
    tracemalloc.start()
    sketch = UseSketch(40_000, counts_uses=True)
    taken = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert taken < sketch.size * CHUNK_BYTES // 100
