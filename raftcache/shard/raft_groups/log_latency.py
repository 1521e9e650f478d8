"""How long the log takes to make a write durable. By this, leaderships leave a slow disk and return to a sound one.

    sync begins ──► half an election timeout later its age counts ──► it returns: running mean, and worst of the last 30 s

Rules of this file:
- while a disk hangs, the age of the unfinished sync is its delay. It counts only after a while: single slow syncs are usual
  beside a checkpoint, and no reason to move a leadership;
- a log is slow if it is far slower than that of another node. Nodes that share a disk slow down together, and leaderships would
  go round in circles;
- a disk can be a hundred times slower than the others and still answer within a tick. It is *outpaced* if even the fastest of its
  last syncs is far slower than theirs, which single slow syncs cannot cause. The process's CPU time is
  taken off first: a busy leader's thread waits for the interpreter lock, and would do so on any node;
- a leadership leaves by the *present* delay. It returns only if the *worst* delay of the last half minute was good as well: a disk
  that hung once hangs again.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from raftcache.clock import Clock
from raftcache.shard.settings import MS

SLOW_NS = 100 * MS
"""One tick. A shorter delay never counts as slow: a sync beside a checkpoint may take as long on a sound disk."""
STUCK_NS = 5_000 * MS
"""A log that takes this long is a problem, however slow the other nodes' disks are. Its node gets no new replicas."""
SLOWER_FACTOR = 4
"""A leadership leaves for a log that is at least four times as fast. It returns to one whose worst delay is at most twice that of
the log here. Between the two it stays."""
WORST_WINDOW_NS = 30_000 * MS
STEADY_SYNCS = 6
OUTPACED_NS = 2 * MS
"""A steady delay below it moves no leadership: clients would hardly gain."""
OUTPACED_FACTOR = 8
"""Twice `SLOWER_FACTOR`: short delays vary more, and a leader's log is busier than a follower's. A leadership returns at half of both."""
_UNMEASURED = -1


class LatencyReport(NamedTuple):
    """What a node tells others about its log, in nanoseconds."""

    current_ns: int
    worst_ns: int
    steady_ns: int = 0
    measured: bool = False
    """The log has synced a few times since the start. Before that it only looks fast."""


class LogLatency:
    """See the module. `on_finished` may be called in the thread that synced, everything else on the loop."""

    __slots__ = (
        "_clock",
        "_cpu_at_ns",
        "_cpu_ns",
        "_hang_ns",
        "_mean_ns",
        "_pending_since_ns",
        "_recent_ns",
        "_worst_at_ns",
        "_worst_ns",
        "outpaced",
    )

    def __init__(self, clock: Clock, *, hang_ns: int, cpu_ns: Callable[[], int]) -> None:
        """`hang_ns`: a disk that has not answered for this long hangs. Shorter than an election timeout, so that a leader hands
        over before the others elect."""
        self.outpaced = False
        """Another node's log has been far faster for a while; set by `LeaderTransfers`."""
        self._recent_ns = deque([_UNMEASURED], maxlen=STEADY_SYNCS)
        self._clock = clock
        self._cpu_ns = cpu_ns
        self._cpu_at_ns = 0
        self._hang_ns = hang_ns
        self._pending_since_ns = -1
        """When the unfinished write or sync began; -1: there is none."""
        self._mean_ns = 0
        """Running mean over about four syncs."""
        self._worst_ns = 0
        self._worst_at_ns = 0

    def on_started(self, at_ns: int) -> None:
        """A write or sync began at this time."""
        self._pending_since_ns = at_ns
        self._cpu_at_ns = self._cpu_ns()

    def on_finished(self, *, synced: bool) -> None:
        """It has ended. Without `synced` the disk may have had nothing to do, and a short duration means nothing."""
        now_ns = self._clock.monotonic_ns()
        took_ns = now_ns - self._pending_since_ns
        self._pending_since_ns = -1
        if synced:
            self._recent_ns.append(max(0, took_ns - (self._cpu_ns() - self._cpu_at_ns)))
        if synced or took_ns > self._mean_ns:
            self._mean_ns += (took_ns - self._mean_ns) // 4
            if took_ns >= self._worst_ns or now_ns - self._worst_at_ns > WORST_WINDOW_NS:
                self._worst_ns, self._worst_at_ns = took_ns, now_ns

    def pending_ns(self) -> int:
        """The age of the unfinished write or sync; 0 if there is none."""
        since_ns = self._pending_since_ns
        return self._clock.monotonic_ns() - since_ns if since_ns >= 0 else 0

    def current_ns(self) -> int:
        """How long a write takes now."""
        out_ns = self.pending_ns()
        return max(self._mean_ns, out_ns) if out_ns >= self._hang_ns else self._mean_ns

    def report(self) -> LatencyReport:
        """What other nodes are told. An unfinished sync counts at once: if they share the disk, theirs is unfinished as well."""
        measured = self._recent_ns[0] != _UNMEASURED
        return LatencyReport(max(self._mean_ns, self.pending_ns()), self.worst_ns(), self.steady_ns(), measured)

    def steady_ns(self) -> int:
        """The shortest of the last few syncs, without the CPU time that the process used meanwhile."""
        return max(0, min(self._recent_ns.copy()))  # a thread may append

    def worst_ns(self) -> int:
        """The longest delay of the last half minute."""
        fresh = self._clock.monotonic_ns() - self._worst_at_ns <= WORST_WINDOW_NS
        return max(self.current_ns(), self._worst_ns if fresh else 0)

    def is_hanging(self) -> bool:
        """Whether the disk hangs now: the node can promise nothing, votes included."""
        return self.pending_ns() >= self._hang_ns

    def hung_recently(self) -> bool:
        """Whether the disk hung in the last half minute."""
        return self._worst_ns >= self._hang_ns and self.worst_ns() >= self._hang_ns

    def is_slow(self) -> bool:
        """Whether the log is so slow that other nodes should be asked how fast theirs are."""
        return self.outpaced or self.current_ns() >= SLOW_NS


def is_much_slower(*, here_ns: int, there_ns: int) -> bool:
    """Whether a leadership leaves a log with the present delay `here_ns` for one with `there_ns`."""
    return here_ns >= SLOW_NS and here_ns >= SLOWER_FACTOR * there_ns


def outpaces(fast: LatencyReport, *, slow_ns: int) -> bool:
    """Whether a log with the steady delay `slow_ns` should leave the leading to `fast`."""
    return fast.measured and slow_ns >= OUTPACED_NS and slow_ns >= OUTPACED_FACTOR * fast.current_ns


def may_return_to_preferred(*, here: LatencyReport, preferred: LatencyReport) -> bool:
    """Whether a leadership may return to its preferred replica: not if it would leave again."""
    if outpaces(here, slow_ns=2 * preferred.steady_ns):
        return False
    sound = preferred.worst_ns < SLOW_NS or preferred.worst_ns <= SLOWER_FACTOR // 2 * here.worst_ns
    return sound and not is_much_slower(here_ns=preferred.current_ns, there_ns=here.current_ns)
