"""The eviction policies, and the `Evict` operation that removes the victims they choose."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.ids import Revision, Term
from raftcache.statemachine.codec import decode_operation, encode_operation
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy, TinyLfuPolicy
from raftcache.statemachine.operations import Delete, Evict, Put
from tests.framework.eviction.cache import CACHE, limits
from tests.framework.eviction.reference_policies import REFERENCES
from tests.framework.eviction.traces import TRACES, trace
from tests.framework.statemachine.shard import TERM, Shard

KEYS = st.sampled_from([b"%d" % number for number in range(8)])


@pytest.mark.slow
@pytest.mark.parametrize("name", TRACES)
@pytest.mark.parametrize(("reference", "kind", "points"), [("lru", EvictionPolicy, 0), ("lfu", TinyLfuPolicy, 2)])
def test_a_policy_hits_as_often_as_its_reference(
    name: str, reference: str, kind: type[EvictionPolicy], points: int
) -> None:
    """Each policy's hit rate matches its reference implementation, with a capacity of 1, 10 and 50 % of the keys."""
    requests = trace(name, keys=1000, requests=6000)
    for capacity in (10, 100, 500):
        policy, hits = kind(), 0
        policy.resize(capacity, held=0)
        for key in requests:
            if policy.on_read(key):
                hits += 1
                continue
            policy.on_write(key)
            if policy.queues.count > capacity:
                policy.discard(*policy.victims(1))
        assert 100 * abs(hits - sum(REFERENCES[reference](requests, capacity))) <= points * len(requests)


@given(st.lists(st.tuples(st.sampled_from(["on_write", "on_read", "discard"]), KEYS)), st.integers(0, 9))
def test_every_key_is_a_victim_once(steps: list[tuple[str, bytes]], capacity: int) -> None:
    """Each policy lists every key exactly once as a victim, and LRU lists them from least to most recently used."""
    recency, frequency, model = EvictionPolicy(), TinyLfuPolicy(), list[bytes]()
    frequency.resize(capacity, held=0)
    for step, key in steps:
        stays = step == "on_write" or (step == "on_read" and key in model)
        model = [each for each in model if each != key] + [key] * stays
        for policy in (recency, frequency):
            getattr(policy, step)(key)
        assert model == recency.victims(9) == list(recency.queues.walk())
        assert sorted(model) == sorted(frequency.victims(9))
        assert frequency.victims(9)[:2] == frequency.victims(2)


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
