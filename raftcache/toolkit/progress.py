"""The worker threads, rate limit and progress bar of a long transfer, such as a backup."""

import sys
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed

import click

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.telemetry.time_left import WorkHistory
from raftcache.toolkit.output import format_age

BURST_NS = NS_PER_SECOND // 4
"""The burst size of the rate limit. After a pause, a transfer may send this much time's worth of bytes at once."""
REPORT_NS = 10 * NS_PER_SECOND
"""The time between two lines of progress where there is no terminal."""


class TransferProgress:
    """Runs the tasks of a long transfer in threads, limits their rate, and shows the progress and the time left: as a bar on
    a terminal, and otherwise as a line now and then.
    """

    def __init__(self, label: str, records: int, *, bytes_per_second: int = 0) -> None:
        """`records` is the estimated total. `bytes_per_second` limits all threads together; 0 means no limit."""
        self._time_left = ""
        self._bar = click.progressbar(
            range(max(1, records)),
            label=label,
            file=sys.stderr,
            show_eta=False,
            item_show_func=lambda _: self._time_left,
        )
        self._bytes_per_second = bytes_per_second
        self._clock = SystemClock()
        self._due_ns = self._clock.monotonic_ns()
        """The monotonic time until which the transfer must sleep to stay within the rate limit."""
        self._report_ns = self._due_ns + REPORT_NS
        self._history = WorkHistory()
        self._history.add(self._due_ns, records)
        self._lock = threading.Lock()
        self._reporting = threading.Lock()
        self._stopped = threading.Event()
        self.on_percent: Callable[[int], None] = lambda _: None
        """Is called with each new whole percentage, by one thread at a time."""
        self._records, self._percent = 0, -1

    def run(self, tasks: Iterable[Callable[[], None]], *, threads: int) -> None:
        """Runs all tasks. The first error, or Ctrl-C, stops the others at their next step and is raised."""
        with self._bar, ThreadPoolExecutor(threads, "transfer") as pool:
            try:
                for future in as_completed([pool.submit(task) for task in tasks]):
                    future.result()
            finally:
                self._stopped.set()
                pool.shutdown(cancel_futures=True)

    def expect_more(self, *, records: int) -> None:
        with self._lock:
            self._bar.length = (self._bar.length or 0) + records

    def lift_limit(self) -> None:
        """Lets the rest of the transfer run at any rate."""
        with self._lock:
            self._bytes_per_second = 0

    def advance(self, *, records: int, size: int = 0) -> None:
        """Counts `records` and `size` bytes as transferred, and sleeps as long as the rate limit requires. Raises:
        `CancelledError` once the transfer is stopped.
        """
        with self._lock:
            self._records += records
            now_ns, total = self._clock.monotonic_ns(), self._bar.length or 1
            self._time_left = self._describe_time_left(now_ns, max(0, total - self._records))
            self._bar.update(records)
            if now_ns >= self._report_ns and not sys.stderr.isatty():
                self._report_ns = now_ns + REPORT_NS
                click.echo(f"{self._bar.label}: {self._bar.pct:.0%}, {self._time_left}".removesuffix(", "), err=True)
            if self._bytes_per_second:
                self._due_ns = max(self._due_ns, now_ns - BURST_NS) + size * NS_PER_SECOND // self._bytes_per_second
            seconds = max(0, self._due_ns - now_ns) / NS_PER_SECOND
        self._report_percent(total)
        self.pause(seconds)

    def _report_percent(self, total: int) -> None:
        """Calls `on_percent`, which may be slow, unless another thread is doing so."""
        if self._reporting.acquire(blocking=False):
            try:
                if (percent := 100 * self._records // total) != self._percent:
                    self._percent = percent
                    self.on_percent(percent)
            finally:
                self._reporting.release()

    def pause(self, seconds: float) -> None:
        """Sleeps for `seconds` in a task. Raises: `CancelledError` as soon as the transfer is stopped."""
        if self._stopped.wait(seconds):
            raise CancelledError

    def _describe_time_left(self, now_ns: int, remaining: int) -> str:
        """Returns a text such as "about 3m left", or "" if the time for the `remaining` records is unknown."""
        if self._history.latest is None or now_ns - self._history.latest[0] >= NS_PER_SECOND:
            self._history.add(now_ns, remaining)
        seconds = self._history.seconds_left(now_ns, remaining)
        return f"about {format_age(1000 * seconds)} left" if seconds else ""
