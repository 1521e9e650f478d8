"""Looks up nodes and shards in a cluster's status, and formats the status as tables and as JSON.

People give nodes their names, and the cluster gives them numeric ids. Commands accept both and show both.
"""

from collections.abc import Sequence

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.findings_view import finding_document, findings_text
from raftcache.cli.cluster.job_view import job_document, jobs_summary, time_left_cell
from raftcache.cli.terminal import NO_BREAK_SPACE, blue, green, red, table, wrap, yellow
from raftcache.model.ids import CATALOG_SHARD
from raftcache.model.labels import LABELS
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import Document, as_document, format_bytes, format_timestamp, plural

SHARDS_SHOWN_MAX = 16
"""With more shards than this, `status` lists only those that need attention, and at most this many."""
NAME_CHARS_MAX = 14
"""Longer names of nodes are abbreviated in tables of shards, so that a leader and three replicas fit on one line."""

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
            f"{len(named)} nodes have the name {text!r}",
            code=ExitCode.USAGE,
            hint=f"specify the node by its id: {listed}",
        )
    raise CliError(f"the cluster has no node {text!r}", code=ExitCode.NOT_FOUND, hint=f"its nodes are {listed}")


def find_nodes(cluster: Cluster, text: str) -> list[admin_pb2.Node]:
    """Returns all nodes whose `host` label is `text`, or else the one node with this name or id. Raises: `CliError` if
    there is none, or `text` is ambiguous.
    """
    hosted = [node for node in cluster.nodes if text and node.host == text]
    named = [node for node in cluster.nodes if text in (node.name, str(node.node))]
    if hosted and named and hosted != named:
        listed = ", ".join(dict.fromkeys(f"{node.name} ({node.node})" for node in named + hosted))
        raise CliError(
            f"{text!r} is both a node and a host", code=ExitCode.USAGE, hint=f"specify the nodes by their ids: {listed}"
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
        hint="`raftcache shard list` shows the shards; a split replaces a shard with two shards that have new ids",
    )


def node_name(cluster: Cluster, node: int) -> str:
    """Returns the name of the node with id `node`, or the id as text if the name is unknown or not unique."""
    names = [each.name for each in cluster.nodes]
    for each in cluster.nodes:
        if each.node == node:
            return each.name if each.name and names.count(each.name) == 1 else str(node)
    return str(node)


def short_names(cluster: Cluster) -> dict[int, str]:
    """Returns a unique name for each node, by id. A long name loses its domain and then its beginning, as in
    `…raftcache-0`, unless two nodes would then look alike.
    """
    names = {node.node: node_name(cluster, node.node) for node in cluster.nodes}
    short = {node: _abbreviate(name) if len(name) > NAME_CHARS_MAX else name for node, name in names.items()}
    return short if len(set(short.values())) == len(short) else names


def _abbreviate(name: str) -> str:
    """Returns a host name without its domain. If the name is still too long, only its end is kept."""
    host = name.partition(".")[0]
    return host if len(host) <= NAME_CHARS_MAX else f"…{host[3 - NAME_CHARS_MAX :]}"


def serving_shards(cluster: Cluster) -> list[admin_pb2.Shard]:
    """Returns the shards that own slots. Only these are counted: not the catalog, nor those that a split fills or has closed."""
    return [shard for shard in cluster.shards if shard.ranges]


def _slots_text(shard: admin_pb2.Shard) -> str:
    """Returns the slots of a shard, as in `0-8191`, or why it has none: `catalog`, `filling` or `closed`."""
    ranges = ",".join(f"{pair.lo}-{pair.hi - 1}" for pair in shard.ranges)
    return ranges or ("closed" if shard.closed else "filling" if shard.shard else "catalog")


# --- For people ---------------------------------------------------------------------------------------------------


def status_text(cluster: Cluster) -> str:
    """Returns the styled output of `raftcache status`."""
    parts = [verdict_text(cluster), *findings_text(cluster), _totals_text(cluster), _nodes_summary(cluster)]
    parts += [jobs_summary(cluster.jobs), _snapshots_summary(cluster), _restores_summary(cluster)]
    parts += [_shards_summary(cluster), _catalog_text(cluster)]
    return "\n\n".join(filter(None, parts))


def verdict_text(cluster: Cluster) -> str:
    """Returns a styled line that says whether the cluster is healthy, and how many node failures it survives."""
    health = green("healthy") if cluster.healthy else blue("MAINTENANCE") if cluster.maintenance else red("UNHEALTHY")
    return wrap(
        _tolerance_text(cluster.failure_tolerance) + host_caveat(cluster),
        prefix=f"cluster {cluster.cluster}: {health}; ",
    )


def _totals_text(cluster: Cluster) -> str:
    """Returns a paragraph with the numbers of nodes, shards and keys, and the settings that differ from the defaults."""
    serving = serving_shards(cluster)
    facts = [f"{sum(node.alive for node in cluster.nodes)} of {plural(len(cluster.nodes), 'node')} up"]
    facts.append(plural(len(serving), "shard"))
    if all(shard.HasField("keys") for shard in serving):
        facts.append(plural(sum(shard.keys for shard in serving), "key"))
    facts += [f"feature level {cluster.feature_level}", f"access control {'on' if cluster.auth_enabled else 'off'}"]
    changed = "; ".join(f"{name} {value}" for name, value in sorted(cluster.settings.items()))
    return wrap("; ".join(facts)) + (f"\n{wrap(changed, prefix='settings: ')}" if changed else "")


def _nodes_summary(cluster: Cluster) -> str:
    """Returns the table of nodes in `raftcache status`. It has addresses and labels only if they fit."""
    rows = [
        (node_name(cluster, node.node), *_node_cells(node), node.client_address, _labels_text(node))
        for node in sorted(cluster.nodes, key=lambda each: (len(each.name), each.name))
    ]
    headings = ("NODE", "STATE", "VERSION", "REPLICAS", "LEADS", "ADDRESS", "LABELS")
    return table(headings, rows, right=("REPLICAS", "LEADS"), optional=("ADDRESS", "LABELS", "VERSION"), fit=True)


def _snapshots_summary(cluster: Cluster) -> str:
    """Returns the table of snapshots in `raftcache status`, or "" if no node is receiving one."""
    rows = [
        (
            f"shard {each.shard}",
            node_name(cluster, each.node),
            format_bytes(each.received_bytes),
            format_bytes(each.total_bytes),
            f"{100 * each.received_bytes // each.total_bytes}%",
            time_left_cell(each),
        )
        for each in cluster.snapshots
    ]
    numbers = ("RECEIVED", "SIZE", "PROGRESS", "LEFT")
    return table(("SNAPSHOT", "TO", *numbers), rows, right=numbers, fit=True)


def _restores_summary(cluster: Cluster) -> str:
    """Returns the table of namespaces that are being restored or converted, or "" if there is none."""
    rows = [(each.namespace, f"{each.percent}%", time_left_cell(each)) for each in cluster.restores]
    return table(("COPYING KEYS INTO", "PROGRESS", "LEFT"), rows, right=("PROGRESS", "LEFT"), fit=True)


def _shards_summary(cluster: Cluster) -> str:
    """Returns the table of shards in `raftcache status`. If there are many, it lists only the most troubled ones."""
    shown = serving = serving_shards(cluster)
    if len(shown) > SHARDS_SHOWN_MAX:
        shown = sorted(filter(needs_attention, shown), key=lambda shard: (bool(shard.leader), shard.failure_tolerance))
    if not shown:
        return wrap("no shard needs attention; `raftcache shard list` shows them")
    listed = shown[:SHARDS_SHOWN_MAX]
    headings = ("SHARD", "SLOTS", "LEADER", "KEYS", "SIZE", "MAY FAIL", "REPLICAS")
    lines = [_shards_table(listed, short_names(cluster), headings)]
    if more := len(serving) - len(listed):
        troubled = f"{len(shown) - len(listed):,} of them in need of attention"
        lines.append(wrap(f"{plural(more, 'more shard')}, {troubled}: see `raftcache shard list`"))
    return "\n".join(lines)


def _catalog_text(cluster: Cluster) -> str:
    """Returns a line with the catalog's leader and replicas, and its change in progress."""
    if not cluster.shards:
        return ""  # The node has lost its copy of the cluster metadata.
    catalog, names = find_shard(cluster, CATALOG_SHARD), short_names(cluster)
    leader = f"leader {names.get(catalog.leader_node, catalog.leader_node)}" if catalog.leader else "NO LEADER"
    replicas = " ".join(_replica_text(names.get(each.node, str(each.node)), each) for each in catalog.replicas)
    return wrap("; ".join(filter(None, [leader, f"replicas {replicas}", catalog.change])), prefix="catalog (shard 0): ")


def _shards_table(
    shards: Sequence[admin_pb2.Shard], names: dict[int, str], headings: Sequence[str], *, wide: bool = False
) -> str:
    """Returns a table of `shards`, and below it their changes in progress. `names` maps node ids to names."""
    records = [
        {
            "SHARD": shard.shard,
            "SLOTS": _slots_text(shard),
            "LEADER": names.get(shard.leader_node, shard.leader_node) if shard.leader else red("NONE"),
            "TERM": shard.term,
            "COMMIT": shard.commit_index,
            "KEYS": f"{shard.keys:,}" if shard.HasField("keys") else "-",
            "SIZE": size_text(shard),
            "MAY FAIL": red("LOST") if shard.failure_tolerance < 0 else shard.failure_tolerance or yellow("0"),
            "REPLICAS": " ".join(
                _replica_text(names.get(each.node, str(each.node)), each).replace(" ", NO_BREAK_SPACE)
                for each in shard.replicas
            ),
        }
        for shard in shards
    ]
    rows = [[record[heading] for heading in headings] for record in records]
    numbers = ("SHARD", "TERM", "COMMIT", "KEYS", "SIZE", "MAY FAIL")
    changes = [wrap(shard.change, prefix=f"shard {shard.shard}: ") for shard in shards if shard.change]
    return "\n".join([table(headings, rows, right=numbers, optional=("COMMIT", "TERM"), fit=not wide), *changes])


def needs_attention(shard: admin_pb2.Shard) -> bool:
    """Returns whether a shard has no leader, is changing its members, or has a replica on which it cannot rely."""
    weakened = shard.failure_tolerance < (len(shard.replicas) - 1) // 2
    unknown = any(replica.role == "unknown" for replica in shard.replicas)
    return not shard.leader or bool(shard.change) or unknown or weakened


def host_caveat(cluster: Cluster) -> str:
    """Returns a clause such as ", but no host failure" if the cluster survives fewer failures of machines than of nodes."""
    count = cluster.host_failure_tolerance
    if not cluster.HasField("host_failure_tolerance") or count >= cluster.failure_tolerance:
        return ""
    return f", but only {plural(count, 'host failure')}" if count else ", but no host failure"


def _tolerance_text(tolerance: int) -> str:
    """Returns a phrase that says how many more node failures the cluster survives. A negative `tolerance` means that a
    shard has already lost its majority, or the state of all its running replicas.
    """
    if tolerance < 0:
        return "a shard is unavailable"
    if tolerance == 0:
        return "tolerates no node failure"
    return f"tolerates {plural(tolerance, 'node failure')}"


def nodes_text(cluster: Cluster, *, wide: bool) -> str:
    """Returns the table of `raftcache node list`, narrowed to the terminal's width unless `wide` is set."""
    rows = [
        (
            node.name,
            node.node,
            *_node_cells(node),
            "voter" if node.catalog_voter else "-",
            node.client_address,
            node.peer_address,
            _labels_text(node),
        )
        for node in sorted(cluster.nodes, key=lambda each: (each.name, each.node))
    ]
    headings = ("NODE", "ID", "STATE", "VERSION", "REPLICAS", "LEADS", "CATALOG", "CLIENTS", "PEERS", "LABELS")
    optional = ("PEERS", "CATALOG", "VERSION", "CLIENTS", "LABELS")
    return table(headings, rows, right=("REPLICAS", "LEADS"), optional=optional, fit=not wide)


def _node_cells(node: admin_pb2.Node) -> tuple[str, str, int, int]:
    """Returns the cells STATE, VERSION, REPLICAS and LEADS, which both tables of nodes have."""
    return _state_text(node), _version_text(node), node.replicas, node.leaders


def _state_text(node: admin_pb2.Node) -> str:
    """Returns in colour whether a node is up, down or restarting, and whether it is drained or leaving, as in
    `up,drained`.
    """
    running = blue(node.maintenance) if node.maintenance else green("up") if node.alive else red("DOWN")
    return running + ("" if node.state in ("", "active") else yellow(f",{node.state}"))


def _labels_text(node: admin_pb2.Node) -> str:
    """Returns the labels of a node, as in `zone=a,host=h1`."""
    return ",".join(f"{label}={value}" for label in LABELS if (value := getattr(node, label)))


def _version_text(node: admin_pb2.Node) -> str:
    """Formats a node's release and, if known, its build, as in `0.4.0 (compiled)`."""
    return f"{node.version} ({node.build})" if node.build else node.version or "-"


def shards_text(cluster: Cluster, shards: Sequence[admin_pb2.Shard], *, wide: bool) -> str:
    """Returns the table of `raftcache shard list`, narrowed to the terminal's width. With `wide`, it has all columns
    and full names.
    """
    names = {node.node: node_name(cluster, node.node) for node in cluster.nodes} if wide else short_names(cluster)
    headings = ("SHARD", "SLOTS", "LEADER", "TERM", "COMMIT", "KEYS", "SIZE", "MAY FAIL", "REPLICAS")
    return _shards_table(shards, names, headings, wide=wide)


def size_text(shard: admin_pb2.Shard) -> str:
    """Returns the size of a shard's keys and values, as in `1.5GiB`, or `-` if no replica has reported it."""
    return format_bytes(shard.used_bytes) if shard.HasField("used_bytes") else "-"


def _replica_text(name: str, replica: admin_pb2.Replica) -> str:
    """Formats a replica as its node's `name` and anything unusual about it, as in `n3(learner,12 behind)`."""
    facts = [] if replica.membership == "voter" else [replica.membership]
    if replica.role == "unknown":
        facts.append("no response")
    elif replica.HasField("lag_entries") and replica.lag_entries:
        facts.append(f"{replica.lag_entries} behind")
    return name + (f"({','.join(facts)})" if facts else "")


# --- For programs -------------------------------------------------------------------------------------------------


def status_document(cluster: Cluster) -> Document:
    """Returns the output of `raftcache status -o json`."""
    return as_document(
        cluster,
        omit=("auth_enabled", "default_settings"),
        access_control=cluster.auth_enabled,
        findings=[finding_document(finding) for finding in cluster.findings],
        nodes=[node_document(node) for node in cluster.nodes],
        shards=[shard_document(cluster, shard) for shard in serving_shards(cluster)],
        catalog=shard_document(cluster, find_shard(cluster, CATALOG_SHARD)) if cluster.shards else None,
        jobs=[job_document(job) for job in cluster.jobs],
    )


def node_document(node: admin_pb2.Node) -> Document:
    """Returns a node's status as a JSON document."""
    started = format_timestamp(node.started_ms) if node.started_ms else None
    return as_document(
        node,
        nullable=(*LABELS, "build", "maintenance"),
        omit=("started_ms",),
        state=node.state or "active",
        started=started,
    )


def shard_document(cluster: Cluster, shard: admin_pb2.Shard) -> Document:
    """Returns the status of a shard and its replicas as a JSON document."""
    return as_document(
        shard,
        nullable=("leader", "leader_node", "change"),
        ranges=[[pair.lo, pair.hi] for pair in shard.ranges],
        leader_name=node_name(cluster, shard.leader_node) if shard.leader_node else None,
        replicas=[as_document(replica, name=node_name(cluster, replica.node)) for replica in shard.replicas],
    )
