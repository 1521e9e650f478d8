"""Runs Redis commands that have arrived without a Redis connection, such as those of `raftcache import`."""

import asyncio
from functools import partial
from typing import Final

from raftcache.catalog.namespaces import check_name
from raftcache.errors import CrossSlot, InvalidRequest, RaftCacheError
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.serving import serve
from raftcache.node.admin.peer_client import wait_for_callback
from raftcache.redis.protocol.packing import unpack
from raftcache.redis.protocol.replies import CommandError, encode
from raftcache.redis.runtime.command_table import CommandCall, RequiredRight, slots_of
from raftcache.redis.runtime.pausing import pausable_steps, pause

_WITHOUT_KEYS: Final = ("function", "migration", "command", "info", "config|get")
"""The commands, or families of them, that may be the only command of a call although they use no keys."""


async def run_detached(client: RedisClient, commands: list[list[bytes] | bytes]) -> list[bytes]:
    """Runs Redis commands without a Redis connection, for an admin call, and returns their encoded replies.

    `client` must be newly created, and supplies the login and the namespace. A command may be packed. The commands of
    each slot run atomically. A cancellation takes effect only after all commands have finished.

    Raises: `InvalidRequest`, `PermissionDenied` or `NamespaceNotFound` before anything has run. If all keys are in one
    slot and the commands fail as a whole, it raises that error too.
    """
    check_name(client.namespace)
    check = pausable_steps(partial(_checked_calls, client, commands))
    calls: list[CommandCall] = await wait_for_callback(partial(client.env.pacer.run, check))
    if calls[0].command.needs is not RequiredRight.KEYS:
        return [await _serve(client, calls[0])]
    client.env.gateway.routes.namespace(client.namespace)
    finished = asyncio.Event()
    request = client.multi_slot(calls, lambda _: finished.set())
    client.env.pacer.start(request.start())
    try:
        await finished.wait()
    except asyncio.CancelledError:
        # Only the limit on concurrent admin calls bounds the memory of these commands, so the call must outlast them.
        client.connection.lost = True
        await finished.wait()
        raise
    if request.failure is not None and len(slots_of(calls)) == 1:
        raise request.failure
    return request.replies


async def _serve(client: RedisClient, call: CommandCall) -> bytes:
    """Runs a command without keys, and returns its encoded reply. Raises: `RaftCacheError`."""
    replies: asyncio.Queue[object] = asyncio.Queue()
    serve(client, call, replies.put_nowait)
    reply = await replies.get()
    if isinstance(reply, RaftCacheError) and not isinstance(reply, InvalidRequest):
        raise reply
    return encode(reply, 2)


def _checked_calls(client: RedisClient, commands: list[list[bytes] | bytes]) -> list[CommandCall]:
    """Checks that `client` may run `commands`, and that they may run in this way. Raises: `RaftCacheError`."""
    pinned = bool(client.services.databases.is_pinned(client.namespace))
    try:
        client.access.admit("redis.exec")
        return [
            _checked_call(client, _arguments(each), pinned=pinned, is_alone=len(commands) == 1) for each in commands
        ]
    except CommandError as error:
        raise InvalidRequest(str(error)) from error


def _arguments(command: list[bytes] | bytes) -> list[bytes]:
    if isinstance(command, list):
        return command
    pause()
    try:
        return unpack(command)
    except (ValueError, IndexError):
        raise InvalidRequest("a packed command is malformed", metadata={"field": "packed"}) from None


def _checked_call(client: RedisClient, arguments: list[bytes], *, pinned: bool, is_alone: bool) -> CommandCall:
    """Returns the command with these `arguments`. Unless it is one of `_WITHOUT_KEYS`, its keys must be in one slot.

    Raises: `CommandError`, `InvalidRequest`, `PermissionDenied`.
    """
    command = client.table.find(arguments)
    if command.run is None or command.needs is not RequiredRight.KEYS:
        if not (is_alone and command.handler.serve and command.name.startswith(_WITHOUT_KEYS)):
            raise InvalidRequest(f"'{command.name}' is available only on a Redis port")
    elif not client.access.has_right_in(client.namespace):
        forbidden = f"read or write any key in namespace '{client.namespace}'"
        raise client.env.gateway.authorizer.deny(client.connection.login, "redis.exec", forbidden)
    if command.multi_slot is not None and len(arguments) > 2:
        raise InvalidRequest(f"'{command.name}' accepts multiple keys only on a Redis port")
    call = CommandCall(command, arguments, command.checked_keys(arguments, client.env.limits), pinned)
    client.access.require(call, client.namespace)
    if command.handler.on_accepted is not None:
        command.parser.call(command.handler.on_accepted, arguments, client)
    if len(slots_of([call])) > 1:
        raise CrossSlot(f"the keys of '{command.name}' are in different slots")
    return call
