"""Which keys a sample chooses as victims, and how much it reads to find them."""

import random

import pytest

from benchmarks.features.hit_ratios import hits_of, sampled_hits_of
from raftcache.shard.cache.eviction.sampling import KEYS_PER_VICTIM, WINDOW_KEYS, WINDOWS
from raftcache.statemachine.operations import Delete, GrantLease, Put
from tests.framework.eviction.cache import CACHE
from tests.framework.eviction.sampled_shard import SampledShard
from tests.framework.eviction.traces import trace

TTL_MS = 900_000


def named(prefix: bytes, count: int) -> list[bytes]:
    return [b"%s%05d" % (prefix, number) for number in range(count)]


def filled(keys: list[bytes], policy: str = "lru", value: bytes = b"v") -> SampledShard:
    """Returns a cache with these keys stored in this order, and with a policy that has seen no use of them."""
    cache = SampledShard(policy, len(keys))
    cache.put(keys, value)
    cache.forget_uses()
    return cache


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "points"), [("lru", 1.5), ("s3fifo", 4)])
def test_sampling_hits_nearly_as_often_as_an_order(policy: str, points: float) -> None:
    """On a skewed trace, it is at most a few points behind, and S3-FIFO still beats an exact LRU."""
    requests = trace("zipf", keys=8000, requests=20_000)
    hits = sampled_hits_of(policy, requests, 800)
    assert 100 * (hits_of(policy, requests, 800) - hits) < points * len(requests)
    assert policy == "lru" or hits > hits_of("lru", requests, 800)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
def test_old_keys_go_first_wherever_they_are_stored(order: str) -> None:
    """Without known uses the last write decides, even if all adjacent keys have the same age."""
    keys = named(b"k", 8000)[:: -1 if order == "descending" else 1]
    if order == "random":
        random.Random(1).shuffle(keys)
    assert set() == set(filled(keys).victims(600)) & set(keys[3000:])


@pytest.mark.parametrize("policy", ["lru", "s3fifo"])
def test_keys_that_were_read_stay_although_they_are_the_oldest(policy: str) -> None:
    """Their credit counts for more than their age."""
    keys = named(b"k", 80)
    cache = filled(keys, policy)
    assert all(map(cache.get, keys[:10]))
    assert keys[10:20] == cache.victims(10)


def test_a_victim_stays_chosen_until_it_is_used_or_removed() -> None:
    """So a lost proposal or a recall from a client's cache only delays its eviction."""
    keys = named(b"k", 80)
    cache = filled(keys)
    assert keys[:10] == cache.victims(10) == cache.victims(10)
    cache.get(keys[0])
    cache.policy.on_reported_read(keys[1])
    cache.put([keys[2]])
    cache.shard.one(Delete(keys[3], namespace=CACHE))
    assert keys[4:10] == cache.policy.victims(10)


@pytest.mark.interpreted
def test_a_key_that_is_removed_during_a_sample_is_no_victim(monkeypatch: pytest.MonkeyPatch) -> None:
    """No eviction would ever take it off the list."""
    monkeypatch.setattr("raftcache.shard.cache.eviction.sampling.STEP_RECORDS", 5)
    keys = named(b"k", 80)
    cache = filled(keys)
    while keys[0] not in cache.policy.candidates:
        cache.sampler.step()
    cache.shard.one(Delete(keys[0], namespace=CACHE))
    assert keys[1:11] == cache.victims(10)


def test_large_values_are_read_only_if_they_become_victims() -> None:
    """Comparing their ages would read eight of them for each one."""
    cache = filled(named(b"k", 80), value=bytes(20_000))
    before = cache.table.work_bytes
    cache.victims(10)
    assert 10 == (cache.table.work_bytes - before) // 21_000


@pytest.mark.slow
def test_a_few_keys_with_a_ttl_are_found_without_reading_the_others() -> None:
    """A volatile policy samples the expiry index then, and still spares the keys that were read."""
    cache, expiring = filled(named(b"k", 3000), "volatile_lru"), named(b"z", 2 * KEYS_PER_VICTIM)
    cache.put(expiring, ttl_ms=TTL_MS)
    cache.forget_uses()
    cache.get(expiring[0])
    before = cache.table.work_bytes
    assert expiring[1:3] == cache.victims(100)
    assert cache.table.work_bytes - before < 2000 * len(expiring)


def test_only_keys_with_a_ttl_and_no_lease_are_victims_of_a_volatile_policy() -> None:
    """Sampling ends when it has all of them."""
    cache, expiring = filled(named(b"k", 40), "volatile_s3fifo"), named(b"z", 20)
    lease = cache.shard.one(GrantLease(b"lock", TTL_MS, namespace=CACHE)).lease
    cache.shard.one(Put(b"lock", b"", ttl_ms=TTL_MS, lease=lease, namespace=CACHE))
    cache.put(expiring, ttl_ms=TTL_MS)
    assert expiring == sorted(cache.victims(100))


@pytest.mark.slow
def test_keys_that_are_only_in_the_memtable_are_found() -> None:
    """The tree does not count them, and there are more of them in one leaf than a window takes."""
    cache, recent = filled(named(b"k", WINDOWS * WINDOW_KEYS // 2 + 100)), named(b"z", 2 * WINDOW_KEYS)
    cache.shard.run(*[Put(key, b"v", namespace=CACHE) for key in recent])
    assert set(recent) < set(cache.victims(10_000))
