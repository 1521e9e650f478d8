"""The production Redis server on a simulated node, and the sockets of its clients.

Caveat: scripts are left out, because Lua runs in a child process.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING

from raftcache.auth.audit import AuditLog
from raftcache.auth.authorizer import Authorizer
from raftcache.auth.hashing import TOKEN_PREFIX, token_digest, token_id_of
from raftcache.auth.password_verifier import PasswordVerifier
from raftcache.auth.roles import Role
from raftcache.auth.table import AuthTable, Token
from raftcache.config.settings import Config, LimitsSection, RedisSection
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.gateway.redis.server import RedisServer
from raftcache.node.auth_sync import AuthSync
from raftcache.server.listeners import build_routes
from tests.framework.auth import FAR_FUTURE_MS, ManualHashScheduler
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode

DELAY_NS = 100_000
"""The time that bytes take between a client and its node."""
PAUSE_NS = 300_000
"""The time between two turns of a server whose commands pause wherever they can. So commits are applied in the middle of
other commands.
"""
AUTH_GRACE_MS = 2_500


def token_of(user: str) -> bytes:
    """Returns the token that `table_with_users` gives to `user`."""
    return TOKEN_PREFIX + user.encode() + b"_secret"


def table_with_users(roles: dict[str, Role]) -> AuthTable:
    """Returns a table with access control on, the administrator `root`, and a user for each of `roles`."""
    table = AuthTable(roles=roles)
    for user in ["root", *roles]:
        table = table.with_new_user(user, roles=(user if user in roles else "admin",))
        table = table.with_token(
            token_id_of(token_of(user)), Token(user, token_digest(token_of(user)), 0, FAR_FUTURE_MS)
        )
    return replace(table, enabled=True)


class SimulatedRedis:
    """The Redis server of one node process. It is also the server's event loop (`CallbackLoop`)."""

    def __init__(self, node: SimulatedNode, settings: RedisSection, call_soon: Callable[[Callable[[], None]], None]):
        process = node.server
        assert process is not None, "the Redis server belongs to a running process"
        self.node, self._call_soon, self._pauses = node, call_soon, not settings.turn_ns
        self.sockets: dict[SimulatedSocket, None] = {}
        """The open sockets of its clients, oldest first."""
        limits = LimitsSection(collection_page_bytes=node.world.page_bytes, step_records=node.world.step_records)
        clock = node.clock
        authorizer = Authorizer(clock, PasswordVerifier(clock, ManualHashScheduler()), AuditLog(_ignore, clock))
        if node.world.auth.enabled:
            sync = AuthSync(process, authorizer, grace_ms=AUTH_GRACE_MS)
            self.call_later(0, lambda: self._tick(sync))
        gateway = Gateway(process, build_routes(process, ""), clock, limits, GatewaySettings(), authorizer)
        limiter = ClientLimiter(Config(), node.clock, on_ended=_ignore, on_refused=_ignore, on_bug=_raise)
        self.server = RedisServer(gateway, process, limiter, settings, self)
        self.listener = ClientListener(limiter, self.server.connect)

    def _tick(self, sync: AuthSync) -> None:
        sync.tick()
        self.call_later(0.1, lambda: self._tick(sync))

    def call_soon(self, callback: Callable[[], None]) -> None:
        if self._pauses:
            self.node.world.after(PAUSE_NS, callback, node=self.node)
        else:
            self._call_soon(callback)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        # Rounded up, so that the node's own clock has advanced by at least that much.
        delay_ns = int(seconds * 1e9) * 100 // self.node.clock.speed_percent + 2
        self.node.world.after(delay_ns, callback, node=self.node)

    def end(self) -> None:
        """Resets the sockets of all clients, because the process has ended."""
        for socket in list(self.sockets):
            socket.reset()


class SimulatedSocket:
    """A client's connection to a simulated Redis server. To the server it is an asyncio transport.

    The client gets the server's bytes through `on_data`, and empty bytes when the connection has ended. With access
    control the socket first signs in as `user`, and ends the connection if that fails.
    """

    def __init__(self, redis: SimulatedRedis, on_data: Callable[[bytes], None], user: str = "root") -> None:
        self.redis = redis
        self._on_data: Callable[[bytes], None] | None = on_data
        self._closed = False
        self._connection = redis.server.connect(redis.listener)
        redis.sockets[self] = None
        self._to_server(lambda: self._connection.connection_made(self))
        self._signs_in = redis.node.world.auth.enabled
        if self._signs_in:
            self.send(b"AUTH %b %b\r\n" % (user.encode(), token_of(user)))

    # --- Called by the client -----------------------------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        self._to_server(lambda: self._connection.data_received(data))

    def hang_up(self, *, abruptly: bool) -> None:
        """Closes the client's end, by a reset or by an EOF. The client gets no more bytes."""
        self._on_data = None
        self._to_server(self.close if abruptly else lambda: None if self._connection.eof_received() else self.close())

    def _to_server(self, function: Callable[[], None]) -> None:
        node = self.redis.node
        if node.redis is self.redis:
            node.world.after(DELAY_NS, lambda: None if self._closed else function(), kind=EventKind.CLIENT, node=node)

    # --- Called by the server -----------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        world = self.redis.node.world
        world.trace(data)
        if self._signs_in:
            self._signs_in = False
            if data == b"+OK\r\n":
                return
            data = data[5:] if data.startswith(b"+OK") else b""
        world.after(DELAY_NS, lambda: self._on_data(data) if self._on_data else None, kind=EventKind.CLIENT)

    def reset(self) -> None:
        """Ends the connection, and tells only the client."""
        self._closed = True
        del self.redis.sockets[self]
        self.write(b"")

    def close(self) -> None:
        if not self._closed:
            self.reset()
            self.redis.call_soon(lambda: self._connection.connection_lost(None))

    abort = close

    def is_closing(self) -> bool:
        return self._closed

    def get_extra_info(self, name: str) -> object:
        return SimpleNamespace(fileno=lambda: 9, setsockopt=_ignore) if name == "socket" else None

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        """Does nothing. Simulated clients wait for their replies, so they never send too much."""

    resume_reading = pause_reading


def _ignore(*_: object) -> None:
    pass


def _raise(error: Exception) -> None:
    raise error
