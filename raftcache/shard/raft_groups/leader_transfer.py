"""Decides when and where the leaders on this node transfer their leadership.

    to the preferred replica   so that leaders are spread over the nodes, and return after a restart
    to a better node           while the disk here is full or slow, or while this node is drained ("shedding")
    to any other voter         because this node is shutting down (`drain`), or an operator asked

Rules of this file:
- in the first two cases the other node is first asked for its `PeerHealth`. If every disk is full or slow, each
  leadership stays, because it would go round in circles and no client would get a reply;
- no leadership is shed to a replica that is about to leave its group;
- a leader in the middle of a snapshot stays unless its node is full, stuck or drained. The next one would start over,
  and sending may be what slows the disk;
- a leadership goes to the preferred replica only if the log there is not much slower than here (`log_latency`).
"""

from collections import Counter
from collections.abc import Callable
from functools import partial

from raftcache.catalog.metadata import NodeState, ShardMetadata
from raftcache.catalog.shard_change import ReplicaChange, ReplicaCountChange
from raftcache.clock import NS_PER_MS
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.model.ids import NO_REPLICA, NodeId, ReplicaId, ShardId, Term
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.log_latency import STUCK_NS, is_much_slower, may_return_to_preferred, outpaces
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.peer_health import ASSUMED_HEALTH, PeerHealthMonitor
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import VISIT_QUIESCED_EVERY_TICKS, ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard, margin_bytes
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import PEER_HEALTH, PeerHealth, TransferLeaderRequest

TO_PREFERRED_EVERY_TICKS = 5
"""Ticks between two leader transfers to preferred replicas, which are those that should lead their shards. At two a
second per node, a restarted node gets 64 leaderships back within a minute, without a thundering herd.
"""
LEAD_NS_MIN = 15_000 * NS_PER_MS
"""The minimum time that a replica leads before it hands over to the preferred replica, the one that should lead. It
exceeds a clean shutdown, so that a leadership does not return to a node that is still shutting down.
"""
UNWILLING_TICKS = 150
"""Ticks (15 s) before a node that declined a leadership is asked again. If it was shutting down or short of disk space,
that should be over by then.
"""
SHED_EVERY_TICKS = 2
"""Ticks between two attempts to move the leaderships away from a node whose disk is full or slow."""
DRAINED_EVERY_TICKS = 5 * SHED_EVERY_TICKS
"""Ticks (1 s) between two attempts to move the leaderships away from a drained node. There is no hurry, because its
leaders serve well and it may stay drained for days.
"""
OUTPACED_TICKS = 3
"""This node gives its leaderships away once another node's WAL has been far faster for this many ticks in a row. This
wait, plus the syncs that measure the latency, fits into an election timeout.
"""
NEW_SHARD_TERM_MAX = 3
"""The last Raft term in which a split's new child moves its leadership at once to the replica that should lead (the
preferred one). It allows for the first election and one more. Without a limit, a preferred replica on a slow disk would
keep giving the leadership back, and delay the split for ever.
"""
DRAINS_MAX = 3
"""The most times that a node that is shutting down hands over the leadership of one shard. If the leadership keeps
coming back, the other nodes are shutting down too, so this node keeps it.
"""


class LeaderTransfers:
    """Transfers the leaderships of this node's replicas. There is one per node, used only on the event loop.

    A shard's *preferred* replica is the one that should lead: the first that the cluster metadata lists.
    """

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        log: LogWriter,
        space_guard: SpaceGuard,
    ) -> None:
        self.prepare: Callable[[Replica, Callable[[], None]], None] = lambda _, start: start()
        """Calls its second argument once clients have dropped their copies from a leader. `CachingSubsystem` sets it."""
        self.is_sending: Callable[[Replica], bool] = lambda _: False
        """Returns whether a leader is in the middle of a snapshot. `StorageSubsystem` sets it."""
        self.draining = False
        """Whether this node is shutting down, and so transfers all its leaderships away."""
        self._env = env
        self._registry = registry
        self._ready_queue = ready_queue
        self._latency = log.latency
        self._space_guard = space_guard
        self.health_monitor = PeerHealthMonitor(env, registry, ready_queue, space_guard, log.wal)
        self._timers = env.timers
        self._disk_slow = False
        self._outpaced_ticks = 0
        self._checking_preferred = False
        """Whether an RPC is in flight that asks a preferred node if it accepts a leadership."""
        self._declined_until: dict[NodeId, int] = {}
        """The preferred nodes that declined a leadership, each with the tick at which it may be asked again."""
        self._terms_while_draining: dict[ReplicaId, set[Term]] = {}
        """For each replica, the terms in which it was the leader while this node was shutting down."""

    @property
    def accepts_leadership(self) -> bool:
        """Whether this node accepts leader transfers."""
        return not self.draining and not self._space_guard.write_refusal and not self._is_drained(self._registry.node)

    def full_nodes(self) -> set[NodeId]:
        """Returns the nodes, this one included, that last reported too little disk space or memory for writes."""
        others = {node for node, there in self.health_monitor.peers.items() if not there.accepts_writes}
        return others | {self._registry.node} if self._space_guard.write_refusal else others

    def stuck_nodes(self) -> set[NodeId]:
        """Returns the nodes, this one included, that last reported a log latency of `STUCK_NS` or more."""
        others = {node for node, there in self.health_monitor.peers.items() if there.latency.current_ns >= STUCK_NS}
        return others | {self._registry.node} if self._latency.current_ns() >= STUCK_NS else others

    def _is_drained(self, node: NodeId | None) -> bool:
        """Returns whether the cluster metadata marks `node` as drained or leaving, so that it should lead no shard."""
        listed = self._registry.metadata.nodes
        return node is not None and node in listed and listed[node].state is not NodeState.ACTIVE

    def start_timers(self) -> None:
        """Starts to poll the health of the other nodes, and to transfer leaderships by what they report."""
        self.health_monitor.start_timers()
        self._timers.every(1, self._compare_latency)
        self._timers.every(1, self._report_disk_speed)
        self._timers.every(SHED_EVERY_TICKS, self._shed_leaderships)
        self._timers.every(TO_PREFERRED_EVERY_TICKS, self._transfer_one_to_preferred)

    def transfer(self, replica: Replica, to: ReplicaId = NO_REPLICA, *, reason: str = "") -> ReplicaId:
        """Starts to transfer `replica`'s leadership to `to`, or else to the most up-to-date connected voter. Returns
        the target, or `NO_REPLICA` if there is none.

        Voters that already failed to take over in this term are chosen last, even after those on drained nodes, because
        writes wait during each attempt. A voter that is about to be removed, or still applies its log, is avoided too.

        Raises: `PreconditionFailed` if `to` cannot lead.
        """
        attempts = _attempts_in_term(replica)
        if to == NO_REPLICA:
            candidates = [
                (
                    -attempts.get(peer, 0),
                    self._stays_in_group(replica, peer),
                    not self._is_drained(self._registry.node_of(peer)),
                    not any(peer in there.replaying for there in self.health_monitor.peers.values()),
                    progress.match,
                    -peer,
                )
                for peer, progress in replica.raft.progress.items()
                if replica.raft.is_transfer_candidate(peer)
            ]
            if not candidates:
                return NO_REPLICA
            to = ReplicaId(-max(candidates)[-1])
        if to not in replica.raft.configuration.voters:
            raise PreconditionFailed(f"replica {to} is not a voter of shard {replica.shard}")
        self.prepare(replica, partial(self._start_transfer, replica, to, reason))
        return to

    def _start_transfer(self, replica: Replica, to: ReplicaId, reason: str) -> None:
        """Makes the Raft core of the leader `replica` hand over to `to`, unless that has ceased to be a voter."""
        if to not in replica.raft.configuration.voters:
            return
        replica.raft.transfer_leadership(to)
        attempts = _attempts_in_term(replica)
        attempts[to] = attempts.get(to, 0) + 1
        name = self._registry.node_name_of(to)
        self._env.observer.event("leader_transfer_started", shard=replica.shard, to=name, reason=reason)
        self._ready_queue.add(replica)

    def on_transfer_request(self, request: TransferLeaderRequest) -> ReplicaId:
        """Serves an operator's request to transfer a shard's leadership to a given node, or to any voter. The response
        names the target replica.

        Raises: `NotLeader` if this node does not lead the shard; `PreconditionFailed` if there is no suitable target.
        """
        shard, target = request.shard, request.target
        replica = self._registry.local(shard)
        if replica is None or not replica.is_leader:
            raise self._registry.not_leader_error(shard)
        to = NO_REPLICA
        if target:
            metadata = self._registry.metadata
            placed = metadata.shards[shard].on_node(target)
            if placed is None or placed.replica not in replica.raft.configuration.voters:
                raise PreconditionFailed(
                    f"node {metadata.display_name(target)} has no voter of shard {shard} to transfer the leadership to"
                )
            if self._is_drained(target):
                raise PreconditionFailed(
                    f"node {metadata.display_name(target)} is drained or leaving the cluster, so it cannot become the "
                    "leader"
                )
            to = placed.replica
            if to != replica.replica_id and not replica.raft.is_transfer_candidate(to):
                raise PreconditionFailed(
                    f"the replica of shard {shard} on node {metadata.display_name(target)} is down, lagging, "
                    "verifying its database, or waiting for a snapshot"
                )
        to = self.transfer(replica, to, reason="an operator requested it")
        if to == NO_REPLICA:
            raise PreconditionFailed(f"shard {shard} has no other live voter to transfer the leadership to")
        return to

    def drain(self) -> int:
        """Starts to transfer every leadership for a shutdown, and returns how many are left. Call it repeatedly."""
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

    # --- To the preferred replica -------------------------------------------------------------------------------------

    def maybe_transfer_new_shard(self, replica: Replica, shard: ShardMetadata) -> bool:
        """Transfers the leadership of a split's new child to its preferred replica at once, because a later transfer
        would redirect clients a second time. It tries once per term, and returns whether the transfer is in progress.
        """
        raft, preferred = replica.raft, shard.replicas[0].replica
        if raft.term <= NEW_SHARD_TERM_MAX and raft.is_transfer_candidate(preferred) and not _attempts_in_term(replica):
            self.transfer(replica, preferred, reason="the target is the preferred node")
        return raft.lead_transferee == preferred

    def _transfer_one_to_preferred(self) -> None:
        """Starts to transfer at most one leadership to its preferred replica.

        The target must be caught up, so that no client waits. Its node is asked first, because one that is shutting
        down or full would send the leadership back again and again.
        """
        if self._checking_preferred or self.draining:
            return
        registry = self._registry
        self._declined_until = {node: until for node, until in self._declined_until.items() if until > self._timers.now}
        in_turn = registry.round_robin(
            self._timers.now // TO_PREFERRED_EVERY_TICKS, VISIT_QUIESCED_EVERY_TICKS // TO_PREFERRED_EVERY_TICKS
        )
        for replica in sorted([*registry.active.values(), *in_turn], key=lambda each: each.shard):
            shard = registry.metadata.shards.get(replica.shard)
            if shard is None or not self._may_transfer_to_preferred(replica, shard):
                continue
            node, preferred = shard.replicas[0].node, shard.replicas[0].replica
            if node in self._declined_until:
                continue
            self._checking_preferred = True
            self._env.rpc.call(
                node,
                PEER_HEALTH,
                preferred,
                partial(self._on_preferred_health, shard.shard, node, preferred, registry.metadata.epoch),
            )
            return

    def _may_transfer_to_preferred(self, replica: Replica, shard: ShardMetadata) -> bool:
        if not replica.is_leader or shard.change is not None or not shard.replicas or self.is_sending(replica):
            return False
        preferred = shard.replicas[0].replica
        # After a failed attempt, wait as long again: writes stall during each one.
        since_ns = max(replica.election.role_since_ns, replica.transfer.to_preferred_at_ns)
        return (
            self._env.clock.monotonic_ns() - since_ns >= LEAD_NS_MIN
            and replica.raft.is_transfer_candidate(preferred)
            and replica.raft.progress[preferred].match >= replica.raft.commit
            and replica.raft.lead_transferee == NO_REPLICA
        )

    def _on_preferred_health(
        self, shard_id: ShardId, node: NodeId, preferred: ReplicaId, epoch: int, response: PeerHealth | RaftCacheError
    ) -> None:
        """Transfers the leadership to `preferred`, or backs off if its node declines or is slow. Nothing is transferred
        if the cluster metadata has changed since `epoch`.
        """
        self._checking_preferred = False
        registry = self._registry
        there = response if isinstance(response, PeerHealth) else ASSUMED_HEALTH
        if not there.accepts_leadership or not may_return_to_preferred(
            here=self._latency.report(), preferred=there.latency
        ):
            self._declined_until[node] = self._timers.now + UNWILLING_TICKS
            return
        shard, replica = registry.metadata.shards.get(shard_id), registry.local(shard_id)
        # Anything may have changed while the RPC was in flight.
        if shard is None or replica is None or registry.metadata.epoch != epoch or self.draining:
            return
        if self._may_transfer_to_preferred(replica, shard):
            replica.transfer.to_preferred_at_ns = self._env.clock.monotonic_ns()
            self.transfer(replica, preferred, reason="the target is the preferred node")

    # --- Away from a disk that is full or slow ------------------------------------------------------------------------

    def _compare_latency(self) -> None:
        """Marks this node's WAL as `outpaced`, a reason to give leaderships away, once a connected node's WAL has been
        far faster for `OUTPACED_TICKS` in a row.
        """
        here_ns, network = self._latency.steady_ns(), self._env.network
        outpaced = any(
            outpaces(there.latency, slow_ns=here_ns) and network.connected(node)
            for node, there in self.health_monitor.peers.items()
        )
        self._outpaced_ticks = self._outpaced_ticks + 1 if outpaced else 0
        self._latency.outpaced = self._outpaced_ticks >= OUTPACED_TICKS

    def _report_disk_speed(self) -> None:
        """Emits `disk_slow` or `disk_latency_recovered` if the log has become slow, or fast again."""
        slow = self._latency.is_slow()
        if slow is not self._disk_slow:
            self._disk_slow = slow
            self._env.observer.event(
                "disk_slow" if slow else "disk_latency_recovered", took_ms=self._latency.current_ns() // NS_PER_MS
            )

    def _shed_leaderships(self) -> None:
        """Offers all of this node's leaderships to voters on other nodes, if its disk is full or slow or it is drained.

        It asks only nodes that are fitter to lead according to their last health report. Otherwise a thousand shards
        might keep asking in vain for hours.
        """
        drained = self._timers.is_due(DRAINED_EVERY_TICKS) and self._is_drained(self._registry.node)
        if not (self._disk_slow or self._space_guard.write_refusal or drained):
            return
        others = [node for node in self._registry.metadata.nodes if node != self._registry.node]
        if not any(self._is_better_node(self.health_monitor.peers.get(node, ASSUMED_HEALTH)) for node in others):
            return
        offered: Counter[NodeId] = Counter()
        may_stay = self.accepts_leadership and self._latency.current_ns() < STUCK_NS
        for replica in self._registry.replicas.values():
            if may_stay and self.is_sending(replica):
                continue
            if replica.is_leader and replica.raft.lead_transferee == NO_REPLICA:
                # Voters that have failed to take over come last: one may need a snapshot from the disk that hangs. Rotate
                # the first choice among the others, or the node that responds first would get all leaderships.
                attempts = _attempts_in_term(replica)
                candidates = sorted(
                    self._candidates(replica), key=lambda each: (attempts.get(each[1], 0), offered[each[0]])
                )
                offered.update([node for node, _ in candidates[:1]])
                self._offer_leadership(replica, candidates)

    def _candidates(self, replica: Replica) -> list[tuple[NodeId, ReplicaId]]:
        """Returns the voters, with their nodes, that could take over from `replica` and are on healthier nodes."""
        candidates = []
        for peer in replica.raft.progress:
            node = self._registry.node_of(peer)
            if node is None or not self._is_better_node(self.health_monitor.peers.get(node, ASSUMED_HEALTH)):
                continue
            if (
                replica.raft.is_transfer_candidate(peer)
                and not self._is_drained(node)
                and self._stays_in_group(replica, peer)
                and not self._would_circle(replica, node)
            ):
                candidates.append((node, peer))
        return candidates

    def _would_circle(self, replica: Replica, node: NodeId) -> bool:
        """Returns whether a new leader on a full disk would hand over to a `node` that is about to be full too."""
        if not self._space_guard.disk_low or self._disk_slow:
            return False
        is_new = self._env.clock.monotonic_ns() - replica.election.role_since_ns < LEAD_NS_MIN
        there = self.health_monitor.peers.get(node, ASSUMED_HEALTH)
        return is_new and there.room_bytes(replica.shard) < margin_bytes(self._env)

    def _offer_leadership(self, replica: Replica, candidates: list[tuple[NodeId, ReplicaId]]) -> None:
        """Asks the candidates' nodes in turn, and transfers the leadership to the first that accepts it."""
        if candidates:
            node, peer = candidates[0]
            self._env.rpc.call(
                node, PEER_HEALTH, peer, partial(self._on_candidate_health, replica, peer, candidates[1:])
            )

    def _stays_in_group(self, replica: Replica, peer: ReplicaId) -> bool:
        """Returns whether the metadata keeps `peer` in the group. As leader, it could not be removed."""
        shard = self._registry.metadata.shards.get(replica.shard)
        if shard is None:
            return True
        change = shard.change
        if isinstance(change, ReplicaCountChange) and change.removes(peer):
            return False
        leaving = isinstance(change, ReplicaChange) and peer == change.outgoing
        return not leaving and shard.replica(peer) is not None

    def _on_candidate_health(
        self,
        replica: Replica,
        peer: ReplicaId,
        others: list[tuple[NodeId, ReplicaId]],
        response: PeerHealth | RaftCacheError,
    ) -> None:
        """Transfers the leadership to `peer` if its node is fitter to lead, or else asks the next of `others`."""
        if (
            not self._registry.is_running(replica)
            or not replica.is_leader
            or replica.raft.lead_transferee != NO_REPLICA
        ):
            return
        there = response if isinstance(response, PeerHealth) else ASSUMED_HEALTH
        if there.accepts_leadership and self._is_better_node(there) and replica.raft.is_transfer_candidate(peer):
            state = "drained" if self._is_drained(self._registry.node) else "slow"
            self.transfer(replica, peer, reason=self._space_guard.write_refusal or f"this node is {state}")
        else:
            self._offer_leadership(replica, others)

    def _is_better_node(self, there: PeerHealth) -> bool:
        faster = is_much_slower(here_ns=self._latency.current_ns(), there_ns=there.latency.current_ns)
        if self._latency.outpaced and not faster:
            faster = outpaces(there.latency, slow_ns=self._latency.steady_ns())
        return there.accepts_writes and (faster or not self.accepts_leadership)

    # --- Serving other nodes ------------------------------------------------------------------------------------------

    def on_health_request(self, replica_id: ReplicaId) -> PeerHealth:
        """Serves `PEER_HEALTH`: returns this node's health, and whether the replica would accept a leadership."""
        replica = self._registry.replicas.get(replica_id)
        able = replica is not None and not replica.stopped and replica.raft.promotable() and not replica.is_replaying
        # As a new leader, it could renew no lease until it has finished a long entry.
        able = able and replica is not None and not replica.is_in_long_entry
        space_guard = self._space_guard
        return PeerHealth(
            able and self.accepts_leadership,
            self._latency.report(),
            not space_guard.write_refusal,
            not space_guard.refuses_deletes,
            tuple(each.replica_id for each in self._registry.active.values() if each.is_replaying),
            space_guard.spare_bytes(),
            space_guard.reusable_bytes,
            space_guard.blocked_replicas(),
            space_guard.snapshot_rooms(),
        )


def _attempts_in_term(replica: Replica) -> dict[ReplicaId, int]:
    """Returns how many transfers `replica` has tried to each voter in this term. The caller may update the counts."""
    if replica.transfer.term != replica.raft.term:
        replica.transfer.term, replica.transfer.by_target = replica.raft.term, {}
    return replica.transfer.by_target
