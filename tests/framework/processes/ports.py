"""Ports for listeners, which no other test, dev cluster or outgoing connection takes.

A port is unused until its node has started, and again during each restart, so finding it free is not enough. A process reserves
its ports by locking one byte for each in a file that all tests of this user share.
"""

import fcntl
import os
import socket
import tempfile
from collections import deque
from pathlib import Path

FIRST, LAST = 20_000, 32_000
"""The range of ports to use. It lies above `raftcache dev --random-ports` and below outgoing connections, which begin
at 32768 (net.ipv4.ip_local_port_range).
"""
RESERVED_MAX = 1_000
"""The most ports that a process keeps reserved. It releases its oldest ones, so that long runs leave some to others."""


class Ports:
    """Hands out ports, beginning at `start`."""

    def __init__(self, start: int) -> None:
        self._next = start
        self._reserved: deque[int] = deque()
        path = Path(tempfile.gettempdir()) / f"raftcache-ports-{os.getuid()}.lock"
        self._locks = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)

    def take(self, count: int) -> list[int]:
        """Reserves and returns `count` consecutive free ports. Raises `RuntimeError` if there are none."""
        row: list[int] = []
        for _ in range(LAST - FIRST):
            port = self._next
            self._next = port + 1 if port + 1 < LAST else FIRST
            if self._reserve(port):
                row = [*row, port] if row[-1:] == [port - 1] else [port]
            if len(row) == count:
                return row
        raise RuntimeError(f"no {count} consecutive ports from {FIRST} to {LAST} are free")

    def _reserve(self, port: int) -> bool:
        if len(self._reserved) == RESERVED_MAX:
            fcntl.lockf(self._locks, fcntl.LOCK_UN, 1, self._reserved.popleft())
        try:
            # Lock first: the probe itself must not disturb the port's owner.
            fcntl.lockf(self._locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            self._reserved.append(port)
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


_ports = Ports(FIRST + os.getpid() * 61 % (LAST - FIRST))


def free_ports(count: int) -> list[int]:
    """Returns `count` consecutive free ports, reserved for this process."""
    return _ports.take(count)


def free_port() -> int:
    """Returns one free port, reserved for this process."""
    return free_ports(1)[0]
