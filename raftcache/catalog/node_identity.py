"""What a node says of itself when it is asked at a bare address (`KIND_IDENTIFY`)."""

from dataclasses import dataclass
from typing import Any

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.errors import PreconditionFailed
from raftcache.ids import ClusterId, NodeId


@dataclass(slots=True, frozen=True)
class NodeIdentity:
    """Who answered at an address."""

    address: str
    entry: NodeMetadata
    cluster: ClusterId | None
    feature_level: int
    """The newest that its release knows."""
    realm: str = ""
    cores: int = 1
    """Of its host."""
    siblings: tuple[str, ...] = ()
    """If the node has the peer address of a host with several nodes: the addresses of the others."""
    free_bytes: int = 0
    """The node's free disk space beyond `storage.disk_free_bytes_min`."""

    def check_can_join(self, metadata: ClusterMetadata) -> None:
        """Raises: `PreconditionFailed` if the node cannot be a member of this cluster."""
        if self.cluster not in (None, metadata.cluster):
            raise PreconditionFailed(
                f"the node at {self.address} belongs to cluster {self.cluster}, not to {metadata.cluster}: "
                "check the address; if it is right, start that node on an empty data directory"
            )
        if self.feature_level < metadata.feature_level:
            raise PreconditionFailed(
                f"the cluster has feature level {metadata.feature_level}, and the release of the node at {self.address} knows "
                f"up to {self.feature_level}: start a newer release on it"
            )


def decode_node_identity(address: str, answer: dict[str, Any]) -> NodeIdentity:
    """Raises: `ValueError`, `KeyError`, `TypeError` for a malformed answer."""
    entry = NodeMetadata(
        NodeId(int(answer["node"])),
        answer["name"],
        answer["peer_address"],
        answer["client_address"],
        answer["admin_address"],
    ).with_labels(answer.get("labels", {}))
    cluster = ClusterId(int(answer["cluster"]))
    return NodeIdentity(
        address,
        entry,
        cluster or None,
        answer["feature_level"],
        answer["realm"],
        cores=answer["cores"],
        free_bytes=answer["free_bytes"],
        siblings=tuple(answer["siblings"]),
    )
