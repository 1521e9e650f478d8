"""Where the leaderships of this node's replicas go.

    home      to the shard's preferred replica, so that leaders are spread over the nodes and return after a restart
    away      to a node with a better disk, while the disk here is full or slow; to any active node, while this one is drained
    drain     to any other voter, because this node is leaving

Rules of this file:
- the other node is asked before a leadership goes there, and answers with a `PeerHealth`. If every disk is full or slow, each
  leadership stays: it would go round in circles, and no client would get an answer;
- no leadership goes to a replica that is to leave its group;
- a leadership goes home only if the log there is not slower than the log here (`log_latency`).
"""

import struct
from collections import Counter
from functools import partial
from typing import Any

from raftcache.catalog.metadata import NodeState, ShardMetadata
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.ids import NO_REPLICA, NodeId, ReplicaId, ShardId, Term
from raftcache.shard.env import Env, OnReply
from raftcache.shard.raft_groups.log_latency import STUCK_NS, is_much_slower, may_return_to_preferred, outpaces
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.peer_health import ASSUMED_HEALTH, PeerHealth, PeerHealthMonitor
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import VISIT_QUIESCED_EVERY_TICKS, ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.kinds import KIND_WILLING
from raftcache.shard.settings import MS

HEALTH_TIMEOUT_NS = 2_000 * MS
TO_PREFERRED_EVERY_TICKS = 5
"""At most two hand-overs a second and node: 64 leaders go home within a minute of a restart, without a thundering herd."""
TENURE_NS = 15_000 * MS
"""A leader keeps a leadership for this long before it goes home: longer than a clean shutdown takes, or it would return to a node
that is leaving."""
UNWILLING_TICKS = 150
"""A node that did not want to lead is asked again after 15 s. By then it has left, or has room again."""
SHED_EVERY_TICKS = 2
"""Between two rounds of asking who takes the leaderships that leave a bad disk."""
DRAINED_EVERY_TICKS = 5 * SHED_EVERY_TICKS
"""A node may stay drained for days, and its leaders serve well: it looks for them once a second."""
OUTPACED_TICKS = 3
"""For so long a log is outpaced before its leaderships leave. With the syncs that show it, this fits into an election timeout."""
DRAINS_MAX = 3
"""A leadership that has come back this often comes from nodes that are leaving as well. It stays until this node ends."""

_REPLICA = struct.Struct("<Q")


class LeaderTransfers:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, log: LogWriter, space_guard: SpaceGuard
    ) -> None:
        self.draining = False
        """This node is leaving."""
        self._env = env
        self._registry = registry
        self._ready_queue = ready_queue
        self._latency = log.latency
        self._space_guard = space_guard
        self._health_monitor = PeerHealthMonitor(env, registry, ready_queue, space_guard)
        self._ticks = 0
        self._disk_slow = False
        self._outpaced_ticks = 0
        self._checking_preferred = False
        """A node is being asked whether a leadership may go home to it."""
        self._unwilling: dict[NodeId, int] = {}
        """Nodes that did not want to lead, and the tick at which they are asked again."""
        self._terms_while_draining: dict[ReplicaId, set[Term]] = {}
        """By replica: the terms in which it led while the node was leaving."""

    @property
    def accepts_leadership(self) -> bool:
        """Whether leaderships may come here. Not while the node is leaving, is drained or refuses writes."""
        return not self.draining and not self._space_guard.write_refusal and not self._is_drained(self._registry.node)

    def full_nodes(self) -> set[NodeId]:
        """The nodes that refuse writes, as they said last."""
        others = {node for node, there in self._health_monitor.peers.items() if not there.accepts_writes}
        return others | {self._registry.node} if self._space_guard.write_refusal else others

    def stuck_nodes(self) -> set[NodeId]:
        """The nodes whose disks are stuck, as they said last."""
        others = {node for node, there in self._health_monitor.peers.items() if there.latency.current_ns >= STUCK_NS}
        return others | {self._registry.node} if self._latency.current_ns() >= STUCK_NS else others

    def _is_drained(self, node: NodeId | None) -> bool:
        listed = self._registry.metadata.nodes
        return node is not None and node in listed and listed[node].state is not NodeState.ACTIVE

    def tick(self) -> None:
        """Asks how the other nodes stand, and moves leaderships by what they say."""
        self._ticks += 1
        self._health_monitor.tick()
        self._compare_latency()
        self._shed_leaderships()
        if self._ticks % TO_PREFERRED_EVERY_TICKS == 0 and not self.draining:
            self._transfer_one_to_preferred()

    def transfer(self, replica: Replica, to: ReplicaId = NO_REPLICA, *, reason: str = "") -> ReplicaId:
        """Hands leadership to `to`, or to the most up-to-date connected voter. Returns whom; 0 = there is nobody.

        Voters that failed to take over come last, even after drained ones: writes wait for each attempt.

        Raises: `PreconditionFailed` where `to` cannot lead.
        """
        if replica.leader_transfers[0] != replica.raft.term:
            replica.leader_transfers = (replica.raft.term, {})
        attempts = replica.leader_transfers[1]
        if to == NO_REPLICA:
            candidates = [
                (-attempts.get(peer, 0), not self._is_drained(self._registry.node_of(peer)), progress.match, -peer)
                for peer, progress in replica.raft.progress.items()
                if replica.raft.is_transfer_candidate(peer)
            ]
            if not candidates:
                return NO_REPLICA
            to = ReplicaId(-max(candidates)[3])
        replica.raft.transfer_leadership(to)
        attempts[to] = attempts.get(to, 0) + 1
        name = self._registry.node_name_of(to)
        self._env.observer.event("leader_handing_over", shard=replica.shard, to=name, reason=reason)
        self._ready_queue.add(replica)
        return to

    def on_transfer_request(self, document: dict[str, Any]) -> dict[str, Any]:
        """Hands a leadership over for an operator; see `KIND_TRANSFER`. Raises: `RaftCacheError`."""
        shard, target = ShardId(int(document["shard"])), NodeId(int(document["target"]))
        replica = self._registry.local(shard)
        if replica is None or not replica.is_leader:
            raise self._registry.not_leader_error(shard)
        to = NO_REPLICA
        if target:
            metadata = self._registry.metadata
            placed = metadata.shards[shard].on_node(target)
            if placed is None or placed.replica not in replica.raft.configuration.voters:
                raise PreconditionFailed(
                    f"node {metadata.display_name(target)} has no voter of shard {shard} to hand over to"
                )
            if self._is_drained(target):
                raise PreconditionFailed(
                    f"node {metadata.display_name(target)} is drained or leaving, and leads nothing"
                )
            to = placed.replica
            if to != replica.replica_id and not replica.raft.is_transfer_candidate(to):
                raise PreconditionFailed(
                    f"the replica of shard {shard} on node {metadata.display_name(target)} is down or waits for a snapshot"
                )
        to = self.transfer(replica, to, reason="an operator asked")
        if to == NO_REPLICA:
            raise PreconditionFailed(f"shard {shard} has no other live voter to hand over to")
        return {"to": to}

    def drain(self) -> int:
        """Starts to hand every leadership over; returns how many are still here. Called again until 0 or out of patience."""
        self.draining = True
        left = 0
        for replica in self._registry.replicas.values():
            if replica.is_leader and len(replica.raft.configuration.voters) > 1:
                terms = self._terms_while_draining.setdefault(replica.replica_id, set())
                terms.add(replica.raft.term)
                if len(terms) > DRAINS_MAX:
                    continue
                left += 1
                if replica.raft.lead_transferee == NO_REPLICA:
                    self.transfer(replica, reason="this node is stopping")
        return left

    # --- Home -----------------------------------------------------------------------------------------------------------

    def _transfer_one_to_preferred(self) -> None:
        """Hands one leadership to the shard's *preferred* replica, the first that the directory lists.

        The directory spreads those over the nodes, so leaders spread too, and go home after a restart. One at a time, and
        only to a voter that answers and is level, so that nobody waits, on a node that wants it: one that hands its
        leaderships off (it is leaving, its disk is full) would send it back, over and over.
        """
        if self._checking_preferred:
            return
        registry = self._registry
        self._unwilling = {node: until for node, until in self._unwilling.items() if until > self._ticks}
        in_turn = registry.round_robin(
            self._ticks // TO_PREFERRED_EVERY_TICKS, VISIT_QUIESCED_EVERY_TICKS // TO_PREFERRED_EVERY_TICKS
        )
        for replica in sorted([*registry.active.values(), *in_turn], key=lambda each: each.shard):
            shard = registry.metadata.shards.get(replica.shard)
            if shard is None or not self._may_transfer_to_preferred(replica, shard):
                continue
            node, preferred = shard.replicas[0].node, shard.replicas[0].replica
            if node in self._unwilling:
                continue
            self._checking_preferred = True
            self._request_health(
                node,
                preferred,
                partial(self._on_preferred_health, shard.shard, node, preferred, registry.metadata.epoch),
            )
            return

    def _may_transfer_to_preferred(self, replica: Replica, shard: ShardMetadata) -> bool:
        if not replica.is_leader or shard.change is not None or not shard.replicas:
            return False
        preferred = shard.replicas[0].replica
        return (
            # Where the last attempt was in vain, the next has time: writes wait for each.
            self._env.clock.monotonic_ns() - max(replica.led_since_ns, replica.sent_home_ns) >= TENURE_NS
            and replica.raft.is_transfer_candidate(preferred)
            and replica.raft.progress[preferred].match >= replica.raft.commit
            and replica.raft.lead_transferee == NO_REPLICA
        )

    def _on_preferred_health(
        self, shard_id: ShardId, node: NodeId, preferred: ReplicaId, epoch: int, response: bytes | RaftCacheError
    ) -> None:
        self._checking_preferred = False
        registry, there = self._registry, PeerHealth.decode(response)
        if not there.accepts_leadership or not may_return_to_preferred(
            here=self._latency.report(), preferred=there.latency
        ):
            self._unwilling[node] = self._ticks + UNWILLING_TICKS
            return
        shard, replica = registry.metadata.shards.get(shard_id), registry.local(shard_id)
        # Time has passed; everything is looked at again.
        if shard is None or replica is None or registry.metadata.epoch != epoch or self.draining:
            return
        if self._may_transfer_to_preferred(replica, shard):
            replica.sent_home_ns = self._env.clock.monotonic_ns()
            self.transfer(replica, preferred, reason="that is the preferred node")

    # --- Away from a disk that is full or slow ----------------------------------------------------------------------------

    def _compare_latency(self) -> None:
        here_ns, network = self._latency.steady_ns(), self._env.network
        outpaced = any(
            outpaces(there.latency, slow_ns=here_ns) and network.connected(node)
            for node, there in self._health_monitor.peers.items()
        )
        self._outpaced_ticks = self._outpaced_ticks + 1 if outpaced else 0
        self._latency.outpaced = self._outpaced_ticks >= OUTPACED_TICKS

    def _shed_leaderships(self) -> None:
        """While the disk here is full or slow, every leadership goes to a voter on a better one.

        Nodes that were no better off a second ago are not asked: that may last for hours, and there may be a thousand shards.
        """
        slow = self._latency.is_slow()
        if slow is not self._disk_slow:
            self._disk_slow = slow
            self._env.observer.event("disk_slow" if slow else "disk_fast", took_ms=self._latency.current_ns() // MS)
        drained = self._ticks % DRAINED_EVERY_TICKS == 0 and self._is_drained(self._registry.node)
        if not (slow or self._space_guard.write_refusal or drained) or self._ticks % SHED_EVERY_TICKS:
            return
        others = [node for node in self._registry.metadata.nodes if node != self._registry.node]
        if not any(self._is_better_node(self._health_monitor.peers.get(node, ASSUMED_HEALTH)) for node in others):
            return
        offered: Counter[NodeId] = Counter()
        for replica in self._registry.replicas.values():
            if replica.is_leader and replica.raft.lead_transferee == NO_REPLICA:
                # In turns, or the neighbour that answers first would get all of them.
                candidates = sorted(self._candidates(replica), key=lambda candidate: offered[candidate[0]])
                offered.update([node for node, _ in candidates[:1]])
                self._offer_leadership(replica, candidates)

    def _candidates(self, replica: Replica) -> list[tuple[NodeId, ReplicaId]]:
        """The voters that could lead, on nodes that were better off when they said last."""
        candidates = []
        for peer in replica.raft.progress:
            node = self._registry.node_of(peer)
            if node is None or not self._is_better_node(self._health_monitor.peers.get(node, ASSUMED_HEALTH)):
                continue
            if (
                replica.raft.is_transfer_candidate(peer)
                and not self._is_drained(node)
                and self._stays_in_group(replica, peer)
            ):
                candidates.append((node, peer))
        return candidates

    def _offer_leadership(self, replica: Replica, candidates: list[tuple[NodeId, ReplicaId]]) -> None:
        """Asks one after the other. The first who wants the leadership gets it."""
        if candidates:
            node, peer = candidates[0]
            self._request_health(node, peer, partial(self._on_candidate_health, replica, peer, candidates[1:]))

    def _stays_in_group(self, replica: Replica, peer: ReplicaId) -> bool:
        """Whether the directory wants `peer` in the group. One that is to go hands leadership back, so it would never go."""
        shard = self._registry.metadata.shards.get(replica.shard)
        if shard is None:
            return True
        leaving = isinstance(shard.change, ReplicaChange) and peer == shard.change.outgoing
        return not leaving and shard.replica(peer) is not None

    def _on_candidate_health(
        self,
        replica: Replica,
        peer: ReplicaId,
        others: list[tuple[NodeId, ReplicaId]],
        response: bytes | RaftCacheError,
    ) -> None:
        here = self._registry.replicas.get(replica.replica_id) is replica
        if not here or not replica.is_leader or replica.raft.lead_transferee != NO_REPLICA:
            return
        there = PeerHealth.decode(response)
        if there.accepts_leadership and self._is_better_node(there) and replica.raft.is_transfer_candidate(peer):
            state = "drained" if self._is_drained(self._registry.node) else "slow"
            self.transfer(replica, peer, reason=self._space_guard.write_refusal or f"this node is {state}")
        else:
            self._offer_leadership(replica, others)

    def _is_better_node(self, there: PeerHealth) -> bool:
        """Whether leaderships are better off on a node that stands so than on this one."""
        faster = is_much_slower(here_ns=self._latency.current_ns(), there_ns=there.latency.current_ns)
        if self._latency.outpaced and not faster:
            faster = outpaces(there.latency, slow_ns=self._latency.steady_ns())
        return there.accepts_writes and (faster or not self.accepts_leadership)

    # --- What other nodes ask ---------------------------------------------------------------------------------------------

    def _request_health(self, node: NodeId, replica_id: ReplicaId, on_reply: OnReply) -> None:
        """Asks `node` how it stands, and whether that replica of it can lead."""
        deadline_ns = self._env.clock.monotonic_ns() + HEALTH_TIMEOUT_NS
        self._env.network.request(node, KIND_WILLING, _REPLICA.pack(replica_id), on_reply, deadline_ns)

    def on_health_request(self, payload: bytes) -> bytes:
        """See `KIND_WILLING`. Raises: `struct.error`."""
        replica = self._registry.replicas.get(ReplicaId(_REPLICA.unpack_from(payload)[0]))
        able = replica is not None and not replica.stopped and replica.raft.promotable() and not replica.is_replaying
        space_guard = self._space_guard
        health = PeerHealth(
            able and self.accepts_leadership,
            self._latency.report(),
            not space_guard.write_refusal,
            not space_guard.refuses_deletes,
        )
        return health.encode()
