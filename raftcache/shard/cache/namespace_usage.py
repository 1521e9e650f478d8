"""Reports how much of each namespace the replicas on a node hold, for quota allocation and for statistics."""

from dataclasses import dataclass
from typing import Final

from raftcache.model.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.messages import EncodedReplicaUsage, NamespaceUsageReport
from raftcache.statemachine.tables.namespace_table import NamespaceTable
from raftcache.statemachine.tables.namespaces import NamespaceTotals, QuotaAllocation, QuotaShare

WANTED_FOR_MS: Final = 10_000
"""How long a shard keeps reporting that it needs more quota after it has refused a write. The client may retry."""


@dataclass(slots=True)
class ReplicaNamespaceUsage:
    """The size and the counters of one namespace at one replica, with the share of the quota that its shard has."""

    share: QuotaShare
    totals: NamespaceTotals
    wanted_bytes: int
    wanted_keys: int


@dataclass(slots=True)
class ReplicaUsageReport:
    """One replica's report of the size, quota and evictions of each of its namespaces."""

    shard: ShardId
    applied_index: int
    allocation: QuotaAllocation
    namespaces: dict[int, ReplicaNamespaceUsage]
    """The usage of each namespace, by namespace number."""


def node_usage(env: Env, registry: ReplicaRegistry, leaders_only: bool) -> NamespaceUsageReport:
    """Serves `NAMESPACE_USAGE`: returns each namespace's usage at those of this node's replicas that own slots."""
    now_ns, replicas = env.clock.monotonic_ns(), []
    for replica in registry.replicas.values():
        machine = replica.machine
        if (
            machine is not None
            and machine.ranges
            and machine.is_open
            and not replica.stopped
            and (replica.is_leader or not leaders_only)
        ):
            namespaces, now_ms = machine.namespaces, replica.clock.now_ms(now_ns)
            rows = [_counters(namespaces, number, now_ms) for number in namespaces.shares]
            replicas.append(EncodedReplicaUsage(replica.shard, machine.applied_index, namespaces.allocation, rows))
    return NamespaceUsageReport(replicas, env.activity.lookups())


def _counters(namespaces: NamespaceTable, number: int, now_ms: int) -> tuple[NamespaceTotals, int, int]:
    """Returns the namespace's totals, and the bytes and keys of quota that a recent write lacked, or 0."""
    totals, demand = namespaces.totals(number), namespaces.demand[number]
    if now_ms - demand.wanted_ms < WANTED_FOR_MS:
        return totals, demand.wanted_bytes, demand.wanted_keys
    return totals, 0, 0


def read_reports(usage: NamespaceUsageReport) -> list[ReplicaUsageReport]:
    """Decodes a node's response into one report per replica. Raises: `ValueError` if a report is malformed."""
    reports = []
    for replica in usage.replicas:
        allocation = replica.allocation
        pairs = zip(allocation.shares, replica.counters, strict=True)
        namespaces = {share.namespace.number: ReplicaNamespaceUsage(share, *row) for share, row in pairs}
        reports.append(ReplicaUsageReport(replica.shard, replica.applied_index, allocation, namespaces))
    return reports


def newest_by_shard(reports: list[ReplicaUsageReport]) -> dict[ShardId, ReplicaUsageReport]:
    """Returns, for each shard, the report of the replica with the highest applied index."""
    return {report.shard: report for report in sorted(reports, key=lambda report: report.applied_index)}
