"""The older release of the tests that upgrade real nodes."""

import os
from pathlib import Path

import pytest

from tests.compatibility import older_release


@pytest.fixture
def older_tree(tmp_path: Path) -> Path:
    """A directory with the `raftcache` package of the older release. `UPGRADE_TREE` may name a compiled one."""
    if compiled := os.environ.get("UPGRADE_TREE"):
        return Path(compiled)
    tree = older_release.export(tmp_path / "older")
    with (tree / "raftcache/version.py").open("a") as file:
        file.write('VERSION += "+older"\n')  # Two commits may have the same version.
    return tree
