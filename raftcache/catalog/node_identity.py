"""What a node reports about itself when another node contacts it by address, to create a cluster with it or to add it
to one.
"""

from dataclasses import dataclass

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.errors import PreconditionFailed
from raftcache.formats.feature_level import peer_level_min
from raftcache.model.ids import ClusterId


@dataclass(slots=True, frozen=True)
class NodeIdentity:
    """What a node reports about itself before it is added to a cluster."""

    address: str
    """The address at which the node was contacted. It may differ from the one that the node advertises in `entry`."""
    entry: NodeMetadata
    """The node's id, name, advertised addresses and labels, as the cluster metadata would list them."""
    cluster: ClusterId | None
    """The cluster that the node belongs to, or None if it belongs to none yet."""
    feature_level: int
    """The newest feature level that the node's release supports."""
    realm: str = ""
    """The node's realm: a configured name that keeps copies of a cluster apart; see `ids.cluster_id_in_realm`."""
    siblings: tuple[str, ...] = ()
    """The peer addresses of the other nodes on the same host. Only the host's first node reports them."""
    free_bytes: int = 0
    """The node's free disk space beyond `storage.disk_free_bytes_min`."""
    auth_required: bool = False
    """Whether the node has the setting `auth.required`, and so refuses clients that do not sign in."""

    def check_can_join(self, metadata: ClusterMetadata) -> None:
        """Raises `PreconditionFailed` if the node belongs to another cluster, is too old for the feature level, or
        requires access control while that is off.
        """
        if self.cluster not in (None, metadata.cluster):
            raise PreconditionFailed(
                f"the node at {self.address} belongs to cluster {self.cluster}, not to {metadata.cluster}: "
                "check the address; if it is right, start that node on an empty data directory"
            )
        self.check_release(metadata)
        self.check_auth(metadata, "first run `raftcache auth enable`")

    def check_release(self, metadata: ClusterMetadata) -> None:
        """Raises `PreconditionFailed` if the node's release is too old for the cluster."""
        if self.feature_level < (needed := peer_level_min(metadata.feature_level)):
            raise PreconditionFailed(
                f"the cluster needs a release with feature level {needed}, and the release of the node at "
                f"{self.address} supports levels up to {self.feature_level}: start a newer release on it"
            )

    def check_auth(self, metadata: ClusterMetadata, advice: str) -> None:
        """Raises `PreconditionFailed` with `advice` if the node requires access control while the cluster has it off.
        Such a node would refuse the clients. A cluster that awaits a restore passes: it gets its users from the backup.
        """
        if self.auth_required and not (metadata.auth.enabled or metadata.restoring):
            raise PreconditionFailed(
                f"the node at {self.address} has the setting auth.required, and the cluster's access control is off: "
                f"{advice}, or change that node's settings (see `raftcache help tls`)"
            )
