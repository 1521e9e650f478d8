"""The threads and tasks in which `@cached(refresh="background")` recomputes results.

Rules of this file:
- the workers belong to one driver, and so to one process and event loop. An idle client has none;
- a refresh may always be dropped: the next caller requests it again, or computes the result once it has expired;
- a refresh runs in a copy of its caller's `contextvars` context, and handles its own errors.

`ThreadPoolExecutor` does not fit: its queue has no limit, and a function that hangs would keep the process from exiting.
"""

import atexit
import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from contextvars import Context, copy_context

REFRESHES_RUNNING_MAX = 8
"""How many background refreshes one client runs at a time. They often need a database connection each, and this leaves
about half of SQLAlchemy's default pool of 15 to the application.
"""
REFRESHES_PENDING_MAX = 1024
"""How many background refreshes of one client may be queued or running. Each keeps its arguments in memory. At 100 ms
each, the last one starts after 13 s.
"""
DRAIN_SECONDS = 5.0
"""How long closing a client waits for its background refreshes. It is half the time that Docker gives a process to
stop.
"""
CANCEL_SECONDS = 1.0
"""How long closing a client waits for cancelled refreshes to clean up. That is enough for many writes."""


class RefreshThreads:
    """Runs the refreshes of a `Client` in daemon threads, which are greenlets under gevent. It is thread-safe."""

    def __init__(self) -> None:
        self._process_id = os.getpid()
        self._changed = threading.Condition()
        """Guards the other fields, and is notified when a refresh ends."""
        self._queue: deque[tuple[Hashable, Context, Callable[[], None]]] = deque()
        self._pending: set[Hashable] = set()
        """The keys of the refreshes that are queued or running."""
        self._thread_count = 0
        self._closes_at_exit = False
        self._closed = False

    def submit(self, key: Hashable, refresh: Callable[[], None]) -> bool:
        """Queues `refresh`, unless a refresh of `key` is already queued or running. Returns False if `refresh` is
        dropped because the queue is full or closed. `refresh` must not raise.
        """
        with self._changed:
            if key not in self._pending:
                if self._closed or len(self._pending) >= REFRESHES_PENDING_MAX:
                    return False
                self._queue.append((key, copy_context(), refresh))
                self._pending.add(key)
            if self._thread_count >= min(len(self._pending), REFRESHES_RUNNING_MAX):
                return True
            if not self._closes_at_exit:
                # Exit handlers run in reverse order, so this one runs before those that close what the function uses.
                atexit.register(self.close)
                self._closes_at_exit = True
            self._thread_count += 1
        try:
            threading.Thread(target=self._work, name="raftcache-refresh", daemon=True).start()
        except RuntimeError:  # The process is exiting or has too many threads. The next call tries again.
            with self._changed:
                self._thread_count -= 1
        return True

    def drain(self, seconds: float) -> bool:
        """Waits up to `seconds` until no refresh is queued or running, and returns whether that is so."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._pending, seconds)

    def close(self) -> None:
        """Refuses new refreshes, waits up to `DRAIN_SECONDS` for the others, and drops those that have not started by
        then. It does nothing in a forked child, or when it is called again.
        """
        if self._closed or self._process_id != os.getpid():
            return
        with self._changed:
            self._closed = True
            atexit.unregister(self.close)
            try:
                self.drain(DRAIN_SECONDS)
            finally:
                while self._queue:
                    self._pending.discard(self._queue.pop()[0])

    def _work(self) -> None:
        """Runs queued refreshes until none is left."""
        # A greenlet survives a fork, and must leave the queue to the parent.
        while self._process_id == os.getpid():
            with self._changed:
                if not self._queue:
                    self._thread_count -= 1
                    return
                key, context, refresh = self._queue.popleft()
            context.run(refresh)
            with self._changed:
                self._pending.discard(key)
                self._changed.notify_all()


class RefreshTasks:
    """Runs the background refreshes of an `AsyncClient` in tasks of its event loop. Its methods import asyncio
    themselves, so that a program with only a `Client` does not pay for it.
    """

    def __init__(self) -> None:
        import asyncio

        self._running = asyncio.Semaphore(REFRESHES_RUNNING_MAX)
        self._pending: dict[Hashable, asyncio.Task[None]] = {}
        """The tasks of the refreshes that are queued or running, by key."""
        self._closed = False

    def submit(self, key: Hashable, refresh: Callable[[], Awaitable[None]]) -> bool:
        """Queues `refresh`, unless a refresh of `key` is already queued or running. Returns False if `refresh` is
        dropped because the queue is full or closed. `refresh` must not raise.
        """
        import asyncio

        if key not in self._pending:
            if self._closed or len(self._pending) >= REFRESHES_PENDING_MAX:
                return False
            # The task outlives its caller, so no TaskGroup can own it. `close` ends it.
            loop = asyncio.get_running_loop()
            task = self._pending[key] = loop.create_task(self._work(refresh), name="raftcache-refresh")
            task.add_done_callback(lambda _: self._pending.pop(key))
        return True

    async def drain(self, seconds: float) -> bool:
        """Waits up to `seconds` for the refreshes that are queued or running, and returns whether none is left."""
        import asyncio

        if self._pending:
            await asyncio.wait(self._pending.values(), timeout=seconds)
        return not self._pending

    async def close(self) -> None:
        """Refuses new refreshes, waits up to `DRAIN_SECONDS` for the others, and cancels those that have not ended by
        then. It does nothing when it is called again.
        """
        if self._closed:
            return
        self._closed = True
        try:
            await self.drain(DRAIN_SECONDS)
        finally:
            for task in self._pending.values():
                task.cancel()
        await self.drain(CANCEL_SECONDS)

    async def _work(self, refresh: Callable[[], Awaitable[None]]) -> None:
        """Runs `refresh` as soon as fewer than `REFRESHES_RUNNING_MAX` others are running."""
        async with self._running:
            await refresh()
