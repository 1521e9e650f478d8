"""The base class of workloads whose clients take one step after the other."""

from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from raftcache.statemachine.operations import Put, WriteResult
from tests.simulation.workloads.feature import Feature, Outcome
from tests.simulation.world.nodes import SimulatedNode

Done = Callable[[Any], None]
Step = Callable[[Done], None]
"""Starts something, and passes its outcome to a callback in a later event. Only the first outcome counts, so a timeout
may race with a reply.
"""
Steps = Generator[Step, Any, Any]
"""A client, which yields steps and is sent their outcomes."""


@dataclass(slots=True)
class WrittenKeys:
    """The keys with one prefix. Each is put only once, so an acknowledged put cannot take effect again."""

    prefix: bytes
    sent: set[bytes] = field(default_factory=set)
    acknowledged: set[bytes] = field(default_factory=set)


class SequentialWorkload(Feature):
    """A workload whose clients are generators."""

    def run(self, client: Steps, outcome: object = None) -> None:
        """Sends `outcome` to `client`, and runs its further steps until it ends or the clients have stopped."""
        waiting = [client]
        if not self.stopped:
            with suppress(StopIteration):
                client.send(outcome)(lambda outcome: self.run(waiting.pop(), outcome) if waiting else None)

    def pause(self, most_ms: int) -> Step:
        """Returns a step that waits for a random time of up to `most_ms`."""
        return lambda done: self.later(most_ms, lambda: done(None))

    def member(self) -> Generator[Step, Any, SimulatedNode]:
        """Waits until a node of the cluster runs, and returns a random one."""
        while not (members := [node for node in self.world.reachable() if node.engine is not None]):
            yield self.pause(200)
        return self.random.choice(members)

    def put_new(self, keys: WrittenKeys) -> None:
        """Puts one more of `keys`, at a random place in their order, and does not wait for the reply."""

        def on_written(outcome: Outcome) -> None:
            if isinstance(outcome, WriteResult):
                keys.acknowledged.add(key)

        key = b"%b%d.%d" % (keys.prefix, self.random.randrange(100), len(keys.sent))
        keys.sent.add(key)
        self.ask(Put(key, b"v"), on_written)
