"""The commands about the connection and the server, which clients send when they connect and which tools use:
PING, COMMAND and others. INFO is in `info`.
"""

from functools import partial
from typing import Final

from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.redis.commands.arguments import parse_at_least, parse_timeout_ms
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError, WrongArity, keyword, refusal, set_reply
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.syntax import (
    INTEGER,
    NO_ARGUMENTS,
    OPTIONS,
    STRING,
    STRINGS,
    ArgumentReader,
    one,
    optional,
    parse_integer,
)

# --- The connection ---------------------------------------------------------------------------------------------------


def _ping(caller: object, message: bytes | None) -> object:
    """Returns the reply of PING or ECHO: the argument if there is one, and otherwise PONG."""
    return "PONG" if message is None else message


def _ping_client(client: RedisClient, message: bytes | None) -> object:
    """Runs PING outside a script. A RESP2 subscriber gets the reply in the form of a pub/sub message."""
    return [b"pong", message or b""] if client.is_resp2_subscriber() else _ping(client, message)


def _quit(client: RedisClient, ignored: list[bytes]) -> object:
    """Runs QUIT, which replies OK and then closes the connection."""
    client.connection.quit()
    return "OK"


def _reset(client: RedisClient) -> object:
    """Runs RESET, which returns the client to the state of a new connection."""
    client.reset()
    return "RESET"


# --- The server -------------------------------------------------------------------------------------------------------


def _time(now_ms: int) -> object:
    """Returns the reply of TIME for a Unix time in milliseconds: seconds and microseconds."""
    return [b"%d" % (now_ms // 1000), b"%d" % (now_ms % 1000 * 1000)]


def _wait(client: RedisClient, replicas: int, timeout_ms: int) -> object:
    """Runs WAIT, which replies at once. It returns the number of followers that certainly have every acknowledged
    write: the size of a majority, minus one for the leader.
    """
    return min([len(shard.replica_nodes) // 2 for shard in client.env.gateway.routes.table().shards], default=0)


def _waitaof(client: RedisClient, local: int, replicas: int, timeout_ms: int) -> object:
    """Runs WAITAOF. The majority that has a write has also synced it, so the reply counts the same copies as WAIT."""
    return [1, _wait(client, replicas, timeout_ms)]


def _parse_local_count(argument: bytes) -> int:
    count = parse_integer(argument)
    if count not in (0, 1):
        raise CommandError("ERR value is out of range, value must between 0 and 1")
    return count


def _monitor(client: RedisClient) -> object:
    """Runs MONITOR, after which the client gets a line for each command that any node accepts."""
    client.transaction.refuse_if_open()
    client.access.record_change("redis.monitor", "all Redis databases", None)
    return DeferredReply(partial(client.services.monitors.add, client))


def _command_row(command: RedisCommand, protocol: int) -> object:
    """Returns the entry for one command in the reply of COMMAND INFO. It has no ACL categories, tips or key specs."""
    first, last, step = command.parser.key_positions
    flags = set_reply(command.flags, protocol)
    subcommands = [_command_row(each, protocol) for each in command.subcommands.values()]
    return [command.name.encode(), command.parser.arity, flags, first, last, step, [], [], [], subcommands]


def _all_commands(client: RedisClient) -> dict[bytes, RedisCommand]:
    """Returns the commands and subcommands by their names in lower case."""
    tops = client.table.commands.values()
    return {each.name.encode(): each for top in tops for each in [top, *top.subcommands.values()]}


def _command_info(client: RedisClient, asked: list[bytes]) -> object:
    """Runs COMMAND or COMMAND INFO, which describe the named commands or else all. An unknown one gets nil."""
    commands = _all_commands(client)
    names = [keyword(name).lower() for name in asked or client.table.commands]
    rows = {name: _command_row(commands[name], client.protocol) for name in commands.keys() & names}
    return [rows.get(name) for name in names]


def _command_list(client: RedisClient, options: ArgumentReader) -> object:
    kind, glob = b"PATTERN", b"*"
    if options.left() == 3 and options.accept(b"FILTERBY"):
        kind, glob = keyword(options.take()), keyword(options.take()).lower()
    options.finish()
    if kind == b"ACLCAT":
        raise refusal("ERR raftcache has no ACL categories, because its roles grant permissions on keys")
    if kind not in (b"PATTERN", b"MODULE"):
        raise CommandError(SYNTAX_ERROR)
    return list(filter(GlobPattern(glob).matches, _all_commands(client))) if kind == b"PATTERN" else []


def _command_keys(client: RedisClient, arguments: list[bytes]) -> object:
    try:
        command = client.table.find(arguments)
    except CommandError as error:
        known = isinstance(error, WrongArity)
        problem = "number of arguments specified for command" if known else "command specified"
        raise CommandError(f"ERR Invalid {problem}") from None
    try:
        keys = command.keys(arguments)
    except CommandError:
        keys = []
    if not keys and not command.parser.has_movable_keys:
        raise CommandError("ERR The command has no key arguments")
    if not keys and command.needs is RequiredRight.KEYS:
        raise CommandError("ERR Invalid arguments specified for command")
    return keys


_FLAGS: Final = "loading stale"
_NOSCRIPT_FLAGS: Final = "noscript loading stale"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command(
        "ping",
        "fast",
        optional(bytes, arity_error=True),
        _ping_client,
        RequiredRight.USER,
        run=_ping,
        while_subscribed=True,
    ),
    gateway_command("echo", "fast", STRING, _ping, RequiredRight.USER, run=_ping),
    gateway_command(
        "quit",
        _NOSCRIPT_FLAGS,
        STRINGS.at_least(0),
        _quit,
        RequiredRight.NOTHING,
        in_multi="now",
        while_subscribed=True,
    ),
    gateway_command(
        "reset", _NOSCRIPT_FLAGS, NO_ARGUMENTS, _reset, RequiredRight.NOTHING, in_multi="now", while_subscribed=True
    ),
    gateway_command(
        "time",
        _FLAGS,
        NO_ARGUMENTS,
        lambda client: _time(client.env.clock.wall_ms()),
        RequiredRight.USER,
        run=lambda view: _time(view.now_ms),
    ),
    gateway_command("role", _NOSCRIPT_FLAGS, NO_ARGUMENTS, lambda client: [b"master", 0, []], RequiredRight.USER),
    # No follower has the writes of a script that is still running.
    gateway_command(
        "wait", "", INTEGER + one(parse_timeout_ms), _wait, RequiredRight.USER, run=lambda view, replicas, timeout_ms: 0
    ),
    gateway_command(
        "waitaof",
        "",
        (
            one(_parse_local_count)
            + one(lambda count: parse_at_least(count, 0, "ERR value is out of range, must be positive"))
            + one(parse_timeout_ms)
        ),
        _waitaof,
        RequiredRight.USER,
        run=lambda view, local, replicas, timeout_ms: [0, 0],
    ),
    gateway_command("monitor", f"admin {_NOSCRIPT_FLAGS}", NO_ARGUMENTS, _monitor, in_multi="now"),
    gateway_command("command", _FLAGS, STRINGS.at_least(0), _command_info, RequiredRight.USER),
    gateway_command("command|info", _FLAGS, STRINGS.at_least(0), _command_info, RequiredRight.USER),
    gateway_command(
        "command|count", _FLAGS, NO_ARGUMENTS, lambda client: len(client.table.commands), RequiredRight.USER
    ),
    gateway_command("command|list", _FLAGS, OPTIONS, _command_list, RequiredRight.USER),
    gateway_command("command|getkeys", _FLAGS, STRINGS, _command_keys, RequiredRight.USER),
]
