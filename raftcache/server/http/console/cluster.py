"""The console's JSON documents for the cluster, its namespaces, jobs and events.

Fields are listed one by one: the port may be open to all, so nothing must become public just by being added to a
class. Ids of nodes and clusters are strings, because JavaScript rounds numbers beyond 53 bits. Each `fetch_` function
raises `Unavailable` if the node belongs to no cluster.
"""

from collections.abc import Mapping
from typing import Any

from raftcache.catalog.jobs import Job
from raftcache.model.ids import CATALOG_SHARD, cluster_id_in_realm
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.findings import Finding
from raftcache.node.admin.model import ClusterInfo, NamespaceInfo, NodeInfo, ShardInfo
from raftcache.node.node import Node
from raftcache.node.status import CONNECT_TICKS
from raftcache.node.topology.job_progress import JobProgress, SnapshotProgress
from raftcache.statemachine.tables.namespaces import UNLIMITED
from raftcache.telemetry.events import (
    LIMIT_DEFAULT,
    REPEATS_DEFAULT,
    EventFilter,
    JournalEvent,
    parse_level,
    redact_keys,
)

Document = dict[str, Any]

ENDED_JOBS_MAX = 10
"""The most ended jobs that the console shows: one screenful. `raftcache jobs list --ended` shows more."""


def is_connecting(node: Node) -> bool:
    """Returns whether `node` has only just started. It then waits for its connections, because an open page calls it
    immediately after a restart, and would otherwise show all other nodes as down.
    """
    return node.env.timers.now < CONNECT_TICKS


async def fetch_cluster(node: Node) -> Document:
    """Collects the cluster's status, as `raftcache status` does, and returns the document of /api/v1/cluster."""
    document = cluster_document(await ClusterAdmin(node).cluster(retry=is_connecting(node)), node.env.realm)
    return document | {"last_backup_ms": node.require_engine().metadata.backup_status.last_success_ms}


def cluster_document(info: ClusterInfo, realm: str = "") -> Document:
    """Returns the cluster's nodes, shards, problems and notices as the web console's JSON document. `realm`, the
    setting `node.realm`, affects only the cluster id shown.
    """
    return {
        "cluster": str(cluster_id_in_realm(info.cluster, realm)),
        "healthy": info.healthy,
        "maintenance": info.maintenance,
        "failure_tolerance": info.failure_tolerance,
        "host_failure_tolerance": info.host_failure_tolerance,
        "feature_level": info.feature_level,
        "findings": [_finding_document(finding) for finding in info.findings],
        "nodes": [_node_document(node) for node in info.nodes],
        "shards": [_shard_document(shard) for shard in info.shards if shard.ranges],
        "snapshots": [_snapshot_document(snapshot) for snapshot in info.snapshots],
        "restores": [
            {"namespace": each.namespace, "percent": each.percent, "seconds_left": each.seconds_left}
            for each in info.restores
        ],
        "catalog": next((_shard_document(shard) for shard in info.shards if shard.shard == CATALOG_SHARD), None),
    }


async def fetch_namespaces(node: Node) -> Document:
    """Returns the document of /api/v1/namespaces: the size and the quota of each, as `raftcache namespace list` has them."""
    return {"namespaces": [_namespace_document(each) for each in await ClusterAdmin(node).namespaces.describe("")]}


async def fetch_jobs(node: Node) -> Document:
    """Returns the document of /api/v1/jobs: the open jobs that this node knows, then those that ended last."""
    metadata = node.require_engine().metadata
    ended = sorted((job for job in metadata.jobs.values() if not job.is_open), key=lambda job: -job.ended_ms)
    jobs = metadata.open_jobs() + ended[:ENDED_JOBS_MAX]
    progress = await ClusterAdmin(node).jobs.progress(jobs)
    return {"jobs": [_job_document(job, progress[job.id]) for job in jobs]}


async def fetch_events(node: Node, query: Mapping[str, str]) -> Document:
    """Returns the document of /api/v1/events for the parameters in `query`. Raises: `InvalidRequest`."""
    name, source = query.get("event"), query.get("node")
    wanted = EventFilter(
        level=parse_level(query.get("level", "")),
        names=(name,) if name else (),
        node=(source,) if source else (),
        search=query.get("search", ""),
        repeats_max=LIMIT_DEFAULT if name else REPEATS_DEFAULT,
    )
    found = await ClusterAdmin(node).diagnostics.events(wanted)
    return {
        "events": [_event_document(event) for event in reversed(found.events)],
        "omitted": found.omitted,
        "silent_nodes": found.silent_nodes,
    }


def _namespace_document(info: NamespaceInfo) -> Document:
    namespace = info.namespace
    return {
        "name": namespace.name,
        "eviction": namespace.eviction.label,
        "keys": sum(share.keys for share in info.shares),
        "keys_max": namespace.keys_max if namespace.keys_max < UNLIMITED else None,
        "used_bytes": sum(share.used_bytes for share in info.shares),
        "bytes_max": namespace.bytes_max if namespace.bytes_max < UNLIMITED else None,
        "complete": not info.silent_shards,
    }


def _snapshot_document(snapshot: SnapshotProgress) -> Document:
    return {
        "shard": snapshot.shard,
        "node": str(snapshot.node),
        "received_bytes": snapshot.received_bytes,
        "total_bytes": snapshot.total_bytes,
        "seconds_left": snapshot.seconds_left,
    }


def _job_document(job: Job, progress: JobProgress) -> Document:
    return {
        "id": job.id,
        "kind": job.kind,
        "what": job.what,
        "state": job.state,
        "done": job.done,
        "total": job.total,
        "percent": progress.percent,
        "seconds_left": progress.seconds_left,
        "submitted_ms": job.submitted_ms,
        "ended_ms": job.ended_ms,
        "by": job.origin.by,
        "reason": job.origin.reason,
        "note": redact_keys(job.note),
    }


def _event_document(event: JournalEvent) -> Document:
    return {
        "id": event.id,
        "time_ms": event.time_ms,
        "level": event.level.name.lower(),
        "event": event.name,
        "node": event.node_name,
        "node_id": str(event.node),
        "count": event.count,
        "shards": event.shards,
        "fields": event.fields,
    }


def _finding_document(finding: Finding) -> Document:
    return {
        "code": finding.code,
        "severity": finding.severity,
        "planned": finding.planned,
        "text": finding.text,
        "advice": finding.advice,
        "since_ms": finding.since_ms,
    }


def _node_document(node: NodeInfo) -> Document:
    return {
        "node": str(node.node),
        "name": node.name,
        "alive": node.alive,
        "state": node.state,
        "maintenance": node.maintenance or None,
        "labels": node.labels,
        "client_address": node.client_address,
        "version": node.version,
        "replicas": node.replicas,
        "leaders": node.leaders,
    }


def _shard_document(shard: ShardInfo) -> Document:
    return {
        "shard": shard.shard,
        "leader": str(shard.leader_node) if shard.leader_node else None,
        "nodes": [str(replica.node) for replica in shard.replicas],
        "silent": [str(replica.node) for replica in shard.replicas if replica.role == "unknown"],
        "keys": shard.keys if shard.keys >= 0 else None,
        "used_bytes": shard.used_bytes if shard.keys >= 0 else None,
        "change": redact_keys(shard.change),
    }
