"""Finds out which nodes really share a machine, and how many failures of machines the cluster survives.

Placement goes by the `host` label alone, so that three nodes on a laptop get three replicas. What `raftcache status`
promises must not rest on labels that are missing or wrong.
"""

from collections import Counter
from collections.abc import Mapping
from itertools import accumulate

from raftcache.catalog.jobs import format_nodes
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.model.ids import NodeId
from raftcache.net.addresses import is_loopback
from raftcache.node.admin.model import ShardInfo
from raftcache.node.status import NodeStatus


def find_hosts(metadata: ClusterMetadata, statuses: Mapping[NodeId, NodeStatus]) -> dict[NodeId, str]:
    """Returns a phrase that names the machine of each node, such as `host db4`.

    Nodes share a machine if they have the same `host` label or run on the same kernel. A node that has not reported its
    kernel is judged by its peer address instead, unless it has a label and the address is not a loopback address.
    """
    kernels = {node: status.findings.kernel for node, status in statuses.items() if status.findings.kernel}
    addresses = {node: listed.peer_address.rpartition(":")[0].strip("[]") for node, listed in metadata.nodes.items()}
    addresses = {node: "localhost" if is_loopback(address) else address for node, address in addresses.items()}
    telling = {
        address
        for node, address in addresses.items()
        if node not in kernels and (address == "localhost" or not metadata.nodes[node].host)
    }
    groups = {node: [node] for node in metadata.nodes}
    first_with: dict[tuple[str, str], NodeId] = {}
    for node, listed in metadata.nodes.items():
        address = addresses[node] if addresses[node] in telling else ""
        for sign in (("label", listed.host), ("kernel", kernels.get(node, "")), ("address", address)):
            if sign[1] and (group := groups[first_with.setdefault(sign, node)]) is not groups[node]:
                group += groups[node]
                groups.update(dict.fromkeys(groups[node], group))
    names = {group[0]: _host_name(metadata, group) for node, group in groups.items() if node == group[0]}
    return {node: names[group[0]] for node, group in groups.items()}


def _host_name(metadata: ClusterMetadata, nodes: list[NodeId]) -> str:
    labels = {metadata.nodes[node].host for node in nodes}
    if len(labels) == 1 and (label := labels.pop()):
        return f"host {label}"
    return f"the host of {format_nodes(tuple(sorted(nodes)), metadata.short_name)}"


def host_tolerance(shard: ShardInfo, hosts: Mapping[NodeId, str]) -> int:
    """Returns how many machines may fail, whichever they are, before the shard stops, or a negative number if it has."""
    voters = Counter(hosts.get(each.node) for each in shard.replicas if each.votes and each.replicates)
    losses = accumulate(sorted(voters.values(), reverse=True))
    return min(shard.failure_tolerance, sum(lost <= shard.failure_tolerance for lost in losses))
