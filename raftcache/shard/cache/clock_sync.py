"""A new leader polls the voters' clocks before it proposes a command, to continue the shard time and to learn the time
of day.

The *shard time* is the clock by which keys expire. Entries carry it, and between entries each replica estimates it with
its monotonic clock (`ShardClock`). A new leader continues it in one of three ways:

    a voter has been running since it last got the time from a leader      the most advanced estimate counts
    such voters exist, but their logs lag                                   the wall clocks count, up to what one of them has measured
    all voters were down                                                    the time jumps by the outage, as the wall clocks measure it

Wall clocks decide nothing else, except the TTL of a key that is to live until a time of day. No single clock counts:
the lower median of a majority is the *earliest* that the time can be, and the upper median the *latest*. An outage
lasted from the latest time of the last entry to the earliest time now. So wrong clocks expire nothing early, unless
they are most of those that respond.

The shard time is not steered towards the wall clocks, because a majority of wrong clocks would then shorten every TTL.

Caveat: a voter that runs but does not respond counts as down.
"""

from dataclasses import dataclass, field
from functools import partial
from statistics import median_high, median_low
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.model.ids import ReplicaId, ShardId, Term
from raftcache.shard.client_cache.hub import ClientCacheHub
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import VISIT_QUIESCED_EVERY_TICKS, ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import READ_CLOCKS, ClockReading

POLL_EVERY_NS: Final = 10_000 * NS_PER_MS
"""How often a leader polls the voters' clocks, and so notices that a wall clock was adjusted."""
CLOCKS_AGREE_MS: Final = 1_000
"""If the wall clocks of the first majority are closer than this, the leader does not wait for the other voters."""
ESTIMATES_AGREE_MS: Final = 100
"""How far a voter's estimate of the shard time may drift from the leader's before the leader corrects it. Estimates
drift while the shard is quiesced. Each correction takes a log entry: two an hour if the clock rates differ by 50 ppm.
"""


@dataclass(slots=True)
class ClockPoll:
    """One round in which a leader reads the clocks of its voters. Readings are stored as offsets from this node's
    monotonic clock, so that they stay valid as time passes.
    """

    term: Term
    began_ns: int
    waiting: set[ReplicaId] = field(default_factory=set)
    """The voters whose response is outstanding."""
    walls_ms: dict[ReplicaId, int] = field(default_factory=dict)
    """The wall clock of each voter that has responded."""
    estimates_ms: list[int] = field(default_factory=list)
    """The shard time as estimated by each voter whose log has reached the leader's term."""
    counted_ms: list[int] = field(default_factory=list)
    """The shard time as each voter has counted it: the last time that it got from a leader, plus the time elapsed
    since. Voters that have restarted in between are left out.
    """
    has_continuous_estimate: bool = False
    """Whether some voter has tracked the shard time without a gap: it has neither restarted nor missed an entry. A new
    leader then need not work out the length of an outage from the wall clocks.
    """
    done: bool = False


class ClockSync:
    """Polls the voters' clocks for each shard that this node leads, at the start of a term and then periodically."""

    def __init__(self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, caches: ClientCacheHub) -> None:
        self._caches = caches
        self._env = env
        self._clock = env.clock
        self._timeout_ns = env.settings.raft.election_timeout_ns
        self._registry = registry
        self._ready_queue = ready_queue
        self._polls: dict[ShardId, ClockPoll] = {}
        self._visited_every_ns = (VISIT_QUIESCED_EVERY_TICKS - 1) * env.settings.raft.tick_ns

    def tick(self) -> None:
        """Starts the polls that are due, and retries the failed requests of unfinished ones."""
        now_ns = self._clock.monotonic_ns()
        for replica in self._registry.to_visit():
            poll = self._polls.pop(replica.shard, None)
            if not replica.is_leader:
                continue
            due_ns = POLL_EVERY_NS - (self._visited_every_ns if replica.is_quiesced else 0)
            if poll is None or poll.term != replica.raft.term or now_ns - poll.began_ns >= due_ns:
                self.begin(replica)
                continue
            self._polls[replica.shard] = poll
            if not poll.done:
                self._maybe_finish(replica, poll, wait_for_all=now_ns - poll.began_ns < self._timeout_ns // 4)
            if not poll.done:
                self._poll_voters(replica, poll)
            elif not replica.is_clock_synced:
                self._set_shard_time(replica, poll, now_ns)

    def forget_removed(self) -> None:
        """Drops the polls of clocks for shards that no longer have a replica on this node."""
        self._polls = {shard: poll for shard, poll in self._polls.items() if self._registry.local(shard) is not None}

    def begin(self, replica: Replica) -> None:
        """Starts a poll, unless this term already has one. It does nothing until the leader has applied an entry of its
        own term, because only then a majority has all earlier entries.
        """
        machine, term, poll = replica.machine, replica.raft.term, self._polls.get(replica.shard)
        if machine is None or machine.applied_term != term or (poll is not None and poll.term == term):
            return
        poll = self._polls[replica.shard] = ClockPoll(term, self._clock.monotonic_ns())
        self._poll_voters(replica, poll)

    def read_clocks(self, replica_id: ReplicaId) -> ClockReading:
        """Serves `READ_CLOCKS`: returns this node's wall clock and the replica's estimate of the shard time."""
        replica = self._registry.replicas.get(replica_id)
        if replica is None:
            return ClockReading(self._clock.wall_ms())
        time, now_ns = replica.clock, self._clock.monotonic_ns()
        return ClockReading(self._clock.wall_ms(), time.now_ms(now_ns), time.log_term, time.leader_time_ms(now_ns))

    def _poll_voters(self, replica: Replica, poll: ClockPoll) -> None:
        """Requests the clocks of the voters that have not responded and have no request in flight."""
        voters = [
            each for each in replica.raft.configuration.voters if each not in poll.walls_ms and each not in poll.waiting
        ]
        poll.waiting.update(voters)
        deadline_ns = self._clock.monotonic_ns() + self._timeout_ns
        for voter in voters:
            node, on_response = self._registry.node_of(voter), partial(self._on_response, replica, poll, voter)
            if voter == replica.replica_id:
                on_response(self.read_clocks(voter))
            elif node is None:
                on_response(None)
            else:
                self._env.rpc.call(node, READ_CLOCKS, voter, on_response, deadline_ns)

    def _on_response(
        self, replica: Replica, poll: ClockPoll, voter: ReplicaId, reading: ClockReading | RaftCacheError | None
    ) -> None:
        """Adds a voter's clocks to the poll, if it has responded, and finishes the poll if that is now possible."""
        poll.waiting.discard(voter)
        if not replica.is_leader or replica.raft.term != poll.term:
            return
        if isinstance(reading, ClockReading):
            estimate_ms, counted_ms = reading.estimate_ms, reading.leader_time_ms
            now_ms = -(-self._clock.monotonic_ns() // NS_PER_MS)
            poll.walls_ms[voter] = reading.wall_ms - now_ms
            if counted_ms:
                poll.counted_ms.append(counted_ms - now_ms)
            # An estimate is never ahead of its own log, and this voter's log has all commands of the leader's.
            if reading.log_term == poll.term:
                poll.estimates_ms.append(estimate_ms - now_ms)
                poll.has_continuous_estimate = poll.has_continuous_estimate or 0 < counted_ms <= estimate_ms
            if replica.is_quiesced:
                self._check_estimate(replica, poll, estimate_ms)
        if not poll.done:
            self._maybe_finish(replica, poll, wait_for_all=True)

    def _check_estimate(self, replica: Replica, poll: ClockPoll, estimate_ms: int) -> None:
        """Unquiesces a leader if a voter's shard time has drifted too far, because only a log entry corrects it."""
        lo_ms = replica.clock.now_ms(poll.began_ns) - ESTIMATES_AGREE_MS
        hi_ms = replica.clock.now_ms(self._clock.monotonic_ns()) + ESTIMATES_AGREE_MS
        if replica.machine is not None and replica.machine.has_ttls and not lo_ms <= estimate_ms < hi_ms:
            replica.unquiesce()

    def _maybe_finish(self, replica: Replica, poll: ClockPoll, *, wait_for_all: bool) -> None:
        """Finishes the poll if a majority has responded: sets the leader's time of day and, in a new term, the shard
        time.

        With `wait_for_all`, it waits for the remaining voters too if the time is in doubt. That is the case if the wall
        clocks disagree, or if no leader has told this replica the shard time since it started.
        """
        walls_ms, time, now_ns = list(poll.walls_ms.values()), replica.clock, self._clock.monotonic_ns()
        if 2 * len(walls_ms) <= len(replica.raft.configuration.voters):
            return
        certain = time.has_leader_time and max(walls_ms) - min(walls_ms) < CLOCKS_AGREE_MS
        if wait_for_all and poll.waiting and not certain:
            return
        poll.done = True
        # A response was under way for at most as long as the poll took.
        earliest_ms, error_ms = median_low(walls_ms), (now_ns - poll.began_ns) // NS_PER_MS + 1
        if time.synced_term == poll.term and abs(earliest_ms - time.day_offsets_ms[0]) <= error_ms:
            earliest_ms = time.day_offsets_ms[0]  # Otherwise each poll would shift the expiry times that clients read.
        time.day_offsets_ms = earliest_ms, median_high(walls_ms) + error_ms
        if time.synced_term != poll.term:
            self._set_shard_time(replica, poll, now_ns)

    def _set_shard_time(self, replica: Replica, poll: ClockPoll, now_ns: int) -> None:
        """Sets the shard time at which a new leader continues.

        After an outage the time jumps forward, which could expire keys of which clients still have copies. So the jump
        is postponed until their delegations have run out, and `tick` tries again.
        """
        machine, time = replica.machine, replica.clock
        assert machine is not None, f"replica {replica.replica_id} leads without a state"
        time_ms = max([time.now_ms(now_ns), *[now_ns // NS_PER_MS + offset_ms for offset_ms in poll.estimates_ms]])
        earliest_ms, _ = time.time_of_day(now_ns)
        if machine.table.is_filling:
            # It counts from 0 until it gets the time of the shard that is being split, which may be far behind the wall
            # clocks. A later time would make the copied keys and locks expire early.
            pass
        elif not machine.table.clock.latest_time_of_day_ms:
            # A shard of a new cluster. No key has a TTL yet.
            time_ms = max(time_ms, earliest_ms)
        elif not time.has_leader_time and not poll.has_continuous_estimate:
            if machine.has_ttls and now_ns < poll.began_ns + machine.ownership.delegation_ms * NS_PER_MS:
                replica.unquiesce()
                return
            outage_ms = earliest_ms - machine.table.clock.latest_time_of_day_ms
            if poll.counted_ms:
                outage_ms = min(outage_ms, now_ns // NS_PER_MS + max(poll.counted_ms) - machine.clock_ms)
            outage_ms = max(0, outage_ms)
            self._env.observer.event("shard_time_resumed", shard=replica.shard, passed_ms=outage_ms)
            time_ms = max(time_ms, machine.clock_ms + outage_ms)
        self._caches.on_elected(replica, poll.began_ns)
        time.sync(time_ms, now_ns, poll.term)
        self._ready_queue.add(replica)
