"""Provides directories in which Node.js programs can import the client package and its dependencies."""

import fcntl
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PACKAGE = ROOT / "clients" / "nodejs"
NODE, NPM = shutil.which("node"), shutil.which("npm")
INSTALL_SECONDS = 180.0

needs_node = pytest.mark.skipif(not (NODE and NPM), reason="node and npm are not installed")


def nodejs_project(directory: Path) -> Path:
    """Links the packages into `directory`, copies the programs of `tests/framework/nodejs` there, and returns it. It
    installs the package's dependencies unless `make` has.
    """
    installed, modules = PACKAGE / "node_modules", directory / "node_modules"
    with (PACKAGE / "package.json").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (installed / ".installed").exists():
            subprocess.run([ROOT / "scripts/install_node_packages.sh", PACKAGE], timeout=INSTALL_SECONDS, check=True)
    if not modules.exists():
        shutil.copytree(ROOT / "tests/framework/nodejs", directory, dirs_exist_ok=True)
        (directory / "proto").symlink_to(ROOT / "proto")
        modules.mkdir()
        (modules / "raftcache").symlink_to(PACKAGE)
        for name in ("@grpc", "@types", "protobufjs"):
            (modules / name).symlink_to(installed / name)
    return directory
