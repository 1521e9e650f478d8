"""The cluster in the shape of a Redis Cluster: masters with slots, and replicas of one master each.

A node with a cluster port keeps asking all nodes for the address of theirs, and for the shards that they lead. Any node can serve any
key, so an old answer costs a hop, never more.

Rules of this file:
- every slot has a master that has just answered: clients fail on a gap. For a leader that is missing or has no such port, another
  node stands in, and forwards;
- a master is nobody's replica: clients keep one role for each address.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.state.broadcast import Broadcast, sync_handler
from raftcache.gateway.routes import ShardRoute
from raftcache.ids import NodeId, ShardId
from raftcache.net.addresses import parse_address

if TYPE_CHECKING:
    from raftcache.gateway.redis.server import RedisServer

POLL_INTERVAL_MS: Final = 500
"""Between two rounds of questions, and the wait for answers: ioredis gives CLUSTER SLOTS one second."""
CUT_OFF_MS: Final = 3 * POLL_INTERVAL_MS
"""One round without answers proves nothing: this node may have stalled."""


class TopologyNode:
    """A node with a cluster port."""

    def __init__(self, node: NodeId, address: str) -> None:
        self.node = node
        self.id: str = redis_node_id(node)
        self.host: str = parse_address(address)[0]
        self.port: int = parse_address(address)[1]
        self.shards: list[ShardRoute] = []
        """Of which it is the master."""
        self.master: TopologyNode | None = None
        """Of a node that has no shards of its own, and a replica of one."""

    def ranges(self) -> list[tuple[int, int]]:
        """Its slots, as Redis says them: first and last."""
        return sorted([(lo, hi - 1) for shard in self.shards for lo, hi in shard.ranges])


def redis_node_id(node: NodeId) -> str:
    """Redis' ids have 40 hexadecimal digits."""
    return format(node, "040x")


class RedisTopology:
    """See the module. One per node."""

    def __init__(self, front: RedisServer) -> None:
        self.members: dict[NodeId, TopologyNode] = {}
        self.leaders: dict[ShardId, TopologyNode] = {}
        """Without stand-ins, and without this node."""
        self.own_shards: set[ShardId] = set()
        """Of which this node is the master."""
        self.replica_shards: set[ShardId] = set()
        """Of which this node has a replica."""
        self._front = front
        self._address = ""
        self._minority_since_ns: int | None = None
        """Since when only a minority answers, which lacks a leader."""
        self._waiting: list[Callable[[], None]] = []
        self._poll = Broadcast(
            front.gateway, front.relay, b"redis.census", sync_handler(self._describe_self), POLL_INTERVAL_MS
        )

    def advertise(self, address: str) -> None:
        """This node has a cluster port, which clients dial so."""
        self._address = address
        self._poll_periodically()

    def is_cut_off(self) -> bool:
        """Whether clients are better off at another node."""
        since_ns = self._minority_since_ns
        return since_ns is not None and self._front.gateway.clock.monotonic_ns() - since_ns > CUT_OFF_MS * NS_PER_MS

    def is_partial(self) -> bool:
        """Whether the last round has missed the majority. A client that is told so forgets the other nodes."""
        return self._minority_since_ns is not None

    def refresh(self, done: Callable[[], None]) -> None:
        """Asks all nodes to describe themselves, and calls `done` when the answers are in. Concurrent callers share one
        round of requests.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        self._front.relay.require_cluster()
        self._waiting.append(done)
        if len(self._waiting) == 1:
            self._poll.send(b"", self._on_responses)

    def _poll_periodically(self) -> None:
        self._front.loop.call_later(POLL_INTERVAL_MS / 1000, self._poll_periodically)
        with suppress(RaftCacheError):
            self.refresh(lambda: None)

    def _describe_self(self, request: bytes) -> bytes:
        table = self._front.gateway.routes.table()
        led = [str(shard.shard) for shard in table.shards if shard.leader_node == table.this_node]
        return " ".join([self._address, *led]).encode()

    def _on_responses(self, responses: dict[NodeId, bytes]) -> None:
        table = self._front.gateway.routes.table()
        self.members = {}
        leaders: dict[ShardId, TopologyNode] = {}
        for node, response in sorted(responses.items()):
            address, *led = response.decode().split(" ")
            if address:
                self.members[node] = TopologyNode(node, address)
                leaders.update({ShardId(int(number)): self.members[node] for number in led})
        if 2 * len(responses) > len(table.nodes) or len(leaders) == len(table.shards):
            self._minority_since_ns = None
        elif self._minority_since_ns is None:
            self._minority_since_ns = self._front.gateway.clock.monotonic_ns()
        _assign_roles(self.members, leaders, table.shards)
        self.leaders = {shard: member for shard, member in leaders.items() if member.node != table.this_node}
        self.own_shards = {route.shard for route in self.members[table.this_node].shards}
        self.replica_shards = {route.shard for route in table.shards if table.this_node in route.replica_nodes}
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done()


def _assign_roles(
    members: dict[NodeId, TopologyNode], leaders: dict[ShardId, TopologyNode], shards: tuple[ShardRoute, ...]
) -> None:
    """Nodes that have the same answers choose alike."""
    for shard in shards:
        stand_in = next((node for node in shard.replica_nodes if node in members), min(members))
        leaders.get(shard.shard, members[stand_in]).shards.append(shard)
    for master in members.values():
        for holder in {node for shard in master.shards for node in shard.replica_nodes}:
            if holder in members and not members[holder].shards:
                members[holder].master = master
