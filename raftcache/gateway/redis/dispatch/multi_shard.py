"""Runs the commands that read from whole shards, such as SCAN, KEYS and DBSIZE.

Each such command is a generator of `fanout.Rounds` that returns the Redis reply.

Rules of this file:
- A round that fails is retried until its own deadline, so a long command lasts as long as it makes progress.
- If the namespace turns out to have been flushed, or a shard to have been split, the command starts again.
"""

from collections.abc import Callable
from functools import partial

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, NamespaceNotFound, RaftCacheError, Unavailable
from raftcache.gateway.fanout import Fanout, Rounds, shards_of_namespace
from raftcache.gateway.redis.dispatch.attempts import ELECTION_NS
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.dispatcher import RETRY_DELAY_SECONDS
from raftcache.model.ids import ShardId
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.statemachine.model.slots import is_pinned

FanoutRounds = Rounds[object]


def fan_out(client: RedisClient, begin: Callable[[], FanoutRounds]) -> DeferredReply:
    """Returns the deferred reply of a command on many shards. `begin` creates the generator of its requests."""
    return DeferredReply(partial(start_fanout, client, begin, client.env.settings.deadline_ms))


def start_fanout(
    client: RedisClient, begin: Callable[[], FanoutRounds], timeout_ms: int, done: Callable[[object], None]
) -> None:
    """Runs a command on many shards. `begin` creates a generator that yields rounds of requests, each of which may take
    `timeout_ms`. `done` gets the reply or error.
    """

    def rounds() -> FanoutRounds:
        client.env.node.require_engine()
        try:
            return (yield from begin())
        except CommandError as refusal:
            return refusal

    Fanout(client.env.gateway, client.connection.login, rounds, _RetryTransient(client, timeout_ms, done)).attempt()


def fan_out_with_known_slots(client: RedisClient, begin: Callable[[], FanoutRounds]) -> DeferredReply:
    """Returns the deferred reply of a command such as DBSIZE, which cluster clients add up over all masters. Unlike
    `fan_out`, it refuses a client whose map of slots may be out of date.
    """

    def checked() -> FanoutRounds:
        require_known_slots(client)
        return begin()

    return fan_out(client, checked)


def covers_own_slots_only(client: RedisClient) -> bool:
    """Returns whether KEYS, SCAN and DBSIZE of `client` cover only the slots of which this node is the master."""
    return client.mode == "cluster" and not is_pinned(client.env.gateway.routes.namespace(client.namespace))


def require_known_slots(client: RedisClient) -> None:
    """Refuses a command such as KEYS from a cluster client whose slot map may be out of date. The client sends the
    command to each master in its map, so with a stale map it could miss a slot or count one twice.

    Raises: `Unavailable` while slots are moving; `CommandError` (CLUSTERDOWN), once, if the client's map may predate
    the last change of this node's slots. CLUSTERDOWN makes clients reload the map, whereas MOVED would only redirect
    them.
    """
    if not covers_own_slots_only(client):
        return
    topology = client.services.topology
    if not topology.is_settled():
        raise Unavailable("the nodes do not agree yet on the master of each slot")
    if client.slots_known_at_ns < topology.settled_ns:
        client.slots_known_at_ns = topology.settled_ns
        raise CommandError(
            "CLUSTERDOWN The slots of this node have changed: reload the slot map, and send the command to all masters"
        )


def shards_served(client: RedisClient, namespace: int) -> list[ShardId]:
    """Returns the shards of `namespace` that a command such as KEYS covers on this node.

    A standalone client gets all shards. A cluster client gets only the shards whose master is this node, because it
    asks every master and combines the replies. A pinned database is the exception: the client asks only one master, so
    any node covers the whole database, even a former master.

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
        raise Unavailable("this node has not yet learned its slots after a shard split")
    return [shard for shard in shards if shard in topology.own_shards]


def is_transient(error: RaftCacheError) -> bool:
    """Returns whether a request that is safe to repeat may succeed if it is retried after `error`."""
    return error.retryable or not error.definite or isinstance(error, (DeadlineExpired, NamespaceNotFound))


class _RetryTransient:
    """Retries transient errors while the client is connected, because Redis clients do not retry by themselves."""

    def __init__(self, client: RedisClient, timeout_ms: int, done: Callable[[object], None]) -> None:
        self._client = client
        self._clock = client.env.clock
        self._done = done
        self._timeout_ns = timeout_ms * NS_PER_MS
        self._deadline_ns = self._clock.monotonic_ns() + self._timeout_ns

    def next_deadline_ns(self) -> int | None:
        if not self._client.connection.is_open():
            return None
        return min(self._deadline_ns, self._clock.monotonic_ns() + ELECTION_NS)

    def on_round_done(self, proceed: Callable[[], None]) -> None:
        self._deadline_ns = self._clock.monotonic_ns() + self._timeout_ns
        self._client.env.pacer.call(proceed)

    def on_error(self, fanout: Fanout, error: RaftCacheError, shard: int) -> None:
        env = self._client.env
        if isinstance(error, NamespaceNotFound):
            fanout.reset()
            error = self._client.services.refresh_database(self._client, self._client.namespace)
        elif not all(env.gateway.routes.owns_slots(asked) for asked, _ in fanout.round):
            fanout.reset()
        if is_transient(error) and self._clock.monotonic_ns() < self._deadline_ns:
            env.loop.call_later(RETRY_DELAY_SECONDS, fanout.attempt)
        else:
            fanout.reset()
            self._done(DeadlineExpired(error.message) if is_transient(error) else error)

    def on_result(self, result: object) -> None:
        self._done(result)
