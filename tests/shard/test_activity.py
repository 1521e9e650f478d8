"""The nodes' counters of hits, misses, evictions and expirations add up to what has happened in the cluster."""

from unittest.mock import Mock

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.server.metric_samples import _count_keys_on_leaders, sample_node
from raftcache.statemachine.model.lease_records import LEASES
from raftcache.statemachine.operations import Put
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import InProcessCluster, administer


def exported(nodes: InProcessCluster, namespace: str, *fields: str) -> list[int]:
    """Returns the sums over all nodes of some metrics of a namespace."""
    samples = [sample_node(node.server, Mock(status=list), 0).namespaces[namespace] for node in nodes]
    return [sum(getattr(each, field) for each in samples) for field in fields]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pinned", "sharded"])
def test_redis_reads_count_once_and_writes_do_not(kind: str) -> None:
    """A leader reads a key for HSET too, and only once for a batch of HGETs. Neither shows in the hit ratio."""
    servers = RedisServers(kind=kind)
    wire = servers.connect()
    wire.pipeline("SET s 1", "HSET h f v", "HSET h g v", "LPUSH l x", "INCR n")
    assert [0, 0] == exported(servers.nodes, "redis-0", "hits", "misses")
    wire.pipeline(*["HGET h f"] * 5, "HGET absent f")
    for command in ("GET s", "GET absent", "MGET s n absent", "GETDEL s"):
        wire.call(command)
    assert [9, 3] == exported(servers.nodes, "redis-0", "hits", "misses")
    assert b"keyspace_hits:9\r\nkeyspace_misses:3" in wire.call("INFO stats")


@pytest.mark.slow
def test_removed_keys_count_once_whoever_leads_or_restarts() -> None:
    """Followers apply the same entries, and a restarted node applies them again."""
    nodes = InProcessCluster()
    namespaces = nodes.lead().administration.namespaces
    administer(nodes, namespaces.create("small", NamespaceChange(keys_max=5, eviction=Eviction.LRU)))
    number = nodes[1].engine.metadata.namespaces.named("small").number
    for node in (nodes[1], nodes[2]):
        nodes.make_leader(node)
        for at in range(10):
            nodes.ask(node, Put(b"%d.%d" % (node.node, at), b"v", namespace=number))
            nodes.ask(node, Put(b"%d" % at, b"v", ttl_ms=1))
            nodes.tick()
        nodes.until(lambda: [0] == exported(nodes, "default", "keys"), "the keys to expire")
    nodes[3].kill()
    nodes[3].start()
    nodes.until(nodes.caught_up, "the replay")
    nodes.make_leader(nodes[3])
    assert [20] == exported(nodes, "default", "expirations")
    assert [5, 15] == exported(nodes, "small", "keys", "evictions")

    administer(nodes, nodes[1].administration.namespaces.drop("small"))
    nodes.until(lambda: number not in nodes[1].server.env.activity.by_namespace, "the counters to be freed")


def test_leases_count_once_during_a_split() -> None:
    """A filling child and a closed parent hold copies of the leases of an open shard."""
    machine = Mock(keys_in=lambda _: 3)
    replicas = {number: Mock(machine=machine, is_leader=True, is_open=number == 1) for number in (1, 2)}
    assert 3 == _count_keys_on_leaders(Mock(replicas=replicas), LEASES)
