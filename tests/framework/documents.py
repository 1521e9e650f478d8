"""Runs the commands and programs in a document as its reader would."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from raftcache.toolkit.exits import ExitCode
from tests.framework.processes.nodejs import NODE, NPM, nodejs_project
from tests.framework.processes.ports import free_ports

BLOCK = re.compile(r"^```(sh|python|js)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
PORTS = 50
"""The number of ports that the documents use: 7400 to 7449."""
LONG_TIMEOUTS = f"""
set -eu
raftcache() {{  # "needs attention" passes by itself
    [[ $* != import*--follow* ]] || exec raftcache "$@"  # It runs in the background, and must get the signals.
    for _ in $(seq 30); do
        command raftcache "$@" && return || code=$?
        [ $code = {ExitCode.UNHEALTHY:d} ] || return $code
        sleep 0.2
    done
    return $code
}}
"""


class Reader:
    """Runs the code blocks of a document in a scratch directory, with free ports in place of the document's."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._base = free_ports(PORTS)[0]
        clean = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCACHE_")}
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = clean | {"PATH": path, "XDG_STATE_HOME": str(directory), "TMPDIR": str(directory)}
        self._sessions: list[int] = []

    def type(self, language: str, code: str) -> str:
        """Runs one code block, and returns its output. Fails the test if the block fails."""
        code = re.sub(r"\b74(\d\d)\b", lambda found: str(self._base + int(found[1])), code)
        if language == "sh":
            code = re.sub(r"^(sudo|make setup) .*$", "", code, flags=re.MULTILINE)
            code = re.sub(r"raftcache dev --detach", f"raftcache dev --detach --base-port {self._base}", code)
            return self._run("bash", "-c", LONG_TIMEOUTS + code)
        if language == "js":
            if NODE is None or NPM is None:
                pytest.skip("node or npm is not installed: the rest of the page is not tested")
            nodejs_project(self._directory)
            return self._run(NODE, "--input-type=module", "--eval", code)
        return self._run(sys.executable, "-c", code)

    def _run(self, *command: str) -> str:
        # To a file: a node in the background would keep a pipe open.
        output = self._directory / "output"
        with output.open("w") as file:
            process = subprocess.Popen(
                command,
                cwd=self._directory,
                env=self._environment,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._sessions.append(process.pid)
        assert 0 == process.wait(), f"{command[-1]}\n{output.read_text()}"
        return output.read_text()

    def leave(self) -> None:
        """Stops every node and process that the blocks have started."""
        self._run("raftcache", "dev", "stop", "--all")
        for session in self._sessions:
            with suppress(ProcessLookupError):
                os.killpg(session, signal.SIGKILL)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """A reader who starts in an empty directory."""
    reader = Reader(tmp_path)
    yield reader
    reader.leave()
