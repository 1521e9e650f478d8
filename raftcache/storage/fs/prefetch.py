"""Loads parts of files into the page cache while the event loop does other work.

    a lookup finds a page missing ──► request ──► the kernel reads many at once ──► a thread waits for them
    its work is parked            ──► wait ─────────────────────────────────────────► the work is tried again

Rules of this file:
- It is only an optimization. A page may be evicted again before it is used, and is then read by a page fault.
- Finding out whether pages are cached costs more than reading cached ones. So lookups are *probed* only after recent
  misses, and the first misses after a quiet time are page faults.
- Writes, small reads, large reads and background work each have a queue, and the queues share the disk equally. Work
  requests its pages and then waits at once, which puts them into its queue.
- Work that needs a damaged record waits here too, until a repair has ended or the next tick.
- No work is parked for ever. A page that does not stay cached is left to a page fault, and while the disk hangs, all
  work is woken at each tick to check its deadline.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final, Protocol

from raftcache.clock import NS_PER_MS, NS_PER_SECOND, Clock

READS_IN_FLIGHT_MAX: Final = 64
"""The most reads that the disk has at once. If its queue were full, starting another would block the event loop."""
BYTES_IN_FLIGHT_MAX: Final = 2 << 20
"""No further read starts while the disk has this many bytes to read. It bounds how long a log sync waits behind them."""
SMALL_READ_BYTES: Final = 128 << 10
"""A client's request that needs more than this is a large read."""
QUEUED_READS_MAX: Final = 16_384
"""Beyond this many reads in a queue, which take 3 MB, further work gets only `READS_WHEN_FULL` for each wait."""
READS_WHEN_FULL: Final = 16
NO_DEADLINE: Final = 1 << 61
PROBES_PER_MISS: Final = 256
"""How many lookups are probed for each page that was missing. Together they take as long as a few reads of a disk."""
PROBES_MAX: Final = 50_000
"""The most lookups that are probed after the last miss."""
LOADS_PER_PAGE_MAX: Final = 2
"""How often the same page is loaded in one period. If it is missing yet again, memory is too short to keep it."""
PERIOD_BYTES: Final = 32 << 20
"""A period lasts a second, or until a busy disk has read this much. So it spans several attempts on a slow disk too."""
AVERAGED_SECONDS: Final = 30
"""The time over which `recent_load` averages."""
PROBED_PAGES_MAX: Final = 1024
"""The most pages that probes remember, which take 4 MiB."""
SLOW_READ_NS: Final[int] = 500 * NS_PER_MS
"""How long a read may take before parked work is woken without it."""


class PrefetchedFile(Protocol):
    """A file whose parts can be loaded into the page cache. Offsets and sizes are in bytes."""

    path: str

    def start_read(self, offset: int, size: int) -> None:
        """Starts to load a part of the file, and returns at once."""

    def finish_read(self, offset: int, size: int) -> None:
        """Blocks until that part is loaded or has failed to load. It is called in a thread, and never raises."""


_Read = tuple[PrefetchedFile, int, int]
_Callback = Callable[[], None]


class _PrefetchQueue:
    """The parked work of one kind whose reads have not all started."""

    def __init__(self) -> None:
        self.work: deque[tuple[list[_Read], int, _Callback]] = deque()
        """The reads in reverse order, the deadline and the callback of each piece of work."""
        self.read_count = 0
        self.in_flight_bytes = 0


class _ParkedWork:
    """The work that waits for pages. It stays in one of four queues until all of its reads have started.

    Where a method takes `started_reads`, that is the number of reads that the node has started so far.
    """

    def __init__(self) -> None:
        self.writes = _PrefetchQueue()
        self.small_reads = _PrefetchQueue()
        self.large_reads = _PrefetchQueue()
        self.background = _PrefetchQueue()
        self.queues = [self.writes, self.small_reads, self.large_reads, self.background]
        self.requested: dict[_Read, None] = {}
        """The reads since the last wait that could not start at once. They belong to the work that is added next."""
        self.queued: set[_Read] = set()
        """The reads in the queues that are still needed. Several pieces of work may list the same one."""
        self.waiting: deque[tuple[int, _Callback]] = deque()
        """The callbacks of work that has left its queue, each with the number of reads that must have ended first."""

    def add(self, queue: _PrefetchQueue, then: _Callback, deadline_ns: int) -> None:
        """Appends the work that has just requested its reads to `queue`."""
        reads = list(self.requested)[: max(READS_WHEN_FULL, QUEUED_READS_MAX - queue.read_count)]
        reads.reverse()
        self.requested.clear()
        self.queued.update(reads)
        queue.read_count += len(reads)
        queue.work.append((reads, deadline_ns, then))

    def release(self, queue: _PrefetchQueue, now_ns: int, started_reads: int) -> None:
        """Lets the first work in `queue` wait only for the reads in flight, if it needs no others or is overdue."""
        while queue.work and (not queue.work[0][0] or queue.work[0][1] <= now_ns):
            dropped, _, then = queue.work.popleft()
            queue.read_count -= len(dropped)
            self.queued.difference_update(dropped)  # Other work that needs them will request them again.
            self.waiting.append((started_reads, then))

    def next_queue(self, now_ns: int, started_reads: int) -> _PrefetchQueue | None:
        """Releases what it can, and returns the queue with work that has the fewest bytes in flight, or None."""
        chosen: _PrefetchQueue | None = None
        for queue in self.queues:
            self.release(queue, now_ns, started_reads)
            if queue.work and (chosen is None or queue.in_flight_bytes < chosen.in_flight_bytes):
                chosen = queue
        return chosen


class ProbeHistory:
    """What the recent probes of all databases have found: whether pages were missing, and which ones were cached."""

    def __init__(self, major_faults: Callable[[], int]) -> None:
        self._major_faults = major_faults
        self._faults = major_faults()
        self._probes_left = 0
        self._probed_pages: dict[tuple[object, int], bytes] = {}
        """Pages that probes have read since the last tick, by their commit and number."""

    def is_probing(self) -> bool:
        """Returns whether pages were missing recently, so that lookups should be probed. It makes a system call."""
        faults, self._faults = self._faults, self._major_faults()
        if self._faults > faults:
            self.count_probe(self._faults - faults)
        return self._probes_left > 0

    def count_probe(self, missing_pages: int) -> None:
        """Notes how many pages one lookup has found missing."""
        self._probes_left = max(0, min(PROBES_MAX, self._probes_left - 1 + PROBES_PER_MISS * missing_pages))

    def probed_page(self, commit: object, number: int) -> bytes | None:
        """Returns a page that `remember_page` was given a moment ago, so that it is still cached, or else None."""
        return self._probed_pages.get((commit, number))

    def remember_page(self, commit: object, number: int, page: bytes) -> None:
        """Keeps a cached page until the next tick at most. A lookup is probed again after each wait, and neighbouring
        keys share most of their pages, so this saves half of the system calls.
        """
        if len(self._probed_pages) >= PROBED_PAGES_MAX:
            self._probed_pages.clear()
        self._probed_pages[commit, number] = page

    def forget_pages(self) -> None:
        """Forgets the remembered pages, because the kernel may have evicted them by now."""
        self._probed_pages.clear()


class Prefetcher:
    """Loads the pages that all databases of one node request, and wakes the work that waits for them."""

    def __init__(
        self,
        clock: Clock,
        call_soon: Callable[[_Callback], None],
        run_blocking: Callable[[_Callback, _Callback], None],
        major_faults: Callable[[], int],
    ) -> None:
        """`major_faults` returns how often the event loop's thread has waited for a page so far."""
        self.requests = 0
        """The number of reads that were requested, without repeats of one that is still queued or in flight."""
        self.reads = 0
        """The number of reads that have ended."""
        self.read_bytes = 0
        self.busy_ns = 0
        """The total time during which reads were in flight."""
        self.major_faults = major_faults
        self.probes = ProbeHistory(major_faults)
        self._clock = clock
        self._call_soon = call_soon
        self._run_blocking = run_blocking
        self._parked = _ParkedWork()
        self._in_flight: dict[_Read, _PrefetchQueue | None] = {}
        """The reads that the disk has, oldest first, each with the queue that it came from."""
        self._in_flight_bytes = 0
        self._recent: dict[tuple[str, int], int] = {}
        """How often each `(path, offset)` was read in this period."""
        self._period_end_bytes = PERIOD_BYTES
        self._totals = deque([(clock.monotonic_ns(), 0, major_faults())], AVERAGED_SECONDS)
        """The time, `busy_ns` and the major faults at each of the last seconds."""
        self._is_next_delayed = False
        self._delayed: list[_Callback] = []
        """The callbacks of work that waits for a repair."""
        self._awaited_since_ns = -1
        """When the thread began to wait for its current reads, or -1 if it has none."""

    def request(self, file: PrefetchedFile, offset: int, size: int) -> bool:
        """Has `size` bytes at `offset` of `file` loaded. Returns False if that has not helped before, in which case the
        caller must read them itself.
        """
        read = file, offset, size
        if read not in self._in_flight:
            if self._recent.get((file.path, offset), 0) >= LOADS_PER_PAGE_MAX:
                return False
            if read not in self._parked.requested and read not in self._parked.queued:
                self.requests += 1
            if not self._in_flight:
                self._call_soon(self._await_reads)
            if self._has_room():
                self._start(read, None)
            else:
                self._parked.requested[read] = None
        self._is_next_delayed = False
        return True

    def wait(self, then: _Callback, deadline_ns: int = NO_DEADLINE) -> None:
        """Calls `then` later, when the reads that were just requested for a client have ended or are overdue. Those
        that have not started by `deadline_ns` are dropped.
        """
        is_small = sum([read[2] for read in self._parked.requested]) <= SMALL_READ_BYTES
        self._park(
            self._parked.small_reads if is_small else self._parked.large_reads, then, min(deadline_ns, NO_DEADLINE)
        )

    def wait_to_write(self, then: _Callback) -> None:
        """Like `wait`, for applying entries and for eviction."""
        self._park(self._parked.writes, then, NO_DEADLINE)

    def wait_to_flush(self, then: _Callback) -> None:
        """Like `wait_to_write`, but never waits for a repair. A flush needs none, and it may be holding up all replicas."""
        self._is_next_delayed = False
        self.wait_to_write(then)

    def wait_behind_parked(self, then: _Callback) -> None:
        """Like `wait_to_write`, for work that is held up by other parked work. If the other work is waiting for a repair,
        this work waits for it too, instead of polling.
        """
        self._is_next_delayed = bool(self._delayed) and not self._in_flight
        self.wait_to_write(then)

    def wait_in_background(self, then: _Callback) -> None:
        """Like `wait`, for work that no client waits for."""
        self._park(self._parked.background, then, NO_DEADLINE)

    def delay_next_wait(self) -> None:
        """Makes the work that is about to wait stay parked until `wake_delayed`, because it needs a damaged record.

        That work may fail instead of waiting, so a later `request` cancels the delay. Work that needs both pages and a
        repair then waits for the pages first, and asks for the delay again on its next attempt.
        """
        self._is_next_delayed = True

    def wake_delayed(self) -> None:
        delayed, self._delayed, self._is_next_delayed = self._delayed, [], False
        for then in delayed:
            self._call_soon(then)

    def pending_ns(self) -> int:
        """Returns for how long the oldest reads in flight have been awaited, or 0 if there are none."""
        since_ns = self._awaited_since_ns  # The thread may reset it at any time.
        return self._clock.monotonic_ns() - since_ns if since_ns >= 0 else 0

    def recent_load(self) -> tuple[int, int]:
        """Returns the percentage of the recent time in which reads were in flight, and the major faults a second."""
        since_ns, busy_ns, faults = self._totals[0]
        passed_ns = max(self._clock.monotonic_ns() - since_ns, (AVERAGED_SECONDS - 1) * NS_PER_SECOND)
        busy_percent = min(100, 100 * (self.busy_ns + self.pending_ns() - busy_ns) // passed_ns)
        return busy_percent, (self.major_faults() - faults) * NS_PER_SECOND // passed_ns

    def tick(self) -> None:
        """Wakes all parked work if the disk hangs. Work that still has time then requests its pages again."""
        now_ns = self._clock.monotonic_ns()
        self.probes.forget_pages()
        self.wake_delayed()
        if now_ns - self._totals[-1][0] >= NS_PER_SECOND:
            if not self._in_flight or self.read_bytes >= self._period_end_bytes:
                self._recent, self._period_end_bytes = {}, self.read_bytes + PERIOD_BYTES
            self._totals.append((now_ns, self.busy_ns, self.major_faults()))
        if self.pending_ns() >= SLOW_READ_NS:
            self._parked.requested.clear()
            for queue in self._parked.queues:
                self._parked.release(queue, NO_DEADLINE, self._started_reads())
            while self._parked.waiting:
                self._call_soon(self._parked.waiting.popleft()[1])

    def _park(self, queue: _PrefetchQueue, then: _Callback, deadline_ns: int) -> None:
        if self._is_next_delayed:
            self._is_next_delayed = False
            self._delayed.append(then)
            return
        if not self._in_flight:
            self._call_soon(then)
            return
        self._parked.add(queue, then, deadline_ns)
        self._parked.release(queue, 0, self._started_reads())

    def _started_reads(self) -> int:
        return self.reads + len(self._in_flight)

    def _has_room(self) -> bool:
        return len(self._in_flight) < READS_IN_FLIGHT_MAX and self._in_flight_bytes < BYTES_IN_FLIGHT_MAX

    def _start_queued(self) -> None:
        """Starts reads while there is room, each from the queue that has the fewest bytes in flight."""
        now_ns = self._clock.monotonic_ns()
        self._parked.queues.append(self._parked.queues.pop(0))  # The queues take turns to win a tie.
        while (chosen := self._parked.next_queue(now_ns, self._started_reads())) is not None and self._has_room():
            read = chosen.work[0][0].pop()
            chosen.read_count -= 1
            if read in self._parked.queued:
                self._parked.queued.remove(read)
                chosen.in_flight_bytes += read[2]
                self._start(read, chosen)

    def _start(self, read: _Read, queue: _PrefetchQueue | None) -> None:
        file, offset, size = read
        self._in_flight[read] = queue
        self._in_flight_bytes += size
        file.start_read(offset, size)

    def _await_reads(self) -> None:
        """Lets a thread wait for the oldest reads. The others keep the disk busy until the event loop starts more."""
        reads = list(islice(self._in_flight, READS_IN_FLIGHT_MAX // 2))
        self._awaited_since_ns = self._clock.monotonic_ns()
        self._run_blocking(partial(self._finish_reads, reads), partial(self._on_finished, reads))

    def _finish_reads(self, reads: list[_Read]) -> None:
        """Blocks until `reads` have ended. It begins with the newest, so that the thread usually sleeps only once."""
        for file, offset, size in reversed(reads):
            file.finish_read(offset, size)
        self.busy_ns += self.pending_ns()
        self._awaited_since_ns = -1

    def _on_finished(self, reads: list[_Read]) -> None:
        if self._parked.requested:
            self._is_next_delayed = False
            self.wait(lambda: None)  # These pages were requested ahead of their use.
        for file, offset, size in reads:
            if (queue := self._in_flight.pop((file, offset, size))) is not None:
                queue.in_flight_bytes -= size
            self._in_flight_bytes -= size
            self.read_bytes += size
            self._recent[file.path, offset] = self._recent.get((file.path, offset), 0) + 1
        self.reads += len(reads)
        self._start_queued()
        if self._in_flight:
            self._await_reads()
        while self._parked.waiting and self._parked.waiting[0][0] <= self.reads:
            self._parked.waiting.popleft()[1]()
