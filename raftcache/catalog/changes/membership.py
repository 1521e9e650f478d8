"""Adds, removes and moves the replicas of a shard: begins such a change in the cluster metadata, and decides its next
step.

    joining ──add learner──► learner ──caught up──► joint consensus: new one in, old one out ──► recorded in the metadata
       └──────── cancelled ─────┴──────────────────────────────────────────────────────────────► as it was before

Rules of this file:
- a replica becomes a voter only when it has caught up (thesis §4.2.1). The old and the new voter are exchanged in one
  joint configuration (thesis §4.3), so no quorum is ever smaller than before and after;
- a stopped voter that is rebuilt on its own node is removed first, because a node holds at most one replica of a shard.
  It was not a live voter anyway;
- a voter is removed only while a majority of the other voters responds;
- a leader that is to be removed transfers its leadership first, and the next leader does the rest;
- a cancelled change is undone if the new replica has no vote yet, and finished if it has one;
- if the Raft group has other members than the metadata lists, and no change is in progress, the metadata is right.
  Missing replicas are replaced first, then unlisted ones are removed.
"""

from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from msgspec import structs

from raftcache.catalog.changes.steps import (
    ChangeStep,
    ReconfigureStep,
    TransferLeaderStep,
    UpdateMetadataStep,
    WaitStep,
)
from raftcache.catalog.jobs import JobState, ReplicaChangeSpec
from raftcache.catalog.metadata import VOTERS_MAX, ClusterMetadata, ReplicaMetadata, ShardMetadata, with_change
from raftcache.catalog.shard_change import ClosedShard, ReplicaChange, ReplicaCountChange, ShardChange
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import NO_REPLICA, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.core import Raft
from raftcache.raft.messages import Configuration
from raftcache.raft.progress import FollowerHealth, replicates

# --- Changes of the cluster metadata ----------------------------------------------------------------------------------


def with_replica_change(
    metadata: ClusterMetadata,
    shard_id: ShardId,
    *,
    action: str,
    node: NodeId,
    target: NodeId | None = None,
    job_id: int = 0,
) -> ClusterMetadata:
    """Returns the metadata with a membership change begun in the shard, for the shard's leader to carry out.

    `action` is `add`, `remove`, `move`, `promote` or `rebuild`, and applies to the replica on `node`. `target` is the
    destination of a move. Removing a replica that is still being added cancels that change. Returns `metadata` itself
    if there is nothing to do, or if the same change is in progress.

    Raises: `InvalidRequest` for an unknown shard, node or action; `PreconditionFailed` if another change is in
    progress, or if the shard's replicas do not allow this one.
    """
    shard = metadata.require_shard(shard_id)
    metadata.require_node(node)
    if target is not None:
        metadata.require_node(target)
    if action == "rebuild":
        return _with_rebuild(metadata, shard, node, job_id)
    receiver, leaving = _receiver_and_outgoing(metadata, shard, action, node, target)
    if receiver is None and leaving is None:
        return metadata
    outgoing = leaving.replica if leaving is not None else NO_REPLICA
    arriving = shard.on_node(receiver) if receiver is not None else None
    if receiver is not None and arriving is None and shard.change is None:
        arriving = ReplicaMetadata(ReplicaId(metadata.next_replica), receiver, "joining")
        metadata = replace(metadata, next_replica=metadata.next_replica + 1)
        shard = replace(shard, replicas=(*shard.replicas, arriving))
    wanted = ReplicaChange(action, arriving.replica if arriving is not None else NO_REPLICA, outgoing, job_id)
    if shard.change is None:
        return with_change(metadata, shard, wanted)
    return _with_overlapping_change(metadata, shard, under_way=shard.change, wanted=wanted)


def _with_overlapping_change(
    metadata: ClusterMetadata, shard: ShardMetadata, *, under_way: ShardChange, wanted: ReplicaChange
) -> ClusterMetadata:
    """Handles a request for the change `wanted` while the shard has the change `under_way`.

    Raises: `PreconditionFailed` unless the request repeats or cancels that change.
    """
    if isinstance(under_way, ReplicaChange) and wanted.action == "remove" and wanted.outgoing == under_way.incoming:
        # To remove the replica that a change adds is to cancel the change.
        return with_change_cancelled(metadata, shard)
    if under_way == structs.replace(wanted, id=under_way.id):
        return metadata
    if isinstance(under_way, ClosedShard):
        raise PreconditionFailed(
            f"shard {shard.shard} {under_way.describe()}: change the replicas of the new shards instead"
        )
    way_out = ", or cancel it by removing the new replica" if isinstance(under_way, ReplicaChange) else ""
    raise PreconditionFailed(
        f"shard {shard.shard} has a change in progress ({under_way.describe()}); wait for it (`raftcache shard list` "
        f"shows what it waits for){way_out}"
    )


def _with_rebuild(metadata: ClusterMetadata, shard: ShardMetadata, node: NodeId, job_id: int) -> ClusterMetadata:
    """Begins a change that replaces the voter on `node` with a new replica on the same node.

    Raises: `PreconditionFailed` if the shard has a change, or no voter on that node.
    """
    old = shard.on_node(node)
    if shard.change is not None or old is None or old.membership != "voter":
        raise PreconditionFailed(
            f"shard {shard.shard} has a change in progress, or no voter on node {metadata.display_name(node)}"
        )
    new = ReplicaMetadata(ReplicaId(metadata.next_replica), node, "joining")
    shard = replace(shard, replicas=tuple([new if placed == old else placed for placed in shard.replicas]))
    metadata = replace(metadata, next_replica=metadata.next_replica + 1)
    return with_change(metadata, shard, ReplicaChange("rebuild", new.replica, old.replica, job_id))


def with_change_cancelled(metadata: ClusterMetadata, shard: ShardMetadata) -> ClusterMetadata:
    """Returns the metadata with the shard's membership change marked as cancelled.

    The shard's leader then removes the new replica, unless that is a voter already.
    """
    change = shard.change
    if isinstance(change, ReplicaCountChange):
        cancelled = replace(shard, change=structs.replace(change, cancelled=True))
        return metadata if change.cancelled else metadata.with_shard(cancelled)
    assert isinstance(change, ReplicaChange), f"shard {shard.shard} has no change of replicas to cancel: {change}"
    if change.action == "cancel":
        return metadata
    return metadata.with_shard(replace(shard, change=structs.replace(change, action="cancel")))


def _receiver_and_outgoing(
    metadata: ClusterMetadata, shard: ShardMetadata, action: str, node: NodeId, target: NodeId | None
) -> tuple[NodeId | None, ReplicaMetadata | None]:
    """Validates a replica change, and returns the node that gets a voter and the replica that is removed. Either may be
    None; both are if there is nothing to do.

    Raises: `InvalidRequest` or `PreconditionFailed` if the change is not possible.
    """
    here = shard.on_node(node)
    match action:
        case "add" | "promote":
            if action == "promote" and here is None:
                raise PreconditionFailed(
                    f"node {metadata.display_name(node)} has no replica of shard {shard.shard} to promote; add one"
                )
            if node in shard.voter_nodes() and shard.change is None:
                return None, None
            if len(shard.voters()) >= VOTERS_MAX:
                raise PreconditionFailed(f"shard {shard.shard} has {VOTERS_MAX} voters, which is the maximum")
            return node, None
        case "remove":
            if here is not None and shard.voters() == (here,):
                raise PreconditionFailed(
                    f"replica {here.replica} is the only voter of shard {shard.shard}; add one first"
                )
            return None, here
        case "move":
            if target is None or target == node:
                raise InvalidRequest("a move needs a target node other than the source")
            return (target, here) if _is_move_needed(metadata, shard, source=node, target=target) else (None, None)
        case _:
            raise InvalidRequest(f"unknown action {action!r}: add, remove, move or promote")


def _is_move_needed(metadata: ClusterMetadata, shard: ShardMetadata, *, source: NodeId, target: NodeId) -> bool:
    """Returns whether the replica on `source` has yet to move to `target`. It has not if only `target` has a voter.

    Raises: `PreconditionFailed` if there is no replica to move, or `target` has one already.
    """
    name = metadata.display_name
    if shard.on_node(source) is None:
        if target in shard.voter_nodes():
            return False
        raise PreconditionFailed(f"node {name(source)} has no replica of shard {shard.shard} to move")
    if shard.on_node(target) is not None and shard.change is None:
        raise PreconditionFailed(
            f"node {name(target)} already has a replica of shard {shard.shard}: move to a node without one, "
            f"or only remove the one on node {name(source)}"
        )
    return True


def with_change_finished(
    metadata: ClusterMetadata,
    *,
    shard_id: ShardId,
    change: ReplicaChange,
    members: Configuration,
    now_ms: int = 0,
    failure: str = "",
) -> ClusterMetadata:
    """Returns the metadata with `change` ended, if it is still listed, and with `members` as the shard's replicas.

    The new replica takes the old one's position in the list, so that preferred leaders stay spread over the nodes. A
    job that consists of only this change ends with it, as failed if `failure` gives a reason.
    """
    shard = metadata.shards.get(shard_id)
    if shard is None or shard.change != change:
        return metadata
    positions = {placed.replica: position for position, placed in enumerate(shard.replicas)}
    if change.outgoing in positions:
        positions[change.incoming] = positions[change.outgoing]
    listed = []
    for placed in sorted(shard.replicas, key=lambda placed: positions[placed.replica]):
        if placed.replica in members.voters:
            listed.append(replace(placed, membership="voter"))
        elif placed.replica in members.learners:
            listed.append(replace(placed, membership="learner"))
        elif placed.membership == "joining" and placed.replica not in (change.incoming, change.outgoing):
            listed.append(placed)
    metadata = metadata.with_shard(replace(shard, replicas=tuple(listed), change=None))
    job = metadata.jobs.get(change.id)
    if job is None or not isinstance(job.spec, ReplicaChangeSpec):
        return metadata
    if change.action != "cancel":
        return metadata.with_job(job.with_end(JobState.FAILED if failure else JobState.DONE, now_ms, failure))
    if change.incoming in members.voters:
        return metadata.with_job(job.with_end(JobState.DONE, now_ms, "the cancel came too late"))
    why = job.note if job.state is JobState.CANCELLING else "its new replica was removed"
    return metadata.with_job(job.with_end(JobState.CANCELLED, now_ms, why))


def with_missing_replica_repaired(
    metadata: ClusterMetadata, *, shard: ShardMetadata, missing: ReplicaId
) -> ClusterMetadata:
    """Returns corrected metadata when it lists the replica `missing`, but the shard's Raft group does not.

    A `joining` replica gets a membership change that adds it. A voter is replaced by a new replica on its node. A
    learner is removed from the list. Nothing changes if the shard's entry is no longer equal to `shard`.

    Raises: `PreconditionFailed` if the shard has too many voters.
    """
    placed = shard.replica(missing)
    if placed is None or metadata.shards.get(shard.shard) != shard:
        return metadata
    if placed.membership != "joining":
        others = tuple(other for other in shard.replicas if other != placed)
        metadata = metadata.with_shard(replace(shard, replicas=others))
        if placed.membership != "voter":
            return metadata
    return with_replica_change(metadata, shard.shard, action="add", node=placed.node)


# --- Steps of the shard's leader --------------------------------------------------------------------------------------

AWAITED: Final = {
    FollowerHealth.VERIFYING: "verify its state",
    FollowerHealth.STATE_LOST: "receive a snapshot",
    FollowerHealth.NEEDS_SNAPSHOT: "receive a snapshot",
    FollowerHealth.SILENT: "respond",
}
"""Maps a follower's health to what it must do before it can catch up, as text for operators."""


def next_step(
    change: ReplicaChange, shard: ShardId, raft: Raft, *, own: ReplicaId, lag_entries_max: int, now_ms: int
) -> ChangeStep:
    """Returns the next step that the shard's leader, replica `own`, must take for the membership change.

    The group's configuration must be committed and not joint. A learner is promoted once it is at most
    `lag_entries_max` entries behind.
    """
    voters, learners = raft.configuration.voters, raft.configuration.learners
    incoming, outgoing = change.incoming, change.outgoing
    recorded = partial(with_change_finished, shard_id=shard, change=change, members=raft.configuration, now_ms=now_ms)
    done = UpdateMetadataStep(recorded, "the cluster metadata to be updated")
    if change.action == "cancel" and incoming not in voters:
        return _removal_step(incoming, raft, own=own) if incoming in learners else done
    leaves = outgoing in voters or outgoing in learners
    if change.action == "rebuild" and leaves:
        return _removal_step(outgoing, raft, own=own)
    if incoming != NO_REPLICA and incoming not in voters:
        replacing = outgoing if leaves else NO_REPLICA
        return _promotion_step(incoming, raft, replacing=replacing, own=own, lag_entries_max=lag_entries_max)
    if change.action == "remove" and _has_majority(raft) and not _has_majority(raft, without=outgoing):
        # Fail instead of waiting: a waiting change would block the healing of the shard, and a removal cannot be
        # cancelled.
        failure = f"shard {shard} would be left without a quorum"
        return UpdateMetadataStep(partial(recorded, failure=failure), "the removal to be given up")
    return _removal_step(outgoing, raft, own=own) if leaves else done


def _promotion_step(
    incoming: ReplicaId, raft: Raft, *, replacing: ReplicaId, own: ReplicaId, lag_entries_max: int
) -> ChangeStep:
    """Returns the next step towards making `incoming` a voter, in place of the member `replacing` if there is one."""
    if incoming not in raft.configuration.learners:
        learner = ConfigurationChange(add_learners=(incoming,))
        return ReconfigureStep(learner, f"replica {incoming} to be recorded as a learner")
    if behind := learner_lag(raft, incoming, lag_entries_max):
        return WaitStep(behind, incoming)
    if replacing == own and len(raft.configuration.voters) > 1:
        return TransferLeaderStep()
    # A sole voter cannot transfer its leadership to a learner. Promote the new replica first, and leave afterwards.
    exchange = ConfigurationChange(
        add_voters=(incoming,), remove=() if replacing in (NO_REPLICA, own) else (replacing,)
    )
    return ReconfigureStep(exchange, "the new configuration to be committed")


def _removal_step(member: ReplicaId, raft: Raft, *, own: ReplicaId) -> ChangeStep:
    """Returns the next step towards removing `member`. The leader, replica `own`, never removes itself, and it waits if
    the other voters would have no live majority.
    """
    if member == own:
        return TransferLeaderStep()
    # A configuration takes effect when it is appended, so one without a live majority would stop the shard.
    if not _has_majority(raft, without=member):
        return WaitStep(f"a majority of the voters without replica {member} to respond and catch up")
    return ReconfigureStep(ConfigurationChange(remove=(member,)), f"the removal of replica {member} to be committed")


def _has_majority(raft: Raft, *, without: ReplicaId = NO_REPLICA) -> bool:
    """Returns whether a majority of the voters, not counting `without`, acknowledges new entries."""
    live = {member for member in raft.progress if replicates(raft.health_of(member))}
    return failure_tolerance(set(raft.configuration.voters) - {without}, live) >= 0


def next_repair_step(shard: ShardMetadata, raft: Raft, *, own: ReplicaId, next_replica: ReplicaId) -> ChangeStep | None:
    """Returns the leader's next step to make the Raft group's members match the cluster metadata, or None if they
    match.

    Missing replicas are handled first, so that no voter leaves before its replacement is there. A member whose id is at
    least `next_replica` is left alone: it is newer than this copy of the metadata, and a newer copy will list it.
    """
    members = {*raft.configuration.voters, *raft.configuration.learners}
    listed = {placed.replica for placed in shard.replicas}
    if missing := sorted(listed - members):
        repaired = partial(with_missing_replica_repaired, shard=shard, missing=missing[0])
        return UpdateMetadataStep(
            repaired, f"replica {missing[0]}, which the group does not have, to be replaced in the cluster metadata"
        )
    if unlisted := sorted(replica for replica in members - listed if replica < next_replica):
        return _removal_step(unlisted[0], raft, own=own)
    return None


def pending_configuration(raft: Raft) -> str:
    """Returns what must happen before the Raft configuration is final, as text for operators, or ""."""
    if raft.configuration.voters_outgoing:
        return "the joint configuration to be left"
    if raft.configuration_index > raft.commit:
        return "the configuration entry to be committed"
    # Until then an earlier leader's change, of which this one has not heard, could still be committed by another one.
    return "" if raft.committed_in_own_term() else "the new leader's first entry to be committed"


def learner_lag(raft: Raft, learner: ReplicaId, lag_entries_max: int) -> str:
    """Returns what must happen before the learner can be promoted, as text for operators, or ""."""
    progress = raft.progress.get(learner)
    if progress is None or progress.match == 0:
        return f"learner {learner} to receive its first snapshot"
    if (health := raft.health_of(learner)) in AWAITED:
        return f"learner {learner} to {AWAITED[health]}"
    lag = raft.last_index - progress.match
    if lag > lag_entries_max or health is FollowerHealth.LAGGING:
        return f"learner {learner} to catch up: {lag} entries behind"
    return ""


@dataclass(slots=True, frozen=True)
class FailureTolerance:
    """How many more voters of a shard may fail without a loss of quorum, before and after a membership change."""

    before: int
    after: int


def failure_tolerance(voters: set[ReplicaId], live: set[ReplicaId]) -> int:
    """Returns how many more voters may fail without a loss of quorum. It is negative if the quorum is lost."""
    return len(voters & live) - (len(voters) // 2 + 1)


def tolerance_of(configuration: Configuration, change: ReplicaChange, live: set[ReplicaId]) -> FailureTolerance:
    """Returns the failure tolerance before and after `change`. An incoming replica counts as live, because it votes
    only once it has caught up.
    """
    before = set(configuration.voters)
    after = before if change.action == "cancel" else before.union(change.arriving) - {change.outgoing}
    return FailureTolerance(failure_tolerance(before, live), failure_tolerance(after, live.union(change.arriving)))
