"""Quiesces idle Raft groups. Their replicas get no ticks, and one *coalesced heartbeat* between two nodes replaces the
heartbeats of all of them (`coalesced_heartbeats`).

                 quiesces when it is idle and            unquiesces at any request or Raft message, and when
    leader       its followers have all its entries      a follower disagrees, or a node falls silent or returns
    follower     a heartbeat names its term and index    the heartbeats end, or no longer name it

Rules of this file:
- a coalesced heartbeat names each group, so a live node never vouches for a leader that has stopped or restarted;
- a follower that unquiesces has counted the silence since the last heartbeat. It campaigns and votes when it would have
  without quiescing (in TiKV #16429 and #18916 that took minutes);
- a leader unquiesces after half an election timeout without a response. Raft's heartbeats and quorum check do the rest;
- a coalesced heartbeat grants no lease and confirms no read, so linearizability does not depend on this file;
- a follower may unquiesce alone, for a stale read or background work. It then takes coalesced heartbeats as Raft's;
- a node that is down keeps no group active (CockroachDB #9446);
- the catalog never quiesces.
"""

from collections.abc import Callable
from functools import partial

from raftcache.errors import RaftCacheError
from raftcache.model.ids import CATALOG_SHARD, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.coalesced_heartbeats import QuiescedFollowers, QuiescedLeaders
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.shard.rpc.messages import COALESCED_HEARTBEAT


class Quiescer:
    """Quiesces and unquiesces the replicas on this node, and exchanges the coalesced heartbeats."""

    def __init__(self, env: Env, registry: ReplicaRegistry, needs_reconciling: Callable[[ShardId], bool]) -> None:
        """`needs_reconciling` returns whether a group's members differ from the metadata. Such a group stays active."""
        settings = self._settings = env.settings
        self._clock, self._network, self._rpc = env.clock, env.network, env.rpc
        self._registry = registry
        self._needs_reconciling = needs_reconciling
        self._timeout_ns = settings.raft.election_timeout_ns
        self._silent_ticks_max = max(settings.raft.election_timeout_ticks // 2, settings.raft.heartbeat_ticks + 1)
        self._sent: dict[NodeId, QuiescedLeaders] = {}
        self._received: dict[NodeId, QuiescedFollowers] = {}
        self._metadata = registry.metadata
        self._timers = env.timers
        self._running_ns = self._clock.monotonic_ns()
        """The monotonic time of the last tick or received heartbeat. A long gap since then shows a process pause."""

    def tick(self, now_ns: int, *, log_hangs: bool) -> None:
        """Unquiesces the replicas that need ticks again, quiesces idle leaders, and sends the coalesced heartbeats. The
        engine calls it before it ticks the replicas.

        `log_hangs` says that the WAL's disk hangs. All replicas are then unquiesced.
        """
        self._unquiesce_after_pause(now_ns)
        self._unquiesce_after_silence()
        self._unquiesce_after_metadata_change()
        if log_hangs:
            # Only its tick tells a replica that it must not campaign while the disk hangs.
            _unquiesce_all(self._registry.replicas)
        beats = self._timers.is_due(self._settings.raft.heartbeat_ticks)
        # The last tick's visits may have left work at a quiesced replica.
        for replica in self._registry.to_visit(ticks_ago=1):
            if not self._is_idle(replica):
                replica.unquiesce()
            elif not replica.is_quiesced:
                replica.count_idle_tick()
                if beats and replica.is_leader and self._idle_long_enough(replica):
                    self._maybe_quiesce_leader(replica, now_ns)
        if beats:
            self._sent = {node: groups for node, groups in self._sent.items() if groups.reachable or groups.unreachable}
            for node, groups in self._sent.items():
                on_reply = partial(self._on_response, groups)
                self._rpc.call(
                    node, COALESCED_HEARTBEAT, groups.encode_heartbeat(), on_reply, now_ns + self._timeout_ns
                )

    def _is_idle(self, replica: Replica) -> bool:
        """Returns whether the replica has no work, its membership is settled, and its shard is not the catalog."""
        listed = self._registry.metadata.shards.get(replica.shard)
        if listed is None or listed.change is not None or self._needs_reconciling(replica.shard):
            return False
        return replica.shard != CATALOG_SHARD and replica.is_idle()

    def _idle_long_enough(self, replica: Replica) -> bool:
        """Returns whether the replica has been idle for `quiesce_after_ticks`. A setting of 0 means never."""
        return 0 < self._settings.raft.quiesce_after_ticks <= replica.idle_ticks

    # --- Unquiescing many replicas at once ----------------------------------------------------------------------------

    def _unquiesce_after_pause(self, now_ns: int) -> None:
        """Unquiesces all replicas if the process was paused for an election timeout. Its leaders may have been deposed
        meanwhile, and the heartbeats that it received may be stale.
        """
        if now_ns - self._running_ns > self._timeout_ns:
            _unquiesce_all(self._registry.replicas)
        self._running_ns = now_ns

    def _unquiesce_after_silence(self) -> None:
        """Counts a tick of silence for each peer node, and unquiesces the replicas whose peer is silent for too long."""
        for sent in self._sent.values():
            sent.silent_ticks += 1
            if sent.silent_ticks >= self._silent_ticks_max:
                _unquiesce_all(sent.reachable)
        for node, heard in list(self._received.items()):
            if heard.silent_ticks + 1 >= self._settings.raft.election_timeout_ticks:
                _unquiesce_all(heard.quiesced)
                del self._received[node]
            heard.silent_ticks += 1

    def _unquiesce_after_metadata_change(self) -> None:
        """Unquiesces the leaders whose shard's metadata has changed: they may have a membership change to carry out."""
        old, new = self._metadata, self._registry.metadata
        if new is not old:
            self._metadata = new
            for replica in self._registry.replicas.values():
                if replica.is_leader and new.shards.get(replica.shard) != old.shards.get(replica.shard):
                    replica.unquiesce()

    # --- Leaders ------------------------------------------------------------------------------------------------------

    def _maybe_quiesce_leader(self, replica: Replica, now_ns: int) -> None:
        """Quiesces an idle leader, if each follower either has all its entries or is on a node that is down."""
        raft, since_ns = replica.raft, now_ns - self._silent_ticks_max * self._settings.raft.tick_ns
        if not replica.is_clock_synced or not raft.may_quiesce(since_ns):
            return
        groups_by_follower: dict[ReplicaId, QuiescedLeaders] = {}
        for peer, progress in raft.progress.items():
            if peer != replica.replica_id:
                node = self._registry.node_of(peer)
                # Only Raft's own heartbeats notice when a silent replica returns on a node that stayed connected.
                if node is None or node == self._registry.node or progress.responsive != self._network.connected(node):
                    return
                groups_by_follower[peer] = self._sent.setdefault(node, QuiescedLeaders())
        for peer, groups in groups_by_follower.items():
            groups.add(peer, replica)
        raft.quiesce()
        replica.staleness.quiesce(lambda: self._running_ns)
        replica.quiesce(partial(self._unquiesce_leader, replica, groups_by_follower))
        del self._registry.active[replica.replica_id]

    def _unquiesce_leader(self, replica: Replica, groups_by_follower: dict[ReplicaId, QuiescedLeaders]) -> None:
        """Takes a leader out of the coalesced heartbeats, and resumes its ticks and its own Raft heartbeats."""
        for peer, groups in groups_by_follower.items():
            groups.remove(peer)
        replica.raft.unquiesce_leader(self._clock.monotonic_ns())
        self._activate(replica)

    def _on_response(self, groups: QuiescedLeaders, response: bytes | RaftCacheError) -> None:
        if isinstance(response, bytes):
            for leader in groups.on_response(response):
                leader.unquiesce()

    # --- Followers ----------------------------------------------------------------------------------------------------

    def on_heartbeat(self, from_node: NodeId, payload: bytes, respond: OnResponse[bytes]) -> None:
        """Serves `COALESCED_HEARTBEAT`. It counts as a Raft heartbeat for each follower that it names, and quiesces the
        idle ones. The response lists the followers that are missing here or do not match the heartbeat.

        Raises: `struct.error` if the payload is malformed.
        """
        now_ns = self._clock.monotonic_ns()
        self._unquiesce_after_pause(now_ns)
        groups = self._received.setdefault(from_node, QuiescedFollowers())
        if not groups.on_heartbeat(payload):
            respond(b"")
            return
        groups.heard_ns, groups.silent_ticks = now_ns, 0
        refusing = []
        for follower in sorted(groups.active):
            replica = self._registry.replicas.get(follower)
            term, index = groups.positions[follower]
            if replica is None or not self._agrees(replica, from_node, term, index):
                refusing.append(follower)
                continue
            replica.raft.note_leader_contact(now_ns, ticks_ago=0)
            replica.on_leader_commit(index, term, now_ns)
            if self._idle_long_enough(replica) and self._is_idle(replica):
                self._quiesce_follower(replica, groups)
        respond(groups.encode_response(refusing))

    def _agrees(self, replica: Replica, node: NodeId, term: Term, index: Index) -> bool:
        """Returns whether a follower is led from `node`, is at `term` and `index`, and needs nothing from there."""
        raft, machine = replica.raft, replica.machine
        if replica.stopped or machine is None or self._registry.node_of(raft.leader) != node:
            return False
        # After a restart, only a new entry tells it the shard's time.
        return raft.is_caught_up_at(term, index) and (replica.clock.has_leader_time or not machine.has_ttls)

    def _quiesce_follower(self, replica: Replica, groups: QuiescedFollowers) -> None:
        groups.active.remove(replica.replica_id)
        groups.quiesced[replica.replica_id] = replica
        replica.staleness.quiesce(lambda: groups.heard_ns)
        replica.quiesce(partial(self._unquiesce_follower, replica, groups))
        del self._registry.active[replica.replica_id]

    def _unquiesce_follower(self, replica: Replica, groups: QuiescedFollowers) -> None:
        """Resumes a follower's ticks. Its election timer continues from the last coalesced heartbeat."""
        del groups.quiesced[replica.replica_id]
        groups.active.add(replica.replica_id)
        replica.raft.note_leader_contact(groups.heard_ns, ticks_ago=groups.silent_ticks)
        self._activate(replica)

    def _activate(self, replica: Replica) -> None:
        """Resumes the ticks of a quiesced replica, and the tracking of its staleness."""
        replica.staleness.unquiesce(running_ns=self._running_ns, now_ns=self._clock.monotonic_ns())
        self._registry.active[replica.replica_id] = replica


def _unquiesce_all(replicas: dict[ReplicaId, Replica]) -> None:
    for replica in list(replicas.values()):
        replica.unquiesce()
