"""Fetches the source packages that hold other projects' tests. Each is pinned by its hash; none is committed."""

import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

TOP = Path(sys.prefix).parent
"""The tree that `make` was called in. This module may run in its compiled copy."""
BUILD = TOP / "build" / "redis-suites"
ARCHIVES = BUILD / "archives"
PYTHON = TOP / ".venv-redis" / "bin" / "python"
"""The interpreter of the virtual environment that has the packages of requirements/redis.txt."""


@dataclass(frozen=True)
class Sdist:
    """A source distribution from PyPI, in the version that requirements/redis.txt locks."""

    name: str

    def fetch(self) -> Path:
        lock = (TOP / "requirements" / "redis.txt").read_text()
        pin = re.search(rf"^{self.name}==(\S+).*(\n +--hash.*)+", lock, re.MULTILINE)
        assert pin, f"{self.name} is not locked"
        archive = ARCHIVES / f"{self.name.replace('-', '_')}-{pin[1]}.tar.gz"
        if not archive.exists():
            options = ["--quiet", "--no-deps", "--no-build-isolation", "--no-binary=:all:", "--require-hashes"]
            command = [PYTHON, "-m", "pip", "download", *options, "-d", ARCHIVES, "-r", "/dev/stdin"]
            subprocess.run(command, input=pin[0], text=True, check=True)
        return archive


@dataclass(frozen=True)
class DebianSource:
    """An upstream source archive in Debian's pool. It is used for Ruby projects, because gems come without their
    tests.
    """

    path: str
    sha256: str

    def fetch(self) -> Path:
        archive = ARCHIVES / Path(self.path).name
        if not archive.exists():
            address, partial = f"{_mirror().rstrip('/')}/pool/main/{self.path}", archive.with_suffix(".part")
            command = ["/usr/lib/apt/apt-helper", "-qq", "download-file", address, partial, f"SHA256:{self.sha256}"]
            subprocess.run(command, check=True)
            partial.rename(archive)
        return archive


def _mirror() -> str:
    ask = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    mirrors = os.environ.get("DEBIAN_MIRROR") or subprocess.check_output(ask, text=True)
    if not mirrors:
        raise SystemExit("apt knows no Debian mirror: run apt-get update, or set DEBIAN_MIRROR to the URL of one")
    return mirrors.split()[0]


def unpacked(package: Sdist | DebianSource, members: tuple[str, ...]) -> Path:
    """Fetches the package if necessary, and returns a directory with its paths `members` unpacked."""
    ARCHIVES.mkdir(parents=True, exist_ok=True)
    archive = package.fetch()
    directory, partial = BUILD / archive.name.partition(".tar")[0], BUILD / "unpacking"
    if not directory.exists():
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir()
        options = ["--strip-components=1", "--no-same-owner", "--wildcards", "--no-wildcards-match-slash"]
        subprocess.run(["tar", "-xf", archive, "-C", partial, *options, *(f"*/{each}" for each in members)], check=True)
        partial.rename(directory)
    return directory
