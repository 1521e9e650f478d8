"""The commands about the connection and the server, which clients send when they connect and which tools use:
PING, COMMAND and others. INFO is in `info`.
"""

from typing import Final

from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import Needs, RedisCommand, parse_integer, wrong_arity
from raftcache.gateway.redis.protocol.replies import CommandError, WrongArity, keyword

# --- The connection ---------------------------------------------------------------------------------------------------


def _ping(caller: object, arguments: list[bytes]) -> object:
    """Returns the reply of PING or ECHO: the argument if there is one, and otherwise PONG."""
    if len(arguments) > 2:
        raise wrong_arity("ping")
    return arguments[1] if len(arguments) == 2 else "PONG"


def _ping_client(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs PING outside a script. A RESP2 subscriber gets the reply in the form of a pub/sub message."""
    reply = _ping(client, arguments)
    return [b"pong", b"".join(arguments[1:])] if client.is_resp2_subscriber() else reply


def _quit(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs QUIT, which replies OK and then closes the connection."""
    client.connection.quit()
    return "OK"


def _reset(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs RESET, which returns the client to the state of a new connection."""
    client.reset()
    return "RESET"


# --- The server -------------------------------------------------------------------------------------------------------


def _time(now_ms: int) -> object:
    """Returns the reply of TIME for a Unix time in milliseconds: seconds and microseconds."""
    return [b"%d" % (now_ms // 1000), b"%d" % (now_ms % 1000 * 1000)]


def _wait(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs WAIT, which replies at once. It returns the number of followers that certainly have every acknowledged
    write, which is a majority less the leader.
    """
    parse_integer(arguments[1])
    if parse_integer(arguments[2], "ERR timeout is not an integer or out of range") < 0:
        raise CommandError("ERR timeout is negative")
    return min([len(shard.replica_nodes) // 2 for shard in client.env.gateway.routes.table().shards], default=0)


def _command_row(command: RedisCommand[RedisClient]) -> object:
    """Returns the entry for one command in the reply of COMMAND INFO."""
    first, last, step = command.key_positions
    subcommands = [_command_row(each) for each in command.subcommands.values()]
    return [command.name.encode(), command.arity, command.flags, first, last, step, [], [], [], subcommands]


def _command_info(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs COMMAND or COMMAND INFO. Returns the description of each named command (nil if it is unknown), or of all
    commands if none is named.
    """
    commands = client.table.commands
    names = [keyword(name) for name in arguments[2:]] or list(commands)
    rows = {name: _command_row(commands[name]) for name in commands.keys() & names}
    return [rows.get(name) for name in names]


def _command_list(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs COMMAND LIST, which returns the names of all commands in lower case."""
    return [name.lower() for name in client.table.commands]


def _command_keys(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs COMMAND GETKEYS, which returns the keys of the command in its arguments."""
    try:
        command = client.table.find(arguments[2:])
    except CommandError as error:
        known = isinstance(error, WrongArity)
        problem = "number of arguments specified for command" if known else "command specified"
        raise CommandError(f"ERR Invalid {problem}") from None
    try:
        keys = command.keys(arguments[2:])
    except CommandError:
        keys = []
    if not keys and command.find_keys is None:
        raise CommandError("ERR The command has no key arguments")
    if not keys and command.needs is Needs.KEYS:
        raise CommandError("ERR Invalid arguments specified for command")
    return keys


_FLAGS: Final = "loading stale"
_NOSCRIPT_FLAGS: Final = "noscript loading stale"

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("ping", -1, "fast", run=_ping, serve=_ping_client, needs=Needs.USER),
    RedisCommand("echo", 2, "fast", run=_ping, serve=_ping, needs=Needs.USER),
    RedisCommand("quit", -1, _NOSCRIPT_FLAGS, serve=_quit, in_multi="now", needs=Needs.NOTHING),
    RedisCommand("reset", 1, _NOSCRIPT_FLAGS, serve=_reset, in_multi="now", needs=Needs.NOTHING),
    RedisCommand(
        "time",
        1,
        _FLAGS,
        run=lambda view, _: _time(view.now_ms),
        serve=lambda client, _: _time(client.env.gateway.clock.wall_ms()),
        needs=Needs.USER,
    ),
    RedisCommand("role", 1, _NOSCRIPT_FLAGS, serve=lambda client, _: [b"master", 0, []], needs=Needs.USER),
    RedisCommand("wait", 3, "noscript", serve=_wait, needs=Needs.USER),
    RedisCommand("command", -1, _FLAGS, serve=_command_info, needs=Needs.USER),
    RedisCommand("command|info", -2, _FLAGS, serve=_command_info, needs=Needs.USER),
    RedisCommand("command|count", 2, _FLAGS, serve=lambda client, _: len(client.table.commands), needs=Needs.USER),
    RedisCommand("command|list", 2, _FLAGS, serve=_command_list, needs=Needs.USER),
    RedisCommand("command|docs", -2, _FLAGS, serve=lambda client, _: {}, needs=Needs.USER),
    RedisCommand("command|getkeys", -4, _FLAGS, serve=_command_keys, needs=Needs.USER),
]
