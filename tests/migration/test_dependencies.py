"""A migration runs on a machine that has the command line, but not the server."""

import subprocess
import sys

import pytest

IMPORT_ALL = """
import importlib, pkgutil
from tests.framework.cli.client_only_main import hide_other_packages
hide_other_packages("cli", "redis")
from raftcache import migration
print(*[importlib.import_module(each.name).__name__ for each in pkgutil.walk_packages(migration.__path__, "raftcache.migration.")])
"""


@pytest.mark.slow
def test_every_module_needs_only_the_extras_cli_and_redis() -> None:
    """The other tests run with all packages installed."""
    done = subprocess.run([sys.executable, "-c", IMPORT_ALL], check=False, capture_output=True, text=True)
    assert "raftcache.migration.follow.inbound.follower" in done.stdout.split(), done.stderr
