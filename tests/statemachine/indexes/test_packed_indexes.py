"""The indexes that pack keys into shared objects: they agree with plain models for any keys, and stay small."""

import gc
import random
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.statemachine.indexes.eviction_order import S3FifoOrder
from raftcache.statemachine.indexes.ghost_queue import GhostQueue
from raftcache.statemachine.indexes.key_queues import NO_HANDLE, KeyQueues
from raftcache.statemachine.indexes.packed_keys import SEPARATOR, escape, unescape
from raftcache.statemachine.indexes.scored_keys import ScoredKeySet

AWKWARD_BYTES = b"\x00\x01\xfd\xfe\xff"
"""The bytes that escaping replaces or writes, and their neighbour."""
AWKWARD_KEYS = st.lists(st.sampled_from(AWKWARD_BYTES), max_size=5).map(bytes)


def awkward_key(rng: random.Random) -> bytes:
    """Returns a random key of the bytes that matter to escaping. It is short, or now and then as long as keys can be."""
    return bytes(rng.choices(AWKWARD_BYTES, k=500 if rng.random() < 0.02 else rng.randint(1, 5)))


@given(AWKWARD_KEYS, AWKWARD_KEYS)
def test_escaping_keeps_keys_and_their_order(first: bytes, second: bytes) -> None:
    """An escaped key has no separator, decodes to the key, and compares with another as the keys do."""
    assert SEPARATOR not in escape(first)
    assert (first, first < second) == (unescape(escape(first)), escape(first) < escape(second))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_order_of_many_blocks_is_that_of_a_sorted_set(seed: int) -> None:
    """`ScoredKeySet` agrees with a sorted set while its blocks are split, merged and refilled."""
    rng, order, model = random.Random(seed), ScoredKeySet(), set[tuple[int, bytes]]()
    for _ in range(4):
        for pair in [(rng.randrange(200, 300), awkward_key(rng)) for _ in range(1000)]:
            assert (pair in model) == order.has(*pair)
            if pair not in model:
                order.add(*pair)
                model.add(pair)
        lo = rng.randrange(170, 270)
        for pair in [pair for pair in sorted(model) if lo <= pair[0] < lo + 60] + [(250, b"absent")]:
            order.discard(*pair)
            model.discard(pair)
        expected, score = sorted(model), rng.randrange(200, 300)
        assert (len(model), [pair for pair in expected if pair[0] >= score]) == (order.count, list(order.since(score)))
        assert expected[0][0] == order.score_min()
        for through in (300, score, expected[0][0], 199):
            assert sum(at <= through for at, _ in expected) == order.count_through(through, 10_000)
    order.add(7, b"soonest")
    assert (7, (7, b"soonest")) == (order.score_min(), next(order.since(0)))


@pytest.mark.slow
def test_queues_find_every_key_while_their_table_grows() -> None:
    """`KeyQueues` agrees with a dict on which keys it has and in what order, while keys come and go."""
    rng, queues, model = random.Random(1), KeyQueues(2), dict[bytes, None]()
    for _ in range(8000):
        key = awkward_key(rng)
        assert (key in model) == (queues.handle_of(key) != NO_HANDLE)
        if key in model:
            queues.discard(key)
            del model[key]
        else:
            queues.add(key, 1)
            model[key] = None
    assert (len(model), list(model)) == (queues.count, list(queues.walk()))


def test_the_ghost_queue_remembers_about_as_many_keys_as_it_is_told() -> None:
    """A ghost queue of 1,000 keys finds the last 500 that were added, each once, and hardly any from before 2,000."""
    ghosts, keys = GhostQueue(), [b"%d" % number for number in range(4000)]
    for key in keys:
        ghosts.add(key, 1000)
    assert 500 == sum(map(ghosts.take, keys[-500:]))
    assert sum(map(ghosts.take, keys[:2000] + keys[-500:])) < 10


@pytest.mark.slow
def test_a_key_with_a_ttl_and_an_eviction_policy_takes_little_memory() -> None:
    """In a full cache, the expiry index and S3-FIFO together take less than 100 bytes for a key of 18 bytes."""
    count = 2000
    tracemalloc.start()
    try:
        order, policy = ScoredKeySet(), S3FifoOrder()
        empty_bytes, _ = tracemalloc.get_traced_memory()
        for number in range(2 * count):
            order.add(number, b"benchmark/%08d" % number)
            policy.on_write(b"benchmark/%08d" % number)
            for victim in policy.victims(int(number >= count)):
                order.discard(int(victim[-8:]), victim)
                policy.on_evicted(victim)
        full_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (count, count) == (order.count, policy.queues.count)
    assert full_bytes - empty_bytes < 100 * count


def test_the_garbage_collector_skips_the_lists_that_grow_with_the_keys() -> None:
    """A full collection would otherwise block the event loop for a second at 70 million keys."""
    queues, scored = KeyQueues(1), ScoredKeySet()
    for number in range(1000):
        queues.add(b"%d" % number, 0)
        scored.add(number, b"%d" % number)
    lists = queues._pages, scored._blocks, scored._borders
    assert not any(gc.is_tracked(each) for each in lists)
