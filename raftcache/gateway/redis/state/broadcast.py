"""Calls an RPC on the Redis servers of all nodes, this one included, and collects their responses. It bypasses the
Raft log.

Rules of this file:
- A node may miss a request, so no count and no safety may rest on it. `subscriber_nodes` gathers whole answers.
- Nothing is retried. A node gets a request at most once, and gets the requests of one sender in order.
- A node for which a request has timed out still gets later requests, but no sender waits for it until it responds
  again.
"""

from collections.abc import Callable
from functools import partial
from typing import Generic

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.node.node import Node
from raftcache.shard.rpc.declaration import RequestT, ResponseT, Rpc


class Broadcast(Generic[RequestT, ResponseT]):
    """Sends one kind of RPC to all nodes. It also registers `handler`, which serves that RPC on this node."""

    def __init__(self, node: Node, rpc: Rpc[RequestT, ResponseT], handler: Callable[[RequestT], ResponseT]) -> None:
        self._node = node
        self._rpc = rpc
        self._silent: set[NodeId] = set()
        """The nodes for which a request has timed out, and which have not responded since."""
        node.env.rpc.serve(rpc, handler)

    def send(self, request: RequestT, done: Callable[[dict[NodeId, ResponseT]], None]) -> None:
        """Sends `request` to all nodes, and calls `done` once with their responses. Nodes that fail or time out are
        left out.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        clock, nodes = self._node.clock, {*self._node.require_engine().metadata.nodes, self._node.node}
        awaited, deadline_ns = nodes - self._silent, clock.monotonic_ns() + self._rpc.timeout_ms * NS_PER_MS
        responses: dict[NodeId, ResponseT] = {}
        on_response = partial(self._on_response, awaited, responses, deadline_ns, done)
        for target in sorted(nodes):
            self._node.env.rpc.call(target, self._rpc, request, partial(on_response, target), deadline_ns)

    def _on_response(
        self,
        awaited: set[NodeId],
        responses: dict[NodeId, ResponseT],
        deadline_ns: int,
        done: Callable[[dict[NodeId, ResponseT]], None],
        node: NodeId,
        outcome: ResponseT | RaftCacheError,
    ) -> None:
        if not isinstance(outcome, RaftCacheError):
            self._silent.discard(node)
            responses[node] = outcome
        elif self._node.clock.monotonic_ns() >= deadline_ns:
            self._silent.add(node)
        if node in awaited:
            awaited.remove(node)
            if not awaited:
                done(dict(responses))
