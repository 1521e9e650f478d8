"""A command that is given a Redis port says so."""

import threading
from socketserver import BaseRequestHandler, TCPServer

import pytest

from raftcache.redis.protocol.parser import WRONG_PORT
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.shell import Run


class RedisPort(BaseRequestHandler):
    """Replies to the HTTP/2 preface as a node's Redis port does."""

    def handle(self) -> None:
        self.request.recv(4096)
        self.request.sendall(f"-ERR Protocol error: {WRONG_PORT}\r\n".encode())
        self.request.recv(4096)


@pytest.mark.parametrize("command", ["get k", "put k v", "status"])
def test_a_redis_port_is_named_without_retries(run: Run, command: str) -> None:
    """The command does not wait for its timeout, and a write is known to have had no effect."""
    with TCPServer(("127.0.0.1", 0), RedisPort) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        result = run(*command.split(), "--endpoints", f"127.0.0.1:{server.server_address[1]}")
        server.shutdown()
        thread.join()
    assert ExitCode.UNAVAILABLE == result.exit_code
    assert ("this is a Redis port" in result.stderr, "did not succeed within" in result.stderr) == (True, False)
