"""The limit on the number of shards, and the size of the cluster metadata at that limit."""

from dataclasses import replace

import pytest

from raftcache.auth.table import TABLE_BYTES_MAX
from raftcache.catalog.changes.new_shard import with_new_shard
from raftcache.catalog.metadata import VOTERS_MAX, ClusterMetadata, NodeMetadata, ReplicaMetadata, ShardMetadata
from raftcache.errors import InvalidRequest
from raftcache.ids import CATALOG_SHARD, SHARDS_MAX, ClusterId, NodeId, ReplicaId, ShardId, Slot
from raftcache.shard.settings import EngineSettings
from raftcache.transport.local_node import PeerSettings

FIRST_NODE = NodeId(1 << 62)
FIRST_SHARD = 1_000_000


def largest(shards: int) -> ClusterMetadata:
    """Returns the metadata of an old cluster with the most nodes and voters, whose ids and names are long."""
    address = "raftcache-1000.raftcache.production.svc.cluster.local:7400"
    nodes = [
        NodeMetadata(NodeId(FIRST_NODE + n), f"raftcache-{n}", address, address, address, "eu-central-1a", "r100", "h")
        for n in range(PeerSettings().links_max)
    ]
    voters = tuple(ReplicaMetadata(ReplicaId(100_000_000), node.node, "voter") for node in nodes[:VOTERS_MAX])
    ranges = ((Slot(16_000), Slot(16_004)),)
    ids = [CATALOG_SHARD, *map(ShardId, range(FIRST_SHARD, FIRST_SHARD + shards))]
    listed = {shard: ShardMetadata(shard, ranges, voters) for shard in ids}
    return ClusterMetadata(ClusterId(1 << 62), 1, {node.node: node for node in nodes}, listed)


def test_limit_counts_listed_shards_and_not_their_ids() -> None:
    """A shard with a high id is added while fewer than `SHARDS_MAX` are listed, and the next one is refused."""
    last = ShardId(FIRST_SHARD + SHARDS_MAX - 1)
    full = with_new_shard(largest(SHARDS_MAX - 1), last, [FIRST_NODE])
    with pytest.raises(InvalidRequest, match=f"at most {SHARDS_MAX} shards"):
        with_new_shard(full, ShardId(last + 1), [FIRST_NODE])
    fewer = replace(full, shards={number: shard for number, shard in full.shards.items() if number != FIRST_SHARD})
    assert last + 1 in with_new_shard(fewer, ShardId(last + 1), [FIRST_NODE]).shards


def test_largest_metadata_fits_into_a_frame() -> None:
    """The catalog can store a full copy of the metadata with the most shards, voters, nodes and users."""
    settings = EngineSettings()
    size = len(largest(SHARDS_MAX).encode()) + TABLE_BYTES_MAX
    assert size + max(settings.entry_bytes_max, settings.append_bytes_max) < settings.frame_bytes_max
