"""The comparison of a database's file on the disk with its pages in the page cache."""

import errno
import os
import random
from contextlib import closing
from pathlib import Path

import pytest

from raftcache.storage.fs.disk import Disk, OsDisk
from raftcache.storage.state.file_check import FileCheck
from tests.framework.fakes.disk import SimulatedDisk, SimulatedFile

PIECE = 8192
CONTENT = random.Random(1).randbytes(3 * PIECE + 100)


def written(disk: Disk, path: str) -> FileCheck:
    with closing(disk.open(path, create=True)) as file:
        file.pwrite(CONTENT, 0)
    return FileCheck(disk, path)


def finish(check: FileCheck) -> tuple[int, str]:
    """Runs the rest of the pass, and returns the bytes that it has read and the damage that it has found."""
    size = 0
    while not check.done:
        size += check.step(PIECE)
    return size, check.damage


def test_real_file_with_unsynced_pages_is_intact(tmp_path: Path) -> None:
    """Pages that are not on the disk yet are no damage, and what is appended during a pass does not prolong it."""
    check = written(OsDisk(), str(tmp_path / "file"))
    assert PIECE == check.step(PIECE)
    with closing(OsDisk().open(check.path)) as file:
        file.pwrite(CONTENT, len(CONTENT))
        assert CONTENT[PIECE : 2 * PIECE] == file.pread_uncached(PIECE, PIECE)
        assert CONTENT[1:4] == file.pread(3, 1)
    assert (len(CONTENT) - PIECE, "") == finish(check)


def test_file_that_is_deleted_is_damage(tmp_path: Path) -> None:
    """A file that is gone is reported, because the database that has it open would not notice."""
    check = written(OsDisk(), str(tmp_path / "file"))
    os.unlink(check.path)
    assert "cannot be read" in finish(check)[1]


@pytest.mark.parametrize(("error", "damaged"), [(errno.EIO, True), (errno.ENOMEM, False)])
def test_only_an_error_of_the_disk_is_damage(error: int, damaged: bool) -> None:
    """A bad sector is damage, and a lack of memory is not."""
    disk = SimulatedDisk(random.Random(1))
    check = written(disk, "file")
    disk.inject("pread", error, skip=3)
    assert damaged == bool(finish(check)[1])


def test_page_that_is_written_between_the_reads_is_no_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    """A piece that the database rewrites just before each read from the disk is not reported."""
    check, read, noise = (
        written(SimulatedDisk(random.Random(1)), "file"),
        SimulatedFile.pread_uncached,
        random.Random(2),
    )

    def write_and_read(file: SimulatedFile, length: int, offset: int) -> bytes:
        file.pwrite(noise.randbytes(8), offset)
        return read(file, length, offset)

    monkeypatch.setattr(SimulatedFile, "pread_uncached", write_and_read)
    assert (len(CONTENT), "") == finish(check)
