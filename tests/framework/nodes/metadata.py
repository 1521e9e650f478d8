"""Cluster metadata for tests of the pure functions that change it."""

from dataclasses import replace

from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.jobs import OPERATOR, JobOrigin, JobSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.model.ids import ClusterId, NodeId, ShardId
from raftcache.node.admin.cluster_status import fill_in_steps
from raftcache.node.admin.health import NodeStatuses
from raftcache.node.admin.model import ClusterInfo

A, B, C, D, E = map(NodeId, range(1, 6))
ONE, TWO = ShardId(1), ShardId(2)


def cluster(*, shards: int = 2, full: int = 3, empty: int = 2) -> ClusterMetadata:
    entries = [NodeMetadata(NodeId(n), f"n{n}", "", "", "") for n in range(1, full + empty + 1)]
    metadata = initial_metadata(ClusterId(1), entries[:full], shards)
    return replace(metadata, nodes={entry.node: entry for entry in entries})


def submit(metadata: ClusterMetadata, *specs: JobSpec, origin: JobOrigin = OPERATOR) -> ClusterMetadata:
    for spec in specs:
        metadata = submit_job(metadata, spec, origin, 1)
    return metadata


def cluster_info(metadata: ClusterMetadata, statuses: NodeStatuses, now_ms: int = 0) -> ClusterInfo:
    """Returns the status of the cluster, given the reports of the nodes that responded. The other nodes count as down.
    `now_ms` is the time in milliseconds since 1970, without which no backup counts as overdue.
    """
    info = ClusterInfo(metadata.cluster, metadata.epoch)
    for _ in fill_in_steps(info, metadata, statuses, now_ms):
        continue
    return info
