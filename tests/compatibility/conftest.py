"""The older release and the disks of the tests that upgrade real nodes."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from faults.system.disks import DiskFailed, Loop
from tests.compatibility import older_release
from tests.framework.resources import NotTested

DISK_BYTES = 8 << 30


@pytest.fixture
def older_tree(tmp_path: Path) -> Path:
    """A directory with the `raftcache` package of the older release. `UPGRADE_TREE` may name a compiled one."""
    if compiled := os.environ.get("UPGRADE_TREE"):
        return Path(compiled)
    tree = older_release.export(tmp_path / "older")
    with (tree / "raftcache/version.py").open("a") as file:
        file.write('VERSION += "+older"\n')  # Two commits may have the same version.
    return tree


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[list[Loop]]:
    """A disk that can lose power for each of three nodes, linked as its data directory."""
    with ExitStack() as stack:
        try:
            disks = [stack.enter_context(closing(Loop(tmp_path / f"n{at}", DISK_BYTES))) for at in (1, 2, 3)]
        except DiskFailed as error:
            raise NotTested(f"cannot mount a disk: {error}") from error
        for disk in disks:
            (disk.path / "data").mkdir()
            (disk.directory / "data").symlink_to(disk.path / "data")
        yield disks
