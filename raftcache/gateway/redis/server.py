"""Defines `RedisServer`, which builds the parts of a node's Redis service and drives them from the event loop.

Work is batched per event-loop iteration (a turn): at its end, the node gets one list of requests, and each connection
one write. The connections, the dispatcher, the executor and the `Pacer` each have a time budget per turn, and leave
what does not fit to the next turn.
"""

from functools import partial

from raftcache.auth.login import Login
from raftcache.config.settings import RedisSection
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.gateway.redis.blocking.blocked_clients import BlockedClients
from raftcache.gateway.redis.commands import (
    auth,
    clients,
    cluster,
    config,
    databases,
    general,
    migration,
    pubsub,
    slowlog,
    tracking,
    transactions,
)
from raftcache.gateway.redis.commands.functions import FunctionCommands
from raftcache.gateway.redis.commands.info import InfoCommand
from raftcache.gateway.redis.commands.listing import keys as listing_keys
from raftcache.gateway.redis.commands.listing.scan import scan_command
from raftcache.gateway.redis.commands.script_kill import RunningScripts
from raftcache.gateway.redis.commands.scripts import ScriptCommands
from raftcache.gateway.redis.connection import ConnectionScheduler, RedisConnection
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.detached import run_detached
from raftcache.gateway.redis.dispatch.direct_reads import DirectReads
from raftcache.gateway.redis.dispatch.dispatcher import Dispatcher
from raftcache.gateway.redis.dispatch.pipeline_limits import check_load
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.gateway.redis.sentinel.commands import SentinelPort
from raftcache.gateway.redis.sentinel.cut_off import CutOffMonitor
from raftcache.gateway.redis.state.client_socket import ClientSocket, NoSocket
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.model.ids import NodeId
from raftcache.node.namespaces import NamespaceUpdater
from raftcache.node.node import Node
from raftcache.redis.commands import bitmaps, hyperloglog, keys, lcs, strings
from raftcache.redis.commands.collections import dump, lists, sets, sort
from raftcache.redis.commands.collections.geo import positions, search
from raftcache.redis.commands.collections.hashes import fields, ttls
from raftcache.redis.commands.collections.sorted_sets import algebra, members, pops, ranges
from raftcache.redis.commands.collections.streams import entries, groups, pending, reads
from raftcache.redis.commands.collections.streams import info as stream_info
from raftcache.redis.commands.unsupported import UNSUPPORTED
from raftcache.redis.execution.executor import CallExecutor
from raftcache.redis.execution.field_expirer import FieldExpirer
from raftcache.redis.lua.interpreter import LuaInterpreter
from raftcache.redis.lua.speculation import Speculator
from raftcache.redis.runtime.command_table import CommandTable, RedisCommand
from raftcache.redis.runtime.env import CallbackLoop
from raftcache.redis.runtime.leader_codec import decode_leader_call
from raftcache.redis.scripting.bridge import ScriptContext
from raftcache.redis.scripting.runner import ScriptRunner
from raftcache.redis.waiters.messages import UPDATE_WAITERS
from raftcache.redis.waiters.registry import WaiterRegistry
from raftcache.shard.rpc.endpoint import OnResponse


class RedisServer:
    """Serves the Redis ports of one node. A node without any has a server too, which runs the others' leader calls."""

    def __init__(
        self,
        gateway: Gateway,
        node: Node,
        limiter: ClientLimiter,
        settings: RedisSection,
        loop: CallbackLoop,
    ) -> None:
        env = RedisEnv(gateway, node, limiter, settings, loop, self._on_turn)
        self.env: RedisEnv = env
        self.services: RedisServices = RedisServices(env, NamespaceUpdater(node))
        self.table: CommandTable = CommandTable(UNSUPPORTED)
        """The commands of the standalone port, which are also those that leader calls and scripts can use."""
        self._waiters = WaiterRegistry(env)
        self._executor = CallExecutor(env, self.table, self._waiters)
        self.dispatcher: Dispatcher = Dispatcher(self.services, self.table, self._executor)
        node.env.field_expirers[:] = [FieldExpirer(env, self._executor).on_fields_due]
        self._blocked = BlockedClients(env, self.dispatcher)
        direct_reads = DirectReads(env, self.dispatcher.read_indexes, self.dispatcher.local_reads.readers)
        self._connections = ConnectionScheduler(env, direct_reads)
        self._interpreter = LuaInterpreter(
            gateway.clock,
            env.schedule,
            limiter.on_bug,
            cpu_ms=settings.script_cpu_ms,
            memory_bytes=settings.script_memory_bytes,
            message_bytes_max=gateway.limits.redis_call_bytes_max,
            turn_ns=settings.turn_ns,
        )
        node.env.timers.every(1, self._interpreter.tick)
        self._speculator = Speculator(self._interpreter, env.schedule)
        self.commands: list[RedisCommand] = self._standalone_commands()
        self.table.add(self.commands)
        self.table.on_script_command = self.services.monitors.on_script_command
        self._cluster_table = CommandTable(UNSUPPORTED)
        self._cluster_table.add(self.commands + cluster.COMMANDS)
        self.cut_off: CutOffMonitor = CutOffMonitor(self.services)
        self.sentinel: SentinelPort = SentinelPort(env, self.cut_off)
        env.rpc.serve_direct(LEADER_CALL, self._on_leader_call)
        env.rpc.serve_deferred(UPDATE_WAITERS, self._waiters.on_update)

    def _standalone_commands(self) -> list[RedisCommand]:
        return [
            *strings.COMMANDS,
            *lcs.COMMANDS,
            *bitmaps.COMMANDS,
            *hyperloglog.COMMANDS,
            *keys.COMMANDS,
            *dump.COMMANDS,
            *fields.COMMANDS,
            *ttls.COMMANDS,
            *lists.COMMANDS,
            *sets.COMMANDS,
            *sort.COMMANDS,
            *members.COMMANDS,
            *ranges.COMMANDS,
            *pops.COMMANDS,
            *algebra.COMMANDS,
            *positions.COMMANDS,
            *search.COMMANDS,
            *entries.COMMANDS,
            *reads.COMMANDS,
            *pending.COMMANDS,
            *groups.COMMANDS,
            *stream_info.COMMANDS,
            *databases.COMMANDS,
            scan_command(self.services.scan_cursors),
            *listing_keys.COMMANDS,
            *transactions.COMMANDS,
            *migration.COMMANDS,
            *self._scripting_commands(),
            *auth.COMMANDS,
            *clients.COMMANDS,
            *config.COMMANDS,
            *general.COMMANDS,
            *slowlog.COMMANDS,
            *tracking.COMMANDS,
            InfoCommand().command(),
            *pubsub.COMMANDS,
            *pubsub.PublishCommands(self.services).commands(),
            *cluster.DISABLED,
        ]

    def _scripting_commands(self) -> list[RedisCommand]:
        env, interpreter, cache = self.env, self._interpreter, self.dispatcher.transfer.scripts
        running = RunningScripts(env, interpreter)
        runner = ScriptRunner(env, cache, interpreter, self._speculator, ScriptContext(self.table, self._script_client))
        return [
            *ScriptCommands(env, self.table, cache, interpreter, runner).commands(),
            *FunctionCommands(interpreter, running).commands(),
            *running.commands(),
        ]

    def connect(self, listener: ClientListener) -> RedisConnection:
        """Creates a connection of the standalone port."""
        return RedisConnection(self._connections, listener, self._new_client)

    def connect_cluster(self, listener: ClientListener) -> RedisConnection:
        """Creates a connection of the cluster port. `RedisTopology.advertise` must have been called."""
        connection = self.connect(listener)
        client = connection.client
        client.mode, client.table = "cluster", self._cluster_table
        client.filters.append(cluster.redirect)
        return connection

    def connect_sentinel(self, listener: ClientListener) -> RedisConnection:
        """Creates a connection of the Sentinel port. `MasterChooser.advertise` must have been called."""
        connection = self.connect(listener)
        connection.client.mode, connection.client.table = "sentinel", self.sentinel.table
        return connection

    async def run_commands(
        self, login: Login, namespace: str, commands: list[list[bytes] | bytes], writer: str = ""
    ) -> list[bytes]:
        """Runs Redis commands on the keys of any namespace with the rights of `login`, atomically within each slot.
        Returns their replies in RESP2. `writer` is as in `ClientState`.

        Raises: `Overloaded` if the node would refuse these commands at a Redis port; the errors of `run_detached`.
        """
        client = self._detached_client(login)
        check_load(client)
        client.namespace, client.writer = namespace, writer
        return await run_detached(client, commands)

    def _detached_client(self, login: Login) -> RedisClient:
        socket = NoSocket(login, self.env.limiter.shares_of(login.permissions))
        return RedisClient(self.services, self.dispatcher, self.table, socket, 0, self._blocked.start)

    def _script_client(self, protocol: int, is_unchecked: bool) -> RedisClient:
        """Implements `ScriptContext.new_client`."""
        client = self._detached_client(Login(""))
        client.protocol = protocol
        if is_unchecked:
            client.access.refresh()
        return client

    def _new_client(self, connection: ClientSocket) -> RedisClient:
        """Creates the state of a newly connected Redis client, with the next client id."""
        stats = self.env.stats
        stats.connections_total += 1
        # The id names the node, so that a REDIRECT which reaches another node is refused instead of finding a stranger.
        # It stays below 2**53, the largest integer of JavaScript.
        number = ((self.env.node_id & 0xF_FFFF) << 32) + stats.connections_total
        return RedisClient(self.services, self.dispatcher, self.table, connection, number, self._blocked.start)

    def _on_leader_call(self, from_node: NodeId, message: bytes, done: OnResponse[bytes]) -> None:
        call = decode_leader_call(message, self.env.clock.monotonic_ns(), from_node)
        transfer = self.dispatcher.transfer
        fetch = None if transfer.maybe_complete(from_node, call) else partial(transfer.fetch, from_node, call)
        if (engine := self.env.node.engine) is not None:
            engine.registry.count_sent(call.shard, from_node, len(call.commands) or 1)
        self._executor.start(call, done, fetch=fetch)

    def _on_turn(self) -> None:
        """Does one event-loop iteration's work on the connections, blocked commands, leader calls and scripts."""
        self.dispatcher.local_reads.turn()
        self._connections.turn()
        # Only now: the calls below serve what the connections have just scheduled, so that needs no further turn.
        self.env.scheduled = False
        if self._connections.has_work():
            self.env.schedule()
        self._blocked.turn()
        self.dispatcher.turn()
        self._executor.turn()
        self._speculator.flush()
        self._interpreter.turn()
        self._executor.submit()
