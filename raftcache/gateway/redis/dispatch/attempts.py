"""Tracks the requests that the Redis ports have in flight to shard leaders (attempts), and gives up those that will get
no answer.

An attempt that only waits at a living leader is left alone, however long it waits: a second copy would make the leader's queue
longer. An attempt is given up, and may then be sent again, in two cases:

- another node leads its shard now;
- its leader is silent: that node has answered none of this node's attempts for `SILENCE_TIMEOUT_NS`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import Unavailable
from raftcache.ids import NodeId, ShardId
from raftcache.shard.request import Request

if TYPE_CHECKING:
    from raftcache.gateway.redis.server import RedisServer

CHECK_INTERVAL_NS: Final = 100 * NS_PER_MS
"""The time between two checks of the attempts: one Raft tick."""
SILENCE_TIMEOUT_NS: Final = 1_000 * NS_PER_MS
"""How long a leader may answer nothing before attempts are given up: about an election timeout. It is counted in
checks, so a pause of this node itself does not count as silence."""


class Attempt:
    """One unanswered request to a shard's leader. It carries either one operation or a job (commands that the leader
    runs atomically).
    """

    def __init__(self, owner: object, shard: ShardId, leader: NodeId | None, silence_ns: int) -> None:
        self.owner = owner
        """The courier's object to which the answer belongs."""
        self.shard = shard
        self.leader = leader
        """The node that led the shard when the attempt left; None while no leader is known."""
        self.silence_timeout_ns = silence_ns
        """How long the leader may be silent."""
        self.silent_ns = 0
        """How long the leader has been silent."""
        self.request: Request | None = None
        """The request that was submitted to this node. It is None for a job, which goes through the relay instead."""


class AttemptTracker:
    """Tracks the unanswered requests from this node's Redis ports to shard leaders, and gives one up if its leader
    changes or falls silent.
    """

    def __init__(self, front: RedisServer, on_call_lost: Callable[[Attempt], None]) -> None:
        """Creates an empty tracker. `on_call_lost` is called when an attempt without a `request` is given up; the node
        fails the other attempts itself.
        """
        self._front = front
        self._on_call_lost = on_call_lost
        self._in_flight: dict[Attempt, None] = {}
        self._leaders: dict[ShardId, NodeId | None] = {}
        """The leaders that were looked up in this turn."""
        self._responsive: set[NodeId | None] = set()
        """The leaders that have answered since the last check."""
        self._checking = False

    def begin_turn(self) -> None:
        """Clears the cache of shard leaders, so that the next attempts look them up again."""
        self._leaders.clear()

    def begin(self, owner: object, shard: ShardId, waited_ns: int) -> Attempt:
        """Registers and returns an attempt to send `owner` to the leader of `shard`.

        `waited_ns` is the time since the first attempt. The leader may be silent for half of that, and at least for
        `SILENCE_TIMEOUT_NS`.
        """
        attempt = Attempt(owner, shard, self._leader_of(shard), max(SILENCE_TIMEOUT_NS, waited_ns // 2))
        self._in_flight[attempt] = None
        if not self._checking:
            self._checking = True
            self._front.loop.call_later(CHECK_INTERVAL_NS / NS_PER_SECOND, self._check)
        return attempt

    def end(self, attempt: Attempt, *, answered: bool) -> bool:
        """Removes an attempt, and returns whether it was still in flight. `answered` says that its outcome came from the leader."""
        if answered:
            self._responsive.add(attempt.leader)
        attempt.request = None
        if attempt not in self._in_flight:
            return False
        del self._in_flight[attempt]
        return True

    def _leader_of(self, shard: ShardId) -> NodeId | None:
        if shard not in self._leaders:
            try:
                self._leaders[shard] = self._front.relay.leader_of(shard)
            except Unavailable:
                self._leaders[shard] = None
        return self._leaders[shard]

    def _check(self) -> None:
        self.begin_turn()
        responsive, self._responsive = self._responsive, set()
        # If this node leads, then nothing can be lost on the way.
        responsive.add(self._front.relay.node)
        lost = [attempt for attempt in self._in_flight if self._is_lost(attempt, responsive)]
        for shard in {attempt.shard for attempt in lost if attempt.leader == self._leader_of(attempt.shard)}:
            self._front.relay.invalidate_leader(shard)
        for attempt in lost:
            if attempt.request is None:
                self._on_call_lost(attempt)
            else:
                attempt.request.deadline_ns = 0
        self._checking = bool(self._in_flight)
        if self._checking:
            self._front.loop.call_later(CHECK_INTERVAL_NS / NS_PER_SECOND, self._check)
        # Writes that wait for room in a session have deadlines too.
        self._front.schedule()

    def _is_lost(self, attempt: Attempt, responsive: set[NodeId | None]) -> bool:
        leader = self._leader_of(attempt.shard)
        if attempt.leader is None or (attempt.request is not None and not attempt.request.started):
            # It has not left yet. The node sends it to whichever leader there will be.
            attempt.leader, attempt.silent_ns = leader, 0
            return False
        if leader is not None and leader != attempt.leader:
            return True
        attempt.silent_ns = 0 if leader is not None and leader in responsive else attempt.silent_ns + CHECK_INTERVAL_NS
        return attempt.silent_ns >= attempt.silence_timeout_ns
