"""Replicas of a shard are added, removed and moved: how such a change begins in the directory, and which step comes next.

    joining ──add learner──► learner ──caught up──► joint: in with the new, out with the old ──► done: the directory says so
       └──────── cancelled ─────┴───────────────────────────────────────────────────────────────► done: as it was before

Rules of this file:
- a replica becomes a voter only when it has caught up (thesis §4.2.1), and old and new change places in *one* joint
  change (thesis §4.3), so no quorum is ever smaller than before and after;
- a stopped voter that is rebuilt on its own node leaves first, because a node has one replica of a shard. It was no live voter anyway;
- a voter is removed only while a majority of the others answers;
- a leader that is to go hands over first; its successor does the rest;
- a cancelled change is undone while the newcomer has no vote, and finished once it has one;
- if the group has other members than the directory lists, and no change is in progress, the directory is right: first missing
  replicas are replaced, then unlisted ones removed.
"""

from dataclasses import dataclass, replace
from functools import partial

from raftcache.catalog.changes.steps import (
    ChangeStep,
    ReconfigureStep,
    TransferLeaderStep,
    UpdateMetadataStep,
    WaitStep,
)
from raftcache.catalog.jobs import JobState, ReplicaChangeSpec
from raftcache.catalog.metadata import VOTERS_MAX, ClusterMetadata, ReplicaMetadata, ShardMetadata, with_change
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.ids import NO_REPLICA, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.core import Raft
from raftcache.raft.messages import Configuration

# --- In the directory ---------------------------------------------------------------------------------------------


def with_replica_change(
    metadata: ClusterMetadata,
    shard_id: ShardId,
    *,
    action: str,
    node: NodeId,
    target: NodeId | None = None,
    job_id: int = 0,
) -> ClusterMetadata:
    """Begins a change, which the shard's leader carries out. Returns the same document where nothing is to do, or the change is in
    progress.

    Raises: `InvalidRequest` (unknown shard, node or action), `PreconditionFailed` (another change is in progress, ...).
    """
    shard = metadata.shards.get(shard_id)
    if shard is None:
        raise InvalidRequest(f"there is no shard {shard_id}; `raftcache shard list` names them")
    for named in (node, target):
        if named is not None and named not in metadata.nodes:
            raise InvalidRequest(f"node {named} is not in the cluster; `raftcache node list` names its nodes")
    if action == "rebuild":
        return _with_rebuild(metadata, shard, node, job_id)
    receiver, leaving = _receiver_and_outgoing(metadata, shard, action, node, target)
    if receiver is None and leaving is None:
        return metadata
    outgoing = leaving.replica if leaving is not None else NO_REPLICA
    under_way = shard.change
    if isinstance(under_way, ReplicaChange) and action == "remove" and outgoing == under_way.incoming:
        # To remove the replica that a change adds is to cancel the change.
        return with_change_cancelled(metadata, shard)
    arriving = shard.on_node(receiver) if receiver is not None else None
    if receiver is not None and arriving is None and under_way is None:
        arriving = ReplicaMetadata(ReplicaId(metadata.next_replica), receiver, "joining")
        metadata = replace(metadata, next_replica=metadata.next_replica + 1)
        shard = replace(shard, replicas=(*shard.replicas, arriving))
    wanted = ReplicaChange(action, arriving.replica if arriving is not None else NO_REPLICA, outgoing, job_id)
    if under_way is None:
        return with_change(metadata, shard, wanted)
    if under_way == replace(wanted, id=under_way.id):
        return metadata
    way_out = ", or `remove` the replica that comes, which cancels it" if isinstance(under_way, ReplicaChange) else ""
    raise PreconditionFailed(
        f"shard {shard_id} has a change in progress ({under_way.describe()}); wait for it (`raftcache shard list` "
        f"shows what it waits for){way_out}"
    )


def _with_rebuild(metadata: ClusterMetadata, shard: ShardMetadata, node: NodeId, job_id: int) -> ClusterMetadata:
    """Returns the cluster metadata with a change that replaces the shard's voter on `node` with a new replica on the
    same node. The node creates the new replica after the old one has left the Raft group.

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
    """The shard's leader carries that out: a replica that votes already stays."""
    change = shard.change
    assert isinstance(change, ReplicaChange), f"shard {shard.shard} has no change of replicas to cancel: {change}"
    if change.action == "cancel":
        return metadata
    return metadata.with_shard(replace(shard, change=replace(change, action="cancel")))


def _receiver_and_outgoing(
    metadata: ClusterMetadata, shard: ShardMetadata, action: str, node: NodeId, target: NodeId | None
) -> tuple[NodeId | None, ReplicaMetadata | None]:
    """The node that gets a voter, and the replica that leaves; (None, None) where nothing is left to do."""
    here = shard.on_node(node)
    match action:
        case "add" | "promote":
            if action == "promote" and here is None:
                raise PreconditionFailed(
                    f"node {metadata.display_name(node)} has no replica of shard {shard.shard} to promote; add one"
                )
            if here is not None and here.membership == "voter" and shard.change is None:
                return None, None
            if len(shard.voters()) >= VOTERS_MAX:
                raise PreconditionFailed(f"shard {shard.shard} has {VOTERS_MAX} voters, the most it may have")
            return node, None
        case "remove":
            if here is None:
                return None, None
            if len(shard.voters()) == 1 and here.membership == "voter":
                raise PreconditionFailed(
                    f"replica {here.replica} is the only voter of shard {shard.shard}; add one first"
                )
            return None, here
        case "move":
            if target is None or target == node:
                raise InvalidRequest("a move needs a target node other than the source")
            there = shard.on_node(target)
            if here is None:
                if there is not None and there.membership == "voter":
                    return None, None
                raise PreconditionFailed(
                    f"node {metadata.display_name(node)} has no replica of shard {shard.shard} to move"
                )
            if there is not None and shard.change is None:
                raise PreconditionFailed(
                    f"node {metadata.display_name(target)} already has a replica of shard {shard.shard}: move to a node without one, or only remove "
                    f"the one on node {metadata.display_name(node)}"
                )
            return target, here
        case _:
            raise InvalidRequest(f"unknown action {action!r}: add, remove, move or promote")


def with_change_finished(
    metadata: ClusterMetadata,
    *,
    shard_id: ShardId,
    change: ReplicaChange,
    members: Configuration,
    now_ms: int = 0,
    failure: str = "",
) -> ClusterMetadata:
    """Ends the change, if it still is the shard's, and records the members that the group's log now has.

    A new replica takes the old one's place in the list, whose first replica is the preferred leader: so leaders stay spread over
    the nodes. Replicas of a new shard that have yet to join stay listed. An op that consists of this change ends with it; `failure` says why it
    was given up.
    """
    shard = metadata.shards.get(shard_id)
    if shard is None or shard.change != change:
        return metadata
    registry = {placed.replica: place for place, placed in enumerate(shard.replicas)}
    if change.outgoing in registry:
        registry[change.incoming] = registry[change.outgoing]
    listed = []
    for placed in sorted(shard.replicas, key=lambda placed: registry[placed.replica]):
        if placed.replica in members.voters:
            listed.append(replace(placed, membership="voter"))
        elif placed.replica in members.learners:
            listed.append(replace(placed, membership="learner"))
        elif placed.membership == "joining" and placed.replica not in (change.incoming, change.outgoing):
            listed.append(placed)
    metadata = metadata.with_shard(replace(shard, replicas=tuple(listed), change=None))
    job = metadata.ops.get(change.id)
    if job is None or not isinstance(job.goal, ReplicaChangeSpec):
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
    """Repairs the list where the group lacks a replica of it, if `shard` is still listed so. A replica of a new shard joins now; a voter
    is replaced by a new replica on its node; a learner is taken off the list.

    Raises: `PreconditionFailed` where the shard has too many voters.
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


# --- In the group -------------------------------------------------------------------------------------------------


def next_step(
    change: ReplicaChange, shard: ShardId, raft: Raft, *, own: ReplicaId, lag_entries_max: int, now_ms: int
) -> ChangeStep:
    """What the leader `own` does next for `change`, in a group whose configuration is settled."""
    voters, learners = raft.configuration.voters, raft.configuration.learners
    incoming, outgoing = change.incoming, change.outgoing
    recorded = partial(with_change_finished, shard_id=shard, change=change, members=raft.configuration, now_ms=now_ms)
    done = UpdateMetadataStep(recorded, "the directory to be brought up to date")
    if change.action == "cancel" and incoming not in voters:
        return _removal_step(incoming, raft) if incoming in learners else done
    leaves = outgoing in voters or outgoing in learners
    if change.action == "rebuild" and leaves:
        return TransferLeaderStep() if outgoing == own else _removal_step(outgoing, raft)
    if incoming != NO_REPLICA and incoming not in voters:
        if incoming not in learners:
            learner = ConfigurationChange(add_learners=(incoming,))
            return ReconfigureStep(learner, f"replica {incoming} to be recorded as a learner")
        if behind := learner_lag(raft, incoming, lag_entries_max):
            return WaitStep(behind)
        if outgoing == own and len(voters) > 1:
            return TransferLeaderStep()
        # A sole voter cannot hand over to a learner: bring the new one in first, then go.
        exchange = ConfigurationChange(add_voters=(incoming,), remove=(outgoing,) if leaves and outgoing != own else ())
        return ReconfigureStep(exchange, "the new configuration to be committed")
    if change.action == "remove" and _has_majority(raft) and not _has_majority(raft, without=outgoing):
        # To wait would keep the shard from healing, and a removal cannot be cancelled.
        failure = f"shard {shard} would be left without a quorum"
        return UpdateMetadataStep(partial(recorded, failure=failure), "the removal to be given up")
    if leaves:
        return TransferLeaderStep() if outgoing == own else _removal_step(outgoing, raft)
    return done


def _removal_step(member: ReplicaId, raft: Raft) -> ChangeStep:
    """The member leaves; nobody comes."""
    # A configuration counts once it is appended: one without a live majority stops the shard.
    if not _has_majority(raft, without=member):
        return WaitStep(f"a majority of the voters without replica {member} to answer")
    return ReconfigureStep(ConfigurationChange(remove=(member,)), f"the removal of replica {member} to be committed")


def _has_majority(raft: Raft, *, without: ReplicaId = NO_REPLICA) -> bool:
    """Whether most of the voters answer their leader."""
    live = {raft.id, *[peer for peer, progress in raft.progress.items() if progress.responsive]}
    return failure_tolerance(set(raft.configuration.voters) - {without}, live) >= 0


def next_repair_step(shard: ShardMetadata, raft: Raft, *, own: ReplicaId, next_replica: ReplicaId) -> ChangeStep | None:
    """The next step towards the members that the directory lists; None where the group has exactly these.

    Missing replicas come first, so that no voter leaves before its successor is there. A member that is newer than this copy of the
    directory is left alone: a newer copy will list it.
    """
    members = {*raft.configuration.voters, *raft.configuration.learners}
    listed = {placed.replica for placed in shard.replicas}
    if missing := sorted(listed - members):
        repaired = partial(with_missing_replica_repaired, shard=shard, missing=missing[0])
        return UpdateMetadataStep(
            repaired, f"replica {missing[0]}, which the group does not have, to be replaced in the directory"
        )
    if unlisted := sorted(replica for replica in members - listed if replica < next_replica):
        return TransferLeaderStep() if unlisted[0] == own else _removal_step(unlisted[0], raft)
    return None


def pending_configuration(raft: Raft) -> str:
    """What must happen before the configuration in force is final; empty where it is."""
    if raft.configuration.voters_outgoing:
        return "the joint configuration to be left"
    if raft.configuration_index > raft.commit:
        return "the configuration entry to be committed"
    # Until then an earlier leader's change, of which this one has not heard, could still be committed by another one.
    return "" if raft.committed_in_own_term() else "the new leader's first entry to be committed"


def learner_lag(raft: Raft, learner: ReplicaId, lag_entries_max: int) -> str:
    """What the learner lacks to become a voter; empty where it has caught up."""
    progress = raft.progress.get(learner)
    if progress is None or progress.match == 0:
        return f"learner {learner} to receive its first snapshot"
    if not progress.responsive:
        return f"learner {learner} to answer"
    lag = raft.last_index - progress.match
    if lag > lag_entries_max:
        return f"learner {learner} to catch up: {lag} entries behind"
    return ""


@dataclass(slots=True, frozen=True)
class FailureTolerance:
    """How many more voters may fail: of the configuration now, and after the change."""

    before: int
    after: int


def failure_tolerance(voters: set[ReplicaId], live: set[ReplicaId]) -> int:
    """Live voters beyond a majority of all; negative where the group has no quorum."""
    return len(voters & live) - (len(voters) // 2 + 1)


def tolerance_of(configuration: Configuration, change: ReplicaChange, live: set[ReplicaId]) -> FailureTolerance:
    """The failure tolerance before and after `change`. An incoming replica counts as live: it votes only once it has caught up."""
    before = set(configuration.voters)
    if change.action == "cancel":
        return FailureTolerance(failure_tolerance(before, live), failure_tolerance(before, live))
    after = set(before)
    if change.incoming != NO_REPLICA:
        after.add(change.incoming)
    after.discard(change.outgoing)
    live_after = live | ({change.incoming} if change.incoming != NO_REPLICA else set())
    return FailureTolerance(failure_tolerance(before, live), failure_tolerance(after, live_after))
