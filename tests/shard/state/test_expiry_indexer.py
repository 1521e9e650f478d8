"""Every replica builds and trims its expiry index in the background."""

import pytest

from raftcache.feature_level import BASE, NEWEST
from raftcache.statemachine.operations import PutMany
from tests.framework.eviction.cache import CACHE, Cache, table_of
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.framework.nodes.replica_state import checkpoint, cold_pages, machine_of
from tests.framework.statemachine.expiry_index import entries

KEYS = [b"key%03d" % number for number in range(300)]
HOUR_MS = 3_600_000


def cluster(level: int = NEWEST, count: int = 3) -> InProcessCluster:
    nodes = InProcessCluster(count, init=False)
    nodes.init(1, feature_level=level)
    nodes.lead()
    nodes.tick()
    return nodes


def put(nodes: InProcessCluster, keys: list[bytes], ttl_ms: int) -> None:
    assert len(keys) == nodes.ask(nodes.lead(), PutMany(keys, keys, ttl_ms), shard=SHARD).result.count


def restart_all(nodes: InProcessCluster) -> None:
    nodes.tick(2)
    for node in nodes:
        checkpoint(nodes, node)
    for node in nodes:
        node.crash()
        node.start()


def until_left(nodes: InProcessCluster, count: int) -> None:
    nodes.until(lambda: all(count == machine_of(node).record_count for node in nodes), "the removal")


@pytest.mark.parametrize("level", [BASE, NEWEST])
def test_keys_expire_after_all_nodes_have_restarted(level: int) -> None:
    """Followers drop their entries too."""
    nodes = cluster(level)
    put(nodes, KEYS[:20], 3_000)
    put(nodes, [b"later"], HOUR_MS)
    restart_all(nodes)
    nodes.lead()
    until_left(nodes, 1)
    nodes.tick(2)
    assert [[b"later"]] * 3 == [[entry[2] for entry in entries(table_of(node))] for node in nodes]


@pytest.mark.slow
@pytest.mark.parametrize("level", [BASE, NEWEST])
def test_work_on_the_index_waits_for_no_page(level: int) -> None:
    """That includes rebuilding it, loading segments, and moving the entries of renewed keys."""
    nodes = cluster(level)
    put(nodes, KEYS, 2_000)
    put(nodes, KEYS[::2], HOUR_MS)
    nodes.tick(2)
    for node in nodes:
        checkpoint(nodes, node)
    with cold_pages(nodes):
        table_of(nodes[2]).expiries.of(0).set_damaged("a test")
        until_left(nodes, len(KEYS) // 2)
        assert all(100 == machine_of(node).expiry_maintenance.percent for node in nodes)


@pytest.mark.parametrize("level", [BASE, NEWEST])
def test_policy_ttl_evicts_the_soonest_keys_after_a_restart(level: int) -> None:
    """It waits for an incomplete index, and spares keys that were renewed after their entries were stored."""
    cache = Cache(nodes := cluster(level), "ttl", keys_max=len(KEYS))
    cache.put(KEYS, ttl_ms=HOUR_MS)
    cache.put(KEYS[:-10], ttl_ms=2 * HOUR_MS)
    restart_all(nodes)
    cache.put([b"new%d" % number for number in range(10)], ttl_ms=3 * HOUR_MS)
    nodes.until(lambda: len(KEYS) == cache.table.namespaces.usage(CACHE).keys, "the eviction")
    assert KEYS[:-10] == cache.held(KEYS)
