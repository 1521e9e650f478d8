"""Sends the same commands to a real Redis and to raftcache, and compares the bytes of the replies."""

import socket

import pytest

from tests.framework.gateway.redis_servers import RedisServers, Words, packed


class Comparison:
    """One connection to a real Redis, and one to a single in-process node."""

    def __init__(self, redis: socket.socket) -> None:
        self._redis = redis
        servers = RedisServers(1)
        self.wire = servers.connect(servers.nodes[1])
        self.wire.write = self.wire.received.extend

    def replies(self, *commands: Words) -> tuple[bytes, bytes]:
        """Sends a pipeline to both, and returns the replies of Redis and those of raftcache."""
        wire, expected = self.wire, b""
        self._redis.sendall(packed(*commands, "ECHO the-end"))
        while not expected.endswith(b"the-end\r\n"):
            expected += self._redis.recv(1 << 16) or pytest.fail("Redis has gone")
        wire.received.clear()
        wire.send(*commands, "ECHO the-end")
        wire.servers.until(lambda: wire.received.endswith(b"the-end\r\n"))
        return expected, bytes(wire.received)

    def check(self, *commands: Words) -> None:
        """Sends a pipeline to both, and asserts that the replies are equal."""
        expected, actual = self.replies(*commands)
        assert expected == actual, commands
