"""The table of a replica's checkpoints: which are listed, which are refused, and which the newest one supersedes."""

import os
from pathlib import Path
from random import Random

import pytest

from raftcache.ids import Index, ReplicaId, Term
from raftcache.raft.messages import Configuration, SnapshotMeta
from raftcache.storage.fs.disk import Disk, OsDisk
from raftcache.storage.state.checkpoint_file import CheckpointHeader, directory_name
from raftcache.storage.state.checkpoints import CheckpointTable
from tests.framework.fakes.disk import SimulatedDisk

CONFIGURATION = Configuration((ReplicaId(1),))


class Table:
    """The checkpoints in a directory of a disk."""

    def __init__(self, disk: Disk, directory: str = "checkpoints") -> None:
        self.disk = disk
        self.checkpoints = CheckpointTable(disk, directory)
        self.checkpoints.sweep()

    def publish(self, index: int) -> CheckpointHeader:
        """One with this index, on the disk and in the table."""
        draft = self.checkpoints.draft()
        draft.append(b"state")
        draft.seal()
        meta = SnapshotMeta(Index(index), Term(1), CONFIGURATION)
        header = CheckpointHeader("f", meta, 1, 2, draft.digest.size, draft.digest.digest())
        draft.publish(header)
        self.checkpoints.add(header)
        return header

    def names(self) -> list[str]:
        return sorted(self.disk.listdir("checkpoints"))


@pytest.fixture
def table() -> Table:
    return Table(SimulatedDisk(Random(1)))


def test_a_checkpoint_that_is_published_again_is_known_once(table: Table) -> None:
    """A checkpoint that is published twice is listed once, so nothing of it remains if it is found damaged."""
    table.publish(5)
    again = table.publish(5)
    assert again == table.checkpoints.newest()
    table.checkpoints.refuse(again, "a flipped bit")
    assert table.checkpoints.newest() is None
    assert table.checkpoints.find(again.meta) is None


def test_the_newest_supersedes_what_is_older_and_what_was_refused(table: Table) -> None:
    """A new checkpoint supersedes older and refused ones: they are renamed, returned to the caller and forgotten."""
    table.publish(5)
    damaged = table.publish(7)
    table.checkpoints.refuse(damaged, "a flipped bit")
    assert ["a flipped bit"] == list(table.checkpoints.refused.values())
    newest = table.publish(6)
    removed = table.checkpoints.retire_superseded()
    assert {f"checkpoints/{name}" for name in table.names()} == {*removed, f"checkpoints/{directory_name(newest.meta)}"}
    assert 2 == len(removed)
    assert {} == table.checkpoints.refused


def test_failed_removal_is_repeated(table: Table) -> None:
    """A checkpoint whose removal failed halfway is offered for removal again with the next one."""
    table.publish(5)
    table.publish(6)
    left = table.checkpoints.retire_superseded()
    assert 1 == len(left)
    assert left == table.checkpoints.retire_superseded()


def test_a_checkpoint_that_was_sent_is_held_open_no_longer(tmp_path: Path) -> None:
    """Closing a checkpoint's reader closes its file, however many followers were sent the checkpoint."""
    table = Table(OsDisk(), f"{tmp_path}/checkpoints")
    header = table.publish(5)
    held = len(os.listdir("/proc/self/fd"))
    closed: list[None] = []
    reader = table.checkpoints.reader(header, on_closed=lambda: closed.append(None))
    assert held < len(os.listdir("/proc/self/fd"))
    reader.close()
    assert (held, 1) == (len(os.listdir("/proc/self/fd")), len(closed))
