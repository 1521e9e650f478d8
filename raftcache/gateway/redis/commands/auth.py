"""The commands with which a client signs in and asks who it is: AUTH, HELLO and ACL. No reply repeats a password."""

from collections.abc import Callable
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.commands.clients import check_name_length, check_printable
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.info import REDIS_VERSION
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.redis.protocol.replies import CommandError, text
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.syntax import NO_ARGUMENTS, OPTIONS, STRING, ArgumentReader, optional, parse_integer

_HELLO_NOAUTH: Final = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> "
    "option can be used to authenticate the client and select the RESP protocol version at the same time"
)


def _auth(client: RedisClient, first: bytes, second: bytes | None) -> object:
    """Runs `AUTH [user] secret`, where the secret is a password or token. An omitted user means `default`."""
    user, secret = (None, first) if second is None else (first, second)
    return _sign_in(client, user, secret, lambda: "OK")


def _sign_in(client: RedisClient, user: bytes | None, secret: bytes, on_success: Callable[[], object]) -> DeferredReply:
    """Signs the client in with the password or token `secret`, and replies with `on_success()` or the error."""

    def start(done: Callable[[object], None]) -> None:
        def on_signed_in(error: CommandError | RaftCacheError | None) -> None:
            done(error or on_success())

        client.access.sign_in(user, secret, on_signed_in)

    return DeferredReply(start)


def _hello(client: RedisClient, options: ArgumentReader) -> object:
    """Runs HELLO, which selects RESP2 or RESP3 and describes the server. If it fails, it changes nothing."""
    protocol, name = client.protocol, client.info.name
    credentials: list[bytes] = []
    if options.left():
        protocol = parse_integer(options.take(), "ERR Protocol version is not an integer or out of range")
        if protocol not in (2, 3):
            raise CommandError("NOPROTO unsupported protocol version")
    while options.left():
        if options.accept(b"AUTH", 2):
            credentials = options.take_many(2)
        elif options.accept(b"SETNAME", 1):
            name = check_printable(options.take(), "Client names")
        else:
            # What follows the credentials may be the rest of a password with a space in it.
            raise CommandError(f"ERR Syntax error in HELLO option '{'AUTH' if credentials else text(options.take())}'")
    if credentials:
        return _sign_in(client, credentials[0], credentials[1], lambda: _greet(client, protocol, name))
    if not client.access.signed_in:
        raise CommandError(_HELLO_NOAUTH)
    return _greet(client, protocol, name)


def _greet(client: RedisClient, protocol: int, name: bytes) -> object:
    """Gives the client the RESP version and the name that its HELLO has asked for, and returns the reply of HELLO."""
    client.protocol, client.info.name = protocol, name
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION.encode(),
        b"proto": protocol,
        b"id": client.id,
        b"mode": client.mode.encode(),
        b"role": b"master",
        b"modules": [],
    }


def _whoami(client: RedisClient) -> object:
    return client.access.user_name().encode()


_FLAGS: Final = "noscript loading stale"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command(
        "hello", _FLAGS, OPTIONS.checked(check_name_length), _hello, RequiredRight.NOTHING, in_multi="between"
    ),
    gateway_command("auth", _FLAGS, STRING + optional(bytes), _auth, RequiredRight.NOTHING, in_multi="between"),
    gateway_command("acl|whoami", _FLAGS, NO_ARGUMENTS, _whoami, RequiredRight.USER),
]
