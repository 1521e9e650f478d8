"""The eviction policies, and the `Evict` operation that removes the victims they choose."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.features.hit_ratios import hits_of
from raftcache.model.ids import Revision, Term
from raftcache.statemachine.codec import decode_operation, encode_operation
from raftcache.statemachine.indexes.eviction_order import (
    MAIN,
    MOVES_PER_VICTIM,
    MOVES_SAVED_MAX,
    LruOrder,
    S3FifoOrder,
)
from raftcache.statemachine.operations import Delete, Evict, Put
from tests.framework.eviction.cache import CACHE, limits
from tests.framework.eviction.reference_policies import REFERENCES
from tests.framework.eviction.traces import TRACES, trace
from tests.framework.statemachine.shard import TERM, Shard

KEYS = st.sampled_from([b"%d" % number for number in range(8)])


def keys_named(prefix: bytes, count: int) -> list[bytes]:
    return [b"%s%05d" % (prefix, number) for number in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize("name", TRACES)
@pytest.mark.parametrize(("policy", "points"), [("lru", 0), ("s3fifo", 3)])
def test_a_policy_hits_as_often_as_its_reference(name: str, policy: str, points: int) -> None:
    """Each policy's hit rate matches its reference implementation, with a capacity of 1, 10 and 50 % of the keys."""
    # S3-FIFO's ghost queue is approximate, which shows where a scan repeats after about as many keys as it remembers.
    requests = trace(name, keys=1000, requests=6000)
    for capacity in (10, 100, 500):
        difference = hits_of(policy, requests, capacity) - sum(REFERENCES[policy](requests, capacity))
        assert 100 * abs(difference) <= points * len(requests)


@given(st.lists(st.tuples(st.sampled_from(["on_write", "on_read", "discard", "on_evicted"]), KEYS, st.integers(0, 2))))
def test_every_key_is_a_victim_once(steps: list[tuple[str, bytes, int]]) -> None:
    """Each policy lists every key exactly once as a victim, the same when asked again, and LRU lists them from least to
    most recently used.
    """
    lru, s3fifo, model = LruOrder(), S3FifoOrder(), list[bytes]()
    for step, key, most in steps:
        stays = step == "on_write" or (step == "on_read" and key in model)
        model = [each for each in model if each != key] + [key] * stays
        for policy in (lru, s3fifo):
            getattr(policy, step)(key)
        assert model == lru.victims(9) == list(lru.queues.walk())
        victims = s3fifo.victims(most)
        assert (min(most, len(model)), victims) == (len(victims), s3fifo.victims(most))
    assert sorted(model) == sorted(s3fifo.victims(9))


def test_a_scan_displaces_no_key_that_was_used_again() -> None:
    """S3-FIFO keeps the keys that were read once while ten times its capacity of new keys passes through."""
    hot = keys_named(b"hot", 50)
    requests = hot * 2 + keys_named(b"scanned", 1000) + hot
    assert (100, 50) == (hits_of("s3fifo", requests, 100), hits_of("lru", requests, 100))


def test_a_key_that_comes_back_soon_stays() -> None:
    """A key that S3-FIFO has evicted lately outlasts the new keys when it is written again."""
    requests = [b"back", *keys_named(b"a", 100), b"back", *keys_named(b"b", 1000), b"back"]
    assert 1 == hits_of("s3fifo", requests, 100)


def test_a_victim_that_is_used_before_its_eviction_is_spared() -> None:
    """A key that S3-FIFO has chosen is no longer the next victim once it is read."""
    policy = S3FifoOrder()
    for key in (b"a", b"b", b"c"):
        policy.on_write(key)
    assert [b"a"] == policy.victims(1)
    policy.on_read(b"a")
    assert [b"b"] == policy.victims(1)


def test_one_victim_takes_a_bounded_number_of_moves() -> None:
    """Where all keys were used, S3-FIFO moves only a bounded number of them before it chooses one."""
    policy = S3FifoOrder()
    for key in keys_named(b"k", 2 * MOVES_SAVED_MAX) * 2:
        policy.on_write(key)
    assert (2, MOVES_SAVED_MAX + MOVES_PER_VICTIM) == (len(policy.victims(2)), policy.queues.lengths[MAIN])


def test_a_follower_keeps_the_order_of_its_leader() -> None:
    """A replica that sees the same uses and only applies the evictions has the same S3-FIFO order as the leader, and a
    copy of that order has the same victims.
    """
    leader, follower, copy = S3FifoOrder(), S3FifoOrder(), S3FifoOrder()
    for key in trace("zipf", keys=1000, requests=3000):
        leader.on_write(key)
        follower.on_write(key)
        for victim in leader.victims(5) if leader.queues.count > 100 else []:
            leader.on_evicted(victim)
            follower.on_evicted(victim)
    assert list(leader.queues.walk()) == list(follower.queues.walk())
    for key in leader.queues.walk():
        copy.add_from_peer(key, leader.score(key))
    assert leader.victims(100) == follower.victims(100) == copy.victims(100)


WRITES = st.lists(st.tuples(KEYS, st.sampled_from([0, 60_000, None])))
"""Puts with their TTL; None: a delete."""


@pytest.mark.slow
@given(st.sampled_from(["none", "lru", "ttl"]), WRITES, WRITES, st.lists(KEYS), st.integers(1, 4))
def test_evict_removes_only_what_is_unchanged_and_too_much(
    policy: str,
    before: list[tuple[bytes, int | None]],
    meanwhile: list[tuple[bytes, int | None]],
    victims: list[bytes],
    keys_max: int,
) -> None:
    """`Evict` removes only victims that are unchanged since the leader chose them, and only as many as exceed the
    current limit.
    """
    shard, model, chosen_at = Shard(), dict[bytes, int | None](), Revision(0)
    shard.one(limits("lru", keys_max=1))
    for writes in (before, meanwhile):
        chosen_at = shard.machine.revision
        for key, ttl_ms in writes:
            shard.one(Delete(key, namespace=CACHE) if ttl_ms is None else Put(key, b"", ttl_ms=ttl_ms, namespace=CACHE))
        model = {key: ttl_ms for key, ttl_ms in (model | dict(writes)).items() if ttl_ms is not None}
    shard.one(limits(policy, 2, keys_max=keys_max))
    unchanged = [key for key in dict.fromkeys(victims) if key in model and key not in dict(meanwhile)]
    allowed = [key for key in unchanged if policy == "lru" or (policy == "ttl" and model[key])]
    gone, revision = allowed[: max(0, len(model) - keys_max)], shard.machine.revision

    evict = Evict(TERM, victims, CACHE, chosen_at)
    assert evict == decode_operation(encode_operation(evict))
    shard.run(Evict(Term(TERM - 1), list(model), CACHE, revision), evict)
    shard.reload()
    assert set(gone) == {key for key in model if shard.machine.table.get(key, CACHE) is None}
    assert revision + bool(gone) == shard.machine.revision
    activity = shard.machine.namespaces.stats[CACHE]
    assert len(gone) == activity.evictions
    assert (policy != "none" and not victims and len(model) > keys_max) == activity.exhausted


def test_a_new_key_inherits_no_uses_from_a_deleted_one() -> None:
    """A key that takes over the handle of a key that was read is evicted like any other unused key."""
    policy = S3FifoOrder()
    policy.on_write(b"deleted")
    policy.on_read(b"deleted")
    policy.discard(b"deleted")
    for key in (b"a", b"b", b"c"):
        policy.on_write(key)
    assert [b"a"] == policy.victims(1)
