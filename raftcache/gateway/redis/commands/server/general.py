"""The commands about the connection and the server, which clients send when they connect and which tools use:
PING, CLIENT, CONFIG GET, COMMAND and others. INFO is in `info`.
"""

from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.gateway.redis.commands.server.info import visible_clients, visible_memory_limit
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import Needs, RedisCommand, parse_integer, wrong_arity
from raftcache.gateway.redis.execution.pacing import Steps
from raftcache.gateway.redis.protocol.patterns import GlobPattern
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword, refusal, text, verbatim
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.databases import DATABASES
from raftcache.gateway.redis.state.subscriptions import PATTERN, PLAIN, SHARDED
from raftcache.statemachine.model.limits import KvLimits

_PRINTABLE: Final = bytes(range(0x21, 0x7F))
SETTING_PATTERN_BYTES_MAX: Final = 128
"""CONFIG GET truncates patterns to this length, which is several times the longest name of a setting."""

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


def _set_name(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs CLIENT SETNAME, which sets the name under which CLIENT LIST shows the connection."""
    client.name = check_printable(arguments[2], "Client names")
    return "OK"


def _set_info(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs CLIENT SETINFO, which records the name or the version of the client's library for CLIENT LIST."""
    attribute = keyword(arguments[2]).lower()
    if attribute not in (b"lib-name", b"lib-ver"):
        raise CommandError(f"ERR Unrecognized option '{text(arguments[2])}'")
    client.lib_info[attribute] = check_printable(arguments[3], text(attribute))
    return "OK"


def check_names(arguments: list[bytes], limits: KvLimits) -> None:
    """Raises `InvalidRequest` if a client name or attribute among the arguments is longer than 1,024 bytes."""
    if len(max(arguments, key=len)) > 1024:
        raise refusal("ERR Client names and attributes cannot be longer than 1024 bytes.")


def check_printable(name: bytes, what: str) -> bytes:
    """Returns `name` if it has only printable ASCII characters and no spaces. Raises: `CommandError`, which calls it
    `what`, otherwise.
    """
    if name.translate(None, _PRINTABLE):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return name


def _no_evict(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs CLIENT NO-EVICT, which is accepted but has no effect, because no client may exhaust a node's memory."""
    if keyword(arguments[2]) not in (b"ON", b"OFF"):
        raise CommandError(SYNTAX_ERROR)
    return "OK"


def _describe_client(client: ClientState) -> str:
    """Returns the line that describes one client in CLIENT INFO and CLIENT LIST."""
    connection, transaction, now_ns = client.connection, client.transaction, client.env.gateway.clock.monotonic_ns()
    fields = {
        "id": client.id,
        "addr": connection.address,
        "laddr": connection.local_address,
        "fd": connection.descriptor,
        "name": client.name.decode(),
        "age": (now_ns - connection.opened_ns) // NS_PER_SECOND,
        "idle": (now_ns - connection.active_ns) // NS_PER_SECOND,
        "flags": "x" if transaction.open else "P" if client.subscriptions else "N",
        "db": client.database,
        "sub": len(client.subscriptions.get(PLAIN, {})),
        "psub": len(client.subscriptions.get(PATTERN, {})),
        "ssub": len(client.subscriptions.get(SHARDED, {})),
        "multi": len(transaction.queued) if transaction.open else -1,
        "qbuf": connection.unparsed_bytes(),
        "qbuf-free": 0,
        "argv-mem": 0,
        "multi-mem": transaction.held_bytes,
        "rbs": 0,
        "rbp": 0,
        "obl": 0,
        "oll": 0,
        "omem": connection.buffered_bytes(),
        "tot-mem": connection.held_bytes,
        "events": "rw" if connection.buffered_bytes() else "r",
        "cmd": client.last_command,
        "user": client.access.user_name(),
        "redir": -1,
        "resp": client.protocol,
        "lib-name": client.lib_info.get(b"lib-name", b"").decode(),
        "lib-ver": client.lib_info.get(b"lib-ver", b"").decode(),
    }
    return " ".join([f"{name}={value}" for name, value in fields.items()]) + "\n"


def _client_list(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs CLIENT LIST, which describes the clients of this node, optionally filtered by ID or TYPE. A user without
    the privilege `monitor` sees only its own.
    """
    clients, words = visible_clients(client), [keyword(word) for word in arguments[2:]]
    if len(words) > 1 and words[0] == b"ID":
        wanted = {parse_integer(word, "ERR Invalid client ID") for word in words[1:]}
        clients = [each for each in clients if each.id in wanted]
    elif len(words) == 2 and words[0] == b"TYPE":
        if words[1] not in (b"NORMAL", b"PUBSUB", b"MASTER", b"REPLICA", b"SLAVE"):
            raise CommandError(f"ERR Unknown client type '{text(arguments[3])}'")
        clients = [each for each in clients if words[1] == (b"PUBSUB" if each.subscriptions else b"NORMAL")]
    elif words:
        raise CommandError(SYNTAX_ERROR)
    return client.env.pacer.deferred_reply(_describe_all(clients, client.protocol))


def _describe_all(clients: list[ClientState], protocol: int) -> Steps:
    """Builds the reply of CLIENT LIST, and yields after each client."""
    lines = []
    for each in clients:
        lines.append(_describe_client(each))
        yield
    return verbatim("".join(lines), protocol)


# --- The server -------------------------------------------------------------------------------------------------------


def _config_get(client: RedisClient, arguments: list[bytes]) -> object:
    """Runs CONFIG GET. The deferred reply has those settings that match the patterns, out of the few Redis settings
    which clients and tools ask for, such as `maxmemory`.
    """
    bytes_max, policy = visible_memory_limit(client)
    settings = {
        "appendfsync": "always",
        "appendonly": "yes",
        "cluster-enabled": "yes" if client.mode == "cluster" else "no",
        "databases": "1" if client.mode == "cluster" else str(DATABASES),
        "maxmemory": str(bytes_max),
        "maxmemory-policy": policy,
        "maxclients": str(client.env.limiter.limits.connections_max),
        "notify-keyspace-events": client.services.notifier.event_flags,
        "proto-max-bulk-len": str(client.env.gateway.kv_limits.value_bytes_max),
        "save": "",
        "timeout": "0",
    }
    return client.env.pacer.deferred_reply(_matching_settings(settings, arguments[2:]))


def _matching_settings(settings: dict[str, str], globs: list[bytes]) -> Steps:
    """Returns the reply of CONFIG GET: the settings whose names match one of the glob patterns. It yields after each
    pattern.
    """
    found: set[str] = set()
    for glob in globs:
        pattern = GlobPattern(glob[:SETTING_PATTERN_BYTES_MAX].lower())
        found.update([name for name in settings if pattern.matches(name.encode())])
        yield
    return {name.encode(): value.encode() for name, value in settings.items() if name in found}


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
        known = str(error).startswith("ERR wrong number")
        problem = "number of arguments specified for command" if known else "command specified"
        raise CommandError(f"ERR Invalid {problem}") from None
    try:
        keys = command.keys(arguments[2:])
    except CommandError:
        keys = []
    if not keys and command.find_keys is None:
        raise CommandError("ERR The command has no key arguments")
    return keys


_FLAGS: Final = "loading stale"
_NOSCRIPT_FLAGS: Final = "noscript loading stale"

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("ping", -1, "fast", run=_ping, serve=_ping_client, needs=Needs.USER),
    RedisCommand("echo", 2, "fast", run=_ping, serve=_ping, needs=Needs.USER),
    RedisCommand("quit", -1, _NOSCRIPT_FLAGS, serve=_quit, in_multi="now", needs=Needs.NOTHING),
    RedisCommand("reset", 1, _NOSCRIPT_FLAGS, serve=_reset, in_multi="now", needs=Needs.NOTHING),
    RedisCommand("client|id", 2, _NOSCRIPT_FLAGS, serve=lambda client, _: client.id, needs=Needs.USER),
    RedisCommand("client|getname", 2, _NOSCRIPT_FLAGS, serve=lambda client, _: client.name or None, needs=Needs.USER),
    RedisCommand("client|setname", 3, _NOSCRIPT_FLAGS, check=check_names, serve=_set_name, needs=Needs.USER),
    RedisCommand("client|setinfo", 4, _NOSCRIPT_FLAGS, check=check_names, serve=_set_info, needs=Needs.USER),
    RedisCommand("client|no-evict", 3, _NOSCRIPT_FLAGS, serve=_no_evict, needs=Needs.USER),
    RedisCommand(
        "client|info",
        2,
        _NOSCRIPT_FLAGS,
        serve=lambda client, _: verbatim(_describe_client(client), client.protocol),
        needs=Needs.USER,
    ),
    RedisCommand("client|list", -2, _NOSCRIPT_FLAGS, serve=_client_list, needs=Needs.USER),
    RedisCommand("config|get", -3, _NOSCRIPT_FLAGS, serve=_config_get, needs=Needs.USER),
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
