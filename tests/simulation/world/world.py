"""A whole cluster in one thread and one queue of events. The production engine, log, state machine and codecs run on
simulated disks, clocks and network, all driven by one seed.

Rules of this file:
- time is in integer nanoseconds. Events are ordered by time and sequence number, so ties are deterministic;
- an event either belongs to one process of a node (a timer, a reply on its way) and is dropped when that process ends,
  or to none (a message reaches whichever process runs when it arrives);
- `plan` says what fails and `inject` how. This file has only what they act on;
- every event goes into the *trace hash*: the same seed gives the same hash, in any interpreter with any hash seed;
- after every event, `invariants` checks the node that it concerned. The first violation stops the world.

Caveat: the count of events leaves out ticks and turns of the engine that had nothing to do.
"""

from __future__ import annotations

import hashlib
import heapq
import random
import struct
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from zlib import crc32

from raftcache.auth.table import AuthTable
from raftcache.catalog.metadata import initial_metadata
from raftcache.clock import NS_PER_MS
from raftcache.config.settings import RedisSection
from raftcache.model.ids import ClusterId, NodeId, ReplicaId, ShardId
from raftcache.node.lease_reads import get_by_lease
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import ReplySink, Request
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Get, GetResult
from raftcache.storage.backup.archive import BackupArchive
from tests.simulation.checkers.client_cache import ClientCacheChecker
from tests.simulation.checkers.discards import DiscardChecker
from tests.simulation.checkers.history import History
from tests.simulation.checkers.invariants import InvariantChecker
from tests.simulation.checkers.read_index import ReadIndexChecker
from tests.simulation.checkers.splits import SplitChecker
from tests.simulation.faults.damage_budget import DamageBudget
from tests.simulation.faults.plan import Fault, Plan, draw_plan
from tests.simulation.workloads.clients import visit
from tests.simulation.world.constants import PORT_BASE
from tests.simulation.world.event_kinds import EventKind
from tests.simulation.world.nodes import Crashed, SimulatedNode
from tests.simulation.world.timeline import Timeline

TICK, TURN = EventKind.TICK, EventKind.TURN
_STAMP = struct.Struct("<QQII")
HEALED_DELAY_NS = 1 * NS_PER_MS
DELAY_NS_MIN = 50_000
EVENTS_PER_INSTANT_MAX = 200_000
"""More events than this at one simulated time are reported as a livelock, because time would never advance."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A violation of an invariant. The shrinker looks for a smaller plan with a violation of the same `kind`."""

    kind: str
    text: str
    at_ns: int

    def __str__(self) -> str:
        return f"{self.kind} at {self.at_ns / 1e9:.3f} s: {self.text}"


class World:
    """One simulated cluster: its nodes, the links between them, the simulated time, and the queue of future events."""

    def __init__(self, seed: int, plan: Plan | None = None, lanes: Timeline | None = None) -> None:
        self.plan = plan if plan is not None else draw_plan(seed)
        self.settings = self.plan.settings
        self.cluster = ClusterId(seed + 1)
        self.random = random.Random(f"world {seed}")
        self.lanes = lanes
        self.now_ns = 0
        self.events = 0
        """The number of events so far, without idle ticks and turns."""
        self.steps = 0
        """The number of events so far, including idle ones."""
        self.healed: frozenset[NodeId] = frozenset()
        """The nodes that no fault hits any more. It is empty in the safety phase."""
        self.problems: list[Problem] = []
        self.cleanup = ExitStack()
        """Undoes, at the end of a run, what workloads have set up outside the world."""
        self.checker = InvariantChecker(self)
        self.read_indexes = ReadIndexChecker(self)
        self.discards = DiscardChecker(self)
        self.budget = DamageBudget(self)
        self.history = History()
        """The operations of all clients, with their results."""
        self.splits = SplitChecker(self)
        self.caches = ClientCacheChecker(self)
        self.read_cached: Callable[[Get], GetResult | None] = lambda get: None
        """Answers a read from the cache of some client, or returns None. The workload of caching clients sets it."""
        self.inject_cache_fault: Callable[[Fault], None] = lambda fault: None
        """Does a fault to a caching client. The workload of caching clients sets it."""
        self.auth = AuthTable()
        """The users with which the cluster begins, which a workload may set. Only the Redis servers check them."""
        self.on_backup: list[Callable[[BackupArchive, int], None]] = []
        """The functions that get each complete backup, and the time at which it began."""
        self.redis_settings: RedisSection | None = None
        """The settings of the nodes' Redis servers, which a workload sets before the start. With None there are none."""
        self.page_bytes = random.Random(f"pages {seed}").choice([64, 200, 900])
        """The size of the pages of Redis collections. Small ones make deep trees."""
        self.step_records = random.Random(f"steps {seed}").choice([1, 1, 3, 2048])
        if self.plan.disk_bytes:
            limits = self.settings.limits
            self.page_bytes, self.step_records = limits.collection_page_bytes, limits.step_records
        self.cuts: dict[tuple[NodeId, NodeId], int] = {}
        """Directed links that are cut, and how many faults cut each."""
        self.slow: dict[tuple[NodeId, NodeId], int] = {}
        """Directed links that take this many nanoseconds longer."""
        self.isolates_on_change_ms = 0
        """If not 0, the next leader that sends a membership change is isolated for this long."""
        self.alone_with_learner_ms = 0
        """If not 0, the next leader that sends a heartbeat to a learner is cut off with only that learner, for this
        long.
        """
        self.catalog_silent_until_ns = 0
        """The time until which the catalog's Raft messages are lost, so that it has no leader."""
        self.outages: list[tuple[int, ShardId, int]] = []
        """Each time that a shard's time was advanced by the wall clocks: when, which shard, and by how many
        milliseconds.
        """
        self.ends = False
        """Whether the final phase has begun, in which even permanently degraded disks heal."""
        self.leader_back_ns = 0
        """In plans with one outage at a time, when the next fault may hit a leader."""
        self.outage_until_ns = 0
        """In plans with one outage at a time, when the next fault may hit any other node."""
        self._heap: list[tuple[int, int, EventKind, SimulatedNode | None, int, Callable[[], None]]] = []
        self._sequence = 0
        self._arrivals: dict[tuple[NodeId, NodeId], int] = {}
        """When the last message of each directed link arrives."""
        self._trace = hashlib.blake2b(digest_size=16)
        self.nodes: dict[NodeId, SimulatedNode] = {
            NodeId(number): SimulatedNode(self, NodeId(number))
            for number in range(1, self.plan.nodes + self.plan.spares + 1)
        }

        self.impostors: list[SimulatedNode] = []
        """The processes that run on copies of data directories; see `handshakes`."""

    @property
    def seed(self) -> int:
        return self.plan.seed

    # --- Time ---------------------------------------------------------------------------------------------------------

    def after(
        self,
        delay_ns: int,
        function: Callable[[], None],
        *,
        kind: EventKind = EventKind.TIMER,
        node: SimulatedNode | None = None,
    ) -> None:
        """Runs `function` after `delay_ns`. With a `node`, it runs only if that node's current process has not ended by
        then.
        """
        self._sequence += 1
        generation = 0 if node is None else node.generation
        heapq.heappush(self._heap, (self.now_ns + delay_ns, self._sequence, kind, node, generation, function))

    def run_until(self, time_ns: int) -> None:
        """Runs every event up to `time_ns`, or up to the first violation."""
        heap, pop, stamp, look = self._heap, heapq.heappop, _STAMP.pack, self.checker.look
        problems, trace = self.problems, self._trace.update
        events_at_instant = 0
        while heap and heap[0][0] <= time_ns and not problems:
            at, sequence, kind, node, generation, function = pop(heap)
            events_at_instant = events_at_instant + 1 if at == self.now_ns else 0
            if events_at_instant > EVENTS_PER_INSTANT_MAX:
                self.fail("livelock", f"time stands still, while {function!r} and other callbacks keep running")
            if node is None:
                self.now_ns = at
                trace(stamp(at, sequence, kind, 0))
                self.steps += 1
                self.events += 1
                function()
                continue
            if generation and node.generation != generation:
                continue
            if node.paused_until > at:
                # A loop that resumes reads its sockets before it runs its timers. Events that wait for it are lost if
                # the process ends.
                heapq.heappush(
                    heap, (node.paused_until + (kind == TICK), sequence, kind, node, node.generation, function)
                )
                continue
            self.now_ns = at
            trace(stamp(at, sequence, kind, node.node))
            self.steps += 1
            idle = kind == TURN and not node.has_work()
            if not idle and kind != TICK:
                self.events += 1
            try:
                function()
                if not idle:
                    look(node)
                    if kind == TICK and node.has_work():
                        self.events += 1
            except Crashed as end:
                node.end(str(end), node.ends_how, node.ends_for_ms)
        if not self.problems:
            self.now_ns = max(self.now_ns, time_ns)

    def unpause(self, node: SimulatedNode) -> None:
        """Ends the node's pause now, and moves the events that waited for it forward, so that later ones do not
        overtake them.
        """
        for place, (at, *event) in enumerate(self._heap):
            if event[2] is node and self.now_ns < node.paused_until <= at <= node.paused_until + 1:
                self._heap[place] = (self.now_ns + at - node.paused_until, *event)  # type: ignore[assignment]
        heapq.heapify(self._heap)

    def fail(self, kind: str, text: str) -> None:
        """Records a violation, which stops the world after this event."""
        self.problems.append(Problem(kind, text, self.now_ns))
        self.note(0, f"!! {kind}")

    def note(self, node: int, text: str) -> None:
        """Adds a note to the timeline, if one is being drawn."""
        if self.lanes is not None:
            self.lanes.add(self.now_ns, node, text)

    def reach_step(self, step: str, node: SimulatedNode) -> None:
        """Triggers the faults that wait for `step`, which `node` has just reached; see `Fault.step`."""
        for on_step in self.splits.on_step:
            on_step(step, node)

    def trace(self, data: bytes) -> None:
        """Adds bytes that a client was sent to the trace hash."""
        self._trace.update(data)

    @property
    def trace_hash(self) -> str:
        """The hash of all events so far: their times, kinds and nodes, and the bytes of messages."""
        return self._trace.hexdigest()

    # --- Network ------------------------------------------------------------------------------------------------------

    def connected(self, a: NodeId, b: NodeId) -> bool:
        return (a, b) not in self.cuts and self.nodes[b].server is not None

    def copies(self, a: NodeId, b: NodeId) -> int:
        """Draws how often a message from `a` to `b` arrives: 0, 1 or 2 times."""
        if (a, b) in self.cuts:
            return 0
        if a in self.healed:
            return 1
        plan, draw = self.plan, self.random.random
        if plan.loss and draw() < plan.loss:
            return 0
        return 2 if plan.duplicate and draw() < plan.duplicate else 1

    def deliver(self, a: NodeId, b: NodeId, data: bytes, function: Callable[[SimulatedNode], None]) -> None:
        """Runs `function` at b after the network's delay, unless the link is cut by then. `data` is for the trace."""
        if a in self.healed:
            delay_ns = DELAY_NS_MIN + int(self.random.random() * HEALED_DELAY_NS)
        else:
            delay_ns = DELAY_NS_MIN + int(self.random.random() * self.plan.delay_ms_max * NS_PER_MS)
            delay_ns += self.slow.get((a, b), 0)
        if a in self.healed or not self.plan.reorder:
            # As on one TCP connection, no message overtakes another.
            due_ns = self._arrivals[a, b] = max(self.now_ns + delay_ns, self._arrivals.get((a, b), 0))
            delay_ns = due_ns - self.now_ns
        target = self.nodes[b]

        def arrive() -> None:
            if target.server is not None and (a, b) not in self.cuts:
                function(target)

        self._trace.update(_STAMP.pack(delay_ns, len(data), crc32(data), a << 8 | b))
        self._sequence += 1
        heapq.heappush(self._heap, (self.now_ns + delay_ns, self._sequence, EventKind.MESSAGE, target, 0, arrive))

    def cut(self, pairs: list[tuple[NodeId, NodeId]], for_ms: int) -> None:
        """Cuts these directed links for `for_ms`, or until the world heals if that is 0."""
        cuts = self.cuts
        for pair in pairs:
            cuts[pair] = cuts.get(pair, 0) + 1

        def reconnect() -> None:
            # Use the dict from the time of the cut, because `heal` replaces `self.cuts`.
            for pair in pairs:
                cuts[pair] -= 1
                if not cuts[pair]:
                    del cuts[pair]

        if for_ms:
            self.after(for_ms * NS_PER_MS, reconnect, kind=EventKind.FAULT)

    def isolate(self, alone: NodeId, for_ms: int) -> None:
        """Cuts all links to and from the node for `for_ms`."""
        others = [other for other in self.nodes if other != alone]
        self.cut([(alone, other) for other in others] + [(other, alone) for other in others], for_ms)

    def change_left(self, node: NodeId) -> None:
        """Isolates a leader that is sending a membership change, if a fault has asked for that. The next leader then
        truncates the change.
        """
        for_ms, self.isolates_on_change_ms = self.isolates_on_change_ms, 0
        if for_ms and not self.healed:
            self.note(node, "* alone with a change of membership")
            self.checker.count("fault: isolated on a change")
            self.isolate(node, for_ms)

    def learner_reached(self, leader: SimulatedNode, learner: NodeId) -> None:
        """Cuts a leader and its learner off from all others, and pauses the leader until another has been elected. Then
        clients read through it.
        """
        for_ms, self.alone_with_learner_ms = self.alone_with_learner_ms, 0
        if self.healed:
            return
        self.note(leader.node, f"* alone with the learner on n{learner}")
        self.checker.count("fault: alone with a learner")
        island = {leader.node, learner}
        self.cut([(a, b) for a in self.nodes for b in self.nodes if a != b and (a in island) != (b in island)], for_ms)
        leader.paused_until = max(leader.paused_until, self.now_ns + (for_ms - 1_500) * NS_PER_MS)
        for later_ms in range(0, 1_500, 100):
            self.after((for_ms - 1_500 + later_ms) * NS_PER_MS, lambda: visit(self, leader), kind=EventKind.CLIENT)

    def submit(self, node: SimulatedNode, request: Request, sink: ReplySink) -> None:
        """Delivers a client's request to the node: at once, or when its pause ends, or never if its process ends
        first. Half of the gets are offered to `get_by_lease` first, as the gRPC gateway does with a unary call.
        """
        server = node.server
        assert server is not None, "clients turn to nodes that run"

        def deliver() -> None:
            replies = get_by_lease(server, KeySampler(server, self.random), [request]) if self.events % 2 else []
            if replies:
                sink.deliver(replies)
            else:
                server.submit([request], sink)

        self.after(0, deliver, kind=EventKind.CLIENT, node=node)

    def reachable(self) -> list[SimulatedNode]:
        """Returns the nodes that clients may use: those that run, and once some are healed, only those."""
        return [
            node
            for node in self.nodes.values()
            if node.server is not None and (not self.healed or node.node in self.healed)
        ]

    def shard_of(self, key: bytes) -> ShardId:
        """Returns the shard that really owns the key now. The nodes may not know that yet."""
        return self.splits.owner(slot_of(key))

    def shards_of(self, key: bytes) -> list[ShardId]:
        """Returns the shards that have owned the key so far, the present one last."""
        return self.splits.owners_so_far(slot_of(key))

    def leaders_of(self, shard: ShardId) -> list[tuple[SimulatedNode, Replica]]:
        """Returns the running replicas that believe they lead the shard, each with its node."""
        return [
            (node, replica)
            for node in self.nodes.values()
            if node.engine is not None and (replica := node.engine.local(shard)) is not None and replica.is_leader
        ]

    def replicas_of(self, node: SimulatedNode) -> list[ReplicaId]:
        """Returns the replicas in the node's log, whether the node runs or not."""
        wal = self.checker.wal_of(node)
        return wal.replicas() if wal is not None else []

    def node_at(self, port: int) -> NodeId:
        return NodeId(port - PORT_BASE)

    # --- Starting and healing -----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts all nodes, and initialises all but the spares as one cluster."""
        for node in self.nodes.values():
            node.start()
        first = [node for node in self.nodes.values() if node.node <= self.plan.nodes]
        entries = [node.server.entry for node in first if node.server is not None]
        plan = initial_metadata(self.cluster, entries, self.plan.shards)
        plan = replace(plan, settings=self.plan.cluster_settings(), auth=self.auth)
        self.splits.start(plan)
        for node in first:
            assert node.server is not None
            for _ in node.server.init_steps(plan):
                continue
            assert node.server.engine is not None, "init failed"
            self.checker.look(node)

    def heal(self, core: frozenset[NodeId]) -> None:
        """Ends all faults of the nodes in `core`. The other nodes stay as they are, and are cut off."""
        self.healed = core
        self.slow.clear()
        self.catalog_silent_until_ns = 0
        self._arrivals.clear()
        self.cuts = {(a, b): 1 for a in self.nodes for b in self.nodes if a != b and (a not in core) | (b not in core)}
        self.note(0, f"healed: {sorted(core)}")
        for node in self.nodes.values():
            if node.node in core:
                node.heal()
