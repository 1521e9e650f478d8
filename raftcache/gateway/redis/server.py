"""What the connections of a node's Redis ports share: the commands, the courier, the executor, and the turn.

All that happens in one turn of the event loop is done at its end: one list of requests for the node, one write for each connection.
Connections, courier, executor and `Pacer` each have a time budget in a turn, and leave what does not fit to the next one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from raftcache.gateway.gateway import Gateway
from raftcache.gateway.listener import ClientPort, Clients
from raftcache.gateway.redis.commands import cluster, databases, keys, pubsub, scan, server, strings, transactions
from raftcache.gateway.redis.commands.databases import Databases
from raftcache.gateway.redis.commands.info import Info
from raftcache.gateway.redis.commands.scripts import Scripts
from raftcache.gateway.redis.connection import RedisConnection
from raftcache.gateway.redis.dispatch.client import Client
from raftcache.gateway.redis.dispatch.dispatcher import Courier
from raftcache.gateway.redis.execution import leader_call
from raftcache.gateway.redis.execution.command_table import Command, Table
from raftcache.gateway.redis.execution.executor import Executor
from raftcache.gateway.redis.execution.pacing import Pacer
from raftcache.gateway.redis.lua.interpreter import Interpreter
from raftcache.gateway.redis.state.notifications import Keyspace
from raftcache.gateway.redis.state.stats import Stats
from raftcache.gateway.redis.state.subscriptions import Channels
from raftcache.gateway.redis.state.topology import Topology
from raftcache.node.namespaces import NamespaceCatalog
from raftcache.node.relay import Relay
from raftcache.time_budget import TURN_BUDGET_NS, TimeBudget


class Loop(Protocol):
    """What the front needs of an event loop."""

    def call_soon(self, callback: Callable[[], None], /) -> object: ...
    def call_later(self, seconds: float, callback: Callable[[], None], /) -> object: ...


@dataclass(frozen=True, slots=True)
class RedisSettings:
    """The section `[redis]`."""

    deadline_ms: int = 4_000
    strict_multi: bool = False
    database_bytes_max: int = 1 << 30
    script_cpu_ms: int = 250
    script_memory_bytes: int = 64 << 20
    keyspace_events: str = "AKE"
    strict_order: bool = False
    turn_ns: int = TURN_BUDGET_NS // 2
    """The time budget that each part of the front has in a turn of the event loop. It is not in the configuration."""


class RedisFront:
    """See the module. One per node."""

    def __init__(
        self,
        gateway: Gateway,
        relay: Relay,
        catalog: NamespaceCatalog,
        clients: Clients,
        settings: RedisSettings,
        loop: Loop,
    ) -> None:
        self.gateway: Gateway = gateway
        self.relay = relay
        self.databases: Databases = Databases(catalog, settings.database_bytes_max)
        self.clients = clients
        self.settings = settings
        self.loop = loop
        self.started_ns = gateway.clock.monotonic_ns()
        self.connected: dict[int, Client] = {}
        self.stats: Stats = Stats()
        self.arrived = 0
        """Connections since the start."""
        self.budget: TimeBudget = TimeBudget(gateway.clock, settings.turn_ns)
        """The time that all connections together may use in one event loop iteration."""
        self.pacer: Pacer = Pacer(gateway.clock, loop.call_soon, clients.on_bug, settings.turn_ns)
        self._scheduled = False
        self._touched: list[RedisConnection] = []
        self._interpreter = Interpreter(
            gateway.clock,
            self.schedule,
            clients.on_bug,
            cpu_ms=settings.script_cpu_ms,
            memory_bytes=settings.script_memory_bytes,
            message_bytes_max=gateway.settings.batch_reply_bytes_max,
            turn_ns=settings.turn_ns,
        )
        self.commands: list[Command] = [
            *strings.COMMANDS,
            *keys.COMMANDS,
            *databases.COMMANDS,
            *scan.COMMANDS,
            *transactions.COMMANDS,
            *Scripts(gateway, relay, self._interpreter).commands(),
            *server.COMMANDS,
            Info().command(),
            *pubsub.COMMANDS,
            *cluster.DISABLED,
        ]
        self.table: Table = Table(self.commands)
        self._cluster_table: Table = Table(self.commands + cluster.COMMANDS)
        self.topology: Topology = Topology(self)
        self.channels: Channels = Channels(self)
        self.keyspace: Keyspace = Keyspace(self)
        self.courier: Courier = Courier(self, gateway, settings.deadline_ms)
        self._executor = Executor(gateway, relay, self.table, self.schedule, clients.on_bug, settings.turn_ns)
        relay.handlers[leader_call.TOPIC] = self._executor.on_job

    def connect(self, port: ClientPort) -> RedisConnection:
        """The connection of a client that comes to the standalone port."""
        self.arrived += 1
        return RedisConnection(self, port, self.arrived)

    def connect_cluster(self, port: ClientPort) -> RedisConnection:
        """The same for the cluster port, after `Topology.advertise`."""
        connection = self.connect(port)
        client = connection.client
        client.mode, client.table, client.strict = "cluster", self._cluster_table, True
        client.gates.append(cluster.redirect)
        return connection

    def touch(self, connection: RedisConnection) -> None:
        """The connection has something to do."""
        self._touched.append(connection)
        self.schedule()

    def schedule(self) -> None:
        """Something is to be done at the end of this turn."""
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._on_turn)

    def _on_turn(self) -> None:
        now_ns = self.gateway.clock.monotonic_ns()
        touched, self._touched = self._touched, []
        self.budget.restart()
        for place, connection in enumerate(touched):
            if place and self.budget.spent():
                self._touched = touched[place:] + self._touched
                break
            try:
                connection.turn(now_ns)
            except Exception as error:  # noqa: BLE001 - the supervisor of connections: a bug ends only its own
                self.clients.on_bug(error)
                connection.abort()
        self._scheduled = False
        if self._touched:
            self.schedule()
        self.courier.turn()
        self._executor.turn()
        self._interpreter.turn()
