"""`raftcache node join`: what it changes in the directory, and what it tells the operator. Both functions are pure."""

from collections import Counter

from raftcache.catalog.jobs import OPERATOR, OpState
from raftcache.catalog.metadata import NAME_IT, Directory, DirectoryNode, NodeState, with_node
from raftcache.catalog.node_identity import Identified
from raftcache.catalog.placement import unlabelled
from raftcache.catalog.settings import SETTINGS
from raftcache.controller.node_replacement import replacements_by, takes_the_place, with_successor
from raftcache.errors import PreconditionFailed
from raftcache.ids import CATALOG_SHARD
from raftcache.node.admin.failure_domains import staying_sites


def with_joined(directory: Directory, *, nodes: list[Identified], realm: str, now_ms: int) -> Directory:
    """Returns the cluster metadata with `nodes` added, or with their entries updated if they are members.

    A new node with a member's name and address replaces that member, as it would a moment later without this call.

    Raises: `PreconditionFailed` if a node belongs to another cluster, or has the name of a member at another address.
    """
    for found in nodes:
        found.check_fits(directory)
        entry = found.entry
        namesake = next((listed for listed in directory.nodes.values() if listed.name == entry.name), None)
        if namesake is None or entry.node in directory.nodes:
            directory = with_node(directory, entry)
        elif takes_the_place(directory, namesake, found, realm):
            directory = with_successor(directory, old=namesake.node, new=found, origin=OPERATOR, now_ms=now_ms)
        else:
            raise PreconditionFailed(
                f"the cluster has a node named {entry.name} already, at {namesake.peer_address}. If that one is lost, run "
                f"`raftcache node replace {entry.name} {found.address}`; else {NAME_IT}"
            )
    return directory


def describe_join(found: Identified, *, before: Directory, after: Directory) -> str:
    """Returns one line on what the join did with the node, and on whether it will get replicas."""
    listed, old = after.nodes[found.entry.node], before.nodes.get(found.entry.node)
    # A node that is listed and has no cluster was not reached by an earlier join.
    if old is None or found.cluster is None:
        outcome = "has joined" if found.cluster is None else "has joined again"
    else:
        outcome = "is a member already" + ("" if old == listed else ", and its addresses and labels are up to date now")
    return f"node {after.name_of(listed.node)} at {listed.peer_address} {outcome}; {_prospects(found, listed, after)}"


def _prospects(found: Identified, listed: DirectoryNode, directory: Directory) -> str:
    """Returns a phrase for the operator that says which replicas the joined node holds, when it will get some, or why
    it will get none.
    """
    if listed.state is not NodeState.ACTIVE:
        return f"it is still {listed.state.value} and gets no replicas"
    for op, _ in replacements_by(directory, [found]):
        if op.state in (OpState.QUEUED, OpState.RUNNING):
            return f"it is being filled by op {op.id} ({op.what})"
    if held := directory.shards_on((listed.node,)):
        return f"it holds {len(held)} replicas"
    for other in directory.nodes.values():
        if other.node != listed.node and other.peer_address == listed.peer_address:
            return f"member {other.name} had this address: `raftcache node replace {other.name} {found.address}` moves its replicas here"
    if obstacle := _obstacle(found, listed, directory):
        return f"balance gives it no replicas, because {obstacle}"
    wait = SETTINGS["balance.after"].text(directory.settings.balance_after_ms)
    return f"it holds no replicas yet, and balance begins to move its share to it after {wait} (balance.after)"


def _obstacle(found: Identified, listed: DirectoryNode, directory: Directory) -> str:
    """Returns the reason why balancing will move no replicas to this empty node, or "" if none is known."""
    if not directory.settings.balance:
        return "it is off: `raftcache cluster set balance on`"
    if not directory.settings.ops_moves_max:
        return "ops.moves-max is 0"
    if not found.free_bytes:
        return "its disk is full (storage.disk_free_bytes_min)"
    sites = staying_sites(directory)
    label, lacking = unlabelled(sites)
    if (
        listed.node in lacking
        and len({(sites[node].zone, sites[node].rack) for node in sites if node not in lacking}) > 1
    ):
        return f"other nodes have a {label} and it has none: `raftcache node label {listed.name} --{label} {label.upper()}`"
    held = Counter([placed.node for shard in directory.shards.values() for placed in shard.replicas])
    data = [shard for shard in directory.shards.values() if shard.shard != CATALOG_SHARD]
    if not any(held[placed.node] > 1 for shard in data for placed in shard.replicas):
        return "no node has more than one; it is a spare for healing"
    return ""
