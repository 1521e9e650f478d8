"""The alerts fire when they should and only then, by Prometheus' own tool; the dashboard's numbers are right."""

import http.client
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

import pytest
import redis
import yaml

import raftcache
from deploy.monitoring.alerts import ALERTS
from raftcache.telemetry.names import METRICS, MetricKind
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port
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
    "_cluster_shards_without_quorum kind=data": "0x20 3 0x40",
    "_cluster_shards_under_replicated": "0x20 8x12 0x28",
    "_node_replicas_stopped": "0x60",
    "_node_replicas_log_incomplete": "0x20 1 1 0x40",
    "_node_replicas_verifying": "0x20 8x5 0x35",
    "_node_replicas_state_lost": "0x20 1x10 0x30",
    "_node_replicas_full": "0x60",
    "_node_replicas role=follower": "1000x60",
    "_node_disk_free_bytes": "100000-10x60",
    "_node_disk_lacking_bytes": "0x20 1000x20 0x20",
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
    "_backup_unconfigured": "1x20 0x40",
    "_backup_deadline_timestamp_seconds": "0x20 3000x20 6000x20",
    "_jobs_stalled": "0x20 1 1 0x40",
    **durations("_wal_fsync_duration_seconds", slow_percent=0),
    **durations("_eventloop_lag_seconds", slow_percent=0),
}
"""An hour that must wake nobody: a restart, a burst, a removed peer, clients' own errors, and yesterday's troubles."""

TROUBLES: list[tuple[str, Series]] = [
    ("NoLeader", {"_node_shards_without_leader": "0x57 1x2"}),
    ("NoLeader", {"_cluster_shards_without_quorum kind=catalog": "0x57 1x2"}),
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
    ("DiskShort", {"_node_disk_lacking_bytes": "1000x60"}),
    ("DiskFillsUp", {"_node_disk_free_bytes": "100000-500x60"}),
    ("DiskSlow", durations("_wal_fsync_duration_seconds", slow_percent=2)),
    ("LoopLags", durations("_eventloop_lag_seconds", slow_percent=2)),
    ("Overloaded", {"_rpc_overloaded_total": "0+1x60"}),
    ("LeadersFlap", {"_events_total event=leader_changed": "0+1000x60"}),
    ("DamageFound", {"_events_total event=replicas_differ": "0x30 1x30"}),
    ("DamageFound", {"_events_total event=log_damaged": "_x30 1x30", "process_start_time_seconds": "_x30 1800x30"}),
    ("CertificateExpires", {"_certificate_expiry_timestamp_seconds port=client": f"{13 * 86400}x60"}),
    ("BackupOverdue", {"_backup_deadline_timestamp_seconds": "3000x60"}),
    ("BackupUnconfigured", {"_backup_unconfigured": "1x60"}),
    ("BackupsUndeleted", {"_backups_undeleted": "2x60"}),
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


def queries() -> dict[tuple[str, str], str]:
    """Returns the dashboard's queries by their panel's title and their legend, with its variables filled in."""
    text = (MONITORING / "dashboard.json").read_text().replace("$job", "raftcache").replace("$__rate_interval", "5m")
    top = json.loads(re.sub(r"\$(instance|namespace)", ".*", text))["panels"]
    panels = [panel for each in top for panel in each.get("panels", [each])]
    return {(panel["title"], each["legendFormat"]): each["expr"] for panel in panels for each in panel["targets"]}


def test_every_alert_has_a_trouble_that_fires_it() -> None:
    """Every alert has a test case that fires it."""
    assert {alert.name for alert in ALERTS} == {name for name, _ in TROUBLES}


def test_the_dashboard_uses_only_metrics_that_exist() -> None:
    """It names a histogram by its buckets, and any other metric as it is."""
    existing = {each.name + "_bucket" * bool(each.buckets) for each in METRICS}
    assert set() < set(re.findall(r"raftcache_\w+", " ".join(queries().values()))) <= existing


def test_no_graph_shows_failures_in_green() -> None:
    """Grafana's default palette would."""
    top = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    graphs = [panel for each in top for panel in each.get("panels", [each]) if panel["type"] == "timeseries"]
    failures = [each for each in graphs if re.search("errors|overloaded|quorum|stopped", str(each["targets"]))]
    assert {"red", "orange"} == {each["fieldConfig"]["defaults"]["color"].get("fixedColor") for each in failures}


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
    series: Series = {"process_cpu_seconds_total": "0+1x60"}
    for metric in METRICS:
        histogram = metric.kind is MetricKind.HISTOGRAM
        plain = durations(metric.name, slow_percent=2) if histogram else {metric.name: "9000+1x60"}
        series |= {name + "".join(f" {label}=Get" for label in metric.labels): values for name, values in plain.items()}
    series["raftcache_backup_last_success_timestamp_seconds"] = "600x60"
    empty = " or ".join(
        f'label_replace(absent(({each}) > 0), "panel", "{at}", "", "")' for at, each in enumerate(queries().values())
    )
    assert "" == complaints(tmp_path, [case(series, empty)])


@contextmanager
def prometheus(directory: Path, targets: list[str]) -> Iterator[Callable[[str], list[float]]]:
    """Runs a Prometheus that scrapes `targets`, and yields a function that returns the values of a query."""
    job = {"job_name": "raftcache", "scrape_interval": "2s", "static_configs": [{"targets": targets}]}
    (directory / "prometheus.yaml").write_text(yaml.safe_dump({"scrape_configs": [job]}))
    address, log = f"127.0.0.1:{free_port()}", directory / "prometheus.log"
    options = ["--config.file=prometheus.yaml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]

    def values(query: str) -> list[float]:
        with closing(http.client.HTTPConnection(address)) as connection:
            connection.request("GET", f"/api/v1/query?query={quote(query)}")
            return [float(each["value"][1]) for each in json.load(connection.getresponse())["data"]["result"]]

    with (
        log.open("w") as output,
        subprocess.Popen([program("prometheus"), *options], cwd=directory, stderr=output) as server,
    ):
        try:
            wait_until(lambda: "Server is ready" in log.read_text(), "Prometheus to listen")
            yield values
        finally:
            server.kill()


@pytest.mark.long
def test_the_dashboard_shows_what_a_real_cluster_does(tmp_path: Path) -> None:
    """A real Prometheus finds data for every panel, and the numbers of a known load over both protocols."""
    cluster, port, panels = Cluster(tmp_path, shards=1), free_port(), queries()
    cluster.nodes[1].settings |= {"listen.redis": f"127.0.0.1:{port}", "redis.deadline_ms": 120_000}
    with closing(cluster), prometheus(tmp_path, [node.admin_address for node in cluster.nodes]) as values:
        cluster.start()
        for words in ("namespace create redis-0 --max-keys 4 --max-bytes 1M", f"backup save {tmp_path / 'backups'}"):
            subprocess.run(
                [sys.executable, "-m", "raftcache.cli", *words.split(), "--endpoints", cluster.endpoints], check=True
            )
        wait_until(
            lambda: [0] * 3 == values('raftcache_namespace_hits_total{namespace="redis-0"}'), "the first scrapes"
        )
        with (
            raftcache.Client(cluster.endpoints, namespace="redis-0", timeout=60) as client,
            redis.Redis("127.0.0.1", port, socket_timeout=180) as other,
        ):
            client.put("plain", b"v")
            other.hset("hash", "f", "v")
            assert all([client.get("plain"), other.get("plain"), other.hget("hash", "f"), not client.get("absent")])
            with pytest.raises(redis.ResponseError):
                other.incr("plain")
            with client.pipeline() as pipeline, pytest.raises(raftcache.RaftCacheError):
                pipeline.incr("plain").result()
            # A rate needs a series that grows between two scrapes.
            wait_until(lambda: bool(other.ping() and values(panels["Latency, p99", ""])), "a latency")
        # The cluster has neither TLS nor a backup schedule.
        del panels["Time until certificates expire", "{{port}}"], panels["Backups", "interval"]
        for panel, query in panels.items():
            wait_until(lambda query=query: bool(values(query)), f"data for {panel}")
        for query, expected in (
            (panels["Hit ratio", ""], pytest.approx(0.75, abs=0.03)),
            (panels["Keys", ""], 2),
            (f"sum({panels['Keys', '{{namespace}}']})", 2),
            (panels["Shards", "shards"], 1),
            (f"sum({panels['Leaders', '{{instance}}']})", 1),
            (panels["Quota used", "{{namespace}}, keys"], 0.5),
            ("sum(raftcache_batch_errors_total)", 1),
            ('sum(raftcache_rpc_handled_total{method="Batch"})', 1),
        ):
            wait_until(lambda query=query, expected=expected: [expected] == values(query), f"{query} to be {expected}")
