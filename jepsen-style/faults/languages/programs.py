"""The drivers that exist, and how each is built."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pytest

from faults.system.processes import PACKAGE_ROOT, PROJECT_ROOT
from tests.framework.golang import build_go_program
from tests.framework.processes.nodejs import nodejs_project
from tests.framework.processes.programs import ruby_grpc_plugin

SOURCES = PACKAGE_ROOT / "drivers"
PROTO = PROJECT_ROOT / "proto"


@dataclass(frozen=True, slots=True)
class Program:
    """A driver, and what is expected of its client."""

    name: str
    kind: Literal["library", "stub", "keyless", "control"]
    """A `library` is one of raftcache's clients, and a `stub` is generated code that sends idempotency keys. Neither may
    see an error. The others send no keys: a `keyless` stub retries only reads, so its writes may fail. A `control` retries
    writes too, and must be caught counting twice.
    """
    build: Callable[[Path], list[str | Path]]

    def command(self, folder: Path) -> list[str]:
        """Builds the driver in a new folder, and returns its command. Raises: `RuntimeError` if its toolchain is missing."""
        folder.mkdir(parents=True)
        try:
            command = self.build(folder)
        except (pytest.skip.Exception, OSError) as error:
            raise RuntimeError(f"NOT TESTED: {self.name}: {error}") from error
        if self.kind != "library":
            config = "service_config_reads.json" if self.kind == "keyless" else "service_config.json"
            command += [PROTO / config, "keys" if self.kind == "stub" else "no-keys"]
        return [*map(str, command)]


def _python(_folder: Path) -> list[str | Path]:
    return [sys.executable, SOURCES / "client.py"]


def _nodejs(folder: Path) -> list[str | Path]:
    if not (shutil.which("node") and shutil.which("npm")):
        raise FileNotFoundError("node or npm is not installed")
    return ["node", shutil.copy(SOURCES / "client.mjs", nodejs_project(folder))]


def _go(folder: Path) -> list[str | Path]:
    return [build_go_program(SOURCES / "client.go", folder)]


def _grpcio(_folder: Path) -> list[str | Path]:
    return [sys.executable, SOURCES / "stub.py"]


def _ruby(folder: Path) -> list[str | Path]:
    outputs = f"--ruby_out={folder}", f"--grpc_out={folder}", f"--plugin=protoc-gen-grpc={ruby_grpc_plugin()}"
    subprocess.run(["protoc", f"-I{PROTO}", *outputs, *PROTO.glob("raftcache/v1/*.proto")], check=True)
    return ["ruby", "-I", folder, SOURCES / "stub.rb"]


DEFAULT_PROGRAMS = (
    Program("python", "library", _python),
    Program("nodejs", "library", _nodejs),
    Program("go", "library", _go),
    Program("ruby", "stub", _ruby),
    Program("ruby-control", "control", _ruby),
)
GRPCIO_PROGRAMS = (
    Program("grpcio", "stub", _grpcio),
    Program("grpcio-keyless", "keyless", _grpcio),
    Program("grpcio-control", "control", _grpcio),
)
"""These need no toolchain, and have a newer gRPC than Debian's Ruby."""
PROGRAMS = {each.name: each for each in (*DEFAULT_PROGRAMS, *GRPCIO_PROGRAMS)}
