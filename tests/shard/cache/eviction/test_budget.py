"""Eviction policies share a node's memory budget, and a cache that does not fit is evicted by sampling."""

import weakref
from statistics import median

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.shard.background import Steps, Until
from raftcache.shard.cache.eviction import budget, evictor, warmup
from raftcache.shard.cache.eviction.budget import DIVIDE_EVERY_TICKS
from raftcache.shard.rpc.messages import EVICTION_ORDER, USE_SKETCH
from raftcache.statemachine.indexes.key_queues import HANDLE_BYTES
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.indexes.use_sketch import BYTES_PER_KEY, CHUNK_BYTES
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import DeleteMany, PutMany, PutManyResult
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.eviction.cache import CACHE, Cache, table_of
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, administer
from tests.framework.nodes.replica_state import cold_pages
from tests.framework.nodes.split_cluster import LOWER, MIDDLE, UPPER, SplitCluster

by_use = pytest.mark.parametrize("policy", ["lru", "s3fifo"])


def named(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{number:05}".encode() for number in range(count)]


HOT, COLD, NEW = named("hot", 20), named("old", 80), named("new", 50)


def budget_for(keys: int) -> int:
    """Returns the budget into which one small sketch and an order of this many keys fit."""
    return CHUNK_BYTES + keys * (HANDLE_BYTES + len(HOT[0]))


def full_cache(policy: str, nodes: InProcessCluster | None = None) -> Cache:
    """Returns a full cache without orders, whose oldest keys were read."""
    cache = Cache(nodes or InProcessCluster(3, eviction_bytes_max=budget_for(50)), policy, keys_max=100)
    cache.put(HOT + COLD)
    cache.nodes.tick(DIVIDE_EVERY_TICKS)
    cache.read(HOT)
    cache.nodes.tick(2)
    assert not has_order(cache.nodes.lead())
    return cache


def has_order(node: InProcessNode) -> bool:
    return table_of(node).indexes.eviction_policies[CACHE].has_complete_order


def hot_survivors(cache: Cache) -> list[bytes]:
    """Replaces half of the cache with new keys, and returns the hot keys that are left."""
    cache.put(NEW)
    cache.nodes.tick(3)
    assert (100, NEW) == (cache.table.usage[CACHE].keys, cache.held(NEW))
    return cache.held(HOT)


@by_use
def test_a_cache_that_outgrows_the_budget_keeps_its_hot_keys(policy: str) -> None:
    """They were read while it still had an order."""
    cache = Cache(InProcessCluster(1, eviction_bytes_max=budget_for(95)), policy, keys_max=100)
    node = cache.nodes[1]
    cache.put(HOT + COLD[:75])
    cache.read(HOT)
    cache.nodes.tick(DIVIDE_EVERY_TICKS)
    assert has_order(node)
    cache.put(COLD[75:])
    cache.nodes.tick(DIVIDE_EVERY_TICKS)
    assert [{"namespace": "cache", "shard": SHARD, "keys": 100}] == node.observer.of("eviction_sampling_started")
    assert (HOT, False) == (hot_survivors(cache), has_order(node))


@by_use
def test_an_order_comes_back_well_below_the_budget_and_knows_the_hot_keys(policy: str) -> None:
    """A cache whose size varies around the budget would otherwise read all its keys again and again."""
    cache = full_cache(policy, InProcessCluster(1, eviction_bytes_max=budget_for(80)))
    node = cache.nodes[1]
    for gone, expected in ((COLD[50:], False), (COLD[30:50], True)):
        cache.nodes.ask(node, DeleteMany(gone, as_of=cache.table.revision, namespace=CACHE), shard=SHARD)
        cache.nodes.tick(2 * DIVIDE_EVERY_TICKS)
        assert expected == has_order(node)
    assert set(cache.table.indexes.eviction_policies[CACHE].victims(25)) < set(COLD[:30])
    assert 1 == len(node.observer.of("eviction_sampling_ended"))


@pytest.mark.slow
@by_use
def test_a_new_leader_samples_with_the_reads_of_the_old_one(policy: str) -> None:
    """Followers add the reported reads to their sketches."""
    cache = full_cache(policy)
    cache.nodes.lead().crash()
    assert HOT == hot_survivors(cache)


@pytest.mark.slow
@by_use
def test_a_rolling_restart_of_a_sampled_cache_forgets_no_read(policy: str) -> None:
    """Each node copies the sketch from a peer."""
    cache = full_cache(policy)
    for node in cache.nodes:
        cache.nodes.tick(6)
        node.crash()
        node.start()
        cache.nodes.lead()
    assert HOT == hot_survivors(cache)


@pytest.mark.slow
def test_the_children_of_a_split_inherit_the_sketch() -> None:
    """They copy it from the closed parent."""
    nodes = SplitCluster(eviction_bytes_max=budget_for(10))
    full_cache("s3fifo", nodes)
    nodes.split()
    nodes.tick(3)
    for child in (LOWER, UPPER):
        sketch = nodes[1].replica(child).machine.table.indexes.eviction_policies[CACHE].sketch
        hot, cold = ([key for key in keys if (slot_of(key) < MIDDLE) == (child == LOWER)] for keys in (HOT, COLD))
        assert min(map(sketch.credit, hot)) > median(map(sketch.credit, cold))


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_restart_reads_no_key_to_find_that_they_do_not_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    """It neither scans its records nor asks a peer for an order."""
    nodes, read = full_cache("s3fifo").nodes, []
    node = next(each for each in nodes if not each.leads())
    nodes.hold_calls = lambda call: call.kind == EVICTION_ORDER.number
    node.crash()
    node.start()
    scan = Memtable.scan
    monkeypatch.setattr(Memtable, "scan", lambda *args: read.append(args[1]) or scan(*args))
    nodes.tick(3 * DIVIDE_EVERY_TICKS)
    assert table_of(node).indexes.eviction_policies[CACHE].is_sketch_complete
    assert ([], []) == (nodes.held, [key for key in read if key.startswith(data_prefix(CACHE))])


def test_warm_ups_wait_only_once_for_a_node_that_hangs() -> None:
    """A timeout for each cache of each shard would delay eviction for many minutes after a restart."""
    nodes = InProcessCluster(3)
    admin = nodes[1].administration.namespaces
    for name in "abcd":
        administer(nodes, admin.create(name, NamespaceChange(eviction=Eviction.LRU)))
        nodes.tick(20)
        number = nodes[1].engine.metadata.namespaces.named(name).number
        nodes.ask(nodes[1], PutMany(HOT, HOT, 0, number), shard=SHARD)
    leader = nodes.lead()
    restarted = next(node for node in nodes if node is not leader)
    restarted.stop()
    nodes.hold_calls = lambda call: (
        call.target == leader.node and call.kind in (USE_SKETCH.number, EVICTION_ORDER.number)
    )
    restarted.start()
    nodes.tick(60)
    policies = table_of(restarted).indexes.eviction_policies.values()
    assert (1, [True] * 4) == (len(nodes.held), [each.has_complete_order for each in policies])


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_full_cache_takes_writes_before_its_order_is_rebuilt(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a restart of all nodes it evicts the oldest writes, and spares what has been read since."""
    cache = Cache(InProcessCluster(3), "s3fifo", keys_max=100)
    cache.put(HOT + COLD[::-1])
    monkeypatch.setattr(evictor.EvictionWarmup, "_warm_up", give_up_on_peers)
    for node in cache.nodes:
        node.crash()
    for node in cache.nodes:
        node.start()
    cache.nodes.lead()
    cache.nodes.tick(2)
    cache.read(HOT)
    assert (HOT, COLD[:25], False) == (hot_survivors(cache), cache.held(COLD[:25]), has_order(cache.nodes.lead()))


def give_up_on_peers(_: warmup.EvictionWarmup, task: warmup.WarmupTask) -> Steps[None]:
    """Replaces the warm-up by one that hangs where it would begin to read the stored records."""
    task.policy.awaits_peers = False
    while True:
        yield Until.TICK


@pytest.mark.slow
@pytest.mark.interpreted
def test_writers_cannot_outrun_sampling(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are delayed, as with an order, and none is rejected."""
    monkeypatch.setattr(evictor, "SLACK_KEYS", 40)
    cache = full_cache("lru", InProcessCluster(3, entry_commands_max=1, eviction_bytes_max=0))
    machine, held = cache.nodes.lead().replica().machine, []
    machine.subscribe(lambda index, changes: held.append(machine.namespaces.usage(CACHE).keys))
    asked = [cache.put(named(f"{number}-", 50), run=False) for number in range(30)]
    cache.nodes.run()
    assert all(isinstance(each.result, PutManyResult) and not each.result.refused for each in asked)
    assert max(held) <= 100 + 40 + 2 * 50


@pytest.mark.slow
@pytest.mark.parametrize("count", [300, 2000])
def test_sampling_waits_for_no_page(count: int) -> None:
    """That holds whether one sample has all keys or only some leaves."""
    cache = Cache(InProcessCluster(1, eviction_bytes_max=0), "lru")
    for begin in range(0, count, 500):
        cache.put(named("k", count)[begin : begin + 500])
    with cold_pages(cache.nodes):
        cache.set("lru", keys_max=count - 200)
        cache.nodes.until(lambda: cache.table.usage[CACHE].keys == count - 200, "the evictions")


@pytest.mark.slow
def test_a_few_cold_keys_with_a_ttl_are_all_evicted() -> None:
    """A volatile policy finds them among many others, one sample after another, and waits for no page."""
    cache = Cache(InProcessCluster(1, eviction_bytes_max=0), "volatile_lru")
    cache.put(named("k", 700))
    cache.put(HOT, ttl_ms=900_000)
    with cold_pages(cache.nodes):
        cache.set("volatile_lru", keys_max=700)
        cache.nodes.until(lambda: not cache.table.usage[CACHE].volatile.keys, "the evictions")


@pytest.mark.slow
def test_the_largest_cache_is_sampled_and_operators_see_it() -> None:
    """Each of the two would fit alone."""
    nodes = InProcessCluster(1, eviction_bytes_max=CHUNK_BYTES + budget_for(90))
    admin = nodes[1].administration.namespaces
    for name, keys in (("large", COLD), ("small", HOT)):
        administer(nodes, admin.create(name, NamespaceChange(eviction=Eviction.LRU)))
        nodes.tick(20)
        number = nodes[1].engine.metadata.namespaces.named(name).number
        nodes.ask(nodes[1], PutMany(keys, keys, 0, number), shard=SHARD)
    nodes.tick(3 * DIVIDE_EVERY_TICKS)
    assert [["n1"], []] == [administer(nodes, admin.describe(name))[0].sampled_on for name in ("large", "small")]


@pytest.mark.interpreted
def test_a_dropped_order_is_freed_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeing millions of keys at once would block the event loop."""
    monkeypatch.setattr(budget, "FREED_KEYS_PER_TICK", 80)
    cache = Cache(InProcessCluster(1), "lru")
    cache.put(HOT + COLD)
    queues = weakref.ref(cache.table.indexes.eviction_policies[CACHE].order.queues)
    cache.set("none")
    cache.nodes.tick()
    assert ({}, True) == (cache.table.indexes.eviction_policies, queues() is not None)
    cache.nodes.tick(4)
    assert queues() is None


def test_an_order_counts_with_the_most_keys_that_it_has_held() -> None:
    """Its arrays do not shrink, so a few long keys can exceed the budget after many short ones have gone."""
    cache = Cache(InProcessCluster(1, eviction_bytes_max=budget_for(len(COLD) + 5)), "lru")
    node = cache.nodes[1]
    cache.put(COLD)
    cache.nodes.ask(node, DeleteMany(COLD, as_of=cache.table.revision, namespace=CACHE), shard=SHARD)
    cache.put(named("long" * 50, 10))
    cache.nodes.tick(DIVIDE_EVERY_TICKS)
    assert 1 == len(node.observer.of("eviction_sampling_started"))


def test_an_order_gives_way_to_a_shortage_of_memory() -> None:
    """It is dropped before the node would reject writes, and returns when the shortage is over."""
    cache = Cache(InProcessCluster(1, eviction_bytes_max=budget_for(200)), "lru")
    node, plenty = cache.nodes[1], cache.nodes[1].memory_free
    cache.put(COLD)
    for free, expected in ((cache.nodes.settings.memory_reserve_bytes * 9 // 8, False), (plenty, True)):
        node.memory_free = free
        cache.nodes.tick(2 * DIVIDE_EVERY_TICKS)
        assert expected == has_order(node)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_sketch_follows_the_keys_up_to_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """It grows in steps, stops at three quarters of the budget, and shrinks when keys are removed."""
    monkeypatch.setattr(budget, "GROWN_CHUNKS_PER_TICK", 1)
    cache, sizes = Cache(InProcessCluster(1, eviction_bytes_max=4 * CHUNK_BYTES - 8), "lru"), []
    sketch = cache.table.indexes.eviction_policies[CACHE].sketch
    cache.put(named("k", 3 * CHUNK_BYTES // BYTES_PER_KEY + 200))
    for _ in range(2 * DIVIDE_EVERY_TICKS):
        cache.nodes.tick()
        sizes.append(sketch.size)
    cache.set("lru", keys_max=10)
    cache.nodes.tick(3 * DIVIDE_EVERY_TICKS)
    assert ({2, 3}, 1) == (set(sizes) - {1}, sketch.size)


def test_sampling_stops_when_the_settings_protect_other_keys() -> None:
    """The policy is replaced only at the next tick. Until then it refuses keys that count as evictable, so sampling
    for it would never end.
    """
    cache = Cache(InProcessCluster(1, eviction_bytes_max=0), "volatile_lru")
    cache.put(COLD)
    cache.put(HOT, ttl_ms=900_000)
    cache.nodes.tick(DIVIDE_EVERY_TICKS)
    cache.set("lru")
    node = cache.nodes.lead()
    node.engine.caching.evictions._sampling.request(node.replica(), cache.table, CACHE, len(COLD))
    assert not all(node.scheduler.step() for _ in range(1000))
