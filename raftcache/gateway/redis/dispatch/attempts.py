"""Tracks the Redis server's requests in flight (attempts), and abandons those that will get no response.

An attempt at a leader is left alone however long it takes: the leader responds in the end, or else the connection to it
breaks, which fails the attempt. It is abandoned, and may then be sent again, if another node leads its shard, or none.
"""

from collections.abc import Callable
from typing import Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import Unavailable
from raftcache.gateway.redis.dispatch.slot_request import Sender
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.model.ids import NodeId, ShardId
from raftcache.shard.request import Request

CHECK_INTERVAL_NS: Final = 100 * NS_PER_MS
"""The time between two checks for attempts whose leader has changed: one Raft tick."""
ELECTION_NS: Final = 1_000 * NS_PER_MS
"""About an election timeout. It is measured by counting checks, so a pause of this node itself does not count."""


class Attempt:
    """One request to a shard's leader that has no response yet. It carries an operation or a `LeaderCall`."""

    def __init__(self, owner: object, shard: ShardId, leader: NodeId | None) -> None:
        self.owner = owner
        """The object that waits for the response: a slot request, a group of reads, or a write queue that opens its session."""
        self.sender: Sender | None = None
        """Interprets the reply to `request`, if `owner` is a `SlotRequest`."""
        self.shard = shard
        self.leader = leader
        """The shard's leader at the time when the attempt was sent, or None while no leader is known."""
        self.led_ns = 0
        """How long the attempt has waited while `leader` led."""
        self.leaderless_ns = 0
        """How long its shard has been without a known leader."""
        self.request: Request | None = None
        """The request that was submitted to this node, or None for a `LeaderCall`, which is an RPC."""


class AttemptTracker:
    """Tracks this node's requests in flight (attempts), and abandons those whose leader is gone."""

    def __init__(self, env: RedisEnv, on_call_lost: Callable[[Attempt], None]) -> None:
        """`on_call_lost` gets each abandoned `LeaderCall`. Operations need no callback: the tracker makes their
        deadline expire, and the node then fails them.
        """
        self._env = env
        self._on_call_lost = on_call_lost
        self._in_flight: dict[Attempt, bool] = {}
        """An ordered set: each value is True."""
        self._leaders: dict[ShardId, NodeId | None] = {}
        """A cache of the shard leaders that were looked up in this event-loop iteration."""
        self._checked_ns = 0
        self._checking = False

    def begin_turn(self) -> None:
        """Clears the cache of shard leaders at the start of an event-loop iteration."""
        self._leaders.clear()

    def begin(self, owner: object, shard: ShardId) -> Attempt:
        attempt = Attempt(owner, shard, self.leader_of(shard))
        self._in_flight[attempt] = True
        if not self._checking:
            self._checking = True
            self._env.loop.call_later(CHECK_INTERVAL_NS / NS_PER_SECOND, self._check)
        return attempt

    def end(self, attempt: Attempt) -> bool:
        """Stops tracking `attempt`, and returns whether it was tracked."""
        attempt.request = None
        return self._in_flight.pop(attempt, False)

    def leader_of(self, shard: ShardId) -> NodeId | None:
        if shard not in self._leaders:
            try:
                self._leaders[shard] = self._env.leader_of(shard)
            except Unavailable:
                self._leaders[shard] = None
        return self._leaders[shard]

    def _check(self) -> None:
        """Abandons the attempts whose leader is gone. It repeats while any are in flight."""
        self.begin_turn()
        lost = [attempt for attempt in self._in_flight if self._is_lost(attempt)]
        self._checked_ns += CHECK_INTERVAL_NS
        if self._checked_ns % ELECTION_NS == 0:
            # A node without a replica hears of a new leader only if it asks.
            slow = {attempt.shard for attempt in self._in_flight if attempt.led_ns >= ELECTION_NS}
            for shard in sorted(slow):
                if self.leader_of(shard) not in (None, self._env.node_id):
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

    def _is_lost(self, attempt: Attempt) -> bool:
        """Counts the time since the last check, and returns whether to abandon the attempt."""
        leader = self.leader_of(attempt.shard)
        if leader is None:
            attempt.leaderless_ns += CHECK_INTERVAL_NS
            return attempt.leaderless_ns >= ELECTION_NS
        if attempt.leader is None or (attempt.request is not None and not attempt.request.started):
            # It has not left yet. The node sends it to whichever leader there will be.
            attempt.leader = leader
        attempt.led_ns, attempt.leaderless_ns = attempt.led_ns + CHECK_INTERVAL_NS, 0
        return leader != attempt.leader
