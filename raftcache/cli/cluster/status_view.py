"""Looks up nodes and shards in a cluster's status, and formats the status as tables and as JSON.

People give nodes their names, and the cluster gives them numeric ids. Commands accept both and show both.
"""

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.findings_view import finding_document, findings_text
from raftcache.cli.cluster.job_view import job_document, jobs_text
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.output import Document, plural, table
from raftcache.labels import LABELS

SHARDS_SHOWN_MAX = 32
"""With more shards than this, `status` lists only those that need attention. `shard list` always lists all."""

Cluster = admin_pb2.GetClusterResponse


# --- Finding ------------------------------------------------------------------------------------------------------


def find_node(cluster: Cluster, text: str) -> admin_pb2.Node:
    """Returns the node whose id or name is `text`. Raises: `CliError` if there is none, or the name is ambiguous."""
    by_id = [node for node in cluster.nodes if str(node.node) == text]
    named = by_id or [node for node in cluster.nodes if node.name == text]
    if len(named) == 1:
        return named[0]
    listed = ", ".join(f"{node.name} ({node.node})" for node in cluster.nodes)
    if named:
        raise CliError(
            f"{len(named)} nodes have the name {text!r}", code=ExitCode.USAGE, hint=f"name it by its id: {listed}"
        )
    raise CliError(f"the cluster has no node {text!r}", code=ExitCode.NOT_FOUND, hint=f"there are {listed}")


def find_nodes(cluster: Cluster, text: str) -> list[admin_pb2.Node]:
    """Returns all nodes whose `host` label is `text`, or else the one node with this name or id. Raises: `CliError` if
    there is none, or `text` is ambiguous.
    """
    hosted = [node for node in cluster.nodes if text and node.host == text]
    named = [node for node in cluster.nodes if text in (node.name, str(node.node))]
    if hosted and named and hosted != named:
        listed = ", ".join(dict.fromkeys(f"{node.name} ({node.node})" for node in named + hosted))
        raise CliError(
            f"{text!r} is both a node and a host", code=ExitCode.USAGE, hint=f"name nodes by their ids: {listed}"
        )
    return sorted(hosted, key=lambda node: (len(node.name), node.name)) or [find_node(cluster, text)]


def find_shard(cluster: Cluster, number: int) -> admin_pb2.Shard:
    """Returns the shard with this id. Raises: `CliError` if there is none."""
    for shard in cluster.shards:
        if shard.shard == number:
            return shard
    raise CliError(
        f"the cluster has no shard {number}",
        code=ExitCode.NOT_FOUND,
        hint="`raftcache shard list` shows the shards; a split replaces a shard by two with new ids",
    )


def node_name(cluster: Cluster, node: int) -> str:
    """Returns the name of the node with id `node`, or the id as text if the name is unknown or not unique."""
    names = [each.name for each in cluster.nodes]
    for each in cluster.nodes:
        if each.node == node:
            return each.name if each.name and names.count(each.name) == 1 else str(node)
    return str(node)


def _slots_text(shard: admin_pb2.Shard) -> str:
    """Returns the slots of a shard as in `0-8191`, `catalog` for shard 0, or `none` while a split fills it or after
    one has closed it.
    """
    ranges = ",".join(f"{pair.lo}-{pair.hi - 1}" for pair in shard.ranges)
    return ranges or ("none" if shard.shard else "catalog")


# --- For people ---------------------------------------------------------------------------------------------------


def status_text(cluster: Cluster) -> str:
    """Returns the output of `raftcache status`: a summary line, tables of nodes, jobs and shards, and the problems."""
    tolerance = cluster.failure_tolerance
    health = "healthy" if cluster.healthy else "UNHEALTHY"
    heading = (
        f"cluster {cluster.cluster}: {health}; {_tolerance_text(tolerance)}; feature level {cluster.feature_level}"
    )
    heading += f"; access control {'on' if cluster.auth_enabled else 'off'}"
    changed = sorted(cluster.settings.items())  # Nodes state only the settings that differ from their defaults.
    heading += "".join(f"; {name} {value}" for name, value in changed)
    shown = list(cluster.shards)
    rest = ""
    if len(shown) > SHARDS_SHOWN_MAX:
        shown = [shard for shard in shown if needs_attention(shard)]
        rest = f"\n{plural(len(cluster.shards) - len(shown), 'more shard')} with a leader and no change in progress: see `raftcache shard list`"
    parts = [heading, nodes_text(cluster), *([jobs_text(cluster.jobs)] if cluster.jobs else [])]
    parts.append((shards_text(cluster, shown) if shown else "") + rest)
    parts += findings_text(cluster)
    return "\n\n".join(part.strip("\n") for part in parts)


def needs_attention(shard: admin_pb2.Shard) -> bool:
    """Returns whether a shard has no leader, is changing its members, or has a replica that does not respond."""
    unknown = any(replica.role == "unknown" for replica in shard.replicas)
    return not shard.leader or bool(shard.change) or unknown


def _tolerance_text(tolerance: int) -> str:
    """Returns a phrase that says how many more node failures the cluster survives. A negative `tolerance` means that a
    shard has already lost its majority, or the state of all its running replicas.
    """
    if tolerance < 0:
        return "a shard is unavailable"
    if tolerance == 0:
        return "tolerates no node failure"
    return f"tolerates {plural(tolerance, 'node failure')}"


def nodes_text(cluster: Cluster) -> str:
    """Returns a table with one line for each node."""
    rows = [
        (
            node.name,
            node.node,
            ("up" if node.alive else "DOWN") + ("" if node.state in ("", "active") else f",{node.state}"),
            _version_text(node),
            node.replicas,
            node.leaders,
            "voter" if node.catalog_voter else "-",
            node.client_address,
            node.peer_address,
            ",".join(f"{label}={value}" for label in LABELS if (value := getattr(node, label))),
        )
        for node in sorted(cluster.nodes, key=lambda each: (each.name, each.node))
    ]
    labels = "LABELS" if any(row[-1] for row in rows) else ""
    headings = ("NODE", "ID", "STATE", "VERSION", "REPLICAS", "LEADS", "CATALOG", "CLIENTS", "PEERS", labels)
    return table(headings, rows, right=frozenset({4, 5}))


def _version_text(node: admin_pb2.Node) -> str:
    """Formats a node's release and, if known, its build, as in `0.4.0 (compiled)`."""
    return f"{node.version} ({node.build})" if node.build else node.version or "-"


def shards_text(cluster: Cluster, shards: list[admin_pb2.Shard]) -> str:
    """Returns a table with one line for each of `shards`."""
    rows = [
        (
            shard.shard,
            _slots_text(shard),
            node_name(cluster, shard.leader_node) if shard.leader else "NONE",
            shard.term,
            shard.commit_index,
            shard.keys if shard.HasField("keys") else "-",
            shard.failure_tolerance if shard.failure_tolerance >= 0 else "LOST",
            " ".join(_replica_text(cluster, replica) for replica in shard.replicas),
            shard.change,
        )
        for shard in shards
    ]
    headings = ("SHARD", "SLOTS", "LEADER", "TERM", "COMMIT", "KEYS", "MAY FAIL", "REPLICAS", "CHANGE")
    return table(headings, rows, right=frozenset({0, 3, 4, 5, 6}))


def _replica_text(cluster: Cluster, replica: admin_pb2.Replica) -> str:
    """Formats a replica as its node's name and anything unusual about it, as in `n3(learner,12 behind)`."""
    facts = [] if replica.membership == "voter" else [replica.membership]
    if replica.role == "unknown":
        facts.append("no response")
    elif replica.HasField("lag_entries") and replica.lag_entries:
        facts.append(f"{replica.lag_entries} behind")
    return node_name(cluster, replica.node) + (f"({','.join(facts)})" if facts else "")


# --- For programs -------------------------------------------------------------------------------------------------


def status_document(cluster: Cluster) -> Document:
    """Returns the output of `raftcache status -o json`."""
    return {
        "cluster": str(cluster.cluster),
        "epoch": str(cluster.epoch),
        "healthy": cluster.healthy,
        "failure_tolerance": cluster.failure_tolerance,
        "feature_level": cluster.feature_level,
        "access_control": cluster.auth_enabled,
        "settings": dict(sorted(cluster.settings.items())),
        "problems": list(cluster.problems),
        "notices": list(cluster.notices),
        "findings": [finding_document(finding) for finding in cluster.findings],
        "nodes": [node_document(node) for node in cluster.nodes],
        "shards": [shard_document(cluster, shard) for shard in cluster.shards],
        "jobs": [job_document(job) for job in cluster.jobs],
    }


def node_document(node: admin_pb2.Node) -> Document:
    """Returns a node's status as a JSON document."""
    return {
        "node": str(node.node),
        "name": node.name,
        "alive": node.alive,
        "state": node.state or "active",
        **{label: getattr(node, label) or None for label in LABELS},
        "version": node.version,
        "build": node.build or None,
        "feature_level": node.feature_level,
        "replicas": node.replicas,
        "leaders": node.leaders,
        "catalog_voter": node.catalog_voter,
        "client_address": node.client_address,
        "peer_address": node.peer_address,
        "admin_address": node.admin_address,
    }


def shard_document(cluster: Cluster, shard: admin_pb2.Shard) -> Document:
    """Returns the status of a shard and its replicas as a JSON document."""
    return {
        "shard": shard.shard,
        "ranges": [[pair.lo, pair.hi] for pair in shard.ranges],
        "leader": str(shard.leader) if shard.leader else None,
        "leader_node": str(shard.leader_node) if shard.leader_node else None,
        "leader_name": node_name(cluster, shard.leader_node) if shard.leader_node else None,
        "term": str(shard.term),
        "commit_index": str(shard.commit_index),
        "applied_index": str(shard.applied_index),
        "keys": str(shard.keys) if shard.HasField("keys") else None,
        "failure_tolerance": shard.failure_tolerance,
        "change": shard.change or None,
        "replicas": [
            {
                "replica": str(replica.replica),
                "node": str(replica.node),
                "name": node_name(cluster, replica.node),
                "membership": replica.membership,
                "role": replica.role,
                "match_index": str(replica.match_index),
                "lag_entries": str(replica.lag_entries) if replica.HasField("lag_entries") else None,
            }
            for replica in shard.replicas
        ],
    }
