"""Replaces a node by another one, its successor, which gets all its replicas.

    an operator names a successor ──┐
                                    ├──► a replace job ──► one move per shard ──► the old node leaves the cluster
    the catalog's leader finds one ─┘

Rules of this file:
- the functions are pure, and run inside the catalog's compare-and-swap;
- replicas move by ordinary membership changes, so each shard needs its majority, and a successor inherits no vote;
- the cluster chooses a successor by itself only if that node answers at the member's own address, has the member's name
  and is in the cluster's realm. The member cannot be running at that address, and a clone elsewhere is never contacted.
"""

from dataclasses import replace
from itertools import cycle

from raftcache.catalog.changes.job_submit import cancel_job, find_job, receiver_refusal, submit_job
from raftcache.catalog.jobs import Job, JobOrigin, ReplaceSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, format_shards, with_node
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import NodeId


def replace_host(
    metadata: ClusterMetadata, *, old: list[NodeId], new: list[NodeIdentity], origin: JobOrigin, now_ms: int
) -> ClusterMetadata:
    """Returns the metadata with a replacement job for each `old` node. The successors come from `new`, the nodes of one
    host.

    All `new` nodes join the cluster, even if they outnumber the old ones. A repeated call changes nothing, even if some
    `old` nodes have left by then and their names now refer to their successors.

    Raises: `InvalidRequest` if `old` is empty or has a node that is not a member; `PreconditionFailed` if a new node
    cannot be a successor.
    """
    if not old:
        raise InvalidRequest("specify at least one node", metadata={"field": "nodes"})
    settled = {found.entry.node for found in new}
    for job, spec in replacements_by(metadata, new):
        keyed = bool(origin.key) and f"{job.origin.key}/".startswith(f"{origin.key}/")
        if keyed or spec.node not in metadata.nodes or find_job(metadata, spec):
            settled.add(spec.node)
    leaving = {metadata.short_name(node): node for node in old if node not in settled}
    # A node can take over a name only from the node that it replaces, so pair nodes with the same name first.
    namesakes = [found for found in new if found.entry.name in leaving]
    pairs = [(leaving.pop(found.entry.name), found) for found in namesakes]
    pairs += zip(leaving.values(), cycle([found for found in new if found not in namesakes] + namesakes))
    for _, found in pairs:
        _check_fresh(metadata, found)
    for number, (node, found) in enumerate(pairs, 1):
        key = f"{origin.key}/{number}" if origin.key and number > 1 else origin.key
        metadata = replace_node(metadata, old=node, new=found, origin=replace(origin, key=key), now_ms=now_ms)
    if any(job.is_open for job, _ in replacements_by(metadata, new)):
        for found in new:
            found.check_can_join(metadata)
            metadata = with_node(metadata, found.entry)
    return metadata


def _check_fresh(metadata: ClusterMetadata, found: NodeIdentity) -> None:
    """Raises `PreconditionFailed` if the successor `found` already has replicas, which suggests a wrong address."""
    node = found.entry.node
    held = [shard.shard for shard in metadata.shards_on((node,))]
    if held and not any(node in (spec.node, spec.successor) for _, spec in _open_replacements(metadata)):
        raise PreconditionFailed(
            f"the node at {found.address} is {metadata.short_name(node)}, a working member with replicas of "
            f"{format_shards(held)}: specify an empty node. `raftcache node decommission` moves a node's replicas to "
            "the other members"
        )


def replacements_by(metadata: ClusterMetadata, new: list[NodeIdentity]) -> list[tuple[Job, ReplaceSpec]]:
    """Returns the jobs, open or ended, in which one of the `new` nodes is the successor, oldest first."""
    successors = {found.entry.node for found in new}
    jobs = [metadata.jobs[number] for number in sorted(metadata.jobs)]
    return [(job, job.spec) for job in jobs if isinstance(job.spec, ReplaceSpec) and job.spec.successor in successors]


def replace_node(
    metadata: ClusterMetadata, *, old: NodeId, new: NodeIdentity, origin: JobOrigin, now_ms: int
) -> ClusterMetadata:
    """Returns the metadata with `new` added to the cluster, and with a job that moves all replicas of `old` to it.

    If `old` was itself the successor of other nodes, `new` becomes their successor too. A repeated call changes
    nothing.

    Raises: `InvalidRequest` if `old` is no member; `PreconditionFailed` if `new` cannot take its place.
    """
    entry, spec = new.entry, ReplaceSpec(old, new.entry.node)
    if entry.node == old:
        return metadata
    if find_job(metadata, spec, origin.key):
        return submit_job(metadata, spec, origin, now_ms)
    listed = metadata.require_node(old)
    new.check_can_join(metadata)
    if listed.name == entry.name:
        metadata = with_node(metadata, replace(listed, name=f"{listed.name}.{old}"))
    if listed.peer_address == entry.peer_address:
        entry = entry.with_labels(listed.labels | entry.labels)
    metadata = with_node(metadata, entry)
    for job, other in _open_replacements(metadata):
        if other.node == old:
            first = metadata.short_name(other.successor)
            raise PreconditionFailed(
                f"node {first} is already replacing node {listed.name}. If it is also lost, run `raftcache node replace {first} {new.address}`"
            )
        if other == ReplaceSpec(entry.node, old):
            metadata = cancel_job(metadata, job.id, now_ms, f"node {entry.name} has returned")
    _check_successor(metadata, spec)
    for job, other in _open_replacements(metadata):
        if other.successor == old:
            passed_on = ReplaceSpec(other.node, entry.node)
            metadata = metadata.with_job(replace(job, spec=passed_on, what=passed_on.describe(metadata.short_name)))
    return submit_job(metadata, spec, origin, now_ms)


def _check_successor(metadata: ClusterMetadata, spec: ReplaceSpec) -> None:
    """Raises `PreconditionFailed` unless the successor may get a replica of every shard of the replaced node."""
    successor = spec.successor
    predecessors = [other.node for _, other in _open_replacements(metadata) if other.successor == successor]
    for shard in metadata.shards_on(spec.nodes):
        if (shard.change is None and shard.on_node(successor)) or any(map(shard.on_node, predecessors)):
            raise PreconditionFailed(
                f"node {metadata.display_name(successor)} already has or is receiving a replica of shard {shard.shard}: specify an empty node"
            )
        if why := receiver_refusal(metadata, shard, receiver=successor, source=spec.node):
            raise PreconditionFailed(why)


def _open_replacements(metadata: ClusterMetadata) -> list[tuple[Job, ReplaceSpec]]:
    return [(job, job.spec) for job in metadata.active_jobs() if isinstance(job.spec, ReplaceSpec)]


def is_expected_successor(metadata: ClusterMetadata, successor: NodeId) -> bool:
    """Returns whether the node was chosen to replace another one, and should be invited into the cluster.

    Its job may have ended already: if the replaced node held no replicas, the job did not wait for the successor.
    """
    if any(spec.successor == successor for _, spec in _open_replacements(metadata)):
        return True
    chosen = any(
        isinstance(job.spec, ReplaceSpec) and job.spec.successor == successor for job in metadata.jobs.values()
    )
    return chosen and successor in metadata.nodes and not metadata.shards_on((successor,))


def is_replacing_in_place(metadata: ClusterMetadata, node: NodeId) -> bool:
    """Returns whether `node` is replacing a node that had the same peer address.

    The old node cannot be running then, so its shards lack a voter until the replacement is done.
    """
    return any(
        spec.successor == node
        and spec.node in metadata.nodes
        and node in metadata.nodes
        and metadata.nodes[spec.node].peer_address == metadata.nodes[node].peer_address
        for _, spec in _open_replacements(metadata)
    )


def is_automatic_successor(metadata: ClusterMetadata, listed: NodeMetadata, found: NodeIdentity, realm: str) -> bool:
    """Returns whether `found`, which answers at the address of `listed`, may replace it without an operator."""
    entry = found.entry
    same_place = (entry.name, entry.peer_address, found.realm) == (listed.name, listed.peer_address, realm)
    # A node that is being replaced may return, for example if its disk was not mounted for a while.
    return same_place and (
        entry.node not in metadata.nodes or find_job(metadata, ReplaceSpec(entry.node, listed.node)) is not None
    )
