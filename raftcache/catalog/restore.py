"""The goal of the op that makes a cluster from a backup. `backup.py` takes it through its stages."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.ids import NodeId

RESTORING: Final = (
    "clients are refused until a backup is restored completely; "
    "if `raftcache backup restore` has not begun or was interrupted, run it"
)


class Stage(IntEnum):
    """Values are part of the directory's format."""

    AWAITED = 0
    """`init` has made the cluster for a restore, and no backup is named yet."""
    LOADING = 1
    LOADED = 2
    DONE = 3


@dataclass(slots=True, frozen=True)
class Restoration:
    """See the module."""

    backup: int
    """The id in its manifest."""
    revision: int
    """Where the revisions of all shards begin."""
    stage: Stage

    def describe(self, _: Callable[[NodeId], str]) -> str:
        return "restore a backup" if self.stage is Stage.AWAITED else f"restore backup {self.backup}"


AWAITED: Final = Restoration(0, 0, Stage.AWAITED)
"""The goal with which a cluster that is made for a restore begins."""


def decode_restoration(fields: dict[str, int]) -> Restoration:
    """The inverse of `asdict`."""
    return Restoration(fields["backup"], fields["revision"], Stage(fields["stage"]))
