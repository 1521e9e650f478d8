"""The gRPC admin method that runs Redis commands. By it, `raftcache export` and `import` reach the elements of
collections in any namespace, and without a Redis port.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.login import Login
from raftcache.errors import BatchTooLarge, InvalidRequest, Unavailable
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.redis.protocol.packing import packed_count
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME

COMMANDS_MAX: Final = 512
"""The most commands in one call. They are checked in one step, which takes a few milliseconds."""
ARGUMENTS_MAX: Final = 250_000
"""The most arguments of all commands of one call. It bounds their memory."""

RedisRunner = Callable[[Login, str, list[list[bytes] | bytes], str], Awaitable[list[bytes]]]
"""A function that runs Redis commands for a login in the named namespace, and returns their replies in RESP2. A command
may be packed. The last parameter is the caller's `Seal.writer`, or "".
"""


class RedisCommandService:
    """Implements the gRPC admin method `RunRedisCommands`, by passing its commands to the node's Redis server."""

    def __init__(self, run: RedisRunner | None) -> None:
        self._run = run

    async def run_redis_commands(
        self, request: admin_pb2.RunRedisCommandsRequest, caller: AdminCaller
    ) -> admin_pb2.RunRedisCommandsResponse:
        """Runs Redis commands in a namespace with the caller's rights, and returns their encoded replies."""
        commands = request.commands
        counts = [packed_count(each.packed) if each.packed else len(each.arguments) for each in commands]
        if len(commands) > COMMANDS_MAX or sum(counts) > ARGUMENTS_MAX:
            raise BatchTooLarge(
                f"a call may contain at most {COMMANDS_MAX} Redis commands, with {ARGUMENTS_MAX} arguments in total"
            )
        if not commands or not all(counts):
            raise InvalidRequest("a Redis command is missing or empty", metadata={"field": "commands"})
        if self._run is None:
            raise Unavailable("this node does not run Redis commands")
        namespace = request.namespace or DEFAULT_NAME
        replies = await self._run(
            caller.login, namespace, [each.packed or list(each.arguments) for each in commands], request.writer
        )
        return admin_pb2.RunRedisCommandsResponse(replies=replies)
