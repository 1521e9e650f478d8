"""Brings shards to the cluster's replica count (the setting `replicas`): chooses the voters that a shard gains or loses,
begins that change in the cluster metadata, and decides the steps of the shard's leader.

    more:   all new replicas join as learners ──► all have caught up ──► one joint configuration makes them voters
    fewer:  the voters that stay are up to date ──► one of them leads ──► one joint configuration removes the others

Rules of this file:
- a shard goes from the old to the new number of voters in one change, and never through an even number. Four voters in
  three zones stop when the zone with two of them fails, whereas three and five survive that. A joint configuration
  (thesis §4.3) survives every failure that both of its halves survive;
- a shard grows only to an odd number of voters, and never so that one zone or rack could stop it (`choose_more_nodes`);
- a shard that shrinks keeps the voters that are spread best. If one of those is down, the shard waits: for that voter
  to return, or to have been down for so long that it is the first to be removed;
- no live voter is removed while one that stays is down;
- a cancelled change is undone if the voters have not changed yet, and finished if they have.
"""

from collections.abc import Mapping, Set
from dataclasses import replace
from functools import partial
from itertools import combinations

from raftcache.catalog.changes.membership import AWAITED, failure_tolerance, learner_lag
from raftcache.catalog.changes.steps import (
    ChangeStep,
    ReconfigureStep,
    TransferLeaderStep,
    UpdateMetadataStep,
    WaitStep,
)
from raftcache.catalog.metadata import ClusterMetadata, NodeState, ReplicaMetadata, ShardMetadata, with_change
from raftcache.catalog.placement import total_overlap
from raftcache.catalog.shard_change import ReplicaChange, ReplicaCountChange
from raftcache.model.ids import CATALOG_SHARD, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.core import Raft
from raftcache.raft.messages import Configuration

# --- What is to change ------------------------------------------------------------------------------------------------


def planned_replicas(shard: ShardMetadata) -> tuple[ReplicaMetadata, ...]:
    """Returns the replicas that the shard will have once its membership change in progress, if any, has ended."""
    if not isinstance(shard.change, (ReplicaChange, ReplicaCountChange)):
        return shard.replicas
    return tuple(placed for placed in shard.replicas if not shard.change.removes(placed.replica))


def shards_to_resize(metadata: ClusterMetadata, *, shrink: bool) -> dict[ShardId, int]:
    """Returns the target number of voters for each shard that has too few, or is already being resized. With `shrink`,
    it also includes the shards that have more voters than the replica count.

    The shards are in the order in which they should change. The catalog grows first and shrinks last, because lost
    replicas can be rebuilt only while the catalog is available.
    """
    count, possible = metadata.settings.replicas, metadata.voters_per_shard()
    growing, shrinking = {}, {}
    for number, shard in sorted(metadata.shards.items()):
        # A split gives its new shards as many voters as their parent has. They change once they own their slots.
        if not shard.ranges and number != CATALOG_SHARD:
            continue
        planned = len(planned_replicas(shard))
        if planned < possible and possible % 2:
            growing[number] = possible
        elif planned > count and shrink:
            shrinking[number] = count
        elif isinstance(shard.change, ReplicaCountChange):
            growing[number] = planned
    return growing | dict(reversed(shrinking.items()))


def choose_staying(
    metadata: ClusterMetadata,
    shard: ShardMetadata,
    count: int,
    *,
    down: Set[NodeId],
    gone: Set[NodeId],
    held: Mapping[NodeId, int],
) -> tuple[NodeId, ...]:
    """Returns the nodes of the `count` voters that the shard should keep.

    `down` are the nodes whose voters do not respond now, and `gone` the nodes that have long been unusable. `held` has
    each node's number of replicas. The choice avoids, in this order: lost nodes, shared failure domains, nodes that are
    down, nodes that are leaving the cluster, a change of the leader, and nodes with many replicas. A node is lost if it
    is in `gone`, or is both down and leaving the cluster.
    """
    voters = shard.voter_nodes()
    leaving = {node for node in voters if metadata.nodes[node].state is NodeState.LEAVING}
    lost = gone | (leaving & down)

    def cost(staying: tuple[NodeId, ...]) -> tuple[int, ...]:
        return (
            sum(node in lost for node in staying),
            *total_overlap([metadata.nodes[node].locality for node in staying]),
            sum(node in down for node in staying),
            sum(node in leaving for node in staying),
            voters[0] not in staying,
            sum(held[node] for node in staying),
        )

    return min(combinations(voters, count), key=cost)


# --- Changes of the cluster metadata ----------------------------------------------------------------------------------


def with_voters_added(
    metadata: ClusterMetadata, shard: ShardMetadata, nodes: list[NodeId], job_id: int
) -> ClusterMetadata:
    """Starts a membership change that adds a voter on each of `nodes`, and returns the new metadata."""
    first = metadata.next_replica
    joining = [ReplicaMetadata(ReplicaId(first + position), node, "joining") for position, node in enumerate(nodes)]
    change = ReplicaCountChange(incoming=tuple(placed.replica for placed in joining), id=job_id)
    allocated = replace(metadata, next_replica=first + len(nodes))
    return with_change(allocated, replace(shard, replicas=(*shard.replicas, *joining)), change)


def with_voters_removed(
    metadata: ClusterMetadata, shard: ShardMetadata, staying: tuple[NodeId, ...], job_id: int
) -> ClusterMetadata:
    """Starts a membership change that keeps only the replicas on the nodes `staying`, and returns the new metadata."""
    outgoing = tuple(placed.replica for placed in shard.replicas if placed.node not in staying)
    return with_change(metadata, shard, ReplicaCountChange(outgoing=outgoing, id=job_id))


def _with_members_recorded(
    metadata: ClusterMetadata, *, shard_id: ShardId, change: ReplicaCountChange, members: Configuration
) -> ClusterMetadata:
    """Ends `change`, if the shard still has it, and updates the shard's replicas to the Raft configuration `members`."""
    shard = metadata.shards.get(shard_id)
    if shard is None or shard.change != change:
        return metadata
    listed = []
    for placed in shard.replicas:
        if placed.replica in members.voters:
            listed.append(replace(placed, membership="voter"))
        elif placed.replica in members.learners or placed.replica not in (*change.incoming, *change.outgoing):
            listed.append(placed)
    return metadata.with_shard(replace(shard, replicas=tuple(listed), change=None))


# --- Steps of the shard's leader --------------------------------------------------------------------------------------


def next_step(change: ReplicaCountChange, shard: ShardId, raft: Raft, *, lag_entries_max: int) -> ChangeStep:
    """Returns the next step that the shard's leader must take to change the number of its voters.

    The group's configuration must be committed and not joint. A replica counts as caught up once it is at most
    `lag_entries_max` entries behind.
    """
    members = raft.configuration
    if change.cancelled:
        if learners := tuple(replica for replica in change.incoming if replica in members.learners):
            return ReconfigureStep(ConfigurationChange(remove=learners), "the removal of the learners to be committed")
    elif incoming := tuple(replica for replica in change.incoming if replica not in members.voters):
        return _growth_step(incoming, raft, lag_entries_max)
    elif outgoing := tuple(replica for replica in change.outgoing if replica in (*members.voters, *members.learners)):
        return _shrink_step(outgoing, raft, lag_entries_max)
    recorded = partial(_with_members_recorded, shard_id=shard, change=change, members=members)
    return UpdateMetadataStep(recorded, "the cluster metadata to be updated")


def _growth_step(incoming: tuple[ReplicaId, ...], raft: Raft, lag_entries_max: int) -> ChangeStep:
    """Returns the leader's next step in adding the replicas `incoming`, which become voters together."""
    if unlisted := tuple(replica for replica in incoming if replica not in raft.configuration.learners):
        return ReconfigureStep(ConfigurationChange(add_learners=unlisted), "the learners to be recorded")
    for learner in incoming:
        if behind := learner_lag(raft, learner, lag_entries_max):
            return WaitStep(behind, learner)
    return ReconfigureStep(ConfigurationChange(add_voters=incoming), "the new configuration to be committed")


def _shrink_step(outgoing: tuple[ReplicaId, ...], raft: Raft, lag_entries_max: int) -> ChangeStep:
    """Returns the leader's next step towards removing all of `outgoing` at once."""
    voters = set(raft.configuration.voters)
    staying = voters.difference(outgoing)
    live = {voter for voter in voters if voter == raft.id or raft.is_transfer_candidate(voter)}
    # A configuration takes effect when it is appended, so one without a live majority would stop the shard.
    if failure_tolerance(staying, live) < 0 or (staying - live and live - staying):
        voter = min(staying - live, default=raft.id)
        return WaitStep(
            f"replica {voter}, which is to stay, to {AWAITED.get(raft.health_of(voter), 'catch up')}", voter
        )
    for voter in sorted((staying & live) - {raft.id}):
        if (lag := raft.last_index - raft.progress[voter].match) > lag_entries_max:
            return WaitStep(f"replica {voter}, which is to stay, to catch up: {lag} entries behind", voter)
    if raft.id in outgoing:
        return TransferLeaderStep()
    return ReconfigureStep(ConfigurationChange(remove=outgoing), "the new configuration to be committed")
