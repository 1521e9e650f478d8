"""Which keys a cluster evicts, when, and what it remembers across leaders and restarts."""

import pytest

from benchmarks.features.hit_ratios import POINTS_MAX, measure
from raftcache.errors import QuotaExceeded
from raftcache.shard.cache.eviction import evictor, warmup
from raftcache.shard.cache.read_gossip import KEYS_PER_MESSAGE, MESSAGES_IN_FLIGHT_MAX, SAMPLE_KEYS_PER_TICK
from raftcache.shard.rpc.messages import EVICTION_ORDER, GOSSIP_READS
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.operations import (
    Evict,
    Get,
    GrantLease,
    Put,
    PutManyResult,
    Touch,
    Transaction,
    TtlKind,
    WriteResult,
)
from tests.framework.eviction.cache import CACHE, Cache, limits, table_of
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode

by_use = pytest.mark.parametrize("policy", ["lru", "s3fifo"])


def named(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{number:05}".encode() for number in range(count)]


HOT, COLD, NEW = named("hot", 20), named("cold", 80), named("new", 50)


def full_cache(policy: str) -> Cache:
    """Returns a full cache in which the hot keys were written first, so they are evicted first unless they are read."""
    cache = Cache(InProcessCluster(3), policy, keys_max=100)
    cache.put(HOT + COLD)
    cache.nodes.tick(3)
    return cache


def follower(cache: Cache) -> InProcessNode:
    return next(node for node in cache.nodes if node is not cache.nodes.lead())


def hot_survivors(cache: Cache) -> list[bytes]:
    """Replaces half of the cache with new keys, and returns the hot keys that are left."""
    cache.put(NEW * 3)
    cache.nodes.tick(3)
    assert (100, True) == (cache.table.usage[CACHE].keys, cache.nodes.caught_up())
    return cache.held(HOT)


@pytest.mark.slow
@by_use
def test_unused_keys_go(policy: str) -> None:
    """Without reads, none of the oldest keys survives eviction, which is the baseline for the other tests."""
    assert [] == hot_survivors(full_cache(policy))


@pytest.mark.slow
@by_use
def test_stale_reads_at_a_follower_count_without_a_log_entry(policy: str) -> None:
    """Stale reads at a follower protect keys from eviction, without any log entry."""
    cache = full_cache(policy)
    index = cache.nodes.lead().replica().raft.last_index
    cache.read(HOT, stale_at=follower(cache))
    cache.nodes.tick()
    assert index == cache.nodes.lead().replica().raft.last_index
    assert HOT == hot_survivors(cache)


@pytest.mark.slow
def test_reads_in_transactions_count() -> None:
    """A read inside a transaction protects its key from eviction."""
    cache = full_cache("lru")
    transaction = Transaction((), (Get(HOT[0], CACHE),), namespace=CACHE)
    asked = cache.nodes.ask(cache.nodes.lead(), transaction, shard=SHARD, run=False)
    asked.request.slot = transaction.check(CEILINGS)
    assert HOT[:1] == hot_survivors(cache)


@pytest.mark.slow
@by_use
def test_a_new_leader_knows_what_was_read(policy: str) -> None:
    """Keys that were read stay protected from eviction after the leader crashes."""
    cache = full_cache(policy)
    cache.read(HOT)
    cache.nodes.tick()
    cache.nodes.lead().crash()
    assert HOT == hot_survivors(cache)


@pytest.mark.slow
@pytest.mark.interpreted
@by_use
def test_a_rolling_restart_forgets_no_read(policy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a rolling restart, keys that were read stay protected, because each node copies the eviction order from a
    peer.
    """
    monkeypatch.setattr(warmup, "STEP_KEYS", 7)
    cache = full_cache(policy)
    cache.read(HOT)
    for node in cache.nodes:
        cache.nodes.tick(6)
        node.crash()
        node.start()
        cache.nodes.lead()
    assert HOT == hot_survivors(cache)


@pytest.mark.slow
def test_a_replica_copies_the_eviction_order_after_a_snapshot() -> None:
    """A replica that caught up by snapshot copies the eviction order, and respects earlier reads once it leads."""
    cache = full_cache("lru")
    nodes, leader, late = cache.nodes, cache.nodes.lead(), follower(cache)
    nodes.away(late)
    cache.put(COLD)
    cache.read(HOT)
    leader.engine.storage.checkpointer.begin(leader.replica())
    nodes.tick(12)
    late.start()
    nodes.until(nodes.caught_up, "the snapshot")
    assert nodes.transfers
    nodes.make_leader(late)
    assert HOT == hot_survivors(cache)


@pytest.mark.slow
@by_use
@pytest.mark.parametrize("peers_respond", [True, False])
def test_a_policy_that_is_switched_on_goes_by_the_last_writes(policy: str, peers_respond: bool) -> None:
    """When eviction is switched on and no peer has an order to copy, keys are evicted in the order of their last
    writes.
    """
    cache, keys = Cache(InProcessCluster(3), "none"), named("k", 600)
    cache.nodes.hold_calls = lambda call: call.kind == EVICTION_ORDER.number and not peers_respond
    cache.put(keys[::-1])
    cache.set(policy, keys_max=600)
    cache.nodes.tick(30)
    cache.set(policy, keys_max=300)
    cache.nodes.tick()
    assert (300, keys[:250], []) == (len(cache.held(keys)), cache.held(keys[:250]), cache.held(keys[360:]))


def test_expired_keys_go_before_others() -> None:
    """Expired keys are removed before any live key is evicted, and count as expirations."""
    cache = Cache(InProcessCluster(1), "lru", keys_max=100)
    cache.put(HOT)
    cache.put(COLD, ttl_ms=1)
    cache.nodes[1].clock.advance_ns(5_000_000)
    cache.put(NEW)
    cache.put([b"takes the eviction along"])
    activity = cache.table.namespaces.stats[CACHE]
    assert (HOT, 0, 50) == (cache.held(HOT), activity.evictions, activity.expirations)


def test_ttl_evicts_what_expires_first() -> None:
    """A key without a TTL stays. `test_write_limits` covers the writes that are refused when no key has one."""
    nodes = InProcessCluster(3)
    cache, keys = Cache(nodes, "ttl", keys_max=2), [b"never", b"late", b"soon"]
    for key, ttl_ms in zip(keys, (0, 900_000, 600_000), strict=True):
        cache.put([key], ttl_ms=ttl_ms)
    nodes.tick()
    assert keys[:2] == cache.held(keys)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["lru", "s3fifo", "ttl"])
def test_keys_with_a_lease_are_never_victims(policy: str) -> None:
    """Leased keys are never evicted, not after a restart and not if an `Evict` entry names them."""
    cache, leased = Cache(InProcessCluster(1), policy, keys_max=10), named("{lock}", 6)
    nodes, node = cache.nodes, cache.nodes[1]
    lease = nodes.ask(node, GrantLease(b"{lock}", 600_000)).result.lease
    for key in leased:
        nodes.ask(node, Put(key, b"v", ttl_ms=300_000, lease=lease, namespace=CACHE))
    for keys in (HOT[:5], NEW[:1]):
        cache.put(keys, ttl_ms=900_000)
        nodes.ask(node, Evict(node.replica().raft.term, leased, CACHE, cache.table.revision), shard=SHARD)
        nodes.tick(3)
        assert (leased, 10) == (cache.held(leased), cache.table.usage[CACHE].keys)
        node.stop()
        node.start()
    cache.set(policy, keys_max=5)
    nodes.tick(3)
    assert isinstance(nodes.ask(node, Put(b"more", b"v", namespace=CACHE)).result, QuotaExceeded)
    assert (leased, 6) == (cache.held(leased), cache.table.usage[CACHE].keys)


@pytest.mark.slow
def test_a_large_value_evicts_as_many_small_ones_as_it_needs() -> None:
    """A large value evicts only as many small ones as it needs to fit."""
    cache = Cache(InProcessCluster(1), "lru", bytes_max=100_000)
    cache.put(named("small", 1000), b"v" * 20)
    cache.put([b"large"], b"v" * 80_000)
    cache.nodes.tick()
    assert [b"large"] == cache.held([b"large"])
    assert 99_800 < cache.table.usage[CACHE].record_bytes <= 100_000


@pytest.mark.slow
@pytest.mark.interpreted
def test_writers_cannot_outrun_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes that arrive faster than eviction frees space are delayed, and none is refused.

    This checks the guarantee that a namespace stays within its quota.
    """
    monkeypatch.setattr(evictor, "SLACK_KEYS", 40)
    monkeypatch.setattr(evictor, "VICTIMS_MAX", 10)
    cache = Cache(InProcessCluster(3, entry_commands_max=1), "lru", keys_max=100)
    machine, held = cache.nodes.lead().replica().machine, []
    machine.subscribe(lambda index, changes: held.append(machine.namespaces.usage(CACHE).keys))
    asked = [cache.put(named(f"{number}-", 50), run=False) for number in range(30)]
    cache.nodes.run()
    assert all(isinstance(each.result, PutManyResult) and not each.result.refused for each in asked)
    assert 100 + 40 < max(held) <= 100 + 40 + 2 * 50
    assert cache.nodes.lead().engine.caching.evictions.stalls


@pytest.mark.slow
@pytest.mark.interpreted
def test_writers_cannot_keep_a_cache_above_a_lowered_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """They could take the place of every victim. A disk would then fill up while its limit has long been lowered."""
    monkeypatch.setattr(evictor, "SLACK_KEYS", 40)
    monkeypatch.setattr(evictor, "VICTIMS_MAX", 16)
    cache = Cache(InProcessCluster(3, entry_commands_max=1), "lru", keys_max=600)
    cache.put(named("k", 600))
    machine, held = cache.nodes.lead().replica().machine, []
    cache.nodes.ask(cache.nodes.lead(), limits("lru", 2, keys_max=300), shard=SHARD, run=False)
    asked = [cache.put(named(f"{number}-", 50), run=False) for number in range(100)]
    machine.subscribe(lambda index, changes: asked[-1].replies or held.append(machine.namespaces.usage(CACHE).keys))
    cache.nodes.run()
    assert held[-1] <= 300 + 40 + 2 * 50


@pytest.mark.slow
@pytest.mark.interpreted
def test_writes_do_not_wait_for_the_copy_of_an_eviction_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes go on while the leader waits for peers to send their eviction order."""
    monkeypatch.setattr(evictor, "SLACK_KEYS", 40)
    cache = full_cache("none")
    cache.nodes.hold_calls = lambda call: call.kind == EVICTION_ORDER.number
    cache.set("lru", keys_max=100)
    cache.nodes.tick()
    cache.put(NEW)
    asked = cache.nodes.ask(cache.nodes.lead(), Put(b"other", b"v"), run=False)
    cache.nodes.tick(2)
    assert isinstance(asked.result, WriteResult)


def test_a_key_that_only_a_transaction_saw_is_not_ranked() -> None:
    """A key that existed only inside a refused transaction does not enter the eviction order."""
    cache = Cache(InProcessCluster(1), "lru", bytes_max=1000)
    transaction = Transaction((), (Put(b"k", bytes(2000), namespace=CACHE), Get(b"k", CACHE)), namespace=CACHE)
    asked = cache.nodes.ask(cache.nodes.lead(), transaction, shard=SHARD, run=False)
    asked.request.slot = transaction.check(CEILINGS)
    cache.nodes.run()
    assert isinstance(asked.result, QuotaExceeded)
    assert [] == cache.table.indexes.eviction_policies[CACHE].victims(1)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_lowered_limit_holds_up_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a limit is lowered, the excess is evicted in small entries, and writes pass between them."""
    monkeypatch.setattr(evictor, "SLACK_KEYS", 40)
    cache = Cache(InProcessCluster(1), "lru", keys_max=2000)
    cache.put(named("k", 2000))
    cache.set("lru", keys_max=10)
    written = cache.put([b"new"]).reply
    cache.nodes.tick()
    assert (10, 0) == (cache.table.usage[CACHE].keys, cache.nodes[1].engine.caching.evictions.stalls)
    assert 10 < cache.nodes[1].replica().raft.last_index - written.index


@pytest.mark.slow
def test_evictions_share_entries_with_writes() -> None:
    """Evictions travel in the log entries of the writes that cause them, so they cost no extra sync."""
    cache = full_cache("lru")
    raft = cache.nodes.lead().replica().raft
    index = raft.last_index
    for key in NEW:
        cache.put([key])
    assert (len(NEW), 101) == (raft.last_index - index, cache.table.usage[CACHE].keys)


@pytest.mark.slow
def test_namespaces_that_do_not_evict_are_neither_ranked_nor_told() -> None:
    """A namespace without an eviction policy keeps no eviction order and reports no reads to peers."""
    cache = full_cache("lru")
    nodes = cache.nodes
    nodes.hold_calls = lambda call: call.kind == GOSSIP_READS.number
    nodes.put(nodes.lead(), b"k")
    nodes.get(nodes.lead(), b"k")
    cache.set("none", keys_max=100)
    nodes.tick(4)
    cache.read(HOT)
    nodes.tick()
    assert ([], [{}] * 3) == (nodes.held, [table_of(node).indexes.eviction_policies for node in nodes])


@pytest.mark.slow
def test_a_busy_leader_tells_a_sample_of_its_reads() -> None:
    """A busy leader reports a bounded sample of its reads per tick, and still counts all of them itself."""
    cache = full_cache("lru")
    cache.nodes.hold_calls = lambda call: call.kind == GOSSIP_READS.number
    for _ in range(2):
        cache.read(HOT[:1] * 2 * SAMPLE_KEYS_PER_TICK + HOT)
        cache.nodes.tick()
    assert 2 * 2 * SAMPLE_KEYS_PER_TICK // KEYS_PER_MESSAGE == len(cache.nodes.held)
    assert HOT == hot_survivors(cache)


@pytest.mark.slow
def test_reads_are_not_piled_up_for_a_silent_peer() -> None:
    """Read reports beyond `MESSAGES_IN_FLIGHT_MAX` to a silent peer are dropped."""
    cache = full_cache("lru")
    cache.nodes.hold_calls = lambda call: call.kind == GOSSIP_READS.number
    cache.read(HOT[:1] * KEYS_PER_MESSAGE * (MESSAGES_IN_FLIGHT_MAX + 2), stale_at=follower(cache))
    assert MESSAGES_IN_FLIGHT_MAX == [call.target for call in cache.nodes.held].count(cache.nodes.lead().node)


@pytest.mark.slow
@by_use
def test_the_hit_ratio_is_that_of_the_reference_across_a_crash(policy: str) -> None:
    """The cluster's hit ratio stays close to that of the reference policy across a crash."""
    ratios = measure(policy, "zipf", 10, keys=600)
    assert abs(ratios.ours - ratios.exact) < POINTS_MAX


@pytest.mark.interpreted
def test_large_values_make_writers_wait_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes are also delayed when the excess in bytes, not in keys, grows too large."""
    monkeypatch.setattr(evictor, "SLACK_BYTES", 1000)
    cache = Cache(InProcessCluster(1), "lru", bytes_max=10_000)
    cache.put(HOT, bytes(1000))
    cache.nodes.tick()
    assert cache.nodes[1].engine.caching.evictions.stalls


def test_a_copied_eviction_order_takes_no_key_with_a_lease() -> None:
    """A leased key is left out when an eviction order is copied from a peer."""
    cache = Cache(InProcessCluster(3), "lru", keys_max=10)
    nodes, late = cache.nodes, follower(cache)
    lease = nodes.ask(nodes.lead(), GrantLease(b"k", 600_000)).result.lease
    nodes.ask(nodes.lead(), Put(b"k", b"v", lease=lease, namespace=CACHE))
    nodes.tick(2)
    cache.table.indexes.eviction_policies[CACHE].on_use(b"k")
    table_of(late).indexes.eviction_policies.clear()
    nodes.tick(2)
    assert [] == table_of(late).indexes.eviction_policies[CACHE].victims(1)


@pytest.mark.parametrize("policy", ["volatile_lru", "volatile_s3fifo"])
def test_a_volatile_policy_evicts_unused_keys_with_a_ttl(policy: str) -> None:
    """Keys without a TTL stay, and so do used keys that expire soonest."""
    cache = Cache(InProcessCluster(1), policy, keys_max=101)
    cache.put([b"permanent"])
    cache.put(HOT, ttl_ms=30_000)
    cache.put(COLD, ttl_ms=900_000)
    cache.read(HOT)
    cache.put(NEW, ttl_ms=900_000)
    cache.nodes.tick(2)
    assert [b"permanent", *HOT, *COLD[50:]] == cache.held([b"permanent", *HOT, *COLD])


def test_a_volatile_order_holds_exactly_the_keys_with_a_ttl() -> None:
    """That is so after a change of policy, reads, changes of TTLs and a restart."""
    cache = Cache(InProcessCluster(1), "lru")
    nodes, node = cache.nodes, cache.nodes[1]

    def ordered() -> list[bytes]:
        cache.read([b"a", b"b"])
        nodes.tick(4)
        return sorted(cache.table.indexes.eviction_policies[CACHE].victims(9))

    cache.put([b"a"])
    cache.put([b"b"], ttl_ms=900_000)
    cache.set("volatile_lru")
    assert [b"b"] == ordered()
    nodes.ask(node, Touch(b"a", ttl_ms=900_000, ttl_kind=TtlKind.FIXED, namespace=CACHE))
    cache.put([b"b"])
    assert [b"a"] == ordered()
    node.stop()
    node.start()
    assert [b"a"] == ordered()
    cache.set("lru")
    assert [b"a", b"b"] == ordered()
