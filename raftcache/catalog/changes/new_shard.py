"""A shard that is born while the cluster runs.

    directory lists it ──► its founder's node creates the first replica, the only voter ──► the directory calls it a voter
                       ──► the others join, one by one: learner, then voter ──► done

Rules of this file:
- the shard begins with *one* replica. Several first members would have to agree on which of them was created before it
  voted; one needs nobody's agreement;
- its node creates it only while the directory does not call it a voter (`ReplicaLifecycle`). Until then the group has no other member
  and owns no slots, so a founder that is created again has forgotten nothing that anybody relies on;
- a new shard owns no slots. Its leader gets some for it (`SetOwnership`).

Caveat: a birth cannot be cancelled yet. If the founder's node is lost first, the shard waits for ever. Another founder is no way
out, because the first one might return and lead its group of one: the shard has to be given up for good, with its number.
"""

from dataclasses import replace
from functools import partial

from raftcache.catalog.changes.steps import ChangeStep, UpdateMetadataStep
from raftcache.catalog.metadata import VOTERS_MAX, ClusterMetadata, ReplicaMetadata, ShardMetadata, with_change
from raftcache.catalog.shard_change import NewShard
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.ids import SHARDS_MAX, NodeId, ReplicaId, ShardId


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
    if shard > SHARDS_MAX:
        raise InvalidRequest(f"a cluster has at most {SHARDS_MAX} shards")
    first = metadata.next_replica
    replicas = tuple(ReplicaMetadata(ReplicaId(first + place), node, "joining") for place, node in enumerate(nodes))
    allocated = replace(metadata, next_replica=first + len(nodes))
    return with_change(allocated, ShardMetadata(shard, (), replicas), NewShard(replicas[0].replica))


def next_step(change: NewShard, shard: ShardId) -> ChangeStep:
    """What the founder does as soon as it leads."""
    return UpdateMetadataStep(
        partial(_with_founder_as_voter, shard_id=shard, change=change), "the directory to call the founder a voter"
    )


def _with_founder_as_voter(metadata: ClusterMetadata, *, shard_id: ShardId, change: NewShard) -> ClusterMetadata:
    """From now on nobody creates the founder again, and the group may get other members and slots."""
    shard = metadata.shards.get(shard_id)
    if shard is None or shard.change != change:
        return metadata
    replicas = tuple(
        replace(placed, membership="voter") if placed.replica == change.founder else placed for placed in shard.replicas
    )
    return metadata.with_shard(replace(shard, replicas=replicas, change=None))
