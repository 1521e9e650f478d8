"""The attempts that the courier has in flight, and the rule for giving one up before its deadline.

An attempt that only waits at a living leader is left alone, however long it waits: a second copy would make the leader's queue
longer. An attempt is given up, and may then be sent again, in two cases:

- another node leads its shard now;
- its leader is silent: that node has answered none of this node's attempts for `SILENCE_NS`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import Unavailable
from raftcache.ids import NodeId, ShardId
from raftcache.node.api import Request

if TYPE_CHECKING:
    from raftcache.gateway.redis.front import RedisFront

CHECK_NS: Final = 100 * NS_PER_MS
"""The time between two checks of the attempts: one Raft tick."""
SILENCE_NS: Final = 1_000 * NS_PER_MS
"""About an election timeout. It is counted in checks, so a pause of this node itself does not count as silence."""


class Attempt:
    """One request to a shard's leader, or one job, that has no answer yet."""

    def __init__(self, owner: object, shard: ShardId, leader: NodeId | None, silence_ns: int) -> None:
        self.owner = owner
        """What the courier has sent."""
        self.shard = shard
        self.leader = leader
        """The node that led the shard when the attempt left; None while no leader is known."""
        self.silence_ns = silence_ns
        """How long the leader may be silent."""
        self.silent_ns = 0
        """How long the leader has been silent."""
        self.request: Request | None = None
        """The request that this node has taken. None for a job, which goes through the relay."""


class Attempts:
    """All attempts in flight at one node's Redis ports."""

    def __init__(self, front: RedisFront, on_job_lost: Callable[[Attempt], None]) -> None:
        """`on_job_lost` is called for a job that is given up. A request that is given up gets its error from the node."""
        self._front = front
        self._on_job_lost = on_job_lost
        self._flying: dict[Attempt, None] = {}
        self._leaders: dict[ShardId, NodeId | None] = {}
        """The leaders that were looked up in this turn."""
        self._heard: set[NodeId | None] = set()
        """The leaders that have answered since the last check."""
        self._checking = False

    def begin_turn(self) -> None:
        """Forgets the leaders that were looked up for earlier attempts."""
        self._leaders.clear()

    def begin(self, owner: object, shard: ShardId, waited_ns: int) -> Attempt:
        """Registers an attempt for work that began `waited_ns` ago. The older the work, the longer its leader may be silent."""
        attempt = Attempt(owner, shard, self._leader_of(shard), max(SILENCE_NS, waited_ns // 2))
        self._flying[attempt] = None
        if not self._checking:
            self._checking = True
            self._front.loop.call_later(CHECK_NS / NS_PER_SECOND, self._check)
        return attempt

    def end(self, attempt: Attempt, *, answered: bool) -> bool:
        """Removes an attempt, and returns whether it was still in flight. `answered` says that its outcome came from the leader."""
        if answered:
            self._heard.add(attempt.leader)
        attempt.request = None
        if attempt not in self._flying:
            return False
        del self._flying[attempt]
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
        heard, self._heard = self._heard, set()
        # If this node leads, then nothing can be lost on the way.
        heard.add(self._front.relay.node)
        lost = [attempt for attempt in self._flying if self._is_lost(attempt, heard)]
        for shard in {attempt.shard for attempt in lost if attempt.leader == self._leader_of(attempt.shard)}:
            self._front.relay.doubt_leader(shard)
        for attempt in lost:
            if attempt.request is None:
                self._on_job_lost(attempt)
            else:
                attempt.request.deadline_ns = 0
        self._checking = bool(self._flying)
        if self._checking:
            self._front.loop.call_later(CHECK_NS / NS_PER_SECOND, self._check)
        # Writes that wait for room in a session have deadlines too.
        self._front.schedule()

    def _is_lost(self, attempt: Attempt, heard: set[NodeId | None]) -> bool:
        leader = self._leader_of(attempt.shard)
        if attempt.leader is None or (attempt.request is not None and not attempt.request.begun):
            # It has not left yet. The node sends it to whichever leader there will be.
            attempt.leader, attempt.silent_ns = leader, 0
            return False
        if leader is not None and leader != attempt.leader:
            return True
        attempt.silent_ns = 0 if leader is not None and leader in heard else attempt.silent_ns + CHECK_NS
        return attempt.silent_ns >= attempt.silence_ns
