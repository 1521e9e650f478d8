"""Records the stages of a shard split in the cluster metadata. The parent's leader does the work (`shard/split/`).

    job queued ──► parent: `Split`; two children: `NewShard` ──► the children have all their voters
               ┌──────── the parent's log has `CloseShard`, and both children are open ──► the children own the slots;
               │                                                                           parent: `ClosedShard` ──► removed
               └──────── the parent's log has `AbortSplit` ──► the children are removed ──► the job ends, or begins again

Rules of this file:
- the parent's log decides how a split ends, and the metadata only records it. So a cancel is a request, and only the
  parent's leader may remove the children;
- children are never used twice, and the id of a shard is never used again;
- all three shards have a change until the split ends, so no other job touches them;
- a function that records an outcome does nothing if the split is no longer the listed one.
"""

from dataclasses import replace
from functools import partial
from typing import Final

from msgspec import structs

from raftcache.catalog.changes.steps import ChangeStep, UpdateMetadataStep, WaitStep
from raftcache.catalog.jobs import JobState, SplitSpec
from raftcache.catalog.metadata import ClusterMetadata, ReplicaMetadata, ShardMetadata
from raftcache.catalog.shard_change import ClosedShard, NewShard, Split
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import CATALOG_SHARD, SHARD_ID_MAX, SHARDS_MAX, NodeId, ReplicaId, ShardId
from raftcache.raft.core import Raft

RETRIES_MAX: Final = 10
"""The most retries of a split, for example after its shard has lost its leader. Each attempt uses two shard ids."""
PERCENT: Final = 100
"""The `Job.total` of a split. Its progress is the percentage of the records that have been copied."""


def slots_to_split(metadata: ClusterMetadata, shard_id: ShardId) -> tuple[int, int]:
    """Returns the half-open range of slots of a shard that is to be split.

    Raises: `InvalidRequest` for the catalog or an unknown shard; `PreconditionFailed` if the shard has no slots, or
    only one.
    """
    if shard_id == CATALOG_SHARD:
        raise InvalidRequest("shard 0 holds the cluster metadata and no keys, so it cannot be split")
    shard = metadata.require_shard(shard_id)
    if not shard.ranges:
        assert shard.change is not None, f"shard {shard_id} has no slots and is not part of a split"
        raise PreconditionFailed(f"shard {shard_id} has no slots ({shard.change.describe()})")
    ((lo, hi),) = shard.ranges
    if hi - lo == 1:
        raise PreconditionFailed(f"shard {shard_id} has only slot {lo}, and a slot cannot be divided")
    return lo, hi


def check_split(metadata: ClusterMetadata, spec: SplitSpec) -> None:
    """Checks that the cluster can make the split that `spec` asks for.

    Raises: `InvalidRequest` for a wrong shard or slot; `PreconditionFailed` if the shard cannot be split, a backup is
    being restored, or the cluster has too many shards.
    """
    lo, hi = slots_to_split(metadata, spec.shard)
    if not lo < spec.at < hi:
        raise InvalidRequest(
            f"shard {spec.shard} has the slots {lo} to {hi - 1}, so its second half must begin at a slot from "
            f"{lo + 1} to {hi - 1}, not at {spec.at}",
            metadata={"field": "at"},
        )
    if metadata.restoring:
        raise PreconditionFailed("shards cannot be split until the restore of the backup has finished")
    # Each split in progress lists two new shards, and will add one to the count.
    listed = [shard.change for shard in metadata.shards.values() if shard.ranges]
    if len(listed) + sum(isinstance(change, Split) for change in listed) >= SHARDS_MAX:
        raise PreconditionFailed(f"a cluster can have at most {SHARDS_MAX} shards")
    if metadata.next_shard >= SHARD_ID_MAX:
        raise PreconditionFailed("the cluster has used up its shard ids: restore a backup of it into a new cluster")


def with_split_begun(
    metadata: ClusterMetadata, spec: SplitSpec, job_id: int, placement: list[list[NodeId]]
) -> ClusterMetadata:
    """Returns the metadata with the split begun on behalf of the job `job_id`, and with its two children listed.

    `placement` has the nodes of each child, with the preferred leader first. The shard must have no other change.
    """
    parent, split = metadata.shards[spec.shard], Split(ShardId(metadata.next_shard), spec.at, job_id)
    assert parent.change is None, f"shard {spec.shard} has a change in progress: {parent.change}"
    changed, next_replica = {spec.shard: replace(parent, change=split)}, metadata.next_replica
    for child, nodes in zip(split.children, placement, strict=True):
        replicas = [ReplicaMetadata(ReplicaId(next_replica + at), node, "joining") for at, node in enumerate(nodes)]
        changed[child] = ShardMetadata(child, (), tuple(replicas), NewShard(spec.shard, job_id))
        next_replica += len(nodes)
    return replace(
        metadata, shards=metadata.shards | changed, next_shard=metadata.next_shard + 2, next_replica=next_replica
    )


def is_started(child: ShardMetadata) -> bool:
    """Returns whether the Raft group of a new shard runs with all its replicas, so that records may be copied to it."""
    return len(child.voters()) == len(child.replicas)


def new_shard_step(child: ShardMetadata, raft: Raft) -> ChangeStep:
    """Returns the next step for the leader of a split's child. The leader waits until every replica has responded, and
    then lists them all as voters in the cluster metadata.

    The split copies records only after that, so that a replica with records never restarts empty: once a replica is
    listed as a voter, its node never recreates it, even after losing its files.
    """
    if is_started(child):
        return WaitStep("the copy of its records")
    if silent := sorted(peer for peer, progress in raft.progress.items() if peer != raft.id and not progress.match):
        return WaitStep(f"replica {silent[0]} to start", silent[0])
    return UpdateMetadataStep(partial(_with_voters, child=child), "the cluster metadata to list its voters")


def _with_voters(metadata: ClusterMetadata, *, child: ShardMetadata) -> ClusterMetadata:
    """Lists all replicas of `child` as voters, unless the shard's metadata no longer equals `child`."""
    if metadata.shards.get(child.shard) != child:
        return metadata
    voters = tuple(replace(placed, membership="voter") for placed in child.replicas)
    return metadata.with_shard(replace(child, replicas=voters))


def with_split_cancelled(metadata: ClusterMetadata, parent: ShardMetadata) -> ClusterMetadata:
    """Returns the metadata with the split of `parent` marked as cancelled. Its leader then aborts it, if it still can."""
    assert isinstance(parent.change, Split), f"shard {parent.shard} is not being split: {parent.change}"
    if parent.change.cancelled:
        return metadata
    return metadata.with_shard(replace(parent, change=structs.replace(parent.change, cancelled=True)))


def listed_split(metadata: ClusterMetadata, parent: ShardId, first_child: ShardId) -> Split | None:
    """Returns the running split of `parent` if its first child is `first_child`, and otherwise None."""
    shard = metadata.shards.get(parent)
    split = shard.change if shard is not None else None
    return split if isinstance(split, Split) and split.first_child == first_child else None


def with_split_progress(
    metadata: ClusterMetadata, *, parent: ShardId, first_child: ShardId, percent: int, now_ms: int
) -> ClusterMetadata:
    split = listed_split(metadata, parent, first_child)
    if split is None or split.cancelled or percent <= (job := metadata.jobs[split.id]).done:
        return metadata
    return metadata.with_job(job.with_progress(now_ms, left=PERCENT - percent, waits_for="the records to be copied"))


def with_split_finished(
    metadata: ClusterMetadata, *, parent: ShardId, first_child: ShardId, now_ms: int
) -> ClusterMetadata:
    """Returns the metadata with the parent's slots given to its children, which must be open, and the job done."""
    split = listed_split(metadata, parent, first_child)
    if split is None:
        return metadata
    shard, job = metadata.shards[parent], metadata.jobs[split.id]
    ((lo, hi),) = shard.ranges
    changed = {parent: replace(shard, ranges=(), change=ClosedShard((lo, hi), first_child, split.id))}
    for child, slots in zip(split.children, [(lo, split.at), (split.at, hi)], strict=True):
        changed[child] = replace(metadata.shards[child], ranges=(slots,), change=None)
    note = f"its slots went to shards {first_child} and {first_child + 1}"
    if job.state is JobState.CANCELLING:
        note = f"the cancel came too late: {note}"
    return replace(metadata, shards=metadata.shards | changed).with_job(job.with_end(JobState.DONE, now_ms, note))


def with_split_aborted(
    metadata: ClusterMetadata, *, parent: ShardId, first_child: ShardId, why: str, may_retry: bool, now_ms: int
) -> ClusterMetadata:
    """Returns the metadata without the split and its children. With `may_retry` the job is queued again, at most
    `RETRIES_MAX` times; otherwise it fails with the reason `why`. A job that was being cancelled ends as cancelled.
    """
    split = listed_split(metadata, parent, first_child)
    if split is None:
        return metadata
    job = metadata.jobs[split.id]
    if job.state is JobState.CANCELLING:
        job = job.with_end(JobState.CANCELLED, now_ms, job.note)
    elif may_retry and job.retries < RETRIES_MAX:
        job = replace(
            job, state=JobState.QUEUED, done=0, retries=job.retries + 1, note=f"another attempt, because {why}"
        )
    else:
        job = job.with_end(JobState.FAILED, now_ms, f"{why}; shard {parent} is unchanged")
    shards = {number: shard for number, shard in metadata.shards.items() if number not in split.children}
    shards[parent] = replace(shards[parent], change=None)
    return replace(metadata, shards=shards).with_job(job)


def without_closed_shards(metadata: ClusterMetadata, due: set[ShardId]) -> ClusterMetadata:
    """Returns the metadata without those shards in `due` that a split has closed. Nodes then delete their replicas."""
    gone = {
        number for number in due & metadata.shards.keys() if isinstance(metadata.shards[number].change, ClosedShard)
    }
    if not gone:
        return metadata
    return replace(metadata, shards={number: shard for number, shard in metadata.shards.items() if number not in gone})
