"""Computes the age of a stale read: the time since the replica last knew that it was *caught up*, which means that it
had applied every acknowledged write.

    on_leader_commit()   a leader sent its commit index   caught up once that and an entry of its term are applied
    tick()               the process was paused           caught up once a newly requested read index is applied

Rules of this file:
- Raft §5.4.2: a leader knows what is committed only once an entry of its own term is. Before that, its commit index may
  cover less than was acknowledged. A replica that has applied an entry of that term has all earlier writes;
- a replica that has not been caught up since it was opened has an unknown age;
- after a pause of the process, messages that were sent before it prove nothing: they waited as long as the process did,
  and their leader may be deposed. A leader that was paused sends no commit index until it has confirmed its leadership
  (`Engine._send`).

Caveat: a leader that was replaced without noticing reports ages that are too small, by at most two election timeouts,
after which its quorum check deposes it. So do followers that hear only this leader.
"""

import contextlib
from collections.abc import Callable
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import Overloaded, Unavailable
from raftcache.model.ids import Index, Term
from raftcache.raft.core import Raft
from raftcache.raft.ready import RaftRole
from raftcache.shard.request import AGE_UNKNOWN_MS

STALENESS_CONTEXT: Final = 0
"""The context of the read index that is requested after a pause. The rounds of clients' reads count from 1."""


class Staleness:
    """Tracks when one replica last knew that it was *caught up*: that it had applied every acknowledged write."""

    def __init__(self, raft: Raft, pause_ns: int) -> None:
        """`pause_ns` is the shortest pause of the process during which the others could elect a new leader."""
        self.caught_up_ns: int | None = None
        """When the replica last knew that it was caught up, or None if it has not since it was opened."""
        self._raft = raft
        self._pause_ns = pause_ns
        self._target = (Index(0), Term(0), 0)
        """`(index, term, time_ns)`: once the replica has applied `index` and an entry of `term`, it counts as caught up
        as of `time_ns`. The time is 0 until the replica has heard from a leader.
        """
        self._older_target = self._target
        """A former `_target`, which is kept until it is reached. Under load, a slow replica never reaches the latest."""
        self._in_long_entry_ns: int | None = None
        """When the replica, busy with a long entry, last heard from a leader. See `on_long_entry`."""
        self._running_ns = 0
        """When the process was last seen running."""
        self.unsure_after_pause = False
        """Whether commit indexes in messages may be out of date, because no read index has followed a pause."""
        self._paused_until_ns = 0
        """When the last pause of the process was noticed."""
        self._requested_ns = 0
        """When the outstanding read index was requested, or 0 if none is outstanding."""
        self._quiesced_caught_up_ns: Callable[[], int] | None = None
        """A function that returns when the quiesced replica was last caught up, or None while it is active."""

    def on_leader_commit(self, commit: Index, term: Term, now_ns: int) -> None:
        """Records the commit index that the leader of `term` has sent, unless a pause makes it unreliable."""
        self.detect_pause(now_ns)
        if not self.unsure_after_pause:
            self._target = (commit, term, now_ns)

    def on_applied(self, index: Index, term: Term) -> None:
        """Advances `caught_up_ns` if the applied `index` and `term` reach those that a leader has reported."""
        commit, least_term, at_ns = self._target
        if index < commit or term < least_term:
            commit, least_term, at_ns = self._older_target
        if index >= commit and term >= least_term:
            self._older_target = self._target
            # A replica that is far behind must not make its node ready.
            if at_ns and (self.caught_up_ns is not None or self._target[2] - at_ns <= self._pause_ns):
                self.caught_up_ns = max(self.caught_up_ns or 0, at_ns)

    def on_long_entry(self) -> None:
        """Records progress in a long entry: one with more work than a turn allows. A replica that kept up until then
        does not lag while it makes such progress and hears from a leader.
        """
        now_ns = self._running_ns
        if self.lag_ns(now_ns) <= self._pause_ns and not self.unsure_after_pause:
            self._in_long_entry_ns = now_ns if self._raft.role is RaftRole.LEADER else self._target[2]

    def tick(self, now_ns: int) -> None:
        """Updates `caught_up_ns`. If the process was paused, it requests one read index at a time, to learn whether the
        replica is still caught up.
        """
        self._refresh(now_ns)
        if self.unsure_after_pause and not self._requested_ns:
            with contextlib.suppress(Unavailable, Overloaded):
                self._raft.read_index(STALENESS_CONTEXT)
                self._requested_ns = now_ns

    def on_read_index(self, index: Index) -> None:
        """Records the read index that the replica requested after a pause of the process. `index` covers all writes
        that were acknowledged before the request. So once `index` is applied, the replica counts as caught up as of the
        request's time.
        """
        self._target = (index, Term(0), self._requested_ns)
        # If the process was paused again since the request, the next tick requests another read index.
        self.unsure_after_pause = self._requested_ns < self._paused_until_ns
        self._requested_ns = 0

    def on_read_index_dropped(self) -> None:
        """Notes that Raft has dropped the request for a read index. The next tick makes another."""
        self._requested_ns = 0

    def age_ms(self, now_ns: int) -> int:
        """Returns the time since the replica was last caught up, or `AGE_UNKNOWN_MS` if it has not been yet."""
        if self._quiesced_caught_up_ns is not None:
            return (now_ns - self._quiesced_caught_up_ns()) // NS_PER_MS
        self._refresh(now_ns)
        return AGE_UNKNOWN_MS if self.caught_up_ns is None else (now_ns - self.caught_up_ns) // NS_PER_MS

    def lag_ns(self, now_ns: int) -> int:
        """Returns the age, but without the time for a long entry, which no other replica could have saved."""
        age_ns = self.age_ms(now_ns) * NS_PER_MS
        return age_ns if self._in_long_entry_ns is None else min(age_ns, now_ns - self._in_long_entry_ns)

    def quiesce(self, caught_up_ns: Callable[[], int]) -> None:
        """Suspends tracking. Until `unquiesce`, `caught_up_ns()` says when the replica was last caught up."""
        self._quiesced_caught_up_ns = caught_up_ns

    def unquiesce(self, *, running_ns: int, now_ns: int) -> None:
        """Resumes tracking. The process last ran at `running_ns`, so the quiesced time is not taken for a pause."""
        assert self._quiesced_caught_up_ns is not None, f"replica {self._raft.id} is not quiesced"
        self.caught_up_ns = self._quiesced_caught_up_ns()
        self._quiesced_caught_up_ns = None
        self._running_ns = running_ns
        self.detect_pause(now_ns)

    def detect_pause(self, now_ns: int) -> None:
        """Sets `unsure_after_pause` if the process was paused. Call it before sending or trusting a commit index."""
        if self._running_ns and now_ns - self._running_ns > self._pause_ns:
            self.unsure_after_pause, self._paused_until_ns = True, now_ns
        self._running_ns = now_ns

    def _refresh(self, now_ns: int) -> None:
        """Marks a leader as caught up if it has applied all committed entries, and was not paused."""
        self.detect_pause(now_ns)
        raft = self._raft
        if (
            not self.unsure_after_pause
            and raft.role is RaftRole.LEADER
            and raft.committed_in_own_term()
            and raft.applied >= raft.commit
        ):
            self.caught_up_ns = now_ns
