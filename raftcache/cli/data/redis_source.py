"""A running Redis, as far as an import reads it: RESP2 over one blocking socket. Nothing is written to it.

An import needs only SCAN, MGET and PTTL, and SELECT for another database than 0. Every other command may be denied, renamed or missing.
"""

import os
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit

from raftcache.cli.toolkit.exits import CliError, ExitCode

LINE_BYTES_MAX = 64 << 10
BULK_BYTES_MAX = 512 << 20
"""Redis' own limits."""
DATABASES_PROBED_MAX = 1024
"""Without INFO, each database costs two round trips. Redis has 16 by default."""
NO_TTL = -1
"""What PTTL answers for a key that never expires. For a key that is gone it answers -2."""


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """An error that Redis sent as the reply to a command."""

    text: str

    def failure(self) -> CliError:
        """Returns the error that ends the import."""
        denied = self.text.startswith(("NOAUTH", "WRONGPASS", "NOPERM"))
        return CliError(f"Redis says: {self.text}", code=ExitCode.PERMISSION if denied else ExitCode.FAILURE)


class RedisSource:
    """One database. Everything here raises `CliError`, whose text never has the password."""

    def __init__(self, connection: socket.socket, database: int) -> None:
        self.database = database
        self._connection = connection
        self._replies = connection.makefile("rb")

    def close(self) -> None:
        self._replies.close()

    def call(self, *words: bytes) -> Any:
        """Sends one command to Redis and returns its reply. Raises: `CliError` if the reply is an error."""
        reply = self.try_call(*words)
        if isinstance(reply, ErrorReply):
            raise reply.failure()
        return reply

    def try_call(self, *words: bytes) -> Any:
        """Sends one command to Redis and returns its reply. An error is returned as an `ErrorReply`, not raised."""
        self._send([words])
        return self._receive()

    def info(self) -> dict[str, str]:
        """Returns the fields of Redis' INFO by name, or an empty dict if Redis refuses the command."""
        reply = self.try_call(b"INFO")
        lines = reply.decode(errors="replace").splitlines() if isinstance(reply, bytes) else []
        return dict(line.split(":", 1) for line in lines if ":" in line)

    def is_cluster_node(self, info: dict[str, str]) -> bool:
        """Returns whether the source is part of a Redis Cluster. If `info` is empty it sends HELLO, which no ACL
        denies.
        """
        if info:
            return info.get("cluster_enabled") == "1"
        hello = self.try_call(b"HELLO", b"2")
        return isinstance(hello, list) and b"cluster" in hello

    def other_databases(self, info: dict[str, str]) -> dict[int, int] | None:
        """Returns the number of keys in each other database that has any; None if the user may not find that out."""
        if info:
            found = [(re.fullmatch(r"db(\d+)", name), re.match(r"keys=(\d+)", value)) for name, value in info.items()]
            sizes: dict[int, int] | None = {int(name[1]): int(keys[1]) for name, keys in found if name and keys}
        else:
            sizes = self._probe_databases()
        return sizes and {number: size for number, size in sizes.items() if size and number != self.database}

    def _probe_databases(self) -> dict[int, int] | None:
        sizes: dict[int, int] = {}
        for number in range(DATABASES_PROBED_MAX):
            if isinstance(self.try_call(b"SELECT", b"%d" % number), ErrorReply):
                break
            sizes[number] = self.try_call(b"DBSIZE")
        if not sizes:
            return None
        self.call(b"SELECT", b"%d" % self.database)
        return sizes if all(isinstance(size, int) for size in sizes.values()) else None

    def read(self, keys: list[bytes]) -> Iterator[tuple[bytes, bytes | ErrorReply | None, int]]:
        """Yields `(key, value, TTL in milliseconds or NO_TTL)` for each key. The value is None if the key is gone or is
        not a string.

        The value is an `ErrorReply` if the user may not read the key. If the TTL changes while the key is read, the shorter one counts.
        """
        # MGET, because GET fails on other types. No MULTI, because the ACL category `read` lacks it.
        self._send([(name, key) for key in keys for name in (b"PTTL", b"MGET", b"PTTL")])
        for key in keys:
            before_ms, values, after_ms = replies = [self._receive() for _ in range(3)]
            error = next((reply for reply in replies if isinstance(reply, ErrorReply)), None)
            if error is None:
                yield key, values[0], min({before_ms, after_ms} - {NO_TTL}, default=NO_TTL)
            elif error.text.startswith("NOPERM"):
                yield key, error, NO_TTL
            else:
                raise error.failure()

    def types(self, keys: list[bytes]) -> list[str]:
        """Returns the name of each key's type, or `unknown` if Redis refuses to tell."""
        self._send([(b"TYPE", key) for key in keys])
        replies = [self._receive() for _ in keys]
        return [reply.decode(errors="replace") if isinstance(reply, bytes) else "unknown" for reply in replies]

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
            # Redis quotes the arguments of a command that it does not know.
            return ErrorReply(rest.partition(b", with args")[0].decode(errors="replace"))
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
    """Connects, logs in and selects the database. `timeout`: seconds for each step. Raises: `CliError`."""
    usage = CliError("a Redis is named redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]", code=ExitCode.USAGE)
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
        raise CliError(f"Redis cannot be read: {error}", code=ExitCode.UNAVAILABLE) from error
    except (ValueError, RecursionError) as error:
        raise CliError("the source does not speak Redis' protocol") from error
