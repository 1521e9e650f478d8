"""The alerts fire when they should and only then, by Prometheus' own tool; the dashboard shows every metric."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from deploy.monitoring.alerts import ALERTS
from raftcache.telemetry.names import METRICS, MetricKind
from tests.framework.processes.programs import program

MONITORING = Path(__file__).parents[2] / "deploy" / "monitoring"
NODE = {"job": "raftcache", "instance": "n1"}

Series = dict[str, str]
"""Values by the minute, in promtool's notation, by `name label=value ...`. A leading `_` stands for `raftcache_`."""


def durations(name: str, *, slow_percent: int) -> Series:
    counts = {"0.016": 100 - slow_percent, "0.128": 100 - slow_percent, "0.256": 100, "+Inf": 100}
    return {f"{name}_bucket le={bound}": f"0+{count}x60" for bound, count in counts.items()}


ORDINARY: Series = {
    "up": "1x20 0 0 1x40",
    "process_start_time_seconds": "-86400x60",
    "_node_shards_without_leader": "0x20 3 0x40",
    "_cluster_shards_without_quorum": "0x20 3 0x40",
    "_cluster_shards_under_replicated": "0x20 8x12 0x28",
    "_node_replicas_stopped": "0x60",
    "_node_replicas_log_incomplete": "0x20 1 1 0x40",
    "_node_replicas_verifying": "0x20 8x5 0x35",
    "_node_replicas_state_lost": "0x20 1x10 0x30",
    "_node_replicas_full": "0x60",
    "_node_replicas role=follower": "1000x60",
    "_node_disk_free_bytes": "100000-10x60",
    "_rpc_handled_total method=Get code=OK": "0+100x60",
    "_rpc_handled_total method=Get code=CANCELLED": "0+100x60",
    "_rpc_handled_total method=Put code=RESOURCE_EXHAUSTED": "0+100x60",
    "_rpc_handled_total method=Put code=UNAVAILABLE": "0x20 500x40",
    "_rpc_overloaded_total": "0x20 500x40",
    "_node_disk_full": "0x20 1 0x40",
    "_node_memory_full": "0x20 1 0x40",
    "_events_total event=leader_changed": "0x20 8000x40",
    "_events_total event=log_damaged": "1x60",
    "_peer_connected peer=7": "1x20 0x40",
    "_peer_send_failures_total peer=7": "0x20 9x40",
    "_certificate_expiry_timestamp_seconds port=peer": f"{15 * 86400}x60",
    "_backup_deadline_timestamp_seconds": "0x20 3000x20 6000x20",
    "_jobs_stalled": "0x20 1 1 0x40",
    **durations("_wal_fsync_duration_seconds", slow_percent=0),
    **durations("_eventloop_lag_seconds", slow_percent=0),
}
"""An hour that must wake nobody: a restart, a burst, a removed peer, clients' own errors, and yesterday's troubles."""

TROUBLES: list[tuple[str, Series]] = [
    ("NoLeader", {"_node_shards_without_leader": "0x57 1x2"}),
    ("NoLeader", {"_cluster_shards_without_quorum": "0x57 1x2"}),
    ("RequestsFail", {"_rpc_handled_total method=Put code=UNAVAILABLE": "0+20x60"}),
    ("DiskFull", {"_node_disk_full": "0x10 1x50"}),
    ("MemoryFull", {"_node_memory_full": "0x10 1x50"}),
    ("ShardFull", {"_node_replicas_full": "1x60"}),
    ("ReplicaBroken", {"_node_replicas_stopped": "1x60", "_node_shards_without_leader": "1x60"}),
    ("ReplicaBroken", {"_node_replicas_log_incomplete": "1x60"}),
    ("ReplicaWithoutState", {"_node_replicas_verifying": "1x60"}),
    ("ReplicaWithoutState", {"_node_replicas_state_lost": "1x60"}),
    ("NodeDown", {"up": "1x55 0x5"}),
    ("PeerUnreachable", {"_peer_send_failures_total peer=7": "0+9x60"}),
    ("UnderReplicated", {"_cluster_shards_under_replicated": "2x60"}),
    ("DiskFillsUp", {"_node_disk_free_bytes": "100000-500x60"}),
    ("DiskSlow", durations("_wal_fsync_duration_seconds", slow_percent=2)),
    ("LoopLags", durations("_eventloop_lag_seconds", slow_percent=2)),
    ("Overloaded", {"_rpc_overloaded_total": "0+1x60"}),
    ("LeadersFlap", {"_events_total event=leader_changed": "0+1000x60"}),
    ("DamageFound", {"_events_total event=replicas_differ": "0x30 1x30"}),
    ("DamageFound", {"_events_total event=log_damaged": "_x30 1x30", "process_start_time_seconds": "_x30 1800x30"}),
    ("CertificateExpires", {"_certificate_expiry_timestamp_seconds port=client": f"{13 * 86400}x60"}),
    ("BackupOverdue", {"_backup_deadline_timestamp_seconds": "3000x60"}),
    ("ChangeStuck", {"_jobs_stalled": "1x60"}),
]


def inputs(series: Series) -> list[dict[str, str]]:
    found = []
    for text, values in series.items():
        name, *pairs = re.sub("^_", "raftcache_", text).split()
        labels = ",".join(f'{key}="{value}"' for key, value in [*NODE.items(), *(each.split("=") for each in pairs)])
        found.append({"series": f"{name}{{{labels}}}", "values": values})
    return found


def case(series: Series, query: str, *expected: str) -> dict[str, object]:
    """After an hour of `series`, the query finds exactly the expected label sets."""
    samples = [{"labels": labels, "value": 1} for labels in expected]
    check = {"expr": query, "eval_time": "1h", "exp_samples": samples}
    return {"interval": "1m", "input_series": inputs(series), "promql_expr_test": [check]}


def fired(series: Series, *alerts: str) -> dict[str, object]:
    query = 'count by (alertname, job) (count_over_time(ALERTS{alertstate="firing"}[2h]))'
    return case(series, query, *(f'{{alertname="Raftcache{name}",job="raftcache"}}' for name in alerts))


def complaints(directory: Path, cases: list[dict[str, object]]) -> str:
    path = directory / "cases.yaml"
    path.write_text(yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": cases}))
    done = subprocess.run([program("promtool"), "test", "rules", path], capture_output=True, text=True, check=False)
    return f"failed: {done.stdout}{done.stderr}" if done.returncode else ""


def queries() -> list[str]:
    top = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    return [panel["targets"][0]["expr"] for each in top for panel in each.get("panels", [each])]


def test_every_alert_has_a_trouble_that_fires_it() -> None:
    """Every alert has a test case that fires it."""
    assert {alert.name for alert in ALERTS} == {name for name, _ in TROUBLES}


def test_the_dashboard_shows_every_metric_and_no_other() -> None:
    """The dashboard uses every metric and no other, and shows histograms by their buckets."""
    expected = {each.name + "_bucket" * bool(each.buckets) for each in METRICS}
    assert expected == set(re.findall(r"raftcache_\w+", " ".join(queries())))


@pytest.mark.long
def test_each_trouble_fires_its_alert_and_no_other(tmp_path: Path) -> None:
    """Each trouble fires exactly its own alert, and an ordinary hour fires none."""
    cases = [fired(ORDINARY), *(fired(ORDINARY | series, name) for name, series in TROUBLES)]
    assert "" == complaints(tmp_path, cases)


@pytest.mark.long
def test_a_false_alarm_is_noticed(tmp_path: Path) -> None:
    """This is the canary for the alert tests: an alert that fires unexpectedly is detected."""
    assert "RaftcacheNodeDown" in complaints(tmp_path, [fired({"up": "0x10 1x50"})])


@pytest.mark.long
def test_every_panel_finds_data(tmp_path: Path) -> None:
    """Each query of the dashboard is valid PromQL, and returns a number from series as the table describes them."""
    series: Series = {}
    for metric in METRICS:
        histogram = metric.kind is MetricKind.HISTOGRAM
        plain = durations(metric.name, slow_percent=2) if histogram else {metric.name: "9000+1x60"}
        series |= {name + "".join(f" {label}=x" for label in metric.labels): values for name, values in plain.items()}
    empty = " or ".join(
        f'label_replace(absent(({each}) > 0), "panel", "{at}", "", "")' for at, each in enumerate(queries())
    )
    empty = empty.replace("$job", "raftcache").replace("$instance", ".*").replace("$__rate_interval", "5m")
    assert "" == complaints(tmp_path, [case(series, empty)])
