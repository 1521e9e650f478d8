"""Fixtures that start a real Redis server, whose behaviour the tests compare with ours."""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port

NOT_COMPARED = "NOT COMPARED WITH REDIS: `make redis` installs Redis 7.4"


def require_redis() -> None:
    """Skips the test unless `redis-server` is of the version that raftcache announces."""
    if not shutil.which("redis-server") or b" v=7.4." not in subprocess.check_output(["redis-server", "--version"]):
        pytest.skip(NOT_COMPARED)


@pytest.fixture
def redis_cli(tmp_path: Path) -> Iterator[list[str]]:
    """Starts a fresh Redis, and yields the `redis-cli` command line that connects to it."""
    require_redis()
    command = ["redis-server", "--port", "0", "--unixsocket", "s", "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until((tmp_path / "s").exists, "Redis to listen")
            yield ["redis-cli", "-s", str(tmp_path / "s")]
        finally:
            server.kill()


@pytest.fixture
def redis() -> Iterator[socket.socket]:
    """Starts a fresh Redis 7.4, and yields a socket that is connected to it."""
    require_redis()
    yield from _connected("redis-server")


@pytest.fixture
def valkey() -> Iterator[socket.socket]:
    """Is `redis` with Valkey 9, for the commands that Redis 7.4 lacks."""
    if not shutil.which("valkey-server") or b" v=9." not in subprocess.check_output(["valkey-server", "--version"]):
        pytest.skip("NOT COMPARED WITH VALKEY: valkey-server 9 is not installed")
    yield from _connected("valkey-server")


def _connected(program: str) -> Iterator[socket.socket]:
    port = free_port()
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server, socket.socket() as connection:
        try:
            wait_until(lambda: connection.connect_ex(("127.0.0.1", port)) == 0, "Redis to listen")
            yield connection
        finally:
            server.kill()
