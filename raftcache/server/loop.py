"""Runs the engine on an asyncio event loop: callbacks, worker threads and the tick.

Rules of this file:
- Worker threads do the blocking work. There are several, so that the log's fdatasync never waits for the preallocation
  of a segment, which takes as long as a dozen syncs.
- An exception that escapes the engine ends the process. The engine itself handles the errors of single replicas. The
  event loop would only log the exception, and go on with an engine that has lost what it was about to make durable.
- A late tick is one tick, however late. If the ticks of a pause (a stopped process, a stalled disk) were made up at
  once, followers would vote out a leader that had only been paused with them.
"""

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue

from raftcache.clock import NS_PER_SECOND, Clock

THREADS_MAX = 4
"""The most worker threads. Syncing the log, preparing its next segment, scrubbing and loading pages get one each, so
that none waits for another.
"""
HANG_SECONDS_MAX = 10
"""How long a stopping node waits for disk I/O. Docker kills a stopping container after ten seconds."""


class LoopScheduler:
    """The production `Scheduler`. Any exception from a callback or from blocking work goes to `on_error`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_error: Callable[[BaseException], None]) -> None:
        self._loop = loop
        self._on_error = on_error
        # No `ThreadPoolExecutor`: its futures, conditions and semaphore are Python code, which would run for every sync.
        self._queue: SimpleQueue[tuple[Callable[[], None], Callable[[], None], threading.Lock] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._running: set[threading.Lock] = set()
        """One lock for each piece of blocking work, held until that work has ended."""

    def call_soon(self, function: Callable[[], None]) -> None:
        self._loop.call_soon(self.run_guarded, function)

    def run_guarded(self, function: Callable[[], None]) -> None:
        """Runs `function`, and passes any exception to `on_error`, which ends the process."""
        try:
            function()
        except Exception as error:  # noqa: BLE001 - the supervisor of the process
            self._on_error(error)

    def run_blocking(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        ended = threading.Lock()
        ended.acquire()
        self._running.add(ended)
        self._queue.put((work, done, ended))
        if len(self._threads) < min(len(self._running), THREADS_MAX):
            self._threads.append(threading.Thread(target=self._work, name="raftcache-sync", daemon=True))
            self._threads[-1].start()

    def _work(self) -> None:
        """Runs queued work in a worker thread, and posts its callbacks to the event loop, until `close`."""
        while (job := self._queue.get()) is not None:
            work, done, ended = job
            try:
                work()
            except BaseException as error:  # noqa: BLE001 - the supervisor of the process
                done = partial(self._on_error, error)
            ended.release()
            self._loop.call_soon_threadsafe(self._finish, done, ended)
            del job, work, done  # They may hold a whole batch.

    def _finish(self, done: Callable[[], None], ended: threading.Lock) -> None:
        """Runs `done` on the event loop after a worker thread has finished its work."""
        self._running.discard(ended)
        self.run_guarded(done)

    def wait(self) -> None:
        """Blocks until all work in the worker threads has ended. If the disk hangs, it gives up and calls `on_error`;
        the process then ends as if it were killed, which loses nothing.
        """
        running, self._running = self._running, set()
        if not all(ended.acquire(timeout=HANG_SECONDS_MAX) for ended in running):
            self._on_error(TimeoutError(f"the disk has hung for {HANG_SECONDS_MAX} s while the node is stopping"))

    def close(self) -> None:
        """Stops the worker threads, and waits for them to exit."""
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join()


class Ticker:
    """Calls `tick` on the event loop every `interval_ns`, and skips the ticks that a pause has missed."""

    def __init__(self, clock: Clock, interval_ns: int, tick: Callable[[], None]) -> None:
        self._clock = clock
        self._interval_ns = interval_ns
        self._tick = tick
        self._due_ns = 0
        self._handle: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Schedules the first tick. It needs a running event loop."""
        assert self._handle is None, "started twice"
        self._due_ns = self._clock.monotonic_ns()
        self._arm()

    def stop(self) -> None:
        """Cancels the next tick. It may be called twice."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _arm(self) -> None:
        """Schedules the next tick one interval after the last was due, or now if that time has passed."""
        now_ns = self._clock.monotonic_ns()
        self._due_ns = max(self._due_ns + self._interval_ns, now_ns)
        delay = (self._due_ns - now_ns) / NS_PER_SECOND
        self._handle = asyncio.get_running_loop().call_later(delay, self._run)

    def _run(self) -> None:
        self._arm()
        self._tick()
