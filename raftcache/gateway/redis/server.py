"""Defines `RedisServer`, which builds the parts of a node's Redis service and drives them from the event loop.

Work is batched per event-loop iteration (a turn): at its end, the node gets one list of requests, and each connection
one write. The connections, the dispatcher, the executor and the `Pacer` each have a time budget per turn, and leave
what does not fit to the next turn.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from raftcache.gateway.gateway import Gateway
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.gateway.redis.commands import cluster, databases, keys, pubsub, scan, server, strings, transactions
from raftcache.gateway.redis.commands.databases import Databases
from raftcache.gateway.redis.commands.info import InfoCommand
from raftcache.gateway.redis.commands.scripts import ScriptCommands
from raftcache.gateway.redis.connection import RedisConnection
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.dispatcher import Dispatcher
from raftcache.gateway.redis.execution import leader_call
from raftcache.gateway.redis.execution.command_table import CommandTable, RedisCommand
from raftcache.gateway.redis.execution.executor import LeaderExecutor
from raftcache.gateway.redis.execution.pacing import Pacer
from raftcache.gateway.redis.lua.interpreter import LuaInterpreter
from raftcache.gateway.redis.state.notifications import KeyspaceNotifier
from raftcache.gateway.redis.state.stats import RedisStats
from raftcache.gateway.redis.state.subscriptions import PubSub
from raftcache.gateway.redis.state.topology import RedisTopology
from raftcache.node.namespaces import NamespaceUpdater
from raftcache.node.relay import Relay
from raftcache.time_budget import TURN_BUDGET_NS, TimeBudget


class CallbackLoop(Protocol):
    """The two methods of an asyncio event loop that the Redis server uses. Tests provide them in simulated time."""

    def call_soon(self, callback: Callable[[], None], /) -> object: ...
    def call_later(self, seconds: float, callback: Callable[[], None], /) -> object: ...


@dataclass(frozen=True, slots=True)
class RedisSettings:
    """The settings of the Redis server, from the section `[redis]` of the node's configuration."""

    deadline_ms: int = 4_000
    strict_multi: bool = False
    database_bytes_max: int = 1 << 30
    script_cpu_ms: int = 250
    script_memory_bytes: int = 64 << 20
    keyspace_events: str = "AKE"
    strict_order: bool = False
    turn_ns: int = TURN_BUDGET_NS // 2
    """The time budget that each part of the Redis server has in one event-loop iteration. It is not in the
    configuration file.
    """


class RedisServer:
    """Serves the Redis protocol on one node, for both the standalone port and the cluster port.

    A node without a Redis port has one too, because it runs the transactions and scripts that other nodes send to the
    shard leaders on it.
    """

    def __init__(
        self,
        gateway: Gateway,
        relay: Relay,
        catalog: NamespaceUpdater,
        clients: ClientLimiter,
        settings: RedisSettings,
        loop: CallbackLoop,
    ) -> None:
        self.gateway: Gateway = gateway
        self.relay = relay
        self.databases: Databases = Databases(catalog, settings.database_bytes_max)
        self.limiter = clients
        self.settings = settings
        self.loop = loop
        self.started_ns = gateway.clock.monotonic_ns()
        self.connected: dict[int, RedisClient] = {}
        self.stats: RedisStats = RedisStats()
        self.connections_total = 0
        """The number of connections since the process started."""
        self.budget: TimeBudget = TimeBudget(gateway.clock, settings.turn_ns)
        """The time that all connections together may use in one event loop iteration."""
        self.pacer: Pacer = Pacer(gateway.clock, loop.call_soon, clients.on_bug, settings.turn_ns)
        self._scheduled = False
        self._ready: list[RedisConnection] = []
        self._interpreter = LuaInterpreter(
            gateway.clock,
            self.schedule,
            clients.on_bug,
            cpu_ms=settings.script_cpu_ms,
            memory_bytes=settings.script_memory_bytes,
            message_bytes_max=gateway.settings.batch_reply_bytes_max,
            turn_ns=settings.turn_ns,
        )
        self.commands: list[RedisCommand] = [
            *strings.COMMANDS,
            *keys.COMMANDS,
            *databases.COMMANDS,
            *scan.COMMANDS,
            *transactions.COMMANDS,
            *ScriptCommands(gateway, relay, self._interpreter).commands(),
            *server.COMMANDS,
            InfoCommand().command(),
            *pubsub.COMMANDS,
            *cluster.DISABLED,
        ]
        self.table: CommandTable = CommandTable(self.commands)
        self._cluster_table: CommandTable = CommandTable(self.commands + cluster.COMMANDS)
        self.topology: RedisTopology = RedisTopology(self)
        self.pubsub: PubSub = PubSub(self)
        self.notifier: KeyspaceNotifier = KeyspaceNotifier(self)
        self.dispatcher: Dispatcher = Dispatcher(self, gateway, settings.deadline_ms)
        self._executor = LeaderExecutor(gateway, relay, self.table, self.schedule, clients.on_bug, settings.turn_ns)
        relay.handlers[leader_call.TOPIC] = self._executor.on_call

    def connect(self, port: ClientListener) -> RedisConnection:
        """Creates the connection for a new client of the standalone port."""
        self.connections_total += 1
        return RedisConnection(self, port, self.connections_total)

    def connect_cluster(self, port: ClientListener) -> RedisConnection:
        """Creates the connection for a new client of the cluster port, which imitates a Redis Cluster.
        `RedisTopology.advertise` must have been called.
        """
        connection = self.connect(port)
        client = connection.client
        client.mode, client.table, client.strict = "cluster", self._cluster_table, True
        client.filters.append(cluster.redirect)
        return connection

    def mark_ready(self, connection: RedisConnection) -> None:
        """Schedules a call of `connection.turn`, because the connection has commands to start or replies to write."""
        self._ready.append(connection)
        self.schedule()

    def schedule(self) -> None:
        """Makes the Redis server process its pending work in the next event-loop iteration. Repeated calls have no
        further effect.
        """
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._on_turn)

    def _on_turn(self) -> None:
        """Does the pending work of one event-loop iteration: first that of the connections, then that of the
        dispatcher, the executor and the Lua interpreter.
        """
        now_ns = self.gateway.clock.monotonic_ns()
        touched, self._ready = self._ready, []
        self.budget.restart()
        for place, connection in enumerate(touched):
            if place and self.budget.spent():
                self._ready = touched[place:] + self._ready
                break
            try:
                connection.turn(now_ns)
            except Exception as error:  # noqa: BLE001 - the supervisor of connections: a bug ends only its own
                self.limiter.on_bug(error)
                connection.abort()
        self._scheduled = False
        if self._ready:
            self.schedule()
        self.dispatcher.turn()
        self._executor.turn()
        self._interpreter.turn()
