"""A pulse: one message from node to node that stands for the heartbeats of all groups that sleep between the two.

    pulse     digest of the roll | the roll, until the receiver has confirmed it
    roll      (follower, term, last index) for each group that the sender leads, and that sleeps
    answer    the digest | the followers of the roll that are not as it says           nothing: the digest is unknown

A pulse refers to no earlier one but by content. So one that is lost, late or repeated does what such a heartbeat does.
"""

import struct
from typing import Final

from xxhash import xxh3_128_digest

from raftcache.ids import Index, ReplicaId, Term
from raftcache.shard.replica.replica import Replica

DIGEST_BYTES: Final = 16
_GROUP: Final = struct.Struct("<QQQ")
_REPLICA: Final = struct.Struct("<Q")


class QuiescedLeaders:
    """The leaders that sleep here and have a follower on one other node, by that follower."""

    def __init__(self) -> None:
        self.reachable: dict[ReplicaId, Replica] = {}
        self.unreachable: dict[ReplicaId, Replica] = {}
        """Those that fell asleep while the node was down. They are not sent: its first answer wakes them."""
        self.silent_ticks = 0
        self._encoded: dict[ReplicaId, bytes] = {}
        self._digest = self._confirmed = b""

    def add(self, follower: ReplicaId, leader: Replica) -> None:
        """The leader falls asleep."""
        if not leader.raft.progress[follower].responsive:
            self.unreachable[follower] = leader
            return
        if not self.reachable:
            self.silent_ticks = 0
        self.reachable[follower] = leader
        self._encoded[follower] = _GROUP.pack(follower, leader.raft.term, leader.raft.last_index)
        self._digest = b""

    def remove(self, follower: ReplicaId) -> None:
        """Its leader wakes."""
        if self.unreachable.pop(follower, None) is None:
            del self.reachable[follower], self._encoded[follower]
            self._digest = b""

    def encode_heartbeat(self) -> bytes:
        """The next pulse."""
        if self._digest and self._digest == self._confirmed:
            return self._digest
        lines = b"".join(self._encoded.values())
        self._digest = xxh3_128_digest(lines)
        return self._digest + lines

    def on_response(self, response: bytes) -> list[Replica]:
        """Returns the leaders that must wake."""
        if len(response) < DIGEST_BYTES or len(response) % _REPLICA.size:
            self._confirmed = b""
            return []
        self._confirmed, self.silent_ticks = response[:DIGEST_BYTES], 0
        refusing = [each for (each,) in _REPLICA.iter_unpack(response[DIGEST_BYTES:]) if each in self.reachable]
        return [*self.unreachable.values(), *[self.reachable[follower] for follower in refusing]]


class QuiescedFollowers:
    """The followers here whose leaders sleep on one other node."""

    def __init__(self) -> None:
        self.positions: dict[ReplicaId, tuple[Term, Index]] = {}
        self.quiesced: dict[ReplicaId, Replica] = {}
        self.active: set[ReplicaId] = set()
        """The rest of `positions`. A pulse costs time only for these."""
        self.heard_ns = self.silent_ticks = 0
        self._digest = b""

    def on_heartbeat(self, heartbeat: bytes) -> bool:
        """Wakes the followers that the pulse no longer speaks for. Returns whether its roll is known. Raises: `struct.error`."""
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
        """To the pulse that was taken last."""
        return self._digest + b"".join([_REPLICA.pack(follower) for follower in refusing])
