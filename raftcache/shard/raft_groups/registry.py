"""What this node knows of the cluster: its own replicas, where the others are, which shard owns a slot, and who leads.

    cluster metadata    slot -> shard -> replicas -> nodes        exact, but perhaps out of date
    local replicas      the leaders of the shards that are here   as Raft knows them
    leader hints        the leaders of the other shards           as other nodes last named them

Rules of this file:
- a leader is either *known*, because the local replica or another node has named it, or unknown. Nothing here guesses;
- if a leader is unknown, a node with a replica of the shard is asked, by one RPC per shard at a time;
- wrong knowledge here costs a refusal and a retry, and never more, because the Raft groups themselves decide.
"""

from collections.abc import Callable, Sequence

from raftcache.catalog.changes.split import listed_split
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, ShardMetadata
from raftcache.catalog.patch import changed_keys
from raftcache.catalog.shard_change import Split
from raftcache.errors import NotLeader, RaftCacheError
from raftcache.model.ids import CATALOG_SHARD, NO_REPLICA, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import members_of
from raftcache.raft.progress import replicates
from raftcache.shard.env import Env
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import FIND_LEADER
from raftcache.statemachine.model.slots import SLOT_COUNT, SlotRanges

VISIT_QUIESCED_EVERY_TICKS = 25
"""Periodic work visits a quiesced replica once in this many ticks (2.5 s), and leaves it quiesced. The number is odd,
so that work that runs at every second tick still visits all replicas.
"""


class ReplicaRegistry:
    """The replicas on this node, the newest cluster metadata, and the known owner and leader of every slot. All
    components of a node share one registry, and use it only on the event loop.
    """

    def __init__(self, entry: NodeMetadata, metadata: ClusterMetadata, env: Env) -> None:
        """`entry` describes this node as the cluster metadata should list it."""
        self.node = entry.node
        self.node_entry = entry
        self.metadata = ClusterMetadata(metadata.cluster, 0)
        """The newest cluster metadata that this node has seen."""
        self.restoring = False
        """A copy of `ClusterMetadata.restoring`, because every request checks it."""
        self.replicas: dict[ReplicaId, Replica] = {}
        """All replicas that run on this node, by id."""
        self.active: dict[ReplicaId, Replica] = {}
        """The replicas on this node that are not quiesced, and so get ticks; see `quiesce`."""
        self.assigned: set[ShardId] = set()
        """The shards for which the cluster metadata lists a replica on this node."""
        self._env = env
        self._round_robin_shares: dict[int, dict[int, list[Replica]]] = {}
        """The results of `round_robin` by `[every][shard % every]`, until a replica is added or removed."""
        self._by_shard: dict[ShardId, Replica] = {}
        self._replica_nodes: dict[ReplicaId, NodeId] = {}
        """The node of each replica, by the cluster metadata or else by the origin of its messages."""
        self._listed: set[ReplicaId] = set()
        self.owners: dict[ShardId, SlotRanges] = {}
        """The slots of each shard that has any, ordered by shard id. It may be ahead of `metadata`: it reflects a split
        as soon as the parent is known to be closed. The dict is replaced, never modified.
        """
        self.owner_subscribers: list[Callable[[], None]] = []
        """The functions that are called whenever `owners` has changed. They may be called in the middle of a turn."""
        self._closed: dict[ShardId, Split] = {}
        """The splits that have already closed their parent, although `metadata` does not say so yet, by parent."""
        self._slot_table = self.metadata.slot_table()
        self._leader_hints: dict[ShardId, NodeId] = {}
        self._finding_leader: set[ShardId] = set()
        self.set_metadata(metadata)

    def set_metadata(self, metadata: ClusterMetadata) -> None:
        """Switches to newer cluster metadata, and updates the slot owners, replica locations and leader hints."""
        old, self.metadata = self.metadata, metadata
        self.restoring = metadata.restoring
        changed = changed_keys(old.shards, metadata.shards)
        before = [old.shards[shard] for shard in changed if shard in old.shards]
        after = [metadata.shards[shard] for shard in changed if shard in metadata.shards]
        if [(each.shard, each.ranges) for each in before] != [(each.shard, each.ranges) for each in after]:
            self._update_owners()
        self.assigned.difference_update(changed)
        self.assigned.update([each.shard for each in after if each.on_node(self.node) is not None])
        listed = {placed.replica: placed.node for each in after for placed in each.replicas}
        self._listed.difference_update([placed.replica for each in before for placed in each.replicas])
        self._listed.update(listed)
        self._replica_nodes.update(listed)
        self.forget_unlisted()
        if metadata.nodes is not old.nodes:
            self._leader_hints = {shard: node for shard, node in self._leader_hints.items() if node in metadata.nodes}

    def on_shard_closed(self, shard: ShardId, first_child: ShardId) -> None:
        """Routes a closed parent's slots to its children ahead of the catalog, if the metadata lists that split."""
        split = listed_split(self.metadata, shard, first_child)
        if split is not None and shard not in self._closed:
            self._closed[shard] = split
            self._update_owners()

    def _update_owners(self) -> None:
        """Rebuilds the slot owners, drops the leader hints of removed shards, and tells subscribers of any change."""
        shards, owners = self.metadata.shards, self.metadata.owners()
        self._closed = {parent: split for parent, split in self._closed.items() if parent in owners}
        for parent, split in self._closed.items():
            ((lo, hi),) = owners.pop(parent)
            owners[split.children[0]], owners[split.children[1]] = ((lo, split.at),), ((split.at, hi),)
        self._leader_hints = {shard: node for shard, node in self._leader_hints.items() if shard in shards}
        if owners == self.owners:
            return
        self.owners = {shard: owners[shard] for shard in sorted(owners)}
        self._slot_table = [ShardId(-1)] * SLOT_COUNT
        for shard, ranges in owners.items():
            for first, end in ranges:
                self._slot_table[first:end] = [shard] * (end - first)
        for subscriber in self.owner_subscribers:
            subscriber()

    def is_gone(self, shard: ShardId) -> bool:
        """Returns whether the shard once existed, and was removed for good after a split."""
        return 0 < shard < self.metadata.next_shard and shard not in self.metadata.shards

    def is_needed(self, shard: ShardId) -> bool:
        """Returns whether the cluster needs the shard to serve clients: not a filling child, nor a closed parent."""
        listed = self.metadata.shards.get(shard)
        return listed is None or shard == CATALOG_SHARD or shard in self.owners

    def forget_unlisted(self) -> None:
        """Forgets where the replicas are that neither the metadata nor a Raft group on this node lists."""
        if len(self._replica_nodes) == len(self._listed):
            return
        members = {peer for replica in self._by_shard.values() for peer in members_of(replica.raft.configuration)}
        for replica_id in self._replica_nodes.keys() - self._listed - members:
            if replica_id < self.metadata.next_replica:
                del self._replica_nodes[replica_id]

    @property
    def removed(self) -> bool:
        """Whether the cluster metadata no longer lists this node. It is False if the metadata is lost (epoch 0)."""
        return self.node not in self.metadata.nodes and self.metadata.epoch > 0

    # --- Replicas -----------------------------------------------------------------------------------------------------

    def add(self, replica: Replica) -> None:
        """Registers a replica that now runs on this node. It replaces an older object with the same id."""
        self.replicas[replica.replica_id] = self.active[replica.replica_id] = replica
        self._by_shard[replica.shard] = replica
        self._round_robin_shares.clear()

    def remove(self, replica: Replica) -> None:
        """Unregisters a replica that no longer runs on this node."""
        replica.unquiesce()
        self.active.pop(replica.replica_id, None)
        self.replicas.pop(replica.replica_id, None)
        if self._by_shard.get(replica.shard) is replica:
            del self._by_shard[replica.shard]
            self._round_robin_shares.clear()

    def local(self, shard: ShardId) -> Replica | None:
        """Returns this node's replica of the shard, or None if it has none."""
        return self._by_shard.get(shard)

    def led_shards(self) -> list[ShardId]:
        """Returns the shards that this node leads."""
        return [replica.shard for replica in self.replicas.values() if replica.is_leader]

    def count_sent(self, shard: ShardId, sender: NodeId, requests: int) -> None:
        """Counts requests of `sender` that reach the shard without the router, so that the balancer sees them too."""
        if (replica := self.local(shard)) is not None:
            replica.count_sent(sender, requests)

    def round_robin(self, tick: int, every: int) -> list[Replica]:
        """Returns the local replicas that are due at `tick`. Each replica is due once in `every` ticks.

        The cost depends only on the number of replicas returned, however high the shard ids are.
        """
        shares = self._round_robin_shares.get(every)
        if shares is None:
            shares = {}
            for shard in sorted(self._by_shard):
                shares.setdefault(shard % every, []).append(self._by_shard[shard])
            self._round_robin_shares[every] = shares
        return list(shares.get(-tick % every, []))

    def is_running(self, replica: Replica) -> bool:
        """Returns whether this `Replica` object still runs on this node: it was not stopped, removed or replaced.

        Work that ends in a later iteration of the event loop must check this before it touches its replica.
        """
        return not replica.stopped and self.replicas.get(replica.replica_id) is replica

    def has_state(self, replica: Replica) -> bool:
        """Returns whether this `Replica` object has a state machine, and was not stopped, removed or replaced."""
        return replica.machine is not None and self.is_running(replica)

    def to_visit(self, *, ticks_ago: int = 0) -> list[Replica]:
        """Returns the replicas that periodic work should look at in this tick: all active ones, and the quiesced ones
        that are due, each once in 25 ticks. `ticks_ago` selects those that were due so many ticks earlier.
        """
        due = self.round_robin(self._env.timers.now - ticks_ago, VISIT_QUIESCED_EVERY_TICKS)
        return [*self.active.values(), *[replica for replica in due if replica.is_quiesced]]

    def nodes(self) -> list[NodeId]:
        """Returns the sorted nodes of the metadata and, in case that was lost, the senders of Raft messages."""
        return sorted({*self.metadata.nodes, *self._replica_nodes.values()})

    def node_name_of(self, replica_id: ReplicaId) -> str:
        """Returns the name of a replica's node for use in messages, or a description if the node is unknown."""
        entry = self.metadata.nodes.get(self.node_of(replica_id) or NodeId(0))
        return entry.name if entry is not None else f"the node of replica {replica_id}"

    def node_of(self, replica_id: ReplicaId) -> NodeId | None:
        return self._replica_nodes.get(replica_id)

    def check_sender(self, replica_id: ReplicaId, node: NodeId) -> bool:
        """Returns whether a message from the replica may come from `node`, that is, whether the replica is on that
        node. An unknown replica is recorded as being there, because a replica never moves.
        """
        return self._replica_nodes.setdefault(replica_id, node) == node

    def owner(self, slot: int) -> ShardId:
        """Returns the shard that owns the slot, or -1 if none does."""
        return self._slot_table[slot]

    def slot_owners(self) -> Sequence[ShardId]:
        """Returns the owning shard of every slot, indexed by slot, with -1 where there is none."""
        return self._slot_table

    def client_address(self, node: NodeId) -> str:
        """Returns the address at which `node` serves clients, or "" if it is unknown."""
        found = self.metadata.nodes.get(node)
        return found.client_address if found is not None else ""

    def pick_voter_node(self, shard: ShardId) -> NodeId | None:
        """Returns another node that has a voter of the shard, or None if there is none. It prefers connected nodes, and
        chooses at random to spread the load.
        """
        found = self.metadata.shards.get(shard)
        if found is None:
            return None
        nodes = [r.node for r in found.replicas if r.node != self.node and r.membership == "voter"]
        reachable = [node for node in nodes if self._env.network.connected(node)]
        return self._env.random.choice(reachable or nodes) if nodes else None

    def _reachable_nodes(self) -> set[NodeId]:
        """Returns the nodes of the cluster metadata to which this one is connected, including itself."""
        return {node for node in self.metadata.nodes if node == self.node or self._env.network.connected(node)}

    def shards_without_quorum(self) -> list[ShardId]:
        """Returns the shards for which this node cannot reach a majority of the voters.

        It checks all shards of the cluster, because a shard whose nodes are all down cannot report itself. A shard is
        never listed if its replica on this node knows a leader.
        """
        away = set(self.metadata.nodes) - self._reachable_nodes()
        if not away or self.removed:
            return []
        lost = []
        for shard in self.metadata.shards.values():
            replica, voters = self._by_shard.get(shard.shard), shard.voters()
            led = replica is not None and not replica.stopped and replica.raft.leader != NO_REPLICA
            if (
                self.is_needed(shard.shard)
                and voters
                and not led
                and 2 * len([each for each in voters if each.node in away]) >= len(voters)
            ):
                lost.append(shard.shard)
        return lost

    def is_cut_off(self) -> bool:
        """Returns whether this node is cut off from the cluster, so that clients should use another node.

        A node is cut off if it cannot reach the quorum of any shard with slots. If it reaches only a minority of the
        nodes, one unreachable quorum is enough. An election does not count as an unreachable quorum.
        """
        shards, nodes = self.metadata.shards, self.metadata.nodes
        lost = len([shard for shard in self.shards_without_quorum() if shards[shard].ranges])
        if not lost:
            return False
        return 2 * len(self._reachable_nodes()) < len(nodes) or lost == len(self.metadata.owners())

    def may_others_have_quorum(self) -> bool:
        """Returns whether the other nodes that may be running are a majority of a shard that this node cannot use."""
        for shard in self.shards_without_quorum():
            voters = self.metadata.shards[shard].voters()
            running = [
                each for each in voters if each.node != self.node and not self._env.network.is_stopped(each.node)
            ]
            if 2 * len(running) > len(voters):
                return True
        return False

    def under_replicated_shards(self) -> list[ShardId]:
        """Returns all shards of the cluster that have fewer reachable voters than the replica count, as seen from this
        node.

        In the shards that this node leads, a voter counts only if it acknowledges new entries.
        """
        if self.removed:
            return []
        metadata = self.metadata
        reached = self._reachable_nodes()
        return [
            shard.shard
            for shard in metadata.shards.values()
            # Nothing depends on a shard without slots.
            if (shard.ranges or shard.shard == CATALOG_SHARD)
            and self._count_voters(shard, reached) < metadata.settings.replicas
        ]

    def _count_voters(self, shard: ShardMetadata, reached: set[NodeId]) -> int:
        """Counts the shard's voters on the `reached` nodes. If this node leads the shard, lagging voters are left out."""
        voters = [each.replica for each in shard.voters() if each.node in reached]
        replica = self._by_shard.get(shard.shard)
        if replica is None or not replica.is_leader:
            return len(voters)
        raft = replica.raft
        return len([each for each in voters if each not in raft.progress or replicates(raft.health_of(each))])

    # --- Leaders ------------------------------------------------------------------------------------------------------

    def remote_leader(self, shard: ShardId) -> NodeId | None:
        """Returns the other node that is known to lead the shard, or None if the leader is unknown or local."""
        replica = self._by_shard.get(shard)
        if replica is not None and not replica.stopped and replica.raft.leader != NO_REPLICA:
            node = self._replica_nodes.get(replica.raft.leader)
            return node if node != self.node else None
        return self._leader_hints.get(shard)

    def known_leader(self, shard: ShardId) -> NodeId | None:
        """Returns the node that is known to lead the shard, which may be this one, or None if the leader is unknown."""
        replica = self._by_shard.get(shard)
        if replica is not None and replica.is_leader:
            return self.node
        return self.remote_leader(shard)

    def not_leader_error(self, shard: ShardId) -> NotLeader:
        """Returns a `NotLeader` error, whose metadata names the leader's node and client address if they are known."""
        metadata = {"shard": str(shard)}
        leader = self.remote_leader(shard)
        if leader is None:
            return NotLeader(f"this node does not know the leader of shard {shard}; retry", metadata=metadata)
        metadata |= {"leader_node": str(leader), "leader_address": self.client_address(leader)}
        return NotLeader(f"shard {shard} is led by node {leader} at {metadata['leader_address']}", metadata=metadata)

    def update_leader_hint(self, shard: ShardId, node: NodeId | None, on_found: Callable[[ShardId], None]) -> None:
        """Records that `node` leads the shard. If `node` is None or this node, it drops the hint and asks another node
        who leads. `on_found(shard)` is called if the response names a leader.
        """
        if node is not None and node != self.node:
            self._leader_hints[shard] = node
            return
        self._leader_hints.pop(shard, None)
        self._find_leader(shard, on_found)

    def _find_leader(self, shard: ShardId, on_found: Callable[[ShardId], None]) -> None:
        """Asks a node with a voter of the shard for a leader hint, unless such a request is in flight."""
        nearest = self.pick_voter_node(shard)
        if nearest is None or shard in self._finding_leader:
            return
        self._finding_leader.add(shard)

        def on_response(leader: NodeId | RaftCacheError | None) -> None:
            self._finding_leader.discard(shard)
            if isinstance(leader, int) and leader != self.node:
                self._leader_hints[shard] = leader
                on_found(shard)

        self._env.rpc.call(nearest, FIND_LEADER, shard, on_response)
