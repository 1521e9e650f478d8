"""Loads parts of files into the page cache while the event loop does other work.

    a lookup finds a page missing ──► request ──► the kernel reads many at once ──► a thread waits for them
    its work is parked            ──► wait ─────────────────────────────────────────► the work is tried again

Rules of this file:
- It is only an optimization. A page may be evicted again before it is used, and is then read by a page fault.
- Finding out whether pages are cached costs more than reading cached ones. So lookups are *probed* only after recent
  misses, and the first misses after a quiet time are page faults.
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
PROBES_PER_MISS: Final = 256
"""How many lookups are probed for each page that was missing. Together they take as long as a few reads of a disk."""
PROBES_MAX: Final = 50_000
"""The most lookups that are probed after the last miss."""
READS_PER_SECOND_MAX: Final = 2
"""How often the same page is loaded within a second. If it is missing yet again, memory is too short to keep it."""
AVERAGED_SECONDS: Final = 30
"""The time over which `recent_load` averages."""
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


class Prefetcher:
    """Loads the pages that all databases of one node request, in order, and wakes the work that waits for them."""

    def __init__(
        self,
        clock: Clock,
        call_soon: Callable[[_Callback], None],
        run_blocking: Callable[[_Callback, _Callback], None],
        major_faults: Callable[[], int],
    ) -> None:
        """`major_faults` returns how often the event loop's thread has waited for a page so far."""
        self.reads = 0
        """The number of reads that have ended."""
        self.read_bytes = 0
        self.busy_ns = 0
        """The total time during which reads were in flight."""
        self.major_faults = major_faults
        self._clock = clock
        self._call_soon = call_soon
        self._run_blocking = run_blocking
        self._faults = major_faults()
        self._probes_left = 0
        self._queued: deque[_Read] = deque()
        self._in_flight: deque[_Read] = deque()
        self._in_flight_bytes = 0
        self._unfinished: set[_Read] = set()
        """The reads that are queued or in flight."""
        self._recent: dict[tuple[str, int], int] = {}
        """How often each `(path, offset)` was read since `_recent_since_ns`."""
        self._recent_since_ns = 0
        self._totals = deque([(clock.monotonic_ns(), 0, self._faults)], AVERAGED_SECONDS)
        """The time, `busy_ns` and the major faults at each of the last seconds."""
        self._waiting: deque[tuple[int, _Callback]] = deque()
        """The callbacks of parked work, each with the value that `reads` must reach first."""
        self._awaited_since_ns = -1
        """When the thread began to wait for its current reads, or -1 if it has none."""

    def is_probing(self) -> bool:
        """Returns whether pages were missing recently, so that lookups should be probed. It makes a system call."""
        faults, self._faults = self._faults, self.major_faults()
        if self._faults > faults:
            self.count_probe(self._faults - faults)
        return self._probes_left > 0

    def count_probe(self, missing_pages: int) -> None:
        """Notes how many pages one lookup has found missing."""
        self._probes_left = max(0, min(PROBES_MAX, self._probes_left - 1 + PROBES_PER_MISS * missing_pages))

    def request(self, file: PrefetchedFile, offset: int, size: int) -> bool:
        """Has `size` bytes at `offset` of `file` loaded. Returns False if that has not helped before, in which case the
        caller must read them itself.
        """
        read = file, offset, size
        if read not in self._unfinished:
            if self._recent.get((file.path, offset), 0) >= READS_PER_SECOND_MAX:
                return False
            if not self._unfinished:
                self._call_soon(self._await_reads)
            self._unfinished.add(read)
            self._queued.append(read)
            self._start_reads()
        return True

    def wait(self, then: _Callback) -> None:
        """Calls `then` later, when the reads that were requested so far have ended or are overdue."""
        if self._unfinished:
            self._waiting.append((self.reads + len(self._unfinished), then))
        else:
            self._call_soon(then)

    def pending_ns(self) -> int:
        """Returns for how long the oldest reads in flight have been awaited, or 0 if there are none."""
        return self._clock.monotonic_ns() - self._awaited_since_ns if self._awaited_since_ns >= 0 else 0

    def recent_load(self) -> tuple[int, int]:
        """Returns the percentage of the recent time in which reads were in flight, and the major faults a second."""
        since_ns, busy_ns, faults = self._totals[0]
        passed_ns = max(self._clock.monotonic_ns() - since_ns, (AVERAGED_SECONDS - 1) * NS_PER_SECOND)
        busy_percent = min(100, 100 * (self.busy_ns + self.pending_ns() - busy_ns) // passed_ns)
        return busy_percent, (self.major_faults() - faults) * NS_PER_SECOND // passed_ns

    def tick(self) -> None:
        """Wakes all parked work if the disk hangs. Work that still has time then requests its pages again."""
        now_ns = self._clock.monotonic_ns()
        if now_ns - self._recent_since_ns >= NS_PER_SECOND:
            self._recent, self._recent_since_ns = {}, now_ns
            self._totals.append((now_ns, self.busy_ns, self.major_faults()))
        if self.pending_ns() >= SLOW_READ_NS:
            self._queued.clear()
            self._unfinished = set(self._in_flight)
            while self._waiting:
                self._call_soon(self._waiting.popleft()[1])

    def _start_reads(self) -> None:
        in_flight = self._in_flight
        while self._queued and len(in_flight) < READS_IN_FLIGHT_MAX and self._in_flight_bytes < BYTES_IN_FLIGHT_MAX:
            file, offset, size = read = self._queued.popleft()
            in_flight.append(read)
            self._in_flight_bytes += size
            file.start_read(offset, size)

    def _await_reads(self) -> None:
        """Lets a thread wait for the oldest reads. The others keep the disk busy until the event loop starts more."""
        reads = list(islice(self._in_flight, READS_IN_FLIGHT_MAX // 2))
        self._awaited_since_ns = self._clock.monotonic_ns()
        self._run_blocking(partial(self._finish_reads, reads), partial(self._on_finished, len(reads)))

    def _finish_reads(self, reads: list[_Read]) -> None:
        """Blocks until `reads` have ended. It begins with the newest, so that the thread usually sleeps only once."""
        for file, offset, size in reversed(reads):
            file.finish_read(offset, size)
        self.busy_ns += self.pending_ns()
        self._awaited_since_ns = -1

    def _on_finished(self, count: int) -> None:
        for _ in range(count):
            file, offset, size = read = self._in_flight.popleft()
            self._unfinished.remove(read)
            self._in_flight_bytes -= size
            self.read_bytes += size
            self._recent[file.path, offset] = self._recent.get((file.path, offset), 0) + 1
        self.reads += count
        if self._unfinished:
            self._start_reads()
            self._await_reads()
        while self._waiting and self._waiting[0][0] <= self.reads:
            self._waiting.popleft()[1]()
