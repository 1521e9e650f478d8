"""The coalesced heartbeat: one message from node to node that replaces the heartbeats of all quiesced groups between
the two.

    list        (follower, term, last index) for each quiesced group that the sender leads
    heartbeat   the digest of the list, followed by the list until the receiver has confirmed that digest
    response    the digest, followed by the followers whose state differs; empty if the digest is unknown

A heartbeat refers to earlier ones only by their content. So one that is lost, late or repeated has the same effect as
such a Raft heartbeat.
"""

import struct
from typing import Final

from xxhash import xxh3_128_digest

from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.shard.replica.replica import Replica

DIGEST_BYTES: Final = 16
_GROUP: Final = struct.Struct("<QQQ")
_REPLICA: Final = struct.Struct("<Q")


class QuiescedLeaders:
    """The quiesced leaders on this node that have a follower on one other node. It builds the heartbeat to that node."""

    def __init__(self) -> None:
        self.reachable: dict[ReplicaId, Replica] = {}
        """The leaders that the heartbeat names, by their follower's id. That follower was up when they quiesced."""
        self.unreachable: dict[ReplicaId, Replica] = {}
        """The leaders that quiesced while the other node was down, by their follower's id. The heartbeat does not name
        them, and the node's first response unquiesces them.
        """
        self.silent_ticks = 0
        """Ticks since the other node last confirmed a heartbeat."""
        self._encoded: dict[ReplicaId, bytes] = {}
        self._digest = self._confirmed = b""

    def add(self, follower: ReplicaId, leader: Replica) -> None:
        """Adds a quiescing leader to the heartbeat, or to `unreachable` if its `follower` is down."""
        if not leader.raft.progress[follower].responsive:
            self.unreachable[follower] = leader
            return
        if not self.reachable:
            self.silent_ticks = 0
        self.reachable[follower] = leader
        self._encoded[follower] = _GROUP.pack(follower, leader.raft.term, leader.raft.last_index)
        self._digest = b""

    def remove(self, follower: ReplicaId) -> None:
        """Removes the leader of `follower`, because it is becoming active again."""
        if self.unreachable.pop(follower, None) is None:
            del self.reachable[follower], self._encoded[follower]
            self._digest = b""

    def encode_heartbeat(self) -> bytes:
        """Returns the next heartbeat: a digest of the list of quiesced groups, followed by the list itself until the
        other node has confirmed that digest.
        """
        if self._digest and self._digest == self._confirmed:
            return self._digest
        lines = b"".join(self._encoded.values())
        self._digest = xxh3_128_digest(lines)
        return self._digest + lines

    def on_response(self, response: bytes) -> list[Replica]:
        """Records the response to a heartbeat, and returns the leaders to unquiesce. These are the leaders whose
        follower rejected the heartbeat, and all in `unreachable`, because the other node is evidently up again.
        """
        if len(response) < DIGEST_BYTES or len(response) % _REPLICA.size:
            self._confirmed = b""
            return []
        self._confirmed, self.silent_ticks = response[:DIGEST_BYTES], 0
        refusing = [each for (each,) in _REPLICA.iter_unpack(response[DIGEST_BYTES:]) if each in self.reachable]
        return [*self.unreachable.values(), *[self.reachable[follower] for follower in refusing]]


class QuiescedFollowers:
    """The followers on this node that the last coalesced heartbeat from one other node has listed."""

    def __init__(self) -> None:
        self.positions: dict[ReplicaId, tuple[Term, Index]] = {}
        """The term and last index that the heartbeat gives for each follower's leader."""
        self.quiesced: dict[ReplicaId, Replica] = {}
        """Those of the listed followers that have quiesced, like their leaders."""
        self.active: set[ReplicaId] = set()
        """The listed followers that are not quiesced. A heartbeat costs time only for these."""
        self.heard_ns = self.silent_ticks = 0
        self._digest = b""

    def on_heartbeat(self, heartbeat: bytes) -> bool:
        """Reads a heartbeat, and wakes the followers that it no longer lists with the same term and index. A heartbeat
        may carry only a digest in place of its list. Returns False if this node does not know that digest.

        Raises: `struct.error` if the heartbeat is malformed.
        """
        digest, encoded = heartbeat[:DIGEST_BYTES], heartbeat[DIGEST_BYTES:]
        if digest == self._digest:
            return True
        if digest != xxh3_128_digest(encoded):
            return False
        lines = {follower: (term, index) for follower, term, index in _GROUP.iter_unpack(encoded)}
        for follower in [each for each in self.quiesced if lines.get(each) != self.positions[each]]:
            self.quiesced[follower].unquiesce()
        self._digest, self.positions, self.active = digest, lines, lines.keys() - self.quiesced.keys()
        return True

    def encode_response(self, refusing: list[ReplicaId]) -> bytes:
        """Returns the response to the last heartbeat. `refusing` are the followers that disagree with the heartbeat."""
        return self._digest + b"".join([_REPLICA.pack(follower) for follower in refusing])
