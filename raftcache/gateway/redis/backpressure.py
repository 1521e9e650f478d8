"""Lets connections with much input take turns while the memory for requests is short.

Such a connection needs a *permit* to read or parse more, and meanwhile its further input waits in TCP. Pausing them all
would free nothing, because a command or a transaction must arrive whole before it can run.
"""

from collections import OrderedDict
from typing import Final

from raftcache.gateway.redis.state.client_socket import ClientSocket

RECEIVING_BYTES: Final = 1 << 20
"""The memory that is reserved for a command that is still arriving."""


class InputPermits:
    """Grants permits in the order of their requests, while the holders have reserved less than `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._holders: dict[ClientSocket, int] = {}
        self._reserved_bytes = 0
        self._waiting: OrderedDict[ClientSocket, None] = OrderedDict()

    def request(self, connection: ClientSocket) -> bool:
        """Returns whether `connection` has a permit. If not, it gets a turn as soon as it has."""
        if connection not in self._holders:
            self._waiting[connection] = None
            self._grant()
        return connection in self._holders

    def reserve(self, connection: ClientSocket, size: int) -> None:
        """Sets the bytes that are reserved for a holder."""
        self._reserved_bytes += size - self._holders[connection]
        self._holders[connection] = size
        self._grant()

    def release(self, connection: ClientSocket) -> None:
        """Ends the permit of `connection`, or its wait for one."""
        self._waiting.pop(connection, None)
        self._reserved_bytes -= self._holders.pop(connection, 0)
        self._grant()

    def _grant(self) -> None:
        while self._waiting and self._reserved_bytes < self.bytes_max:
            connection = self._waiting.popitem(last=False)[0]
            self._holders[connection] = RECEIVING_BYTES
            self._reserved_bytes += RECEIVING_BYTES
            connection.request_turn()
