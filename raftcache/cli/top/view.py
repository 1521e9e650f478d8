"""Formats one sample of `raftcache cluster top`: first as a JSON document, and that as tables."""

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import Cluster, node_name, serving_shards, short_names, verdict_text
from raftcache.cli.terminal import blue, red, table, wrap, yellow
from raftcache.toolkit.output import Document, as_document, format_bytes, format_timestamp

ROWS_MAX = 10
"""The most namespaces, and the most shards, that the tables list. JSON has all of them."""
FRAME_LINES = 9
"""The number of screen lines that hold no table row: two for the summary, a gap and a heading for each of three tables,
and one for the cursor.
"""
_LATENCIES = ("request_p50_ms", "request_p99_ms", "fsync_p99_ms")
_NAMESPACE_RATES = ("hits_per_second", "misses_per_second", "evictions_per_second", "expirations_per_second")


def top_document(cluster: Cluster, load: admin_pb2.GetLoadResponse, now_ms: int) -> Document:
    """Returns one sample, taken at the Unix time `now_ms`. Namespaces and shards are listed busiest first. A number
    that is unknown is None.
    """
    reports = {each.node: each for each in load.nodes}
    nodes = sorted(cluster.nodes, key=lambda node: (len(node.name), node.name))
    namespaces = sorted(
        load.namespaces, key=lambda each: (-sum(getattr(each, name) for name in _NAMESPACE_RATES), each.name)
    )
    rates = load.shard_requests_per_second
    shards = sorted(serving_shards(cluster), key=lambda each: -rates.get(each.shard, 0))
    return {
        "time": format_timestamp(now_ms),
        "cluster": str(cluster.cluster),
        "healthy": cluster.healthy,
        "operations_per_second": round(sum(each.operations_per_second for each in load.nodes), 2),
        "errors_per_second": round(sum(each.errors_per_second for each in load.nodes), 2),
        "hit_ratio": _hit_ratio(*namespaces),
        "nodes": [_node_document(node, reports.get(node.node)) for node in nodes],
        "namespaces": [
            as_document(each, hit_ratio=_hit_ratio(each))
            | {name: round(getattr(each, name), 2) for name in _NAMESPACE_RATES}
            for each in namespaces
        ],
        "shards": [
            {
                "shard": each.shard,
                "leader_name": node_name(cluster, each.leader_node) if each.leader else None,
                "requests_per_second": round(rates.get(each.shard, 0.0), 2),
                "keys": str(each.keys) if each.HasField("keys") else None,
                "used_bytes": str(each.used_bytes) if each.HasField("used_bytes") else None,
            }
            for each in shards
        ],
    }


def _node_document(node: admin_pb2.Node, rates: admin_pb2.NodeRates | None) -> Document:
    """Returns a node's load as a JSON document. `rates` is None if the node is down or has just started."""
    figures = as_document(rates) if rates else dict.fromkeys(admin_pb2.NodeRates.DESCRIPTOR.fields_by_name)
    state = {"alive": node.alive, "maintenance": node.maintenance or None}
    return figures | {"node": str(node.node), "name": node.name, **state, "leaders": node.leaders}


def _hit_ratio(*namespaces: admin_pb2.NamespaceRates) -> float | None:
    """Returns the share of the reads in these namespaces that found their key, or None if there were no reads."""
    reads = sum(each.hits_per_second + each.misses_per_second for each in namespaces)
    return round(sum(each.hits_per_second for each in namespaces) / reads, 4) if reads else None


def top_text(cluster: Cluster, sample: Document, screen_lines: int | None) -> str:
    """Returns a `sample` from `top_document` as styled tables. If `screen_lines` is given, the longest tables are
    shortened until all three fit; nodes that are down or busy are kept.
    """
    counts = [len(sample["nodes"]), min(len(sample["namespaces"]), ROWS_MAX), min(len(sample["shards"]), ROWS_MAX)]
    while screen_lines and sum(counts) + FRAME_LINES > screen_lines and max(counts) > 1:
        counts[counts.index(max(counts))] -= 1
    totals = (
        f"{sample['time'][:19]}Z  {_number(sample['operations_per_second'])} operations/s; "
        f"{_number(sample['errors_per_second'])} errors/s; hit ratio {_percent(sample['hit_ratio'])}"
    )
    tables = (
        _nodes_table(sample["nodes"], counts[0], short_names(cluster)),
        _namespaces_table(sample["namespaces"], counts[1]),
        _shards_table(sample["shards"], counts[2]),
    )
    return "\n\n".join([f"{verdict_text(cluster)}\n{wrap(totals)}", *tables])


def _nodes_table(nodes: list[Document], count: int, names: dict[int, str]) -> str:
    """Returns a table with the load of `count` of the nodes. `names` has the name to show for each node id."""
    if count < len(nodes):
        nodes = sorted(nodes, key=lambda each: (each["alive"], -(each["cpu_cores"] or 0)))
    rows = [
        (
            names[int(each["node"])],
            _state_text(each),
            _number(each["operations_per_second"]),
            (red if each["errors_per_second"] else str)(_number(each["errors_per_second"])),
            *("-" if each[name] is None else f"{_number(each[name])}ms" for name in _LATENCIES),
            _percent(each["cpu_cores"]),
            _number(each["connections"]),
            each["leaders"],
        )
        for each in nodes[:count]
    ]
    numbers = ("OPS/S", "ERRORS/S", "P50", "P99", "FSYNC P99", "CPU", "CLIENTS", "LEADS")
    headings = (_heading("NODE", count, nodes), "STATE", *numbers)
    return table(headings, rows, right=numbers, optional=("LEADS", "P50", "FSYNC P99", "CLIENTS"), fit=True)


def _state_text(node: Document) -> str:
    if node["maintenance"]:
        return blue(node["maintenance"])
    return red("DOWN") if not node["alive"] else yellow("no data") if node["cpu_cores"] is None else "up"


def _namespaces_table(namespaces: list[Document], count: int) -> str:
    rows = [
        (each["name"], _percent(each["hit_ratio"]), *(_number(each[name]) for name in _NAMESPACE_RATES))
        for each in namespaces[:count]
    ]
    numbers = ("HIT RATIO", "HITS/S", "MISSES/S", "EVICTED/S", "EXPIRED/S")
    return table((_heading("NAMESPACE", count, namespaces), *numbers), rows, right=numbers, fit=True)


def _shards_table(shards: list[Document], count: int) -> str:
    """Returns a table with the request rates of the first `count` shards, and their share of all requests."""
    total = sum(each["requests_per_second"] for each in shards)
    rows = [
        (
            each["shard"],
            _number(each["requests_per_second"]),
            _percent(each["requests_per_second"] / total if total else None),
            _number(int(each["keys"])) if each["keys"] else "-",
            format_bytes(int(each["used_bytes"])) if each["used_bytes"] else "-",
            each["leader_name"] or red("NONE"),
        )
        for each in shards[:count]
    ]
    numbers = ("REQUESTS/S", "SHARE", "KEYS", "SIZE")
    return table(
        (_heading("SHARD", count, shards), *numbers, "LEADER"), rows, right=numbers, optional=("LEADER",), fit=True
    )


def _heading(title: str, count: int, items: list[Document]) -> str:
    """Returns the first heading of a table that lists `count` of the `items`, as in `SHARD (10 of 64)`."""
    return title if count == len(items) else f"{title} ({count} of {len(items):,})"


def _number(value: float | None) -> str:
    """Formats a number as in `0.25`, `7.5` or `12,345`, and None as `-`."""
    return "-" if value is None else f"{value:.2g}" if value < 10 else f"{value:,.0f}"


def _percent(share: float | None) -> str:
    """Formats a share as in `97.5%`, and None as `-`."""
    return "-" if share is None else f"{share:.1%}"
