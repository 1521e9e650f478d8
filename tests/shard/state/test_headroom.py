"""A node warns of a lack of room for splits and compactions while they still fit."""

import pytest

from raftcache.catalog.changes.disk_space import replica_bytes
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.controller.balancer.planner import SPARE_BYTES
from raftcache.statemachine.operations import Delete, Put
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.nodes.cluster import InProcessCluster, administer
from tests.framework.nodes.replica_state import checkpoint


@pytest.mark.slow
@pytest.mark.parametrize(
    ("namespace", "at_split_limit", "at_compaction_limit"),
    [
        (NamespaceChange(), "split shard 1", "split shard 1"),
        (NamespaceChange(pinned=True), "", "compact shard 1"),
        (NamespaceChange(eviction=Eviction.LRU), "", ""),
        (NamespaceChange(eviction=Eviction.TTL), "split shard 1", "split shard 1"),
        (NamespaceChange(eviction=Eviction.TTL, default_ttl_ms=1 << 30), "", ""),
    ],
)
def test_status_warns_while_the_copy_fits(
    namespace: NamespaceChange, at_split_limit: str, at_compaction_limit: str
) -> None:
    """A pinned namespace needs no room for a split, and keys that may be evicted need none at all."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    administer(nodes, node.administration.change_setting("split", "on"))
    administer(nodes, node.administration.namespaces.create("ours", namespace))
    nodes.ask(node, Put(b"key", bytes(100_000), namespace=node.engine.metadata.namespaces.by_name["ours"].number))
    checkpoint(nodes, node)
    size = node.replica().space.state_bytes

    def warning(room_bytes: int) -> str:
        node.disk_free = 2 * node.settings.storage.disk_free_bytes_min + SPARE_BYTES + room_bytes
        found = administer(nodes, node.administration.cluster()).findings
        return "".join(each.text.split("space to ")[1].split(":")[0] for each in found if each.code == "disk_short")

    assert ["", at_split_limit, at_compaction_limit] == [
        warning(each) for each in (2 * size, replica_bytes(size), size // 3)
    ]


def test_free_pages_of_a_cache_count_as_room() -> None:
    """The notice does not appear when a cache shrinks, although its file keeps its size."""
    nodes = InProcessCluster(1, disk_free_bytes_min=60_000)
    node = nodes.lead()
    administer(nodes, node.administration.namespaces.change("default", NamespaceChange(eviction=Eviction.LRU)))
    for write in (Put(b"key", bytes(100_000)), Delete(b"key")):
        nodes.ask(node, write)
        checkpoint(nodes, node)
        node.disk_free = 70_000
        assert "disk_short" not in [each.code for each in administer(nodes, node.administration.cluster()).findings]
