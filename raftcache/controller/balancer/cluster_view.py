"""What the planner sees of a cluster, and what it decides. Plain data: tests draw clusters of any size without Raft."""

from dataclasses import dataclass, field
from enum import Enum

from raftcache.catalog.placement import Locality
from raftcache.catalog.settings import ClusterSettings
from raftcache.ids import NodeId, ShardId


class NodeHealth(Enum):
    """How far a node can be relied on; see `cluster_stats`."""

    STEADY = "steady"
    """It has answered for `balance.after`, and longer if it failed lately."""
    UNPROVEN = "unproven"
    """It answers, but not for long enough, or it is slow."""
    LAGGING = "lagging"
    """It answers, and its event loop keeps losing time."""
    SILENT = "silent"
    DEAD = "dead"
    """Silent for longer than `heal.after`."""


@dataclass(slots=True, frozen=True)
class NodeView:
    """One node."""

    name: str
    locality: Locality
    health: NodeHealth
    spare_bytes: int
    """Free disk space beyond a reserve. Negative: replicas should leave."""
    accepts_replicas: bool = True
    """It may get replicas and leaderships: it is not drained, and takes writes."""
    leaving: bool = False
    """An operator has decided where its replicas go."""
    suspect: bool = False
    """Whether a replica failed on this node recently. If so, the node gets replicas only if no other node can take
    them."""

    @property
    def responsive(self) -> bool:
        return self.health is not NodeHealth.SILENT and self.health is not NodeHealth.DEAD


@dataclass(slots=True, frozen=True)
class MoveReplica:
    """A planned move of one replica between nodes. If source and target are the same node, the replica is rebuilt
    there.
    """

    shard: ShardId
    source: NodeId
    target: NodeId
    reason: str


@dataclass(slots=True, frozen=True)
class PreferLeader:
    """Another voter becomes the preferred leader."""

    shard: ShardId
    source: NodeId
    target: NodeId
    reason: str


@dataclass(slots=True, frozen=True)
class CancelMove:
    """One of the planner's own moves is given up."""

    shard: ShardId
    source: NodeId
    target: NodeId
    reason: str


@dataclass(slots=True, frozen=True)
class CannotAct:
    """Something should be done and is not. The reason tells operators what would help."""

    reason: str


Decision = MoveReplica | PreferLeader | CancelMove | CannotAct


@dataclass(slots=True)
class ShardView:
    """One shard, or the catalog."""

    shard: ShardId
    voters: tuple[NodeId, ...]
    """The preferred leader first."""
    live_voters: tuple[NodeId, ...]
    """The voters that its leader hears, itself included. Empty without a leader."""
    state_bytes: int = 0
    load: int = 0
    """Requests per second."""
    busy: bool = False
    """It has a change, or one was cancelled a moment ago."""
    moving: MoveReplica | None = None
    """That change, if it is the planner's."""
    pinned: bool = False
    """An operator has placed its replicas."""
    stopped: tuple[NodeId, ...] = ()
    """The nodes that answer, and whose voter has been stopped for `heal.after`."""
    blocked: dict[NodeId, str] = field(default_factory=dict)
    """The live nodes to which the shard's leader cannot copy a replica, each with the reason in words."""


@dataclass(slots=True, frozen=True)
class ClusterView:
    """The cluster at one moment."""

    settings: ClusterSettings
    nodes: dict[NodeId, NodeView]
    shards: list[ShardView]
    operator_active: bool = False
    """An operator is changing the cluster, or was a moment ago."""
