"""Carries opaque messages from a protocol server, such as the Redis server, to its counterpart on another node.

A message has a topic, which selects its handler, and gets one response: bytes, or an error. A definite error means that
the message had no effect. Nothing is retried here.
"""

from collections.abc import Callable
from typing import Final

from msgspec import Struct

from raftcache.errors import NotLeader, OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.ids import NodeId, ShardId
from raftcache.node.engine import Engine
from raftcache.shard.env import Env
from raftcache.shard.rpc.declaration import Rpc

RelayCallback = Callable[[bytes | RaftCacheError], None]
"""A callback that gets the response to a relayed message, or the error."""


class RelayMessage(Struct, array_like=True):
    """An opaque message from a protocol server, such as the Redis server, to its counterpart on another node. `topic`
    selects the handler.
    """

    topic: bytes
    body: bytes


RELAY: Final = Rpc(51, RelayMessage, bytes, timeout_ms=1000, request_bytes_max=None)
"""Delivers a gateway's message, and returns its handler's response. The caller's deadline replaces the timeout."""


class Relay:
    """Sends opaque messages between the protocol servers, such as the Redis server, of different nodes. It also tells
    them which node leads a shard.
    """

    def __init__(self, node: NodeId, env: Env, running: Callable[[], Engine], is_removed: Callable[[], bool]) -> None:
        self.handlers: dict[bytes, Callable[[bytes, RelayCallback], None]] = {}
        """The function that handles each topic. A topic is a word without spaces, and protocol servers add their
        own.
        """
        self.node = node
        self.activity = env.activity
        """This node's counters for each namespace, to which protocol servers add hits and misses."""
        self._network = env.network
        self._rpc = env.rpc
        self._rpc.serve_deferred(RELAY, self._on_request)
        self.require_engine = running
        """A function that returns this node's engine, and raises `Unavailable` outside a cluster."""
        self.is_removed = is_removed
        """A function that returns whether this node was removed from its cluster."""

    def require_cluster(self) -> None:
        """Raises `Unavailable` unless this node belongs to a cluster."""
        self.require_engine()

    def leads(self, shard: ShardId) -> bool:
        """Returns whether this node leads the shard. Raises: `Unavailable` outside a cluster."""
        replica = self.require_engine().local(shard)
        return replica is not None and replica.is_leader

    def led_shards(self) -> list[ShardId]:
        """Returns the shards that this node leads, in order. Raises: `Unavailable` outside a cluster."""
        return sorted([replica.shard for replica in self.require_engine().replicas.values() if replica.is_leader])

    def leader_of(self, shard: ShardId) -> NodeId | None:
        """Returns the node that is believed to lead the shard, which may be this one. Raises: `Unavailable` outside a cluster."""
        return self.require_engine().registry.known_leader(shard)

    def is_gone(self, shard: ShardId) -> bool:
        """Returns whether the shard was removed for good after a split. Raises: `Unavailable` outside a cluster."""
        return self.require_engine().registry.is_gone(shard)

    def invalidate_leader(self, shard: ShardId) -> None:
        """Reports that the believed leader of the shard does not serve it. A node without a replica then asks who leads."""
        engine = self.require_engine()
        engine.registry.update_leader_hint(shard, None, engine.router.retry_soon)

    def is_connected(self, node: NodeId) -> bool:
        """Returns whether this node has a connection to `node`."""
        return self._network.connected(node)

    def send(self, node: NodeId, topic: bytes, message: bytes, done: RelayCallback, deadline_ns: int) -> None:
        """Sends a message to the handler of `topic` on `node`, and calls `done` with the response or the error.

        If `node` is this node, `done` may be called before this method returns.
        """
        if node == self.node:
            self._handle(topic, message, done)
        else:
            self._rpc.call(node, RELAY, RelayMessage(topic, message), done, deadline_ns)

    def send_to_leader(
        self, shard: ShardId, topic: bytes, message: bytes, done: RelayCallback, deadline_ns: int
    ) -> None:
        """Sends a message to the node that is believed to lead the shard. Raises: `Unavailable` outside a cluster."""
        engine = self.require_engine()

        def answered(outcome: bytes | RaftCacheError) -> None:
            if isinstance(outcome, (NotLeader, Unavailable, OutcomeUnknown)):
                engine.registry.update_leader_hint(shard, None, engine.router.retry_soon)
            done(outcome)

        leader = self.leader_of(shard)
        if leader is None:
            answered(Unavailable(f"shard {shard} has no reachable leader"))
        else:
            self.send(leader, topic, message, answered, deadline_ns)

    def _on_request(self, from_node: NodeId, message: RelayMessage, respond: RelayCallback) -> None:
        """Handles the RPC that carries a message from another node's protocol server: it passes the message to the
        local handler of its topic, which answers through `respond`.
        """
        self._handle(message.topic, message.body, respond)

    def _handle(self, topic: bytes, message: bytes, done: RelayCallback) -> None:
        """Passes a message to the handler that is registered on this node for `topic`, which calls `done` with its
        response. Without a handler, `done` gets `Unavailable`.
        """
        handler = self.handlers.get(topic)
        if handler is None:
            done(Unavailable(f"node {self.node} does not serve {topic!r} yet"))
        else:
            handler(message, done)
