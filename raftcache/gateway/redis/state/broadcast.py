"""Sends one message to the Redis servers of all nodes, this one included, and collects their responses. It bypasses the
Raft log.

Rules of this file:
- A node may miss a message, so no count and no safety may rest on it. `subscriber_nodes` gathers whole answers.
- Nothing is retried. A node gets a message at most once, and gets the messages of one sender in order.
- A node for which a message has timed out still gets later messages, but no sender waits for it until it responds
  again.
"""

from collections.abc import Callable
from functools import partial

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.ids import NodeId
from raftcache.node.relay import Relay


class Broadcast:
    """Sends the messages of one topic to all nodes of the cluster, at most once each, and collects the responses. Each
    node has one instance per topic, which also registers the topic's handler.
    """

    def __init__(
        self, gateway: Gateway, relay: Relay, topic: bytes, handler: Callable[[bytes], bytes], timeout_ms: int = 2_000
    ) -> None:
        """`handler` returns this node's response to a message. `timeout_ms` is how long `send` waits for a node; the
        default is well below clients' timeouts of 5 s.
        """
        self._gateway = gateway
        self._relay = relay
        self._topic = topic
        self._timeout_ns = timeout_ms * NS_PER_MS
        self._silent: set[NodeId] = set()
        """The nodes for which a message has timed out, and which have not responded since."""
        relay.handlers[topic] = lambda message, done: done(handler(message))

    def send(self, message: bytes, done: Callable[[dict[NodeId, bytes]], None]) -> None:
        """Sends `message` to every node, this one included, and calls `done` once with the responses by node id.

        Nodes that fail or time out are missing from the responses. A node that timed out before is not waited for until
        it responds again.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        clock, nodes = self._gateway.clock, {*self._relay.require_engine().metadata.nodes, self._relay.node}
        awaited, deadline_ns = nodes - self._silent, clock.monotonic_ns() + self._timeout_ns
        responses: dict[NodeId, bytes] = {}

        def on_response(node: NodeId, outcome: bytes | RaftCacheError) -> None:
            if isinstance(outcome, bytes):
                self._silent.discard(node)
                responses[node] = outcome
            elif clock.monotonic_ns() >= deadline_ns:
                self._silent.add(node)
            if node in awaited:
                awaited.remove(node)
                if not awaited:
                    done(dict(responses))

        for target in sorted(nodes):
            self._relay.send(target, self._topic, message, partial(on_response, target), deadline_ns)
