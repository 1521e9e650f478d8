"""The release from which the tests of upgrades start."""

import os
import subprocess
import sys
from pathlib import Path

from tests.compatibility.baselines import RELEASES, THIS_RELEASE
from tests.framework.sources import TOP

INCOMPATIBILITY_EVENTS = ("replicas_differ", "replica_stopped", "bad_request_from_node", "request_failed")
"""The events that a node logs if it does not agree with a node of the other release."""
HARMFUL_EVENTS = (*INCOMPATIBILITY_EVENTS, "damage_found", "expiry_index_damaged", "state_lost", "data_quarantined")
"""A replica that cannot read its files gets the data from the others, so only these events would show it."""


def _git(*words: str) -> bytes:
    # The compiled copy of the tree is a subdirectory of the repository.
    top = subprocess.check_output(["git", "rev-parse", "--show-toplevel"], cwd=TOP, text=True).strip()
    return subprocess.check_output(["git", *words], cwd=top)


def _commit_of(release: str) -> str:
    """Returns the commit of a release. A clone need not have its tag."""
    commit = _git("log", "-1", "--format=%h", f"--grep=^Release {release}$").decode()
    assert commit, f"this clone has no commit `Release {release}`: fetch the whole history"
    return commit.strip()


def export(tree: Path, release: str = "") -> Path:
    """Writes all files of `release` to the new directory `tree`, and returns that directory. The default is the commit
    in the variable `UPGRADE_FROM`, or else the previous release.
    """
    previous = [each.name for each in RELEASES if each.name != THIS_RELEASE][-1]
    commit = _commit_of(release) if release else os.environ.get("UPGRADE_FROM") or _commit_of(previous)
    print(f"upgrading from {commit}")
    tree.mkdir()
    subprocess.run(["tar", "-xC", tree], input=_git("archive", commit), check=True)
    return tree


def run(tree: Path, *words: str) -> None:
    """Runs the `raftcache` command of the release in `tree`, which must succeed."""
    command = [sys.executable, "-m", "raftcache.cli", *words]
    subprocess.run(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}, check=True, timeout=600)
