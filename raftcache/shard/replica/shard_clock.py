"""Shard time between log entries, as one replica estimates it: the time of the last entry, and the monotonic clock since.

A leader writes its estimate into each entry. A follower carries it on, for stale reads and for the day on which it leads.

The one rule: *an estimate is never ahead of the log*. For every entry of this replica's log, the estimate minus the entry's time is
at most what has really passed since it was proposed. So no key expires early, whoever leads next. A follower therefore begins anew
with each entry that it appends, also where that sets its estimate back. The state machine's time never goes back.
"""

from typing import Final

from raftcache.ids import Term
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.shard.settings import MS
from raftcache.statemachine.codec import shard_time_of

TRUSTED_PERCENT: Final = 90
"""Of what this replica's clock has counted, so much has surely passed on another node's."""


class ShardClock:
    """See the module. One per replica."""

    def __init__(self, clock_ms: int, now_ns: int) -> None:
        """`clock_ms`: the state machine's."""
        self._base_ms, self._base_ns = clock_ms, now_ns
        self._base_term = Term(0)
        """Whose leader's time the estimate continues; 0: unknown."""
        self.log_term = Term(0)
        """Of the last entry that was appended since the start."""
        self.last_leader_time: tuple[int, int] | None = None
        """The last time that a leader told in its own term, and the monotonic clock then. Old entries and snapshots leave it alone."""
        self.synced_term = Term(0)
        """The last term in which this replica has led, and settled the time with the voters (`clock_sync`)."""
        self.day_offsets_ms = (0, 0)
        """Of a leader: the earliest and the latest time of day, minus the monotonic clock."""

    @property
    def has_leader_time(self) -> bool:
        """Whether a leader has told the time since the start. If not, the estimate lacks the time for which the node was down."""
        return self.last_leader_time is not None

    def leader_time_ms(self, now_ns: int) -> int:
        """`last_leader_time`, carried on; 0 without one. Unlike the estimate it may be ahead of the log."""
        return (
            0 if self.last_leader_time is None else self.last_leader_time[0] + (now_ns - self.last_leader_time[1]) // MS
        )

    def now_ms(self, now_ns: int) -> int:
        """The estimate."""
        return self._base_ms + max(0, now_ns - self._base_ns) // MS

    def time_of_day(self, now_ns: int) -> tuple[int, int]:
        """For a leader that has settled: the earliest and the latest that it can be, in ms since 1970."""
        earliest_ms, latest_ms = self.day_offsets_ms
        return max(1, now_ns // MS + earliest_ms), max(1, now_ns // MS + latest_ms)

    def reset(self, time_ms: int, now_ns: int, term: Term = Term(0)) -> None:
        """Goes on from `time_ms`, as the leader of `term` counts."""
        self._base_ms, self._base_ns, self._base_term = time_ms, now_ns, term

    def sync(self, time_ms: int, now_ns: int, term: Term) -> None:
        """This replica leads `term`, from `time_ms` on."""
        self.reset(time_ms, now_ns, term)
        self.synced_term, self.last_leader_time = term, (time_ms, now_ns)

    def on_appended(self, entries: list[LogEntry], term: Term, now_ns: int) -> None:
        """The replica appends `entries` in `term`, and their time is not one that it has settled."""
        self.log_term = entries[-1].term
        for entry in reversed(entries):
            if entry.kind is EntryKind.COMMANDS:
                time_ms = shard_time_of(entry.data)
                if entry.term == term:
                    self.last_leader_time = time_ms, now_ns
                elif entry.term == self._base_term:
                    # The last words of a leader that is gone, perhaps for hours. This replica has counted them.
                    passed_ms = self.now_ms(now_ns) - self._base_ms
                    time_ms = max(time_ms, self._base_ms + passed_ms * TRUSTED_PERCENT // 100)
                self.reset(time_ms, now_ns, entry.term)
                return

    def on_applied(self, clock_ms: int, now_ns: int) -> None:
        """The state machine has reached `clock_ms`. That is news after a restart, when the log is applied again."""
        if clock_ms > self.now_ms(now_ns):
            self.reset(clock_ms, now_ns)
