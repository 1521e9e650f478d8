"""A cache rejects a write that it would have to evict immediately."""

import pytest

from raftcache.errors import QuotaExceeded
from raftcache.statemachine.operations import Append, Delete, GrantLease, Operation, Put
from tests.framework.eviction.cache import CACHE, Cache, table_of
from tests.framework.nodes.cluster import InProcessCluster

LOCK = Put(b"lock", b"v", ttl_ms=30_000, namespace=CACHE)


def is_rejected(cache: Cache, operation: Operation) -> bool:
    return isinstance(cache.nodes.ask(cache.nodes.lead(), operation).result, QuotaExceeded)


@pytest.mark.parametrize("limit", [{"keys_max": 2}, {"bytes_max": 200}], ids=["keys", "bytes"])
def test_a_lock_is_rejected_while_keys_without_a_ttl_fill_the_quota(limit: dict[str, int]) -> None:
    """Those keys can still be overwritten, and deleting one makes room."""
    cache = Cache(InProcessCluster(1), "ttl", **limit)
    cache.put([b"a", b"b"])
    writes = [LOCK, Put(b"a", b"w", namespace=CACHE), Delete(b"a", namespace=CACHE), LOCK]
    assert [True, False, False, False] == [is_rejected(cache, each) for each in writes]
    cache.nodes.tick(2)
    assert [b"lock"] == cache.held([b"lock"])


def test_a_key_cannot_grow_beyond_the_room_that_leased_keys_leave() -> None:
    """Its own old value does not count as something that could be evicted for it."""
    cache = Cache(InProcessCluster(1), "lru", bytes_max=100_000)
    lease = cache.nodes.ask(cache.nodes[1], GrantLease(b"k", 600_000)).result.lease
    append = Append(b"log", bytes(20_000), namespace=CACHE)
    writes = [Put(b"k", bytes(50_000), lease=lease, namespace=CACHE), append, append, append]
    assert [False, False, False, True] == [is_rejected(cache, each) for each in writes]


def test_an_overwrite_that_makes_its_key_the_only_victim_is_rejected() -> None:
    """It adds nothing, but the namespace exceeds its lowered quota."""
    cache = Cache(InProcessCluster(1), "ttl")
    cache.put([b"a", b"lock"])
    cache.set("ttl", keys_max=1)
    assert is_rejected(cache, LOCK)


@pytest.mark.slow
def test_a_restarted_follower_rejects_the_same_writes() -> None:
    """The write limit is stored, and the counters are rebuilt."""
    cache = Cache(InProcessCluster(3), "ttl", keys_max=2)
    cache.put([b"a"])
    cache.put([b"session"], ttl_ms=600_000)
    follower = next(node for node in cache.nodes if node is not cache.nodes.lead())
    cache.nodes.tick(3)
    follower.stop()
    follower.start()
    assert (1,) == cache.put([b"b", b"c"]).result.refused
    cache.nodes.tick(10)
    assert cache.table.usage[CACHE] == table_of(follower).usage[CACHE]


@pytest.mark.parametrize("policy", ["lru", "volatile_lru"])
def test_a_leased_key_makes_no_room_even_if_it_has_a_ttl(policy: str) -> None:
    """The claims of `@cached` have both, and are never evicted."""
    cache = Cache(InProcessCluster(1), policy, keys_max=1)
    lease = cache.nodes.ask(cache.nodes[1], GrantLease(b"k", 600_000)).result.lease
    writes = [Put(b"k", b"v", ttl_ms=30_000, lease=lease, namespace=CACHE), LOCK]
    assert [False, True] == [is_rejected(cache, each) for each in writes]
