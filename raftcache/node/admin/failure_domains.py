"""Finds what `raftcache status` reports about failure domains: missing labels, shards that depend on one zone, rack or
host, and too few hosts or zones for the replica count.
"""

from collections.abc import Iterator

from raftcache.catalog.changes.job_submit import replica_count_job
from raftcache.catalog.changes.replica_count import shards_to_resize
from raftcache.catalog.jobs import format_nodes
from raftcache.catalog.metadata import ClusterMetadata, format_shards
from raftcache.catalog.placement import Locality, count_hosts, missing_label
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.admin.findings import Finding


def label_findings(metadata: ClusterMetadata) -> Iterator[Finding]:
    """Yields a notice if only some nodes have a zone or rack label, which keeps replicas from being spread."""
    label, lacking = missing_label(metadata.remaining_localities())
    if lacking:
        text = (
            f"the label {label} is missing on {format_nodes(lacking, metadata.short_name)}: replicas are not "
            f"rebalanced across {label}s until all nodes have this label"
        )
        yield Finding("labels_missing", text)


def spread_findings(metadata: ClusterMetadata, hosts: dict[NodeId, str]) -> Iterator[Finding]:
    """Yields a notice for each zone, rack or host whose failure would leave a shard without a quorum. `hosts` is the
    result of `find_hosts`.

    Shards with one voter are ignored, and so is a cluster's only zone, rack or host. A shard is reported only at the
    widest level that endangers it.
    """
    exposed: dict[str, list[ShardId]] = {}
    localities = metadata.localities()
    levels = [
        {node: f"zone {locality.zone}" for node, locality in localities.items() if locality.zone},
        {node: _rack_name(locality) for node, locality in localities.items() if locality.rack},
        hosts,
    ]
    levels = [domains for domains in levels if len(set(domains.values())) > 1]
    for shard in metadata.shards.values():
        voters = shard.voter_nodes()
        for domains in levels:
            used = [domains[node] for node in voters if node in domains]
            # The failure of a domain with one voter is that of a node, which the failure tolerance describes.
            fatal = [name for name in dict.fromkeys(used) if used.count(name) >= max(2, len(voters) / 2)]
            for name in fatal:
                exposed.setdefault(name, []).append(shard.shard)
            if fatal:
                break
    for name, shards in sorted(exposed.items()):
        text = f"a failure of {name} would stop {format_shards(shards)}: it holds at least half of their voters"
        yield Finding("spread_lost", text)


def replica_count_findings(metadata: ClusterMetadata) -> Iterator[Finding]:
    """Yields notices if hosts or zones are too few for the replica count, or no job adds the missing replicas."""
    if shortage := domain_shortage(metadata):
        yield shortage
    if replica_count_job(metadata) is None and (short := shards_to_resize(metadata, shrink=False)):
        why = "too few nodes are up, active and have free space"
        if not metadata.settings.jobs_moves_max:
            why = "jobs.moves-max is 0"
        elif not metadata.settings.heal:
            why = f"healing is off; `raftcache cluster set replicas {metadata.settings.replicas}` adds them"
        yield Finding("under_replicated", f"replicas are missing in {format_shards(list(short))}: {why}")


def domain_shortage(metadata: ClusterMetadata) -> Finding | None:
    """Returns the notice that the cluster has too few hosts or zones for its replica count, or None if it has enough."""
    count, hosts = metadata.settings.replicas, count_hosts(metadata.remaining_localities())
    if hosts < count:
        return Finding("too_few_hosts", f"{count} replicas need {count} hosts, and the cluster has {hosts}")
    if metadata.voters_per_shard() < count:
        text = (
            f"{count} replicas need more hosts in the smaller zones or racks: otherwise one zone or rack would hold "
            f"{count // 2 + 1} replicas of a shard, and its failure would stop the shard"
        )
        return Finding("too_few_zones", text)
    return None


def _rack_name(locality: Locality) -> str:
    """Names a rack together with its zone, because racks in different zones may have the same label."""
    return f"rack {locality.rack} in zone {locality.zone}" if locality.zone else f"rack {locality.rack}"
