"""The files in `deploy/`, and the linters that check them."""

import subprocess
import sys
from pathlib import Path

TOP = Path(__file__).parents[2]
DEPLOY = TOP / "deploy"
BIN = Path(sys.executable).parent


def run(*command: str | Path) -> str:
    """Runs a command in the repository's root, asserts that it succeeds, and returns its output."""
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False, cwd=TOP)
    assert done.returncode == 0, f"{' '.join(map(str, command))}:\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr
