"""The command SLOWLOG, which shows the slow log of the client's node.

A user sees its own commands. With the privilege `monitor` it sees those of all users, but of the others only the names.
"""

from typing import Final

from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.state.slow_log import SlowCommand
from raftcache.redis.commands.arguments import parse_at_least
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import Steps
from raftcache.redis.runtime.syntax import NO_ARGUMENTS, optional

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
    """Returns the slow log, newest first. Without the privilege `monitor`, `client` sees only its user's entries."""
    entries, access = client.env.slow_log.entries, client.access
    if access.may_monitor():
        return list(entries)
    user_id = access.permissions.user_id
    return [each for each in entries if each.user_id == user_id] if access.usable else []


def _get(client: RedisClient, count: int | None) -> object:
    """Runs SLOWLOG GET. The deferred reply has the newest `count` entries: 10 by default, and all for -1."""
    count = 10 if count is None else count
    entries = _visible_entries(client)[: None if count < 0 else count]
    return client.env.pacer.deferred_reply(_describe(entries, client.access.permissions.user_id))


def _describe(entries: list[SlowCommand], user_id: int) -> Steps:
    """Builds the reply of SLOWLOG GET for the user with this id, and yields after each entry."""
    rows = []
    for each in entries:
        name, *rest = each.arguments
        arguments = [name, b"(redacted)"] if rest and each.user_id != user_id else each.arguments
        rows.append([each.id, each.time_ms // 1000, each.took_us, arguments, each.address.encode(), each.client_name])
        yield
    return rows


def _reset(client: RedisClient) -> object:
    """Runs SLOWLOG RESET, which empties the slow log of this node."""
    client.env.slow_log.entries.clear()
    client.access.record_change("redis.slowlog|reset", "this node", None)
    return "OK"


_FLAGS: Final = "admin loading stale"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command(
        "slowlog|get", _FLAGS, optional(lambda count: parse_at_least(count, -1, _BAD_COUNT)), _get, RequiredRight.USER
    ),
    gateway_command(
        "slowlog|len", _FLAGS, NO_ARGUMENTS, lambda client: len(_visible_entries(client)), RequiredRight.USER
    ),
    gateway_command("slowlog|reset", _FLAGS, NO_ARGUMENTS, _reset, RequiredRight.OPERATE),
    gateway_command("slowlog|help", "loading stale", NO_ARGUMENTS, lambda client: list(_HELP), RequiredRight.USER),
]
