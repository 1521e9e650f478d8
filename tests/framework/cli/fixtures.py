"""Fixtures that run the command line, in this process where possible and as a subprocess where necessary."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcache.cli import main
from tests.framework.cli.fake_admin import FakeAdmin
from tests.framework.cli.shell import Run, Shell, alive


@pytest.fixture
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Hides the development clusters and the settings of the user who runs the tests."""
    for name in [name for name in os.environ if name.startswith("RAFTCACHE_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path / "state"


@pytest.fixture
def run(state_home: Path) -> Run:
    """Runs a command in this process."""
    del state_home

    def run_(*arguments: str, **options: Any) -> Result:
        return CliRunner().invoke(main, list(arguments), **options)

    return run_


@pytest.fixture
def admin() -> Iterator[FakeAdmin]:
    """A fake node that serves the admin service with scripted responses."""
    with FakeAdmin() as server:
        yield server


@pytest.fixture(scope="package")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """A shell in which nothing runs yet; and nothing is left running in it."""
    shell = Shell(tmp_path_factory.mktemp("shell"))
    try:
        yield shell
    finally:
        shell("dev", "stop", "--all")
    assert set() == alive(shell.pids), "processes were left behind"
    assert [] == list(shell.home.glob("raftcache-dev-*")), "ephemeral data was left behind"


@pytest.fixture(scope="package")
def cluster(shell: Shell) -> Shell:
    """A development cluster of three nodes with the tag `default`."""
    shell.start("default", "--random-ports", "--ephemeral", "--shards", "4")
    return shell


@pytest.fixture
def here(cluster: Shell) -> Run:
    """Commands in this process, against the development cluster."""

    def run_(*arguments: str, input: str | bytes = b"") -> Result:
        return cluster.run(*arguments, stdin=input)

    return run_
