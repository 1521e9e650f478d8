"""Clients that check exactly-once writes. Each increment is retried under its session, through any node, until it gets
a reply.

At the end the counter in the cluster must equal the number of acknowledged increments. Retries and late duplicates must
not count twice, and nothing acknowledged may be lost.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, SessionExpired, WrongShard
from raftcache.model.ids import ShardId, Slot, UserId
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    Increment,
    IncrementResult,
    OpenSession,
    Operation,
    Requester,
    Result,
    SessionResult,
    SessionStamp,
)
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

TIMEOUT_NS = 700 * NS_PER_MS
"""The timeout of one attempt. It is shorter than an outage, so that there are retries."""

USER = UserId(7)
"""The owner of the sessions, so that the checks for a user's sessions run under faults too."""


@dataclass(slots=True)
class Counter:
    """A client that increments one key under a session, and counts the acknowledgements."""

    world: World
    number: int
    loses_replies: bool = False
    """Whether half of the replies are lost, and the retry comes seconds later, when the shard may be split or gone."""
    stopped: bool = False
    acknowledged: int = 0
    unknown: int = 0
    """The number of increments that were abandoned when their session expired. Each may or may not have counted."""
    retries: int = 0
    session: int = 0
    sequence: int = 0
    shard: ShardId = ShardId(-1)
    values: list[int] | None = None
    problem: str = ""
    random: random.Random = field(init=False)

    def __post_init__(self) -> None:
        self.random = random.Random(f"counter {self.world.seed} {self.number}")

    @property
    def key(self) -> bytes:
        return b"counter%d" % self.number

    def start(self) -> None:
        self.values = []
        self.world.after(self.random.randrange(100) * NS_PER_MS, self._next, kind=EventKind.CLIENT)

    def _next(self) -> None:
        if self.stopped:
            return
        if not self.session:
            self._open()
        else:
            self.sequence += 1
            self._increment()

    def _open(self) -> None:
        node = self._node()
        owner = node.engine.owner(slot_of(self.key)) if node is not None and node.engine is not None else ShardId(-1)
        if node is None or owner < 0:
            self.world.after(100 * NS_PER_MS, self._next, kind=EventKind.CLIENT)
            return
        self.shard = owner

        def opened(result: Result | RaftCacheError | None) -> None:
            if isinstance(result, SessionResult):
                self.session, self.sequence = result.session, 0
            self.world.after(self.random.randrange(1, 50) * NS_PER_MS, self._next, kind=EventKind.CLIENT)

        self._submit(node, OpenSession(Requester(USER)), Slot(-1), None, opened)

    def _increment(self) -> None:
        node = self._node()
        if node is None:
            self.world.after(100 * NS_PER_MS, self._increment, kind=EventKind.CLIENT)
            return
        stamp = SessionStamp(self.session, self.sequence, self.sequence, USER)
        self._submit(node, Increment(self.key), slot_of(self.key), stamp, self._answered)

    def _answered(self, result: Result | RaftCacheError | None) -> None:
        pause_ns = self.random.randrange(1, 150) * NS_PER_MS
        if (
            isinstance(result, IncrementResult)
            and self.loses_replies
            and not self.stopped
            and self.random.random() < 0.5
        ):
            self.retries += 1
            self.world.after(self.random.choice([500, 2_500]) * NS_PER_MS, self._increment, kind=EventKind.CLIENT)
        elif isinstance(result, IncrementResult):
            self.acknowledged += 1
            assert self.values is not None
            if self.values and result.value <= self.values[-1]:
                self.problem = f"counter {self.number} went from {self.values[-1]} to {result.value}"
            self.values.append(result.value)
            self.world.after(pause_ns, self._next, kind=EventKind.CLIENT)
        elif isinstance(result, WrongShard):
            # A split has closed the session's shard, which says that no attempt has counted.
            self.world.checker.count("writes refused by a closed shard")
            self.session = 0
            self.world.after(pause_ns, self._next, kind=EventKind.CLIENT)
        elif isinstance(result, SessionExpired):
            # A retry whose first attempt may have counted.
            self.world.splits.on_session_expired(self.shard)
            self.unknown += 1
            self.session = 0
            self.world.after(pause_ns, self._next, kind=EventKind.CLIENT)
        else:
            # After an error or a timeout, retry with the same stamp through a random node. A stopped client does so
            # too, to finish what it began.
            self.retries += 1
            self.world.after(pause_ns, self._increment, kind=EventKind.CLIENT)

    def _node(self) -> SimulatedNode | None:
        up = [node for node in self.world.reachable() if node.engine is not None]
        return self.random.choice(up) if up else None

    def _submit(
        self,
        node: SimulatedNode,
        operation: Operation,
        slot: Slot,
        stamp: SessionStamp | None,
        done: Callable[[Result | RaftCacheError | None], None],
    ) -> None:
        deadline_ns = node.clock.monotonic_ns() + TIMEOUT_NS
        shard = self.shard if slot < 0 else None
        request = Request(None, operation, slot, deadline_ns, shard=shard, stamp=stamp)
        sink = SingleReplySink(node, node.generation, done)
        self.world.submit(node, request, sink)
        self.world.after(TIMEOUT_NS + 100 * NS_PER_MS, sink.give_up, kind=EventKind.CLIENT)

    def problems(self, value: int) -> list[str]:
        """Returns what is wrong, given that the cluster has `value` for this counter."""
        if self.problem:
            return [self.problem]
        if not self.acknowledged <= value <= self.acknowledged + self.unknown:
            return [
                f"counter {self.number} is {value}: {self.acknowledged} increments were acknowledged, "
                f"{self.unknown} are unknown"
            ]
        return []


class SingleReplySink:
    """Passes one request's result to a callback, or None if `give_up` comes first. A reply from a process that has
    ended is ignored.
    """

    def __init__(
        self, node: SimulatedNode, generation: int, done: Callable[[Result | RaftCacheError | None], None]
    ) -> None:
        self._node = node
        self._generation = generation
        self._done = done
        self._over = False

    def deliver(self, replies: list[Reply]) -> None:
        if not self._over and self._node.generation == self._generation:
            self._over = True
            [reply] = replies
            if reply.index and not isinstance(reply.result, RaftCacheError):
                self._node.world.checker.written(self._node, reply.shard, reply.index)
            self._done(reply.result)

    def give_up(self) -> None:
        if not self._over:
            self._over = True
            self._done(None)
