"""The release from which the tests of upgrades start."""

import os
import subprocess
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


def _commit() -> str:
    """Returns `UPGRADE_FROM`, or else the commit of the previous release. A clone need not have its tag."""
    previous = [release.name for release in RELEASES if release.name != THIS_RELEASE][-1]
    commit = os.environ.get("UPGRADE_FROM") or _git("log", "-1", "--format=%h", f"--grep=^Release {previous}$").decode()
    assert commit, f"this clone has no commit `Release {previous}`: name another commit in the variable UPGRADE_FROM"
    return commit.strip()


def export(tree: Path) -> Path:
    """Writes all files of the older release to the new directory `tree`, and returns that directory."""
    commit = _commit()
    print(f"upgrading from {commit}")
    tree.mkdir()
    subprocess.run(["tar", "-xC", tree], input=_git("archive", commit), check=True)
    return tree
