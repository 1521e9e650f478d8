"""This node's copy of the cluster metadata. A newer version changes routes, addresses and the replicas on this node,
and is saved for the next start.

The copy may be old, so a decision that rests on it alone must be harmless in that case.
"""

from collections.abc import Callable

from raftcache.catalog import patch as metadata_patch
from raftcache.catalog.metadata import METADATA_KEY, ClusterMetadata
from raftcache.errors import RaftCacheError
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import DocumentKind, ReplicatedDocument
from raftcache.shard.rpc.messages import PULL_METADATA, PUSH_METADATA, QUEUE_METADATA_CHANGE

METADATA_DOCUMENT = DocumentKind(METADATA_KEY, pull=PULL_METADATA, push=PUSH_METADATA, queue=QUEUE_METADATA_CHANGE)


class MetadataCache:
    """The `DocumentCache` of the cluster metadata. It puts each newer version into effect and saves it to disk."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, save: Callable[[ClusterMetadata], bool]
    ) -> None:
        """`save` writes a new version to disk, and returns False if the disk is full."""
        self._observer = env.observer
        self._registry = registry
        self._lifecycle = lifecycle
        self._save = save
        self._saved = True
        self.in_doubt = not registry.metadata.epoch
        """Whether this node has lost its saved cluster metadata, and the catalog has not confirmed the replacement yet.
        Until then the replacement is not trusted: it may date from before access control was switched on.
        """
        self._is_confirming = False
        self.subscribers: list[Callable[[], None]] = []
        """The functions that are called whenever newer metadata has been put into effect."""

    @property
    def newest(self) -> ClusterMetadata:
        return self._registry.metadata

    def adopt(self, document: ClusterMetadata) -> None:
        """Puts newer cluster metadata into effect. Older metadata, and that of another cluster, is ignored."""
        registry = self._registry
        if document.epoch <= registry.metadata.epoch:
            return
        if document.cluster != registry.metadata.cluster:
            self._observer.event(
                "bad_request_from_node",
                from_node=registry.node,
                error=f"the metadata belongs to another cluster, {document.cluster}",
            )
            return
        was_removed = registry.removed
        registry.set_metadata(document)
        if registry.removed and not was_removed:
            self._observer.event("left_cluster", cluster=document.cluster, epoch=document.epoch)
        # The next start would trust a saved copy.
        self._saved = not self.in_doubt and self._save(document)
        self._lifecycle.match_metadata_soon()
        for subscriber in self.subscribers:
            subscriber()

    def decode(self, data: bytes, epoch: int) -> ClusterMetadata:
        return ClusterMetadata.decode(data, epoch)

    def patch_between(self, old: ClusterMetadata, new: ClusterMetadata) -> bytes:
        return metadata_patch.patch_between(old, new)

    def patched(self, old: ClusterMetadata, patch: bytes, epoch: int) -> ClusterMetadata:
        return metadata_patch.apply_patch(old, patch, epoch)

    def maybe_confirm(self, document: ReplicatedDocument[ClusterMetadata]) -> None:
        """Starts a linearizable read of the catalog if the cached metadata is `in_doubt`. Call it at every tick."""
        if self.in_doubt and self.newest.epoch and not self._is_confirming:
            self._is_confirming = True
            document.read(self._on_confirming_read)

    def _on_confirming_read(self, outcome: ClusterMetadata | RaftCacheError) -> None:
        """Clears `in_doubt` and saves the cluster metadata, if the catalog read of `maybe_confirm` has succeeded."""
        self._is_confirming = False
        if not isinstance(outcome, RaftCacheError):
            self.in_doubt = False
            self.retry_save()

    def retry_save(self) -> None:
        """Saves the metadata again if the last attempt found the disk full. It is called once a second."""
        if not (self._saved or self.in_doubt):
            self._saved = self._save(self._registry.metadata)
