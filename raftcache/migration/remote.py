"""A connection to a running Redis or Valkey, through redis-py.

Rules of this file:
- An import writes nothing. For strings it needs only SCAN, MGET and PTTL, and SELECT for a database other than 0.
  Collections also need TYPE and the commands that read their type. Every other command may be denied, renamed or missing.
- An import that scans uses one connection and never reconnects. Redis may have restarted, and then a SCAN cursor would skip keys
  silently.
- Replies are read one at a time, so only one value of a page is in memory.
"""

import os
import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from socket import socket
from typing import Any, NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote_to_bytes, urlsplit

import click
from redis import Connection, SSLConnection
from redis.exceptions import (
    AuthenticationError,
    InvalidResponse,
    NoPermissionError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisError,
    ResponseError,
)

from raftcache.errors import InvalidRequest, PermissionDenied
from raftcache.migration.keys.collection_reader import is_unknown_command
from raftcache.migration.keys.namespace_commands import RunCommands, info_fields
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.target import has_terminal

DATABASES_PROBED_MAX = 1024
"""The most databases that are searched for keys. Redis has 16 by default; beyond this number, INFO is trusted."""
DATABASES_PROBED_TOGETHER = 17
_NO_SUCH_DATABASE = (1 << 31) - 1
NO_TTL = -1
"""The reply of PTTL for a key that never expires. For a key that is gone it is -2."""
_URL_FORM = "write the URL as redis[s]://[USER@]HOST[:PORT][/DATABASE]"
_TLS_PARAMETERS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
"""The query parameters of a URL, named as in redis-py and Celery. By default Redis requires a client certificate."""
_PASSWORD_HINT = (
    "put Redis' password into REDISCLI_AUTH, or write redis://default@HOST to be prompted for it on a terminal"
)
REMEDIES = {
    "OOM": "free some memory in Redis, or raise its maxmemory",
    "READONLY": "use the address of a master that accepts writes",
    "MISCONF": "Redis cannot write to its disk; its log says why",
    "NOREPLICAS": "connect as many replicas as min-replicas-to-write demands",
    "LOADING": "try again when Redis has loaded its data",
}
"""What to do about an error reply, by its code."""


class KeyspaceCounts(NamedTuple):
    """The keys of one database. Redis also counts those that have expired but are not deleted yet."""

    total: int
    expiring: int
    """At least the number of keys that have a TTL, or a field with one."""


def key_counts(info: dict[str, str]) -> dict[int, KeyspaceCounts]:
    """Returns the counts of each database that has keys, given the fields of INFO."""
    found = {}
    for name, line in info.items():
        counts = {each: int(count) for each, count in re.findall(r"(\w+)=(\d+)", line)}
        if re.fullmatch(r"db\d+", name) and counts.get("keys"):
            expiring = sum(counts.get(each, 0) for each in ("expires", "subexpiry", "keys_with_volatile_items"))
            found[int(name[2:])] = KeyspaceCounts(counts["keys"], expiring)
    return found


def reject_raftcache(info: dict[str, str]) -> None:
    """Raises `CliError` if `info` is the INFO of raftcache, which would be compared with itself."""
    if "raftcache_version" in info:
        hint = "the URL must point to Redis, and --endpoints to raftcache"
        raise CliError("this is the Redis port of raftcache", code=ExitCode.USAGE, hint=hint)


def reject_same_database(info: dict[str, str], write: RunCommands, read: RunCommands) -> None:
    """Raises `CliError` if a copy would overwrite the keys that it reads, because the server with this `info` is a Redis
    port of the same cluster. It finds out by briefly writing a key to the destination, and looking for it in the source.
    """
    if "raftcache_version" not in info:
        return
    key, is_same = b"raftcache-probe:" + secrets.token_hex(16).encode(), False
    with suppress(InvalidRequest, PermissionDenied):
        write([[b"SET", key, b"", b"PX", b"60000"]])
        is_same = read([[b"EXISTS", key]]) == [1]
        write([[b"DEL", key]])
    if is_same:
        hint = "the URL must point to the other server, and --endpoints to raftcache"
        raise CliError("this would copy a database of the cluster onto itself", code=ExitCode.USAGE, hint=hint)


def reject_same_cluster(info: dict[str, str], own_info: dict[str, str]) -> None:
    """Raises `CliError` if `info`, the INFO of the server in the URL, comes from the same cluster as `own_info`."""
    if info.get("raftcache_cluster", "") == own_info.get("raftcache_cluster"):
        hint = "the URL must point to the destination, and --endpoints to the source"
        raise CliError("this is a Redis port of the cluster itself", code=ExitCode.USAGE, hint=hint)


def without_arguments(reply: str) -> str:
    """Returns an error reply without the arguments that it quotes for an unknown command, which may be secret."""
    return reply.partition(", with args")[0]


def error_text(reply: Exception) -> str:
    """Returns an error reply `without_arguments`, but with its code, which redis-py removes from some."""
    text, code = without_arguments(str(reply)), getattr(reply, "status_code", None)
    return f"{code} {text}" if code and not text.startswith(code) else text


class RemoteRedis:
    """A running Redis. Its methods raise `CliError`, whose message never has the password."""

    def __init__(self, connect: Callable[[], Connection], database: int | None) -> None:
        self.database = database
        """The database that the URL names, if it names one."""
        self.can_watch = True
        """False once Redis has denied WATCH or MULTI. The import may then miss that a key changes while it is read."""
        self._selected = 0
        self._connect = connect
        self._connection = connect()

    def close(self) -> None:
        self._connection.disconnect()  # type: ignore[no-untyped-call] # redis-py leaves it untyped

    def another(self) -> "RemoteRedis":
        """Opens another connection to the same server, for another thread. The caller must close it."""
        return RemoteRedis(self._connect, self.database)

    def open_socket(self) -> socket:
        """Opens another connection and logs in. Returns its socket, which the caller must close."""
        connection = self._connect()
        # redis-py has no public way to read the bytes of a replication stream.
        opened, connection._sock = connection._sock, None
        assert isinstance(opened, socket), "the connection is open"
        return opened

    def call(self, *words: bytes) -> Any:
        """Sends one command to Redis and returns its reply. Raises: `CliError` if the reply is an error."""
        reply = self.try_call(*words)
        if isinstance(reply, ResponseError):
            raise _to_cli_error(reply)
        return reply

    def try_call(self, *words: bytes) -> Any:
        """Sends one command to Redis and returns its reply. An error reply is returned as a `ResponseError`."""
        self._send([words])
        return self._receive()

    def info(self, *sections: bytes) -> dict[str, str]:
        """Returns the fields of Redis' INFO by name, or an empty dict if Redis refuses the command. Raises: `CliError`
        for a sentinel, which would look like an empty Redis.
        """
        fields = info_fields(self.try_call(b"INFO", *sections))
        if "sentinel" in (fields.get("redis_mode"), fields.get("server_mode")):
            raise CliError(
                "this is a sentinel, which has no keys", code=ExitCode.USAGE, hint="use the address of its master"
            )
        return fields

    def is_cluster_node(self, info: dict[str, str]) -> bool:
        """Returns whether this is a Redis Cluster node. If `info` is empty it sends HELLO, which no ACL denies."""
        if info:
            return info.get("cluster_enabled") == "1"
        hello = self.try_call(b"HELLO", b"2")
        return isinstance(hello, list) and b"cluster" in hello

    def database_sizes(self, info: dict[str, str]) -> dict[int, int] | None:
        """Returns each database that has keys with an estimate of their number, or None if the user lacks the permission
        to find all. `info` has the fields of INFO, if the user may call it.

        A count of 0 proves nothing, because servers such as Kvrocks count only on request. So such a database is scanned.
        """
        sizes, is_complete = {number: counts.total for number, counts in key_counts(info).items()}, True
        for number, size in self._probe_databases():
            is_complete = is_complete and size is not None
            sizes[number] = sizes.get(number) or size or 0
        self.try_call(b"SELECT", b"%d" % self._selected)
        return {number: size for number, size in sizes.items() if size} if info or is_complete else None

    def ignores_select(self) -> bool:
        """Returns whether SELECT accepts any number and changes nothing, as in Kvrocks."""
        reply, _ = self.read([[b"SELECT", b"%d" % _NO_SUCH_DATABASE], [b"SELECT", b"%d" % self._selected]])
        return not isinstance(reply, ResponseError)

    def check_has_databases(self) -> None:
        """Raises `CliError` if the server would merge the databases that an export writes to it."""
        if self.ignores_select():
            hint = "export each database to a server of its own, with /0 in the URL and --namespace"
            raise CliError("this server has only one database", code=ExitCode.PRECONDITION, hint=hint)

    def other_clients(self) -> list[str]:
        """Returns the addresses of all other clients except replicas and sentinels, or [] if Redis does not tell."""
        own, listed = self.try_call(b"CLIENT", b"ID"), self.try_call(b"CLIENT", b"LIST")
        lines = listed.decode(errors="replace").splitlines() if isinstance(listed, bytes) else []
        clients = [dict(re.findall(r"([\w-]+)=(\S*)", line)) for line in lines]
        others = [each for each in clients if each["id"] != str(own) and "S" not in each["flags"]]
        return [each["addr"] for each in others if not each["name"].startswith("sentinel-")]

    def select(self, database: int) -> None:
        """Makes the following commands use `database`."""
        if database != self._selected:
            self.call(b"SELECT", b"%d" % database)
            self._selected = database

    def reconnect(self) -> None:
        """Makes the next command open a new connection to the same database, free of unread replies."""
        self.close()
        self._connection.db = self._selected

    def _probe_databases(self) -> Iterator[tuple[int, int | None]]:
        """Yields each database with a lower bound of its number of keys, which is 0 only if it is empty, or with None
        if it cannot be searched. It leaves any database selected.
        """
        count = 1 if self.ignores_select() else DATABASES_PROBED_MAX
        for first in range(0, count, DATABASES_PROBED_TOGETHER):
            numbers = range(first, min(count, first + DATABASES_PROBED_TOGETHER))
            replies = self.read(
                [words for each in numbers for words in ([b"SELECT", b"%d" % each], [b"DBSIZE"], [b"SCAN", b"0"])]
            )
            for number, selected, size, page in zip(numbers, replies[::3], replies[1::3], replies[2::3], strict=True):
                # Without the permission to select, the connection is still in database 0.
                if number and isinstance(selected, ResponseError):
                    if isinstance(selected, NoPermissionError) or is_unknown_command(selected):
                        yield number, None
                    return
                yield number, size if isinstance(size, int) and size else self._count_first_keys(number, page)

    def _count_first_keys(self, database: int, page: Any) -> int | None:
        """Returns how many keys the first page of a scan has that is not empty. `page` is the reply to `SCAN 0`."""
        while isinstance(page, list) and page[0] != b"0" and not page[1]:
            _, page = self.read([[b"SELECT", b"%d" % database], [b"SCAN", page[0], b"COUNT", b"1000"]])
        return len(page[1]) if isinstance(page, list) else None

    def read_strings(self, keys: list[bytes]) -> Iterator[tuple[bytes, bytes | CliError | None, int]]:
        """Yields `(key, value, TTL in milliseconds or NO_TTL)` for each key.

        The value is None if the key is gone or is not a string, and an error if the user may not read the key. If the
        TTL changes while the key is read, the shorter one counts.
        """
        # MGET, because GET fails on other types. No MULTI, because the ACL category `read` lacks it.
        self._send([(name, key) for key in keys for name in (b"PTTL", b"MGET", b"PTTL")])
        for key in keys:
            before_ms, values, after_ms = replies = [self._receive() for _ in range(3)]
            error = next((reply for reply in replies if isinstance(reply, ResponseError)), None)
            if error is None:
                yield key, values[0], min({before_ms, after_ms} - {NO_TTL}, default=NO_TTL)
            elif isinstance(error, NoPermissionError):
                yield key, _to_cli_error(error), NO_TTL
            else:
                raise _to_cli_error(error)

    def types(self, keys: list[bytes]) -> list[str]:
        """Returns the name of each key's type, or `unknown` if Redis refuses to tell."""
        self._send([(b"TYPE", key) for key in keys])
        replies = [self._receive() for _ in keys]
        return [reply.decode(errors="replace") if isinstance(reply, bytes) else "unknown" for reply in replies]

    def read(self, commands: list[list[bytes]]) -> list[Any]:
        """Sends `commands` as one pipeline, and returns their replies, with a `ResponseError` for each error."""
        self._send(commands)
        return [self._receive() for _ in commands]

    def write(self, commands: list[list[bytes]]) -> list[Any]:
        """Runs `commands` as a transaction, and returns their replies.

        Raises: `InvalidRequest` if Redis lacks or denies one of them; `CliError` if it takes no writes, as when it is full.
        """
        # A command that is refused before it is queued aborts the others. But without MULTI they would run at once.
        self.call(b"MULTI")
        *queued, replies = self.read([*commands, [b"EXEC"]])
        for reply in (*queued, replies):
            if isinstance(reply, NoPermissionError) or is_unknown_command(reply):
                raise InvalidRequest(_to_cli_error(reply).message)
            if isinstance(reply, ResponseError):
                raise _to_cli_error(reply)
        if failure := next((each for each in replies if isinstance(each, OutOfMemoryError | ReadOnlyError)), None):
            raise _to_cli_error(failure)
        return list(replies)

    def watch(self, key: bytes) -> Callable[[], bool]:
        """Returns a function that tells whether `key` has changed since this call. If Redis denies WATCH or MULTI, the
        function reports no change, and `can_watch` becomes false.
        """
        # A refused EXEC ends an open MULTI too. An accepted one ends the watch of a key whose reading has failed.
        replies = self.read([[b"MULTI"], [b"EXEC"], [b"WATCH", key]]) if self.can_watch else []
        self.can_watch = self.can_watch and not any(isinstance(reply, ResponseError) for reply in replies)
        return lambda: self.can_watch and self.read([[b"MULTI"], [b"EXEC"]])[1] is None

    def _send(self, commands: Sequence[Sequence[bytes]]) -> None:
        """Sends `commands` to Redis as one pipeline, without reading their replies. Raises: `CliError`."""
        try:
            packed = self._connection.pack_commands(commands)  # type: ignore[no-untyped-call] # redis-py leaves it untyped
            self._connection.send_packed_command(packed)  # type: ignore[no-untyped-call] # and this one
        except RedisError as error:
            raise _to_cli_error(error) from None

    def _receive(self) -> Any:
        """Returns the next reply. An error reply is returned as a `ResponseError`. Raises: `CliError`."""
        try:
            return self._connection.read_response()
        except ResponseError as error:
            return error
        except RedisError as error:
            raise _to_cli_error(error) from None


@contextmanager
def open_remote(url: str, timeout: float) -> Iterator[RemoteRedis]:
    """Connects to the Redis at `url` and logs in. `timeout` is in seconds, for each step. The
    password comes from REDISCLI_AUTH, or from a prompt if the URL names a user.

    Raises: `CliError`.
    """
    parts = _parse_url(url)
    tls_files = _tls_files(parts)
    user, password = unquote_to_bytes(parts.username or ""), os.environb.get(b"REDISCLI_AUTH")
    if not password and user and has_terminal():
        password = os.fsencode(click.prompt("Password for Redis", hide_input=True, err=True))
    options: dict[str, Any] = {
        "host": parts.hostname,
        "port": parts.port or 6379,
        "username": user if password and user not in (b"", b"default") else None,
        "password": password,
        "protocol": 2,
        "driver_info": None,  # No CLIENT SETINFO, a failed call before Redis 7.2 (redis/redis-py#3085).
        "socket_timeout": timeout,
        "socket_connect_timeout": timeout,
        **tls_files,
    }

    def connect() -> Connection:
        connection = (SSLConnection if parts.scheme == "rediss" else Connection)(**options)
        try:
            connection.connect()  # type: ignore[no-untyped-call] # redis-py leaves it untyped
        except RedisError as error:
            failure = _to_cli_error(error)
            if failure.code is ExitCode.UNAVAILABLE:
                failure.hint = "check the host and the port; use rediss:// for a port with TLS, and redis:// otherwise"
            raise failure from None
        return connection

    with closing(RemoteRedis(connect, int(parts.path[1:]) if parts.path[1:] else None)) as remote:
        yield remote


def _tls_files(parts: SplitResult) -> dict[str, Any]:
    """Returns the files that the query of a URL names. Raises: `CliError` if it has anything else, or a file is missing."""
    files = dict(parse_qsl(parts.query, keep_blank_values=True))
    if files and (parts.scheme != "rediss" or not files.keys() <= set(_TLS_PARAMETERS)):
        hint = f"a rediss:// URL may end in ?{'&'.join(f'{name}=FILE' for name in _TLS_PARAMETERS)}"
        raise CliError(_URL_FORM, code=ExitCode.USAGE, hint=hint)
    for name, path in files.items():
        if not os.access(path, os.R_OK):
            raise CliError(f"cannot read the file {path}, which the URL specifies as {name}", code=ExitCode.USAGE)
    return files


def _parse_url(url: str) -> SplitResult:
    """Returns the parts of a Redis URL. Raises: `CliError` if it is malformed or holds a password.

    redis-py's parser is not used, because it reads a mistyped database as 0 and a missing host as localhost.
    """
    try:
        parts = urlsplit(url)
        valid = (parts.hostname or "").encode("idna") and parts.port != 0 and re.fullmatch(r"/?[0-9]{0,9}", parts.path)
    except ValueError:
        valid = None
    if not valid or parts.fragment:
        raise CliError(_URL_FORM, code=ExitCode.USAGE)
    if parts.path == "/":
        hint = "add the number of a database, or remove the / for all databases"
        raise CliError("the URL has no database after its /", code=ExitCode.USAGE, hint=hint)
    if parts.password:
        raise CliError(
            "the URL contains a password, which other users of this machine can see in the process list",
            code=ExitCode.USAGE,
            hint="put it into REDISCLI_AUTH, or write redis://default@HOST to be prompted for it",
        )
    return parts


def _to_cli_error(error: RedisError) -> CliError:
    """Returns an error of redis-py as a `CliError` with the fitting exit code."""
    if isinstance(error, InvalidResponse):
        return CliError("the server does not speak Redis' protocol")
    remedy = REMEDIES.get(error.status_code or str(error).partition(" ")[0], "")
    if not isinstance(error, ResponseError | AuthenticationError):
        return CliError(f"Redis cannot be reached: {error}", code=ExitCode.UNAVAILABLE, hint=remedy)
    text = error_text(error)
    denied = isinstance(error, AuthenticationError | NoPermissionError)
    hint = _PASSWORD_HINT if isinstance(error, AuthenticationError) else remedy
    if "without any password" in text:
        hint = "this Redis has no password: unset REDISCLI_AUTH"
    return CliError(f"Redis says: {text}", code=ExitCode.PERMISSION if denied else ExitCode.FAILURE, hint=hint)
