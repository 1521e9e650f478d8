"""Clients that get and put keys in the simulated cluster, one operation at a time, and record what they saw."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.shard.request import Consistency, Reply, Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Get, GetResult, Put, WriteResult
from tests.simulation.checkers.history import Event
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

GRACE_NS = 500 * NS_PER_MS
"""How long after its deadline a client still waits for a reply."""
VISITOR = -1
"""The client number under which `visit` records its operations."""
KEYS = [b"k%d" % number for number in range(6)]


@dataclass(slots=True)
class Client:
    """Gets and puts random keys until it is stopped. An operation that gets no reply in time is recorded with an
    unknown outcome.
    """

    world: World
    number: int
    stopped: bool = False
    written: int = 0
    node: SimulatedNode | None = None
    """The node that the client stays with, if the plan's clients are `faithful`."""
    random: random.Random = field(init=False)
    """The client's own random source, so that its operations do not depend on the faults."""

    def __post_init__(self) -> None:
        self.random = random.Random(f"client {self.world.seed} {self.number}")

    def start(self) -> None:
        self._later(self.random.randrange(50))

    def _later(self, delay_ms: int) -> None:
        self.world.after(delay_ms * NS_PER_MS, self._next, kind=EventKind.CLIENT)

    def _next(self) -> None:
        if self.stopped:
            return
        draw, plan = self.random, self.world.plan
        nodes = self.world.reachable()
        if not nodes:
            self._later(100)
            return
        node = draw.choice(nodes)
        if plan.faithful:
            node = self.node = self.node if self.node in nodes else node
        key = draw.choice(KEYS)
        if draw.random() >= plan.reads:
            self.written += 1
            value = b"%d.%d" % (self.number, self.written) + b"." * draw.randrange(plan.value_bytes_max)
            event = Event(self.number, "put", key, value, self.world.now_ns)
            operation: Put | Get = Put(key, value)
        else:
            event = Event(self.number, "get", key, None, self.world.now_ns)
            operation = Get(key)
        ask_and_record(self.world, event, operation, node, self.done)

    def done(self, ok: bool) -> None:
        if not ok:
            self.node = None
        self._later(self.random.randrange(1, self.world.plan.pause_ms_max))


def visit(world: World, node: SimulatedNode) -> None:
    """Reads every key and writes one through `node`, which was a leader a moment ago and may not know that it was
    replaced.
    """
    if node.server is not None:
        for key in KEYS:
            ask_and_record(world, Event(VISITOR, "get", key, None, world.now_ns), Get(key), node, lambda ok: None)
        key, value = KEYS[world.now_ns // NS_PER_MS % len(KEYS)], b"%d.%d" % (VISITOR, len(world.history.events))
        ask_and_record(world, Event(VISITOR, "put", key, value, world.now_ns), Put(key, value), node, lambda ok: None)


def ask_and_record(
    world: World, event: Event, operation: Put | Get, node: SimulatedNode, done: Callable[[bool], None]
) -> None:
    """Sends `operation` to `node`, records it in the history as `event`, and tells `done` whether it has succeeded."""
    world.history.events.append(event)
    timeout_ns = world.plan.client_timeout_ms * NS_PER_MS
    request = Request(None, operation, slot_of(event.key), node.clock.monotonic_ns() + timeout_ns)
    sink = _Sink(world, event, node, done)
    world.submit(node, request, sink)
    world.after(timeout_ns + GRACE_NS, sink.give_up, kind=EventKind.CLIENT)


class _Sink:
    """Records the reply to one client operation in the history. A reply from a process that has ended is ignored."""

    def __init__(self, world: World, event: Event, node: SimulatedNode, done: Callable[[bool], None]) -> None:
        self._world = world
        self._event = event
        self._node = node
        self._generation = node.generation
        self._done = done
        self._over = False
        self._newest = {shard: world.checker.newest(shard) for shard in world.shards_of(event.key)}

    def deliver(self, replies: list[Reply]) -> None:
        if self._over or self._node.generation != self._generation:
            return
        self._over = True
        [reply] = replies
        event, result = self._event, reply.result
        event.shard = reply.shard
        if isinstance(result, RaftCacheError):
            event.status = "fail" if result.definite else "unknown"
        elif isinstance(result, GetResult):
            event.end_ns, event.status, event.revision = self._world.now_ns, "ok", result.revision
            self._world.checker.read(reply.shard, reply.index, self._newest.get(reply.shard, 0))
            if result.entry is not None:
                event.value, event.mod_revision = result.entry.value, result.entry.mod_revision
        else:
            assert isinstance(result, WriteResult), result
            event.end_ns, event.status, event.revision = self._world.now_ns, "ok", result.revision
            self._world.checker.written(self._node, reply.shard, reply.index)
        self._done(event.status == "ok")

    def give_up(self) -> None:
        if not self._over:
            self._over = True
            self._done(False)


STALE_EVERY_MS = 60


@dataclass(slots=True)
class StaleReader:
    """Does stale reads on random nodes, and checks that the age in each reply is true."""

    world: World
    stopped: bool = False
    random: random.Random = field(init=False)

    def __post_init__(self) -> None:
        self.random = random.Random(f"stale reader {self.world.seed}")

    def start(self) -> None:
        every_ms = max(STALE_EVERY_MS, self.world.plan.pause_ms_max // 4)
        self.world.after(self.random.randrange(1, every_ms) * NS_PER_MS, self._next, kind=EventKind.CLIENT)

    def _next(self) -> None:
        if self.stopped:
            return
        nodes = [node for node in self.world.reachable() if node.engine is not None]
        if nodes:
            node, key, world = self.random.choice(nodes), self.random.choice(KEYS), self.world
            asked_ns, local = world.now_ns, _readable_shards(node)

            def told(reply: Reply) -> None:
                if isinstance(reply.result, GetResult):
                    world.checker.count("stale reads")
                    # The age refers to the moment of the read, which lies between the request and the reply. It is
                    # measured by the serving node's clock, which may be slow. Any node may serve a forwarded read.
                    servers = [node] if reply.shard in local & _readable_shards(node) else world.nodes.values()
                    age_ms = reply.age_ms * 100 // min(each.clock.speed_percent for each in servers) + 2
                    world.checker.read_stale(reply.shard, reply.index, asked_ns - age_ms * NS_PER_MS)

            deadline_ns = node.clock.monotonic_ns() + world.plan.client_timeout_ms * NS_PER_MS
            request = Request(None, Get(key), slot_of(key), deadline_ns, consistency=Consistency.STALE)
            world.submit(node, request, _CallbackSink(node, node.generation, told))
        self.start()


def _readable_shards(node: SimulatedNode) -> set[int]:
    """Returns the shards whose stale reads the node serves from its own replicas."""
    replicas = node.engine.replicas.values() if node.engine is not None else ()
    return {replica.shard for replica in replicas if replica.machine is not None and not replica.stopped}


@dataclass(slots=True, eq=False)
class _CallbackSink:
    """A `ReplySink` that passes replies to a callback, as long as the node's process has not ended."""

    node: SimulatedNode
    generation: int
    told: Callable[[Reply], None]

    def deliver(self, replies: list[Reply]) -> None:
        if self.node.generation == self.generation:
            for reply in replies:
                self.told(reply)
