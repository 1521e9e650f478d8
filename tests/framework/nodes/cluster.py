"""Whole nodes in one thread, on simulated disks and an in-memory network. Time passes only by `tick`.

    nodes = InProcessCluster(3)         three nodes, initialised as one cluster with one shard
    leader = nodes.lead(SHARD)          ticks until the shard has a leader
    asked = nodes.ask(leader, Put(...)) submits a request; `asked.reply` is set once it has completed

Rules of this file:
- the nodes run production code; only the scheduler, the network, the disk, the clock and the observer are fakes;
- `run` does all work that is possible now, in a fixed order; the same calls give the same run;
- nothing is delayed unless a test holds it back explicitly: a sync, a request, a message or a snapshot.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import NoReturn, TypeVar
from unittest.mock import patch

from raftcache.catalog.jobs import ReplicaChangeSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.clock import NS_PER_MS
from raftcache.errors import OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import ClusterId, NodeId, ReplicaId, ShardId, Slot
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.engine import Engine
from raftcache.node.node import Node
from raftcache.raft.messages import InstallSnapshot, Message
from raftcache.server.node_files import DiskNodeFiles
from raftcache.shard.env import Env
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import Consistency, Reply, Request
from raftcache.shard.rpc.endpoint import RpcEndpoint
from raftcache.shard.settings import EngineSettings
from raftcache.statemachine.idempotency.records import IdempotencyToken
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.operations import Get, LeaseOperation, Operation, OptimisticCommit, Put, SessionStamp
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.state.commit_stream import SnapshotReader
from raftcache.storage.wal.wal import WalConfig
from raftcache.telemetry.tracing import NO_TRACER, Tracer
from raftcache.transport.codec import decode_section
from tests.framework.fakes.clock import ManualClock
from tests.framework.fakes.disk import SimulatedCrash, SimulatedDisk
from tests.framework.fakes.observer import NoObserver
from tests.framework.fakes.page_cache import SimulatedPageCache
from tests.framework.fakes.state import simulated_state_store
from tests.framework.network.raft_messages import section
from tests.framework.settings import with_settings

CATALOG = ShardId(0)
SHARD = ShardId(1)
PORT_BASE = 7000
DATA = "data"
SETTINGS = with_settings(
    EngineSettings(),
    leader_timeout_ms=2_000,
    log_bytes_per_checkpoint=1 << 30,
    trailing_log_bytes=0,
    scrub_bytes_per_second=0,
    memory_bytes_max=4 << 30,
)
ROUNDS_MAX = 100_000
TIMEOUT_NS = 5_000 * NS_PER_MS

Result = TypeVar("Result")


class ProcessEnded(BaseException):
    """Raised when a node ends its own process because of a fatal error."""


class Recorder(NoObserver):
    """An observer that remembers the events, and how long commits and rounds of reads took."""

    def __init__(self) -> None:
        self.events: list[tuple[str, dict[str, object]]] = []
        self.replicated_ns: list[int] = []
        self.confirmed_ns: list[int] = []

    def event(self, name: str, **fields: object) -> None:
        self.events.append((name, fields))

    def replicated(self, took_ns: int) -> None:
        self.replicated_ns.append(took_ns)

    def confirmed(self, took_ns: int) -> None:
        self.confirmed_ns.append(took_ns)

    def names(self) -> list[str]:
        return [name for name, _ in self.events]

    def of(self, name: str) -> list[dict[str, object]]:
        return [fields for found, fields in self.events if found == name]


class Scheduler:
    """A fake event loop and worker thread for one node. While `hold` is set, `step` leaves blocking work, such as
    syncs, undone.
    """

    def __init__(self) -> None:
        self.soon: deque[Callable[[], None]] = deque()
        self.blocking: deque[tuple[Callable[[], None], Callable[[], None]]] = deque()
        self.hold = False

    def call_soon(self, function: Callable[[], None]) -> None:
        self.soon.append(function)

    def run_blocking(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        self.blocking.append((work, done))

    def wait(self) -> None:
        while self.blocking:
            self.step_blocking()

    def step_blocking(self) -> None:
        work, done = self.blocking.popleft()
        work()
        self.soon.append(done)

    def step(self) -> bool:
        if self.soon:
            self.soon.popleft()()
            return True
        if self.blocking and not self.hold:
            self.step_blocking()
            return True
        return False


@dataclass(slots=True)
class RecordedRpc:
    """An RPC between two nodes, with the callback that gets its response."""

    origin: InProcessNode
    target: NodeId
    kind: int
    payload: bytes
    deadline_ns: int
    generation: int
    on_reply: Callable[[bytes | RaftCacheError], None]
    over: bool = False
    is_lost: bool = False
    """Whether `lose_answers` has dropped the response."""

    def answer(self, outcome: bytes | RaftCacheError) -> None:
        if not self.over and self.origin.generation == self.generation:
            self.over = True
            self.on_reply(outcome)


class Network:
    """One node's end of the in-memory network. The messages in transit are queued in `InProcessCluster.mail`."""

    def __init__(self, nodes: InProcessCluster, owner: InProcessNode) -> None:
        self._nodes = nodes
        self._owner = owner
        self.sent: list[tuple[NodeId, ShardId, Message]] = []
        """Everything that was sent and flushed, for tests to look at."""
        self._waiting: list[tuple[NodeId, ShardId, Message]] = []

    def send(self, node: NodeId, shard: ShardId, message: Message) -> None:
        self._waiting.append((node, shard, message))

    def flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        for node, shard, message in waiting:
            self.sent.append((node, shard, message))
            data = section((shard, message))
            self._nodes.post(self._owner, node, lambda peer, data=data: peer.take(self._owner.node, data))

    def request(
        self,
        node: NodeId,
        kind: int,
        payload: bytes,
        on_reply: Callable[[bytes | RaftCacheError], None],
        deadline_ns: int,
    ) -> None:
        self._nodes.call(RecordedRpc(self._owner, node, kind, payload, deadline_ns, self._owner.generation, on_reply))

    def request_address(
        self,
        address: tuple[str, int],
        kind: int,
        payload: bytes,
        on_reply: Callable[[bytes | RaftCacheError], None],
        deadline_ns: int,
    ) -> None:
        self.request(self._nodes.at_port(address[1]), kind, payload, on_reply, deadline_ns)

    def send_snapshot(
        self,
        node: NodeId,
        shard: ShardId,
        message: InstallSnapshot,
        source: SnapshotReader,
        on_done: Callable[[bool], None],
        pace: Callable[[], int],
    ) -> None:
        self._nodes.paces.append(pace)
        generation = self._owner.generation
        over = False

        def done(ok: bool) -> None:
            nonlocal over
            if not over and self._owner.generation == generation:
                over = True
                self._owner.scheduler.call_soon(lambda: on_done(ok))

        self._nodes.transfers.append((node, done))

        def start() -> None:
            if self._owner.generation != generation:
                return
            peer = self._nodes.nodes.get(node)
            if (
                peer is None
                or peer.server is None
                or peer.server.engine is None
                or self._nodes.is_cut(self._owner.node, node)
                or self.drops_connections(node)
            ):
                done(False)
                return
            try:
                incoming = peer.engine.storage.snapshots.receive(self._owner.node, shard, message, size=source.size)
                try:
                    while chunk := source.chunk():
                        incoming.add(chunk)
                except RaftCacheError:
                    incoming.abort()
                    raise
                incoming.finish(done)
            except (RaftCacheError, SimulatedCrash):
                done(False)

        if self._nodes.hold_snapshots:
            self._nodes.held_snapshots.append(start)
        else:
            self._owner.scheduler.call_soon(start)

    def connected(self, node: NodeId) -> bool:
        peer = self._nodes.nodes.get(node)
        return peer is not None and peer.server is not None and not self._nodes.is_cut(self._owner.node, node)

    def is_stopped(self, node: NodeId) -> bool:
        return not (self.connected(node) or self._nodes.is_cut(self._owner.node, node))

    def is_address_taken(self, node: NodeId) -> bool:
        port = int(self._owner.engine.metadata.nodes[node].peer_address.rpartition(":")[2])
        there = self._nodes.nodes.get(self._nodes.at_port(port))
        return there is not None and there.server is not None and (there.node != node or there.server.cluster is None)

    def drops_connections(self, node: NodeId) -> bool:
        return (self._owner.node, node) in self._nodes.no_new_connections

    def is_backing_off(self, node: NodeId) -> bool:
        del node
        return False

    def enable_membership(
        self, boot_ids: BootHistory, durable: Callable[[], tuple[int, int]], feature_level: Callable[[], int]
    ) -> None:
        del boot_ids, durable, feature_level

    def connect_to(self, nodes: Iterable[NodeId]) -> None:
        del nodes

    def refusals(self) -> dict[NodeId, str]:
        return {}

    def response_bytes_waiting(self, node: NodeId) -> int:
        del node
        return 0

    def set_cluster(self, cluster: ClusterId) -> None:
        del cluster


@dataclass(slots=True, eq=False)
class PendingRequest:
    """One client request and its reply. It is the request's `ReplySink`."""

    request: Request
    replies: list[Reply] = field(default_factory=list)

    def deliver(self, replies: list[Reply]) -> None:
        self.replies.extend(replies)
        assert len(self.replies) == 1, f"{len(self.replies)} replies to one request: {self.replies}"

    @property
    def reply(self) -> Reply:
        assert self.replies, f"no reply to {self.request}"
        return self.replies[0]

    @property
    def result(self) -> object:
        return self.reply.result


@dataclass(eq=False)
class InProcessNode:
    """One node of an `InProcessCluster`. Its disk and clock outlive its processes."""

    nodes: InProcessCluster
    node: NodeId
    disk: SimulatedDisk
    clock: ManualClock
    port: int
    settings: EngineSettings
    observer: Recorder = field(default_factory=Recorder)
    scheduler: Scheduler = field(default_factory=Scheduler)
    generation: int = 0
    """Grows by one at each start and each end of a process, so that responses to an ended process can be dropped."""
    server: Node | None = None
    """The production `Node` of the running process, or None while the node is down."""
    disk_free: int = 1 << 40
    measure_disk_free: Callable[[], int] | None = None
    """Takes the place of `disk_free`, for a disk whose free space changes."""
    memory_free: int = 1 << 40
    busy: bool = False
    """Whether the node reports all elapsed time as CPU time."""
    fatal_reason: str = ""
    name: str = ""
    realm: str = ""
    labels: dict[str, str] = field(default_factory=dict)

    @property
    def engine(self) -> Engine:
        assert self.server is not None, f"node {self.node} is down"
        assert self.server.engine is not None, f"node {self.node} is in no cluster"
        return self.server.engine

    @property
    def administration(self) -> ClusterAdmin:
        assert self.server is not None, f"node {self.node} is down"
        return ClusterAdmin(self.server)

    @property
    def network(self) -> Network:
        assert self.server is not None, f"node {self.node} is down"
        network = self.server.network
        assert isinstance(network, Network)
        return network

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def replica(self, shard: ShardId = SHARD) -> Replica:
        found = self.engine.local(shard)
        assert found is not None, f"node {self.node} has no replica of shard {shard}"
        return found

    def leads(self, shard: ShardId = SHARD) -> bool:
        found = self.engine.local(shard) if self.server is not None and self.server.engine is not None else None
        return found is not None and found.is_leader

    def run_alone(self) -> None:
        """Runs the node until it waits for messages or for time to pass."""
        while self.scheduler.step():
            pass

    def forward_all_reads(self) -> None:
        """Makes the node's followers accept no linearizable reads from now on, so that the node forwards them."""
        for replica in self.engine.replicas.values():
            replica.reads.rounds._backoff_until_ns = 1 << 61

    def start(self) -> None:
        self.generation += 1
        self.scheduler = Scheduler()
        self.observer = Recorder()
        scheduler = self.scheduler
        data = DataDirectory.open(self.disk, DATA, process_id=self.generation, new_node_id=lambda: self.node)
        home = DiskNodeFiles(self.disk, data, WalConfig(segment_bytes=self.nodes.segment_bytes), self.fatal)
        network = Network(self.nodes, self)
        self.page_cache = SimulatedPageCache(self.clock, scheduler)
        env = Env(
            settings=self.settings,
            clock=self.clock,
            random=random.Random(self.node * 1000 + self.generation),
            network=network,
            rpc=RpcEndpoint(self.node, network, self.clock, self.observer),
            scheduler=scheduler,
            prefetcher=self.page_cache.prefetcher,
            open_state=lambda replica, shard: simulated_state_store(
                data.replica_directory(replica), disk=self.disk, post=scheduler.call_soon, page_cache=self.page_cache
            ),
            disk_free=lambda: self.measure_disk_free() if self.measure_disk_free else self.disk_free,
            cpu_ns=lambda: self.clock.monotonic_ns() if self.busy else 0,
            memory_free=lambda: self.memory_free,
            fatal=self.fatal,
            observer=self.observer,
            tracer=self.nodes.tracer,
            realm=self.realm,
        )
        entry = NodeMetadata(self.node, self.name or f"n{self.node}", self.address, self.address, self.address)
        server = Node(env, home, entry=entry.with_labels(self.labels), version="test", build="interpreted")
        self.server = server
        server.open()

    def fatal(self, reason: str) -> NoReturn:
        self.fatal_reason = reason
        raise ProcessEnded(reason)

    def crash(self, *, power_cut: bool = True) -> None:
        """Ends the process as a crash of the machine does: unsynced data is lost."""
        self.generation += 1
        self.server = None
        self.disk.crash(self.nodes.random, power_cut=power_cut)
        for target, done in self.nodes.transfers:
            if target == self.node:
                done(False)

    def kill(self) -> None:
        """Ends the process as kill -9 does: written data stays, synced or not."""
        self.generation += 1
        self.server = None
        self.disk.kill()

    def stop(self) -> None:
        """Shuts the process down cleanly."""
        self.engine.close()
        self.generation += 1
        self.server = None
        # The lock goes with the process; what is synced stays.
        self.disk.crash(self.nodes.random)

    def take(self, from_node: NodeId, data: bytes) -> None:
        if self.server is not None and self.server.engine is not None:
            self.server.engine.on_messages(from_node, decode_section(data))


class InProcessCluster:
    """A deterministic cluster of production nodes in one thread. A test advances its time, cuts its links, crashes its
    nodes and submits requests. `nodes[1]` is the first node.
    """

    def __init__(
        self,
        count: int = 3,
        *,
        shards: int = 1,
        settings: EngineSettings = SETTINGS,
        init: bool = True,
        seed: int = 1,
        segment_bytes: int = 256 << 10,
        tracer: Tracer = NO_TRACER,
        **overrides: object,
    ) -> None:
        self.random = random.Random(seed)
        self.settings = with_settings(settings, **overrides)
        self.segment_bytes = segment_bytes
        self.tracer = tracer
        self.nodes: dict[NodeId, InProcessNode] = {}
        self.cuts: set[tuple[NodeId, NodeId]] = set()
        self.mail: deque[tuple[NodeId, NodeId, Callable[[InProcessNode], None]]] = deque()
        self.calls: list[RecordedRpc] = []
        self.hold_calls: Callable[[RecordedRpc], bool] = lambda call: False
        """Selects the RPCs that stay in `held` until the test calls `let_go`."""
        self.lose_answers: Callable[[RecordedRpc], bool] = lambda call: False
        self.held: list[RecordedRpc] = []
        self.answer_bytes_max = 0
        """The size of the largest RPC response so far."""
        self.transfers: list[tuple[NodeId, Callable[[bool], None]]] = []
        """The target node and the completion callback of each snapshot transfer that has begun."""
        self.paces: list[Callable[[], int]] = []
        self.no_new_connections: set[tuple[NodeId, NodeId]] = set()
        """Pairs of sender and receiver between which messages pass, but new connections for snapshots fail."""
        self.hold_snapshots = False
        self.held_snapshots: list[Callable[[], None]] = []
        for _ in range(count):
            self.add()
        if init:
            self.init(shards)

    def __getitem__(self, number: int) -> InProcessNode:
        return self.nodes[NodeId(number)]

    def __iter__(self) -> Iterator[InProcessNode]:
        return iter(self.nodes.values())

    def add(self) -> InProcessNode:
        """Starts and returns a new node that has not joined the cluster."""
        number = NodeId(len(self.nodes) + 1)
        disk = SimulatedDisk(random.Random(number))
        node = InProcessNode(self, number, disk, ManualClock(wall_ms=1_000_000), PORT_BASE + number, self.settings)
        self.nodes[number] = node
        node.start()
        return node

    def init(self, shards: int, *, feature_level: int = NEWEST, replicas: int = 3) -> ClusterMetadata:
        """Initialises all nodes as one cluster that makes no automatic splits, and returns its first metadata."""
        entries = [node.server.entry for node in self if node.server is not None]
        plan = initial_metadata(ClusterId(77), entries, shards, feature_level=feature_level, replicas=replicas)
        plan = replace(plan, settings=replace(plan.settings, split=False))
        for node in self:
            assert node.server is not None
            for _ in node.server.init_steps(plan):
                continue
            assert node.server.engine is not None, f"init of node {node.node} failed"
        self.run()
        return plan

    def at_port(self, port: int) -> NodeId:
        return next((node.node for node in self if node.port == port), NodeId(0))

    # --- Links ---

    def is_cut(self, a: NodeId, b: NodeId) -> bool:
        return (a, b) in self.cuts

    def cut(self, a: InProcessNode, b: InProcessNode) -> None:
        self.cuts |= {(a.node, b.node), (b.node, a.node)}

    def isolate(self, node: InProcessNode) -> None:
        for other in self:
            if other is not node:
                self.cut(node, other)

    def heal(self) -> None:
        self.cuts.clear()

    def post(self, origin: InProcessNode, target: NodeId, function: Callable[[InProcessNode], None]) -> None:
        self.mail.append((origin.node, target, function))

    def call(self, call: RecordedRpc) -> None:
        self.calls.append(call)
        if self.hold_calls(call):
            self.held.append(call)
        else:
            self.let_go(call)

    def let_go(self, call: RecordedRpc) -> None:
        """Sends an RPC to its target, or fails it if the target is down or cut off."""
        target = self.nodes.get(call.target)
        if target is None or target.server is None or self.is_cut(call.origin.node, call.target):
            refused = Unavailable(f"node {call.target} is not connected")
            call.origin.scheduler.call_soon(lambda: call.answer(refused))
            return

        def answer(reply: bytes | RaftCacheError) -> None:
            if isinstance(reply, bytes):
                self.answer_bytes_max = max(self.answer_bytes_max, len(reply))
            call.is_lost = self.lose_answers(call)
            if not call.is_lost:
                self.post(target, call.origin.node, lambda _: call.answer(reply))

        def arrive(peer: InProcessNode) -> None:
            if peer.server is not None:
                peer.server.env.rpc.on_request(call.origin.node, call.kind, call.payload, answer)

        self.post(call.origin, call.target, arrive)

    def deliver_mail(self) -> None:
        """Delivers all messages that are in transit, without running any node's callbacks in between."""
        mail, self.mail = self.mail, deque()
        for origin, target, function in mail:
            if self.nodes[target].server is not None and not self.is_cut(origin, target):
                function(self.nodes[target])

    # --- Time ---

    def run(self) -> None:
        """Runs callbacks and delivers messages until nothing is left that can be done without time passing."""
        for _ in range(ROUNDS_MAX):
            moved = False
            for node in list(self):
                if node.server is None:
                    continue
                try:
                    while node.server is not None and node.scheduler.step():
                        moved = True
                except ProcessEnded:
                    node.crash()
            if self.mail:
                origin, target, function = self.mail.popleft()
                moved = True
                peer = self.nodes.get(target)
                if peer is not None and peer.server is not None and not self.is_cut(origin, target):
                    try:
                        function(peer)
                    except ProcessEnded:
                        peer.crash()
            if not moved:
                return
        raise AssertionError("the nodes do not come to rest")

    def tick(self, count: int = 1) -> None:
        """Advances all nodes by `count` ticks, and runs all resulting work after each."""
        for _ in range(count):
            for node in self:
                node.clock.advance_ns(self.settings.raft.tick_ns)
            for node in list(self):
                if node.server is not None and node.server.engine is not None:
                    try:
                        node.server.engine.tick()
                    except ProcessEnded:
                        node.crash()
            for call in self.calls:
                if not call.over and call.deadline_ns <= call.origin.clock.monotonic_ns():
                    call.answer(OutcomeUnknown(f"node {call.target} did not answer"))
            self.calls = [call for call in self.calls if not call.over]
            self.run()

    def until(self, condition: Callable[[], bool], what: str, ticks: int = 200) -> None:
        """Ticks until `condition` holds."""
        for _ in range(ticks):
            if condition():
                return
            self.tick()
        raise AssertionError(f"waited {ticks} ticks for {what}")

    def lead(self, shard: ShardId = SHARD) -> InProcessNode:
        """Ticks until the shard has a leader that has committed in its term, and returns that node."""

        def leader() -> InProcessNode | None:
            leading = [node for node in self if node.server is not None and node.leads(shard)]
            newest = max(leading, key=lambda node: node.replica(shard).raft.term, default=None)
            return newest if newest is not None and newest.replica(shard).raft.committed_in_own_term() else None

        self.until(lambda: leader() is not None, f"a leader of shard {shard}")
        found = leader()
        assert found is not None
        return found

    def make_leader(self, node: InProcessNode, shard: ShardId = SHARD) -> InProcessNode:
        """Transfers the shard's leadership to `node`, waits until it has committed in its term, and returns it."""
        leader = self.lead(shard)
        if leader is not node:
            leader.engine.core.leader_transfers.transfer(leader.replica(shard), node.replica(shard).replica_id)
            self.run()
        self.until(
            lambda: node.leads(shard) and node.replica(shard).raft.committed_in_own_term(), f"{node.node} to lead"
        )
        return node

    def away(self, node: InProcessNode) -> None:
        """Crashes the node, and ticks until leaders no longer keep log entries for it."""
        node.crash()
        self.tick(2 * self.settings.raft.election_timeout_ticks + 2)

    def caught_up(self, shard: ShardId = SHARD) -> bool:
        """Returns whether all running replicas of the shard have caught up: they have the same applied index and state
        hash.
        """
        states = set()
        for node in self:
            replica = node.engine.local(shard) if node.server is not None and node.server.engine is not None else None
            if replica is not None:
                if replica.machine is None or replica.stopped:
                    return False
                states.add((replica.machine.applied_index, replica.machine.state_hash))
        return len(states) == 1

    # --- Clients ---

    def ask(
        self,
        node: InProcessNode,
        operation: Operation,
        *,
        timeout_ns: int = TIMEOUT_NS,
        stamp: SessionStamp | None = None,
        idempotency: IdempotencyToken | None = None,
        consistency: Consistency = Consistency.LINEARIZABLE,
        ordered: bool = False,
        shard: ShardId | None = None,
        run: bool = True,
    ) -> PendingRequest:
        """Submits one request at `node`."""
        key = getattr(operation, "key", None)
        slot = slot_in(getattr(operation, "namespace", 0), key) if key is not None and shard is None else Slot(-1)
        if isinstance(operation, OptimisticCommit) and shard is None:
            slot = operation.slot
        if isinstance(operation, LeaseOperation):
            slot = operation.check(CEILINGS)
        deadline_ns = node.clock.monotonic_ns() + timeout_ns
        request = Request(
            object(),
            operation,
            slot,
            deadline_ns,
            shard=shard,
            stamp=stamp,
            idempotency=idempotency,
            consistency=consistency,
            ordered=ordered,
        )
        asked = PendingRequest(request)
        assert node.server is not None, f"node {node.node} is down"
        node.server.submit([request], asked)
        if run:
            self.run()
        return asked

    def put(self, node: InProcessNode, key: bytes, value: bytes = b"v", **options: object) -> PendingRequest:
        return self.ask(node, Put(key, value), **options)  # type: ignore[arg-type]

    def get(self, node: InProcessNode, key: bytes, **options: object) -> PendingRequest:
        return self.ask(node, Get(key), **options)  # type: ignore[arg-type]


@contextlib.contextmanager
def at_end_nothing_in_flight(nodes: InProcessCluster) -> Iterator[None]:
    """Asserts at the end of the block that no running node still counts a pending request or its bytes."""
    yield
    for node in nodes:
        if node.server is not None and node.server.engine is not None:
            requests = node.engine.pending
            assert (0, 0) == (len(requests), requests.bytes.total), f"node {node.node} leaks"


@contextmanager
def paused(node: InProcessNode, condition: Callable[[], bool]) -> Iterator[None]:
    """Inside the block, the node's event loop runs no callback while `condition` holds."""
    step = node.scheduler.step
    with patch.object(node.scheduler, "step", lambda: not condition() and step()):
        yield


def replica_ids(nodes: InProcessCluster, shard: ShardId = SHARD) -> dict[NodeId, ReplicaId]:
    """Returns the shard's replica on each node, according to the newest cluster metadata."""
    metadata = max(
        (node.engine.metadata for node in nodes if node.server and node.server.engine), key=lambda d: d.epoch
    )
    return {placed.node: placed.replica for placed in metadata.shards[shard].replicas}


def administer(nodes: InProcessCluster, call: Coroutine[object, object, Result], *, ticks: int = 400) -> Result:
    """Runs an admin coroutine to its end, ticking the cluster as needed, and returns its result."""

    passed = 0

    async def drive() -> Result:
        nonlocal passed
        task = asyncio.ensure_future(call)
        for _ in range(ticks):
            for _ in range(50):
                nodes.run()
                await asyncio.sleep(0)
                if task.done():
                    return task.result()
            nodes.tick()
            passed += 1
        task.cancel()
        raise AssertionError("the call does not end")

    with asyncio.Runner() as runner:
        # Run the call's timers on the simulated time, so that its pauses agree with the nodes' deadlines on any
        # machine.
        runner.get_loop().time = lambda: passed * nodes.settings.raft.tick_ns / 1e9  # type: ignore[method-assign]
        return runner.run(drive())


def change(
    nodes: InProcessCluster,
    asked: InProcessNode,
    action: str,
    node: InProcessNode,
    target: InProcessNode | None = None,
    shard: ShardId = SHARD,
) -> str:
    """Requests a replica change through the node `asked`, and returns the description in the response."""
    assert asked.server is not None
    to = target.node if target is not None else None
    return administer(
        nodes, asked.administration.change_replicas(ReplicaChangeSpec(shard, action, node.node, to))
    ).description


def join(nodes: InProcessCluster, node: InProcessNode, through: InProcessNode) -> None:
    """Joins `node` to the cluster through the member `through`."""
    assert through.server is not None
    administer(nodes, through.administration.node_join(node.address))


def settled(nodes: InProcessCluster, asked: InProcessNode, shard: ShardId = SHARD) -> bool:
    """Returns whether the metadata on the node `asked` shows no change in progress for the shard."""
    return asked.engine.metadata.shards[shard].change is None


def voters(node: InProcessNode, shard: ShardId = SHARD) -> set[NodeId]:
    """Returns the nodes of the shard's voters, according to the Raft configuration of the replica on `node`."""
    found = {node.engine.registry.node_of(replica) for replica in node.replica(shard).raft.configuration.voters}
    return {each for each in found if each is not None}
