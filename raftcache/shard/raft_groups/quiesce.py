"""Idle groups sleep: their replicas get no ticks, and one pulse between two nodes stands for all their heartbeats (`coalesced_heartbeats`).

                 falls asleep                                  wakes at any request or Raft message, and when
    leader       idle, and its followers have everything       a follower refuses a pulse; a node falls silent, or returns
    follower     idle, and a pulse names its term and index    the pulses end, or no longer name it

Rules of this file:
- a pulse names each group, so a node that lives never vouches for a leader that has stopped or was restarted;
- a follower that wakes has counted the silence since the last pulse. It campaigns and votes when it would have without sleep
  (TiKV #16429 and #18916 took minutes);
- a leader wakes after half an election timeout without an answer. Heartbeats and the quorum check decide the rest;
- a pulse grants no lease and confirms no read. Linearizability does not depend on this file;
- a follower wakes alone, for a stale read or a chore, and takes pulses as heartbeats meanwhile;
- a node that is down keeps no group awake (CockroachDB #9446);
- the catalog never sleeps.
"""

from functools import partial

from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD, Index, NodeId, ReplicaId, Term
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.coalesced_heartbeats import HeardRoll, SentRoll
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.reconcile.reconciler import Reconciler
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.answers import Respond
from raftcache.shard.rpc.kinds import KIND_PULSE


class Sleep:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, surroundings: Surroundings, places: Places, reconciler: Reconciler) -> None:
        settings = self._settings = surroundings.settings
        self._clock, self._network = surroundings.clock, surroundings.network
        self._places = places
        self._reconciler = reconciler
        self._timeout_ns = settings.election_timeout_ticks * settings.tick_ns
        self._patience_ticks = max(settings.election_timeout_ticks // 2, settings.heartbeat_ticks + 1)
        self._sent: dict[NodeId, SentRoll] = {}
        self._heard: dict[NodeId, HeardRoll] = {}
        self._directory = places.directory
        self._ticks = 0
        self._running_ns = self._clock.monotonic_ns()
        """When the process was last seen running."""

    def tick(self, now_ns: int, *, log_hangs: bool) -> None:
        """Wakes replicas, puts leaders to sleep, and sends pulses. Called before the replicas get their tick."""
        self._ticks += 1
        self._notice_pause(now_ns)
        self._notice_silence()
        self._notice_directory()
        if log_hangs:
            # A replica learns by its tick that it must not campaign.
            _wake(self._places.replicas)
        beats = self._ticks % self._settings.heartbeat_ticks == 0
        for replica in self._places.tended():
            if not self._is_idle(replica):
                replica.wake()
            elif not replica.asleep:
                replica.idle_ticks += 1
                if beats and replica.leads and self._is_tired(replica):
                    self._maybe_lull_leader(replica, now_ns)
        if beats:
            self._sent = {node: roll for node, roll in self._sent.items() if roll.answering or roll.missing}
            for node, roll in self._sent.items():
                on_reply = partial(self._on_answer, roll)
                self._network.request(node, KIND_PULSE, roll.pulse(), on_reply, now_ns + self._timeout_ns)

    def _is_idle(self, replica: Replica) -> bool:
        """Whether nothing needs its ticks."""
        listed = self._places.directory.shards.get(replica.shard)
        if listed is None or listed.change is not None or replica.shard in self._reconciler.disagreements:
            return False
        return replica.shard != CATALOG_SHARD and replica.is_idle()

    def _is_tired(self, replica: Replica) -> bool:
        return 0 < self._settings.sleep_after_ticks <= replica.idle_ticks

    # --- What wakes many at once --------------------------------------------------------------------------------------

    def _notice_pause(self, now_ns: int) -> None:
        """After a pause of the process, leaders may be deposed and pulses old; see `freshness`."""
        if now_ns - self._running_ns > self._timeout_ns:
            _wake(self._places.replicas)
        self._running_ns = now_ns

    def _notice_silence(self) -> None:
        for sent in self._sent.values():
            sent.silent_ticks += 1
            if sent.silent_ticks >= self._patience_ticks:
                _wake(sent.answering)
        for node, heard in list(self._heard.items()):
            if heard.silent_ticks + 1 >= self._settings.election_timeout_ticks:
                _wake(heard.asleep)
                del self._heard[node]
            heard.silent_ticks += 1

    def _notice_directory(self) -> None:
        old, new = self._directory, self._places.directory
        if new is not old:
            self._directory = new
            for replica in self._places.replicas.values():
                if replica.leads and new.shards.get(replica.shard) != old.shards.get(replica.shard):
                    replica.wake()

    # --- Leaders ------------------------------------------------------------------------------------------------------

    def _maybe_lull_leader(self, replica: Replica, now_ns: int) -> None:
        raft, since_ns = replica.raft, now_ns - self._patience_ticks * self._settings.tick_ns
        if not replica.knows_time or not raft.may_sleep(since_ns):
            return
        rolls: dict[ReplicaId, SentRoll] = {}
        for peer, progress in raft.progress.items():
            if peer != replica.replica_id:
                node = self._places.node_of(peer)
                # Only heartbeats notice when a silent replica returns on a node that was there all the time.
                if node is None or node == self._places.node or progress.answers != self._network.connected(node):
                    return
                rolls[peer] = self._sent.setdefault(node, SentRoll())
        for peer, roll in rolls.items():
            roll.add(peer, replica)
        raft.sleep()
        replica.freshness.sleep(lambda: self._running_ns)
        replica.on_wake = partial(self._wake_leader, replica, rolls)
        del self._places.awake[replica.replica_id]

    def _wake_leader(self, replica: Replica, rolls: dict[ReplicaId, SentRoll]) -> None:
        for peer, roll in rolls.items():
            roll.remove(peer)
        replica.raft.wake_leader(self._clock.monotonic_ns())
        self._resume(replica)

    def _on_answer(self, roll: SentRoll, answer: bytes | RaftCacheError) -> None:
        if isinstance(answer, bytes):
            for leader in roll.on_answer(answer):
                leader.wake()

    # --- Followers ----------------------------------------------------------------------------------------------------

    def on_pulse(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """Answers `KIND_PULSE`. Raises: `struct.error`."""
        now_ns = self._clock.monotonic_ns()
        self._notice_pause(now_ns)
        roll = self._heard.setdefault(from_node, HeardRoll())
        if not roll.take(payload):
            respond(b"")
            return
        roll.heard_ns, roll.silent_ticks = now_ns, 0
        refusing = []
        for follower in sorted(roll.awake):
            replica = self._places.replicas.get(follower)
            term, index = roll.lines[follower]
            if replica is None or not self._agrees(replica, from_node, term, index):
                refusing.append(follower)
                continue
            replica.raft.heard_leader(now_ns, ticks_ago=0)
            replica.heard(index, term, now_ns)
            if self._is_tired(replica) and self._is_idle(replica):
                self._lull_follower(replica, roll)
        respond(roll.answer(refusing))

    def _agrees(self, replica: Replica, node: NodeId, term: Term, index: Index) -> bool:
        """Whether it follows the leader on `node`, and needs nothing from it."""
        raft, machine = replica.raft, replica.machine
        if replica.stopped or machine is None or self._places.node_of(raft.leader) != node:
            return False
        # After a restart only an entry tells it the shard's time.
        return raft.is_level_at(term, index) and (replica.time.witnessed or not machine.expiring)

    def _lull_follower(self, replica: Replica, roll: HeardRoll) -> None:
        roll.awake.remove(replica.replica_id)
        roll.asleep[replica.replica_id] = replica
        replica.freshness.sleep(lambda: roll.heard_ns)
        replica.on_wake = partial(self._wake_follower, replica, roll)
        del self._places.awake[replica.replica_id]

    def _wake_follower(self, replica: Replica, roll: HeardRoll) -> None:
        del roll.asleep[replica.replica_id]
        roll.awake.add(replica.replica_id)
        replica.raft.heard_leader(roll.heard_ns, ticks_ago=roll.silent_ticks)
        self._resume(replica)

    def _resume(self, replica: Replica) -> None:
        replica.freshness.resume(running_ns=self._running_ns, now_ns=self._clock.monotonic_ns())
        self._places.awake[replica.replica_id] = replica


def _wake(replicas: dict[ReplicaId, Replica]) -> None:
    for replica in list(replicas.values()):
        replica.wake()
