"""A Redis connection that takes encoded commands, never retries, and returns errors instead of raising them."""

import socket
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import hiredis

Command = Sequence[bytes | str | int]

REPLY_SECONDS = 600.0
SOCKET_BUFFER_BYTES = 16 << 10
"""A request of at most this size fits into the socket's buffer, so it can be sent before any reply is read."""


def encoded(commands: Iterable[Command]) -> bytes:
    return b"".join(hiredis.pack_command(tuple(each)) for each in commands)


def errors_in(reply: object) -> Iterator[str]:
    """Yields the text of each error in a reply, however deep it is nested."""
    if isinstance(reply, Exception):
        yield str(reply)
    elif isinstance(reply, list):
        for each in reply:
            yield from errors_in(each)


class Connection:
    """A connection to a port of 127.0.0.1. If it breaks or times out, the last reply is that `OSError`."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), REPLY_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = hiredis.Reader()

    def call(self, *command: bytes | str | int) -> object:
        return self.exchange(encoded([command]), 1)[0]

    def pipeline(self, commands: Sequence[Command]) -> list[object]:
        return self.exchange(encoded(commands), len(commands))

    def exchange(self, request: bytes, count: int) -> list[object]:
        """Sends `request`, and returns `count` replies."""
        if len(request) <= SOCKET_BUFFER_BYTES:
            self.send(request)
            return self.read(count)
        with ThreadPoolExecutor(1) as sender:
            sender.submit(self.send, request)
            return self.read(count)

    def send(self, request: bytes) -> None:
        with suppress(OSError):  # The server may have said why it closed the connection, which `read` will find.
            self._socket.sendall(request)

    def read(self, count: int) -> list[object]:
        replies: list[object] = []
        try:
            while len(replies) < count:
                if (reply := self._reader.gets()) is not False:
                    replies.append(reply)
                elif received := self._socket.recv(1 << 18):
                    self._reader.feed(received)
                else:
                    raise ConnectionResetError("the server has closed the connection")
        except OSError as error:
            replies.append(error)
        return replies

    def close(self) -> None:
        """Closes the connection, which also ends a call that another thread is waiting for."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
