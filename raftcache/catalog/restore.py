"""The goal of the op that makes a cluster from a backup. `backup.py` takes it through its stages."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.ids import NodeId

RESTORING_MESSAGE: Final = (
    "clients are refused until a backup is restored completely; "
    "if `raftcache backup restore` has not begun or was interrupted, run it"
)


class RestoreStage(IntEnum):
    """Values are part of the directory's format."""

    AWAITED = 0
    """`init` has made the cluster for a restore, and no backup is named yet."""
    LOADING = 1
    LOADED = 2
    DONE = 3


@dataclass(slots=True, frozen=True)
class RestoreSpec:
    """See the module."""

    backup: int
    """The id in its manifest."""
    revision: int
    """Where the revisions of all shards begin."""
    stage: RestoreStage

    def describe(self, _: Callable[[NodeId], str]) -> str:
        return "restore a backup" if self.stage is RestoreStage.AWAITED else f"restore backup {self.backup}"


RESTORE_AWAITED: Final = RestoreSpec(0, 0, RestoreStage.AWAITED)
"""The goal with which a cluster that is made for a restore begins."""


def decode_restore_spec(fields: dict[str, int]) -> RestoreSpec:
    """The inverse of `asdict`."""
    return RestoreSpec(fields["backup"], fields["revision"], RestoreStage(fields["stage"]))
