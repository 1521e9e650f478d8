"""The command SLOWLOG, which shows the slow log of the client's node.

A user sees its own commands. With the privilege `monitor` it sees those of all users, but of the others only the names.
"""

from typing import Final

from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import Needs, RedisCommand, parse_integer
from raftcache.gateway.redis.execution.pacing import Steps
from raftcache.gateway.redis.protocol.replies import CommandError, text
from raftcache.gateway.redis.state.slow_log import SlowCommand

_BAD_COUNT: Final = "ERR count should be greater than or equal to -1"
_HELP: Final = (
    "SLOWLOG shows the slow commands of this node's clients. Its subcommands are:",
    "GET [<count>]",
    "    Return the newest <count> entries: 10 by default, and all with -1.",
    "    An entry has an id, a Unix time, microseconds, the arguments, and the client's address and name.",
    "LEN",
    "    Return the number of entries.",
    "RESET",
    "    Remove all entries.",
    "HELP",
    "    Print this help.",
)


def _visible_entries(client: RedisClient) -> list[SlowCommand]:
    """Returns the entries of the slow log that `client` may know of, newest first."""
    entries, access = client.env.slow_log.entries, client.access
    if access.may_monitor():
        return list(entries)
    user_id = access.permissions.user_id
    return [each for each in entries if each.user_id == user_id] if access.usable else []


def _get(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs SLOWLOG GET. The deferred reply has the newest entries: 10, as many as the argument says, or all for -1."""
    if len(arguments) > 3:
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{text(arguments[1])}'. Try SLOWLOG HELP."
        )
    count = parse_integer(arguments[2], _BAD_COUNT) if len(arguments) == 3 else 10
    if count < -1:
        raise CommandError(_BAD_COUNT)
    entries = _visible_entries(client)[: None if count < 0 else count]
    return client.env.pacer.deferred_reply(_describe(entries, client.access.permissions.user_id))


def _describe(entries: list[SlowCommand], user_id: int) -> Steps:
    """Builds the reply of SLOWLOG GET for the user with this id, and yields after each entry."""
    rows = []
    for each in entries:
        arguments = each.arguments
        if each.user_id != user_id and len(arguments) > 1:
            arguments = [arguments[0], b"(redacted)"]
        rows.append([each.id, each.time_ms // 1000, each.took_us, arguments, each.address.encode(), each.client_name])
        yield
    return rows


def _reset(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs SLOWLOG RESET, which empties the slow log of this node."""
    client.env.slow_log.entries.clear()
    client.access.record_change("redis.slowlog|reset", "this node", None)
    return "OK"


_FLAGS: Final = "admin loading stale"

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("slowlog|get", -2, _FLAGS, serve=_get, needs=Needs.USER),
    RedisCommand("slowlog|len", 2, _FLAGS, serve=lambda client, _: len(_visible_entries(client)), needs=Needs.USER),
    RedisCommand("slowlog|reset", 2, _FLAGS, serve=_reset, needs=Needs.OPERATE),
    RedisCommand("slowlog|help", 2, "loading stale", serve=lambda client, _: list(_HELP), needs=Needs.USER),
]
