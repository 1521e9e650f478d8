"""Ops are filed and cancelled.

Rules of this file:
- pure: these functions run inside the catalog's compare-and-swap, so the second of two operators sees what the first has filed;
- an op that could never end is refused;
- asked again, a function returns the same directory.
"""

from dataclasses import replace
from typing import Final

from raftcache.catalog.changes.membership import with_change_cancelled, with_replica_change
from raftcache.catalog.jobs import (
    DecommissionSpec,
    DrainSpec,
    Job,
    JobOrigin,
    JobSpec,
    JobState,
    LabelSpec,
    ReplaceSpec,
    ReplicaChangeSpec,
    UndrainSpec,
)
from raftcache.catalog.metadata import ClusterMetadata, NodeState, ShardMetadata, format_shard_ranges
from raftcache.catalog.restore import RestoreSpec, RestoreStage
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.ids import NodeId, ShardId
from raftcache.labels import LABEL_RULE, LABELS, is_valid_label

OPEN_JOBS_MAX: Final = 256
"""Every node holds all open ops, some 400 bytes each. The moves of a whole node are one op."""
CANCELLED_BY_OPERATOR: Final = "cancelled by an operator"
"""The planner knows by this note that it must not file the op again."""
REASON_CHARACTERS_MAX: Final = 300


def submit_job(metadata: ClusterMetadata, spec: JobSpec, origin: JobOrigin, now_ms: int) -> ClusterMetadata:
    """Files an op, unless `find_job` finds it or nothing is to do.

    Raises: `InvalidRequest` for a goal that makes no sense; `PreconditionFailed` for one that the cluster cannot reach now.
    """
    if origin.key and (origin.key.isdigit() or not is_valid_label(origin.key)):
        raise InvalidRequest(f"the id of an op has {LABEL_RULE}, and is no number", metadata={"field": "key"})
    if known := find_job(metadata, spec, origin.key):
        if known.goal != spec:
            raise PreconditionFailed(f"op {known.id} ({known.what}) has the id {origin.key!r}: choose another one")
        return metadata
    if len(metadata.open_jobs()) >= OPEN_JOBS_MAX:
        raise PreconditionFailed(f"{OPEN_JOBS_MAX} ops are open: wait for some, or cancel them (`raftcache ops list`)")
    origin = replace(origin, reason=origin.reason[:REASON_CHARACTERS_MAX])
    job = Job(metadata.next_change, spec, spec.describe(metadata.short_name), origin, JobState.QUEUED, now_ms)
    admitted = _admit(metadata, job)
    return metadata if admitted is metadata else replace(admitted, next_change=job.id + 1)


def find_job(metadata: ClusterMetadata, spec: JobSpec, key: str = "") -> Job | None:
    """The op with this key, else the one that is on its way to this goal."""
    keyed = [job for job in metadata.ops.values() if key and job.origin.key == key]
    found = keyed or [job for job in metadata.open_jobs() if job.goal == spec and job.state is not JobState.CANCELLING]
    return found[0] if found else None


def busy_shards(metadata: ClusterMetadata) -> set[ShardId]:
    """The shards that have a change, or wait in the queue for one."""
    queued = {job.goal.shard for job in metadata.open_jobs() if isinstance(job.goal, ReplicaChangeSpec)}
    return queued | {shard.shard for shard in metadata.shards.values() if shard.change is not None}


def receiver_refusal(
    metadata: ClusterMetadata, shard: ShardMetadata, *, receiver: NodeId, source: NodeId | None
) -> str:
    """Why `receiver` must not get a replica of the shard, in place of the one on `source`; empty if it may."""
    listed = metadata.nodes[receiver]
    if listed.state is not NodeState.ACTIVE:
        return f"node {listed.name} is {listed.state.value} and gets no replicas"
    if source is not None and metadata.nodes[source].host_key == listed.host_key:
        return ""
    if any(r.node != receiver and metadata.nodes[r.node].host_key == listed.host_key for r in shard.replicas):
        return f"host {listed.host} has a replica of shard {shard.shard} already: choose a node on another host"
    return ""


def begin_replica_change(metadata: ClusterMetadata, spec: ReplicaChangeSpec, job_id: int = 0) -> ClusterMetadata:
    """Gives the shard its change. Raises: as `with_replica_change`; `PreconditionFailed` if the receiver is `receiver_refusal`."""
    begun = with_replica_change(
        metadata, spec.shard, action=spec.action, node=spec.node, target=spec.target, job_id=job_id
    )
    if begun is not metadata and spec.receiver is not None:
        source = spec.node if spec.action in ("move", "rebuild") else None
        if why := receiver_refusal(metadata, metadata.shards[spec.shard], receiver=spec.receiver, source=source):
            raise PreconditionFailed(why)
    return begun


def with_node_state(metadata: ClusterMetadata, nodes: tuple[NodeId, ...], state: NodeState) -> ClusterMetadata:
    """Nodes that have left the cluster are passed over."""
    changed = {node: replace(metadata.nodes[node], state=state) for node in nodes if node in metadata.nodes}
    return replace(metadata, nodes=metadata.nodes | changed)


# --- Admission ----------------------------------------------------------------------------------------------------


def _admit(metadata: ClusterMetadata, job: Job) -> ClusterMetadata:
    """With the op and what it changes at once; the same directory if nothing is to do."""
    match spec := job.goal:
        case ReplicaChangeSpec():
            return _admit_replicas(metadata, job, spec)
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
            # A command drives it, and records its progress.
            return metadata.with_job(replace(job, state=JobState.RUNNING))


def _admit_replicas(metadata: ClusterMetadata, job: Job, spec: ReplicaChangeSpec) -> ClusterMetadata:
    if begin_replica_change(metadata, spec) is metadata:
        return metadata
    for other in metadata.open_jobs():
        if isinstance(other.goal, ReplicaChangeSpec) and other.goal.shard == spec.shard:
            raise PreconditionFailed(f"shard {spec.shard} has a change in progress: {_describe_conflict(other)}")
    return metadata.with_job(job)


def _admit_drain(metadata: ClusterMetadata, job: Job, spec: DrainSpec) -> ClusterMetadata:
    _check_not_leaving(metadata, spec.nodes)
    metadata = with_node_state(metadata, spec.nodes, NodeState.DRAINED)
    leaderless = [
        shard.shard
        for shard in metadata.shards_on(spec.nodes)
        if not any(metadata.is_active(voter.node) for voter in shard.voters())
    ]
    if leaderless:
        raise PreconditionFailed(f"no active node would be left to lead shards {format_shard_ranges(leaderless)}")
    return metadata.with_job(job)


def _admit_undrain(metadata: ClusterMetadata, job: Job, spec: UndrainSpec) -> ClusterMetadata:
    _check_not_leaving(metadata, spec.nodes)
    if all(metadata.is_active(node) for node in spec.nodes):
        return metadata
    return with_node_state(metadata, spec.nodes, NodeState.ACTIVE).with_job(job.with_end(JobState.DONE, job.filed_ms))


def _admit_label(metadata: ClusterMetadata, job: Job, spec: LabelSpec) -> ClusterMetadata:
    _check_members(metadata, spec.nodes)
    for name, value in spec.labels.items():
        if name not in LABELS or (value and not is_valid_label(value)):
            raise InvalidRequest(
                f"the labels are {', '.join(LABELS)}, and each has {LABEL_RULE}", metadata={"field": "labels"}
            )
    nodes = metadata.nodes | {node: metadata.nodes[node].with_labels(spec.labels) for node in spec.nodes}
    if nodes == metadata.nodes:
        return metadata
    return replace(metadata, nodes=nodes).with_job(job.with_end(JobState.DONE, job.filed_ms))


def _admit_leaving(metadata: ClusterMetadata, job: Job, nodes: tuple[NodeId, ...]) -> ClusterMetadata:
    _check_not_leaving(metadata, nodes)
    total = sum(placed.node in nodes for shard in metadata.shards.values() for placed in shard.replicas)
    return with_node_state(metadata, nodes, NodeState.LEAVING).with_job(replace(job, total=total))


def _check_members(metadata: ClusterMetadata, nodes: tuple[NodeId, ...]) -> None:
    if not nodes:
        raise InvalidRequest("name at least one node", metadata={"field": "nodes"})
    for node in nodes:
        if node not in metadata.nodes:
            raise InvalidRequest(f"node {node} is not in the cluster; `raftcache node list` names its nodes")


def _check_not_leaving(metadata: ClusterMetadata, nodes: tuple[NodeId, ...]) -> None:
    _check_members(metadata, nodes)
    for job in metadata.open_jobs():
        spec = job.goal
        if isinstance(spec, (DecommissionSpec, ReplaceSpec)) and job.state is not JobState.CANCELLING:
            for node in spec.nodes:
                if node in nodes:
                    raise PreconditionFailed(f"node {metadata.short_name(node)} is leaving: {_describe_conflict(job)}")


def _check_enough_hosts(metadata: ClusterMetadata) -> None:
    """Every voter on a leaving node needs a host to go to: those of other ops, too."""
    hosts = {node.host_key for node in metadata.nodes.values() if node.state is NodeState.ACTIVE}
    cramped = []
    for shard in metadata.shards.values():
        holders = [metadata.nodes[voter.node] for voter in shard.voters()]
        staying = [node.host_key for node in holders if node.state is not NodeState.LEAVING]
        if len(hosts - set(staying)) < len(holders) - len(staying):
            cramped.append(shard.shard)
    if cramped:
        raise PreconditionFailed(
            f"too few hosts would be left for the replicas of shards {format_shard_ranges(cramped)}: add or undrain a node first"
        )


def _describe_conflict(job: Job) -> str:
    return f"op {job.id} ({job.what}). Wait for it, or run `raftcache ops cancel {job.id}`"


# --- Cancelling ---------------------------------------------------------------------------------------------------


def cancel_job(
    metadata: ClusterMetadata, job_id: int, now_ms: int, why: str = CANCELLED_BY_OPERATOR
) -> ClusterMetadata:
    """Stops an op. Its nodes are active again at once; replicas that vote in their new place stay there.

    Raises: `InvalidRequest` for an unknown op; `PreconditionFailed` if it is too late.
    """
    job = metadata.ops.get(job_id)
    if job is None:
        raise InvalidRequest(f"there is no op {job_id}; `raftcache ops list` names the open ones")
    if job.state in (JobState.CANCELLING, JobState.CANCELLED):
        return metadata
    if not job.is_open:
        raise PreconditionFailed(f"op {job.id} ({job.what}) has ended already: {job.state.value}")
    spec = job.goal
    # The shard's leader may have proposed the removal; shards may have left their restore.
    removing = isinstance(spec, ReplicaChangeSpec) and spec.receiver is None and job.state is JobState.RUNNING
    if removing or (isinstance(spec, RestoreSpec) and spec.stage > RestoreStage.LOADING):
        raise PreconditionFailed(f"op {job.id} ({job.what}) is in its last step, which cannot be taken back")
    if (
        isinstance(spec, ReplicaChangeSpec)
        and spec.action == "rebuild"
        and job.state is JobState.RUNNING
        and why == CANCELLED_BY_OPERATOR
    ):
        raise PreconditionFailed(
            f"op {job.id} ({job.what}) has given the stopped replica up, so a cancel would leave the shard a voter short. "
            "If it is stuck, add a node: the replica is then rebuilt there"
        )
    if isinstance(spec, DrainSpec):
        metadata = with_node_state(metadata, still_drained(metadata, spec), NodeState.ACTIVE)
    if isinstance(spec, (DecommissionSpec, ReplaceSpec)):
        metadata = with_node_state(metadata, spec.nodes, NodeState.ACTIVE)
    changing = metadata.shards_of_job(job)
    for shard in changing:
        if isinstance(shard.change, ReplicaChange) and shard.change.incoming:
            metadata = with_change_cancelled(metadata, shard)
    if changing:
        return metadata.with_job(replace(job, state=JobState.CANCELLING, note=why))
    return metadata.with_job(job.with_end(JobState.CANCELLED, now_ms, why))


def still_drained(metadata: ClusterMetadata, spec: DrainSpec) -> tuple[NodeId, ...]:
    """The nodes of a drain that no later op has given another state."""
    listed = metadata.nodes
    return tuple(node for node in spec.nodes if node in listed and listed[node].state is NodeState.DRAINED)
