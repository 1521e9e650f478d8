"""Runs the commands that read from whole shards, such as SCAN, KEYS and DBSIZE.

Each such command is a generator. It yields a round of operations for shards, is sent their replies, and finally returns
the Redis reply.

Rules of this file:
- A round that fails is retried until its own deadline, so a long command lasts as long as it makes progress.
- If the namespace turns out to have been flushed, or a shard to have been split, the command starts again.
"""

from collections.abc import Callable, Generator
from functools import partial

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, NamespaceNotFound, RaftCacheError, Unavailable
from raftcache.gateway.fanout import shards_of_namespace
from raftcache.gateway.gateway import failure_of
from raftcache.gateway.redis.dispatch.attempts import SILENCE_TIMEOUT_NS
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.dispatcher import RETRY_DELAY_SECONDS
from raftcache.gateway.redis.execution.command_table import DeferredReply
from raftcache.gateway.redis.protocol.replies import CommandError
from raftcache.ids import ShardId
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE, is_pinned
from raftcache.statemachine.operations import Operation

ShardOperations = list[tuple[ShardId, Operation]]
"""One round of reads: each operation with the shard that is to run it."""
FanoutRounds = Generator[ShardOperations, list[Reply], object]
"""A command that reads from shards: it yields rounds of operations, is sent the replies in the same order, and returns
the Redis reply.
"""


def fan_out(client: RedisClient, begin: Callable[[], FanoutRounds]) -> DeferredReply:
    """Prepares a Redis command that reads from several shards, such as SCAN or DBSIZE, and returns the deferred reply
    that runs it. `begin` creates the command's generator, which yields rounds of reads.
    """
    return DeferredReply(lambda done: RedisFanout(client, begin, done, client.env.settings.deadline_ms).attempt())


def fan_out_whole(client: RedisClient, begin: Callable[[], FanoutRounds]) -> DeferredReply:
    """Does what `fan_out` does, for a command whose replies cluster clients add up over all masters."""

    def checked() -> FanoutRounds:
        require_known_slots(client)
        return begin()

    return fan_out(client, checked)


def covers_own_slots_only(client: RedisClient) -> bool:
    """Returns whether KEYS, SCAN and DBSIZE of `client` cover only the slots of which this node is the master."""
    return client.mode == "cluster" and not is_pinned(client.env.gateway.routes.namespace(client.namespace))


def require_known_slots(client: RedisClient) -> None:
    """Refuses a cluster client that would miss a slot, or count one twice, if it asked all masters that it knows.

    Raises: `Unavailable` while slots are moving; `CommandError`, once, if this node's slots have changed since the client
    can have read them. That is CLUSTERDOWN, after which clients read the slots again. MOVED would only redirect them.
    """
    if not covers_own_slots_only(client):
        return
    topology = client.services.topology
    if not topology.is_settled():
        raise Unavailable("the nodes do not agree yet on the master of each slot")
    if client.knows_slots_ns < topology.settled_ns:
        client.knows_slots_ns = topology.settled_ns
        raise CommandError("CLUSTERDOWN The slots of this node have changed: read them again, and ask all masters")


def shards_served(client: RedisClient, namespace: int) -> list[ShardId]:
    """Returns the shards that a command on a whole database, such as KEYS, covers. `namespace` is the number of the
    database's namespace. For a standalone client that is all its shards. In cluster mode it is those of which this node
    is the master, because cluster clients ask every master and add up. If the client's database is pinned, they know
    only one master, so any node covers it, also one that has ceased to be the master.

    Raises: `Unavailable` if this node does not know its shards yet.
    """
    shards, topology = shards_of_namespace(client.env.gateway, namespace), client.services.topology
    if client.mode != "cluster" or (
        is_pinned(namespace) and namespace == client.services.databases.number_of(client.namespace)
    ):
        return shards
    if not topology.members:
        raise Unavailable("this node does not know its slots yet")
    if topology.is_outdated():
        topology.refresh(lambda: None)
        raise Unavailable("this node does not know its slots since a shard was split")
    return [shard for shard in shards if shard in topology.own_shards]


def is_transient(error: RaftCacheError) -> bool:
    """Returns whether a request that failed with `error` may succeed if it is retried. The request must be safe to
    repeat.
    """
    return error.retryable or not error.definite or isinstance(error, (DeadlineExpired, NamespaceNotFound))


class RedisFanout:
    """Runs one Redis command that reads from several shards in rounds, such as SCAN or DBSIZE, and retries the rounds
    that fail.

    `begin` creates the command's generator. `done` gets the reply or the error.
    """

    def __init__(
        self, client: RedisClient, begin: Callable[[], FanoutRounds], done: Callable[[object], None], timeout_ms: int
    ) -> None:
        self._client = client
        self._gateway = client.env.gateway
        self._begin = begin
        self._done = done
        self._timeout_ns = timeout_ms * NS_PER_MS
        self._deadline_ns = self._gateway.clock.monotonic_ns() + self._timeout_ns
        self._rounds: FanoutRounds | None = None
        self._operations: ShardOperations = []
        self._replies: dict[int, Reply] = {}

    def attempt(self) -> None:
        """Submits the current round of operations to the shards, or starts the command if it has not started. It stops
        if the client has disconnected.
        """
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
        """Collects the shards' replies to the current round. When all are there, it continues the command or retries
        the round. It implements `ReplySink`.
        """
        self._replies.update({reply.token: reply for reply in replies})
        if len(self._replies) < len(self._operations):
            return
        for reply in self._replies.values():
            if (failure := failure_of(reply)) is not None:
                self._on_error(failure)
                return
        self._deadline_ns = self._gateway.clock.monotonic_ns() + self._timeout_ns
        self._client.env.pacer.call(partial(self._advance, [reply for _, reply in sorted(self._replies.items())]))

    def _advance(self, replies: list[Reply]) -> None:
        """Sends the last round's replies to the command's generator, and then submits its next round or passes on its
        result.
        """
        try:
            if self._rounds is None:
                self._client.env.node.require_engine()
                self._rounds = self._begin()
                self._operations = next(self._rounds)
            else:
                self._operations = self._rounds.send(replies)
            while not self._operations:
                self._operations = self._rounds.send([])
        except StopIteration as end:
            self._done(end.value)
        except CommandError as refusal:
            self._done(refusal)
        except RaftCacheError as error:
            self._rounds = None
            self._on_error(error)
        else:
            self.attempt()

    def _on_error(self, error: RaftCacheError) -> None:
        """Handles a failed round of reads: retries it after a short delay if `error` is transient and the deadline has
        not passed, and otherwise fails the command. If the database was flushed meanwhile, or one of the round's shards
        was split, the command starts from the beginning.
        """
        if isinstance(error, NamespaceNotFound):
            self._abandon()
            error = self._client.services.refresh_database(self._client)
        elif not all(self._gateway.routes.owns_slots(shard) for shard, _ in self._operations):
            self._abandon()
        if not is_transient(error):
            self._finish(error)
        elif self._gateway.clock.monotonic_ns() >= self._deadline_ns:
            self._finish(DeadlineExpired(error.message))
        else:
            self._client.env.loop.call_later(RETRY_DELAY_SECONDS, self.attempt)

    def _abandon(self) -> None:
        """Closes the command's generator, so that the next attempt starts the command again."""
        if self._rounds is not None:
            self._rounds.close()
            self._rounds = None

    def _finish(self, reply: object) -> None:
        """Ends the command that reads from several shards: closes its generator, and passes `reply`, which may be an
        error, to the caller's callback.
        """
        self._abandon()
        self._done(reply)
