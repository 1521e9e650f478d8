"""The limit on the number of shards, and the size of the cluster metadata at that limit."""

from dataclasses import replace

import pytest

from raftcache.auth.table import TABLE_BYTES_MAX
from raftcache.catalog.changes.split import check_split, with_split_begun
from raftcache.catalog.jobs import SplitSpec
from raftcache.catalog.metadata import VOTERS_MAX, ClusterMetadata, NodeMetadata, ReplicaMetadata, ShardMetadata
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import CATALOG_SHARD, SHARDS_MAX, ClusterId, NodeId, ReplicaId, ShardId, Slot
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


def test_limit_counts_shards_with_slots_and_splits_in_progress() -> None:
    """A shard is split while fewer than `SHARDS_MAX` have slots, whatever their ids, and the next split is refused."""
    metadata = largest(SHARDS_MAX - 1)
    metadata = metadata.with_shard(replace(metadata.shards[CATALOG_SHARD], ranges=()))
    first, second = (SplitSpec(ShardId(FIRST_SHARD + number), Slot(16_002)) for number in (0, 1))
    check_split(metadata, first)
    with pytest.raises(PreconditionFailed, match=f"at most {SHARDS_MAX} shards"):
        check_split(with_split_begun(metadata, first, 1, [[FIRST_NODE]] * 2), second)


def test_largest_metadata_fits_into_a_frame() -> None:
    """The catalog can store a full copy of the metadata with the most shards, voters, nodes and users."""
    settings = EngineSettings()
    size = len(largest(SHARDS_MAX).encode()) + TABLE_BYTES_MAX
    assert size + max(settings.raft.entry_bytes_max, settings.raft.append_bytes_max) < settings.limits.frame_bytes_max
