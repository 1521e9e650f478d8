"""Measures how long this node's log takes to make a write durable. By this measure, leaderships leave a slow disk and
return to a healthy one.

Rules of this file:
- while a disk hangs, the age of the unfinished sync is its latency. That counts only after half an election timeout,
  because single slow syncs are usual during a checkpoint and are no reason to move a leadership;
- a leadership leaves only if the log is far slower than another node's. Nodes that share a disk slow down together, and
  leaderships would go round in circles;
- a disk can be a hundred times slower than the others and still respond within a tick. It is *outpaced* if even the
  fastest of its last syncs is far slower than theirs, which single slow syncs cannot cause. The process's CPU time is
  subtracted first, because a busy leader's thread waits for the interpreter lock and would do so on any node;
- a leadership leaves by the *current* latency. It returns only if the *worst* latency of the last 30 s was good as
  well, because a disk that hung once tends to hang again.
"""

from collections import deque
from collections.abc import Callable

from raftcache.clock import NS_PER_MS, Clock
from raftcache.shard.rpc.messages import LatencyReport

SLOW_NS = 100 * NS_PER_MS
"""The log latency from which a disk counts as slow. It is one tick, because a sync during a checkpoint may take that
long on a healthy disk.
"""
STUCK_NS = 5_000 * NS_PER_MS
"""From this latency a disk counts as stuck, however slow the others are. Its node gets no new replicas."""
SLOWER_FACTOR = 4
"""A leadership moves to a node whose log is at least this many times as fast.

It moves back to the node that should normally lead once that node's worst latency is at most `SLOWER_FACTOR / 2` times
the leader's. The gap between the two factors prevents flapping.
"""
WORST_WINDOW_NS = 30_000 * NS_PER_MS
"""How long the worst log latency is remembered."""
STEADY_SYNCS = 6
"""The number of recent syncs from which a log's *steady latency* is taken: the duration of the fastest of them."""
OUTPACED_NS = 2 * NS_PER_MS
"""The lowest steady latency at which another node's log can count as far faster (`outpaces`). Below it, clients would
hardly gain from moving the leader.
"""
OUTPACED_FACTOR = 8
"""A log is outpaced if its steady latency is this many times another node's latency. The factor is twice
`SLOWER_FACTOR`, because short latencies vary more and a leader's log is busier than a follower's.

`may_return_to_preferred` halves this factor and `OUTPACED_NS`, so that a leadership does not flap.
"""
_UNMEASURED = -1


class LogLatency:
    """Tracks how long writes and syncs of this node's log take, and whether the disk is slow or hangs. `on_finished`
    may be called in the thread that synced, and everything else only on the event loop.
    """

    __slots__ = (
        "_clock",
        "_cpu_at_ns",
        "_cpu_ns",
        "_hang_ns",
        "_mean_ns",
        "_pending_since_ns",
        "_read_pending_ns",
        "_recent_ns",
        "_sync_mean_ns",
        "_worst_at_ns",
        "_worst_ns",
        "checkpoint_running",
        "outpaced",
    )

    def __init__(
        self, clock: Clock, *, hang_ns: int, cpu_ns: Callable[[], int], read_pending_ns: Callable[[], int]
    ) -> None:
        """`cpu_ns` returns the CPU time that the process has used, and `read_pending_ns` the age of the unfinished
        reads of pages.

        A disk that has not responded for `hang_ns` counts as hanging. That must be shorter than an election timeout, so
        that a leader transfers its leadership before the others start an election.
        """
        self.outpaced = False
        """Whether another node's log has been steadily far faster than this one. `LeaderTransfers` sets it."""
        self.checkpoint_running = False
        """Whether a checkpoint is being written, which makes some syncs slow. `Checkpointer` sets it."""
        self._recent_ns = deque([_UNMEASURED], maxlen=STEADY_SYNCS)
        self._clock = clock
        self._cpu_ns = cpu_ns
        self._read_pending_ns = read_pending_ns
        self._cpu_at_ns = 0
        self._hang_ns = hang_ns
        self._pending_since_ns = -1
        """When the unfinished write or sync began, or -1 if there is none."""
        self._mean_ns = 0
        """The running mean of the latency, over about four syncs."""
        self._sync_mean_ns = 0
        """The running mean of the time that syncing a batch takes without its write, over about 16 syncs."""
        self._worst_ns = 0
        self._worst_at_ns = 0

    def on_started(self, at_ns: int, *, is_inline: bool = False) -> None:
        """Records that a write or sync of the log began at `at_ns`. No other work delays one that `is_inline`."""
        self._pending_since_ns = at_ns
        self._cpu_at_ns = _UNMEASURED if is_inline else self._cpu_ns()

    def on_finished(self, *, synced: bool) -> None:
        """Records that the write or sync has ended. A write without a sync may not have touched the disk, so it counts
        only if it took longer than the mean.
        """
        now_ns = self._clock.monotonic_ns()
        took_ns = now_ns - self._pending_since_ns
        self._pending_since_ns = -1
        if synced:
            busy_ns = 0 if self._cpu_at_ns == _UNMEASURED else self._cpu_ns() - self._cpu_at_ns
            self._recent_ns.append(max(0, took_ns - busy_ns))
        if synced or took_ns > self._mean_ns:
            self._mean_ns += (took_ns - self._mean_ns) // 4
            if took_ns >= self._worst_ns or now_ns - self._worst_at_ns > WORST_WINDOW_NS:
                self._worst_ns, self._worst_at_ns = took_ns, now_ns

    def on_batch_synced(self, took_ns: int) -> None:
        """Adds the duration of one sync to the moving average that `expects_sync_within` uses."""
        self._sync_mean_ns += (took_ns - self._sync_mean_ns) // 16

    def expects_sync_within(self, limit_ns: int) -> bool:
        """Returns whether syncs take at most `limit_ns` on average, and there is no reason to expect a slow one."""
        return self._sync_mean_ns <= limit_ns and not self.checkpoint_running and not self.hung_recently()

    def pending_ns(self) -> int:
        """Returns the age of the unfinished write or sync, or of a read that hangs. It is 0 if there is neither."""
        since_ns, read_ns = self._pending_since_ns, self._read_pending_ns()
        write_ns = self._clock.monotonic_ns() - since_ns if since_ns >= 0 else 0
        return max(write_ns, read_ns) if read_ns >= self._hang_ns else write_ns

    def current_ns(self) -> int:
        """Returns the log's current latency: the running mean, or the age of a sync that hangs."""
        out_ns = self.pending_ns()
        return max(self._mean_ns, out_ns) if out_ns >= self._hang_ns else self._mean_ns

    def report(self) -> LatencyReport:
        """Returns the latencies to report to other nodes, including the age of an unfinished sync. Otherwise a node
        that is stalled on the same disk would take this node for faster.
        """
        measured = self._recent_ns[0] != _UNMEASURED
        return LatencyReport(max(self._mean_ns, self.pending_ns()), self.worst_ns(), self.steady_ns(), measured)

    def steady_ns(self) -> int:
        """Returns the steady latency: the shortest of the last few syncs, less the CPU time used meanwhile."""
        return max(0, min(self._recent_ns.copy()))  # a thread may append

    def worst_ns(self) -> int:
        """Returns the highest latency of the last 30 s."""
        fresh = self._clock.monotonic_ns() - self._worst_at_ns <= WORST_WINDOW_NS
        return max(self.current_ns(), self._worst_ns if fresh else 0)

    def is_hanging(self) -> bool:
        """Returns whether a write, sync or read has been unfinished for too long. The node should then not lead."""
        return self.pending_ns() >= self._hang_ns

    def hung_recently(self) -> bool:
        """Returns whether a write or sync has hung in the last 30 s."""
        return self._worst_ns >= self._hang_ns and self.worst_ns() >= self._hang_ns

    def is_slow(self) -> bool:
        """Returns whether the log is so slow that this node should look for faster ones to take its leaderships."""
        return self.outpaced or self.current_ns() >= SLOW_NS


def is_much_slower(*, here_ns: int, there_ns: int) -> bool:
    """Returns whether the log latency `here_ns` is so far above `there_ns` that leaderships should move there."""
    return here_ns >= SLOW_NS and here_ns >= SLOWER_FACTOR * there_ns


def outpaces(fast: LatencyReport, *, slow_ns: int) -> bool:
    """Returns whether the log of the report `fast` is far faster than one whose best recent sync took `slow_ns`."""
    return fast.measured and slow_ns >= OUTPACED_NS and slow_ns >= OUTPACED_FACTOR * fast.current_ns


def may_return_to_preferred(*, here: LatencyReport, preferred: LatencyReport) -> bool:
    """Returns whether the log of the `preferred` node is fast enough that a leadership would stay there."""
    if outpaces(here, slow_ns=2 * preferred.steady_ns):
        return False
    sound = preferred.worst_ns < SLOW_NS or preferred.worst_ns <= SLOWER_FACTOR // 2 * here.worst_ns
    return sound and not is_much_slower(here_ns=preferred.current_ns, there_ns=here.current_ns)
