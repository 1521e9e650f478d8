"""Commands that read from whole shards. Each is a generator: it yields what to ask of which shards, is sent the results, and returns
the reply.

Rules of this file:
- a round that fails is repeated until its own deadline, so a long command lasts as long as it makes progress;
- if a namespace turns out to be flushed, the command begins anew.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, NamespaceNotFound, RaftCacheError, Unavailable
from raftcache.gateway.grpc.kv.convert import failure_of
from raftcache.gateway.grpc.kv.scan import all_shards
from raftcache.gateway.redis.dispatch.attempts import SILENCE_TIMEOUT_NS
from raftcache.gateway.redis.dispatch.dispatcher import RETRY_DELAY_SECONDS
from raftcache.gateway.redis.execution.command_table import DeferredReply
from raftcache.ids import ShardId
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import KeyAccess, Operation

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.client import RedisClient

ShardOperations = list[tuple[ShardId, Operation]]
FanoutRounds = Generator[ShardOperations, list[Reply], object]


def fan_out(client: RedisClient, method: str, begin: Callable[[], FanoutRounds]) -> DeferredReply:
    """The reply of a command that reads the client's database. Raises: `PermissionDenied`."""
    client.front.gateway.authorizer.authorize(client.connection, method, [KeyAccess(b"", None, True, False)])
    return DeferredReply(lambda done: RedisFanout(client, begin, done, client.front.settings.deadline_ms).attempt())


def shards_served(client: RedisClient) -> list[ShardId]:
    """All shards. On the cluster port this node's own: its clients ask each master, and add up. Raises: `Unavailable`."""
    shards, topology = all_shards(client.front.gateway), client.front.topology
    if client.mode != "cluster":
        return shards
    if not topology.members:
        raise Unavailable("this node does not know its slots yet")
    return [shard for shard in shards if shard in topology.own_shards]


def is_transient(error: RaftCacheError) -> bool:
    """Whether another attempt is worth it."""
    return error.retryable or not error.definite or isinstance(error, (DeadlineExpired, NamespaceNotFound))


class RedisFanout:
    """One such command in progress. `done` gets its reply or error."""

    def __init__(
        self, client: RedisClient, begin: Callable[[], FanoutRounds], done: Callable[[object], None], timeout_ms: int
    ) -> None:
        self._client = client
        self._gateway = client.front.gateway
        self._begin = begin
        self._done = done
        self._timeout_ns = timeout_ms * NS_PER_MS
        self._deadline_ns = self._gateway.clock.monotonic_ns() + self._timeout_ns
        self._rounds: FanoutRounds | None = None
        self._operations: ShardOperations = []
        self._replies: dict[int, Reply] = {}

    def attempt(self) -> None:
        """Asks the present round, or the first."""
        if not self._client.connection.is_open():
            self._finish(None)
        elif self._rounds is None:
            self._advance([])
        else:
            self._replies = {}
            deadline_ns = min(self._deadline_ns, self._gateway.clock.monotonic_ns() + SILENCE_TIMEOUT_NS)
            requests = [
                Request(number, operation, SHARD_WIDE, deadline_ns, shard)
                for number, (shard, operation) in enumerate(self._operations)
            ]
            self._gateway.node.submit(requests, self)

    def deliver(self, replies: list[Reply]) -> None:
        """See `ReplySink`."""
        self._replies.update({reply.token: reply for reply in replies})
        if len(self._replies) < len(self._operations):
            return
        for reply in self._replies.values():
            if (failure := failure_of(reply)) is not None:
                self._on_error(failure)
                return
        self._deadline_ns = self._gateway.clock.monotonic_ns() + self._timeout_ns
        self._client.front.pacer.call(partial(self._advance, [reply for _, reply in sorted(self._replies.items())]))

    def _advance(self, replies: list[Reply]) -> None:
        try:
            if self._rounds is None:
                self._client.front.relay.require_cluster()
                self._rounds = self._begin()
                self._operations = next(self._rounds)
            else:
                self._operations = self._rounds.send(replies)
            while not self._operations:
                self._operations = self._rounds.send([])
        except StopIteration as end:
            self._done(end.value)
        except RaftCacheError as error:
            self._rounds = None
            self._on_error(error)
        else:
            self.attempt()

    def _on_error(self, error: RaftCacheError) -> None:
        front = self._client.front
        if isinstance(error, NamespaceNotFound):
            self._abandon()
            error = front.databases.refresh(self._client.namespace)
        if not is_transient(error):
            self._finish(error)
        elif self._gateway.clock.monotonic_ns() >= self._deadline_ns:
            self._finish(DeadlineExpired(error.message))
        else:
            front.loop.call_later(RETRY_DELAY_SECONDS, self.attempt)

    def _abandon(self) -> None:
        if self._rounds is not None:
            self._rounds.close()
            self._rounds = None

    def _finish(self, reply: object) -> None:
        self._abandon()
        self._done(reply)
