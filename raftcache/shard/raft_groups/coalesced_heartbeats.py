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
_LINE: Final = struct.Struct("<QQQ")
_REPLICA: Final = struct.Struct("<Q")


class SentRoll:
    """The leaders that sleep here and have a follower on one other node, by that follower."""

    def __init__(self) -> None:
        self.answering: dict[ReplicaId, Replica] = {}
        self.missing: dict[ReplicaId, Replica] = {}
        """Those that fell asleep while the node was down. They are not sent: its first answer wakes them."""
        self.silent_ticks = 0
        self._lines: dict[ReplicaId, bytes] = {}
        self._digest = self._confirmed = b""

    def add(self, follower: ReplicaId, leader: Replica) -> None:
        """The leader falls asleep."""
        if not leader.raft.progress[follower].answers:
            self.missing[follower] = leader
            return
        if not self.answering:
            self.silent_ticks = 0
        self.answering[follower] = leader
        self._lines[follower] = _LINE.pack(follower, leader.raft.term, leader.raft.last_index)
        self._digest = b""

    def remove(self, follower: ReplicaId) -> None:
        """Its leader wakes."""
        if self.missing.pop(follower, None) is None:
            del self.answering[follower], self._lines[follower]
            self._digest = b""

    def pulse(self) -> bytes:
        """The next pulse."""
        if self._digest and self._digest == self._confirmed:
            return self._digest
        lines = b"".join(self._lines.values())
        self._digest = xxh3_128_digest(lines)
        return self._digest + lines

    def on_answer(self, answer: bytes) -> list[Replica]:
        """Returns the leaders that must wake."""
        if len(answer) < DIGEST_BYTES or len(answer) % _REPLICA.size:
            self._confirmed = b""
            return []
        self._confirmed, self.silent_ticks = answer[:DIGEST_BYTES], 0
        refusing = [each for (each,) in _REPLICA.iter_unpack(answer[DIGEST_BYTES:]) if each in self.answering]
        return [*self.missing.values(), *[self.answering[follower] for follower in refusing]]


class HeardRoll:
    """The followers here whose leaders sleep on one other node."""

    def __init__(self) -> None:
        self.lines: dict[ReplicaId, tuple[Term, Index]] = {}
        self.asleep: dict[ReplicaId, Replica] = {}
        self.awake: set[ReplicaId] = set()
        """The rest of `lines`. A pulse costs time only for these."""
        self.heard_ns = self.silent_ticks = 0
        self._digest = b""

    def take(self, pulse: bytes) -> bool:
        """Wakes the followers that the pulse no longer speaks for. Returns whether its roll is known. Raises: `struct.error`."""
        digest, encoded = pulse[:DIGEST_BYTES], pulse[DIGEST_BYTES:]
        if digest == self._digest:
            return True
        if digest != xxh3_128_digest(encoded):
            return False
        lines = {follower: (term, index) for follower, term, index in _LINE.iter_unpack(encoded)}
        for follower in [each for each in self.asleep if lines.get(each) != self.lines[each]]:
            self.asleep[follower].wake()
        self._digest, self.lines, self.awake = digest, lines, lines.keys() - self.asleep.keys()
        return True

    def answer(self, refusing: list[ReplicaId]) -> bytes:
        """To the pulse that was taken last."""
        return self._digest + b"".join([_REPLICA.pack(follower) for follower in refusing])
