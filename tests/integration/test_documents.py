"""The documents' commands and programs, run from top to bottom as they stand there.

Blocks marked `sh` run in bash, in one directory for each page; `python` or `js` blocks that follow each other are one program. Only the ports
differ, because 7400 may be taken on a machine that runs tests, and installing is left out.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import pytest

from raftcache.cli.toolkit.exits import ExitCode
from tests.framework.processes.nodejs import NODE, installed_example
from tests.framework.processes.ports import free_ports

TOP = Path(__file__).parents[2]
PAGES = (
    "README.md",
    pytest.param("docs/using/quick-start.md", marks=pytest.mark.slow),
    pytest.param("docs/using/python.md", marks=pytest.mark.slow),
    pytest.param("docs/using/caching.md", marks=pytest.mark.slow),
    pytest.param("docs/using/ranges.md", marks=pytest.mark.slow),
    pytest.param("docs/using/namespaces.md", marks=pytest.mark.slow),
    pytest.param("docs/using/recipes.md", marks=pytest.mark.slow),
    pytest.param("docs/using/eviction.md", marks=pytest.mark.slow),
    pytest.param("docs/using/expiry.md", marks=pytest.mark.slow),
    pytest.param("docs/using/watch.md", marks=pytest.mark.slow),
    pytest.param("docs/operating/cores.md", marks=pytest.mark.long),
    pytest.param("docs/using/locks.md", marks=pytest.mark.slow),
    pytest.param("docs/operating/diagnose.md", marks=pytest.mark.long),
    pytest.param("docs/operating/certificates.md", marks=pytest.mark.long),
    pytest.param("docs/operating/corruption.md", marks=pytest.mark.long),
    pytest.param("docs/operating/install.md", marks=pytest.mark.slow),
    pytest.param("docs/operating/grow-and-shrink.md", marks=pytest.mark.long),
    pytest.param("docs/operating/stuck-change.md", marks=pytest.mark.long),
    pytest.param("docs/operating/upgrade.md", marks=pytest.mark.long),
    pytest.param("docs/operating/node-lost.md", marks=pytest.mark.long),
    pytest.param("docs/operating/hot-shard.md", marks=pytest.mark.long),
    pytest.param("docs/operating/quorum-lost.md", marks=pytest.mark.long),
    pytest.param("docs/operating/console.md", marks=pytest.mark.long),
    pytest.param("docs/operating/disk-full.md", marks=pytest.mark.long),
    pytest.param("docs/operating/slow-disk.md", marks=pytest.mark.long),
    pytest.param("docs/operating/restore.md", marks=pytest.mark.long),
    pytest.param("docs/operating/backup.md", marks=pytest.mark.long),
)
BLOCK = re.compile(r"^```(sh|python|js)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
PORTS = 50
"""The pages use 7400 to 7449."""
PATIENT = f"""
set -eu
raftcache() {{  # "needs attention" passes by itself
    for _ in $(seq 30); do
        command raftcache "$@" && return || code=$?
        [ $code = {ExitCode.UNHEALTHY:d} ] || return $code
        sleep 0.2
    done
    return $code
}}
"""


class Reader:
    """Somebody who types what a page says."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._base = free_ports(PORTS)[0]
        clean = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCACHE_")}
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = clean | {"PATH": path, "XDG_STATE_HOME": str(directory), "TMPDIR": str(directory)}
        self._sessions: list[int] = []

    def type(self, language: str, code: str) -> str:
        """Runs a block; returns what it says. Fails the test if it fails."""
        code = re.sub(r"\b74(\d\d)\b", lambda found: str(self._base + int(found[1])), code)
        if language == "sh":
            code = re.sub(r"^(sudo|make setup) .*$", "", code, flags=re.MULTILINE)
            code = re.sub(r"raftcache dev --detach", f"raftcache dev --detach --base-port {self._base}", code)
            return self._run("bash", "-c", PATIENT + code)
        if language == "js":
            if NODE is None:
                pytest.skip("node is not installed: the rest of the page is not tested")
            code = code.replace('from "./', f'from "{installed_example(self._directory)}/')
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
        """No node outlives the test."""
        self._run("raftcache", "dev", "stop", "--all")
        for session in self._sessions:
            with suppress(ProcessLookupError):
                os.killpg(session, signal.SIGKILL)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """In an empty directory."""
    reader = Reader(tmp_path)
    yield reader
    reader.leave()


@pytest.mark.parametrize("page", PAGES)
def test_a_page_works_as_it_is_written(page: str, reader: Reader) -> None:
    """Every command succeeds, and every program prints what its comments say."""
    text = (TOP / page).read_text()
    if page == "README.md":
        # A newcomer also types the commands that stand in its sentences.
        text = re.sub(r"(?<!`)`(raftcache [^`\n]+)`", r"\n```sh\n\1\n```\n", text)
    for language, blocks in groupby(BLOCK.findall(text), key=lambda block: block[0]):
        code = "\n".join(block for _, block in blocks)
        said = reader.type(language, code)
        if language != "sh":
            assert re.findall(r"(?:print|console\.log)\(.*\);? +(?:#|//) (.+)", code) == said.splitlines()
