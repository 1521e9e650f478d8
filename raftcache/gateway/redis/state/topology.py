"""Describes the cluster in the terms of a Redis Cluster: masters with slots, and replicas of one master each.

A node with a cluster port polls all nodes for the address of their cluster port, and for the shards that they lead. Any
node can serve any key, so a stale response costs one extra hop at most.

Rules of this file:
- Every slot has a master that has just responded, because clients fail on a gap. If a leader is missing or has no
  cluster port, another node is listed in its place and forwards the commands.
- A master is never listed as a replica, because clients keep one role for each address.
- If database 0 is pinned, only its shard is listed, as the owner of all slots.
- Clients add up what the masters list, so a node lists its slots only while all agree on who has which (`is_settled`).
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final
from zlib import crc32

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.gateway.redis.rpcs import POLL_TOPOLOGY, TopologyReport
from raftcache.gateway.redis.state.broadcast import Broadcast
from raftcache.gateway.redis.state.databases import Databases
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.routes import RoutingTable, ShardRoute
from raftcache.model.ids import NodeId, ShardId
from raftcache.net.addresses import parse_address
from raftcache.redis.commands.arguments import namespace_of_database
from raftcache.statemachine.model.slots import SLOT_COUNT, SlotRanges, is_pinned, pinned_slot

POLL_INTERVAL_MS: Final[int] = POLL_TOPOLOGY.timeout_ms
"""The interval at which a node asks all nodes which shards they lead."""
DOWN_AFTER_MS: Final = 3 * POLL_INTERVAL_MS
"""The cluster counts as down once polls have reached no majority of the nodes for this long. One failed poll proves
nothing, because this node may have stalled.
"""
SETTLE_MS: Final = 2 * POLL_INTERVAL_MS
"""After this node's slots change, other nodes may still give clients the old slot map for this long."""


class TopologyNode:
    """A node with a cluster port, as CLUSTER NODES lists it: a master with slots, or a replica of one master."""

    def __init__(self, node: NodeId, address: str) -> None:
        self.node = node
        self.id: str = redis_node_id(node)
        self.host: str = parse_address(address)[0]
        self.port: int = parse_address(address)[1]
        self.shards: list[ShardRoute] = []
        """The shards for which this node is listed as the master."""
        self.master: TopologyNode | None = None
        """The master under which this node is listed as a replica, if it has no shards of its own."""

    def ranges(self) -> list[tuple[int, int]]:
        """Returns the node's slot ranges in order, as Redis lists them: `(first, last)` with both ends included."""
        return sorted([(lo, hi - 1) for shard in self.shards for lo, hi in shard.ranges])


def redis_node_id(node: NodeId) -> str:
    """Returns a node's id in the form of a Redis Cluster node id, with 40 hexadecimal digits."""
    return format(node, "040x")


class RedisTopology:
    """This node's view of the cluster as a Redis Cluster, for CLUSTER SLOTS and MOVED."""

    def __init__(self, env: RedisEnv, databases: Databases) -> None:
        self.members: dict[NodeId, TopologyNode] = {}
        """The nodes with a cluster port that responded to the last poll."""
        self.leaders: dict[ShardId, TopologyNode] = {}
        """The targets of MOVED: the shards' leaders on other nodes that have a cluster port."""
        self.own_shards: set[ShardId] = set()
        """The shards for which this node is listed as the master."""
        self.own_slots: SlotRanges = ()
        """The slots for which this node is listed as the master."""
        self.settled_ns = 0
        """The monotonic time by which all nodes will know of the last change to `own_slots`, or 0 if none."""
        self.replica_shards: set[ShardId] = set()
        """The shards of which this node has a replica."""
        self._env = env
        self._databases = databases
        self._address = ""
        self._checksum: int | None = None
        """A checksum of which master has which slots, or None before the first poll."""
        self._is_agreed = False
        """Whether all other nodes reported this node's `_checksum` of the slot map in the last poll."""
        self._minority_since_ns: int | None = None
        """Since when every poll has been partial, or None if the last one was not. In a partial poll, at most half of
        the nodes respond, and they do not include the leader of every shard.
        """
        self._built_from: tuple[dict[NodeId, TopologyReport], RoutingTable | None] = {}, None
        """The responses and the routing table from which the topology was last built."""
        self._slot_owners: Sequence[ShardId] = ()
        """The shard of each slot at the end of the last poll."""
        self._waiting: list[Callable[[], None]] = []
        self._poll = Broadcast(env.node, POLL_TOPOLOGY, self._describe_self)

    def advertise(self, address: str) -> None:
        """Announces this node's cluster port at `address`, and starts polling."""
        self._address = address
        self._poll_periodically()

    def is_down(self) -> bool:
        """Returns whether clients get CLUSTERDOWN, because no poll has reached a majority for `DOWN_AFTER_MS`."""
        since_ns = self._minority_since_ns
        return since_ns is not None and self._env.clock.monotonic_ns() - since_ns > DOWN_AFTER_MS * NS_PER_MS

    def is_outdated(self) -> bool:
        """Returns whether the owners of slots have changed since the last poll."""
        return self._slot_owners is not self._env.gateway.routes.slot_owners()

    def is_settled(self) -> bool:
        """Returns whether cluster clients get the same map of slots to masters from every node as from this one."""
        is_old_enough = self._env.clock.monotonic_ns() >= self.settled_ns
        return self._is_agreed and is_old_enough and not (self.is_partial() or self.is_outdated())

    def is_partial(self) -> bool:
        """Returns whether the last poll missed the majority of the nodes. Such a topology must not be given to clients,
        because they would forget the missing nodes.
        """
        return self._minority_since_ns is not None

    def refresh(self, done: Callable[[], None]) -> None:
        """Polls all nodes, and calls `done` when the topology is updated. Concurrent callers share one poll. Raises:
        `Unavailable` if this node belongs to no cluster.
        """
        self._env.node.require_engine()
        self._waiting.append(done)
        if len(self._waiting) == 1:
            self._poll.send(None, self._on_responses)

    def _poll_periodically(self) -> None:
        """Polls all nodes now and every `POLL_INTERVAL_MS`, to keep the targets of MOVED current."""
        self._env.loop.call_later(POLL_INTERVAL_MS / 1000, self._poll_periodically)
        with suppress(RaftCacheError):
            self.refresh(lambda: None)

    def _describe_self(self, request: object) -> TopologyReport:
        """Answers a poll with this node's cluster port, the checksum of its topology, and the shards that it leads."""
        routes = self._env.gateway.routes
        led: list[ShardId] = []
        with suppress(Unavailable):
            led = sorted(filter(routes.owns_slots, self._env.node.require_engine().registry.led_shards()))
        return TopologyReport(self._address, self._checksum, led)

    def _on_responses(self, responses: dict[NodeId, TopologyReport]) -> None:
        """Ends a poll: rebuilds the topology if anything has changed, and calls the waiting callbacks."""
        table, self._slot_owners = self._env.gateway.routes.table(), self._env.gateway.routes.slot_owners()
        if responses != self._built_from[0] or table is not self._built_from[1]:
            self._rebuild(responses, table)
            self._built_from = responses, table
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done()

    def _rebuild(self, responses: dict[NodeId, TopologyReport], table: RoutingTable) -> None:
        """Derives the masters, their slots and their replicas from the responses to a poll."""
        here = table.this_node
        self.members = {}
        leaders: dict[ShardId, TopologyNode] = {}
        for node, report in sorted(responses.items()):
            if report.address:
                self.members[node] = TopologyNode(node, report.address)
                leaders.update(dict.fromkeys(report.led_shards, self.members[node]))
        if 2 * len(responses) > len(table.nodes) or len(leaders) == len(table.shards):
            self._minority_since_ns = None
        elif self._minority_since_ns is None:
            self._minority_since_ns = self._env.clock.monotonic_ns()
        _assign_roles(self.members, leaders, self._announced(table.shards))
        self.leaders = {shard: member for shard, member in leaders.items() if member.node != here}
        self.own_shards = {route.shard for route in self.members[here].shards}
        self.replica_shards = {route.shard for route in table.shards if here in route.replica_nodes}
        slots = _joined(self.members[here].ranges())
        if self._checksum is not None and slots != self.own_slots:
            self.settled_ns = self._env.clock.monotonic_ns() + SETTLE_MS * NS_PER_MS
        masters = [(each.node, each.ranges()) for each in self.members.values() if each.shards]
        self.own_slots, self._checksum = slots, crc32(repr(masters).encode())
        self._is_agreed = all(responses[node].checksum == self._checksum for node in self.members if node != here)

    def _announced(self, shards: tuple[ShardRoute, ...]) -> tuple[ShardRoute, ...]:
        """Returns the shards to announce to cluster clients, normally all `shards`. If database 0 is pinned, one shard
        stores all keys of these clients. Only that shard is then announced, as the owner of every slot.
        """
        namespace = self._databases.number_of(namespace_of_database(0))
        if namespace is None or not is_pinned(namespace):
            return shards
        owner = self._env.gateway.routes.slot_owners()[pinned_slot(namespace)]
        return tuple([replace(each, ranges=((0, SLOT_COUNT),)) for each in shards if each.shard == owner])


def _joined(ranges: list[tuple[int, int]]) -> SlotRanges:
    """Converts ascending `(first, last)` ranges to as few half-open ones as possible."""
    joined: list[tuple[int, int]] = []
    for first, last in ranges:
        lo = joined.pop()[0] if joined and joined[-1][1] == first else first
        joined.append((lo, last + 1))
    return tuple(joined)


def _assign_roles(
    members: dict[NodeId, TopologyNode], leaders: dict[ShardId, TopologyNode], shards: tuple[ShardRoute, ...]
) -> None:
    """Gives every shard a master among `members`: its leader if possible, or else another member, which forwards
    requests. A member that is master of no shard is listed as a replica, under the master of a shard that it
    replicates.

    The result is deterministic, so nodes with the same responses list the same topology.
    """
    last_resort = min(members)
    for shard in shards:
        listed = leaders.get(shard.shard)
        if listed is None:
            listed = members[next((node for node in shard.replica_nodes if node in members), last_resort)]
        listed.shards.append(shard)
    for master in members.values():
        for holder in {node for shard in master.shards for node in shard.replica_nodes}:
            if holder in members and not members[holder].shards:
                members[holder].master = master
