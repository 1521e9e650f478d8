"""Runs Redis commands in a namespace through the admin service, so that no Redis port and no Redis library
is needed.
"""

from collections.abc import Callable
from io import BytesIO
from typing import Any

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import DeadlineExpired, InvalidRequest, RaftCacheError
from raftcache.redis.protocol.packing import pack
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode

LISTED_WORDS_MAX = 30
"""A longer command is packed. The 512 commands of a call then stay within the 16,384 fields that a node accepts."""

Command = list[bytes]
"""The name and the arguments of a Redis command."""
RunCommands = Callable[[list[Command]], list[Any]]
"""Runs commands atomically in each slot, and returns their replies, with an exception for each error."""


class ErrorReply(Exception):
    """The error reply of one Redis command. Its text begins with the error code, such as `WRONGTYPE`."""


class NamespaceCommands:
    """Runs Redis commands on the keys of one namespace. Within one call, the commands for the same slot run atomically.

    A reply is bytes, an integer, None, a list of replies, or an `ErrorReply`. The methods raise `CliError` if no node
    responds, and `RaftCacheError` if the call is refused, or if its commands are in one slot and fail together.
    """

    def __init__(self, admin: AdminClient, namespace: str, writer: str = "") -> None:
        """`writer` is the token with which writes pass a seal."""
        self._writer = writer
        self._admin = admin
        self._namespace = namespace

    def read(self, commands: list[Command]) -> list[Any]:
        """Runs commands that change nothing, and returns their replies."""
        return self.run_with_retries(commands)

    def try_read(self, commands: list[Command]) -> list[Any]:
        """Is `read`, but if the commands fail together, as when they exceed a limit, every reply is an `ErrorReply`."""
        try:
            return self.read(commands)
        except InvalidRequest as error:
            return [ErrorReply(error.message)] * len(commands)

    def run_with_retries(self, commands: list[Command]) -> list[Any]:
        """Runs commands that are safe to repeat, and returns their replies. It retries while no node responds."""
        response = self._admin.call_with_retries(self._request(commands))
        return [_decode(BytesIO(reply)) for reply in response.replies]

    def write(self, commands: list[Command]) -> list[Any]:
        """Runs commands at most once, and returns their replies."""
        self._admin.restart_deadline()
        response = self._admin.send(self._request(commands))
        return [_decode(BytesIO(reply)) for reply in response.replies]

    def info(self) -> dict[str, str]:
        """Returns the fields of the section `server` of a node's INFO, by name."""
        return info_fields(*self.read([[b"INFO", b"server"]]))

    def default_ttl_ms(self) -> int:
        """Returns the TTL that the namespace gives to keys that are written without one, or 0 if it gives none."""
        request = admin_pb2.ListNamespacesRequest(name=self._namespace or "default")
        listed = self._admin.call_with_retries(request)
        return listed.namespaces[0].settings.default_ttl_ms

    def _request(self, commands: list[Command]) -> admin_pb2.RunRedisCommandsRequest:
        message = admin_pb2.RedisCommand
        messages = [
            message(packed=pack(each)) if len(each) > LISTED_WORDS_MAX else message(arguments=each) for each in commands
        ]
        return admin_pb2.RunRedisCommandsRequest(namespace=self._namespace, commands=messages, writer=self._writer)


def info_fields(reply: object) -> dict[str, str]:
    """Returns the fields of a reply to INFO by name, or nothing if it is an error."""
    lines = reply.decode(errors="replace").splitlines() if isinstance(reply, bytes) else []
    return dict(line.split(":", 1) for line in lines if ":" in line)


def is_outage(error: CliError | RaftCacheError) -> bool:
    """Returns whether a call may succeed when it is repeated later."""
    if isinstance(error, CliError):
        return error.code is ExitCode.UNAVAILABLE
    return error.retryable or not error.definite or isinstance(error, DeadlineExpired)


def _decode(data: BytesIO) -> Any:
    """Reads one reply in RESP2 from `data`, and returns it."""
    line = data.readline()
    kind, rest = line[:1], line[1:-2]
    if kind == b"+":
        return rest
    if kind == b"-":
        return ErrorReply(rest.decode(errors="replace"))
    number = int(rest)
    if kind == b":":
        return number
    if number < 0:
        return None
    return data.read(number + 2)[:-2] if kind == b"$" else [_decode(data) for _ in range(number)]
