"""The command CLIENT, with which a client describes its connection, and lists, unblocks or closes those of its node.

A client id includes a part of its node's id. No subcommand reaches the clients of another node.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.auth.authorizer import DEFAULT_USER
from raftcache.auth.roles import Privilege
from raftcache.clock import NS_PER_SECOND
from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.info import visible_clients
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.gateway.redis.state.pubsub.subscriptions import PATTERN, PLAIN, SHARDED
from raftcache.gateway.redis.tracking.client import TrackingClient
from raftcache.redis.commands.arguments import parse_at_least
from raftcache.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, keyword, refusal, text, verbatim
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import Steps
from raftcache.redis.runtime.syntax import (
    NO_ARGUMENTS,
    OPTIONS,
    STRING,
    ArgumentReader,
    fixed,
    one,
    one_of,
    optional,
    parse_integer,
    parse_keyword,
)

_PRINTABLE: Final = bytes(range(0x21, 0x7F))


def _set_name(client: RedisClient, name: bytes) -> object:
    """Runs CLIENT SETNAME, which sets the name under which CLIENT LIST shows the connection."""
    client.info.name = check_printable(name, "Client names")
    return "OK"


def _set_info(client: RedisClient, option: bytes, value: bytes) -> object:
    """Runs CLIENT SETINFO, which records the name or the version of the client's library for CLIENT LIST."""
    attribute = keyword(option).lower()
    if attribute not in (b"lib-name", b"lib-ver"):
        raise CommandError(f"ERR Unrecognized option '{text(option)}'")
    client.info.library[attribute] = check_printable(value, text(attribute))
    return "OK"


def check_name_length(name: bytes, limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if a client name or attribute is longer than 1,024 bytes."""
    if len(name) > 1024:
        raise refusal("ERR Client names and attributes cannot be longer than 1024 bytes.")


def check_printable(name: bytes, what: str) -> bytes:
    """Returns `name` if it is printable ASCII without spaces. Raises: a `CommandError` about `what` otherwise."""
    if name.translate(None, _PRINTABLE):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return name


def _set_switch(client: RedisClient, on: bool, letter: str) -> object:
    """Runs CLIENT NO-EVICT or NO-TOUCH, which only set a `letter` among the flags of CLIENT LIST. A client exempt from being
    disconnected could exhaust the node's memory, and a replica does not know whose read it serves.
    """
    client.info.flag_letters = client.info.flag_letters.replace(letter, "") + letter * on
    return "OK"


def _flags_of(client: ClientState, tracking: TrackingClient | None) -> str:
    """Returns the letters in the field `flags` of CLIENT LIST. `tracking` is the client's state of CLIENT TRACKING."""
    flags = "b" if client.is_blocked() else "x" if client.transaction.open else "P" if client.subscriptions else ""
    if tracking is not None:
        flags += "t" + "R" * tracking.is_redirect_broken + "B" * tracking.options.bcast
    flags += "r" * client.reads_at_replicas + "".join(sorted(client.info.flag_letters, reverse=True))
    return flags or "N"


def _describe_client(client: ClientState, tracking: TrackingClient | None) -> str:
    """Returns the line that describes one client in CLIENT INFO and CLIENT LIST."""
    connection, transaction, now_ns = client.connection, client.transaction, client.env.clock.monotonic_ns()
    fields = {
        "id": client.id,
        "addr": connection.address,
        "laddr": connection.local_address,
        "fd": connection.descriptor,
        "name": client.info.name.decode(),
        "age": (now_ns - connection.opened_ns) // NS_PER_SECOND,
        "idle": (now_ns - connection.active_ns) // NS_PER_SECOND,
        "flags": _flags_of(client, tracking),
        "db": DATABASE_NAMESPACES.index(client.namespace),
        "sub": len(client.subscriptions.get(PLAIN, {})),
        "psub": len(client.subscriptions.get(PATTERN, {})),
        "ssub": len(client.subscriptions.get(SHARDED, {})),
        "multi": len(transaction.queued) if transaction.open else -1,
        "watch": len(transaction.watched),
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
        "cmd": client.info.last_command,
        "user": client.access.user_name(),
        "redir": -1 if tracking is None else tracking.options.redirect,
        "resp": client.protocol,
        "lib-name": client.info.library.get(b"lib-name", b"").decode(),
        "lib-ver": client.info.library.get(b"lib-ver", b"").decode(),
    }
    return " ".join([f"{name}={value}" for name, value in fields.items()]) + "\n"


def _client_list(client: RedisClient, options: ArgumentReader) -> object:
    """Runs CLIENT LIST. A user without the privilege `monitor` sees only its own clients."""
    clients = visible_clients(client)
    if options.accept(b"ID", 1):
        wanted = {parse_integer(word, "ERR Invalid client ID") for word in options.rest()}
        clients = [each for each in clients if each.id in wanted]
    elif options.left() == 2 and options.accept(b"TYPE"):
        wanted_type = _parse_type(options.take())
        clients = [each for each in clients if _type_of(each) == wanted_type]
    options.finish()
    return client.env.pacer.deferred_reply(_describe_all(clients, client))


def _describe_all(clients: list[ClientState], caller: RedisClient) -> Steps:
    """Builds the reply of CLIENT LIST for `caller`, and yields after each client."""
    lines = []
    for each in clients:
        lines.append(_describe_client(each, caller.tracker.clients.get(each)))
        yield
    return verbatim("".join(lines), caller.protocol)


def _parse_type(argument: bytes) -> bytes:
    """Returns the argument of the TYPE filter in upper case. Raises: `CommandError` if Redis has no such client type."""
    if keyword(argument) not in (b"NORMAL", b"PUBSUB", b"MASTER", b"REPLICA", b"SLAVE"):
        raise CommandError(f"ERR Unknown client type '{text(argument)}'")
    return keyword(argument)


def _type_of(client: ClientState) -> bytes:
    return b"PUBSUB" if client.subscriptions else b"NORMAL"


@dataclass(slots=True)
class _KillFilter:
    """The conditions of a CLIENT KILL. A client must meet all of them. A condition that was not given is None."""

    id: int | None = None
    type: bytes | None = None
    address: str | None = None
    local_address: str | None = None
    user: str | None = None
    opened_by_ns: int | None = None
    """For MAXAGE, the monotonic time by which the connection must have been opened."""
    skips_caller: bool = True

    def matches(self, client: ClientState) -> bool:
        """Returns whether `client` meets all conditions of the filter. It ignores `skips_caller`."""
        return (
            self.id in (None, client.id)
            and self.type in (None, _type_of(client))
            and self.address in (None, client.connection.address)
            and self.local_address in (None, client.connection.local_address)
            and (self.opened_by_ns is None or client.connection.opened_ns <= self.opened_by_ns)
            and self.user in (None, client.access.user_name())
        )


def _kill(client: RedisClient, options: ArgumentReader) -> object:
    """Runs CLIENT KILL. The reply is the number of closed connections, or OK for the old form with only an address."""
    if options.left() == 1:
        return client.env.pacer.deferred_reply(_kill_address(client, text(options.take())))
    return client.env.pacer.deferred_reply(_kill_matching(client, _parse_kill_filter(client, options)))


def _parse_kill_filter(client: RedisClient, options: ArgumentReader) -> _KillFilter:
    """Parses the filters of a CLIENT KILL that `client` has sent. Raises: `CommandError` for an invalid one."""
    found = _KillFilter()
    while option := options.accept_any((b"ID", b"MAXAGE", b"TYPE", b"ADDR", b"LADDR", b"USER", b"SKIPME")):
        value = options.take()
        if option == b"ID":
            found.id = parse_at_least(value, 1, "ERR client-id should be greater than 0")
        elif option == b"MAXAGE":
            age_s = parse_integer(value, "ERR maxage is not an integer or out of range")
            if age_s < 1:
                raise CommandError("ERR maxage should be greater than 0")
            found.opened_by_ns = client.env.clock.monotonic_ns() - age_s * NS_PER_SECOND
        elif option == b"TYPE":
            found.type = _parse_type(value)
        elif option == b"ADDR":
            found.address = text(value)
        elif option == b"LADDR":
            found.local_address = text(value)
        elif option == b"USER":
            found.user = text(value)
            # Only those who may list the users learn which exist.
            is_known = found.user == DEFAULT_USER or found.user in client.env.gateway.authorizer.table.users
            if not is_known and client.access.permissions.has(Privilege.ADMIN):
                raise CommandError(f"ERR No such user '{found.user}'")
        else:
            found.skips_caller = parse_keyword(value, {b"YES": True, b"NO": False})
    options.finish()
    return found


def _kill_address(client: RedisClient, address: str) -> Steps:
    """Closes the connection from `address`. Raises: `CommandError` if there is none that `client` may close."""
    if not (yield from _kill_matching(client, _KillFilter(address=address, skips_caller=False))):
        raise CommandError("ERR No such client")
    return "OK"


def _kill_matching(client: RedisClient, wanted: _KillFilter) -> Steps:
    """Closes the matching connections that `client` may close, its own after the reply. Returns their number."""
    connected, access, count = client.services.connected, client.access, 0
    for each in list(connected.values()):
        if each.id in connected and _may_interrupt(client, each) and wanted.matches(each):
            if each is not client:
                del connected[each.id]  # The transport reports the end only in a later iteration of the event loop.
                each.connection.abort()
                count += 1
            elif not wanted.skips_caller:
                each.connection.quit()
                count += 1
        yield
    if count:
        access.record_change("redis.client|kill", f"connections: {count}", None)
    return count


def _may_interrupt(client: RedisClient, other: ClientState) -> bool:
    """Returns whether `client` may close or unblock `other`: it has the same user, or the privilege `operate`."""
    access = client.access
    is_own = access.usable and other.access.permissions.user_id == access.permissions.user_id
    return is_own or access.permissions.has(Privilege.OPERATE)


def _unblock(client: RedisClient, client_id: bytes, reason: bytes | None) -> object:
    """Runs CLIENT UNBLOCK. Returns 1, or 0 if there is no such blocked client that `client` may unblock."""
    if reason not in (None, b"TIMEOUT", b"ERROR"):
        raise CommandError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    other = client.services.connected.get(parse_integer(client_id))
    if other is None or other.blocking is None or not other.is_blocked() or not _may_interrupt(client, other):
        return 0
    other.blocking.end(
        CommandError("UNBLOCKED client unblocked via CLIENT UNBLOCK") if reason == b"ERROR" else NULL_ARRAY
    )
    return 1


def _reply(client: RedisClient, mode: bytes) -> object:
    """Runs CLIENT REPLY, which is refused inside MULTI."""
    client.transaction.refuse_if_open()
    if mode not in (b"ON", b"OFF", b"SKIP"):
        raise CommandError(SYNTAX_ERROR)
    client.replies.set_mode(mode)
    return "OK"


_NAME: Final = STRING.checked(check_name_length)
_ON: Final = one_of({b"ON": True, b"OFF": False})

_FLAGS: Final = "noscript loading stale"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("client|id", _FLAGS, NO_ARGUMENTS, lambda client: client.id, RequiredRight.USER),
    gateway_command(
        "client|getname", _FLAGS, NO_ARGUMENTS, lambda client: client.info.name or None, RequiredRight.USER
    ),
    gateway_command("client|setname", _FLAGS, _NAME, _set_name, RequiredRight.USER),
    gateway_command("client|setinfo", _FLAGS, _NAME + _NAME, _set_info, RequiredRight.USER),
    gateway_command("client|no-evict", _FLAGS, _ON + fixed(letter="e"), _set_switch, RequiredRight.USER),
    gateway_command("client|no-touch", _FLAGS, _ON + fixed(letter="T"), _set_switch, RequiredRight.USER),
    gateway_command(
        "client|info",
        _FLAGS,
        NO_ARGUMENTS,
        lambda client: verbatim(_describe_client(client, client.tracking), client.protocol),
        RequiredRight.USER,
    ),
    gateway_command("client|list", _FLAGS, OPTIONS, _client_list, RequiredRight.USER),
    gateway_command("client|kill", _FLAGS, OPTIONS.at_least(1), _kill, RequiredRight.USER),
    gateway_command("client|unblock", _FLAGS, STRING + optional(keyword), _unblock, RequiredRight.USER),
    gateway_command("client|reply", _FLAGS, one(keyword), _reply, RequiredRight.USER, in_multi="now"),
]
