"""Tracks the Redis server's requests in flight (attempts), and abandons those that will get no response.

An attempt that only waits at a live leader is left alone, however long it waits, because a second copy would make the
leader's queue longer. An attempt is abandoned, and may then be sent again, in two cases:

- Another node now leads its shard.
- Its leader is silent: that node has responded to none of this node's attempts for `SILENCE_TIMEOUT_NS`.
"""

from collections.abc import Callable
from typing import Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import Unavailable
from raftcache.gateway.redis.dispatch.slot_request import Sender
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.ids import NodeId, ShardId
from raftcache.shard.request import Request

CHECK_INTERVAL_NS: Final = 100 * NS_PER_MS
"""The time between two checks for requests whose leader has changed or is silent: one Raft tick."""
SILENCE_TIMEOUT_NS: Final = 1_000 * NS_PER_MS
"""The attempts to a leader are abandoned when it has sent no response for this long, which is about an election
timeout.

The time is measured by counting periodic checks, so a pause of this node itself does not count as silence.
"""


class Attempt:
    """One request to a shard's leader that has no response yet. It carries an operation or a `LeaderCall`."""

    def __init__(self, owner: object, shard: ShardId, leader: NodeId | None, silence_ns: int) -> None:
        self.owner = owner
        """The object that waits for the response: a slot request, or a write queue if the attempt opens its session."""
        self.sender: Sender | None = None
        """Interprets the reply to `request`, if `owner` is a `SlotRequest`."""
        self.shard = shard
        self.leader = leader
        """The shard's leader at the time when the attempt was sent, or None while no leader is known."""
        self.silence_timeout_ns = silence_ns
        """The attempt is abandoned when `silent_ns` reaches this value."""
        self.silent_ns = 0
        """How long this attempt has waited since the leader last responded to any request."""
        self.request: Request | None = None
        """The request that was submitted to this node, or None for a `LeaderCall`, which is an RPC."""


class AttemptTracker:
    """Tracks this node's requests in flight (attempts), and abandons those whose leader has changed or is silent."""

    def __init__(self, env: RedisEnv, on_call_lost: Callable[[Attempt], None]) -> None:
        """`on_call_lost` gets each abandoned `LeaderCall`. Operations need no callback: the tracker makes their
        deadline expire, and the node then fails them.
        """
        self._env = env
        self._on_call_lost = on_call_lost
        self._in_flight: dict[Attempt, None] = {}
        self._leaders: dict[ShardId, NodeId | None] = {}
        """A cache of the shard leaders that were looked up in this event-loop iteration."""
        self._responsive: set[NodeId | None] = set()
        """The leaders that have responded since the last check."""
        self._checking = False

    def begin_turn(self) -> None:
        """Clears the cache of shard leaders at the start of an event-loop iteration."""
        self._leaders.clear()

    def begin(self, owner: object, shard: ShardId, waited_ns: int) -> Attempt:
        """Starts tracking an attempt of a request that was first sent `waited_ns` ago."""
        attempt = Attempt(owner, shard, self._leader_of(shard), max(SILENCE_TIMEOUT_NS, waited_ns // 2))
        self._in_flight[attempt] = None
        if not self._checking:
            self._checking = True
            self._env.loop.call_later(CHECK_INTERVAL_NS / NS_PER_SECOND, self._check)
        return attempt

    def end(self, attempt: Attempt, *, responded: bool) -> bool:
        """Stops tracking `attempt`, and returns whether it was tracked. Pass `responded` if the leader has answered it,
        so that the leader does not count as silent.
        """
        if responded:
            self._responsive.add(attempt.leader)
        attempt.request = None
        if attempt not in self._in_flight:
            return False
        del self._in_flight[attempt]
        return True

    def _leader_of(self, shard: ShardId) -> NodeId | None:
        """Returns the cached leader of `shard`, or None if none is known."""
        if shard not in self._leaders:
            try:
                self._leaders[shard] = self._env.leader_of(shard)
            except Unavailable:
                self._leaders[shard] = None
        return self._leaders[shard]

    def _check(self) -> None:
        """Abandons the attempts whose leader has changed or is silent. It repeats while any are in flight."""
        self.begin_turn()
        responsive, self._responsive = self._responsive, set()
        # If this node leads, then nothing can be lost on the way.
        responsive.add(self._env.node_id)
        lost = [attempt for attempt in self._in_flight if self._is_lost(attempt, responsive)]
        for shard in {attempt.shard for attempt in lost if attempt.leader == self._leader_of(attempt.shard)}:
            self._env.node.require_engine().router.invalidate_leader(shard)
        for attempt in lost:
            if attempt.request is None:
                self._on_call_lost(attempt)
            else:
                attempt.request.deadline_ns = 0
        self._checking = bool(self._in_flight)
        if self._checking:
            self._env.loop.call_later(CHECK_INTERVAL_NS / NS_PER_SECOND, self._check)
        # Writes that wait for a sequence number have deadlines too, which the dispatcher checks in its turn.
        self._env.schedule()

    def _is_lost(self, attempt: Attempt, responsive: set[NodeId | None]) -> bool:
        """Updates how long the attempt's leader has been silent, and returns whether to abandon the attempt."""
        leader = self._leader_of(attempt.shard)
        if attempt.leader is None or (attempt.request is not None and not attempt.request.started):
            # It has not left yet. The node sends it to whichever leader there will be.
            attempt.leader, attempt.silent_ns = leader, 0
            return False
        if leader is not None and leader != attempt.leader:
            return True
        attempt.silent_ns = 0 if leader is not None and leader in responsive else attempt.silent_ns + CHECK_INTERVAL_NS
        return attempt.silent_ns >= attempt.silence_timeout_ns
