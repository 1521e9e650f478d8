"""The checks of a file's header: its format must be known, and the file must belong to this node."""

from raftcache.errors import IdentityMismatch, UnsupportedVersion
from raftcache.model.ids import ClusterId, NodeId


def check_format(path: str, found: int, supported: int) -> None:
    """Raises `UnsupportedVersion` if the format `found` in the file at `path` is newer than `supported`."""
    if found > supported:
        raise UnsupportedVersion(
            f"{path} has format {found}, this release reads up to {supported}: start the newer release again",
            metadata={"file": path, "found": str(found), "supported": str(supported)},
        )


def check_owner(path: str, found_cluster: int, found_node: int, *, cluster: ClusterId, node: NodeId) -> None:
    """Raises `IdentityMismatch` if the file at `path` names another node or cluster.

    A `found_cluster` of 0 is accepted: the file was written before the node joined a cluster.
    """
    if found_node != node or found_cluster not in (0, cluster):
        raise IdentityMismatch(
            f"{path} belongs to node {found_node} of cluster {found_cluster}, but this directory belongs to node "
            f"{node} of cluster {cluster}: the file came from another data directory",
            metadata={"file": path},
        )
