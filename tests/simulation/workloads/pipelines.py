"""Clients with several commands in flight under one session: puts, deletes, compare-and-swaps and transactions, on keys
that nobody else writes.

Every reply carries its shard's revision, so the replies claim one order of all commands. Replayed on a dict in that
order, each command must give the reply that it got, and the keys must end as the dict has them. A command that was
applied twice, or not at all, changes what a later one finds.

Every second client names each command's predecessor, so its commands must take effect in the order of sending. Such a
client also sends increments without a session through a node's `SlotSequencer`, which must keep their order too.

To test deduplication, duplicates of commands arrive long after their replies were acknowledged. With cold pages,
the clients also send pipelined reads, of which none may see an older revision than the one before.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, SessionExpired, SessionWindow, WrongShard
from raftcache.gateway.grpc.kv.sequencer import SlotSequencer
from raftcache.model.ids import ShardId, Slot
from raftcache.shard.request import CallbackSink, Reply, Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    CompareAndSwap,
    Condition,
    ConditionKind,
    Delete,
    Get,
    GetResult,
    Increment,
    OpenSession,
    Put,
    Result,
    SessionResult,
    SessionStamp,
    Transaction,
    TransactionResult,
    WriteResult,
)
from tests.simulation.workloads.counters import TIMEOUT_NS, SingleReplySink
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

LATE_COPIES = 0.2
"""The share of commands that are sent once more, long after their reply."""


@dataclass(slots=True, eq=False)
class _Sent:
    """One command. Times are simulated nanoseconds."""

    sequence: int
    operation: Put | Delete | CompareAndSwap | Transaction
    start_ns: int
    end_ns: int = 0
    result: WriteResult | TransactionResult | None = None


@dataclass(slots=True, eq=False)
class _ListSink:
    """A `ReplySink` for several requests."""

    deliver: Callable[[list[Reply]], None]


@dataclass(slots=True)
class Pipeline:
    """A client that keeps several commands in flight under one session. If the session expires, it moves to new keys,
    because the outcome of its open commands is unknown. If a split closes its shard, it learns the outcome of each open
    command there, and goes on with the same keys in a new session.
    """

    world: World
    number: int
    stopped: bool = False
    generation: int = 0
    session: int = 0
    shard: ShardId = ShardId(-1)
    sent: list[_Sent] = field(default_factory=list)
    """All commands on the present keys, in order, except those that a closed shard has refused."""
    sequence: int = 0
    is_shard_closed: bool = False
    values: int = 0
    random: random.Random = field(init=False)

    def __post_init__(self) -> None:
        self.random = random.Random(f"pipeline {self.world.seed} {self.number}")

    def start(self) -> None:
        self._later(self._open)

    def _later(self, function: Callable[[], None], within_ms: int = 100) -> None:
        self.world.after(self.random.randrange(1, within_ms) * NS_PER_MS, function, kind=EventKind.CLIENT)

    def _keys(self) -> list[bytes]:
        return [b"{pipe%d.%d}%s" % (self.number, self.generation, name) for name in (b"a", b"b")]

    @property
    def _is_ordered(self) -> bool:
        return (self.world.seed + self.number) % 2 == 1

    @property
    def _open_commands(self) -> list[_Sent]:
        return [command for command in self.sent if command.result is None]

    # --- Sending ------------------------------------------------------------------------------------------------------

    def _open(self) -> None:
        if self.stopped:
            return
        node = self._node()
        owner = node.engine.owner(slot_of(self._keys()[0])) if node is not None and node.engine is not None else -1
        if node is None or owner < 0:
            self._later(self._open)
            return
        self.shard = ShardId(owner)

        def opened(result: Result | RaftCacheError | None) -> None:
            if isinstance(result, SessionResult):
                self.session, self.sequence, self.is_shard_closed = result.session, 0, False
                self._go_on()
            else:
                self._later(self._open)

        request = Request(None, OpenSession(), Slot(-1), node.clock.monotonic_ns() + TIMEOUT_NS, shard=self.shard)
        self._submit(node, request, opened)

    def _go_on(self) -> None:
        """Sends another command if the window allows it, and schedules the next call."""
        if self.stopped or not self.session:
            return
        if self.is_shard_closed and not self._open_commands:
            self.session = 0
            self._open()
            return
        if len(self._open_commands) < self.world.plan.pipeline_window and not self.is_shard_closed:
            self.sequence += 1
            command = _Sent(self.sequence, self._draw(), self.world.now_ns)
            self.sent.append(command)
            self._send(command, self.session)
            if self._is_ordered and self.sequence % 4 == 0:
                self._increment_in_order()
        if self.world.plan.cached_pages:
            self._read_in_order()
        self._later(self._go_on, self.world.plan.pause_ms_max + 1)

    def _read_in_order(self) -> None:
        """Sends three reads through one node, as a gRPC pipeline does. The last one is sent a little later."""
        node, sequencer, revisions = self._node(), SlotSequencer(list), {}
        if node is None:
            return
        keys, generation = self.random.sample(self._keys(), 2), node.generation
        slot = slot_of(keys[0])

        def submit_ready() -> None:
            for read in sequencer.take_ready():
                if node.generation == generation and node.engine is not None:
                    self.world.submit(node, read, CallbackSink(answered))

        def send(position: int) -> None:
            sequencer.admit(Request(position, Get(keys[position % 2]), slot, node.clock.monotonic_ns() + TIMEOUT_NS))
            submit_ready()

        def answered(reply: Reply) -> None:
            if isinstance(reply.result, GetResult) and node.generation == generation:
                # What a read has seen is committed, and every later read must see it.
                self.world.checker.written(node, reply.shard, reply.index)
            if not sequencer.on_reply(slot, reply):
                self.world.checker.count("pipelined reads repeated")
            elif isinstance(reply.result, GetResult):
                revisions[reply.token] = reply.result.revision
                if len(revisions) > 1:
                    self.world.checker.count("pipelined reads compared")
                if [revisions[position] for position in sorted(revisions)] != sorted(revisions.values()):
                    self.world.fail("pipelined reads", f"node {node.node} served them at the revisions {revisions}")
            submit_ready()

        send(0)
        send(1)
        self._later(partial(send, 2), 10)

    def _increment_in_order(self) -> None:
        """Sends two pairs of increments through one node, as a gRPC pipeline without a session does."""
        node, revisions = self._node(), {}
        if node is None or node.engine is None:
            return
        engine, key = node.engine, b"pipe%d.count" % self.number
        slot = slot_of(key)
        sequencer = SlotSequencer(lambda: {slot: engine.owner(slot)})

        def submit_ready() -> None:
            # One list, as from a gateway: unlike a connection, the simulated network may reorder RPCs.
            writes, sink = sequencer.take_ready(), _ListSink(deliver)
            if writes and node.engine is engine and not self.stopped:
                self.world.after(0, partial(node.server.submit, writes, sink), kind=EventKind.CLIENT, node=node)

        def deliver(replies: list[Reply]) -> None:
            for reply in replies:
                answered(reply)
            submit_ready()

        def send(*positions: int) -> None:
            for position in positions:
                sequencer.admit(Request(position, Increment(key, 1), slot, node.clock.monotonic_ns() + TIMEOUT_NS))
            submit_ready()

        def answered(reply: Reply) -> None:
            if not sequencer.on_reply(slot, reply):
                self.world.checker.count("pipelined writes repeated")
            elif not isinstance(reply.result, RaftCacheError):
                revisions[reply.token] = reply.result.revision
                if [revisions[position] for position in sorted(revisions)] != sorted(revisions.values()):
                    self.world.fail("pipelined writes", f"node {node.node} applied them at the revisions {revisions}")
            for refusal in sequencer.take_refusals():
                answered(refusal)

        send(0, 1)
        self._later(partial(send, 2, 3), 30)

    def _draw(self) -> Put | Delete | CompareAndSwap | Transaction:
        draw, (one, other) = self.random, self._keys()
        self.values += 1
        before, value = b"%d" % (self.values - draw.randint(1, 3)), b"%d" % self.values
        match draw.randrange(5):
            case 0:
                return Delete(draw.choice([one, other]))
            case 1:
                return CompareAndSwap(one, draw.choice([None, before]), value)
            case 2:
                holds = Condition(one, ConditionKind.VALUE, value=before)
                return Transaction((holds,), then=(Put(other, value), Delete(one)), otherwise=(Put(one, value),))
            case _:
                return Put(draw.choice([one, other]), value)

    def _send(self, command: _Sent, session: int) -> None:
        if command.result is not None or session != self.session:
            return
        node = self._node()
        if node is None:
            self._later(lambda: self._send(command, session))
            return
        stamp = SessionStamp(session, command.sequence, self._open_commands[0].sequence)
        if self._is_ordered:
            stamp.after = command.sequence - 1

        def answered(result: Result | RaftCacheError | None) -> None:
            if session != self.session or command.result is not None:
                return
            if isinstance(result, (WriteResult, TransactionResult)):
                command.result, command.end_ns = result, self.world.now_ns
                self._check_order()
                if self.random.random() < LATE_COPIES:
                    self._later(lambda: self._copy(command, stamp), 2_000)
            elif isinstance(result, WrongShard):
                self.world.checker.count("writes refused by a closed shard")
                self.sent.remove(command)
                self.is_shard_closed = True
            elif isinstance(result, SessionExpired):
                self.world.splits.on_session_expired(self.shard)
                self.session, self.sent = 0, []
                self.generation += 1
                self._later(self._open)
            else:
                if isinstance(result, SessionWindow) and stamp.after:
                    self.world.checker.count("writes refused before their predecessor")
                # After an error or a timeout, retry the command, even if the client has stopped.
                self._later(lambda: self._send(command, session))

        self._submit(node, self._request(node, command, stamp), answered)

    def _copy(self, command: _Sent, stamp: SessionStamp) -> None:
        """Sends a late duplicate of a command that has had its reply."""
        node = self._node()
        if node is not None and not self.stopped:
            self._submit(node, self._request(node, command, stamp), lambda result: None)

    def _request(self, node: SimulatedNode, command: _Sent, stamp: SessionStamp) -> Request:
        slot = slot_of(self._keys()[0])
        return Request(None, command.operation, slot, node.clock.monotonic_ns() + TIMEOUT_NS, stamp=stamp)

    def _submit(
        self, node: SimulatedNode, request: Request, done: Callable[[Result | RaftCacheError | None], None]
    ) -> None:
        sink = SingleReplySink(node, node.generation, done)
        self.world.submit(node, request, sink)
        self.world.after(TIMEOUT_NS + 100 * NS_PER_MS, sink.give_up, kind=EventKind.CLIENT)

    def _node(self) -> SimulatedNode | None:
        up = [node for node in self.world.reachable() if node.engine is not None]
        return self.random.choice(up) if up else None

    # --- The check ----------------------------------------------------------------------------------------------------

    def _check_order(self) -> None:
        revisions = [command.result.revision for command in self.sent if command.result is not None]
        if self._is_ordered and revisions != sorted(revisions):
            self.world.fail("pipelined writes", f"pipeline {self.number} got the revisions {revisions[-10:]}")

    def problems(self) -> list[str]:
        """Returns what is wrong with the replies and the final values, or that replies are missing. Call it after the
        client has stopped and the cluster has healed.
        """
        if self._open_commands:
            return [f"pipeline {self.number} still waits for {len(self._open_commands)} answers"]
        if not self.sent:
            return []
        found, state = replay(self.sent)
        for node in self.world.nodes.values():
            replica = node.engine.local(self.world.shard_of(self._keys()[0])) if node.engine is not None else None
            if replica is not None and replica.is_leader and replica.is_open:
                for key in self._keys():
                    result = replica.machine.read(Get(key), slot_of(key))
                    assert isinstance(result, GetResult), result
                    value = result.entry.value if result.entry is not None else None
                    if value != state.get(key):
                        found.append(f"{key!r} is {value!r}, and {state.get(key)!r} by the answers")
        return [f"pipeline {self.number}: {problem}" for problem in found]


def replay(sent: list[_Sent]) -> tuple[list[str], dict[bytes, bytes]]:
    """Replays the commands in the order of their revisions. Returns the contradictions found, and the final keys and
    values.
    """
    state: dict[bytes, bytes] = {}
    found: list[str] = []
    latest_start = 0

    def place(command: _Sent) -> tuple[int, bool]:
        assert command.result is not None
        # A command that changed nothing has the revision of the last one that did.
        return command.result.revision, not _changed(command)

    for command in sorted(sent, key=place):
        if command.end_ns < latest_start:
            found.append(f"{command} ended before an earlier one began")
        latest_start = max(latest_start, command.start_ns)
        expected, answered = _apply(command.operation, state), _said(command)
        if expected != answered:
            found.append(f"{command} should have been answered {expected}")
    return found, state


def _changed(command: _Sent) -> bool:
    result = command.result
    if isinstance(result, WriteResult):
        return result.deleted if isinstance(command.operation, Delete) else result.succeeded
    return True


def _said(command: _Sent) -> bool:
    """Returns the yes-or-no outcome in a command's reply: whether it deleted, or whether it succeeded."""
    result = command.result
    assert result is not None
    return (
        result.deleted
        if isinstance(result, WriteResult) and isinstance(command.operation, Delete)
        else result.succeeded
    )


def _apply(operation: Put | Delete | CompareAndSwap | Transaction, state: dict[bytes, bytes]) -> bool:
    match operation:
        case Put():
            state[operation.key] = operation.value
            return True
        case Delete():
            return state.pop(operation.key, None) is not None
        case CompareAndSwap():
            holds = state.get(operation.key) == operation.expected
            if holds:
                state[operation.key] = operation.value
            return holds
        case Transaction():
            [condition] = operation.conditions
            holds = state.get(condition.key) == condition.value
            for inner in operation.then if holds else operation.otherwise:
                assert isinstance(inner, (Put, Delete))
                _apply(inner, state)
            return holds
