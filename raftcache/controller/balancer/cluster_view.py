"""The planner's input, a view of the cluster, and its output, the decisions. They are plain data, so tests can build
clusters of any size without Raft.
"""

from dataclasses import dataclass, field
from enum import Enum

from raftcache.catalog.placement import Locality
from raftcache.catalog.settings import ClusterSettings
from raftcache.model.ids import CATALOG_SHARD, NodeId, ShardId


class NodeHealth(Enum):
    """How far the balancer can rely on a node, judged by its recent load reports."""

    STEADY = "steady"
    """The node has been healthy for long enough. That takes `balance.after`, or longer after a recent failure."""
    UNPROVEN = "unproven"
    """The node responds, but it has not been healthy for long enough, or it is slow."""
    LAGGING = "lagging"
    """The node responds, but its event loop keeps running late."""
    SILENT = "silent"
    """The node does not respond."""
    DEAD = "dead"
    """The node has not responded for `heal.after`, so its replicas are rebuilt elsewhere."""


@dataclass(slots=True, frozen=True)
class NodeView:
    """What the planner knows about one node."""

    name: str
    locality: Locality
    health: NodeHealth
    spare_bytes: int
    """The node's free disk space beyond a reserve. If it is negative, replicas should move off the node."""
    accepts_replicas: bool = True
    """Whether the node may get replicas and leaderships: it is not drained, and it accepts writes."""
    leaving: bool = False
    """Whether the node is being decommissioned or replaced. That job moves its replicas, so the balancer must not."""
    suspect: bool = False
    """Whether a replica failed on this node recently, so that it gets replicas only as a last resort."""
    cpu_percent: int = 0
    """The CPU time that the node has used lately, in per cent of one core."""

    @property
    def responsive(self) -> bool:
        """Whether the node responds to the balancer's requests for load reports."""
        return self.health is not NodeHealth.SILENT and self.health is not NodeHealth.DEAD

    @property
    def can_receive(self) -> bool:
        """Whether the node responds and accepts replicas."""
        return self.responsive and self.accepts_replicas


@dataclass(slots=True, frozen=True)
class MoveReplica:
    """The decision to move a replica. If source and target are the same node, the replica is rebuilt there."""

    shard: ShardId
    source: NodeId
    target: NodeId
    reason: str


@dataclass(slots=True, frozen=True)
class PreferLeader:
    """The decision that the voter on `target` should lead the shard, in place of the one on `source`."""

    shard: ShardId
    source: NodeId
    target: NodeId
    reason: str


@dataclass(slots=True, frozen=True)
class CancelMove:
    """The planner's decision to cancel a replica move that it began earlier."""

    shard: ShardId
    source: NodeId
    target: NodeId
    reason: str


@dataclass(slots=True, frozen=True)
class BalancerBlocked:
    """A notice that the balancer cannot make a change that is needed. `reason` tells operators what would help."""

    reason: str


Decision = MoveReplica | PreferLeader | CancelMove | BalancerBlocked


@dataclass(slots=True)
class ShardView:
    """What the planner knows about one shard."""

    shard: ShardId
    voters: tuple[NodeId, ...]
    """The nodes of the shard's voters, with the preferred leader first."""
    live_voters: tuple[NodeId, ...]
    """The nodes of the voters that are in sync, the leader's included. It is empty if there is no leader."""
    state_bytes: int = 0
    load: int = 0
    """The shard's requests per second."""
    busy: bool = False
    """Whether the planner must not start a move of this shard: a membership change is queued or in progress, or an
    operator has recently cancelled the balancer's move.
    """
    moving: MoveReplica | None = None
    """The shard's queued or running replica move, if the balancer submitted it."""
    operator_placed: bool = False
    """Whether an operator has recently placed the shard's replicas, so that balancing leaves them alone."""
    stopped: tuple[NodeId, ...] = ()
    """The live nodes on which this shard's voter has been stopped for at least the duration `heal.after`."""
    blocked: dict[NodeId, str] = field(default_factory=dict)
    """The live nodes to which the shard's leader cannot copy a replica, each with the reason in words."""
    slots: int = 0
    """The number of the shard's slots."""
    sender: NodeId | None = None
    """The node that last sent most of the shard's requests. Reads at followers count only while read leases are on."""
    sender_mostly_reads: bool = False
    """Whether `sender` reads so much that it uses less CPU time as the leader, which has a lease, than as a follower."""
    sender_may_lead: bool = False
    """Whether `sender` has forwarded them for long enough, and reaches all nodes."""
    sender_busy_ms: int = 0
    """For how long `sender` has been busy, if the leadership has moved there."""
    follower_load: int = 0
    """The reads per second that the shard's followers serve while read leases are on. They are not part of `load`."""

    @property
    def total_load(self) -> int:
        """The requests per second that count towards `sender`. Unlike `load`, it does not depend on which node leads."""
        return self.load + self.follower_load


@dataclass(slots=True, frozen=True)
class ClusterView:
    """The input of the balancer's planner: the settings, nodes and shards of the cluster at one moment."""

    settings: ClusterSettings
    nodes: dict[NodeId, NodeView]
    shards: list[ShardView]
    """The catalog and the shards that serve slots, without those that a split is filling or has closed."""
    operator_active: bool = False
    """Whether an operator is changing the cluster or did so recently. Balancing waits; healing does not."""
    is_splitting: bool = False
    """Whether a split is running or due. Its children go to the emptiest nodes, so no replica is moved there."""

    def data_shards(self) -> list[ShardView]:
        """Returns the shards that have voters, without the catalog."""
        return [shard for shard in self.shards if shard.shard != CATALOG_SHARD and shard.voters]

    def voter_nodes(self) -> set[NodeId]:
        """Returns the nodes that have a voter of any shard."""
        return {node for shard in self.shards for node in shard.voters}
