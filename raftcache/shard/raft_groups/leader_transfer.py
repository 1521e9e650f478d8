"""Where the leaderships of this node's replicas go.

    home      to the shard's preferred replica, so that leaders are spread over the nodes and return after a restart
    away      to a node with a better disk, while the disk here is full or slow; to any active node, while this one is drained
    drain     to any other voter, because this node is leaving

Rules of this file:
- the other node is asked before a leadership goes there, and answers with a `Standing`. If every disk is full or slow, each
  leadership stays: it would go round in circles, and no client would get an answer;
- no leadership goes to a replica that is to leave its group;
- a leadership goes home only if the log there is not slower than the log here (`log_latency`).
"""

import struct
from collections import Counter
from functools import partial
from typing import Any

from raftcache.catalog.metadata import DirectoryShard, NodeState
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.ids import NO_REPLICA, NodeId, ReplicaId, ShardId, Term
from raftcache.shard.env import OnReply, Surroundings
from raftcache.shard.raft_groups.log_latency import STUCK_NS, goes_home, leaves, outpaces
from raftcache.shard.raft_groups.log_writer import NodeLog
from raftcache.shard.raft_groups.peer_health import UNHEARD, Majorities, Standing
from raftcache.shard.raft_groups.ready_queue import Agenda
from raftcache.shard.raft_groups.registry import TEND_EVERY_TICKS, Places
from raftcache.shard.raft_groups.space_guard import DiskRoom
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.kinds import KIND_WILLING
from raftcache.shard.settings import MS

ASK_TIMEOUT_NS = 2_000 * MS
HOME_EVERY_TICKS = 5
"""At most two hand-overs a second and node: 64 leaders go home within a minute of a restart, without a thundering herd."""
TENURE_NS = 15_000 * MS
"""A leader keeps a leadership for this long before it goes home: longer than a clean shutdown takes, or it would return to a node
that is leaving."""
UNWILLING_TICKS = 150
"""A node that did not want to lead is asked again after 15 s. By then it has left, or has room again."""
HAND_OFF_EVERY_TICKS = 2
"""Between two rounds of asking who takes the leaderships that leave a bad disk."""
DRAINED_EVERY_TICKS = 5 * HAND_OFF_EVERY_TICKS
"""A node may stay drained for days, and its leaders serve well: it looks for them once a second."""
OUTPACED_TICKS = 3
"""For so long a log is outpaced before its leaderships leave. With the syncs that show it, this fits into an election timeout."""
DRAINS_MAX = 3
"""A leadership that has come back this often comes from nodes that are leaving as well. It stays until this node ends."""

_REPLICA = struct.Struct("<Q")


class Leaderships:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self, surroundings: Surroundings, places: Places, agenda: Agenda, log: NodeLog, room: DiskRoom
    ) -> None:
        self.draining = False
        """This node is leaving."""
        self._surroundings = surroundings
        self._places = places
        self._agenda = agenda
        self._delay = log.delay
        self._room = room
        self._majorities = Majorities(surroundings, places, agenda, room)
        self._ticks = 0
        self._disk_slow = False
        self._outpaced_ticks = 0
        self._asking_home = False
        """A node is being asked whether a leadership may go home to it."""
        self._unwilling: dict[NodeId, int] = {}
        """Nodes that did not want to lead, and the tick at which they are asked again."""
        self._drained: dict[ReplicaId, set[Term]] = {}
        """By replica: the terms in which it led while the node was leaving."""

    @property
    def welcome(self) -> bool:
        """Whether leaderships may come here. Not while the node is leaving, is drained or refuses writes."""
        return not self.draining and not self._room.refusing and not self._drained_node(self._places.node)

    def full_nodes(self) -> set[NodeId]:
        """The nodes that refuse writes, as they said last."""
        others = {node for node, there in self._majorities.told.items() if not there.has_room}
        return others | {self._places.node} if self._room.refusing else others

    def stuck_nodes(self) -> set[NodeId]:
        """The nodes whose disks are stuck, as they said last."""
        others = {node for node, there in self._majorities.told.items() if there.delays.now_ns >= STUCK_NS}
        return others | {self._places.node} if self._delay.now_ns() >= STUCK_NS else others

    def _drained_node(self, node: NodeId | None) -> bool:
        listed = self._places.directory.nodes
        return node is not None and node in listed and listed[node].state is not NodeState.ACTIVE

    def tick(self) -> None:
        """Asks how the other nodes stand, and moves leaderships by what they say."""
        self._ticks += 1
        self._majorities.tick()
        self._compare_pace()
        self._leave_bad_disk()
        if self._ticks % HOME_EVERY_TICKS == 0 and not self.draining:
            self._send_home()

    def transfer(self, replica: Replica, to: ReplicaId = NO_REPLICA, *, reason: str = "") -> ReplicaId:
        """Hands leadership to `to`, or to the most up-to-date connected voter. Returns whom; 0 = there is nobody.

        Voters that failed to take over come last, even after drained ones: writes wait for each attempt.

        Raises: `PreconditionFailed` where `to` cannot lead.
        """
        if replica.hand_overs[0] != replica.raft.term:
            replica.hand_overs = (replica.raft.term, {})
        attempts = replica.hand_overs[1]
        if to == NO_REPLICA:
            candidates = [
                (-attempts.get(peer, 0), not self._drained_node(self._places.node_of(peer)), progress.match, -peer)
                for peer, progress in replica.raft.progress.items()
                if replica.raft.may_take_over(peer)
            ]
            if not candidates:
                return NO_REPLICA
            to = ReplicaId(-max(candidates)[3])
        replica.raft.transfer_leadership(to)
        attempts[to] = attempts.get(to, 0) + 1
        name = self._places.node_name_of(to)
        self._surroundings.observer.event("leader_handing_over", shard=replica.shard, to=name, reason=reason)
        self._agenda.touch(replica)
        return to

    def on_transfer_asked(self, document: dict[str, Any]) -> dict[str, Any]:
        """Hands a leadership over for an operator; see `KIND_TRANSFER`. Raises: `RaftCacheError`."""
        shard, target = ShardId(int(document["shard"])), NodeId(int(document["target"]))
        replica = self._places.local(shard)
        if replica is None or not replica.leads:
            raise self._places.not_leader(shard)
        to = NO_REPLICA
        if target:
            directory = self._places.directory
            placed = directory.shards[shard].on_node(target)
            if placed is None or placed.replica not in replica.raft.configuration.voters:
                raise PreconditionFailed(
                    f"node {directory.name_of(target)} has no voter of shard {shard} to hand over to"
                )
            if self._drained_node(target):
                raise PreconditionFailed(f"node {directory.name_of(target)} is drained or leaving, and leads nothing")
            to = placed.replica
            if to != replica.replica_id and not replica.raft.may_take_over(to):
                raise PreconditionFailed(
                    f"the replica of shard {shard} on node {directory.name_of(target)} is down or waits for a snapshot"
                )
        to = self.transfer(replica, to, reason="an operator asked")
        if to == NO_REPLICA:
            raise PreconditionFailed(f"shard {shard} has no other live voter to hand over to")
        return {"to": to}

    def drain(self) -> int:
        """Starts to hand every leadership over; returns how many are still here. Called again until 0 or out of patience."""
        self.draining = True
        left = 0
        for replica in self._places.replicas.values():
            if replica.leads and len(replica.raft.configuration.voters) > 1:
                terms = self._drained.setdefault(replica.replica_id, set())
                terms.add(replica.raft.term)
                if len(terms) > DRAINS_MAX:
                    continue
                left += 1
                if replica.raft.lead_transferee == NO_REPLICA:
                    self.transfer(replica, reason="this node is stopping")
        return left

    # --- Home -----------------------------------------------------------------------------------------------------------

    def _send_home(self) -> None:
        """Hands one leadership to the shard's *preferred* replica, the first that the directory lists.

        The directory spreads those over the nodes, so leaders spread too, and go home after a restart. One at a time, and
        only to a voter that answers and is level, so that nobody waits, on a node that wants it: one that hands its
        leaderships off (it is leaving, its disk is full) would send it back, over and over.
        """
        if self._asking_home:
            return
        places = self._places
        self._unwilling = {node: until for node, until in self._unwilling.items() if until > self._ticks}
        in_turn = places.in_turn(self._ticks // HOME_EVERY_TICKS, TEND_EVERY_TICKS // HOME_EVERY_TICKS)
        for replica in sorted([*places.awake.values(), *in_turn], key=lambda each: each.shard):
            shard = places.directory.shards.get(replica.shard)
            if shard is None or not self._may_go_home(replica, shard):
                continue
            node, preferred = shard.replicas[0].node, shard.replicas[0].replica
            if node in self._unwilling:
                continue
            self._asking_home = True
            self._ask(node, preferred, partial(self._on_home, shard.shard, node, preferred, places.directory.epoch))
            return

    def _may_go_home(self, replica: Replica, shard: DirectoryShard) -> bool:
        if not replica.leads or shard.change is not None or not shard.replicas:
            return False
        preferred = shard.replicas[0].replica
        return (
            # Where the last attempt was in vain, the next has time: writes wait for each.
            self._surroundings.clock.monotonic_ns() - max(replica.led_since_ns, replica.sent_home_ns) >= TENURE_NS
            and replica.raft.may_take_over(preferred)
            and replica.raft.progress[preferred].match >= replica.raft.commit
            and replica.raft.lead_transferee == NO_REPLICA
        )

    def _on_home(
        self, shard_id: ShardId, node: NodeId, preferred: ReplicaId, epoch: int, answer: bytes | RaftCacheError
    ) -> None:
        self._asking_home = False
        places, there = self._places, Standing.decode(answer)
        if not there.willing or not goes_home(here=self._delay.told(), home=there.delays):
            self._unwilling[node] = self._ticks + UNWILLING_TICKS
            return
        shard, replica = places.directory.shards.get(shard_id), places.local(shard_id)
        # Time has passed; everything is looked at again.
        if shard is None or replica is None or places.directory.epoch != epoch or self.draining:
            return
        if self._may_go_home(replica, shard):
            replica.sent_home_ns = self._surroundings.clock.monotonic_ns()
            self.transfer(replica, preferred, reason="that is the preferred node")

    # --- Away from a disk that is full or slow ----------------------------------------------------------------------------

    def _compare_pace(self) -> None:
        here_ns, network = self._delay.steady_ns(), self._surroundings.network
        outpaced = any(
            outpaces(there.delays, slow_ns=here_ns) and network.connected(node)
            for node, there in self._majorities.told.items()
        )
        self._outpaced_ticks = self._outpaced_ticks + 1 if outpaced else 0
        self._delay.outpaced = self._outpaced_ticks >= OUTPACED_TICKS

    def _leave_bad_disk(self) -> None:
        """While the disk here is full or slow, every leadership goes to a voter on a better one.

        Nodes that were no better off a second ago are not asked: that may last for hours, and there may be a thousand shards.
        """
        slow = self._delay.slow()
        if slow is not self._disk_slow:
            self._disk_slow = slow
            self._surroundings.observer.event("disk_slow" if slow else "disk_fast", took_ms=self._delay.now_ns() // MS)
        drained = self._ticks % DRAINED_EVERY_TICKS == 0 and self._drained_node(self._places.node)
        if not (slow or self._room.refusing or drained) or self._ticks % HAND_OFF_EVERY_TICKS:
            return
        others = [node for node in self._places.directory.nodes if node != self._places.node]
        if not any(self._better_off(self._majorities.told.get(node, UNHEARD)) for node in others):
            return
        offered: Counter[NodeId] = Counter()
        for replica in self._places.replicas.values():
            if replica.leads and replica.raft.lead_transferee == NO_REPLICA:
                # In turns, or the neighbour that answers first would get all of them.
                takers = sorted(self._takers(replica), key=lambda taker: offered[taker[0]])
                offered.update([node for node, _ in takers[:1]])
                self._offer(replica, takers)

    def _takers(self, replica: Replica) -> list[tuple[NodeId, ReplicaId]]:
        """The voters that could lead, on nodes that were better off when they said last."""
        takers = []
        for peer in replica.raft.progress:
            node = self._places.node_of(peer)
            if node is None or not self._better_off(self._majorities.told.get(node, UNHEARD)):
                continue
            if replica.raft.may_take_over(peer) and not self._drained_node(node) and self._stays(replica, peer):
                takers.append((node, peer))
        return takers

    def _offer(self, replica: Replica, takers: list[tuple[NodeId, ReplicaId]]) -> None:
        """Asks one after the other. The first who wants the leadership gets it."""
        if takers:
            node, peer = takers[0]
            self._ask(node, peer, partial(self._on_taker, replica, peer, takers[1:]))

    def _stays(self, replica: Replica, peer: ReplicaId) -> bool:
        """Whether the directory wants `peer` in the group. One that is to go hands leadership back, so it would never go."""
        shard = self._places.directory.shards.get(replica.shard)
        if shard is None:
            return True
        leaving = isinstance(shard.change, ReplicaChange) and peer == shard.change.outgoing
        return not leaving and shard.replica(peer) is not None

    def _on_taker(
        self, replica: Replica, peer: ReplicaId, others: list[tuple[NodeId, ReplicaId]], answer: bytes | RaftCacheError
    ) -> None:
        here = self._places.replicas.get(replica.replica_id) is replica
        if not here or not replica.leads or replica.raft.lead_transferee != NO_REPLICA:
            return
        there = Standing.decode(answer)
        if there.willing and self._better_off(there) and replica.raft.may_take_over(peer):
            state = "drained" if self._drained_node(self._places.node) else "slow"
            self.transfer(replica, peer, reason=self._room.refusing or f"this node is {state}")
        else:
            self._offer(replica, others)

    def _better_off(self, there: Standing) -> bool:
        """Whether leaderships are better off on a node that stands so than on this one."""
        faster = leaves(here_ns=self._delay.now_ns(), there_ns=there.delays.now_ns)
        if self._delay.outpaced and not faster:
            faster = outpaces(there.delays, slow_ns=self._delay.steady_ns())
        return there.has_room and (faster or not self.welcome)

    # --- What other nodes ask ---------------------------------------------------------------------------------------------

    def _ask(self, node: NodeId, replica_id: ReplicaId, on_reply: OnReply) -> None:
        """Asks `node` how it stands, and whether that replica of it can lead."""
        deadline_ns = self._surroundings.clock.monotonic_ns() + ASK_TIMEOUT_NS
        self._surroundings.network.request(node, KIND_WILLING, _REPLICA.pack(replica_id), on_reply, deadline_ns)

    def on_standing_asked(self, payload: bytes) -> bytes:
        """See `KIND_WILLING`. Raises: `struct.error`."""
        replica = self._places.replicas.get(ReplicaId(_REPLICA.unpack_from(payload)[0]))
        able = replica is not None and not replica.stopped and replica.raft.promotable() and not replica.replaying
        room = self._room
        standing = Standing(able and self.welcome, self._delay.told(), not room.refusing, not room.refusing_deletes)
        return standing.encode()
