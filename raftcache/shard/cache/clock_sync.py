"""A new leader settles the shard's time with the voters before it proposes a command, and learns the time of day from them.

    some voter has been running since a leader told the time     the most advanced estimate counts (`shard_clock`)
    such voters lag behind the log                               the wall clocks count, as far as one of them has counted too
    none has: all of them were down                              time jumps by what their wall clocks say has passed

Wall clocks decide nothing else but the TTL of a key that is to live until a time of day. Nobody's own counts: the lower median of a
majority is the *earliest* that it can be, and the upper median the *latest*. An outage lasted from the latest time of the last entry
to the earliest time now. So wrong clocks expire nothing early, unless they are most of those that answer.

Caveat: a voter that runs but does not answer counts as down.
"""

import struct
from dataclasses import dataclass, field
from functools import partial
from statistics import median_high, median_low
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.ids import ReplicaId, ShardId, Term
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import VISIT_QUIESCED_EVERY_TICKS, ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.kinds import KIND_TIME
from raftcache.shard.settings import MS

POLL_EVERY_NS: Final = 10_000 * MS
"""Wall clocks that were set count after this time."""
CLOCKS_AGREE_MS: Final = 1_000
"""If the first majority's clocks are closer than this, nobody waits for the other voters."""
ESTIMATES_AGREE_MS: Final = 100
"""So far a voter's estimate may stray while its shard sleeps. Clocks that differ by 50 ppm cost two entries an hour."""

_QUESTION = struct.Struct("<Q")
"""Replica."""
_ANSWER = struct.Struct("<qQQQ")
"""Wall clock, estimate, `ShardClock.log_term`, `ShardClock.leader_time_ms`."""


@dataclass(slots=True)
class ClockPoll:
    """One round of questions. Times are kept as offsets from this node's monotonic clock, so that they do not age."""

    term: Term
    began_ns: int
    waiting: set[ReplicaId] = field(default_factory=set)
    """Voters whose answer is on its way."""
    walls_ms: dict[ReplicaId, int] = field(default_factory=dict)
    estimates_ms: list[int] = field(default_factory=list)
    counted_ms: list[int] = field(default_factory=list)
    """Of the voters that have been running since a leader told the time."""
    has_continuous_estimate: bool = False
    """One of them has missed no entry, so its estimate lacks no time."""
    done: bool = False


class ClockSync:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue) -> None:
        self._env = env
        self._clock = env.clock
        self._timeout_ns = env.settings.tick_ns * env.settings.election_timeout_ticks
        self._registry = registry
        self._ready_queue = ready_queue
        self._polls: dict[ShardId, ClockPoll] = {}
        self._tended_every_ns = (VISIT_QUIESCED_EVERY_TICKS - 1) * env.settings.tick_ns

    def tick(self) -> None:
        """Asks again where answers are missing or old."""
        now_ns = self._clock.monotonic_ns()
        for replica in self._registry.to_visit():
            poll = self._polls.pop(replica.shard, None)
            if not replica.is_leader:
                continue
            due_ns = POLL_EVERY_NS - (self._tended_every_ns if replica.is_quiesced else 0)
            if poll is None or poll.term != replica.raft.term or now_ns - poll.began_ns >= due_ns:
                self.begin(replica)
                continue
            self._polls[replica.shard] = poll
            if not poll.done:
                self._maybe_finish(replica, poll, wait_for_all=now_ns - poll.began_ns < self._timeout_ns // 4)
            if not poll.done:
                self._poll_voters(replica, poll)

    def begin(self, replica: Replica) -> None:
        """Asks the voters, once the leader has applied all entries of earlier terms. A majority has appended them by then."""
        machine, term, poll = replica.machine, replica.raft.term, self._polls.get(replica.shard)
        if machine is None or machine.applied_term != term or (poll is not None and poll.term == term):
            return
        poll = self._polls[replica.shard] = ClockPoll(term, self._clock.monotonic_ns())
        self._poll_voters(replica, poll)

    def on_asked(self, payload: bytes) -> bytes:
        """The answer to `KIND_TIME`. Raises: `struct.error`."""
        replica = self._registry.replicas.get(_QUESTION.unpack(payload)[0])
        if replica is None:
            return _ANSWER.pack(self._clock.wall_ms(), 0, 0, 0)
        time, now_ns = replica.clock, self._clock.monotonic_ns()
        return _ANSWER.pack(self._clock.wall_ms(), time.now_ms(now_ns), time.log_term, time.leader_time_ms(now_ns))

    def _poll_voters(self, replica: Replica, poll: ClockPoll) -> None:
        voters = [
            each for each in replica.raft.configuration.voters if each not in poll.walls_ms and each not in poll.waiting
        ]
        poll.waiting.update(voters)
        deadline_ns = self._clock.monotonic_ns() + self._timeout_ns
        for voter in voters:
            node, on_reply = self._registry.node_of(voter), partial(self._on_response, replica, poll, voter)
            if voter == replica.replica_id:
                on_reply(self.on_asked(_QUESTION.pack(voter)))
            elif node is None:
                on_reply(b"")
            else:
                self._env.network.request(node, KIND_TIME, _QUESTION.pack(voter), on_reply, deadline_ns)

    def _on_response(self, replica: Replica, poll: ClockPoll, voter: ReplicaId, answer: bytes | RaftCacheError) -> None:
        poll.waiting.discard(voter)
        if not replica.is_leader or replica.raft.term != poll.term:
            return
        if isinstance(answer, bytes) and len(answer) == _ANSWER.size:
            wall_ms, estimate_ms, log_term, counted_ms = _ANSWER.unpack(answer)
            now_ms = -(-self._clock.monotonic_ns() // MS)
            poll.walls_ms[voter] = wall_ms - now_ms
            if counted_ms:
                poll.counted_ms.append(counted_ms - now_ms)
            # An estimate is never ahead of its own log, and this voter's has all commands of the leader's.
            if log_term == poll.term:
                poll.estimates_ms.append(estimate_ms - now_ms)
                poll.has_continuous_estimate = poll.has_continuous_estimate or 0 < counted_ms <= estimate_ms
            if replica.is_quiesced:
                self._check_estimate(replica, poll, estimate_ms)
        if not poll.done:
            self._maybe_finish(replica, poll, wait_for_all=True)

    def _check_estimate(self, replica: Replica, poll: ClockPoll, estimate_ms: int) -> None:
        """Only an entry corrects a voter's estimate, and only a leader that is awake proposes one for that (`expiry`)."""
        lo_ms = replica.clock.now_ms(poll.began_ns) - ESTIMATES_AGREE_MS
        hi_ms = replica.clock.now_ms(self._clock.monotonic_ns()) + ESTIMATES_AGREE_MS
        if replica.machine is not None and replica.machine.expiring and not lo_ms <= estimate_ms < hi_ms:
            replica.unquiesce()

    def _maybe_finish(self, replica: Replica, poll: ClockPoll, *, wait_for_all: bool) -> None:
        walls_ms, time, now_ns = list(poll.walls_ms.values()), replica.clock, self._clock.monotonic_ns()
        if 2 * len(walls_ms) <= len(replica.raft.configuration.voters):
            return
        certain = time.has_leader_time and max(walls_ms) - min(walls_ms) < CLOCKS_AGREE_MS
        if wait_for_all and poll.waiting and not certain:
            return
        poll.done = True
        # An answer was on its way for as long as the poll took, at most.
        time.day_offsets_ms = median_low(walls_ms), median_high(walls_ms) + (now_ns - poll.began_ns) // MS + 1
        if time.synced_term != poll.term:
            self._set_shard_time(replica, poll, now_ns)

    def _set_shard_time(self, replica: Replica, poll: ClockPoll, now_ns: int) -> None:
        machine, time = replica.machine, replica.clock
        assert machine is not None, f"replica {replica.replica_id} leads without a state"
        time_ms = max([time.now_ms(now_ns), *[now_ns // MS + offset_ms for offset_ms in poll.estimates_ms]])
        earliest_ms, _ = time.time_of_day(now_ns)
        if not machine.time_of_day_ms:
            # A new shard, or one of 0.1 whose time has lost every idle gap. No key has a TTL yet.
            time_ms = max(time_ms, earliest_ms)
        elif not time.has_leader_time and not poll.has_continuous_estimate:
            outage_ms = earliest_ms - machine.time_of_day_ms
            if poll.counted_ms:
                outage_ms = min(outage_ms, now_ns // MS + max(poll.counted_ms) - machine.clock_ms)
            outage_ms = max(0, outage_ms)
            self._env.observer.event("shard_time_resumed", shard=replica.shard, passed_ms=outage_ms)
            time_ms = max(time_ms, machine.clock_ms + outage_ms)
        time.sync(time_ms, now_ns, poll.term)
        self._ready_queue.add(replica)
