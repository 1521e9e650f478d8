"""The age of a stale read: the time since this replica last knew that it was *level*, that is, lacked no acknowledged write.

    heard()   a leader told its commit index         level once that and an entry of the leader's term are applied
    tick()    the process was paused                 level once a newly asked read index is applied

Rules of this file:
- Raft §5.4.2: a leader knows what is committed only once an entry of its own term is. Before that, its commit index may cover
  less than was acknowledged. A replica that has applied an entry of that term has all writes acknowledged before it;
- a replica that has not been level since it was opened has an unknown age;
- after a pause, messages sent before it count for nothing: they waited as long as the process did, and their leader may be
  deposed. A leader that was paused tells no commit index until it knows better (`Engine._send`).

Caveat: a leader that was replaced without noticing tells ages that are too small, by two election timeouts at most (check-quorum
ends it then). So do followers that hear only this leader.
"""

import contextlib
from collections.abc import Callable
from typing import Final

from raftcache.errors import Overloaded, Unavailable
from raftcache.ids import Index, Term
from raftcache.raft.core import Raft
from raftcache.raft.messages import Role
from raftcache.shard.request import AGE_UNKNOWN_MS
from raftcache.shard.settings import MS

STALENESS_CONTEXT: Final = 0
"""The context of the read index that is asked for the age. Those of clients' reads begin at 1."""


class Staleness:
    """See the module. One per replica."""

    def __init__(self, raft: Raft, pause_ns: int) -> None:
        """`pause_ns`: a pause of this length lets the others elect another leader."""
        self.caught_up_ns: int | None = None
        """When the replica last knew that it was level; None: not since it was opened."""
        self._raft = raft
        self._pause_ns = pause_ns
        self._target = (Index(0), Term(0), 0)
        """The index and term that must be applied to be level, and the time for which that holds (0: nothing was heard)."""
        self._running_ns = 0
        """When the process was last seen running."""
        self.unsure_after_pause = False
        """The process was paused, and no read index that was asked for since has been confirmed."""
        self._paused_until_ns = 0
        """When the last pause was noticed."""
        self._requested_ns = 0
        """When a read index was asked for that has not come; 0: none was."""
        self._quiesced_caught_up_ns: Callable[[], int] | None = None
        """Stands for `caught_up_ns` while the replica sleeps."""

    def on_leader_commit(self, commit: Index, term: Term, now_ns: int) -> None:
        """A message brought the leader's own commit index."""
        self.detect_pause(now_ns)
        if not self.unsure_after_pause:
            self._target = (commit, term, now_ns)

    def on_applied(self, index: Index, term: Term) -> None:
        """Everything up to this entry is applied."""
        commit, least_term, at_ns = self._target
        if at_ns and index >= commit and term >= least_term:
            self.caught_up_ns = max(self.caught_up_ns or 0, at_ns)

    def tick(self, now_ns: int) -> None:
        """Asks for a read index if the process was paused."""
        self._refresh(now_ns)
        if self.unsure_after_pause and not self._requested_ns:
            with contextlib.suppress(Unavailable, Overloaded):
                self._raft.read_index(STALENESS_CONTEXT)
                self._requested_ns = now_ns

    def on_read_index(self, index: Index) -> None:
        """The read index has come. It covers all writes that were acknowledged when it was asked for."""
        self._target = (index, Term(0), self._requested_ns)
        # If the answer has waited through another pause, the next tick asks again.
        self.unsure_after_pause = self._requested_ns < self._paused_until_ns
        self._requested_ns = 0

    def on_read_index_dropped(self) -> None:
        """The read index will not come."""
        self._requested_ns = 0

    def age_ms(self, now_ns: int) -> int:
        """How long ago the replica last knew that it was level."""
        if self._quiesced_caught_up_ns is not None:
            return (now_ns - self._quiesced_caught_up_ns()) // MS
        self._refresh(now_ns)
        return AGE_UNKNOWN_MS if self.caught_up_ns is None else (now_ns - self.caught_up_ns) // MS

    def quiesce(self, caught_up_ns: Callable[[], int]) -> None:
        """The replica is level, and falls asleep. `caught_up_ns` tells until when it has stayed level."""
        self._quiesced_caught_up_ns = caught_up_ns

    def unquiesce(self, *, running_ns: int, now_ns: int) -> None:
        """Its sleep ends. `running_ns`: when the process was last seen running; sleep itself is no pause."""
        assert self._quiesced_caught_up_ns is not None, f"replica {self._raft.id} does not sleep"
        self.caught_up_ns, self._quiesced_caught_up_ns, self._running_ns = (
            self._quiesced_caught_up_ns(),
            None,
            running_ns,
        )
        self.detect_pause(now_ns)

    def detect_pause(self, now_ns: int) -> None:
        """Notices that the process was paused. Called before anything is sent or believed."""
        if self._running_ns and now_ns - self._running_ns > self._pause_ns:
            self.unsure_after_pause, self._paused_until_ns = True, now_ns
        self._running_ns = now_ns

    def _refresh(self, now_ns: int) -> None:
        self.detect_pause(now_ns)
        raft = self._raft
        if (
            not self.unsure_after_pause
            and raft.role is Role.LEADER
            and raft.committed_in_own_term()
            and raft.applied >= raft.commit
        ):
            # A leader that has applied all it has committed is level.
            self.caught_up_ns = now_ns
