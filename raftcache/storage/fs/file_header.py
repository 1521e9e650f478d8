"""Whether a file may be read: it must be of a known format, and of this node."""

from raftcache.errors import IdentityMismatch, UnsupportedVersion
from raftcache.ids import ClusterId, NodeId


def check_format(path: str, found: int, supported: int) -> None:
    """Raises: `UnsupportedVersion` for the format of a newer release."""
    if found > supported:
        raise UnsupportedVersion(
            f"{path} has format {found}, this release reads up to {supported}: start the newer release again",
            metadata={"file": path, "found": str(found), "supported": str(supported)},
        )


def check_owner(path: str, found_cluster: int, found_node: int, *, cluster: ClusterId, node: NodeId) -> None:
    """Raises: `IdentityMismatch` for a file of another node or cluster. `found_cluster` is 0 where the file was made before `init`."""
    if found_node != node or found_cluster not in (0, cluster):
        raise IdentityMismatch(
            f"{path} belongs to node {found_node} of cluster {found_cluster}, "
            f"but this directory is node {node} of cluster {cluster}: the file came from elsewhere",
            metadata={"file": path},
        )
