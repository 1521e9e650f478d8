"""Polls the health of the other nodes: whether they accept leadership, how fast their logs are, and whether they have
free space.

    poll ──► `PeerHealth` ──► leaderships go to willing nodes with a fast log        (`LeaderTransfers`)
                         └──► writes are accepted only if a majority can store them  (`PeerHealthMonitor`)

With one full disk and one dead node out of three there is a leader, but no majority can store what it proposes. Writes
would wait for ever, and deletes behind them. So the leader refuses new writes, and those that already wait are pushed
into the full log's reserve (`log_reserve`). Deletes go on in that reserve. They are refused too when it runs out, or
when the full replica is too far behind to reach them.

A follower without a state logs entries while it waits for a snapshot. If it forms a majority with the leader, it must keep
them all, and they could leave no room for the snapshot. So its node counts as full for that shard once the snapshot would
need the disk's reserve. Deletes are refused too while the snapshot only just fits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NO_REPLICA, NodeId, ReplicaId
from raftcache.raft.progress import FollowerHealth
from raftcache.raft.quorum import VoteResult, joint_index, joint_vote
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard, is_out_of_room, margin_bytes
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import PEER_HEALTH, PeerHealth
from raftcache.statemachine.tables.namespaces import UNLIMITED
from raftcache.storage.wal.wal import Wal

POLL_EVERY_TICKS = 10
"""The other nodes are polled once a second. A disk can fill within seconds, and a poll takes a few bytes."""
POLL_TIMEOUT_NS = 1_000 * NS_PER_MS


ASSUMED_HEALTH = PeerHealth()
"""The health that is assumed of a node that has not responded yet: it is fast and has free space."""


@dataclass(slots=True)
class StallProbe:
    """Detects a leader that has stopped applying entries because it, or a voter needed for a majority, is out of space."""

    blank_index: int = 0
    """The index of the last empty entry proposed to end a stall. An empty entry may use a full log's reserved space,
    and the entries that wait before it are written with it.
    """
    applied: int = -1
    """The applied index at the last check, or -1 if no entries were waiting to be applied then."""


class PeerHealthMonitor:
    """Polls the other nodes, and has each leader here refuse writes while no majority has space for them."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, space_guard: SpaceGuard, wal: Wal
    ) -> None:
        self._env = env
        self._wal = wal
        self._written_at_poll = 0
        self._space_guard = space_guard
        self._probes: dict[ReplicaId, StallProbe] = {}
        self._registry = registry
        self._ready_queue = ready_queue
        self.peers: dict[NodeId, PeerHealth] = {}
        """Each other node's last reported health. Every node polls, so that a new leader knows it already."""

    def start_timers(self) -> None:
        """Starts to decide, once a second, whether each leader accepts writes, and to poll the other nodes."""
        self._env.timers.every(POLL_EVERY_TICKS, self._check_leaders)
        self._env.timers.every(1, self._maybe_poll_peers)

    def room_bytes(self, replica: Replica) -> int:
        """Returns the most bytes for which the leader's shard has room both on this node and on a majority of its voters."""
        own, configuration = self._space_guard.room_bytes(replica.shard), replica.raft.configuration

        def rooms(voters: Sequence[ReplicaId]) -> list[int]:
            nodes = [node for voter in voters if (node := self._storing_node(replica, voter)) is not None]
            known = [min(own, self.peers.get(node, ASSUMED_HEALTH).room_bytes(replica.shard)) for node in nodes]
            # The other voters add nothing to a majority.
            return known + [min(known, default=own)] * (len(voters) - len(known))

        return joint_index(rooms(configuration.voters), rooms(configuration.voters_outgoing))

    def _storing_node(self, replica: Replica, voter: ReplicaId) -> NodeId | None:
        """Returns the voter's node, or None if it stores no new entries, because it is down or needs a snapshot."""
        node = self._registry.node_of(voter)
        if node is None or node == self._registry.node:
            return node
        is_left_behind = replica.is_leader and replica.raft.health_of(voter) >= FollowerHealth.NEEDS_SNAPSHOT
        return node if self._env.network.connected(node) and not is_left_behind else None

    def _check_leaders(self) -> None:
        """Decides for each leader on this node whether it must refuse writes, going by the peers' last reports."""
        registry = self._registry
        before, self._probes = self._probes, {}
        connected = [there for node, there in self.peers.items() if self._env.network.connected(node)]
        blocked = {key: size for there in connected for key, size in there.blocked.items()}
        for replica in registry.replicas.values():
            followers = replica.raft.progress if replica.is_leader else ()
            replica.space.blocked_followers = {key: blocked[key] for key in followers if key in blocked}
            for follower in replica.space.blocked_followers:
                if replica.raft.progress[follower].match < replica.log.start_index:
                    # The entries that it was sent will not be acknowledged. Sending them again takes a snapshot.
                    replica.raft.report_unreachable(follower)
            if replica.is_leader:
                self._check_quorum_space(replica, before.get(replica.replica_id))
            else:
                # Otherwise it would refuse writes for an old reason when it leads again.
                replica.space.quorum_refusal = ""
                replica.space.refuses_deletes = replica.space.refuses_new_ttls = False

    def _maybe_poll_peers(self) -> None:
        """Polls once a second, and sooner while writes could use up the reserve of a nearly full node in that time."""
        registry, written = self._registry, self._wal.stats.bytes - self._written_at_poll
        spare = min(map(_certain_spare_bytes, self.peers.values()), default=ASSUMED_HEALTH.spare_bytes)
        is_outrun = written > max(spare, self._env.settings.storage.disk_free_bytes_min // 4) // 8
        if not (is_outrun or self._env.timers.is_due(POLL_EVERY_TICKS)):
            return
        self._written_at_poll += written
        deadline_ns = self._env.clock.monotonic_ns() + POLL_TIMEOUT_NS
        for node in sorted(registry.metadata.nodes):
            if node != registry.node and self._env.network.connected(node):
                self._env.rpc.call(node, PEER_HEALTH, NO_REPLICA, partial(self._on_response, node), deadline_ns)

    def _on_response(self, node: NodeId, response: PeerHealth | RaftCacheError) -> None:
        """Stores the health that `node` has reported. After an error, its previous report stays in force."""
        if isinstance(response, RaftCacheError):
            return
        self.peers[node] = response
        if response.spare_bytes < 0 or response.snapshot_rooms:
            for replica in list(self._registry.active.values()):
                if replica.is_leader and not replica.space.quorum_refusal and self._full_nodes(replica):
                    self._check_quorum_space(replica, None)

    def _full_nodes(self, replica: Replica) -> list[NodeId]:
        """Returns the nodes that accept no writes for the replica's shard, if it has no majority without them."""
        full = [
            node
            for node, there in self.peers.items()
            if not there.accepts_writes
            or is_out_of_room(self._env, there.room_bytes(replica.shard))
            or _spare_after_snapshot(there, replica) < 0
        ]
        return self._needed_for_quorum(replica, full)

    def _accepts_deletes(self, node: NodeId, replica: Replica) -> bool:
        """Returns whether a full node can log deletes for the leader `replica`, and still take the snapshot it needs.

        If that snapshot is too large anyway, only deletes can make it smaller.
        """
        there, env = self.peers[node], self._env
        spare = _spare_after_snapshot(there, replica)
        fits = spare + env.settings.storage.disk_free_bytes_min >= margin_bytes(env)
        return there.accepts_deletes and not (fits and is_out_of_room(env, spare))

    def _check_quorum_space(self, replica: Replica, probe: StallProbe | None) -> None:
        """Makes the leader refuse writes, or even deletes, for as long as no majority has space for them."""
        full = self._full_nodes(replica)
        begins = bool(full) and not replica.space.quorum_refusal
        listed = self._registry.metadata.nodes
        where = " and ".join(listed[node].name if node in listed else f"node {node}" for node in full)
        replica.space.quorum_refusal = (
            f"no majority of the shard's voters has free space: disk or memory is full on {where}" if full else ""
        )
        is_refusing = bool(self._space_guard.growth_refusal(replica))
        replica.space.refuses_new_ttls = is_refusing and is_out_of_room(self._env, self.room_bytes(replica))
        replica.space.refuses_deletes = False
        if full or self._space_guard.write_refusal:
            refusing_deletes = self._needed_for_quorum(
                replica, [node for node in full if not self._accepts_deletes(node, replica)]
            )
            replica.space.refuses_deletes = self._probe_stall(replica, probe or StallProbe(), anyway=begins) or bool(
                refusing_deletes
            )

    def _probe_stall(self, replica: Replica, probe: StallProbe, *, anyway: bool) -> bool:
        """Proposes an empty entry if the leader is stalled, or if `anyway` is set. Returns whether the leader is still
        stalled despite an earlier empty entry.

        A leader is *stalled* if it has applied none of its pending entries since the last check. An empty entry helps
        because it may use a full log's reserve, and all entries before it are written with it.
        """
        raft = replica.raft
        # A large delete can take many seconds to apply, but then it is not waiting for log space.
        is_stalled, tried = raft.applied == probe.applied and not replica.unapplied, probe.blank_index > raft.applied
        if anyway or (is_stalled and not tried):
            # An empty entry may use a full log's reserve, and takes all entries before it along.
            raft.propose_blank()
            probe.blank_index = raft.last_index
            self._ready_queue.add(replica)
        probe.applied = raft.applied if raft.applied < raft.last_index else -1
        self._probes[replica.replica_id] = probe
        return is_stalled and tried

    def _needed_for_quorum(self, replica: Replica, unable: list[NodeId]) -> list[NodeId]:
        """Returns the nodes in `unable`, which cannot take writes, that hold voters of the replica's group. Returns []
        if the group has a reachable majority without them.
        """
        if not unable:
            return []
        registry, configuration = self._registry, replica.raft.configuration
        nodes = {peer: registry.node_of(peer) for peer in (*configuration.voters, *configuration.voters_outgoing)}
        able = {peer: self._storing_node(replica, peer) not in (None, *unable) for peer in nodes}
        lost = joint_vote(configuration.voters, configuration.voters_outgoing, able) is VoteResult.LOST
        return sorted(node for node in unable if node in nodes.values()) if lost else []


def _spare_after_snapshot(there: PeerHealth, leader: Replica) -> int:
    """Returns the bytes beyond its reserve that a node would have left after a snapshot from `leader`. The result is
    very large if the node needs no snapshot of that shard.
    """
    return there.snapshot_rooms.get(leader.shard, UNLIMITED) - leader.space.state_bytes


def _certain_spare_bytes(there: PeerHealth) -> int:
    """Returns a node's free disk space beyond its reserve. A node that waits for a snapshot counts as having none."""
    return 0 if there.snapshot_rooms else there.spare_bytes
