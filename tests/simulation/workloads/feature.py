"""The base class of the workloads that exercise one feature of the cache. `features` lists them."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.shard.request import Request
from raftcache.statemachine.idempotency.records import IdempotencyToken
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.operations import Get, Operation, Result
from tests.simulation.workloads.counters import TIMEOUT_NS, SingleReplySink
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

Outcome = Result | RaftCacheError | None
"""The result of one attempt, or None if no reply came."""


class Feature:
    """The clients of one feature, together with its invariants. They report a violation by `World.fail`."""

    random_stream: str
    """Seeds this workload's random numbers, together with the world's seed. Changing it changes what every seed does."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = random.Random(f"{self.random_stream} {world.seed}")
        self.stopped = False

    def start(self) -> None:
        """Starts the feature's clients. The cluster exists by then."""
        raise NotImplementedError

    def recover(self) -> None:
        """Undoes whatever the clients have done that rightly stops writes. It is called before the liveness phase."""

    def unfinished(self) -> list[str]:
        """Returns what must still happen after the clients have stopped and all faults have ended. It is polled until
        it is empty.
        """
        return []

    def check(self) -> None:
        """Judges what the clients have recorded. It is called once, at the end of a run."""

    def later(self, most_ms: int, function: Callable[[], None]) -> None:
        """Calls `function` after a random pause of up to `most_ms`, unless the clients have stopped by then."""
        pause_ns = self.random.randint(1, most_ms) * NS_PER_MS
        self.world.after(pause_ns, lambda: None if self.stopped else function(), kind=EventKind.CLIENT)

    def ask(
        self,
        operation: Operation,
        done: Callable[[Outcome], None],
        token: IdempotencyToken | None = None,
        *,
        through: SimulatedNode | None = None,
    ) -> None:
        """Sends `operation` once, by default through a random node, and calls `done` with the outcome. In a world with
        caching clients, one of their caches may answer a `Get` instead.
        """
        if isinstance(operation, Get) and (hit := self.world.read_cached(operation)) is not None:
            self.world.checker.count(f"cache hits of {type(self).__name__}")
            self.world.after(0, lambda: done(hit), kind=EventKind.CLIENT)
            return
        nodes = [node for node in self.world.reachable() if node.engine is not None]
        if not nodes:
            self.world.after(100 * NS_PER_MS, lambda: done(None), kind=EventKind.CLIENT)
            return
        node = through or self.random.choice(nodes)
        request = Request(None, operation, operation.check(CEILINGS), node.clock.monotonic_ns() + TIMEOUT_NS)
        request.idempotency = token
        sink = SingleReplySink(node, node.generation, done)
        self.world.submit(node, request, sink)
        self.world.after(TIMEOUT_NS + 100 * NS_PER_MS, sink.give_up, kind=EventKind.CLIENT)

    def shard_time_passed_ms(self, key: bytes, since_ns: int) -> int:
        """Returns an upper bound on how far the time of the key's shard has advanced since `since_ns`, allowing for
        clock drift and for jumps after outages.
        """
        world, shards = self.world, self.world.shards_of(key)
        outages_ms = sum(passed_ms for at_ns, of, passed_ms in world.outages if of in shards and at_ns >= since_ns)
        return (world.now_ns - since_ns) * (100 + world.plan.clock_drift_percent) // 100 // NS_PER_MS + outages_ms + 2
