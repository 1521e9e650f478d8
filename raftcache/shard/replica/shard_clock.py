"""One replica's estimate of the *shard time*, the clock by which keys expire. Each log entry carries a shard time;
between entries, the estimate is the last entry's time plus what the monotonic clock has counted since.

A leader writes its estimate into each entry. A follower keeps an estimate too, for stale reads and for when it becomes
the leader.

The one rule: *an estimate is never ahead of the log*. For every entry in this replica's log, the estimate minus the
entry's time is at most the time that has really passed since it was proposed. So no key expires early, whoever leads
next. A follower therefore restarts its estimate from each entry that it appends, even if that sets it back. The state
machine's time never goes back.
"""

from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import Term
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.statemachine.codec import shard_time_of

TRUSTED_PERCENT: Final = 80
"""When an interval passes on this node's monotonic clock, at least this percentage of it is assumed to pass on every
other node's. That allows each clock to drift by 11 %. Clients' copies of expiring keys rely on this bound.
"""


class ShardClock:
    """One replica's estimate of the shard time."""

    def __init__(self, clock_ms: int, now_ns: int) -> None:
        """Starts the estimate at the state machine's time `clock_ms`, as of the monotonic time `now_ns`."""
        self._base_ms, self._base_ns = clock_ms, now_ns
        self._base_term = Term(0)
        """The term of the leader that supplied the estimate's starting point, or 0 if that is unknown."""
        self.log_term = Term(0)
        """The term of the last entry that was appended since the replica was opened."""
        self.last_leader_time: tuple[int, int] | None = None
        """The last shard time that came from a current leader, as `(shard time in ms, local monotonic time in ns)`, or
        None. Times from snapshots, or from entries of older terms, do not count.
        """
        self.synced_term = Term(0)
        """The last term in which this replica led and agreed the shard time with the voters; see `clock_sync`."""
        self.day_offsets_ms = (0, 0)
        """What a leader adds to its monotonic clock to get a lower and an upper bound on the wall-clock time."""

    @property
    def has_leader_time(self) -> bool:
        """Whether this replica has learned the shard time from a leader since the node started. Until then, its
        estimate does not include the time for which the node was down.
        """
        return self.last_leader_time is not None

    def leader_time_ms(self, now_ns: int) -> int:
        """Returns `last_leader_time` as of `now_ns`, or 0 without one. Unlike `now_ms`, it may be ahead of the log."""
        return (
            0
            if self.last_leader_time is None
            else self.last_leader_time[0] + (now_ns - self.last_leader_time[1]) // NS_PER_MS
        )

    def now_ms(self, now_ns: int) -> int:
        """Returns the estimated shard time at the monotonic time `now_ns`."""
        return self._base_ms + max(0, now_ns - self._base_ns) // NS_PER_MS

    def time_of_day(self, now_ns: int) -> tuple[int, int]:
        """Returns the earliest and latest possible Unix time in ms. It is valid only after a leader's `ClockSync`."""
        earliest_ms, latest_ms = self.day_offsets_ms
        # The earliest time advances together with `now_ms`, so that converting between them gives the same both ways.
        earliest_ms += (now_ns - self._base_ns % NS_PER_MS) // NS_PER_MS
        return max(1, earliest_ms), max(1, now_ns // NS_PER_MS + latest_ms)

    def reset(self, time_ms: int, now_ns: int, term: Term = Term(0)) -> None:
        """Restarts the estimate from `time_ms` at `now_ns`. `term` is that of the leader that gave it, or 0 if unknown."""
        self._base_ms, self._base_ns, self._base_term = time_ms, now_ns, term

    def sync(self, time_ms: int, now_ns: int, term: Term) -> None:
        """Sets the time that the new leader of `term` has agreed with its voters. It may then propose writes."""
        self.reset(time_ms, now_ns, term)
        self.synced_term, self.last_leader_time = term, (time_ms, now_ns)

    def on_appended(self, entries: list[LogEntry], term: Term, now_ns: int) -> None:
        """Restarts the estimate from the newest of `entries` that carries a time. Call it for appended entries that
        this replica did not propose; `term` is its current term.
        """
        self.log_term = entries[-1].term
        for entry in reversed(entries):
            if entry.kind is EntryKind.COMMANDS:
                time_ms = shard_time_of(entry.data)
                if entry.term == term:
                    self.last_leader_time = time_ms, now_ns
                elif entry.term == self._base_term:
                    # A late entry of a former leader, perhaps hours old. Keep the time that has been counted since.
                    passed_ms = self.now_ms(now_ns) - self._base_ms
                    time_ms = max(time_ms, self._base_ms + passed_ms * TRUSTED_PERCENT // 100)
                self.reset(time_ms, now_ns, entry.term)
                return

    def on_applied(self, clock_ms: int, now_ns: int) -> None:
        """Advances the estimate to the state machine's `clock_ms` if that is later, as during a replay of the log."""
        if clock_ms > self.now_ms(now_ns):
            self.reset(clock_ms, now_ns)
