"""Cluster, changes and events as the console's JSON. docs/operating/console.md explains each field.

Fields are named one by one: the port asks for no certificate, so nothing becomes public by being added to a class. Ids of nodes and
clusters are strings: JavaScript rounds numbers beyond 53 bits. Each function raises `Unavailable` outside a cluster.
"""

from typing import Any

from raftcache.catalog.jobs import Op
from raftcache.ids import in_realm
from raftcache.node.admin.cluster import Administrator
from raftcache.node.admin.findings import Finding
from raftcache.node.admin.model import ClusterInfo, NodeInfo, ShardInfo
from raftcache.node.node import Host
from raftcache.telemetry.events import Event, EventFilter, without_keys

Document = dict[str, Any]

EVENTS_MAX = 100
ENDED_OPS_MAX = 10
"""Both fill a screen; `raftcache events` and `raftcache ops history` have more."""


async def cluster(host: Host) -> Document:
    """Nodes, shards and findings, as `raftcache status` sees them."""
    return cluster_document(await Administrator(host).cluster(), host.surroundings.realm)


def cluster_document(info: ClusterInfo, realm: str = "") -> Document:
    """The same for a given cluster."""
    return {
        "cluster": str(in_realm(info.cluster, realm)),
        "healthy": info.healthy,
        "failure_tolerance": info.failure_tolerance,
        "feature_level": info.feature_level,
        "findings": [_finding(finding) for finding in info.findings],
        "nodes": [_node(node) for node in info.nodes],
        "shards": [_shard(shard) for shard in info.shards],
    }


async def ops(host: Host) -> Document:
    """Open changes, then those that ended last, by this node's copy of the directory."""
    directory = host.running().directory
    ended = sorted((op for op in directory.ops.values() if not op.open), key=lambda op: -op.ended_ms)
    return {"ops": [_op(op) for op in directory.open_ops() + ended[:ENDED_OPS_MAX]]}


async def events(host: Host) -> Document:
    """The latest events of all nodes, newest first."""
    found, _ = await Administrator(host).diagnosis.events(EventFilter(limit=EVENTS_MAX))
    return {"events": [_event(event) for event in reversed(found)]}


def _op(op: Op) -> Document:
    return {
        "id": op.id,
        "kind": op.kind,
        "what": op.what,
        "state": op.state,
        "done": op.done,
        "total": op.total,
        "filed_ms": op.filed_ms,
        "ended_ms": op.ended_ms,
        "by": op.origin.by,
        "reason": op.origin.reason,
        "note": without_keys(op.note),
    }


def _event(event: Event) -> Document:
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


def _finding(finding: Finding) -> Document:
    return {
        "code": finding.code,
        "severity": finding.severity,
        "text": finding.text,
        "advice": finding.advice,
        "since_ms": finding.since_ms,
    }


def _node(node: NodeInfo) -> Document:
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


def _shard(shard: ShardInfo) -> Document:
    return {
        "shard": shard.shard,
        "leader": str(shard.leader_node) if shard.leader_node else None,
        "nodes": [str(replica.node) for replica in shard.replicas],
        "silent": [str(replica.node) for replica in shard.replicas if replica.role == "unknown"],
        "keys": shard.keys if shard.keys >= 0 else None,
        "change": without_keys(shard.change),
    }
