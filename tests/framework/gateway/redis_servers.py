"""Runs Redis servers on in-process nodes: the production code from the bytes of a socket down, in simulated time.

servers = RedisServers(shards=2)
wire = servers.connect(servers.nodes[1])
wire.call("SET k v")                      the reply; ticks pass only while it is awaited
wire.send("INCR n", "GET n")              one read of the socket; `wire.replies(2)` awaits the replies

A test that depends on the kind of its databases names it, as in `kind="sharded"`, or runs on `BOTH_KINDS`. The others get
the kind in the environment variable `REDIS_TEST_KIND`, which is `pinned` by default. `REDIS_TEST_STEP_RECORDS=1` makes
their calls travel and commit in parts.
"""

import json
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import SimpleNamespace

import hiredis
import pytest

from raftcache.auth.authorizer import Authorizer, standalone_authorizer
from raftcache.auth.roles import Role
from raftcache.config.settings import Config, LimitsSection, RedisSection
from raftcache.errors import OutcomeUnknown
from raftcache.formats.feature_level import NEWEST
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.gateway.namespace_refresh import NamespaceRefresher
from raftcache.gateway.redis import rpcs
from raftcache.gateway.redis.connection import RedisConnection
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.gateway.redis.server import RedisServer
from raftcache.model.ids import ShardId
from raftcache.node.namespaces import NamespaceUpdater
from raftcache.redis.waiters import messages
from raftcache.server.listeners import build_routes
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.messages import FORWARD
from tests.framework.auth import AuthBench
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, RecordedRpc

REDIS_RPCS = {name: rpc for name, rpc in (vars(rpcs) | vars(messages)).items() if isinstance(rpc, Rpc)}
Words = str | Sequence[bytes]
LONG_DEADLINE = RedisSection(deadline_ms=20_000)
LIMITS = LimitsSection(
    value_bytes_max=1 << 20,
    transaction_bytes_max=4 << 20,
    step_records=int(os.environ.get("REDIS_TEST_STEP_RECORDS", LimitsSection().step_records)),
)
"""Values are smaller than by default, so that exceeding their limit is cheap."""
DEFAULT_KIND = os.environ.get("REDIS_TEST_KIND", "pinned")
BOTH_KINDS = pytest.mark.parametrize("kind", ["pinned", "sharded"])


def packed(*commands: Words) -> bytes:
    """Returns the commands encoded in RESP, as a client sends them."""
    return b"".join(hiredis.pack_command(tuple(each.split() if isinstance(each, str) else each)) for each in commands)


class Wire:
    """A simulated Redis client, which is also the transport of its connection. It returns an error reply as a `str`."""

    def __init__(self, servers: "RedisServers", connection: RedisConnection, *, host: str = "127.0.0.1") -> None:
        self.servers, self.connection, self.host = servers, connection, host
        self.received = bytearray()
        self.closed = False
        self.tcp_state = b"\x01"
        self._reader = hiredis.Reader(replyError=str)
        self._replies: list[object] = []
        connection.connection_made(self)

    def send(self, *commands: Words) -> None:
        self.connection.data_received(packed(*commands))

    def replies(self, count: int) -> list[object]:
        self.servers.until(lambda: len(self._replies) >= count)
        taken, self._replies = self._replies[:count], self._replies[count:]
        return taken

    @property
    def unread(self) -> list[object]:
        """The replies and pushes that have arrived, and that `replies` has not returned."""
        return self._replies

    def pipeline(self, *commands: Words) -> list[object]:
        self.send(*commands)
        return self.replies(len(commands))

    def call(self, command: Words) -> object:
        return self.pipeline(command)[0]

    def times_out(self, *commands: Words) -> bool:
        """Sends the commands, waits until the node closes the connection, and returns whether no reply has come."""
        self.send(*commands)
        self.servers.until(lambda: self.closed)
        return not self._replies

    def write(self, data: bytes) -> None:
        self.received += data
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.append(reply)

    def get_extra_info(self, name: str) -> object:
        tcp = SimpleNamespace(fileno=lambda: 9, setsockopt=lambda *_: None, getsockopt=lambda *_: self.tcp_state)
        return {"peername": (self.host, 50_000), "sockname": ("127.0.0.1", 7403), "socket": tcp}.get(name)

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True
        self.connection.connection_lost(None)

    def pause_reading(self) -> None:
        pass

    abort, resume_reading = close, pause_reading


class RedisServers:
    """An in-process cluster with a `RedisServer` on each node, in simulated time."""

    cluster_class = InProcessCluster

    def __init__(
        self,
        count: int = 3,
        *,
        shards: int = 1,
        kind: str = DEFAULT_KIND,
        settings: RedisSection = LONG_DEADLINE,
        limits: LimitsSection = LIMITS,
        authorizer: Authorizer | None = None,
        feature_level: int = NEWEST,
        **engine_settings: int,
    ) -> None:
        self.authorizer = authorizer or standalone_authorizer()
        self.limits = limits
        self.nodes = self.cluster_class(count, init=False, **engine_settings)
        self.settings = replace(settings, database_kind=kind)
        self.by_node: dict[InProcessNode, RedisServer] = {}
        self.silent_ticks_max = 10
        """A request to a leader that is held back or lost fails after so many ticks, as its connection would break."""
        self._silent_ticks: dict[int, int] = {}
        self._timers: list[tuple[InProcessNode, int, Callable[[], None]]] = []
        for node in self.nodes:
            node.clock.jump_wall_ms(1_700_000_000_000)
            self.attach(node)
        self.nodes.init(shards, feature_level=feature_level)
        for shard in range(shards):
            self.nodes.lead(ShardId(shard + 1))
        first = self.connect(self.nodes.lead())
        assert 0 == first.call("DBSIZE")  # Creates database 0.
        first.close()

    def attach(self, node: InProcessNode) -> None:
        """Creates the Redis server of a node that has started, in place of any that it has."""
        server, call_soon = node.server, node.scheduler.call_soon
        assert server is not None

        def call_later(seconds: float, callback: Callable[[], None]) -> None:
            self._timers.append((node, node.clock.monotonic_ns() + int(seconds * 1e9), lambda: call_soon(callback)))

        def on_bug(error: Exception) -> None:
            raise error

        gateway = Gateway(server, build_routes(server, ""), node.clock, self.limits, GatewaySettings(), self.authorizer)
        gateway = replace(
            gateway, on_event=node.observer.event, namespace_refresher=NamespaceRefresher(NamespaceUpdater(server).read)
        )
        clients = ClientLimiter(
            Config(limits=LimitsSection(redis_call_bytes_max=self.limits.redis_call_bytes_max)),
            node.clock,
            on_ended=lambda *_: None,
            on_refused=lambda *_: None,
            on_bug=on_bug,
        )
        loop = SimpleNamespace(call_soon=call_soon, call_later=call_later)
        for rpc in REDIS_RPCS.values():
            server.env.rpc._handlers.pop(rpc.number, None)
        self.by_node[node] = RedisServer(gateway, server, clients, self.settings, loop)

    def drop_timers(self, node: InProcessNode) -> None:
        """Cancels the timers of a node's Redis server, whose process has ended."""
        self._timers = [timer for timer in self._timers if timer[0] is not node]

    def connect(self, node: InProcessNode | None = None) -> Wire:
        """Returns a client of `node`, by default of a node that does not lead the first shard."""
        server = self.by_node[node or next(each for each in self.nodes if not each.leads())]
        return Wire(self, server.connect(ClientListener(server.env.limiter, server.connect)))

    def forward_all_reads(self) -> None:
        """Makes followers send all reads to the leader, as a node without a replica does."""
        for node in self.nodes:
            node.forward_all_reads()

    def send_together(
        self,
        *pipelines: Sequence[Words],
        wires: Sequence[Wire] = (),
        late: Sequence[RecordedRpc] = (),
        run: bool = True,
    ) -> Sequence[Wire]:
        """Sends each pipeline from a client of its own, so that their leader calls reach the leader in this order and in
        one iteration of its event loop, behind the `late` RPCs. Returns the clients, which are `wires` or new ones.
        """
        nodes = self.nodes
        wires = wires or [self.connect() for _ in pipelines]
        nodes.held, nodes.hold_calls = list(late), lambda call: call.kind == LEADER_CALL.number
        for wire, commands in zip(wires, pipelines, strict=True):
            wire.send(*commands)
            nodes.run()
        held, nodes.held, nodes.hold_calls = nodes.held, [], lambda call: False
        assert len(held) == len(late) + len(pipelines)
        for call in held:
            nodes.let_go(call)
        nodes.deliver_mail()
        if run:
            nodes.run()
        return wires

    def together(self, *pipelines: Sequence[Words], wires: Sequence[Wire] = ()) -> list[object]:
        """Sends the pipelines as `send_together` does, and returns the last reply of each."""
        wires = self.send_together(*pipelines, wires=wires)
        return [wire.replies(len(commands))[-1] for wire, commands in zip(wires, pipelines, strict=True)]

    def tick(self) -> None:
        self.nodes.tick()
        self._break_silent_connections()
        timers, self._timers = self._timers, []
        for node, due_ns, callback in timers:
            if due_ns <= node.clock.monotonic_ns():
                callback()
            else:
                self._timers.append((node, due_ns, callback))
        self.nodes.run()

    def _break_silent_connections(self) -> None:
        nodes, before, self._silent_ticks = self.nodes, self._silent_ticks, {}
        held = {id(call) for call in nodes.held}
        for call in [each for each in nodes.calls if each.kind in (LEADER_CALL.number, FORWARD.number)]:
            is_cut = nodes[call.target].server is None or nodes.is_cut(call.target, call.origin.node)
            if is_cut or call.is_lost or id(call) in held or id(call) in before:
                self._silent_ticks[id(call)] = before.get(id(call), 0) + 1
                if self._silent_ticks[id(call)] >= self.silent_ticks_max:
                    call.answer(OutcomeUnknown(f"the connection to node {call.target} has ended"))

    def until(self, condition: Callable[[], bool]) -> None:
        self.nodes.run()
        for _ in range(500):
            assert [] == [event for node in self.nodes for event in node.observer.of("replies_lost")]
            if condition():
                return
            self.tick()
        raise AssertionError("waited 500 ticks")


class SecuredServers(RedisServers):
    """Redis servers with access control on, whose nodes share the users and roles of `auth`."""

    def __init__(
        self,
        count: int = 1,
        *,
        shards: int = 1,
        kind: str = DEFAULT_KIND,
        settings: RedisSection = LONG_DEADLINE,
        feature_level: int = NEWEST,
    ) -> None:
        self.auth = AuthBench(enabled=False)
        super().__init__(
            count,
            shards=shards,
            kind=kind,
            settings=settings,
            authorizer=self.auth.authorizer,
            feature_level=feature_level,
        )
        self.switch(on=True)

    def switch(self, *, on: bool) -> None:
        self.auth.change(lambda table: table.with_enabled(on))

    def anonymous(self, *, cluster_port: bool = False) -> Wire:
        """Returns a client that has not signed in, at a node that does not lead the first shard if there is one."""
        server = self.by_node[next((each for each in self.nodes if not each.leads()), self.nodes[1])]
        connect = server.connect_cluster if cluster_port else server.connect
        return Wire(self, connect(ClientListener(server.env.limiter, connect)))

    def signed_in(self, user: str, *roles: str | Role, cluster_port: bool = False) -> Wire:
        """Returns a client that has signed in with the token of `user`, who is added with `roles` if it is new."""
        if user not in self.auth.tokens:
            self.auth.add_user(user, *roles)
        wire = self.anonymous(cluster_port=cluster_port)
        assert b"OK" == wire.call([b"AUTH", self.auth.tokens[user]])
        return wire

    def tick(self) -> None:
        """Lets a tick pass, in which all waiting passwords are checked."""
        self.auth.scheduler.run()
        super().tick()

    def audited(self, event: str) -> list[tuple[str, str, str]]:
        """Returns the user, action and result of each line of the audit log that records this kind of event."""
        lines = [json.loads(line) for line in self.auth.audit_lines]
        return [(line["user"], line["action"], line["result"]) for line in lines if line["event"] == event]


class SlowScripts:
    """Keeps the leader's ordinary runs of scripts from starting until `finish`, and counts them."""

    def __init__(self, servers: RedisServers) -> None:
        self.runs: list[object] = []
        self._server = servers.by_node[servers.nodes.lead()]
        self._server._speculator.accepts = lambda user, code: False
        self._server._interpreter.run = self.runs.append

    def finish(self) -> None:
        interpreter = self._server._interpreter
        del interpreter.run
        for run in self.runs:
            run.deadline_ns = 1 << 62
            interpreter.run(run)


def assert_nothing_is_held(servers: RedisServers) -> None:
    for server in servers.by_node.values():
        assert ({}, 0, 0, 0) == (
            server.dispatcher.transfer._outgoing,
            server.env.limiter.resources.calls.total,
            server.env.limiter.resources.buffers.total,
            server.env.gateway.in_flight.total,
        )


def opened(servers: RedisServers, *nodes: InProcessNode) -> list[Wire]:
    """Opens the cluster port of each node, and returns a connection to each."""
    chosen = [servers.by_node[node] for node in nodes]
    for number, server in enumerate(chosen):
        server.services.topology.advertise(f"host:{7000 + number}")
    wires = [
        Wire(servers, each.connect_cluster(ClientListener(each.env.limiter, each.connect_cluster))) for each in chosen
    ]
    for wire in wires:
        assert b"cluster_state:ok" in wire.call("CLUSTER INFO")
    return wires


COUNT = "return redis.call('incr', KEYS[1])"


def script(source: str, *keys: str, command: str = "EVAL") -> list[bytes]:
    return [word.encode("latin-1") for word in (command, source, str(len(keys)), *keys, "argument")]
