"""Adds a shard to a running cluster. Its Raft group starts with one replica, the founder, and then grows.

    the metadata lists the shard ──► the founder's node creates it as the only voter ──► the metadata lists it as a voter
                                 ──► the other replicas join one by one, first as learners ──► done

Rules of this file:
- the group starts with one replica. Several first members would have to agree on which of them was created before it
  voted; one needs no agreement;
- the node creates the founder only while the metadata does not list it as a voter. Until then the group has no other
  member and owns no slots, so a founder that is created again after a crash has lost nothing that anybody relies on;
- a new shard owns no slots. Its leader is given some later (`SetOwnership`).

Caveat: adding a shard cannot be cancelled yet. If the founder's node is lost first, the shard waits for ever. Choosing
another founder is unsafe, because the first one might return and lead its group of one. The shard and its id would have
to be given up for good.
"""

from dataclasses import replace
from functools import partial

from raftcache.catalog.changes.steps import ChangeStep, UpdateMetadataStep
from raftcache.catalog.metadata import VOTERS_MAX, ClusterMetadata, ReplicaMetadata, ShardMetadata, with_change
from raftcache.catalog.shard_change import NewShard
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.ids import CATALOG_SHARD, SHARDS_MAX, NodeId, ReplicaId, ShardId


def with_new_shard(metadata: ClusterMetadata, shard: ShardId, nodes: list[NodeId]) -> ClusterMetadata:
    """Returns the cluster metadata with a new shard that has a replica on each of `nodes`. The first node creates the
    Raft group. A repeated call changes nothing.

    Raises: `PreconditionFailed` where `shard` is not the next number (another shard was
    added meanwhile); `InvalidRequest` for too many shards or replicas, or a node that is named twice or not in the cluster.
    """
    if not 1 <= len(set(nodes)) == len(nodes) <= VOTERS_MAX or not set(nodes) <= metadata.nodes.keys():
        raise InvalidRequest(f"a shard needs 1 to {VOTERS_MAX} different nodes of the cluster, not {nodes}")
    present = metadata.shards.get(shard)
    if present is not None and [placed.node for placed in present.replicas] == nodes:
        return metadata
    if shard != (following := max(metadata.shards) + 1):
        raise PreconditionFailed(f"the next shard is {following}, not {shard}")
    if len(metadata.shards.keys() - {CATALOG_SHARD}) >= SHARDS_MAX:
        raise InvalidRequest(f"a cluster has at most {SHARDS_MAX} shards")
    first = metadata.next_replica
    replicas = tuple(ReplicaMetadata(ReplicaId(first + place), node, "joining") for place, node in enumerate(nodes))
    allocated = replace(metadata, next_replica=first + len(nodes))
    return with_change(allocated, ShardMetadata(shard, (), replicas), NewShard(replicas[0].replica))


def next_step(change: NewShard, shard: ShardId) -> ChangeStep:
    """Returns the step that the first replica of a new shard takes once it leads: it records itself as a voter in the
    cluster metadata.
    """
    return UpdateMetadataStep(
        partial(_with_founder_as_voter, shard_id=shard, change=change),
        "the cluster metadata to list the first replica as a voter",
    )


def _with_founder_as_voter(metadata: ClusterMetadata, *, shard_id: ShardId, change: NewShard) -> ClusterMetadata:
    """Returns the metadata with the first replica of a new shard listed as a voter, and with the shard's change ended.

    From then on that replica is never created again, and the group may get other members and slots.
    """
    shard = metadata.shards.get(shard_id)
    if shard is None or shard.change != change:
        return metadata
    replicas = tuple(
        replace(placed, membership="voter") if placed.replica == change.founder else placed for placed in shard.replicas
    )
    return metadata.with_shard(replace(shard, replicas=replicas, change=None))
