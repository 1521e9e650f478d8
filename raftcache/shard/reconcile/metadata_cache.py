"""This node's copy of the directory. A newer one changes routes, addresses and the replicas on this node, and is saved for the next
start.

The copy may be old: a decision that it alone supports must be harmless then.
"""

from collections.abc import Callable

from raftcache.catalog import patch as directory_patch
from raftcache.catalog.metadata import DIRECTORY_KEY, Directory
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.lifecycle import Lifecycle
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.reconcile.replicated_document import DocumentKind
from raftcache.shard.rpc.kinds import KIND_DIRECTORY, KIND_DIRECTORY_PUSH

DIRECTORY = DocumentKind(DIRECTORY_KEY, KIND_DIRECTORY, KIND_DIRECTORY_PUSH)


class DirectoryCopy:
    """See the module. A `Copy` of the shared document; everything runs on the loop."""

    def __init__(
        self, surroundings: Surroundings, places: Places, lifecycle: Lifecycle, save: Callable[[Directory], bool]
    ) -> None:
        """`save` writes the copy to disk; False where there is no room."""
        self._observer = surroundings.observer
        self._places = places
        self._lifecycle = lifecycle
        self._save = save
        self._saved = True

    @property
    def newest(self) -> Directory:
        """The newest directory that this node has seen."""
        return self._places.directory

    def adopt(self, document: Directory) -> None:
        """Takes a newer directory: routes, addresses, and which replicas this node is to have."""
        places = self._places
        if document.epoch <= places.directory.epoch:
            return
        if document.cluster != places.directory.cluster:
            self._observer.event(
                "bad_request_from_node", from_node=places.node, error=f"a directory of cluster {document.cluster}"
            )
            return
        was_removed = places.removed
        places.adopt(document)
        if places.removed and not was_removed:
            self._observer.event("left_cluster", cluster=document.cluster, epoch=document.epoch)
        self._saved = self._save(document)
        self._lifecycle.match_soon()

    def decode(self, data: bytes, epoch: int) -> Directory:
        """See `Directory.decode`."""
        return Directory.decode(data, epoch)

    def patch_between(self, old: Directory, new: Directory) -> bytes:
        """Encodes the difference between two versions of the cluster metadata, so that a node that has `old` can
        compute `new`.
        """
        return directory_patch.patch_between(old, new)

    def patched(self, old: Directory, patch: bytes, epoch: int) -> Directory:
        """See `directory_patch.patched`."""
        return directory_patch.patched(old, patch, epoch)

    def keep_house(self) -> None:
        """Once a second: saves what found no room."""
        if not self._saved:
            self._saved = self._save(self._places.directory)
