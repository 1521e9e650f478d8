"""The leader's replication state for one follower, and the flow control of what it sends there.

Rules of this file:
- It holds plain state and its legal transitions. Nothing here builds a message or reads a log.
- `match` is the last index that the follower has acknowledged as durable, and `next` the next to send. Always `match <
  next`.
- `match` only grows, except in `regress`, when a follower turns out to have *lost* acknowledged entries.

There are three states, as in etcd-io/raft's tracker:

    PROBE      it is not known where the logs agree: send one append, then wait for any response
    REPLICATE  it is known: appends are pipelined within `Inflights`, and `next` runs ahead optimistically
    SNAPSHOT   the entries it needs are compacted: wait until the snapshot is reported or acknowledged
"""

from collections import deque
from enum import IntEnum

from raftcache.model.ids import Index

TIMEOUTS_WITHOUT_REQUEST_MAX = 3
"""The number of election timeouts without a snapshot request after which the leader assumes that a follower has its
state back. It allows for one lost request, and for timers that are out of step.
"""
LAG_TIMEOUTS_MAX = 5
"""The number of election timeouts that a follower may take to acknowledge a committed entry before it counts as
lagging. The limit is a time, as for Kafka's in-sync replicas, because a burst of writes would exceed a limit counted in
entries.
"""


class FollowerHealth(IntEnum):
    """A leader's judgement of whether its group can rely on a member. If several values apply, the highest wins."""

    IN_SYNC = 0
    VERIFYING = 1
    """It is checking its stored state machine, and cannot lead yet."""
    STATE_LOST = 2
    """It has lost its state machine, and cannot lead before it gets a snapshot."""
    LAGGING = 3
    """It takes more than `LAG_TIMEOUTS_MAX` election timeouts to acknowledge committed entries."""
    NEEDS_SNAPSHOT = 4
    """It lacks entries that the leader has compacted, whether or not a snapshot is on its way."""
    SILENT = 5
    """It does not respond."""


def replicates(health: FollowerHealth) -> bool:
    """Returns whether a member with this health acknowledges new entries, so that it counts towards a majority."""
    return health < FollowerHealth.LAGGING


class ProgressState(IntEnum):
    """How the leader currently replicates to a follower. The values appear in metrics."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Inflights:
    """The sliding window of append messages that were sent to one follower and not yet acknowledged, bounded by count
    and by bytes.

    Invariant: the last indexes in the window ascend. The byte limit may be exceeded by one message, so that an entry
    larger than the whole window can still be sent.
    """

    __slots__ = ("_bytes", "_bytes_max", "_messages_max", "_window")

    def __init__(self, *, messages_max: int, bytes_max: int) -> None:
        assert messages_max >= 1, messages_max
        assert bytes_max >= 1, bytes_max
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._bytes = 0
        self._window: deque[tuple[Index, int]] = deque()

    def __len__(self) -> int:
        return len(self._window)

    @property
    def bytes_in_flight(self) -> int:
        """The payload bytes of all unacknowledged append messages."""
        return self._bytes

    def full(self) -> bool:
        """Returns whether the window is full, so that no further entries may be sent."""
        return len(self._window) >= self._messages_max or self._bytes >= self._bytes_max

    def add(self, last: Index, size: int) -> None:
        """Records a sent append message whose last entry has index `last`, with `size` payload bytes."""
        assert not self.full(), f"window full: {len(self._window)} messages, {self._bytes} bytes"
        assert not self._window or self._window[-1][0] < last, f"{last} after {self._window[-1][0]}"
        self._window.append((last, size))
        self._bytes += size

    def free_to(self, index: Index) -> None:
        """Removes the messages whose entries are all acknowledged, that is, at or below `index`."""
        window = self._window
        while window and window[0][0] <= index:
            self._bytes -= window.popleft()[1]

    def clear(self) -> None:
        """Empties the window, because it is no longer known which messages arrived."""
        self._window.clear()
        self._bytes = 0


class Progress:
    """The leader's replication state for one follower."""

    __slots__ = (
        "inflights",
        "lag_target",
        "lag_timeouts",
        "lagging",
        "match",
        "next",
        "paused",
        "pending_snapshot",
        "probe_due",
        "read_position",
        "recent_active",
        "sent_commit",
        "silent",
        "snapshot_requested",
        "state",
        "state_lost",
        "state_unverified",
        "timeouts_without_request",
    )

    def __init__(self, *, match: Index, next_: Index, inflights: Inflights) -> None:
        assert match < next_, f"match {match} must stay below next {next_}"
        self.match: Index = match
        """The last index known to match the leader's log *and* to be durable on the follower (Raft's matchIndex)."""
        self.next: Index = next_
        """The index of the next entry to send to the follower (Raft's nextIndex). Invariant: `match < next`."""
        self.state = ProgressState.PROBE
        self.inflights = inflights
        self.paused = False
        """In the PROBE state, whether a probe is outstanding. The next one waits for its response, or for a heartbeat
        response in case it was lost.
        """
        self.probe_due = False
        """In the REPLICATE state, whether an empty append must be sent to detect lost messages, even if the window is
        full. The follower rejects it if any were lost. The flag is set when the follower responds to a heartbeat while
        appends are unacknowledged.
        """
        self.pending_snapshot: Index = Index(0)
        """In the SNAPSHOT state, the index of the snapshot that is being sent to the follower. Otherwise it is 0."""
        self.snapshot_requested = False
        """Whether a snapshot is being sent because the follower lost its state machine and asked for one. Its log is
        intact, so replication continues.
        """
        self.state_lost = False
        """Whether the follower reported its state machine lost and has not received a snapshot yet. It still votes, but
        cannot lead.
        """
        self.state_unverified = False
        """Whether the follower's last response to a heartbeat said that it is still checking its stored state machine.
        It needs no snapshot, but cannot lead.
        """
        self.timeouts_without_request = 0
        """While `state_lost` is set, the number of election timeouts in which the follower was responsive but did not
        ask for a snapshot.
        """
        self.recent_active = True
        """Whether the follower was heard from since the last quorum check. It starts as True, so that a new member has
        time to respond.
        """
        self.silent = False
        """Whether nothing was heard from the follower between the last two quorum checks."""
        self.lag_target: Index = Index(0)
        """The index that the follower must reach in time, or else count as lagging. It was the leader's commit index
        `lag_timeouts` election timeouts ago.
        """
        self.lag_timeouts = 0
        self.lagging = False
        """Whether the follower was too slow to reach an earlier commit index, its `lag_target`. The flag is cleared
        when the follower reaches a later target in time, or catches up completely.
        """
        self.sent_commit: Index = Index(0)
        """The commit index in the last append message sent to the follower."""
        self.read_position = 0
        """The newest round of heartbeats that the follower has acknowledged, identified by its send time. Linearizable
        reads use it to confirm the leadership (thesis §6.4).
        """

    # --- transitions ------------------------------------------------------------------------------------------------

    def age_snapshot_request(self) -> None:
        """Clears `state_lost` once the follower responds but no longer asks for a snapshot. The leader calls it every
        election timeout.

        A follower without a state asks once per election timeout, so one that stops asking has its state back.
        `state_lost` can still be set in that case, if the follower asked again while its snapshot was already on the
        way.
        """
        if self.state_lost and self.recent_active and not self.snapshot_requested:
            self.timeouts_without_request += 1
            self.state_lost = self.timeouts_without_request <= TIMEOUTS_WITHOUT_REQUEST_MAX

    def measure_lag(self, commit: Index) -> None:
        """Updates `lagging` by how long the follower takes to reach `lag_target` (thesis §4.2.1). Once it does, the
        leader's `commit` index is the next target. The leader calls this every election timeout.
        """
        if self.match >= self.lag_target:
            self.lagging = self.lag_timeouts >= LAG_TIMEOUTS_MAX and self.match < commit
            self.lag_target, self.lag_timeouts = commit, 0
        else:
            self.lag_timeouts += 1
            self.lagging = self.lagging or self.lag_timeouts >= LAG_TIMEOUTS_MAX

    def become_probe(self) -> None:
        """Enters the PROBE state. Probing starts after `match`, or after the snapshot that was just sent."""
        if self.state is ProgressState.SNAPSHOT:
            self.next = Index(max(self.match, self.pending_snapshot) + 1)
        else:
            self.next = Index(self.match + 1)
        self._reset(ProgressState.PROBE)

    def become_replicate(self) -> None:
        """Enters the REPLICATE state: the logs agree through `match`, so appends are pipelined from there."""
        self.next = Index(self.match + 1)
        self._reset(ProgressState.REPLICATE)

    def become_snapshot(self, index: Index) -> None:
        """Enters the SNAPSHOT state: appends pause while the snapshot at `index` is being sent."""
        self._reset(ProgressState.SNAPSHOT)
        self.pending_snapshot = index

    def _reset(self, state: ProgressState) -> None:
        """Switches to `state`, and forgets the messages in flight, which may be lost."""
        self.state = state
        self.paused = False
        self.probe_due = False
        self.pending_snapshot = Index(0)
        self.inflights.clear()
        # What was sent may be lost; say it again.
        self.sent_commit = Index(min(self.sent_commit, self.match))

    @property
    def responsive(self) -> bool:
        """Whether the follower was heard from in the last one or two election timeouts. Unlike `recent_active`, it does
        not turn False at each quorum check.
        """
        return self.recent_active or not self.silent

    # --- sending ----------------------------------------------------------------------------------------------------

    def is_paused(self) -> bool:
        """Returns whether flow control forbids sending entries to the follower now."""
        if self.state is ProgressState.PROBE:
            return self.paused
        if self.state is ProgressState.REPLICATE:
            return self.inflights.full()
        return True

    def sent(self, count: int, size: int, commit: Index) -> None:
        """Records that an append with `count` entries and `size` payload bytes was sent."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next = Index(self.next + count)
                self.inflights.add(Index(self.next - 1), size)
        else:
            assert self.state is ProgressState.PROBE, self.state
            self.paused = True
        self.probe_due = False
        self.sent_commit = commit

    # --- responses ----------------------------------------------------------------------------------------------------

    def maybe_update(self, index: Index) -> bool:
        """Records the follower's acknowledgement of `index`, and returns whether the match index advanced. A reordered
        old acknowledgement changes nothing.
        """
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = Index(index + 1)
        return True

    def maybe_decrease(self, *, rejected: Index, hint: Index) -> bool:
        """Moves the next index back after the follower rejected an append with the previous index `rejected`. `hint` is
        the largest index at which the logs may agree. Returns False, and changes nothing, if the rejection is stale.
        """
        if self.state is ProgressState.REPLICATE:
            # Messages may be reordered: a rejection at or below the match index is stale.
            if rejected <= self.match:
                return False
            self.next = Index(self.match + 1)
            return True
        if self.next - 1 != rejected:
            return False  # the response to an earlier probe
        self.next = Index(max(min(rejected, hint + 1), self.match + 1))
        self.paused = False
        return True

    def regress(self, *, rejected: Index, hint: Index) -> bool:
        """Lowers the match index to `hint` if a rejection shows that the follower has lost entries that it
        acknowledged. Returns whether it did. `rejected` is the previous index of the rejected append.

        Only the rejection of a probe at `match` shows such a loss. A duplicate of an old rejection can be mistaken for
        one. That only resends a few entries, because a smaller match index is always safe.
        """
        if self.state is not ProgressState.PROBE or rejected != self.match or self.next - 1 != rejected:
            return False
        if rejected == 0 or hint >= rejected:
            return False
        self.match = hint
        self.next = Index(hint + 1)
        self.sent_commit = Index(min(self.sent_commit, hint))
        self.paused = False
        return True
