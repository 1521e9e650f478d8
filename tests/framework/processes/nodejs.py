"""Provides the Node.js example with its packages: in place if `make setup` installed them, or else as a copy."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "nodejs"
NODE, NPM = shutil.which("node"), shutil.which("npm")
INSTALL_SECONDS = 90.0

needs_node = pytest.mark.skipif(not (NODE and NPM), reason="node and npm are not installed")


def installed_example(root: Path) -> Path:
    """Returns a directory with `client.mjs` and its packages, two levels below `proto`. Skips the test if npm cannot
    install them.
    """
    if (EXAMPLE / "node_modules" / ".installed").exists():
        return EXAMPLE
    assert NPM, "the test is to be marked with needs_node"
    shutil.copytree(ROOT / "proto", root / "proto")
    directory = root / "examples" / "nodejs"
    shutil.copytree(EXAMPLE, directory, ignore=shutil.ignore_patterns("node_modules"))
    command = [NPM, "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
    try:
        installed = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=INSTALL_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        pytest.skip(f"npm install did not finish in {INSTALL_SECONDS:.0f} s")
    if installed.returncode:
        pytest.skip(f"npm install failed: {installed.stderr[-500:]}")
    return directory
