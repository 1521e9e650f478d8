"""This node's copy of the directory. A newer one changes routes, addresses and the replicas on this node, and is saved for the next
start.

The copy may be old: a decision that it alone supports must be harmless then.
"""

from collections.abc import Callable

from raftcache.catalog import patch as directory_patch
from raftcache.catalog.metadata import METADATA_KEY, ClusterMetadata
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import DocumentKind
from raftcache.shard.rpc.kinds import KIND_DIRECTORY, KIND_DIRECTORY_PUSH

DIRECTORY = DocumentKind(METADATA_KEY, KIND_DIRECTORY, KIND_DIRECTORY_PUSH)


class MetadataCache:
    """See the module. A `DocumentCache` of the shared document; everything runs on the loop."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, save: Callable[[ClusterMetadata], bool]
    ) -> None:
        """`save` writes the copy to disk; False where there is no room."""
        self._observer = env.observer
        self._registry = registry
        self._lifecycle = lifecycle
        self._save = save
        self._saved = True

    @property
    def newest(self) -> ClusterMetadata:
        """The newest directory that this node has seen."""
        return self._registry.metadata

    def adopt(self, document: ClusterMetadata) -> None:
        """Takes a newer directory: routes, addresses, and which replicas this node is to have."""
        registry = self._registry
        if document.epoch <= registry.metadata.epoch:
            return
        if document.cluster != registry.metadata.cluster:
            self._observer.event(
                "bad_request_from_node", from_node=registry.node, error=f"a directory of cluster {document.cluster}"
            )
            return
        was_removed = registry.removed
        registry.set_metadata(document)
        if registry.removed and not was_removed:
            self._observer.event("left_cluster", cluster=document.cluster, epoch=document.epoch)
        self._saved = self._save(document)
        self._lifecycle.match_metadata_soon()

    def decode(self, data: bytes, epoch: int) -> ClusterMetadata:
        """See `ClusterMetadata.decode`."""
        return ClusterMetadata.decode(data, epoch)

    def patch_between(self, old: ClusterMetadata, new: ClusterMetadata) -> bytes:
        """Encodes the difference between two versions of the cluster metadata, so that a node that has `old` can
        compute `new`.
        """
        return directory_patch.patch_between(old, new)

    def patched(self, old: ClusterMetadata, patch: bytes, epoch: int) -> ClusterMetadata:
        """See `directory_patch.apply_patch`."""
        return directory_patch.apply_patch(old, patch, epoch)

    def retry_save(self) -> None:
        """Once a second: saves what found no room."""
        if not self._saved:
            self._saved = self._save(self._registry.metadata)
