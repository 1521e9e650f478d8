"""Long transfers: their threads, their rate limit and their progress bar."""

import sys
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed

import click

from raftcache.clock import NS_PER_SECOND, SystemClock

BURST_NS = NS_PER_SECOND // 4
"""So much of a pause may be made up for."""


class TransferProgress:
    """One transfer. The bar is on standard error, if that is a terminal."""

    def __init__(self, label: str, records: int, *, bytes_per_second: int = 0) -> None:
        """`records` may be an estimate. `bytes_per_second`: of all threads together; 0: no limit."""
        self._bar = click.progressbar(length=max(1, records), label=label, file=sys.stderr)
        self._bytes_per_second = bytes_per_second
        self._clock = SystemClock()
        self._due_ns = self._clock.monotonic_ns()
        """When the bytes so far are within the limit."""
        self._lock = threading.Lock()
        self._stopped = threading.Event()

    def run(self, tasks: Iterable[Callable[[], None]], *, threads: int) -> None:
        """Runs all tasks. The first error, or Ctrl-C, stops the others at their next step and is raised."""
        with self._bar, ThreadPoolExecutor(threads, "transfer") as pool:
            try:
                for future in as_completed([pool.submit(task) for task in tasks]):
                    future.result()
            finally:
                self._stopped.set()
                pool.shutdown(cancel_futures=True)

    def advance(self, *, records: int, size: int = 0) -> None:
        """A task has moved so much. Waits as the limit demands. Raises: `CancelledError`."""
        with self._lock:
            self._bar.update(records)
            now_ns = self._clock.monotonic_ns()
            if self._bytes_per_second:
                self._due_ns = max(self._due_ns, now_ns - BURST_NS) + size * NS_PER_SECOND // self._bytes_per_second
            seconds = max(0, self._due_ns - now_ns) / NS_PER_SECOND
        self.pause(seconds)

    def pause(self, seconds: float) -> None:
        """Raises: `CancelledError` once the transfer is stopped."""
        if self._stopped.wait(seconds):
            raise CancelledError
