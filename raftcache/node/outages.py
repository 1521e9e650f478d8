"""Reports when another member goes down, and when it is back. These events are only for operators."""

from raftcache.model.ids import NodeId
from raftcache.node.node import Node

DOWN_SECONDS = 5
"""A member counts as down after this long without a connection. Replacing a broken connection takes less."""


class OutageReporter:
    """Emits `node_down` and `node_up` once for each outage, however often the attempts to connect fail. A planned
    restart is an outage only if it takes too long.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._absent_seconds: dict[NodeId, int] = {}
        self._reported: set[NodeId] = set()

    def tick(self) -> None:
        """Checks the connections. Call it once a second."""
        node, before, self._absent_seconds = self._node, self._absent_seconds, {}
        if node.engine is None or node.engine.registry.removed:
            return
        for peer, entry in node.engine.metadata.nodes.items():
            seconds = before.get(peer, 0)
            if peer != node.node and not node.network.connected(peer):
                self._absent_seconds[peer] = seconds + 1
                if (
                    seconds >= DOWN_SECONDS
                    and peer not in self._reported
                    and not node.engine.topology.restarts.is_planned(peer)
                ):
                    self._reported.add(peer)
                    node.env.observer.event("node_down", peer=entry.name, address=entry.peer_address)
            elif peer in self._reported:
                node.env.observer.event("node_up", peer=entry.name, seconds=seconds)
        self._reported.intersection_update(self._absent_seconds)
