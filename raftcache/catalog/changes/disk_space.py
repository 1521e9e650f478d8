"""Checks whether replicas fit on the disks that are to receive them. A job is checked when it is submitted, and again
when it chooses a node.

Rules of this file:
- the functions are pure. The caller has asked the nodes for their free space and for the sizes of their shards;
- the nodes of a host share one disk, and a replica that leaves frees no space before its job has ended;
- a node that has not reported its free space is assumed to have enough. A job waits for such a node anyway.
"""

from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Final

from raftcache.catalog.jobs import DecommissionSpec, DrainSpec, Job, ReplaceSpec, ReplicaChangeSpec
from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata, format_shards
from raftcache.catalog.placement import choose_node
from raftcache.catalog.shard_change import ClosedShard
from raftcache.config.quantities import MIB
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import NodeId, ShardId

STEP_REPLICAS: Final = 16
"""The number of replicas for which nodes are chosen in one event-loop iteration. That takes 5 ms with 200 nodes."""


def replica_bytes(state_bytes: int) -> int:
    """Returns the disk space for a state of this size, and the eighth more that its checkpoints retain."""
    return state_bytes + state_bytes // 8


@dataclass(slots=True, frozen=True)
class SpaceUsage:
    """The free disk space of each node and the size of each shard, as far as they were reported."""

    free_bytes: dict[NodeId, int] = field(default_factory=dict)
    """The bytes that each node can store before it refuses writes; 0 if it refuses them now, for lack of disk space or
    memory."""
    state_bytes: dict[ShardId, int] = field(default_factory=dict)
    """The size of each shard's live state."""

    def needed_bytes(self, shard: ShardId) -> int:
        """Returns the disk space for a replica of the shard, or 0 if its size is unknown."""
        return replica_bytes(self.state_bytes.get(shard, 0))


class DiskBudget:
    """Tracks how much disk space each node has left for new replicas, so that several replica moves do not count on the
    same free space.

    It subtracts the replicas that are being copied to the node's machine, and those that were planned with `reserve`.
    """

    def __init__(self, metadata: ClusterMetadata, space: SpaceUsage) -> None:
        self._metadata = metadata
        self._space = space
        self._reserved_bytes: dict[str, int] = {}
        """The disk space that is reserved for new replicas on each host."""
        for shard in metadata.shards.values():
            for receiver in shard.receiving_nodes():
                self.reserve(shard.shard, receiver)

    def fits(self, shard: ShardId, node: NodeId) -> bool:
        """Returns whether the node has enough disk space left for a new replica of the shard."""
        if node not in self._space.free_bytes:
            return True
        return self._space.needed_bytes(shard) < self.left_bytes(node)

    def left_bytes(self, node: NodeId) -> int:
        """Returns the node's free space minus what is reserved on its host. The node must have reported its space."""
        return self._space.free_bytes[node] - self._reserved_bytes.get(self._metadata.nodes[node].host_key, 0)

    def emptiest(self, nodes: list[NodeId]) -> NodeId | None:
        """Returns the one of `nodes` that has the most disk space left, or None if there are none."""
        unreported = [node for node in nodes if node not in self._space.free_bytes]
        return unreported[0] if unreported else max(nodes, key=self.left_bytes, default=None)

    def reserve(self, shard: ShardId, node: NodeId) -> None:
        host = self._metadata.nodes[node].host_key
        self._reserved_bytes[host] = self._reserved_bytes.get(host, 0) + self._space.needed_bytes(shard)


def check_in_steps(*, before: ClusterMetadata, after: ClusterMetadata, space: SpaceUsage) -> Iterator[None]:
    """Checks that the nodes have disk space for the jobs that are in the metadata `after` and not in `before`. It
    yields after every `STEP_REPLICAS` replicas, so that the caller can let the event loop run.

    Raises: `PreconditionFailed` if a new job lacks disk space, or a drain would leave only full nodes to lead a shard.
    """
    # The changes that the new jobs have begun are yet to be checked, so they must not count as reserved.
    waiting = ClusterMetadata(after.cluster, after.epoch, after.nodes, before.shards)
    budget = DiskBudget(waiting, space)
    for job in after.active_jobs():
        lack = (
            _drain_refusal(waiting, job.spec, space)
            if isinstance(job.spec, DrainSpec)
            else (yield from _reserve_for_job(waiting, job, budget, space))
        )
        if lack and job.id >= before.next_change:
            raise PreconditionFailed(f"cannot {job.what}: {lack}")


def _reserve_for_job(
    metadata: ClusterMetadata, job: Job, budget: DiskBudget, space: SpaceUsage
) -> Generator[None, None, str]:
    """Reserves space for the job's future replicas. Returns a message about those that do not fit, or ""."""
    localities = metadata.localities()
    active = [node for node in metadata.nodes if metadata.is_active(node)]
    placed: dict[ShardId, list[NodeId]] = {}
    unplaced: list[ShardId] = []
    # The largest shards go first, because small ones fill the gaps that are left.
    copies = sorted(_pending_replicas(metadata, job), key=lambda each: -space.needed_bytes(each[0].shard))
    for count, (shard, source, receiver) in enumerate(copies, 1):
        if count % STEP_REPLICAS == 0:
            yield
        holders = placed.setdefault(shard.shard, [each.node for each in shard.replicas])
        if source in holders:
            holders.remove(source)
        if receiver is None:
            if choose_node(localities, dict.fromkeys(active, 0), beside=holders) is None:
                # This is no lack of space: `job_submit` has counted the hosts, and a change in progress occupies one.
                continue
            fitting = [node for node in active if budget.fits(shard.shard, node)]
            ranks = {node: -budget.left_bytes(node) if node in space.free_bytes else 0 for node in fitting}
            receiver = choose_node(localities, ranks, beside=holders)
        if receiver is None or not budget.fits(shard.shard, receiver):
            unplaced.append(shard.shard)
        else:
            budget.reserve(shard.shard, receiver)
            holders.append(receiver)
    if not unplaced:
        return ""
    lacking_mib = max(1, sum([space.needed_bytes(shard) for shard in unplaced]) // MIB)
    return (
        f"there is not enough space for the replicas of {format_shards(sorted(set(unplaced)))}, which use "
        f"{lacking_mib} MiB. A receiving node needs that much disk space beyond storage.disk_free_bytes_min, and "
        "free memory: free some space, or add a node"
    )


def _pending_replicas(metadata: ClusterMetadata, job: Job) -> list[tuple[ShardMetadata, NodeId | None, NodeId | None]]:
    """Returns `(shard, source, receiver)` for each replica that the job has yet to create. The source is given only for
    a decommission or a node replacement. The receiver is None if it will be chosen later.
    """
    spec = job.spec
    if isinstance(spec, ReplicaChangeSpec):
        shard = metadata.shards[spec.shard]
        if spec.receiver is None or spec.receiver not in metadata.nodes or shard.on_node(spec.receiver):
            return []
        return [(shard, None, spec.receiver)]
    if not isinstance(spec, (DecommissionSpec, ReplaceSpec)):
        return []
    successor = spec.successor if isinstance(spec, ReplaceSpec) and spec.successor in metadata.nodes else None
    return [
        (shard, voter.node, successor)
        for shard in metadata.shards_on(spec.nodes)
        if not isinstance(shard.change, ClosedShard)
        for voter in shard.voters()
        if voter.node in spec.nodes and (shard.change is None or shard.change.id != job.id)
    ]


def _drain_refusal(metadata: ClusterMetadata, spec: DrainSpec, space: SpaceUsage) -> str:
    """Returns a message if the drain would leave a shard only full nodes, which refuse to lead, or else ""."""
    stuck = [
        shard.shard
        for shard in metadata.shards_on(spec.nodes)
        if (voters := shard.voter_nodes())
        and not any(metadata.is_active(node) and space.free_bytes.get(node, 1) > 0 for node in voters)
    ]
    if not stuck:
        return ""
    return f"the other voters of {format_shards(stuck)} are out of disk space or memory, and cannot lead: free some space there first"
