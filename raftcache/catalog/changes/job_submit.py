"""Submits and cancels jobs, the recorded changes of the cluster.

Rules of this file:
- the functions are pure and run inside the catalog's compare-and-swap, so the second of two operators sees the first
  one's job;
- a job that could never finish is refused;
- every function is idempotent: a repeated call returns the metadata unchanged.
"""

from dataclasses import replace
from typing import Final

from raftcache.catalog.changes.membership import with_change_cancelled, with_replica_change
from raftcache.catalog.changes.replica_count import planned_replicas, shards_to_resize
from raftcache.catalog.changes.split import PERCENT, check_split, with_split_cancelled
from raftcache.catalog.jobs import (
    OPERATOR,
    DecommissionSpec,
    DrainSpec,
    Job,
    JobOrigin,
    JobSpec,
    JobState,
    LabelSpec,
    ReplaceSpec,
    ReplicaChangeSpec,
    ReplicaCountSpec,
    SplitSpec,
    UndrainSpec,
)
from raftcache.catalog.metadata import ClusterMetadata, NodeState, ShardMetadata, format_shards, with_setting
from raftcache.catalog.restore import RestoreSpec, RestoreStage
from raftcache.catalog.shard_change import ClosedShard, ReplicaChange, ReplicaCountChange, Split
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import NodeId, ShardId
from raftcache.model.labels import LABEL_RULE, LABELS, is_valid_label

OPEN_JOBS_MAX: Final = 256
"""The maximum number of open jobs in a cluster. Every node holds all of them, at some 400 bytes each. All moves off one
node are one job.
"""
REASON_CHARACTERS_MAX: Final = 300
"""The length to which a job's reason or note is cut before it is stored."""


def submit_job(metadata: ClusterMetadata, spec: JobSpec, origin: JobOrigin, now_ms: int) -> ClusterMetadata:
    """Returns the metadata with a new job for `spec`, and with its immediate effects, such as a node marked as drained.
    Returns `metadata` itself if there is nothing to do, or if `find_job` finds the job.

    Raises: `InvalidRequest` for an invalid spec or key; `PreconditionFailed` if the cluster cannot do the job now.
    """
    if origin.key and (origin.key.isdigit() or not is_valid_label(origin.key)):
        raise InvalidRequest(f"a job id must have {LABEL_RULE}, and must not be a number", metadata={"field": "key"})
    if known := find_job(metadata, spec, origin.key):
        if known.spec != spec:
            raise PreconditionFailed(
                f"job {known.id} ({known.what}) already has the id {origin.key!r}: choose another one"
            )
        return metadata
    if len(metadata.open_jobs()) >= OPEN_JOBS_MAX:
        raise PreconditionFailed(
            f"{OPEN_JOBS_MAX} jobs are open: wait for some to finish, or cancel some (`raftcache jobs list`)"
        )
    origin = replace(origin, reason=origin.reason[:REASON_CHARACTERS_MAX])
    job = Job(metadata.next_change, spec, spec.describe(metadata.short_name), origin, JobState.QUEUED, now_ms)
    admitted = _admit(metadata, job)
    return metadata if admitted is metadata else replace(admitted, next_change=job.id + 1)


def find_job(metadata: ClusterMetadata, spec: JobSpec, key: str = "") -> Job | None:
    """Returns the job with the idempotency key `key`, or else an open job for `spec` that is not being cancelled."""
    keyed = [job for job in metadata.jobs.values() if key and job.origin.key == key]
    found = keyed or [job for job in metadata.active_jobs() if job.spec == spec]
    return found[0] if found else None


def replica_count_job(metadata: ClusterMetadata) -> Job | None:
    """Returns the job that is bringing the shards to the cluster's replica count, or None. There is at most one."""
    return find_job(metadata, ReplicaCountSpec(metadata.settings.replicas))


def busy_shards(metadata: ClusterMetadata) -> set[ShardId]:
    """Returns the shards that have a membership change in progress, or a queued job that will begin one."""
    queued = {job.spec.shard for job in metadata.open_jobs() if isinstance(job.spec, ReplicaChangeSpec)}
    return queued | {shard.shard for shard in metadata.shards.values() if shard.change is not None}


def receiver_refusal(
    metadata: ClusterMetadata, shard: ShardMetadata, *, receiver: NodeId, source: NodeId | None
) -> str:
    """Returns why `receiver` must not get a replica of the shard, or "" if it may. `source` is the node whose replica
    the new one would replace, if any.
    """
    listed = metadata.nodes[receiver]
    if listed.state is not NodeState.ACTIVE:
        return f"node {listed.name} is {listed.state.value} and cannot receive replicas"
    if source is not None and metadata.nodes[source].host_key == listed.host_key:
        return ""
    if any(r.node != receiver and metadata.nodes[r.node].host_key == listed.host_key for r in shard.replicas):
        return f"host {listed.host} already has a replica of shard {shard.shard}: choose a node on another host"
    return ""


def begin_replica_change(metadata: ClusterMetadata, spec: ReplicaChangeSpec, job_id: int = 0) -> ClusterMetadata:
    """Returns the metadata with the membership change for `spec` begun in its shard, on behalf of the job `job_id`.

    Raises: `InvalidRequest` for an unknown shard, node or action; `PreconditionFailed` if the shard cannot make the
    change now, or the receiving node must not get the replica.
    """
    begun = with_replica_change(
        metadata, spec.shard, action=spec.action, node=spec.node, target=spec.target, job_id=job_id
    )
    if begun is not metadata and spec.receiver is not None:
        source = spec.node if spec.action in ("move", "rebuild") else None
        if why := receiver_refusal(metadata, metadata.shards[spec.shard], receiver=spec.receiver, source=source):
            raise PreconditionFailed(why)
    return begun


def with_node_state(metadata: ClusterMetadata, nodes: tuple[NodeId, ...], state: NodeState) -> ClusterMetadata:
    """Returns the metadata with the nodes set to `state`. Nodes that have left the cluster are skipped."""
    changed = {node: replace(metadata.nodes[node], state=state) for node in nodes if node in metadata.nodes}
    return replace(metadata, nodes=metadata.nodes | changed)


# --- Admission ----------------------------------------------------------------------------------------------------


def _admit(metadata: ClusterMetadata, job: Job) -> ClusterMetadata:
    """Validates a new job, and adds it with its immediate effects. Returns `metadata` if there is nothing to do."""
    match spec := job.spec:
        case ReplicaChangeSpec():
            return _admit_replicas(metadata, job, spec)
        case SplitSpec():
            return _admit_split(metadata, job, spec)
        case ReplicaCountSpec():
            return _admit_replica_count(metadata, job, spec)
        case DrainSpec():
            return _admit_drain(metadata, job, spec)
        case UndrainSpec():
            return _admit_undrain(metadata, job, spec)
        case LabelSpec():
            return _admit_label(metadata, job, spec)
        case DecommissionSpec():
            metadata = _admit_leaving(metadata, job, spec.nodes)
            _check_enough_hosts(metadata)
            return metadata
        case ReplaceSpec():
            return _admit_leaving(metadata, job, spec.nodes)
        case _:
            # A CLI command drives a restore or a rolling restart, and records its progress.
            return metadata.with_job(replace(job, state=JobState.RUNNING))


def _admit_replicas(metadata: ClusterMetadata, job: Job, spec: ReplicaChangeSpec) -> ClusterMetadata:
    """Queues a job that changes one replica. Raises: `PreconditionFailed` if the shard has such a job already."""
    if begin_replica_change(metadata, spec) is metadata:
        return metadata
    for other in metadata.open_jobs():
        if isinstance(other.spec, ReplicaChangeSpec) and other.spec.shard == spec.shard:
            raise PreconditionFailed(f"shard {spec.shard} has a change in progress: {_describe_conflict(other)}")
    return metadata.with_job(job)


def _admit_split(metadata: ClusterMetadata, job: Job, spec: SplitSpec) -> ClusterMetadata:
    """Queues a job that splits a shard.

    Raises: `InvalidRequest` or `PreconditionFailed` if the split is impossible, or the shard has such a job already.
    """
    check_split(metadata, spec)
    for other in metadata.open_jobs():
        if isinstance(other.spec, SplitSpec) and other.spec.shard == spec.shard:
            raise PreconditionFailed(f"shard {spec.shard} is already being split: {_describe_conflict(other)}")
    return metadata.with_job(replace(job, total=PERCENT))


def _admit_replica_count(metadata: ClusterMetadata, job: Job, spec: ReplicaCountSpec) -> ClusterMetadata:
    """Sets the replica count, cancels the job for the previous count, and queues `job` if a shard has to change.

    Raises: `InvalidRequest` if the count is not allowed.
    """
    previous = replica_count_job(metadata)
    metadata = with_setting(metadata, "replicas", str(spec.replicas))
    if previous is not None:
        metadata = cancel_job(metadata, previous.id, job.submitted_ms, f"replicas was set to {spec.replicas}")
    pending = shards_to_resize(metadata, shrink=job.origin.by == OPERATOR.by)
    return metadata.with_job(replace(job, total=len(pending))) if pending else metadata


def _admit_drain(metadata: ClusterMetadata, job: Job, spec: DrainSpec) -> ClusterMetadata:
    """Queues a drain and marks its nodes. Raises: `PreconditionFailed` if no active node is left to lead a shard."""
    _check_not_leaving(metadata, spec.nodes)
    metadata = with_node_state(metadata, spec.nodes, NodeState.DRAINED)
    leaderless = [
        shard.shard
        for shard in metadata.shards_on(spec.nodes)
        if shard.voters() and not any(map(metadata.is_active, shard.voter_nodes()))
    ]
    if leaderless:
        raise PreconditionFailed(f"no active node would be left to lead {format_shards(leaderless)}")
    return metadata.with_job(job)


def _admit_undrain(metadata: ClusterMetadata, job: Job, spec: UndrainSpec) -> ClusterMetadata:
    """Makes the nodes active again, and records the job as done."""
    _check_not_leaving(metadata, spec.nodes)
    if all(metadata.is_active(node) for node in spec.nodes):
        return metadata
    return with_node_state(metadata, spec.nodes, NodeState.ACTIVE).with_job(
        job.with_end(JobState.DONE, job.submitted_ms)
    )


def _admit_label(metadata: ClusterMetadata, job: Job, spec: LabelSpec) -> ClusterMetadata:
    """Sets the nodes' labels, and records the job as done. Raises: `InvalidRequest` for an invalid label."""
    _check_members(metadata, spec.nodes)
    for name, value in spec.labels.items():
        if name not in LABELS or (value and not is_valid_label(value)):
            raise InvalidRequest(
                f"the labels are {', '.join(LABELS)}, and each has {LABEL_RULE}", metadata={"field": "labels"}
            )
    nodes = metadata.nodes | {node: metadata.nodes[node].with_labels(spec.labels) for node in spec.nodes}
    if nodes == metadata.nodes:
        return metadata
    return replace(metadata, nodes=nodes).with_job(job.with_end(JobState.DONE, job.submitted_ms))


def _admit_leaving(metadata: ClusterMetadata, job: Job, nodes: tuple[NodeId, ...]) -> ClusterMetadata:
    """Returns the metadata with the nodes marked as leaving, and with the job queued that moves their replicas away."""
    _check_not_leaving(metadata, nodes)
    total = sum(placed.node in nodes for shard in metadata.shards.values() for placed in shard.replicas)
    return with_node_state(metadata, nodes, NodeState.LEAVING).with_job(replace(job, total=total))


def _check_members(metadata: ClusterMetadata, nodes: tuple[NodeId, ...]) -> None:
    """Raises `InvalidRequest` if `nodes` is empty or has a node that is not in the cluster."""
    if not nodes:
        raise InvalidRequest("specify at least one node", metadata={"field": "nodes"})
    for node in nodes:
        metadata.require_node(node)


def _check_not_leaving(metadata: ClusterMetadata, nodes: tuple[NodeId, ...]) -> None:
    """Raises `PreconditionFailed` if one of the nodes is leaving, and `InvalidRequest` if one is not a member."""
    _check_members(metadata, nodes)
    for job in metadata.active_jobs():
        if isinstance(job.spec, (DecommissionSpec, ReplaceSpec)):
            for node in job.spec.nodes:
                if node in nodes:
                    raise PreconditionFailed(f"node {metadata.short_name(node)} is leaving: {_describe_conflict(job)}")


def _check_enough_hosts(metadata: ClusterMetadata) -> None:
    """Raises `PreconditionFailed` if a leaving voter finds no active host without another voter of its shard."""
    hosts = {node.host_key for node in metadata.nodes.values() if node.state is NodeState.ACTIVE}
    short_of_hosts = []
    for shard in metadata.shards.values():
        if isinstance(shard.change, ClosedShard):
            continue  # It is removed, not moved, and may have more replicas than the cluster's count.
        # A shard that is growing needs hosts for its new voters too.
        growing = isinstance(shard.change, ReplicaCountChange) and shard.change.arriving
        holders = [metadata.nodes[voter.node] for voter in (planned_replicas(shard) if growing else shard.voters())]
        staying = [node.host_key for node in holders if node.state is not NodeState.LEAVING]
        if len(hosts - set(staying)) < len(holders) - len(staying):
            short_of_hosts.append(shard.shard)
    if short_of_hosts:
        raise PreconditionFailed(
            f"too few hosts would be left for the replicas of {format_shards(short_of_hosts)}: add or undrain a node first"
            + (", or lower the count with `raftcache cluster set replicas`" if metadata.settings.replicas > 3 else "")
        )


def _describe_conflict(job: Job) -> str:
    """Returns the end of an error message, which names the conflicting job and says how to wait for it or cancel it."""
    return f"job {job.id} ({job.what}). Wait for it, or run `raftcache jobs cancel {job.id}`"


# --- Cancelling ---------------------------------------------------------------------------------------------------


def cancel_job(metadata: ClusterMetadata, job_id: int, now_ms: int, why: str | None = None) -> ClusterMetadata:
    """Returns the metadata with the job cancelled, or marked as cancelling while shards still have to undo their
    changes.

    Nodes that the job has drained or marked as leaving are active again at once. A moved replica that has already
    become a voter stays on its new node. `why` is the reason if the cluster itself cancels the job, and None if an
    operator does.

    Raises: `InvalidRequest` for an unknown job; `PreconditionFailed` if the job has ended, or its current step cannot
    be undone.
    """
    job = metadata.jobs.get(job_id)
    if job is None:
        raise InvalidRequest(f"there is no job {job_id}; `raftcache jobs list` shows the open jobs")
    if job.state in (JobState.CANCELLING, JobState.CANCELLED):
        return metadata
    if refusal := _cancel_refusal(metadata, job, by_operator=why is None):
        raise PreconditionFailed(f"job {job.id} ({job.what}) {refusal}")
    spec = job.spec
    if why is None:
        job, why = replace(job, cancelled_by_operator=True), "cancelled by an operator"
    if isinstance(spec, DrainSpec):
        metadata = with_node_state(metadata, still_drained(metadata, spec), NodeState.ACTIVE)
    if isinstance(spec, (DecommissionSpec, ReplaceSpec)):
        metadata = with_node_state(metadata, spec.nodes, NodeState.ACTIVE)
    changing = metadata.shards_of_job(job)
    for shard in changing:
        change = shard.change
        if isinstance(change, ReplicaCountChange) or (isinstance(change, ReplicaChange) and change.incoming):
            metadata = with_change_cancelled(metadata, shard)
        elif isinstance(change, Split):
            metadata = with_split_cancelled(metadata, shard)
    if changing:
        return metadata.with_job(replace(job, state=JobState.CANCELLING, note=why))
    return metadata.with_job(job.with_end(JobState.CANCELLED, now_ms, why))


def _cancel_refusal(metadata: ClusterMetadata, job: Job, *, by_operator: bool) -> str:
    """Returns why the job cannot be cancelled, as the end of a sentence that begins with its name, or "" if it can."""
    spec = job.spec
    if not job.is_open:
        return f"has already ended: {job.state.value}"
    if spec == ReplicaCountSpec(metadata.settings.replicas):
        return (
            "applies the replica count: change the count with `raftcache cluster set replicas`, or pause the job "
            "with `raftcache cluster set jobs.moves-max 0`"
        )
    too_late = "is in its last step, which cannot be undone"
    if isinstance(spec, RestoreSpec) and spec.stage > RestoreStage.LOADING:
        # Shards may have finished their restore.
        return too_late
    if isinstance(spec, ReplicaChangeSpec) and job.state is JobState.RUNNING:
        if spec.receiver is None:
            # The shard's leader may have proposed the removal.
            return too_late
        if spec.action == "rebuild" and by_operator:
            return (
                "has already discarded the stopped replica, so cancelling would leave the shard with one voter too "
                "few. If the job is stuck, add a node on which the replica can be rebuilt"
            )
    return ""


def still_drained(metadata: ClusterMetadata, spec: DrainSpec) -> tuple[NodeId, ...]:
    """Returns the nodes of a drain that no later job has undrained or removed."""
    listed = metadata.nodes
    return tuple(node for node in spec.nodes if node in listed and listed[node].state is NodeState.DRAINED)
