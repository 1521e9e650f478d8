"""Cluster, changes and events as the console's JSON. docs/operating/console.md explains each field.

Fields are named one by one: the port asks for no certificate, so nothing becomes public by being added to a class. Ids of nodes and
clusters are strings: JavaScript rounds numbers beyond 53 bits. Each function raises `Unavailable` outside a cluster.
"""

from typing import Any

from raftcache.catalog.jobs import Job
from raftcache.ids import cluster_id_in_realm
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.findings import Finding
from raftcache.node.admin.model import ClusterInfo, NodeInfo, ShardInfo
from raftcache.node.node import Node
from raftcache.telemetry.events import EventFilter, JournalEvent, redact_keys

Document = dict[str, Any]

EVENTS_MAX = 100
ENDED_JOBS_MAX = 10
"""Both fill a screen; `raftcache events` and `raftcache ops history` have more."""


async def fetch_cluster(host: Node) -> Document:
    """Nodes, shards and findings, as `raftcache status` sees them."""
    return cluster_document(await ClusterAdmin(host).cluster(), host.env.realm)


def cluster_document(info: ClusterInfo, realm: str = "") -> Document:
    """The same for a given cluster."""
    return {
        "cluster": str(cluster_id_in_realm(info.cluster, realm)),
        "healthy": info.healthy,
        "failure_tolerance": info.failure_tolerance,
        "feature_level": info.feature_level,
        "findings": [_finding_document(finding) for finding in info.findings],
        "nodes": [_node_document(node) for node in info.nodes],
        "shards": [_shard_document(shard) for shard in info.shards],
    }


async def fetch_jobs(host: Node) -> Document:
    """Open changes, then those that ended last, by this node's copy of the directory."""
    metadata = host.require_engine().metadata
    ended = sorted((job for job in metadata.ops.values() if not job.is_open), key=lambda job: -job.ended_ms)
    return {"ops": [_job_document(job) for job in metadata.open_jobs() + ended[:ENDED_JOBS_MAX]]}


async def fetch_events(host: Node) -> Document:
    """The latest events of all nodes, newest first."""
    found, _ = await ClusterAdmin(host).diagnostics.events(EventFilter(limit=EVENTS_MAX))
    return {"events": [_event_document(event) for event in reversed(found)]}


def _job_document(job: Job) -> Document:
    return {
        "id": job.id,
        "kind": job.kind,
        "what": job.what,
        "state": job.state,
        "done": job.done,
        "total": job.total,
        "filed_ms": job.filed_ms,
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
        "change": redact_keys(shard.change),
    }
