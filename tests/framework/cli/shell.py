"""Runs the `raftcache` command as a user does, in an environment of its own."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from raftcache.cli import main
from raftcache.toolkit.pids import identity_of

Run = Callable[..., Result]

SECONDS = 90.0
"""The timeout of a command that starts processes. It allows for a busy machine."""


@dataclass
class Shell:
    """Runs `raftcache` commands with a private state directory, either in this process, which is quick, or as child
    processes.
    """

    home: Path
    pids: set[int] = field(default_factory=set)
    """The process ids of all nodes that this shell has seen."""

    @property
    def environ(self) -> dict[str, str]:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCACHE_")}
        return clean | {"XDG_STATE_HOME": str(self.home), "TMPDIR": str(self.home)}

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "raftcache.cli", *arguments]

    def run(self, *arguments: str, stdin: bytes | str = b"") -> Result:
        """Runs a command in this process, and returns its result."""
        gone = dict.fromkeys(set(os.environ) - set(self.environ))
        return CliRunner().invoke(main, list(arguments), input=stdin, env={**gone, "XDG_STATE_HOME": str(self.home)})

    def __call__(self, *arguments: str, stdin: bytes = b"", status: int = 0) -> bytes:
        """Runs a command in this process, asserts that it exits with `status`, and returns its standard output."""
        done = self.run(*arguments, stdin=stdin)
        assert done.exit_code == status, f"{arguments} ended with {done.exit_code}:\n{done.output}\n{done.exception!r}"
        return done.stdout_bytes

    def process(self, *arguments: str, stdin: bytes = b"", status: int = 0) -> bytes:
        """Runs a command as a child process, asserts that it exits with `status`, and returns its standard output."""
        done = subprocess.run(
            self.command(*arguments), input=stdin, capture_output=True, env=self.environ, timeout=SECONDS, check=False
        )
        assert done.returncode == status, f"{arguments} ended with {done.returncode}:\n{done.stderr.decode()}"
        return done.stdout

    def start(self, tag: str, *arguments: str) -> dict[str, Any]:
        """Starts a detached development cluster, and returns the JSON that the command prints when it is ready."""
        command = ("dev", "--tag", tag, "--detach", *arguments, "-o", "json")
        ready: dict[str, Any] = json.loads(self.process(*command))
        self.pids |= {node["pid"] for node in ready["nodes"]}
        return ready

    def nodes(self, tag: str) -> dict[str, dict[str, Any]]:
        """Returns the nodes of a development cluster by name, and adds their process ids to `pids`."""
        (cluster,) = json.loads(self("dev", "ps", "--tag", tag, "-o", "json"))["clusters"]
        self.pids |= {node["pid"] for node in cluster["nodes"] if node["pid"]}
        return {node["name"]: node for node in cluster["nodes"]}


def alive(pids: set[int]) -> set[int]:
    """Returns those of the process ids that still run."""
    return {pid for pid in pids if identity_of(pid) is not None}
