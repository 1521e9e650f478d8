"""The source of dashboard.json: an overview, and below it a panel for every metric, in folded rows."""

import json
from itertools import count
from typing import Any

from raftcache.telemetry import names
from raftcache.telemetry.names import Metric, MetricKind

Panel = dict[str, Any]

_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_CHOSEN = '{job="$job", instance=~"$instance"}'
_GRID_WIDTH = 24
_SERIES_MAX = 20
"""The most series that one panel shows at a time, for metrics that have one for each shard or peer of each node."""

_OVERVIEW = (
    names.RPC_HANDLED,
    names.RPC_SECONDS,
    names.NODE_LEADERS,
    names.WAL_FSYNC_SECONDS,
    names.LOOP_LAG,
    names.NODE_DISK_FREE,
)
_ROWS = {
    "Clients": ("rpc", "lease", "lock", "watch", "client_cache"),
    "Data": ("namespace", "state", "eviction"),
    "Raft": ("raft", "snapshots", "split"),
    "Storage": ("wal", "memtable", "lmdb", "checkpoints", "backup"),
    "Network": ("peer",),
    "Nodes": ("",),
}
"""The dashboard's rows, each with the prefixes of its metrics' names. A metric goes into the first row that matches."""


def dashboard() -> str:
    """Returns the dashboard as JSON, to import into Grafana."""
    figures = [
        _panel("stat", "Nodes up", f"count({names.BUILD_INFO.name}{_CHOSEN})"),
        _panel("stat", "Calls per second", f"sum({_rate(names.RPC_HANDLED.name)})"),
        _panel("stat", "Replicas without a leader", f"sum({names.NODE_LEADERLESS.name}{_CHOSEN})"),
        _panel("stat", "Open changes", f"max({names.JOBS_OPEN.name}{_CHOSEN})"),
    ]
    panels = _placed(figures, top=0, columns=4, height=4)
    panels += _placed([_graph(metric) for metric in _OVERVIEW], top=_bottom(panels))
    for title in _ROWS:
        graphs = [_graph(metric) for metric in names.METRICS if metric not in _OVERVIEW and _row_of(metric) == title]
        row = {"type": "row", "title": title, "collapsed": True, "panels": _placed(graphs, top=_bottom(panels) + 1)}
        panels += _placed([row], top=_bottom(panels), columns=1, height=1)
    ids = count(1)
    for panel in panels:
        for each in (panel, *panel.get("panels", ())):
            each["id"] = next(ids)
    variables = [
        {"name": "datasource", "type": "datasource", "query": "prometheus"},
        _variable("job", ""),
        _variable("instance", '{job="$job"}') | {"multi": True, "includeAll": True, "allValue": ".*"},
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


def _graph(metric: Metric) -> Panel:
    """Returns the panel of a metric. It shows a gauge as it is, a counter as a rate, and a histogram as its p99."""
    name, words = metric.name, metric.name.split("_")[1:]
    title = " ".join(word for word in words if word not in ("total", "seconds", "timestamp"))
    unit = "s" if "seconds" in words else "bytes" if "bytes" in words else "short"
    labels = metric.labels if "method" in metric.labels else ("instance", *metric.labels)
    by = ", ".join(labels)
    if metric.kind is MetricKind.HISTOGRAM:
        title, query = f"{title}, p99", f"histogram_quantile(0.99, sum by (le, {by}) ({_rate(f'{name}_bucket')}))"
    elif metric.kind is not MetricKind.SCRAPED_GAUGE:
        title, query = f"{title} per second", f"sum by ({by}) ({_rate(name)})"
    elif "timestamp" in words:
        title, query = f"time until {title}", f"{name}{_CHOSEN} - time()"
    else:
        query = name + _CHOSEN
    if metric.labels:
        query = f"topk({_SERIES_MAX}, {query})"
    legend = " ".join("{{" + label + "}}" for label in labels)
    return _panel("timeseries", title, query, legend=legend, unit=unit) | {"description": metric.help}


def _panel(kind: str, title: str, query: str, *, legend: str = "", unit: str = "short") -> Panel:
    return {
        "type": kind,
        "title": title,
        "datasource": _SOURCE,
        "targets": [{"refId": "A", "expr": query, "legendFormat": legend, "instant": kind == "stat"}],
        "fieldConfig": {"defaults": {"unit": unit, "color": {"mode": "palette-classic"}}, "overrides": []},
    }


def _rate(name: str) -> str:
    return f"rate({name}{_CHOSEN}[$__rate_interval])"


def _row_of(metric: Metric) -> str:
    return next(title for title, starts in _ROWS.items() if metric.name.removeprefix("raftcache_").startswith(starts))


def _variable(label: str, selector: str) -> dict[str, Any]:
    query = f"label_values({names.BUILD_INFO.name}{selector}, {label})"
    return {"name": label, "type": "query", "datasource": _SOURCE, "query": query, "refresh": 2}


def _placed(panels: list[Panel], *, top: int, columns: int = 3, height: int = 8) -> list[Panel]:
    width = _GRID_WIDTH // columns
    return [
        panel | {"gridPos": {"x": at % columns * width, "y": top + at // columns * height, "w": width, "h": height}}
        for at, panel in enumerate(panels)
    ]


def _bottom(panels: list[Panel]) -> int:
    return int(panels[-1]["gridPos"]["y"] + panels[-1]["gridPos"]["h"])
