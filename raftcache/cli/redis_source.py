"""A running Redis, as far as an import reads it: RESP2 over one blocking socket. Nothing is written to it."""

import os
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit

from raftcache.cli.exits import Exit, Failure

LINE_BYTES_MAX = 64 << 10
BULK_BYTES_MAX = 512 << 20
"""Redis' own limits."""


class RedisSource:
    """One database. Everything here raises `Failure`, whose text never has the password."""

    def __init__(self, connection: socket.socket, database: int) -> None:
        self.database = database
        self._connection = connection
        self._replies = connection.makefile("rb")

    def close(self) -> None:
        self._replies.close()

    def call(self, *words: bytes) -> Any:
        """The reply to one command."""
        self._send([words])
        return self._receive()

    def info(self) -> dict[str, str]:
        """The fields of INFO."""
        return dict(
            line.split(":", 1) for line in self.call(b"INFO").decode(errors="replace").splitlines() if ":" in line
        )

    def read(self, keys: list[bytes]) -> Iterator[tuple[bytes, bytes | None, int]]:
        """Each key with its value and PTTL, as of one moment. The value is None if the key is gone, or is no string."""
        # MGET, because GET fails on other types.
        self._send([words for key in keys for words in [(b"MULTI",), (b"MGET", key), (b"PTTL", key), (b"EXEC",)]])
        for key in keys:
            (value,), ttl_ms = [self._receive() for _ in range(4)][-1]
            yield key, value, ttl_ms

    def _send(self, commands: list[tuple[bytes, ...]]) -> None:
        parts = []
        for words in commands:
            parts += [b"*%d\r\n" % len(words), *[b"$%d\r\n%b\r\n" % (len(word), word) for word in words]]
        with _translated():
            self._connection.sendall(b"".join(parts))

    def _receive(self) -> Any:
        with _translated():
            return self._parse()

    def _parse(self) -> Any:
        line = _whole(self._replies.readline(LINE_BYTES_MAX))
        kind, rest = line[:1], line[1:]
        if kind == b"-":
            code = Exit.PERMISSION if rest.startswith((b"NOAUTH", b"WRONGPASS", b"NOPERM")) else Exit.FAILURE
            # Redis quotes the arguments of a command that it does not know.
            raise Failure(f"Redis says: {rest.partition(b', with args')[0].decode(errors='replace')}", code=code)
        if kind == b"+":
            return rest
        number = int(rest)
        if kind == b":":
            return number
        if kind == b"*":
            return [self._parse() for _ in range(number)]
        if kind != b"$" or number > BULK_BYTES_MAX:
            raise ValueError(line)
        return None if number < 0 else _whole(self._replies.read(number + 2), size=number + 2)


@contextmanager
def open_source(url: str, timeout: float) -> Iterator[RedisSource]:
    """Connects, logs in and selects the database. `timeout`: seconds for each step. Raises: `Failure`."""
    usage = Failure("a Redis is named redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]", code=Exit.USAGE)
    try:
        parts = urlsplit(url)
        port, database = parts.port or 6379, int(parts.path.lstrip("/") or 0)
    except ValueError:
        raise usage from None
    if not parts.hostname or parts.query or parts.fragment:
        raise usage
    with ExitStack() as stack:
        with _translated():
            connection = stack.enter_context(socket.create_connection((parts.hostname, port), timeout))
            if parts.scheme == "rediss":
                secured = ssl.create_default_context().wrap_socket(connection, server_hostname=parts.hostname)
                connection = stack.enter_context(secured)
        source = RedisSource(connection, database)
        stack.callback(source.close)
        if password := unquote_to_bytes(parts.password or "") or os.environb.get(b"REDISCLI_AUTH"):
            source.call(b"AUTH", *([unquote_to_bytes(parts.username)] if parts.username else []), password)
        if database:
            source.call(b"SELECT", b"%d" % database)
        yield source


def _whole(data: bytes, size: int = 0) -> bytes:
    if len(data) < size or not data.endswith(b"\r\n"):
        raise ConnectionError("the connection has ended")
    return data[:-2]


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Failure(f"Redis cannot be read: {error}", code=Exit.UNAVAILABLE) from error
    except (ValueError, RecursionError) as error:
        raise Failure("the source does not speak Redis' protocol") from error
