"""Real Redis and Valkey servers to follow, and a proxy whose connections can be cut."""

import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer
from tempfile import TemporaryDirectory

import pytest
from redis import Redis

from tests.framework.gateway.redis_data import connect
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port
from tests.framework.processes.real_redis import require_redis

_BUILD = Path(sys.prefix).parent / "build"
PROGRAMS = {
    "redis-7": "redis-server",
    "redis-8": str(_BUILD / "redis-8/bin/redis-server"),
    "valkey-9": str(_BUILD / "valkey-9/bin/valkey-server"),
}
"""The servers that `make redis redis-sources` installs."""


@dataclass
class Source:
    """A running server, and a client of its database 0 whose replies are not converted."""

    port: int
    process: subprocess.Popen[bytes]
    client: Redis

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"

    def call(self, *words: object) -> object:
        return self.client.execute_command(*words)

    def calls_of(self, command: str) -> int:
        """Returns how often the server has run `command`, which it must have run before."""
        return int(self.info(f"cmdstat_{command}").partition(",")[0].removeprefix("calls="))

    def info(self, name: str) -> str:
        """Returns one field of INFO, or "" if there is none."""
        lines = self.client.execute_command("INFO", "everything").decode().splitlines()
        return next((line.partition(":")[2] for line in lines if line.startswith(f"{name}:")), "")


@contextmanager
def running_source(*options: object, name: str = "redis-7", config: str = "") -> Iterator[Source]:
    """Runs a server with these command-line `options`. It skips the test if the server is not installed."""
    if name == "redis-7":
        require_redis()
    elif not shutil.which(PROGRAMS[name]):
        pytest.skip(f"NOT FOLLOWED: `make redis-sources` installs {name}")
    port = free_port()
    with TemporaryDirectory() as folder:
        Path(folder, "redis.conf").write_text(f"bind 127.0.0.1\nport {port}\n{config or _DEFAULTS}")
        command = [PROGRAMS[name], "redis.conf", *map(str, options)]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process, connect(port) as client:
            try:
                wait_until(lambda: _is_listening(port), f"{name} to listen")
                yield Source(port, process, client)
            finally:
                process.kill()


_DEFAULTS = 'save ""\nenable-debug-command yes\nrepl-diskless-sync-delay 0\n'


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class CuttableProxy(ThreadingTCPServer):
    """Forwards the connections of `port` to `server_port` while its `with` block runs."""

    def __init__(self, server_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _ProxiedConnection)
        self.port, self.server_port = self.server_address[1], server_port
        self.is_cut = False
        self.sockets: list[socket.socket] = []

    def __enter__(self) -> "CuttableProxy":
        threading.Thread(target=self.serve_forever, args=(0.05,)).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.cut()
        self.server_close()

    def cut(self) -> None:
        """Closes all connections, and new ones too until `is_cut` is cleared."""
        self.is_cut = True
        for each in self.sockets.copy():
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class _ProxiedConnection(BaseRequestHandler):
    server: CuttableProxy

    def handle(self) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.server_port)) as upstream:
            self.server.sockets += [upstream, self.request]
            if not self.server.is_cut:
                replies = threading.Thread(target=_forward, args=(upstream, self.request))
                replies.start()
                _forward(self.request, upstream)
                replies.join()


def _forward(origin: socket.socket, destination: socket.socket) -> None:
    with suppress(OSError):
        while data := origin.recv(1 << 16):
            destination.sendall(data)
    with suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)
