"""What `raftcache node join` changes in the cluster metadata, and what it tells the operator. The functions are
pure.
"""

from raftcache.catalog.changes.node_replacement import is_automatic_successor, replace_node, replacements_by
from raftcache.catalog.changes.replica_count import shards_to_resize
from raftcache.catalog.jobs import OPERATOR, JobOrigin
from raftcache.catalog.metadata import RENAME_ADVICE, ClusterMetadata, NodeMetadata, NodeState, with_node
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.catalog.placement import missing_label, shards_to_cover
from raftcache.catalog.settings import SETTINGS
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import CATALOG_SHARD


def with_joined(
    metadata: ClusterMetadata, *, nodes: list[NodeIdentity], realm: str, now_ms: int, origin: JobOrigin = OPERATOR
) -> ClusterMetadata:
    """Returns the cluster metadata with `nodes` added, or with their entries updated if they are members.

    A new node with a member's name and address replaces that member at once, without waiting for the automatic
    replacement.

    Raises: `PreconditionFailed` if a node belongs to another cluster, or has the name of a member at another address.
    """
    for found in nodes:
        found.check_can_join(metadata)
        entry = found.entry
        namesake = next((listed for listed in metadata.nodes.values() if listed.name == entry.name), None)
        if namesake is None or entry.node in metadata.nodes:
            metadata = with_node(metadata, entry)
        elif is_automatic_successor(metadata, namesake, found, realm):
            metadata = replace_node(metadata, old=namesake.node, new=found, origin=origin, now_ms=now_ms)
        else:
            raise PreconditionFailed(
                f"the cluster already has a node named {entry.name}, at {namesake.peer_address}. If that node is "
                f"lost, run `raftcache node replace {entry.name} {found.address}`; otherwise {RENAME_ADVICE}"
            )
    return metadata


def describe_join(found: NodeIdentity, *, before: ClusterMetadata, after: ClusterMetadata) -> str:
    """Returns one line on what the join did with the node, and on whether it will get replicas."""
    listed, old = after.nodes[found.entry.node], before.nodes.get(found.entry.node)
    # A node that is listed and has no cluster was not reached by an earlier join.
    if old is None or found.cluster is None:
        outcome = "has joined" if found.cluster is None else "has joined again"
    else:
        outcome = "is already a member" + ("" if old == listed else ", and its addresses and labels are up to date now")
    return f"node {after.display_name(listed.node)} at {listed.peer_address} {outcome}; {_describe_replicas(found, listed, after)}"


def _describe_replicas(found: NodeIdentity, listed: NodeMetadata, metadata: ClusterMetadata) -> str:
    """Returns a phrase that says how many replicas the joined node holds, when it gets some, or why it gets none."""
    if listed.state is not NodeState.ACTIVE:
        return f"it is still {listed.state.value} and gets no replicas"
    for job, _ in replacements_by(metadata, [found]):
        if job.is_active:
            return f"it is being filled by job {job.id} ({job.what})"
    if held := metadata.shards_on((listed.node,)):
        return f"it holds {len(held)} replicas"
    for other in metadata.nodes.values():
        if other.node != listed.node and other.peer_address == listed.peer_address:
            return f"member {other.name} had this address: `raftcache node replace {other.name} {found.address}` moves its replicas here"
    if metadata.settings.heal and shards_to_resize(metadata, shrink=False):
        return f"the shards now grow to {metadata.voters_per_shard()} replicas: `raftcache status` shows the progress"
    if obstacle := _balance_obstacle(found, listed, metadata):
        return f"the balancer will not move replicas to it, because {obstacle}"
    wait = SETTINGS["balance.after"].format(metadata.settings.balance_after_ms)
    needed = shards_to_cover(nodes=len(metadata.remaining_localities()), voters=metadata.voters_per_shard())
    if metadata.settings.split and metadata.settings.balance_leaders and len(metadata.owners()) < needed:
        return f"it holds no replicas yet, and a shard will be split for it after {wait}, unless one Redis database or slot has most of the data"
    return f"it holds no replicas yet, and the balancer will start moving replicas to it after {wait}"


def _balance_obstacle(found: NodeIdentity, listed: NodeMetadata, metadata: ClusterMetadata) -> str:
    """Returns the reason why balancing will move no replicas to this empty node, or "" if none is known."""
    if not metadata.settings.balance:
        return "balancing is off: run `raftcache cluster set balance on`"
    if not metadata.settings.jobs_moves_max:
        return "jobs.moves-max is 0"
    if not found.free_bytes:
        return "its disk is full (storage.disk_free_bytes_min)"
    localities = metadata.remaining_localities()
    label, lacking = missing_label(localities)
    if (
        listed.node in lacking
        and len({(localities[node].zone, localities[node].rack) for node in localities if node not in lacking}) > 1
    ):
        return f"other nodes have a {label} and it has none: `raftcache node label {listed.name} --{label} {label.upper()}`"
    held = metadata.replica_counts()
    data = [shard for shard in metadata.shards.values() if shard.shard != CATALOG_SHARD]
    if not any(held[placed.node] > 1 for shard in data for placed in shard.replicas):
        return "no node has more than one replica; it serves as a spare for healing"
    return ""
