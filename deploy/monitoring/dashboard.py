"""The source of dashboard.json: a row of figures, and below it a row of graphs for each question of an operator.

In the queries here, `@name` stands for the metric `raftcache_name` of the chosen job, nodes and namespaces. It may be
followed by further matchers in braces.
"""

import json
import re
from itertools import count
from typing import Any

from raftcache.telemetry.names import METRICS, TIMED_METHODS

Panel = dict[str, Any]

_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_LABELS = {metric.name: metric.labels for metric in METRICS}
_GRID_WIDTH = 24
_OPEN_ROWS = 3
"""The number of rows that are open at first. Grafana sends no queries for the folded ones."""


def _rate(metric: str, by: str = "") -> str:
    """Returns the query for the increase per second of a counter, summed over all labels but those in `by`."""
    return f"sum by ({by}) (rate({metric}[$__rate_interval]))"


def _quantile(share: float, buckets: str, by: str = "") -> str:
    """Returns the query for a quantile of a histogram, with one series for each value of the label `by`, if any."""
    return f"histogram_quantile({share}, {_rate(buckets, f'le, {by}' if by else 'le')})"


def _hit_ratio(by: str = "") -> str:
    """Returns the query for the share of reads that have found their key. It has no value while nothing is read."""
    hits = _rate("@namespace_hits_total", by)
    return f"{hits} / ({hits} + {_rate('@namespace_misses_total', by)} > 0)"


def _quota_used(what: str) -> str:
    """Returns the query for the used share of the quota of "bytes" or "keys", for the namespaces that have one."""
    return f"sum by (namespace) (@namespace_{what}) / max by (namespace) (@namespace_quota_{what} > 0)"


_REQUESTS = '@rpc_duration_seconds_bucket{method=~"' + "|".join(TIMED_METHODS) + '|redis[.].+"}'
_FAILED = '@rpc_handled_total{code!="OK"}'
_BACKUP_AGE = "time() - max(@backup_last_success_timestamp_seconds > 0)"
_WITHOUT_QUORUM = "max by (kind) (@cluster_shards_without_quorum)"
_NODE, _NAMESPACE = "{{instance}}", "{{namespace}}"


def _figures() -> list[Panel]:
    """Returns the single numbers at the top of the dashboard."""
    errors = f"({_rate(_FAILED)} or vector(0)) + ({_rate('@batch_errors_total')} or vector(0))"
    return [
        _figure("Hit ratio", "percentunit", _hit_ratio(), absent="no reads"),
        _figure("Latency, p99", "s", _quantile(0.99, _REQUESTS) + " >= 0", absent="no requests"),
        _figure("Operations", "ops", _rate("@operations_total")),
        _figure("Errors", "ops", errors, red_from=0.001),
        _figure("Keys", "short", "sum(@namespace_keys)"),
        _figure("Nodes up", "short", "count(@build_info)", absent="0"),
        _figure("Shards without quorum", "short", _WITHOUT_QUORUM, legend="{{kind}}", red_from=1),
        _figure("Age of the last backup", "s", _BACKUP_AGE, absent="no backup"),
    ]


def _cache_rows() -> dict[str, list[Panel]]:
    """Returns the graphs of what clients get from the cache, by the question that they answer."""
    return {
        "How effective and how fast is the cache?": [
            _graph(
                "Hit ratio",
                "percentunit",
                "If the hit ratio falls while evictions rise, the namespace is too small.",
                {_NAMESPACE: _hit_ratio("namespace")},
            ),
            _graph(
                "Latency",
                "s",
                "The time that the cluster takes to handle gRPC key operations and Redis commands.",
                {"p50": _quantile(0.5, _REQUESTS), "p99": _quantile(0.99, _REQUESTS)},
            ),
            _graph(
                "Slowest requests, p99",
                "s",
                "The methods with the highest latency. Unlike reads, writes wait for a majority to sync to disk.",
                {"{{method}}": f"topk(8, {_quantile(0.99, _REQUESTS, 'method')})"},
            ),
        ],
        "How much traffic is there, and are requests failing?": [
            _graph(
                "Operations",
                "ops",
                "Operations per second. Each operation in a batch is counted separately.",
                {"{{protocol}}": _rate("@operations_total", "protocol")},
            ),
            _graph(
                "Errors",
                "ops",
                "UNAVAILABLE and UNKNOWN indicate a cluster problem. RESOURCE_EXHAUSTED indicates a quota or limit.",
                {"{{code}}": _rate(_FAILED, "code"), "{{code}} in batches": _rate("@batch_errors_total", "code")},
                shades="red",
            ),
            _graph(
                "Clients",
                "short",
                "A number that keeps growing suggests that a client is leaking connections or watches.",
                {
                    "connections": "sum(@client_connections)",
                    "blocked": "sum(@redis_blocked_clients)",
                    "watchers": "sum(@watchers_open)",
                    "waiting for a lock": "sum(@lock_waits)",
                },
            ),
        ],
        "Is there enough space?": [
            _graph(
                "Quota used",
                "percentunit",
                "When a namespace reaches 100% of its quota, it evicts keys or rejects writes.",
                {f"{_NAMESPACE}, {what}": _quota_used(what) for what in ("bytes", "keys")},
            ),
            _graph(
                "Keys",
                "short",
                "A sudden drop means that a namespace was flushed or that a shard has no leader.",
                {_NAMESPACE: "sum by (namespace) (@namespace_keys)"},
            ),
            _graph(
                "Size",
                "bytes",
                "The size of each namespace, not counting replication.",
                {_NAMESPACE: "sum by (namespace) (@namespace_bytes)"},
            ),
            _graph(
                "Evictions and expirations",
                "ops",
                "Keys are evicted to free space for other keys, and expire when their TTL runs out.",
                {
                    f"{_NAMESPACE}, {what}": _rate(f"@namespace_{what}_total", "namespace")
                    for what in ("evictions", "expirations")
                },
            ),
            _graph(
                "Free memory",
                "bytes",
                "A node starts to reject writes shortly before it runs out of memory.",
                {_NODE: "@node_memory_free_bytes"},
            ),
            _graph(
                "Disk use",
                "bytes",
                "The disk space used by each node's log and replicas.",
                {_NODE: "@node_disk_used_bytes"},
            ),
            _graph(
                "Free disk space",
                "bytes",
                "A node starts to reject writes shortly before it runs out of disk space.",
                {_NODE: "@node_disk_free_bytes"},
            ),
            _graph(
                "Rejected and delayed requests",
                "ops",
                "Both rates stay at 0 as long as the cluster keeps up with its load.",
                {
                    "rejected at a limit": _rate("@rpc_overloaded_total"),
                    "waited for eviction": _rate("@eviction_stalls_total"),
                },
                shades="orange",
            ),
        ],
    }


def _cluster_rows() -> dict[str, list[Panel]]:
    """Returns the graphs of the cluster's inner workings, by the question that they answer."""

    def p99_by_node(histogram: str) -> dict[str, str]:
        return {_NODE: _quantile(0.99, f"{histogram}_bucket", "instance")}

    return {
        "Why is it slow?": [
            _graph(
                "CPU",
                "percentunit",
                "Each node can use about one CPU core, which is shown as 100%.",
                {_NODE: _rate('process_cpu_seconds_total{job="$job", instance=~"$instance"}', "instance")},
            ),
            _graph(
                "Event loop lag, p99",
                "s",
                "Event loop lag adds to the latency of every request on the node.",
                p99_by_node("@eventloop_lag_seconds"),
            ),
            _graph(
                "Waiting for disk reads",
                "percentunit",
                "The fraction of time during which at least one task is waiting for data to be read from disk.",
                {_NODE: _rate("@disk_read_wait_seconds_total", "instance")},
            ),
            _graph(
                "Disk sync, p99",
                "s",
                "The latency of syncing the log to disk, which every write must wait for.",
                p99_by_node("@wal_fsync_duration_seconds"),
            ),
            _graph(
                "Network round trip",
                "s",
                "The round-trip time from each node to its slowest peer.",
                {_NODE: "max by (instance) (@peer_round_trip_seconds)"},
            ),
            _graph(
                "Operations by node",
                "ops",
                "Client traffic should be spread evenly across the nodes.",
                {_NODE: _rate("@operations_total", "instance")},
            ),
            _graph(
                "Wait for caching clients, p99",
                "s",
                "The time that writes wait for clients to drop their cached copies of a key.",
                p99_by_node("@client_cache_recall_wait_seconds"),
            ),
        ],
        "Is the data safe?": [
            _graph(
                "Backups",
                "s",
                "The age of the last backup should not rise far above the backup interval.",
                {"age of the last backup": _BACKUP_AGE, "interval": "max(@backup_interval_seconds > 0)"},
            ),
            _graph(
                "Shards at risk",
                "short",
                "Run `raftcache status` to see which shards are affected and what to do.",
                {
                    "without quorum, {{kind}}": _WITHOUT_QUORUM,
                    "under-replicated, {{kind}}": "max by (kind) (@cluster_shards_under_replicated)",
                },
                shades="red",
            ),
            _graph(
                "Damaged replicas",
                "short",
                "A replica that has lost its database or log entries is repaired from the other replicas.",
                {
                    what.replace("_", " "): f"sum(@node_replicas_{what})"
                    for what in ("stopped", "state_lost", "log_incomplete")
                },
                shades="red",
            ),
        ],
        "What is changing in the cluster?": [
            _graph(
                "Leaders",
                "short",
                "The number of shards that each node leads. It changes with elections and leader transfers.",
                {_NODE: "@node_leaders"},
            ),
            _graph(
                "Jobs",
                "short",
                "Shard splits, replica moves and other background changes. Run `raftcache jobs` for details.",
                {"open": "max(@jobs_open)", "stalled": "max(@jobs_stalled)"},
            ),
            _graph(
                "Shards",
                "short",
                "The number of shards, which increases by one with each split.",
                {"shards": "max(@cluster_shards)"},
            ),
        ],
        "Can clients authenticate?": [
            _graph(
                "Logins and denied requests",
                "ops",
                "See the audit log for the users involved.",
                {"{{event}}": _rate("@audit_records_total", "event")},
                shades="blue",
            ),
            _graph(
                "Time until certificates expire",
                "s",
                "This graph is empty if TLS is disabled.",
                {"{{port}}": "min by (port) (@certificate_expiry_timestamp_seconds) - time()"},
            ),
        ],
    }


def dashboard() -> str:
    """Returns the dashboard as JSON, to import into Grafana."""
    panels = _placed(_figures(), top=0, columns=8, height=4)
    for at, (question, unplaced) in enumerate((_cache_rows() | _cluster_rows()).items()):
        graphs, is_open = _placed(unplaced, top=_bottom(panels) + 1), at < _OPEN_ROWS
        # Grafana expects the panels of a folded row inside it, and those of an open row after it.
        row = {"type": "row", "title": question, "collapsed": not is_open, "panels": [] if is_open else graphs}
        panels += _placed([row], top=_bottom(panels), columns=1, height=1) + (graphs if is_open else [])
    ids = count(1)
    for panel in panels:
        for each in (panel, *panel.get("panels", ())):
            each["id"] = next(ids)
    any_of = {"multi": True, "includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}}
    variables = [
        {"name": "datasource", "type": "datasource", "query": "prometheus"},
        _variable("job", "raftcache_build_info"),
        _variable("instance", 'raftcache_build_info{job="$job"}') | any_of,
        _variable("namespace", 'raftcache_namespace_keys{job="$job"}') | any_of,
    ]
    document = {
        "uid": "raftcache",
        "title": "raftcache",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
        "panels": panels,
    }
    return json.dumps(document, indent=1) + "\n"


def _figure(
    title: str, unit: str, query: str, *, legend: str = "", absent: str = "unknown", red_from: int | None = None
) -> Panel:
    """Returns a panel with the current value of `query`, or with the text `absent` if it has none."""
    steps: list[dict[str, Any]] = [{"color": "text", "value": None}]
    if red_from is not None:
        steps.append({"color": "red", "value": red_from})
    defaults = {"unit": unit, "noValue": absent, "thresholds": {"mode": "absolute", "steps": steps}}
    return _panel("stat", title, {legend: query}, defaults | {"color": {"mode": "thresholds"}})


def _graph(title: str, unit: str, description: str, queries: dict[str, str], *, shades: str = "") -> Panel:
    """Returns a panel that shows `queries`, which are given by their legends, over time.

    A panel with failures names a colour in `shades`, because Grafana's own palette begins with green.
    """
    color = {"mode": "shades", "fixedColor": shades} if shades else {"mode": "palette-classic"}
    defaults = {"unit": unit, "min": 0, "color": color}
    return _panel("timeseries", title, queries, defaults) | {"description": description}


def _panel(kind: str, title: str, queries: dict[str, str], defaults: dict[str, Any]) -> Panel:
    """Returns a panel of Grafana's type `kind`, with `queries` by their legends and `defaults` for their display."""
    return {
        "type": kind,
        "title": title,
        "datasource": _SOURCE,
        "targets": [
            {
                "refId": chr(ord("A") + at),
                "expr": re.sub(r"@(\w+)(?:\{(.*?)\})?", _selector, query).replace(" by () ", ""),
                "legendFormat": legend,
                "instant": kind == "stat",
            }
            for at, (legend, query) in enumerate(queries.items())
        ],
        "fieldConfig": {"defaults": defaults, "overrides": []},
    }


def _selector(short: re.Match[str]) -> str:
    """Returns the PromQL selector for a match of `@name{matchers}`. Raises: `KeyError` if there is no such metric."""
    name = f"raftcache_{short[1]}"
    # A namespace's numbers are right only as sums over all nodes.
    label = "namespace" if "namespace" in _LABELS[name.removesuffix("_bucket")] else "instance"
    return name + "{" + ", ".join(filter(None, ['job="$job"', f'{label}=~"${label}"', short[2]])) + "}"


def _variable(label: str, selector: str) -> dict[str, Any]:
    """Returns a dashboard variable that offers the values of `label` in the series of `selector`."""
    query = f"label_values({selector}, {label})"
    return {"name": label, "type": "query", "datasource": _SOURCE, "query": query, "refresh": 2}


def _placed(panels: list[Panel], *, top: int, columns: int = 3, height: int = 8) -> list[Panel]:
    width = _GRID_WIDTH // columns
    return [
        panel | {"gridPos": {"x": at % columns * width, "y": top + at // columns * height, "w": width, "h": height}}
        for at, panel in enumerate(panels)
    ]


def _bottom(panels: list[Panel]) -> int:
    return int(panels[-1]["gridPos"]["y"] + panels[-1]["gridPos"]["h"])
