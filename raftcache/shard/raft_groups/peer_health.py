"""Which nodes want to lead, how fast their logs are, and whether they have room.

    KIND_WILLING ──► `Standing` ──► leaderships go where they are wanted and the log is fast     (`Leaderships`)
                               └──► writes go where a majority has room for them                (`Majorities`)

With one full disk and one dead node of three there is a leader, but no majority can store what it proposes. Writes would wait
for ever, and deletes behind them. So the leader refuses writes, and those that wait already get the last room of the full disk.
Deletes go on in that room. They are refused too when it runs out, or when the full replica is too far behind to reach them.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from functools import partial

from raftcache.errors import RaftCacheError
from raftcache.ids import NodeId, ReplicaId
from raftcache.raft.quorum import VoteResult, joint_vote
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.log_latency import Delays
from raftcache.shard.raft_groups.ready_queue import Agenda
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.raft_groups.space_guard import DiskRoom
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.kinds import KIND_WILLING
from raftcache.shard.settings import MS

ASK_EVERY_TICKS = 10
"""Every second: a disk can fill within seconds, and a question takes a few bytes."""
ASK_TIMEOUT_NS = 1_000 * MS

FAST = Delays(0, 0)
_STANDING = struct.Struct("<?QQQ???")
NO_REPLICA_NAMED = bytes(8)
"""Asks about the node only."""


@dataclass(slots=True, frozen=True)
class Standing:
    """The answer to `KIND_WILLING`."""

    willing: bool = False
    """The node wants to lead, and the named replica is able to."""
    delays: Delays = FAST
    """How long its log takes."""
    has_room: bool = True
    takes_deletes: bool = True

    def encode(self) -> bytes:
        return _STANDING.pack(self.willing, *self.delays, self.has_room, self.takes_deletes)

    @staticmethod
    def decode(answer: bytes | RaftCacheError) -> Standing:
        if isinstance(answer, RaftCacheError) or len(answer) != _STANDING.size:
            return Standing()
        willing, now_ns, worst_ns, steady_ns, measured, has_room, takes_deletes = _STANDING.unpack(answer)
        return Standing(willing, Delays(now_ns, worst_ns, steady_ns, measured), has_room, takes_deletes)


UNHEARD = Standing()
"""Assumed of a node that has not answered yet."""


@dataclass(slots=True)
class Shortage:
    """Whether a leader's log moves while room is short."""

    blank: int = 0
    """The index of the last entry that was proposed to push the others through."""
    applied: int = -1
    """The applied index at the last look, if entries were waiting."""


class Majorities:
    """Whether the shards led here have a majority with room. One per node; everything runs on the loop."""

    def __init__(self, surroundings: Surroundings, places: Places, agenda: Agenda, room: DiskRoom) -> None:
        self._room = room
        self._shortages: dict[ReplicaId, Shortage] = {}
        self._network = surroundings.network
        self._clock = surroundings.clock
        self._places = places
        self._agenda = agenda
        self._ticks = 0
        self.told: dict[NodeId, Standing] = {}
        """Each node's last answer. Every node asks, so that the next leader knows it already."""

    def tick(self) -> None:
        """Decides by the last answers whether writes are taken, and asks again."""
        self._ticks += 1
        if self._ticks % ASK_EVERY_TICKS:
            return
        places = self._places
        before, self._shortages = self._shortages, {}
        for replica in places.replicas.values():
            if replica.leads:
                self._judge(replica, before.get(replica.replica_id))
            else:
                # Otherwise it would refuse writes for an old reason when it leads again.
                replica.short, replica.jammed = "", False
        deadline_ns = self._clock.monotonic_ns() + ASK_TIMEOUT_NS
        for node in sorted(places.directory.nodes):
            if node != places.node and self._network.connected(node):
                self._network.request(node, KIND_WILLING, NO_REPLICA_NAMED, partial(self._on_answer, node), deadline_ns)

    def _on_answer(self, node: NodeId, answer: bytes | RaftCacheError) -> None:
        if not isinstance(answer, RaftCacheError):
            self.told[node] = Standing.decode(answer)

    def _judge(self, replica: Replica, shortage: Shortage | None) -> None:
        full = self._needed(replica, [node for node, there in self.told.items() if not there.has_room])
        begins = bool(full) and not replica.short
        listed = self._places.directory.nodes
        where = " and ".join(listed[node].name if node in listed else f"node {node}" for node in full)
        replica.short = f"no majority of its replicas has room: disk or memory is full on {where}" if full else ""
        replica.jammed = False
        if full or self._room.refusing:
            cramped = self._needed(replica, [node for node in full if not self.told[node].takes_deletes])
            replica.jammed = self._push(replica, shortage or Shortage(), anyway=begins) or bool(cramped)

    def _push(self, replica: Replica, shortage: Shortage, *, anyway: bool) -> bool:
        """Pushes entries through that wait for room. Returns whether that was tried before, in vain."""
        raft = replica.raft
        stands, tried = raft.applied == shortage.applied, shortage.blank > raft.applied
        if anyway or (stands and not tried):
            # An entry without data takes the last room of the full disk, and all entries before it with it.
            raft.propose_blank()
            shortage.blank = raft.last_index
            self._agenda.touch(replica)
        shortage.applied = raft.applied if raft.applied < raft.last_index else -1
        self._shortages[replica.replica_id] = shortage
        return stands and tried

    def _needed(self, replica: Replica, unable: list[NodeId]) -> list[NodeId]:
        """Those of `unable` that vote in the replica's group, if it has no majority without them."""
        if not unable:
            return []
        places, configuration = self._places, replica.raft.configuration
        nodes = {peer: places.node_of(peer) for peer in (*configuration.voters, *configuration.voters_outgoing)}
        able = {
            peer: node == places.node or (node is not None and node not in unable and self._network.connected(node))
            for peer, node in nodes.items()
        }
        lost = joint_vote(configuration.voters, configuration.voters_outgoing, able) is VoteResult.LOST
        return sorted(node for node in unable if node in nodes.values()) if lost else []
