"""The routing table that a node gives to clients."""

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, ShardMetadata, initial_metadata
from raftcache.catalog.shard_change import ClosedShard
from raftcache.gateway.routes import MetadataRoutes
from raftcache.model.ids import CATALOG_SHARD, ClusterId, NodeId, ShardId, Slot


def test_the_table_is_rebuilt_only_when_something_changes() -> None:
    """The table is cached, since every client fetches it after a leader change and 1,000 shards take 10 ms to list."""
    nodes = [NodeMetadata(NodeId(number), f"n{number}", "", f"host{number}:1", "") for number in (1, 2, 3)]
    directory = initial_metadata(ClusterId(7), nodes, 4)
    leaders = dict.fromkeys(directory.shards, NodeId(1))

    def current() -> ClusterMetadata:
        return directory

    routes = MetadataRoutes(current, directory.owners, directory.slot_table, leaders.get, NodeId(1))
    first = routes.table()
    assert first is routes.table()
    leaders[ShardId(3)] = NodeId(2)
    second = routes.table()
    assert [1, 1, 2, 1] == [shard.leader_node for shard in second.shards]
    directory = directory.with_shard(ShardMetadata(ShardId(5), (), ()))
    assert second is not routes.table()
    assert second == routes.table(), "a shard without slots is none of a client's business"


def test_clients_may_name_the_shards_that_own_slots() -> None:
    """Clients may name neither the catalog nor a shard that is still being created."""
    entry = NodeMetadata(NodeId(1), "n1", "", "", "")
    directory = initial_metadata(ClusterId(7), [entry], 2).with_shard(ShardMetadata(ShardId(3), (), ()))
    routes = MetadataRoutes(lambda: directory, directory.owners, directory.slot_table, lambda shard: None, NodeId(1))
    named = [CATALOG_SHARD, ShardId(1), ShardId(2), ShardId(3), ShardId(4)]
    assert [False, True, True, False, False] == [routes.owns_slots(shard) for shard in named]


def test_a_closed_shard_keeps_its_slots_until_it_is_removed() -> None:
    """The slots of a shard are known while it owns them, also ahead of the metadata, and after a split has closed it."""
    entry = NodeMetadata(NodeId(1), "n1", "", "", "")
    closed = ShardMetadata(ShardId(3), (), (), change=ClosedShard((Slot(5), Slot(9)), ShardId(7), 1))
    metadata = initial_metadata(ClusterId(7), [entry], 1).with_shard(closed)
    metadata = metadata.with_shard(ShardMetadata(ShardId(2), (), ()))
    owners = {ShardId(2): ((Slot(0), Slot(5)),)}
    routes = MetadataRoutes(lambda: metadata, lambda: owners, metadata.slot_table, lambda shard: None, NodeId(1))
    assert [None, (0, 16384), (0, 5), (5, 9), None] == [routes.slots_of(ShardId(shard)) for shard in range(5)]
