"""What the gateway knows of the cluster's layout: a table for `ShardMap` and for scans, and hints for every reply.

The node implements `Routes` from its directory and from what its replicas know of their leaders. Both answers may be
old: the truth is in each shard's own state machine and log, and a wrong route ends in a definite error.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import Unavailable
from raftcache.ids import ClusterId, NodeId, ShardId, cluster_id_in_realm
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE


class LeaderHint(NamedTuple):
    """Where a shard's leader is, if it is another node than this."""

    leader_address: str
    """The client address of that node."""
    epoch: int
    """Of the directory that the address is from."""


LeaderHints = Callable[[ShardId], LeaderHint | None]
"""Where else a shard is led; None where it is led from here, or by nobody known."""


@dataclass(frozen=True, slots=True)
class ShardRoute:
    """One shard that owns slots."""

    shard: ShardId
    ranges: tuple[tuple[int, int], ...]
    """`[lo, hi)`."""
    leader_node: NodeId
    """0 = not known."""
    replica_nodes: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class NodeRoute:
    """One node."""

    node: NodeId
    name: str
    client_address: str


@dataclass(frozen=True, slots=True)
class RoutingTable:
    """The layout at one moment. Before `init` it is empty, with epoch and cluster 0."""

    epoch: int
    cluster: ClusterId
    this_node: NodeId
    shards: tuple[ShardRoute, ...] = ()
    """In the order of their ids, without the catalog."""
    nodes: tuple[NodeRoute, ...] = ()
    """In the order of their ids."""


class Routes(Protocol):
    """The node's knowledge of the layout."""

    def cluster(self) -> str:
        """The node's cluster, as clients name it; empty while it belongs to none. Cheap."""
        ...

    def table(self) -> RoutingTable:
        """The same object as long as nothing has changed. Looks at all shards."""
        ...

    def owns_slots(self, shard: ShardId) -> bool:
        """Whether the shard stands in the table. Cheap."""
        ...

    def slot_owners(self) -> Sequence[ShardId]:
        """The owner of each of the 16384 slots; -1 where nobody owns it. As old as the directory that it is from. Cheap."""
        ...

    def leader_hint(self, shard: ShardId) -> LeaderHint | None:
        """For the header of each reply: None where this node leads `shard`, or no leader is known. Cheap."""
        ...

    def namespace(self, name: str) -> int:
        """The number of the namespace that a request names; empty: the default one. Cheap. Raises: `NamespaceNotFound`."""
        ...


class MetadataRoutes:
    """`Routes` from the node's copy of the directory and what it knows of leaders."""

    def __init__(
        self,
        metadata: Callable[[], ClusterMetadata],
        slot_owners: Callable[[], Sequence[ShardId]],
        leader_node: Callable[[ShardId], NodeId | None],
        this_node: NodeId,
        realm: str = "",
    ) -> None:
        self._realm = realm
        self._metadata = metadata
        self._slot_owners = slot_owners
        self._leader_node = leader_node
        self._this_node = this_node
        self._table: tuple[ClusterMetadata, list[NodeId | None], RoutingTable] | None = None
        """The last one, and what it was made of."""

    def cluster(self) -> str:
        """The cluster's id; `NO_CLUSTER` is 0."""
        cluster = cluster_id_in_realm(self._metadata().cluster, self._realm)
        return str(cluster) if cluster else ""

    def table(self) -> RoutingTable:
        """The table as of now."""
        metadata = self._metadata()
        leaders = list(map(self._leader_node, metadata.shards))
        if self._table is None or self._table[0] is not metadata or self._table[1] != leaders:
            self._table = (
                metadata,
                leaders,
                self._build_table(metadata, dict(zip(metadata.shards, leaders, strict=True))),
            )
        return self._table[2]

    def _build_table(self, metadata: ClusterMetadata, leaders: dict[ShardId, NodeId | None]) -> RoutingTable:
        shards = tuple(
            ShardRoute(
                shard.shard,
                shard.ranges,
                leaders[shard.shard] or NodeId(0),
                tuple(replica.node for replica in shard.replicas if replica.membership != "joining"),
            )
            for _, shard in sorted(metadata.shards.items())
            if shard.ranges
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
        """By the directory, as this node has it."""
        found = self._metadata().shards.get(shard)
        return found is not None and bool(found.ranges)

    def slot_owners(self) -> Sequence[ShardId]:
        """By the directory, as this node has it."""
        return self._slot_owners()

    def leader_hint(self, shard: ShardId) -> LeaderHint | None:
        """Where the leader is, if not here."""
        leader = self._leader_node(shard)
        if leader is None or leader == self._this_node:
            return None
        metadata = self._metadata()
        node = metadata.nodes.get(leader)
        return None if node is None else LeaderHint(node.client_address, metadata.epoch)

    def namespace(self, name: str) -> int:
        """By the directory, as this node has it. Raises: `NamespaceNotFound`; `Unavailable` without a directory."""
        if not name:
            return DEFAULT_NAMESPACE
        metadata = self._metadata()
        if not metadata.epoch:
            raise Unavailable("this node knows no namespaces: the cluster is not initialised, or it has not joined yet")
        return metadata.namespaces.named(name).number
