"""What this node knows of the cluster: which node has which replicas, which shard owns a slot, and who leads.

    directory        slot -> shard -> replicas -> nodes         exact, but perhaps old
    own replicas     leaders of the shards that are here        as Raft knows them
    hints            leaders of the other shards                as other nodes named them last

Rules of this file:
- a leader is *known*, because the replica here or another node named it, or unknown. Nothing here guesses;
- if a leader is unknown, a node with a replica of the shard is asked (`KIND_LEADER`), one question per shard at a time;
- an error here costs a refusal and another question, never more: the groups themselves decide.
"""

import struct
from collections.abc import Callable, Sequence

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.catalog.patch import changed_keys
from raftcache.errors import NotLeader, RaftCacheError
from raftcache.ids import NO_REPLICA, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Env
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.kinds import KIND_LEADER
from raftcache.shard.settings import MS

FIND_LEADER_TIMEOUT_NS = 1_000 * MS
"""An election timeout. A node that does not answer within it counts as down, and another one is asked."""
VISIT_QUIESCED_EVERY_TICKS = 25
"""A replica that sleeps is looked at every 2.5 s, without waking it. Odd, so that parts that skip every second tick see all."""

_SHARD = struct.Struct("<I")
_NODE = struct.Struct("<Q")


class ReplicaRegistry:
    """See the module. One per node, shared by its parts; everything runs on the loop."""

    def __init__(self, entry: NodeMetadata, metadata: ClusterMetadata, env: Env) -> None:
        """`node_entry`: this node as the directory should have it."""
        self.node = entry.node
        self.node_entry = entry
        self.metadata = ClusterMetadata(metadata.cluster, 0)
        """The newest directory that this node has seen."""
        self.restoring = False
        """`ClusterMetadata.restoring`, which every request asks."""
        self.replicas: dict[ReplicaId, Replica] = {}
        """The replicas of this node."""
        self.active: dict[ReplicaId, Replica] = {}
        """Those of them that get ticks; see `quiesce`."""
        self.ticks = 0
        """Counted by the engine."""
        self._shards_end = 0
        self._network = env.network
        self._clock = env.clock
        self._random = env.random
        self._by_shard: dict[ShardId, Replica] = {}
        self._replica_nodes: dict[ReplicaId, NodeId] = {}
        """From the directory; for replicas that are newer than it, from where their messages came."""
        self._listed: set[ReplicaId] = set()
        self._slot_table = self.metadata.slot_table()
        self._leader_hints: dict[ShardId, NodeId] = {}
        self._finding_leader: set[ShardId] = set()
        self.set_metadata(metadata)

    def set_metadata(self, metadata: ClusterMetadata) -> None:
        """Takes a newer directory."""
        old, self.metadata = self.metadata, metadata
        self.restoring = metadata.restoring
        changed = changed_keys(old.shards, metadata.shards)
        before = [old.shards[shard] for shard in changed if shard in old.shards]
        after = [metadata.shards[shard] for shard in changed if shard in metadata.shards]
        if [(each.shard, each.ranges) for each in before] != [(each.shard, each.ranges) for each in after]:
            self._slot_table = metadata.slot_table()
        listed = {placed.replica: placed.node for each in after for placed in each.replicas}
        self._listed.difference_update([placed.replica for each in before for placed in each.replicas])
        self._listed.update(listed)
        self._replica_nodes.update(listed)
        if len(self._replica_nodes) > len(self._listed):
            self._forget_unlisted()
        if metadata.nodes is not old.nodes:
            self._leader_hints = {shard: node for shard, node in self._leader_hints.items() if node in metadata.nodes}

    def _forget_unlisted(self) -> None:
        # Keep members that the directory does not list: they must be reached as well.
        members = {peer for replica in self._by_shard.values() for peer in members_of(replica.raft.configuration)}
        for replica_id in self._replica_nodes.keys() - self._listed - members:
            if replica_id < self.metadata.next_replica:
                del self._replica_nodes[replica_id]

    @property
    def removed(self) -> bool:
        """Whether the newest directory no longer lists this node. (Epoch 0 stands for a lost directory.)"""
        return self.node not in self.metadata.nodes and self.metadata.epoch > 0

    # --- Replicas -----------------------------------------------------------------------------------------------------

    def add(self, replica: Replica) -> None:
        """The replica runs here now. It replaces an older object of its id, and an older replica of its shard."""
        self.replicas[replica.replica_id] = self.active[replica.replica_id] = replica
        self._shards_end = max(self._shards_end, replica.shard + 1)
        self._by_shard[replica.shard] = replica

    def remove(self, replica: Replica) -> None:
        """The replica no longer runs here."""
        replica.unquiesce()
        self.active.pop(replica.replica_id, None)
        self.replicas.pop(replica.replica_id, None)
        if self._by_shard.get(replica.shard) is replica:
            del self._by_shard[replica.shard]

    def local(self, shard: ShardId) -> Replica | None:
        """This node's replica of the shard."""
        return self._by_shard.get(shard)

    def round_robin(self, tick: int, every: int) -> list[Replica]:
        """The replicas whose turn it is, if each has one in `every` ticks."""
        found = [self._by_shard.get(ShardId(shard)) for shard in range(-tick % every, self._shards_end, every)]
        return [replica for replica in found if replica is not None]

    def to_visit(self) -> list[Replica]:
        """The replicas that this tick's chores look at: those that are awake, and a few of the others in turn."""
        return [
            *self.active.values(),
            *[each for each in self.round_robin(self.ticks, VISIT_QUIESCED_EVERY_TICKS) if each.is_quiesced],
        ]

    def nodes(self) -> list[NodeId]:
        """All known nodes: those in the directory and, in case it was lost, those that messages came from."""
        return sorted({*self.metadata.nodes, *self._replica_nodes.values()})

    def node_name_of(self, replica_id: ReplicaId) -> str:
        """Where a replica is, for people."""
        entry = self.metadata.nodes.get(self.node_of(replica_id) or NodeId(0))
        return entry.name if entry is not None else f"the node of replica {replica_id}"

    def node_of(self, replica_id: ReplicaId) -> NodeId | None:
        """The node of a replica."""
        return self._replica_nodes.get(replica_id)

    def check_sender(self, replica_id: ReplicaId, node: NodeId) -> bool:
        """Whether the replica belongs to that node. A replica never moves to another node."""
        return self._replica_nodes.setdefault(replica_id, node) == node

    def owner(self, slot: int) -> ShardId:
        """The shard that owns the slot; -1 where nobody does."""
        return self._slot_table[slot]

    def slot_owners(self) -> Sequence[ShardId]:
        """`owner` of every slot."""
        return self._slot_table

    def client_address(self, node: NodeId) -> str:
        """The node's address for clients; empty where it is not known."""
        found = self.metadata.nodes.get(node)
        return found.client_address if found is not None else ""

    def pick_voter_node(self, shard: ShardId) -> NodeId | None:
        """A connected node with a replica of the shard, chosen at random to spread the load."""
        found = self.metadata.shards.get(shard)
        if found is None:
            return None
        nodes = [r.node for r in found.replicas if r.node != self.node and r.membership == "voter"]
        reachable = [node for node in nodes if self._network.connected(node)]
        return self._random.choice(reachable or nodes) if nodes else None

    def shards_without_quorum(self) -> list[ShardId]:
        """Returns the shards, out of all in the cluster, for which this node cannot reach a majority of the voters.

        A shard whose nodes are all down has no replica left to report it. A shard whose replica here has a leader is never listed.
        """
        away = {node for node in self.metadata.nodes if node != self.node and not self._network.connected(node)}
        if not away or self.removed:
            return []
        lost = []
        for shard in self.metadata.shards.values():
            replica, voters = self._by_shard.get(shard.shard), shard.voters()
            led = replica is not None and not replica.stopped and replica.raft.leader != NO_REPLICA
            if voters and not led and 2 * len([each for each in voters if each.node in away]) >= len(voters):
                lost.append(shard.shard)
        return lost

    # --- Leaders ------------------------------------------------------------------------------------------------------

    def remote_leader(self, shard: ShardId) -> NodeId | None:
        """The other node that is known to lead the shard; None if the leader is unknown, or is this node."""
        replica = self._by_shard.get(shard)
        if replica is not None and not replica.stopped and replica.raft.leader != NO_REPLICA:
            node = self._replica_nodes.get(replica.raft.leader)
            return node if node != self.node else None
        return self._leader_hints.get(shard)

    def known_leader(self, shard: ShardId) -> NodeId | None:
        """The node that is known to lead the shard, this one included."""
        replica = self._by_shard.get(shard)
        if replica is not None and replica.is_leader:
            return self.node
        return self.remote_leader(shard)

    def not_leader_error(self, shard: ShardId) -> NotLeader:
        """The refusal, with what this node knows of the leader as its metadata."""
        metadata = {"shard": str(shard)}
        leader = self.remote_leader(shard)
        if leader is None:
            return NotLeader(f"shard {shard} has no known leader here; retry", metadata=metadata)
        metadata |= {"leader_node": str(leader), "leader_address": self.client_address(leader)}
        return NotLeader(f"shard {shard} is led by node {leader} at {metadata['leader_address']}", metadata=metadata)

    def update_leader_hint(self, shard: ShardId, node: NodeId | None, on_found: Callable[[ShardId], None]) -> None:
        """`node` leads the shard. None: the leader known so far does not lead, and another node is asked. `on_found` is called
        when it names one."""
        if node is not None and node != self.node:
            self._leader_hints[shard] = node
            return
        self._leader_hints.pop(shard, None)
        self._find_leader(shard, on_found)

    def _find_leader(self, shard: ShardId, on_found: Callable[[ShardId], None]) -> None:
        nearest = self.pick_voter_node(shard)
        if nearest is None or shard in self._finding_leader:
            return
        self._finding_leader.add(shard)

        def on_reply(payload: bytes | RaftCacheError) -> None:
            self._finding_leader.discard(shard)
            if isinstance(payload, RaftCacheError) or len(payload) != _NODE.size:
                return
            (number,) = _NODE.unpack(payload)
            if number and number != self.node:
                self._leader_hints[shard] = NodeId(number)
                on_found(shard)

        deadline_ns = self._clock.monotonic_ns() + FIND_LEADER_TIMEOUT_NS
        self._network.request(nearest, KIND_LEADER, _SHARD.pack(shard), on_reply, deadline_ns)

    def on_find_leader(self, payload: bytes) -> bytes:
        """The answer to `KIND_LEADER`: the leader's node, 0 where it is not known here. Raises: `struct.error`."""
        (shard,) = _SHARD.unpack(payload)
        return _NODE.pack(self.known_leader(ShardId(shard)) or 0)
