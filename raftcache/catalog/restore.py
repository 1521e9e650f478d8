"""The spec of the job that restores a backup into a new cluster. `node.admin.backup` takes the job through its
stages.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final

from msgspec import Struct

from raftcache.model.ids import NodeId

RESTORING_MESSAGE: Final = (
    "clients are rejected until a backup has been completely restored; run `raftcache backup restore` if it "
    "has not been started or was interrupted"
)


class RestoreStage(IntEnum):
    """How far the restore of a backup has come. The values are stored in the cluster metadata."""

    AWAITED = 0
    """`raftcache init --for-restore` has created the cluster, which waits to be told which backup to restore."""
    LOADING = 1
    """The keys of the backup are being written."""
    LOADED = 2
    """All keys of the backup are written, and the shards are being told to refuse further restore writes."""
    DONE = 3
    """The restore is complete, and the cluster accepts clients."""


class RestoreSpec(Struct, frozen=True, tag="restore"):
    """The spec and stage of the job that restores a backup into this cluster."""

    backup: int
    """The id of the backup, from its manifest."""
    revision: int
    """The revision at which all shards of the restored cluster begin. It is above every revision that the old cluster
    can have reached.
    """
    stage: RestoreStage
    was_open: bool = False
    """Whether the cluster served clients before the restore began. A node with stale metadata may then still do so."""

    def describe(self, _: Callable[[NodeId], str]) -> str:
        return "restore a backup" if self.stage is RestoreStage.AWAITED else f"restore backup {self.backup}"


RESTORE_AWAITED: Final = RestoreSpec(0, 0, RestoreStage.AWAITED)
"""The spec of the restore job in a cluster that was created for a restore, until a backup is named."""
