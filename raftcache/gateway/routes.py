"""The gateway's view of the cluster's layout: which shard owns each slot, and which node leads each shard.

It provides the routing table for the `ShardMap` call and for scans, and the leader hint in each response. The
information comes from the node's copy of the cluster metadata and from what its replicas know of their leaders. Both
may be stale. That is safe: each shard's own state machine and log decide, and a wrong route ends in a definite error.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceList
from raftcache.catalog.shard_change import ClosedShard
from raftcache.errors import Unavailable
from raftcache.model.ids import ClusterId, NodeId, ShardId, cluster_id_in_realm
from raftcache.statemachine.model.slots import SlotRanges
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME

SlotRange = tuple[int, int]
"""The half-open range of hash slots `[lo, hi)`."""


class LeaderHint(NamedTuple):
    """Tells a client that another node leads a shard, so that the client can send its next requests there."""

    leader_address: str
    """The address at which clients reach the leader's node."""
    epoch: int
    """The epoch of the cluster metadata from which the address was taken."""


LeaderHints = Callable[[ShardId], LeaderHint | None]
"""A function that returns the leader hint for a shard, or None if this node leads it or no leader is known."""


@dataclass(frozen=True, slots=True)
class ShardRoute:
    """One shard's entry in the routing table: its slots, its leader and the nodes of its replicas."""

    shard: ShardId
    ranges: tuple[tuple[int, int], ...]
    """The ranges of slots that the shard owns, each half-open: `[lo, hi)`."""
    leader_node: NodeId
    """The node that leads the shard, or 0 if no leader is known."""
    replica_nodes: tuple[NodeId, ...]
    """The nodes that have a replica of the shard, without replicas that are still joining."""


@dataclass(frozen=True, slots=True)
class NodeRoute:
    """One node's entry in the routing table: its id, its name and the address that clients dial."""

    node: NodeId
    name: str
    client_address: str


@dataclass(frozen=True, slots=True)
class RoutingTable:
    """A snapshot of the cluster's shards, leaders and node addresses, as this node knows them. Before the cluster is
    initialised it is empty, and `epoch` and `cluster` are 0.
    """

    epoch: int
    cluster: ClusterId
    this_node: NodeId
    shards: tuple[ShardRoute, ...] = ()
    """The shards that own slots, ordered by id. The catalog is not among them."""
    nodes: tuple[NodeRoute, ...] = ()
    """All nodes of the cluster, ordered by id."""


class Routes(Protocol):
    """Looks up shards, leaders and namespaces. All methods but `table` are cheap enough for every request."""

    def cluster(self) -> str:
        """Returns the id of this node's cluster as clients send it, in decimal, or "" if the node is in no cluster."""
        ...

    def table(self) -> RoutingTable:
        """Returns the current routing table, which stays the same object until something changes. A call takes time in
        proportion to the number of shards.
        """
        ...

    def owns_slots(self, shard: ShardId) -> bool:
        """Returns whether the shard owns any slots, and is therefore in the routing table."""
        ...

    def slots_of(self, shard: ShardId) -> SlotRange | None:
        """Returns the slots that the shard owns or owned until its split, or None if this node knows of none."""
        ...

    def slot_owners(self) -> Sequence[ShardId]:
        """Returns the shard that owns each slot, or -1 for a slot without owner."""
        ...

    def leader_hint(self, shard: ShardId) -> LeaderHint | None:
        """Returns where the leader of `shard` is, or None if this node leads it or no leader is known."""
        ...

    def namespace(self, name: str) -> int:
        """Returns the number of the namespace `name`, or of the default one if `name` is empty.

        Raises: `NamespaceNotFound`, which may be wrong until `NamespaceRefresher` has confirmed it; `Unavailable` if this
        node has no cluster metadata yet.
        """
        ...

    def namespace_name(self, number: int) -> str:
        """Returns the name of the namespace with this number, or "" if there is none any more."""
        ...

    def namespaces_epoch(self) -> int:
        """Returns the epoch of this node's list of namespaces, for `Request.namespaces_epoch`."""
        ...


class MetadataRoutes:
    """Implements `Routes` from this node's cluster metadata and the leaders that it knows."""

    def __init__(
        self,
        metadata: Callable[[], ClusterMetadata],
        owners: Callable[[], Mapping[ShardId, SlotRanges]],
        slot_owners: Callable[[], Sequence[ShardId]],
        leader_node: Callable[[ShardId], NodeId | None],
        this_node: NodeId,
        realm: str = "",
    ) -> None:
        """`owners` gives the slots of each shard that has any, and `slot_owners` the shard of each slot. After a split,
        both may be ahead of `metadata`.
        """
        self._owners = owners
        self._realm = realm
        self._metadata = metadata
        self._slot_owners = slot_owners
        self._leader_node = leader_node
        self._this_node = this_node
        self._table: tuple[ClusterMetadata, dict[ShardId, NodeId | None], RoutingTable] | None = None
        """The cached routing table with the inputs that it was built from, as `(metadata, leaders, table)`."""
        self._named: NamespaceList | None = None
        """The list of namespaces from which `_names` was built."""
        self._names: dict[int, str] = {}

    def cluster(self) -> str:
        cluster = cluster_id_in_realm(self._metadata().cluster, self._realm)
        return str(cluster) if cluster else ""

    def table(self) -> RoutingTable:
        metadata = self._metadata()
        leaders = {shard: self._leader_node(shard) for shard in self._owners()}
        if self._table is None or self._table[0] is not metadata or self._table[1] != leaders:
            self._table = metadata, leaders, self._build_table(metadata, leaders)
        return self._table[2]

    def _build_table(self, metadata: ClusterMetadata, leaders: dict[ShardId, NodeId | None]) -> RoutingTable:
        """Builds the table, without the shards that own no slots and the replicas that are still joining."""
        shards = tuple(
            ShardRoute(
                shard,
                ranges,
                leaders[shard] or NodeId(0),
                tuple(replica.node for replica in metadata.shards[shard].replicas if replica.membership != "joining"),
            )
            for shard, ranges in sorted(self._owners().items())
        )
        nodes = tuple(
            NodeRoute(node.node, node.name, node.client_address) for _, node in sorted(metadata.nodes.items())
        )
        return RoutingTable(
            metadata.epoch,
            cluster_id_in_realm(metadata.cluster, self._realm),
            self._this_node,
            shards,
            nodes,
        )

    def owns_slots(self, shard: ShardId) -> bool:
        return shard in self._owners()

    def slots_of(self, shard: ShardId) -> SlotRange | None:
        listed = self._metadata().shards.get(shard)
        if listed is None:
            return None
        if isinstance(listed.change, ClosedShard):
            return listed.change.slots
        ranges = self._owners().get(shard) or listed.ranges
        return ranges[0] if ranges else None

    def slot_owners(self) -> Sequence[ShardId]:
        return self._slot_owners()

    def leader_hint(self, shard: ShardId) -> LeaderHint | None:
        leader = self._leader_node(shard)
        if leader is None or leader == self._this_node:
            return None
        metadata = self._metadata()
        node = metadata.nodes.get(leader)
        return None if node is None else LeaderHint(node.client_address, metadata.epoch)

    def namespace(self, name: str) -> int:
        metadata = self._metadata()
        if name and not metadata.epoch:
            raise Unavailable(
                "this node does not know of any namespaces, because the cluster is not initialized or the node has "
                "not joined it yet"
            )
        return metadata.namespaces.named(name or DEFAULT_NAME).number

    def namespace_name(self, number: int) -> str:
        listed = self._metadata().namespaces
        if listed is not self._named:
            self._named, self._names = listed, {each.number: name for name, each in listed.by_name.items()}
        return self._names.get(number, "")

    def namespaces_epoch(self) -> int:
        return self._metadata().namespaces.epoch
