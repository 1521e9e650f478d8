"""Finds what `raftcache status` reports about failure domains: missing labels, and shards that depend on one zone, rack
or host.
"""

from collections.abc import Iterator

from raftcache.catalog.jobs import format_nodes
from raftcache.catalog.metadata import ClusterMetadata, NodeState, format_shards
from raftcache.catalog.placement import Locality, missing_label
from raftcache.ids import NodeId, ShardId
from raftcache.node.admin.findings import Finding


def remaining_localities(metadata: ClusterMetadata) -> dict[NodeId, Locality]:
    """Returns the zone, rack and host labels of each node that is not being removed from the cluster."""
    return {node: listed.locality for node, listed in metadata.nodes.items() if listed.state is not NodeState.LEAVING}


def label_findings(metadata: ClusterMetadata) -> Iterator[Finding]:
    """Yields a notice for `raftcache status` if only some nodes have a zone or a rack label, because replicas are then
    not spread over zones or racks.
    """
    label, lacking = missing_label(remaining_localities(metadata))
    if lacking:
        text = (
            f"the label {label} is missing on {format_nodes(lacking, metadata.short_name)}: "
            f"no replica is moved for a better spread over {label}s until all nodes have it"
        )
        yield Finding("labels_missing", text)


def spread_findings(metadata: ClusterMetadata) -> Iterator[Finding]:
    """Yields a notice for `raftcache status` for each zone, rack or host whose failure would cost a shard with several
    voters its quorum.

    Zones are not checked if the cluster has only one, and likewise racks and hosts. A shard is named only for its
    widest such domain.
    """
    exposed: dict[str, list[ShardId]] = {}
    localities = {node: listed.locality for node, listed in metadata.nodes.items()}
    levels = [
        {node: f"zone {locality.zone}" for node, locality in localities.items() if locality.zone},
        {node: _rack_name(locality) for node, locality in localities.items() if locality.rack},
        {node: f"host {listed.host_key}" for node, listed in metadata.nodes.items()},
    ]
    levels = [domains for domains in levels if len(set(domains.values())) > 1]
    for shard in metadata.shards.values():
        voters = [placed.node for placed in shard.voters()]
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


def _rack_name(locality: Locality) -> str:
    """Returns the name of a node's rack for messages, such as `rack r1 in zone a`. The zone is included because racks
    in different zones may have the same label.
    """
    return f"rack {locality.rack} in zone {locality.zone}" if locality.zone else f"rack {locality.rack}"
