"""Cluster metadata for tests of the pure functions that change it."""

from dataclasses import replace

from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.jobs import OPERATOR, JobOrigin, JobSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.ids import ClusterId, NodeId, ShardId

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
