"""The engine on an asyncio loop: soon, later, off the loop, and the tick.

Rules of this file:
- worker threads do what must not hold the loop up. There are several: the log's fdatasync never waits for a segment that is
  allocated ahead, which takes as long as a dozen of them;
- what leaves the engine's turn as an exception is no replica's doing (the engine supervises those): it ends the process.
  An event loop would only log it, and go on with an engine that has lost what it was about to make durable;
- a tick that comes late is one tick, however late: time that the process slept through (a stopped process, a stalled
  disk) must not be made up for in one go, or a leader that was merely paused would be voted out by its own followers' clocks.
"""

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue

from raftcache.clock import NS_PER_SECOND, Clock

THREADS_MAX = 3
"""For a sync, the next segment and the scrub: none waits for another."""
HANG_SECONDS_MAX = 10
"""For the end of a node. Who asked for it gives up after ten seconds (Docker) or more."""


class LoopScheduler:
    """Implements the engine's `Scheduler` on the running loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_error: Callable[[BaseException], None]) -> None:
        self._loop = loop
        self._on_error = on_error
        # No `ThreadPoolExecutor`: its futures, conditions and semaphore are Python code, which would run for every sync.
        self._queue: SimpleQueue[tuple[Callable[[], None], Callable[[], None], threading.Lock] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._running: set[threading.Lock] = set()
        """One for each job, held until its work has ended."""

    def call_soon(self, function: Callable[[], None]) -> None:
        """Runs `function` in the loop's next round."""
        self._loop.call_soon(self.run_guarded, function)

    def run_guarded(self, function: Callable[[], None]) -> None:
        """Runs `function`; see the module on what it raises."""
        try:
            function()
        except Exception as error:  # noqa: BLE001 - the supervisor of the process
            self._on_error(error)

    def run_blocking(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Runs `work` in a worker thread, then `done` on the loop."""
        ended = threading.Lock()
        ended.acquire()
        self._running.add(ended)
        self._queue.put((work, done, ended))
        if len(self._threads) < min(len(self._running), THREADS_MAX):
            self._threads.append(threading.Thread(target=self._work, name="raftcache-sync", daemon=True))
            self._threads[-1].start()

    def _work(self) -> None:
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
        self._running.discard(ended)
        self.run_guarded(done)

    def wait(self) -> None:
        """Returns when all work that was given to the threads has ended. A disk that hangs keeps nobody from stopping: the
        process then ends as if it were killed, which loses nothing."""
        running, self._running = self._running, set()
        if not all(ended.acquire(timeout=HANG_SECONDS_MAX) for ended in running):
            self._on_error(TimeoutError(f"the disk has not answered for {HANG_SECONDS_MAX} s, and the node is to stop"))

    def close(self) -> None:
        """Ends the threads."""
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join()


class Ticker:
    """Calls `tick` every `interval_ns`; see the module on late ticks."""

    def __init__(self, clock: Clock, interval_ns: int, tick: Callable[[], None]) -> None:
        self._clock = clock
        self._interval_ns = interval_ns
        self._tick = tick
        self._due_ns = 0
        self._handle: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Begins; needs a running loop."""
        assert self._handle is None, "started twice"
        self._due_ns = self._clock.monotonic_ns()
        self._arm()

    def stop(self) -> None:
        """Ends; may be called twice."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _arm(self) -> None:
        now_ns = self._clock.monotonic_ns()
        self._due_ns = max(self._due_ns + self._interval_ns, now_ns)
        delay = (self._due_ns - now_ns) / NS_PER_SECOND
        self._handle = asyncio.get_running_loop().call_later(delay, self._run)

    def _run(self) -> None:
        self._arm()
        self._tick()
