"""The goal of the op that makes a cluster from a backup. `backup_administration.py` takes it through its stages."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.ids import NodeId

RESTORING: Final = (
    "a backup is being restored, and clients are refused until it is complete; "
    "if `raftcache backup restore` was interrupted, run it again"
)


class Stage(IntEnum):
    """Values are part of the directory's format."""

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
        return f"restore backup {self.backup}"


def decode_restoration(fields: dict[str, int]) -> Restoration:
    """The inverse of `asdict`."""
    return Restoration(fields["backup"], fields["revision"], Stage(fields["stage"]))
