"""The base class of workloads whose clients take one step after the other."""

import types
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import patch

import hiredis

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, RaftCacheError
from raftcache.node.node import Node
from raftcache.statemachine.operations import Put, WriteResult
from tests.simulation.workloads.feature import Feature, Outcome
from tests.simulation.world.event_kinds import EventKind
from tests.simulation.world.nodes import SimulatedNode
from tests.simulation.world.redis import SimulatedSocket
from tests.simulation.world.world import World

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

    def __init__(self, world: World) -> None:
        super().__init__(world)
        for module in ("backup", "namespaces", "peer_client"):
            world.cleanup.enter_context(patch(f"raftcache.node.admin.{module}.wait_for_callback", _wait_for_callback))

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

    def redis(self, database: int, command: bytes, user: str = "root") -> Steps:
        """Sends a command to a random node, and returns its reply. An error or a lost connection gives an exception."""
        return (yield from self.redis_pipeline(database, [command + b"\r\n"], user))

    def redis_pipeline(self, database: int, commands: list[bytes], user: str = "root") -> Steps:
        """Does `redis` for several encoded commands, and returns the first error or else the last reply."""
        replies = yield from self.redis_replies(database, commands, user)
        if replies is None:
            return ConnectionError()
        return next((each for each in replies if isinstance(each, hiredis.ReplyError)), replies[-1])

    def redis_replies(self, database: int, commands: list[bytes], user: str = "root") -> Steps:
        """Sends encoded commands to a random node, and returns their replies, or None if the connection is lost."""
        node, reader, replies = (yield from self.member()), hiredis.Reader(), []

        def send(done: Done) -> None:
            def on_data(data: bytes) -> None:
                reader.feed(data)
                while (reply := reader.gets()) is not False:
                    replies.append(reply)
                if not data or len(replies) > len(commands):
                    socket.hang_up(abruptly=True)
                    done(replies[1:] if data and replies[0] == b"OK" else None)

            socket = SimulatedSocket(node.redis, on_data, user)
            socket.send(b"SELECT %d\r\n%b" % (database, b"".join(commands)))

        return (yield send)

    def admin(self, call: Callable[[Node], Coroutine[Step, Any, Any]], done: Done, timeout_ms: int = 5_000) -> None:
        """Makes one admin call at a random node. `done` gets the response or the error."""
        world = self.world
        world.after(timeout_ms * NS_PER_MS, partial(done, DeadlineExpired("no response")), kind=EventKind.CLIENT)
        if members := [node for node in world.reachable() if node.engine is not None]:
            node = self.random.choice(members)
            world.after(0, lambda: self._resume(node, call(node.server), done, None), node=node)

    def _resume(self, node: SimulatedNode, call: Coroutine[Step, Any, Any], done: Done, outcome: object) -> None:
        """Runs an admin call until it waits again, as a task of asyncio would."""
        resume = partial(self._resume, node, call, done)
        try:
            start = call.throw(outcome) if isinstance(outcome, RaftCacheError) else call.send(outcome)
        except StopIteration as end:
            done(end.value)
        except RaftCacheError as error:
            done(error)
        else:
            start(lambda outcome: self.world.after(0, partial(resume, outcome), node=node))


@types.coroutine
def _wait_for_callback(start: Step) -> Steps:
    return (yield start)
