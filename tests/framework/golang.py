"""Builds Go programs against the client in `clients/go`, as modules of a user, with Debian's Go and libraries.

The variables TEST_GO and TEST_GO_SOURCES choose another `go` command, and another directory with the libraries.
"""

import os
import re
import shutil
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CLIENT = ROOT / "clients" / "go"
GO = shutil.which(os.environ.get("TEST_GO", "go"))
SOURCES = Path(os.environ.get("TEST_GO_SOURCES", "/usr/share/gocode/src"))
LIBRARIES = (
    *(f"google.golang.org/{name}" for name in ("grpc", "protobuf", "genproto")),
    *(f"golang.org/x/{name}" for name in ("net", "sys", "text")),
    "github.com/golang/protobuf",
)


def build_go_program(source: Path, directory: Path) -> Path:
    """Builds the file `source`, which imports "raftcache", in a new module in `directory`, and returns the executable.
    Skips the test if Go or grpc-go is not installed.
    """
    create_go_module(directory)
    shutil.copy(source, directory / "main.go")
    run_go(directory, "build", "-o", "program", ".")
    return directory / "program"


def create_go_module(directory: Path) -> None:
    """Makes `directory` a module that requires the client. Skips the test if Go or grpc-go is not installed."""
    if not GO or not (SOURCES / LIBRARIES[0]).exists():
        pytest.skip("no Go with grpc-go: xargs sudo apt install -y < requirements/debian-check.txt")
    directory.mkdir(parents=True, exist_ok=True)
    run_go(directory, "mod", "init", "program")
    edits = ["-require=raftcache@v0.0.0", f"-replace=raftcache={CLIENT}"]
    for library in (each for each in LIBRARIES if (SOURCES / each).exists()):
        edits += [f"-require={library}@v0.0.0", f"-replace={library}={_without_requirements(library)}"]
    run_go(directory, "mod", "edit", *edits)


def _without_requirements(library: str) -> Path:
    """Returns a directory of links to a library, whose go.mod omits the modules that Debian does not install.

    Its path changes only with the library, because Go's build cache depends on it.
    """
    linked = ROOT / "build" / "go" / f"{library}-{(SOURCES / library).stat().st_ctime_ns}"
    if not linked.exists():
        linked.parent.mkdir(parents=True, exist_ok=True)
        draft = Path(tempfile.mkdtemp(dir=linked.parent))
        for child in (SOURCES / library).iterdir():
            if child.name == "go.mod":
                kept = "".join(re.findall(r"(?m)^(?:module|go) .*\n", child.read_text()))
                # Debian 13 regenerates a part of grpc-go, which then needs a later Go than it declares.
                (draft / child.name).write_text(kept.replace("go 1.19", "go 1.20"))
            else:
                (draft / child.name).symlink_to(child)
        with suppress(OSError):  # Another test was faster.
            draft.rename(linked)
    return linked


def run_go(directory: Path, *arguments: str) -> str:
    """Runs `go` without the network, asserts that it succeeds, and returns its output."""
    environment = os.environ | {"GOPROXY": "off", "GOWORK": "off", "GOFLAGS": "-mod=mod -buildvcs=false"}
    done = subprocess.run(
        [str(GO), *arguments], cwd=directory, env=environment, capture_output=True, text=True, timeout=600, check=False
    )
    assert 0 == done.returncode, done.stdout + done.stderr
    return done.stdout
