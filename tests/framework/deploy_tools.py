"""The files in `deploy/`, and the linters that check them."""

import re
import subprocess
import sys
from pathlib import Path

TOP = Path(__file__).parents[2]
DEPLOY = TOP / "deploy"
UNIT = DEPLOY / "raftcache.service"
BIN = Path(sys.executable).parent


def directives_of_the_unit() -> dict[str, list[str]]:
    """Returns the values of each directive in the node's systemd unit."""
    found: dict[str, list[str]] = {}
    for name, value in re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), flags=re.MULTILINE):
        found.setdefault(name, []).append(value)
    return found


def run(*command: str | Path) -> str:
    """Runs a command in the repository's root, asserts that it succeeds, and returns its output."""
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False, cwd=TOP)
    assert done.returncode == 0, f"{' '.join(map(str, command))}:\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr
