"""The alerts: the source of alerts.yaml, and of their table in the documents. tests/deploy/test_monitoring.py fires each of them.

Rules of this file:
- `critical` means that requests fail or data is at risk; what the cluster rides out is a `warning`;
- no alert needs a `shard` label: nodes with many shards export none;
- only the server's own errors count as failures. Cancelled calls, quotas and bad input are the clients' business.
"""

import textwrap
from dataclasses import dataclass

from raftcache.telemetry import names
from raftcache.telemetry.names import Metric


@dataclass(frozen=True, slots=True)
class Alert:
    """A Prometheus alert that fires when the PromQL `condition` has held for `minutes`. `page` names the runbook in
    docs/how-to.
    """

    name: str
    summary: str
    page: str
    condition: str
    minutes: int
    severity: str = "warning"


def _events(*events: str) -> str:
    assert set(events) <= set(names.EVENTS), events
    return f'{names.EVENTS_TOTAL.name}{{event=~"{"|".join(events)}"}}'


def _in_the_last_hour(*events: str) -> str:
    """Returns a PromQL condition that holds if a node has logged one of these events in the last hour."""
    # An increase misses what a node found before its first scrape.
    counter, young = _events(*events), "time() - process_start_time_seconds < 3600"
    return f"sum without (event) (increase({counter}[1h]) > 0 or ({counter} > 0 and ignoring (event) {young}))"


def _p99(metric: Metric) -> str:
    return f"histogram_quantile(0.99, rate({metric.name}_bucket[5m]))"


def _calls(codes: str) -> str:
    return f'sum without (method, code) (rate({names.RPC_HANDLED.name}{{code=~"{codes}"}}[5m]))'


ALERTS = (
    Alert(
        "NoLeader",
        "One or more shards have no leader and cannot serve requests.",
        "troubleshooting/quorum-lost.md",
        f"{names.NODE_LEADERLESS.name} > {names.NODE_STOPPED.name} or sum without (kind) ({names.SHARDS_WITHOUT_QUORUM.name}) > 0",
        minutes=1,
        severity="critical",
    ),
    Alert(
        "RequestsFail",
        "More than 5% of the requests to the node are failing with server errors.",
        "troubleshooting/troubleshooting.md",
        f"{_calls('UNAVAILABLE|UNKNOWN|INTERNAL|DATA_LOSS')} > 0.05 * {_calls('.+')}",
        minutes=6,
        severity="critical",
    ),
    Alert(
        "DiskFull",
        "The node is rejecting writes because its disk is full.",
        "troubleshooting/disk-full.md",
        f"{names.NODE_DISK_FULL.name} > 0",
        minutes=1,
        severity="critical",
    ),
    Alert(
        "MemoryFull",
        "The node is rejecting writes because it is close to its memory limit.",
        "troubleshooting/troubleshooting.md#memory-is-full",
        f"{names.NODE_MEMORY_FULL.name} > 0",
        minutes=1,
        severity="critical",
    ),
    Alert(
        "ShardFull",
        "A shard is rejecting writes because it is close to its size limit.",
        "troubleshooting/troubleshooting.md#a-shard-is-full",
        f"{names.NODE_FULL.name} > 0",
        minutes=1,
        severity="critical",
    ),
    Alert(
        "ReplicaBroken",
        "A replica has stopped, or has not recovered the log entries that it lost to corruption.",
        "troubleshooting/corruption.md",
        f"{names.NODE_STOPPED.name} + {names.NODE_LOG_INCOMPLETE.name} > 0",
        minutes=5,
        severity="critical",
    ),
    Alert(
        "ReplicaWithoutState",
        "A replica is still verifying its database or waiting for a snapshot to replace it.",
        "troubleshooting/corruption.md#a-replica-has-no-usable-database",
        f"{names.NODE_VERIFYING.name} + {names.NODE_STATE_LOST.name} > 0",
        minutes=30,
    ),
    Alert(
        "NodeDown",
        "Prometheus cannot reach the node.",
        "operations/membership.md#a-node-is-lost",
        'up{job=~".*raftcache.*"} == 0',
        minutes=3,
    ),
    Alert(
        "PeerUnreachable",
        "The node cannot deliver its messages to another node.",
        "operations/membership.md#a-node-is-lost",
        f"count without (peer) ({names.PEER_CONNECTED.name} == 0 and rate({names.PEER_SEND_FAILURES.name}[5m]) > 0)",
        minutes=6,
    ),
    Alert(
        "UnderReplicated",
        "One or more shards have fewer reachable, up-to-date replicas than configured.",
        "operations/membership.md#shards-have-too-few-replicas",
        f"max by (job) ({names.SHARDS_UNDER_REPLICATED.name}) > 0",
        # Healing begins after ten minutes by default.
        minutes=15,
    ),
    Alert(
        "DiskShort",
        "The node is running out of the disk space that it needs to split or compact a shard.",
        "troubleshooting/disk-full.md#disk-space-is-running-low",
        f"{names.NODE_DISK_LACKING.name} > 0",
        # A split or a snapshot takes that room for a while.
        minutes=30,
    ),
    Alert(
        "DiskFillsUp",
        "The disk will be full within four hours if usage keeps growing as in the last hour.",
        "troubleshooting/disk-full.md",
        f"predict_linear({names.NODE_DISK_FREE.name}[1h], 4 * 3600) < 0",
        minutes=30,
    ),
    Alert(
        "DiskSlow",
        "The disk is slow: the 99th percentile of fsync latency is above 100 ms.",
        "troubleshooting/slow-requests.md#a-disk-is-slow",
        f"{_p99(names.WAL_FSYNC_SECONDS)} > 0.1",
        minutes=10,
    ),
    Alert(
        "LoopLags",
        "The node is short of CPU time: the 99th percentile of event loop lag is above 50 ms.",
        "troubleshooting/slow-requests.md#a-shard-is-hot",
        f"{_p99(names.LOOP_LAG)} > 0.05",
        minutes=10,
    ),
    Alert(
        "Overloaded",
        "The node is rejecting requests because too many are already in progress.",
        "troubleshooting/troubleshooting.md#a-node-is-overloaded",
        f"rate({names.RPC_REFUSED.name}[5m]) > 0",
        minutes=10,
    ),
    Alert(
        "LeadersFlap",
        "The shards on the node are changing leaders unusually often.",
        "troubleshooting/slow-requests.md#a-disk-is-slow",
        # The 1 stands for the catalog.
        f"sum without (event) (increase({_events('leader_changed')}[10m])) > 6 * (1 + sum without (role) ({names.NODE_REPLICAS.name}))",
        minutes=20,
    ),
    Alert(
        "DamageFound",
        "The node has found corrupted data or inconsistent replicas in the last hour.",
        "troubleshooting/corruption.md",
        _in_the_last_hour("damage_found", "log_damaged", "replicas_differ"),
        minutes=0,
    ),
    Alert(
        "CertificateExpires",
        "A TLS certificate will expire within 14 days.",
        "operations/tls.md#renew-certificates",
        f"min without (port) ({names.CERTIFICATE_EXPIRY.name}) - time() < 14 * 86400",
        minutes=5,
    ),
    Alert(
        "BackupOverdue",
        "No backup has succeeded within the time that the backup schedule allows.",
        "operations/backup.md#when-a-backup-is-overdue",
        f"(max by (job) ({names.BACKUP_DEADLINE.name}) > 0) < time()",
        minutes=5,
    ),
    Alert(
        "BackupUnconfigured",
        "No backup scheduler has ever connected. If this is intended, run: raftcache backup expect never",
        "operations/backup.md#when-a-backup-is-overdue",
        f"min by (job) ({names.BACKUP_UNCONFIGURED.name}) > 0",
        minutes=45,
    ),
    Alert(
        "BackupsUndeleted",
        "Old backups cannot be deleted, so the backup storage will eventually fill up.",
        "operations/backup.md#which-backups-are-kept",
        f"max by (job) ({names.BACKUPS_UNDELETED.name}) > 0",
        minutes=5,
    ),
    Alert(
        "ChangeStuck",
        "A job, such as a replica move or a shard split, is not making progress.",
        "operations/membership.md#a-change-is-stuck",
        f"max by (job) ({names.JOBS_STALLED.name}) > 0",
        minutes=5,
    ),
)


def rules() -> str:
    """Returns the text of Prometheus' rule file with all alerts."""
    head = (
        "---\n# Generated by `make docs` from alerts.py. For instructions, see docs/how-to/operations/monitoring.md.\n"
    )
    return head + "groups:\n  - name: raftcache\n    rules:\n" + "".join(map(_rule, ALERTS))


def _rule(alert: Alert) -> str:
    condition = "\n          ".join(textwrap.wrap(alert.condition, 110))
    topic = alert.page.partition(".md")[0].rpartition("/")[2]
    return f"""\
      - alert: Raftcache{alert.name}
        expr: >-
          {condition}
        for: {alert.minutes}m
        labels:
          severity: {alert.severity}
        annotations:
          summary: "{alert.summary}"
          description: "Run `raftcache help {topic}` for instructions."
          runbook_path: docs/how-to/{alert.page.replace(".md", ".html")}
"""
