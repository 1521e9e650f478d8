"""Runs Redis commands that have arrived without a Redis connection, such as those of `raftcache import`."""

import asyncio

from raftcache.catalog.namespaces import check_name
from raftcache.errors import CrossSlot, InvalidRequest, RaftCacheError
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.redis.protocol.replies import CommandError, encode, keyword
from raftcache.redis.runtime.command_table import CommandCall, RequiredRight, slots_of


async def run_detached(client: RedisClient, commands: list[list[bytes]]) -> list[bytes]:
    """Runs Redis key commands without a Redis connection, for an admin call, and returns their encoded replies.

    `client` must be newly created, and supplies the login and the namespace. The commands of each slot run atomically.
    A cancellation takes effect only after all commands have finished. FUNCTION runs too, if it is the only command.

    Raises: `InvalidRequest`, `PermissionDenied` or `NamespaceNotFound` before anything has run. If all keys are in one
    slot and the commands fail as a whole, it raises that error too.
    """
    check_name(client.namespace)
    pinned = bool(client.services.databases.is_pinned(client.namespace))
    try:
        client.access.admit("redis.exec")
        if len(commands) == 1 and keyword(commands[0][0]) == b"FUNCTION":
            return [await _serve(client, commands[0])]
        if not client.access.has_right_in(client.namespace):
            forbidden = f"read or write any key in namespace '{client.namespace}'"
            raise client.env.gateway.authorizer.deny(client.connection.login, "redis.exec", forbidden)
        calls = [_checked_call(client, arguments, pinned=pinned) for arguments in commands]
    except CommandError as error:
        raise InvalidRequest(str(error)) from error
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


async def _serve(client: RedisClient, arguments: list[bytes]) -> bytes:
    """Runs a command without keys, and returns its encoded reply. Raises: `CommandError`, `RaftCacheError`."""
    command = client.table.find(arguments)
    call = CommandCall(command, arguments, command.checked_keys(arguments, client.env.limits))
    replies: asyncio.Queue[object] = asyncio.Queue()
    client.serve(call, replies.put_nowait)
    reply = await replies.get()
    if isinstance(reply, RaftCacheError) and not isinstance(reply, InvalidRequest):
        raise reply
    return encode(reply, 2)


def _checked_call(client: RedisClient, arguments: list[bytes], *, pinned: bool) -> CommandCall:
    """Returns the command with these `arguments`, after checking that it is a command on the keys of one slot, and that
    `client` may run it. Raises: `CommandError`, `InvalidRequest`, `PermissionDenied`.
    """
    command = client.table.find(arguments)
    if command.run is None or command.needs is not RequiredRight.KEYS:
        raise InvalidRequest(f"'{command.name}' is available only on a Redis port")
    if command.multi_slot is not None and len(arguments) > 2:
        raise InvalidRequest(f"'{command.name}' accepts multiple keys only on a Redis port")
    call = CommandCall(command, arguments, command.checked_keys(arguments, client.env.limits), pinned)
    client.access.require(call, client.namespace)
    if len(slots_of([call])) > 1:
        raise CrossSlot(f"the keys of '{command.name}' are in different slots")
    return call
