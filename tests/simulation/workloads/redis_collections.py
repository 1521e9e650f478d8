"""Redis clients that run the scenarios of the fault suite (`faults.scenarios`) against the simulated nodes.

queue               an element is lost, doubled, invented, moved by nobody, or out of order
groups              a consumer group loses or repeats an entry, an XACK is undone, or a consumer misses its wake-up
hash                a field is not linearizable, an increment counts twice, or a read shows a part of a write
register            a point read is not linearizable
field               a field of a hash expires early, comes back, expires although it has lost its TTL, or is never removed
replies             an error that no fault explains, or a value that nobody has written
pages               a page of a collection is missing, or belongs to no key
in the end          every object can be read, and all unused pages are deleted
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from faults.checkers.collections.queues import CONNECTION, OWN_NODE
from faults.checkers.collections.replies import check_replies
from faults.checkers.verdict import Verdict, ok, violation
from faults.history import Op
from faults.scenarios.consumer_groups import ConsumerGroups
from faults.scenarios.exchange import Command, Exchange, Steps
from faults.scenarios.hashes import Hashes
from faults.scenarios.point_reads import PointReads
from faults.scenarios.queues import PoppedQueues, ReliableQueues
from faults.scenarios.scenario import SCRIPT_PAUSE_MS, ClientScript, Scenario
from raftcache.clock import NS_PER_MS
from raftcache.config.settings import RedisSection
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import GARBAGE
from tests.framework.statemachine.collections import page_problem
from tests.simulation.workloads.feature import Feature
from tests.simulation.world.event_kinds import EventKind
from tests.simulation.world.redis import SimulatedSocket

if TYPE_CHECKING:
    from tests.simulation.world.world import World

CLIENTS = 6
BURST_NS = 60 * NS_PER_MS
"""Idle clients begin their next operations together, at multiples of this time, so that the operations race."""
BURST_SPREAD_NS = 4 * NS_PER_MS
TIMEOUTS_MS = (300, 2_000, 6_000, 6_000)
"""The times after which a client hangs up. The shortest ends some commands while they block, and the longest outlasts
`redis.deadline_ms`.
"""


class ScenarioWorkload(Feature):
    """Switches the nodes' Redis servers on, runs a `Scenario` against them, and reads every object at the end."""

    scenario_type: type[Scenario]
    database_kinds: tuple[str, ...] = ("pinned",)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.scenario = self.scenario_type(self.random)
        self.history: list[Op] = []
        self.client_numbers = itertools.count()
        self._clients = [_RedisClient(self, self._on_idle, TIMEOUTS_MS) for _ in range(CLIENTS)]
        self._scripts: dict[_RedisClient, ClientScript] = {
            _RedisClient(self, self._follow_later, ()): script for script in self.scenario.scripts()
        }
        """The clients that still follow one of the scenario's scripts."""
        self._unread: list[str] | None = None
        """The objects that still need their final read, or None until the clients' other operations have ended."""
        draw = random.Random(f"redis {world.seed}")
        # No simulated time passes within a turn. Without a time budget, long work pauses wherever it can.
        turn_us = draw.choice([0, RedisSection().turn_us])
        kind = draw.choice(self.database_kinds)
        deadline_ms = draw.choice([1_500, 4_000])
        self.is_crowded = turn_us > 0 and draw.random() < 0.6
        """Whether the clients share a node and send at the same instant, so that their short writes are combined."""
        # A crowd's call must outlive the 2 s after which the network reports a lost response, or it is never retried.
        deadline_ms = 4_000 if self.is_crowded else deadline_ms
        world.redis_settings = RedisSection(deadline_ms=deadline_ms, turn_us=turn_us, database_kind=kind)

    def start(self) -> None:
        for client in (*self._clients, *self._scripts):
            client.on_idle(client, None)

    def _on_idle(self, client: _RedisClient, ended: Exchange | None) -> None:
        """Gives its next operation to a client whose operation has ended, or that has found no node."""
        if self._unread is None:
            spread_ns = 0 if self.is_crowded else self.random.randrange(BURST_SPREAD_NS)
            pause_ns = BURST_NS - self.world.now_ns % BURST_NS + spread_ns
            self.world.after(pause_ns, lambda: self._begin_next(client), kind=EventKind.CLIENT)
        elif ended is not None and ended.is_conclusive:
            self._unread.remove(ended.key)
            self._read_next()

    def record(self, op: Op) -> None:
        """Adds an operation that has just ended to the history."""
        self.history.append(op)

    def _begin_next(self, client: _RedisClient) -> None:
        if not self.stopped:
            client.begin(self.scenario.draw(client.number))

    def _follow_later(self, client: _RedisClient, ended: Exchange | None) -> None:
        pause_ms = 0 if ended is not None and ended.status == "ok" else SCRIPT_PAUSE_MS
        self.world.after(pause_ms * NS_PER_MS, lambda: self._follow(client), kind=EventKind.CLIENT)

    def _follow(self, client: _RedisClient) -> None:
        """Begins the next step of the client's script."""
        if client not in self._scripts:
            return
        for exchange in self._scripts[client]:
            return self._follow_later(client, None) if exchange is None else client.begin(exchange)
        if client is next(iter(self._scripts)):
            self._end_scripts()

    def _end_scripts(self) -> None:
        clients, self._scripts = self._scripts, {}
        for client in clients:
            client.give_up(client.exchange)

    def unfinished(self) -> list[str]:
        if any(client.exchange is not None for client in self._clients):
            return ["a Redis client still waits for a reply"]
        self.scenario.have_faults_ended = True
        if self._scripts:
            for client in self._scripts:
                client.leave_lost_node()
            return ["a Redis client still follows its script"]
        if self._unread is None:
            self._unread = list(self.scenario.keys)
        self._read_next()
        left = [f"{key} cannot be read" for key in self._unread]
        unclean = [each.shard for each in self._machines() if each.is_open and each.keys_in(GARBAGE)]
        return left + [f"shard {shard} has unused pages" for shard in unclean]

    def _machines(self) -> list[StateMachine]:
        """Returns the state machines of all running replicas."""
        engines = [node.engine for node in self.world.nodes.values() if node.engine is not None]
        replicas = [replica for engine in engines for replica in engine.replicas.values() if not replica.stopped]
        return [replica.machine for replica in replicas if replica.machine is not None]

    def _read_next(self) -> None:
        if self._unread:
            self._clients[0].begin(self.scenario.read(self._unread[0]))

    def check(self) -> None:
        # In a world that cannot heal, operations are still in flight, and may have taken effect.
        for client in (*self._clients, *self._scripts):
            client.give_up(client.exchange)
        tally = self.world.checker.tally
        for name, count in self.scenario.count(self.history).items():
            tally[name] = tally.get(name, 0) + count
        for verdict in self.scenario.check(self.history):
            if verdict.kind == "violation":
                self.world.fail(verdict.checker, "\n  ".join([verdict.reason, *map(str, verdict.counterexample)]))
            elif verdict.kind == "unknown":
                self.world.checker.count("Redis histories that could not be judged")
        for machine in self._machines():
            if self.world.budget.has_damaged_keys(machine):
                continue  # `convergence` reports that where it must heal.
            # Without a leader, a replica that has loaded a part of a commit cannot finish it.
            if not (machine.table.is_filling or machine.mid_command) and (problem := page_problem(machine)):
                self.world.fail("pages", problem)


class QueueWorkload(ScenarioWorkload):
    """Job queues whose consumers use BLMOVE, and so must lose nothing."""

    random_stream, scenario_type = "Queues", ReliableQueues


class PopWorkload(ScenarioWorkload):
    """Job queues whose consumers use BRPOP, which may lose an element only together with its connection."""

    random_stream, scenario_type = "Pops", PoppedQueues

    def _begin_next(self, client: _RedisClient) -> None:
        """Sometimes also drops what a crowd's node hears next, because other faults seldom hit a combined call."""
        super()._begin_next(client)
        nodes = self.world.reachable()
        if self.is_crowded and nodes and not self.stopped and self.random.random() < 0.05:
            self.world.cut([(other.node, nodes[0].node) for other in nodes[1:]], for_ms=BURST_NS // NS_PER_MS)


class GroupWorkload(ScenarioWorkload):
    """Streams with two consumer groups, which must lose no entry and miss no wake-up."""

    random_stream, scenario_type = "Groups", ConsumerGroups


class HashWorkload(ScenarioWorkload):
    """Hashes of many pages."""

    random_stream, scenario_type = "Hashes", Hashes
    database_kinds = ("pinned", "sharded")


class PointReadWorkload(ScenarioWorkload):
    """Registers that are read on the direct path."""

    random_stream, scenario_type = "PointReads", PointReads
    database_kinds = ("pinned", "sharded")


class ExpiringFields(Scenario):
    """Clients write each field of a hash once, with a short TTL. Then they read the newest ones, and remove their TTLs.

    The argument of a write is its fields and their TTL. Every other operation has the fields that it looks for, or None
    for all, and its result is those that it has found.
    """

    def __init__(self, random: random.Random) -> None:
        super().__init__(random)
        self._newest: list[str] = []

    def draw(self, client: int) -> Exchange:
        key, luck = f"t{self._values // 60}", self.random.random()
        if key not in self.keys or luck < 0.2:
            self.keys[key], ttl_ms = None, self.random.choice([55, 60, 120, 180, 900])
            fields = [str(self.fresh()) for _ in range(self.random.choice([1, 1, 12]))]
            self._newest = [*self._newest[-3:], fields[-1]]
            pairs = [word for field in fields for word in (field, "v" * 30)]
            command = ("HSETEX", key, "PX", ttl_ms, "FIELDS", len(fields), *pairs)
            return Exchange("hsetex", key, [fields, ttl_ms], "HSETEX", self._find(command, None))
        field = self.random.choice(self._newest)
        if luck < 0.3:
            return Exchange(
                "hpersist", key, [field], "HPERSIST", self._find(("HPERSIST", key, "FIELDS", 1, field), field)
            )
        if luck < 0.8:
            return Exchange("hget", key, [field], "HGET", self._find(("HGET", key, field), field))
        return self.read(key)

    def read(self, key: str) -> Exchange:
        return Exchange("hget", key, None, "HKEYS", self._find(("HKEYS", key), None))

    def _find(self, command: Command, field: str | None) -> Steps:
        [reply] = yield [command]
        if field is not None:
            return [] if reply in (None, [-2]) else [field]
        return [each.decode() for each in reply] if isinstance(reply, list) else []

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_replies(history), self._check_fields(history)]

    def _check_fields(self, history: Sequence[Op]) -> Verdict:
        for write in [op for op in history if op.op == "hsetex" and op.ok]:
            later = [op for op in history if op.key == write.key and op.op != "hsetex" and op.ok]
            for field in write.argument[0]:
                found = [op for op in later if field in op.result]
                miss = next((op for op in later if is_miss(op, write, field)), None)
                for op in found if miss is not None else []:
                    if op.start_ns > miss.end_ns or op.op == "hpersist":
                        return violation("field", f"field {field} is missed, and not for good", [write, miss, op])
        return ok("field", "no field came back")


def is_miss(op: Op, write: Op, field: str) -> bool:
    """Returns whether `op` has looked for `field` after `write` had set it, and has not found it."""
    return op.start_ns > write.end_ns and field in (op.argument or [field]) and field not in op.result


class FieldWorkload(ScenarioWorkload):
    """Hashes whose fields expire, while wall clocks jump."""

    random_stream, scenario_type = "Fields", ExpiringFields
    database_kinds = ("pinned", "sharded")

    def start(self) -> None:
        super().start()
        self._set_clock()

    def _set_clock(self) -> None:
        self.random.choice(list(self.world.nodes.values())).clock.jump_wall_ms(self.random.randint(-200_000, 300_000))
        self.later(2_000, self._set_clock)

    def record(self, op: Op) -> None:
        world, writes = self.world, [each for each in self.history if each.op == "hsetex" and each.key == op.key]
        for write in writes if op.ok and op.op != "hsetex" else []:
            fields, ttl_ms = write.argument
            if write.ok and any(is_miss(op, write, field) for field in fields):
                world.checker.count("expired fields missed")
                # The shard of a pinned database does not follow from the key, so any outage may have advanced its time.
                has_jumped = any(at_ns >= write.start_ns for at_ns, _, _ in world.outages)
                if not has_jumped and self.shard_time_passed_ms(op.key.encode(), write.start_ns) < ttl_ms:
                    world.fail("field", f"a field has expired early\n  {write}\n  {op}")
        super().record(op)

    def unfinished(self) -> list[str]:
        left = [each.shard for each in self._machines() if each.is_open and each.table.indexes.expiring_hashes]
        return super().unfinished() + [f"shard {shard} has fields with a TTL" for shard in left]


class _RedisClient:
    """Runs one operation at a time, and records it. It keeps its connection as long as its operations succeed."""

    def __init__(
        self,
        workload: ScenarioWorkload,
        on_idle: Callable[[_RedisClient, Exchange | None], None],
        timeouts_ms: tuple[int, ...],
    ) -> None:
        """Each operation draws one of `timeouts_ms`, if there are any."""
        self.on_idle, self._timeouts_ms = on_idle, timeouts_ms
        self._workload, self._world, self._random = workload, workload.world, workload.random
        self.number = next(workload.client_numbers)
        self.exchange: Exchange | None = None
        """The operation in flight, if any."""
        self._socket: SimulatedSocket | None = None
        self._start_ns = 0
        self._generations: dict[int, int] = {}
        """The generation of each node that was running when the operation began."""

    def begin(self, exchange: Exchange) -> None:
        """Sends `exchange`, or drops it if no node runs."""
        world, nodes = self._world, self._world.reachable()
        if self._socket is not None and (self._socket.redis.node not in nodes or self._random.random() < 0.05):
            self._hang_up()
        if self._socket is None and not nodes:
            self.on_idle(self, None)
            return
        choices = nodes[:1] if self._workload.is_crowded else nodes
        self._socket = self._socket or SimulatedSocket(self._random.choice(choices).redis, self._on_data)
        self.exchange, self._start_ns = exchange, world.now_ns
        self._generations = {node.node: node.generation for node in nodes}
        self._socket.send(exchange.begin())
        if self._timeouts_ms:
            timeout_ns = self._random.choice(self._timeouts_ms) * NS_PER_MS
            world.after(timeout_ns, lambda: self.give_up(exchange), kind=EventKind.CLIENT)

    def leave_lost_node(self) -> None:
        """Gives up the operation in flight if its node is one that was not healed."""
        if self._socket is not None and self._socket.redis.node not in self._world.reachable():
            self.give_up(self.exchange)

    def _on_data(self, data: bytes) -> None:
        exchange = self.exchange
        if exchange is None:
            self._hang_up()
        elif not data:
            self.give_up(exchange)
        elif more := exchange.receive(data):
            self._socket.send(more)
        elif exchange.status is not None:
            self._end(exchange)

    def give_up(self, exchange: Exchange | None) -> None:
        """Ends `exchange` with an unknown outcome if it is in flight."""
        if exchange is not None and exchange is self.exchange:
            redis = self._socket.redis
            exchange.end("info", CONNECTION if redis.node.redis is redis else OWN_NODE)
            self._end(exchange)

    def _end(self, exchange: Exchange) -> None:
        world, node = self._world, f"n{self._socket.redis.node.node}"
        if died := [f"n{at}" for at, before in self._generations.items() if world.nodes[at].generation != before]:
            exchange.extra["died"] = died
        op = exchange.record(client=self.number, node=node, start_ns=self._start_ns, end_ns=world.now_ns)
        self._workload.record(op)
        world.checker.count(f"Redis {op.op}: {op.status}")
        self.exchange = None
        if not op.ok:
            self._hang_up()
        if op.status == "info":
            self.number = next(self._workload.client_numbers)
        self.on_idle(self, exchange)

    def _hang_up(self) -> None:
        self._socket.hang_up(abruptly=self._random.random() < 0.5)
        self._socket = None
